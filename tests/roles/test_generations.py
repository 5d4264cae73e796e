"""ABANDON and the generations that follow it, on the manual `Table` harness."""

from __future__ import annotations

import math
from dataclasses import replace
from random import Random

import pytest
from syrupy.assertion import SnapshotAssertion

from ledger import Instant
from roles import Bounds, Candidate, ClusterPlan, K3sReading
from roles.ranking import FETCH_SETTLE_S, Blocked, Nomination
from tests.roles.leases import (
    ALL_OF_THREE,
    disconnect,
    lease,
    leased,
    pass_time,
    state,
    stop_k3s,
)
from tests.roles.table import THREE, Table, states
from tests.roles.world import candidate_of, signer_of

ALONE = Bounds.bounded(control_plane=1, nodes_max=1)
ONE_TO_SPARE = Bounds.bounded(control_plane=3, nodes_max=4)


def test_a_lost_initialiser_is_abandoned_and_another_one_starts() -> None:
    table = leased()
    first = state(table, 1).plan
    assert first is not None
    disconnect(table, 1)
    pass_time(table, 88.0, silent=[1])
    assert state(table, 2).generation == 1
    pass_time(table, 12.0, silent=[1])
    second = state(table, 2)
    assert second.generation == 2
    assert second.plan is not None
    assert second.plan.initialiser == signer_of(2).node_id
    assert second.abandoned == (first.cluster_id,)
    assert [one.reason for one in second.history] == ["its initialiser did not renew its lease"]
    assert sorted(table.ledger) == [
        "genesis/1/claim",
        "genesis/1/done",
        "genesis/1/started",
        "genesis/2/claim",
        "genesis/2/started",
    ]


def test_a_returning_node_follows_the_records_in_any_order() -> None:
    table = leased()
    first = state(table, 1).plan
    assert first is not None
    disconnect(table, 1)
    pass_time(table, 100.0, silent=[1])
    table.start(1, fuse=True)
    for key in sorted(table.ledger, reverse=True):
        table.perform(1, table.machines[1].learn(table.ledger[key], Instant(table.now)))
    back = state(table, 1)
    assert (back.generation, back.may_initialise) == (2, False)
    assert back.abandoned == (first.cluster_id,)
    assert back.plan == state(table, 2).plan
    table.start(1, fuse=True)  # From its own journal now.
    assert state(table, 1).plan == back.plan
    assert state(table, 1).history == back.history


def test_a_token_that_names_the_cluster_keeps_the_earlier_attempts() -> None:
    table = leased()
    first = state(table, 1).plan
    assert first is not None
    disconnect(table, 1)
    pass_time(table, 100.0, silent=[1])
    second = state(table, 2).plan
    assert second is not None
    reading = K3sReading(
        cluster_id=second.cluster_id, voters=(second.seats[0].node_name,), kube_system_uid="uid"
    )
    table.perform(2, table.machines[2].observe(reading, Instant(table.now)))
    pass_time(table, 1.0, silent=[1])
    root, records = state(table, 2).root, table.ledger
    assert root
    table.start(4, may_vote=False)
    for number in (3, 4):
        for _ in range(2):
            table.start(number, root=root)
            for key in ("genesis/2/claim", "genesis/2/done", *sorted(records)):
                effects = table.machines[number].learn(records[key], Instant(table.now))
                table.perform(number, effects)
            assert state(table, number).plan == state(table, 2).plan
            assert state(table, number).abandoned == (first.cluster_id,)
        assert "doubt" not in table.disks[number]
    table.start(3, root=root)  # From its own journal alone.
    assert state(table, 3).abandoned == (first.cluster_id,)


def test_a_request_for_a_finished_generation_is_answered_with_its_outcome() -> None:
    table = leased()
    disconnect(table, 1)
    pass_time(table, 100.0, silent=[1])
    table.update_peers()
    pass_time(table, 10.0)
    assert state(table, 1).generation == 2
    assert table.rejected == []


def test_an_initialiser_that_failed_ranks_last_from_then_on() -> None:
    table = leased(ALL_OF_THREE)
    plan = state(table, 1).plan
    assert plan is not None
    reading = K3sReading(cluster_id=plan.cluster_id, exits=5)
    table.perform(1, table.machines[1].observe(reading, Instant(table.now)))
    pass_time(table, 20.0)
    stop_k3s(table, 1, 2, 3)
    pass_time(table, 15.0)
    second = state(table, 3).plan
    assert second is not None
    assert [seat.node for seat in second.seats] == [signer_of(n).node_id for n in (2, 3, 1)]


@pytest.mark.parametrize(
    ("voters", "members", "exits", "seats"),
    [
        ((1, 3), (1, 3), 0, (3, 4, 1)),  # The second never came.
        ((1,), (1, 2), 0, (3, 4, 1)),  # It joined, never voted, and kept the third out.
        ((1, 2), (1, 2, 3), 4, (2, 4, 1)),
        ((1,), (1,), 0, (2, 3, 4)),  # No server joined: the initialiser is blamed.
        ((), (), 0, (2, 3, 4)),
        ((1, 3), (1, 3), 5, (2, 3, 4)),  # Its own k3s is in a crash loop.
    ],
)
def test_a_server_that_blocked_the_control_plane_ranks_after_the_initialiser(
    voters: tuple[int, ...], members: tuple[int, ...], exits: int, seats: tuple[int, ...]
) -> None:
    table = leased(ONE_TO_SPARE, 4)
    plan = state(table, 1).plan
    assert plan is not None
    names = {number: f"n{number}-{number:08x}" for number in range(1, 5)}
    reading = K3sReading(
        cluster_id=plan.cluster_id,
        voters=tuple(names[number] for number in voters),
        members=tuple(names[number] for number in members),
        exits=exits,
    )
    table.perform(1, table.machines[1].observe(reading, Instant(table.now)))
    pass_time(table, 182.0)
    stop_k3s(table, 1, 2, 3)
    pass_time(table, 20.0)
    plans = [one.plan for one in states(table).values()]
    found = {tuple(seat.node for seat in plan.seats) for plan in plans if plan is not None}
    assert found == {tuple(signer_of(number).node_id for number in seats)}
    assert {one.generation for one in states(table).values()} == {2}


def end_generation(table: Table, *everyone: int) -> None:
    """Let node 1, the initialiser, give the generation up, and all k3s stop."""
    plan = state(table, 1).plan
    assert plan is not None
    reading = K3sReading(cluster_id=plan.cluster_id, exits=5)
    table.perform(1, table.machines[1].observe(reading, Instant(table.now)))
    pass_time(table, 20.0)
    stop_k3s(table, *everyone)
    pass_time(table, 15.0)


def renew_secrets(table: Table, number: int) -> str:
    """Let a node publish new secrets, and return its CA's hash."""
    ca_hash = f"{number + 1000:064x}"
    table.candidates[number] = replace(
        table.candidates[number], ca_hash=ca_hash, token_commitment="77" * 32
    )
    table.update_peers()
    return ca_hash


def test_a_node_with_spent_secrets_waits_for_new_ones_before_it_plans(
    golden: SnapshotAssertion,
) -> None:
    table = leased(ALONE, 1)
    first = state(table, 1).plan
    assert first is not None
    end_generation(table, 1)
    found = state(table, 1)
    assert (found.generation, found.plan, found.spent) == (2, None, frozenset({first.ca_hash}))
    assert "n1" in found.wait.text
    assert found.wait.text == golden
    pass_time(table, 600.0)
    assert state(table, 1).plan is None
    ca_hash = renew_secrets(table, 1)
    pass_time(table, 5.0)
    second = state(table, 1).plan
    assert second is not None
    assert (second.generation, second.initialiser) == (2, first.initialiser)
    assert (second.ca_hash, second.token_commitment) == (ca_hash, "77" * 32)
    assert state(table, 1).spent == {first.ca_hash}


def test_no_plan_uses_spent_secrets_and_the_wait_names_their_owner(
    golden: SnapshotAssertion,
) -> None:
    table = Table(THREE)
    table.start(1, fuse=True)
    table.start(2, 3, fuse=True, memory_mib=512)  # They vote, and get no seat.
    table.update_peers()
    table.settle()
    assert state(table, 1).started
    end_generation(table, 1, 2, 3)
    assert {one.generation for one in states(table).values()} == {2}
    for one in states(table).values():
        assert one.plan is None
        assert "n1" in one.wait.text
        assert one.wait.text == golden
    ca_hash = renew_secrets(table, 1)
    pass_time(table, 10.0)
    plans = [one.plan for one in states(table).values()]
    assert [plan.ca_hash for plan in plans if plan is not None] == [ca_hash] * 3


def test_a_node_with_spent_secrets_leaves_its_turn_and_first_seat_to_the_next() -> None:
    one, two, three = (candidate_of(number, ALL_OF_THREE) for number in (1, 2, 3))
    nodes = [one.node, two.node, three.node]

    def nominated(me: Candidate) -> Nomination:
        nomination = Nomination(
            me.node,
            bounds=ALL_OF_THREE,
            vip=None,
            rng=Random(0),
            generation=2,
        )
        nomination.update(
            [one, two, three],
            nodes,
            nodes,
            Instant(5.0),
            quorum=ALL_OF_THREE.quorum,
            spent={one.ca_hash},
        )
        return nomination

    second = nominated(two)
    assert second.propose_at() == 5.0
    plan = second.new_plan()
    assert plan is not None
    assert [seat.node for seat in plan.seats] == [two.node, three.node, one.node]
    first = nominated(one)
    assert first.propose_at() == math.inf
    assert first.new_plan() is None
    assert isinstance(first.plan, ClusterPlan)
    assert first.plan.initialiser == two.node


def test_the_current_plans_secrets_never_count_as_spent() -> None:
    table = leased(ALONE, 1)
    first = state(table, 1).plan
    assert first is not None
    end_generation(table, 1)
    renew_secrets(table, 1)
    pass_time(table, 5.0)
    second = state(table, 1).plan
    assert second is not None
    table.start(1, fuse=True, ca_hash=second.ca_hash)  # From its journal.
    table.update_peers()
    assert state(table, 1).spent == {first.ca_hash}
    assert second.ca_hash not in state(table, 1).spent


def test_before_started_an_unreachable_initialiser_is_abandoned_after_30_s() -> None:
    table = Table(THREE)
    table.start(1, 2, 3, fuse=True)
    table.update_peers()
    while state(table, 2).plan is None or state(table, 3).plan is None:
        table.deliver()
    assert not state(table, 2).started
    table.posted.clear()
    disconnect(table, 1)
    pass_time(table, 29.0, silent=[1])
    assert state(table, 2).generation == 1
    pass_time(table, 10.0, silent=[1])
    assert state(table, 2).generation == 2


def test_a_later_generation_never_makes_a_formed_node_leave() -> None:
    table = leased()
    plan = state(table, 1).plan
    assert plan is not None
    seats = tuple(seat.node_name for seat in plan.seats)
    reading = K3sReading(cluster_id=plan.cluster_id, voters=seats, kube_system_uid="uid")
    table.perform(1, table.machines[1].observe(reading, Instant(table.now)))
    table.settle()
    assert state(table, 1).phase == "formed"
    other = leased()
    disconnect(other, 1)
    pass_time(other, 100.0, silent=[1])
    for record in other.ledger.values():
        table.perform(1, table.machines[1].learn(record, Instant(table.now)))
    found = state(table, 1)
    assert (found.phase, found.generation, found.plan) == ("formed", 1, plan)
    assert (found.stop, found.abandoned) == (False, ())
    assert "MESH-4007" in [problem.code for problem in found.problems]


def test_a_reading_of_another_cluster_is_no_evidence() -> None:
    table = leased()
    plan = state(table, 1).plan
    assert plan is not None
    seats = tuple(seat.node_name for seat in plan.seats)
    for cluster_id in ("", "f" * 32):
        reading = K3sReading(cluster_id=cluster_id, voters=seats, kube_system_uid="uid")
        table.perform(1, table.machines[1].observe(reading, Instant(table.now)))
        table.settle()
        assert state(table, 1).phase == "started"


def test_one_early_vote_to_abandon_does_not_throw_a_good_generation_away() -> None:
    table = leased()
    plan = state(table, 1).plan
    assert plan is not None
    name = plan.seats[0].node_name

    def pass_without(pair: set[int], seconds: float) -> None:
        end = table.now + seconds
        while table.now < end:
            table.wait(0.25)
            for _ in range(8):
                table.posted = [p for p in table.posted if {p.sender, p.to} != pair]
                table.posted.sort(key=lambda post: post.sender != 3)  # Its promise comes first.
                table.deliver()

    pass_without({1, 3}, 97.0)
    assert lease(table, 3).mute  # It voted for the end of x, which is alive; 2 did not.
    reading = K3sReading(
        cluster_id=plan.cluster_id, voters=(name,), members=(name,), kube_system_uid="uid"
    )
    table.perform(1, table.machines[1].observe(reading, Instant(table.now)))
    pass_without(set(), 60.0)
    assert {one.phase for one in states(table).values()} == {"formed"}


@pytest.mark.parametrize(("machines", "later_s"), [(3, 2.0), (30, 6.4)])
def test_the_next_in_rank_waits_longer_in_a_large_vote(machines: int, later_s: float) -> None:
    """Each reply needs a link. A new proposal meanwhile would undo the vote in progress."""
    bounds = Bounds.bounded(control_plane=3, nodes_max=machines)
    voters = [candidate_of(number, bounds) for number in range(1, machines + 1)]
    nodes = [one.node for one in voters]
    turns = []
    for one in voters[:2]:
        nomination = Nomination(one.node, bounds=bounds, vip=None, rng=Random(0), generation=1)
        nomination.update(voters, nodes, nodes, Instant(5.0), quorum=bounds.quorum)
        turn = nomination.propose_at()
        assert turn is not None
        turns.append(turn)
    first, second = turns
    assert second - first == pytest.approx(later_s)


@pytest.mark.parametrize(
    ("blocked", "waits_s"), [(Blocked.FETCHES_K3S, FETCH_SETTLE_S), ("a port", 0)]
)
def test_a_plan_waits_a_while_for_a_machine_that_fetches_k3s(blocked: str, waits_s: float) -> None:
    bounds = Bounds.bounded(control_plane=1, nodes_max=2)
    fast, slow = (candidate_of(number, bounds) for number in (1, 2))
    nodes = [fast.node, slow.node]
    nomination = Nomination(fast.node, bounds=bounds, vip=None, rng=Random(0), generation=1)
    nomination.update([fast, replace(slow, blocked=blocked)], nodes, nodes, Instant(5.0), quorum=2)
    assert nomination.propose_at() == 5.0 + waits_s
    nomination.update([fast, slow], nodes, nodes, Instant(6.0), quorum=2)
    assert nomination.propose_at() <= 8.0
