"""Peer selection, duplicate connections and connection limits, all without I/O."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from random import Random

import pytest
import trio
import trio.testing
from hypothesis import example, given
from hypothesis import strategies as st
from syrupy.assertion import SnapshotAssertion

from ledger import NodeId, ring_of
from meshd.domain.net.multiaddr import parse_tcp_address
from meshd.mesh.auth.refusals import Refusals
from meshd.mesh.dial.address_book import PEERS_MAX, UNVERIFIED_MAX, AddressBook
from meshd.mesh.dial.direct_retry import DirectRetry
from meshd.mesh.dial.peer_selection import (
    NEVER,
    RINGS_MAX,
    NeighbourSelector,
    is_among_neighbours,
    wanted_peers,
)
from meshd.mesh.link.limits import WAIT_MAX_S, ConnectionLimiter, TooManyConnections, prefix_of
from meshd.mesh.link.table import SIMULTANEOUS_S, supersedes

OWN, PEER = NodeId("b-own"), NodeId("c-peer")
HUB, FAR = NodeId("d-hub"), NodeId("e-far")
HERE = parse_tcp_address("/ip4/10.0.0.1/tcp/7946")
THERE = parse_tcp_address("/ip4/10.0.0.2/tcp/7946")


def test_a_peer_with_queued_frames_is_dialled_at_once_until_a_dial_fails() -> None:
    book = AddressBook(OWN, Random(1))
    book.learn(PEER, [HERE], "beacon")
    book.expedite(PEER, 100.0, delay_s=6.0)  # The peer may dial this node first.
    assert book.due([PEER], 100.0) == []
    assert book.due([PEER], 100.0, awaited=[PEER]) == [PEER]
    book.note_dial(PEER, 100.0)
    book.note_failure(PEER, 100.0, "refused")
    assert book.due([PEER], 100.0, awaited=[PEER]) == []


def test_back_off_doubles_from_one_second_to_thirty_and_ends_with_success() -> None:
    book = AddressBook(OWN, Random(1))
    book.learn(PEER, [HERE], "beacon")
    now, pauses = 0.0, []
    for _ in range(10):
        assert book.due([PEER], now) == [PEER]
        book.note_dial(PEER, now)
        assert book.due([PEER], now) == []
        book.note_failure(PEER, now, "refused")
        pauses.append(book.next_due([PEER]) - now)
        now = book.next_due([PEER])
    for pause, nominal in zip(pauses, [1, 2, 4, 8, 16, 30, 30, 30, 30, 30], strict=True):
        assert 0.75 * nominal <= pause <= 1.25 * nominal
    assert book.failing(PEER)
    book.note_dial(PEER, now)
    book.note_success(PEER, PEER)
    assert not book.failing(PEER)
    assert book.due([PEER], now) == [PEER]


def test_a_sign_of_life_cuts_a_peers_back_off_short() -> None:
    book = AddressBook(OWN, Random(1))
    book.learn(PEER, [HERE], "beacon")
    for now in range(10):
        book.note_dial(PEER, now)
        book.note_failure(PEER, now, "refused")
    book.expedite(PEER, 9.5)
    assert book.next_due([PEER]) > 10  # But not twice in a second.
    book.expedite(PEER, 20.0, delay_s=0.3)
    assert book.next_due([PEER]) == 20.3


def test_the_newest_addresses_are_kept_and_own_ones_never() -> None:
    book = AddressBook(OWN, Random(1))
    assert book.learn(PEER, [HERE], "beacon")
    assert book.learn(PEER, [THERE], "beacon")
    assert not book.learn(PEER, [HERE], "beacon")
    assert book[PEER].addresses == [HERE, THERE]
    many = [parse_tcp_address(f"/ip4/10.1.0.{n}/tcp/1") for n in range(40)]
    book.learn(PEER, many, "beacon")
    assert book[PEER].addresses == many[:16]
    assert not book.learn(OWN, [HERE], "beacon")
    book.note_beacon(PEER, 0.0)
    assert book.peers(0.0) == [PEER]


def test_forged_beacons_do_not_displace_real_peers() -> None:
    book = AddressBook(OWN, Random(1))
    book.learn(HUB, [HERE], "the ledger")
    for number in range(2 * PEERS_MAX):
        nobody = NodeId(f"x{number}")
        book.learn(nobody, [THERE], "beacon")
        book.note_beacon(nobody, 1.0 + number / 1000)
    book.learn(PEER, [HERE], "beacon")
    book.note_beacon(PEER, 10.0)
    chosen = book.peers(10.0)
    assert {HUB, PEER} < set(chosen)
    assert len(chosen) == 1 + UNVERIFIED_MAX
    assert len(list(book)) == PEERS_MAX
    assert book.peers(30.0) == [HUB]
    book.note_success(PEER, PEER)
    assert book.peers(30.0) == [PEER, HUB]


names = st.lists(st.integers(0, 999).map(lambda n: NodeId(f"n{n:03}")), unique=True, min_size=2)


def reached_over(choose: Callable[[NodeId], set[NodeId]], start: NodeId) -> set[NodeId]:
    reached, new = set(), {start}
    while new:
        reached |= new
        new = set().union(*map(choose, new)) - reached
    return reached


def test_new_relay_paths_replace_the_previous_ones() -> None:
    book = AddressBook(OWN, Random(1))
    book.learn_paths(PEER, [[HUB], [HUB, FAR]])
    book.learn(PEER, [HERE], "beacon")
    assert book[PEER].relay_paths == ((HUB,), (HUB, FAR))
    book.learn_paths(PEER, [])
    assert (book[PEER].relay_paths, book[PEER].addresses) == ((), [HERE])
    book.learn_paths(OWN, [[HUB]])
    assert OWN not in book


@given(names, st.integers(0, RINGS_MAX - 1))
def test_each_ring_alone_connects_everyone(peers: list[NodeId], ring: int) -> None:
    assert reached_over(lambda peer: ring_of(peer, peers, ring), peers[0]) == set(peers)


@given(names)
@example([NodeId(f"n{number:03}") for number in (214, 0, 1, 2, 3, 15, 17, 277, 512)])
def test_small_networks_are_a_full_mesh_and_large_ones_have_6_or_7_neighbours(
    peers: list[NodeId],
) -> None:
    own, known = peers[0], peers[1:]
    wanted = wanted_peers(own, known=known, failing=set())
    assert wanted == sorted(wanted)
    assert set(wanted) <= set(known)
    if len(known) <= 7:
        assert set(wanted) == set(known)
    else:
        assert 6 <= len(wanted) <= 7
        assert ring_of(own, known) <= set(wanted)


@pytest.mark.parametrize(("nodes", "links_max"), [(10, 8), (30, 9), (200, 9)])
def test_nodes_that_know_the_same_peers_select_each_other(nodes: int, links_max: int) -> None:
    everyone = [NodeId(f"n{n:03}") for n in range(nodes)]
    chosen = {one: set(wanted_peers(one, known=everyone, failing=set())) for one in everyone}
    links = {frozenset((one, peer)) for one in everyone for peer in chosen[one]}
    mutual = [link for link in links if all(link - {one} <= chosen[one] for one in link)]
    assert len(mutual) >= 0.75 * len(links)
    assert max(sum(one in link for link in links) for one in everyone) <= links_max
    far = reached_over(lambda one: {n for link in links if one in link for n in link}, everyone[0])
    assert far == set(everyone)


def test_one_more_node_changes_few_links() -> None:
    everyone = [NodeId(f"n{n:03}") for n in range(30)]
    more = [*everyone, NodeId("newcomer")]
    changed = 0
    for one in everyone:
        before = set(wanted_peers(one, known=everyone, failing=set()))
        changed += len(before - set(wanted_peers(one, known=more, failing=set())))
    assert changed <= 10


@pytest.mark.parametrize("nodes", [9, 30, 200])
def test_a_newcomer_is_wanted_by_a_few_machines_however_many_there_are(nodes: int) -> None:
    everyone = [NodeId(f"n{n:03}") for n in range(nodes)]
    linked = {one: set(wanted_peers(one, known=everyone, failing=set())) for one in everyone}
    for newcomer in (NodeId(f"new{n}") for n in range(20)):
        wanting = {one for one in everyone if is_among_neighbours(one, newcomer, linked[one])}
        assert ring_of(newcomer, everyone) <= wanting
        assert len(wanting) <= 10


def test_a_neighbour_that_cannot_be_reached_is_replaced_and_tried_again() -> None:
    own, known = NodeId("n00"), [NodeId(f"n{n:02}") for n in range(1, 20)]
    first = wanted_peers(own, known=known, failing=set())
    failing = {first[0], next(peer for peer in known if peer not in first)}
    wanted = wanted_peers(own, known=known, failing=failing)
    assert failing & set(wanted) == {first[0]}
    assert len(set(wanted) - failing) >= 6


@pytest.mark.parametrize("nodes", [8, 20, 40])
def test_machines_that_are_switched_on_together_choose_their_neighbours_once(nodes: int) -> None:
    own, *others = everyone = [NodeId(f"n{number}") for number in range(nodes)]
    choice, dialled, now = NeighbourSelector(own), dict[NodeId, None](), 0.0
    for count in range(1, nodes):
        now += 0.05
        dialled |= dict.fromkeys(
            choice.wanted(known=others[:count], failing=set(), links=len(dialled), now=now)
        )
    assert 2 <= len(dialled) <= 3
    now = choice.deadline
    wanted = choice.wanted(known=others, failing=set(), links=len(dialled), now=now)
    assert wanted == wanted_peers(own, known=everyone, failing=set())
    assert choice.deadline == NEVER


def test_neighbours_are_selected_even_if_new_peers_keep_appearing() -> None:
    choice, now = NeighbourSelector(OWN), 0.0
    for number in range(40):
        known = [NodeId(f"n{each}") for each in range(number + 1)]
        wanted = choice.wanted(known=known, failing=set(), links=2, now=now)
        now += 0.5
    assert len(wanted) >= 6


def test_a_dial_is_deferred_at_most_three_times() -> None:
    book = AddressBook(OWN, Random(1))
    book.learn(PEER, [HERE], "beacon")
    for now in (1.0, 2.0, 3.0):
        assert book.defer(PEER, now)
        assert book.next_due([PEER]) == now
    assert not book.defer(PEER, 4.0)
    book.note_dial(PEER, 4.0)
    book.note_failure(PEER, 4.0, "refused")
    assert book.defer(PEER, 5.0)


@given(st.booleans(), st.booleans(), st.floats(0, 100))
def test_both_ends_keep_the_same_one_of_two_connections(
    old_by_own: bool,  # noqa: FBT001  (Hypothesis passes it by position)
    new_by_own: bool,  # noqa: FBT001
    age_s: float,
) -> None:
    here = supersedes(
        own=OWN, peer=PEER, old_dialled=old_by_own, new_dialled=new_by_own, old_age_s=age_s
    )
    there = supersedes(
        own=PEER, peer=OWN, old_dialled=not old_by_own, new_dialled=not new_by_own, old_age_s=age_s
    )
    assert here == there
    if old_by_own == new_by_own or age_s > SIMULTANEOUS_S:
        assert here  # The newest.
    else:
        assert here is new_by_own  # OWN is the lower id, so what it dialled stays.


def test_crossed_dials_end_alike_in_whichever_order_they_are_seen() -> None:
    for dialled_first in (True, False):
        replaced = supersedes(
            own=OWN,
            peer=PEER,
            old_dialled=dialled_first,
            new_dialled=not dialled_first,
            old_age_s=0.1,
        )
        stays_dialled = (not dialled_first) if replaced else dialled_first
        assert stays_dialled is True


@given(st.booleans(), st.booleans(), st.floats(0, 100))
def test_a_direct_connection_replaces_a_relayed_one_and_is_kept_while_it_is_young(
    old_by_own: bool,  # noqa: FBT001
    new_by_own: bool,  # noqa: FBT001
    age_s: float,
) -> None:
    for own, peer in ((OWN, PEER), (PEER, OWN)):
        replaces = partial(
            supersedes,
            own=own,
            peer=peer,
            old_dialled=old_by_own,
            new_dialled=new_by_own,
            old_age_s=age_s,
        )
        assert replaces(old_relayed=True, new_relayed=False)
        assert replaces(old_relayed=False, new_relayed=True) == (age_s > SIMULTANEOUS_S)


def test_direct_retries_to_a_relayed_peer_back_off_until_an_address_changes() -> None:
    again = DirectRetry()
    assert again.due([PEER], 0.0) == []
    now, pauses = 0.0, []
    for _ in range(7):
        due = again.next_due([PEER])
        pauses.append(due - now)
        now = due
        assert again.due([PEER], now) == [PEER]
        again.note_failure(PEER, now)
    assert pauses == [30, 60, 120, 240, 480, 600, 600]
    again.reset(now, PEER)
    assert again.due([PEER, OWN], now) == [PEER]
    again.note_failure(PEER, now)
    assert again.next_due([PEER]) == now + 30
    again.reset(now + 1)
    assert again.due([PEER, OWN], now + 1) == [PEER, OWN]
    again.forget(PEER)
    assert again.due([PEER], now + 1) == []


@pytest.mark.parametrize(
    ("host", "same"),
    [
        ("10.1.2.3", "10.1.2.200"),
        ("2001:db8::1", "2001:db8::ffff:1"),
        ("fe80::1%eth0", "fe80::2%eth1"),
        ("::ffff:10.1.2.3", "10.1.2.9"),
    ],
)
def test_addresses_of_one_prefix_count_as_one_source(host: str, same: str) -> None:
    assert prefix_of(host) == prefix_of(same)
    assert prefix_of(host) != prefix_of("192.0.2.1")


async def test_a_prefix_gets_four_slots_and_the_next_connection_queues(
    autojump_clock: trio.testing.MockClock, nursery: trio.Nursery
) -> None:
    door = ConnectionLimiter()
    came_in: list[tuple[str, float]] = []

    async def visit(host: str, stay_s: float) -> None:
        try:
            async with door.slot(host):
                came_in.append((host, trio.current_time()))
                assert door.has_pending(host)
                await trio.sleep(stay_s)
        except TooManyConnections:
            came_in.append(("full", trio.current_time()))

    started = trio.current_time()
    async with trio.open_nursery() as visitors:
        for n in range(5):
            visitors.start_soon(visit, f"10.0.0.{n}", 2.0)
        visitors.start_soon(visit, "10.0.1.1", 2.0)
    assert sorted(at - started for _, at in came_in) == [0, 0, 0, 0, 0, pytest.approx(2.0)]
    assert door.active == 0
    assert not door.has_pending("10.0.0.0")


async def test_a_connection_is_refused_if_the_queue_is_full_or_times_out(
    autojump_clock: trio.testing.MockClock,
) -> None:
    door = ConnectionLimiter()
    refused = 0

    async def visit() -> None:
        nonlocal refused
        try:
            async with door.slot("10.0.0.1"):
                await trio.sleep(100)
        except TooManyConnections:
            refused += 1

    async with trio.open_nursery() as visitors:
        for _ in range(50):
            visitors.start_soon(visit)
        await trio.sleep(1)
        assert refused == 50 - 4 - 32
        await trio.sleep(WAIT_MAX_S)
        assert refused == 50 - 4
        visitors.cancel_scope.cancel()


WRONG = "its token does not match this machine's"


def test_refusals_are_counted_by_peer_and_shown_for_ten_minutes(golden: SnapshotAssertion) -> None:
    refusals = Refusals()
    assert refusals.add(["10.0.0.9"], PEER, WRONG, 1.0, code="MESH-3101")
    assert not refusals.add(["10.0.0.9"], PEER, WRONG, 2.0, code="MESH-3101")
    assert [refusal.count for refusal in refusals.all] == [2]
    (item,) = refusals.health(seeking=False, now=3.0)
    assert (item.code, item.severity) == ("MESH-3101", "warning")
    assert item.text == golden
    assert not [*refusals.health(seeking=False, now=603.0)]


def test_a_refusal_is_cleared_once_the_machine_has_the_right_token() -> None:
    refusals = Refusals()
    refusals.add(["10.0.0.9", "fd00::9"], PEER, WRONG, 1.0, code="MESH-3101")
    refusals.add(["10.0.0.8"], NodeId("d-other"), WRONG, 1.0, code="MESH-3101")
    assert next(refusals.health(seeking=False, now=2.0)).text.startswith(
        "machines at 10.0.0.8, 10.0.0.9, fd00::9 have a different token"
    )
    refusals.clear_peer(
        ["fd00::9"], NodeId("e-new")
    )  # With its new token it may well have a new identity.
    assert "10.0.0.9" not in next(refusals.health(seeking=False, now=2.0)).text
    refusals.clear_peer(["10.0.0.7"], NodeId("d-other"))  # The same peer at another address.
    assert not [*refusals.health(seeking=False, now=2.0)]


def test_the_finding_is_stable_for_a_machine_that_alternates_addresses() -> None:
    refusals = Refusals()
    texts = []
    for now, host in enumerate(["fd00::9", "10.0.0.9", "fd00::9", "10.0.0.9"]):
        refusals.add([host], PEER, WRONG, now, code="MESH-3101")
        texts.append(next(refusals.health(seeking=False, now=now)).text)
    assert len(set(texts[1:])) == 1


def test_a_protocol_violation_is_not_reported_as_a_wrong_token() -> None:
    refusals = Refusals()
    refusals.add(["10.0.0.9"], PEER, "it violated the protocol too often", 1.0, code="MESH-3104")
    assert [item.code for item in refusals.health(seeking=False, now=2.0)] == ["MESH-3104"]


def test_a_foreign_network_is_logged_once_and_reported_only_without_peers() -> None:
    refusals = Refusals()
    assert refusals.note_foreign("10.0.0.9", 1.0)
    assert not refusals.note_foreign("10.0.0.9", 1.5)
    assert not refusals.note_foreign("fe80::9%eth0", 1.5)  # Possibly the same machine.
    assert Refusals().note_foreign("fe80::9%eth0", 1.5)
    assert not [*refusals.health(seeking=False, now=2.0)]
    assert next(refusals.health(seeking=True, now=2.0)).code == "MESH-3102"
