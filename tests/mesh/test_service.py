"""The real mesh on loopback: admission, refusals and failure detection."""

from __future__ import annotations

import os
import signal
import socket
import sys
import time
from functools import partial
from pathlib import Path

import pytest
import trio
import trio.testing
from libp2p.protocol_muxer.exceptions import MultiselectClientError
from syrupy.assertion import SnapshotAssertion

from ledger import NodeId
from meshd.domain.events import Channel, Connected, Disconnected, LinkObserved, Received
from meshd.domain.net.multiaddr import parse_tcp_address
from meshd.errors import MeshdError, remedy
from meshd.host.clock import read_moment
from meshd.mesh import service
from meshd.mesh.auth.handshake import REFUSAL, TIMEOUT_S, read_exactly
from meshd.mesh.dial.scheduler import OFF_THE_LAN
from meshd.mesh.link import limits
from meshd.mesh.link.heartbeat import LOST_AFTER_S
from meshd.mesh.link.table import Links
from meshd.mesh.transport.frames import TOKEN_PROTOCOL
from tests.mesh.harness.stations import EventRecorder, RealWorld, Station, bare_host, call, mesh_of
from tests.timeouts import WAIT_MAX_S

PEER_PROGRAM = Path(__file__).parent / "harness" / "peer_program.py"


def port_of(station: Station) -> int:
    return parse_tcp_address(station.addresses[0]).port


async def test_a_taken_port_is_an_error_that_names_its_holder(real: RealWorld) -> None:
    one = await real.start("one")
    with pytest.raises(MeshdError) as caught:
        await real.start_alone("other", listen=one.addresses)
    assert caught.value.code == "MESH-3001"
    assert f"port {port_of(one)} is in use" in caught.value.what
    assert caught.value.cause is not None
    assert f"process {os.getpid()} " in caught.value.cause
    assert "p2p.meshd.listen" in caught.value.fix


@pytest.mark.parametrize(
    ("listen", "code"),
    [
        (("/ip4/192.0.2.1/tcp/0",), "MESH-3002"),
        (("/ip4/127.0.0.1/udp/7946",), "MESH-3003"),
        (("/dns/localhost/tcp/7946",), "MESH-3003"),
        ((), "MESH-3003"),
    ],
)
async def test_an_address_that_cannot_be_listened_on_is_an_error_with_a_fix(
    real: RealWorld, listen: tuple[str, ...], code: str
) -> None:
    with pytest.raises(MeshdError) as caught:
        await real.start_alone("one", listen=listen)
    assert caught.value.code == code


async def test_a_wrong_token_is_refused_and_both_sides_report_it(real: RealWorld) -> None:
    one, stranger = await real.start("one"), await real.start("stranger", secret=b"t" * 32)
    real.introduce(stranger, one)
    with trio.fail_after(WAIT_MAX_S):
        while not (mesh_of(one).health() and mesh_of(stranger).health()):
            await trio.testing.wait_all_tasks_blocked(0.01)
    for here, there in ((one, stranger), (stranger, one)):
        (item,) = mesh_of(here).health()
        assert (item.code, item.severity) == ("MESH-3101", "warning")
        assert "127.0.0.1" in item.text
        assert "p2p.network_token" in remedy(item)
        assert mesh_of(here).refusals.all[0].peer == there.node_id


async def test_before_the_token_is_proven_nothing_else_is_answered(real: RealWorld) -> None:
    one = await real.start("one")
    protocols = ["/ipfs/id/1.0.0", "/ipfs/ping/1.0.0", "/meshd/control/1", "/meshd/genesis/1"]
    async with bare_host("stranger") as stranger:
        for protocol in protocols:
            connection = await call(stranger, one)
            with pytest.raises(MultiselectClientError, match="not supported"):
                await connection.open_stream(protocol)
            await connection.aclose()
        connection = await call(stranger, one)
        await connection.open_stream(TOKEN_PROTOCOL)
        with trio.fail_after(WAIT_MAX_S), pytest.raises(MultiselectClientError):
            await connection.open_stream(TOKEN_PROTOCOL)
        await connection.aclose()


async def test_a_wrong_proof_gets_a_refusal_and_nothing_else(real: RealWorld) -> None:
    one = await real.start("one")
    async with bare_host("stranger") as stranger:
        connection = await call(stranger, one)
        stream = await connection.open_stream(TOKEN_PROTOCOL)
        await stream.write(bytes(16))
        assert len(await stream.read(16)) == 16
        await stream.write(b"?" * 32)
        assert await read_exactly(stream, 32) == REFUSAL
        with pytest.raises(EOFError):
            await stream.read(1)
        await connection.aclose()


@pytest.fixture
def speed(monkeypatch: pytest.MonkeyPatch) -> int:
    """Shorten the timeouts for unauthenticated connections, and return the factor."""
    monkeypatch.setattr(service, "TIMEOUT_S", TIMEOUT_S / 3)
    monkeypatch.setattr(limits, "WAIT_MAX_S", limits.WAIT_MAX_S / 3)
    return 3


async def test_an_unproven_connection_is_ended(real: RealWorld, speed: int) -> None:
    one = await real.start("one")
    async with bare_host("stranger") as stranger:
        connection = await call(stranger, one)
        started = trio.current_time()
        with trio.fail_after(WAIT_MAX_S):
            await connection.wait_closed()
        assert trio.current_time() - started > TIMEOUT_S / speed / 2


async def test_a_seed_without_a_node_id_is_reached_and_identified(real: RealWorld) -> None:
    one = await real.start("one")
    other = await real.start("other", seeds=one.addresses)
    await one.meets(other)
    assert other.recorder.heard[0] == Connected(one.node_id, "direct")


async def test_a_seed_that_is_oneself_does_no_harm(real: RealWorld) -> None:
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        port = reserved.getsockname()[1]
    own = f"/ip4/127.0.0.1/tcp/{port}"
    one = await real.start("one", listen=(own,), seeds=(own,))
    other = await real.start("other", seeds=one.addresses)
    await one.meets(other)
    assert not [
        event for event in one.recorder.drain() if getattr(event, "peer", "") == one.node_id
    ]
    assert own not in mesh_of(one)._book


class NoDns:
    """A resolver that knows no name, and sends no query."""

    async def getaddrinfo(self, *_: object, **__: object) -> None:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")


async def test_one_good_address_among_dead_ones_is_enough(real: RealWorld) -> None:
    trio.socket.set_custom_hostname_resolver(NoDns())
    one, other = await real.start("one"), await real.start("other")
    dead = ["/ip4/127.0.0.2/tcp/1", "/ip4/127.0.0.3/tcp/1", "/dns/nowhere.invalid/tcp/7946"]
    one.mesh.learn(other.node_id, [*dead, *other.addresses])
    await one.meets(other)
    assert one.recorder.heard[0] == Connected(other.node_id, "direct")


async def test_with_the_lan_alone_nothing_is_sent_beyond_its_subnets(real: RealWorld) -> None:
    far = ("/ip4/203.0.113.5/tcp/7946", "/dns4/mesh.example/tcp/7946")
    near = await real.start("near")
    mine = await real.start("mine", discovery=["lan"], seeds=far)
    stranger = NodeId("12D3KooWMZc6zUtfcmrNiUgab17mJtygYpk9RFnVjjo3dW4Xx6fv")
    mine.mesh.learn(stranger, far)
    with trio.fail_after(WAIT_MAX_S):
        while not any(each.failure for each in mesh_of(mine).contacts()):
            await trio.testing.wait_all_tasks_blocked(0.01)
    mine.mesh.learn(near.node_id, near.addresses)
    await mine.meets(near)
    said = {each.peer: each.failure for each in mesh_of(mine).contacts()}
    assert said == {near.node_id: None, stranger: OFF_THE_LAN}


async def test_an_address_where_another_node_answers_is_not_taken_for_the_peer(
    real: RealWorld,
) -> None:
    one, other, third = [await real.start(name) for name in ("one", "other", "third")]
    one.mesh.learn(other.node_id, [*third.addresses, *other.addresses])
    await one.meets(other)
    assert third.recorder.drain() == []


async def test_two_that_dial_each_other_at_once_end_with_one_link(real: RealWorld) -> None:
    for attempt in range(3):
        one, other = await real.start(f"one{attempt}"), await real.start(f"other{attempt}")
        real.introduce(one, other)
        real.introduce(other, one)
        await one.meets(other)
        for here, there in ((one, other), (other, one)):
            here.mesh.send_nowait(there.node_id, Channel.LEDGER, b"lost if that link went")
        await trio.testing.wait_all_tasks_blocked(0.1)
        # Whatever happened before, from now on frames arrive, and no link comes or goes.
        for here, there in ((one, other), (other, one)):
            before = here.recorder.drain()
            ups = sum(isinstance(event, Connected) for event in before)
            downs = sum(isinstance(event, Disconnected) for event in before)
            assert ups - downs == 1
            there.mesh.send_nowait(here.node_id, Channel.LEDGER, b"through")
            await here.recorder.until(Received, lambda event: event.frame == b"through")


async def test_a_frame_for_a_peer_without_a_link_waits_for_the_dial(real: RealWorld) -> None:
    one, other = await real.start("one"), await real.start("other")
    one.mesh.send_nowait(other.node_id, Channel.GENESIS, b"vote")
    real.introduce(one, other)
    assert (await other.recorder.until(Received)).frame == b"vote"


async def test_a_peer_that_breaks_rules_again_and_again_is_dropped(
    real: RealWorld, golden: SnapshotAssertion
) -> None:
    one, other = await real.start("one"), await real.start("other")
    real.introduce(other, one)
    await one.meets(other)
    for _ in range(8):
        one.mesh.punish(other.node_id)
    assert (await one.loses(other)).reason == golden
    await other.loses(one)
    with trio.fail_after(WAIT_MAX_S):
        while not mesh_of(one).refusals.all:
            await trio.testing.wait_all_tasks_blocked(0.01)


async def test_garbage_scans_and_idle_connections_do_not_lock_out_members(
    real: RealWorld, speed: int
) -> None:
    one = await real.start("one")
    port = port_of(one)
    idle = [await trio.open_tcp_stream("127.0.0.1", port) for _ in range(40)]
    for n in range(60):
        scan = await trio.open_tcp_stream("127.0.0.1", port)
        if n % 3:
            await scan.send_all(os.urandom(64) if n % 2 else b"\x13/multistream/1.0.0\n" * 3)
        await trio.aclose_forcefully(scan)
    other = await real.start("other")
    started = trio.current_time()
    real.introduce(other, one)
    await one.meets(other)
    # Each /24 has four slots of 12 s, and the queue times out after 8 s, so this is not 120 s.
    assert trio.current_time() - started < 30 / speed
    for stream in idle:
        await trio.aclose_forcefully(stream)


async def test_twelve_nodes_that_know_one_another_make_one_graph_of_few_links(
    real: RealWorld,
) -> None:
    stations = [await real.start(f"node{n}") for n in range(12)]
    for here in stations:
        for there in stations:
            here.mesh.learn(there.node_id, there.addresses)
    links: dict[NodeId, set[NodeId]] = {station.node_id: set() for station in stations}
    with trio.fail_after(WAIT_MAX_S):
        while min(map(len, links.values())) < 6:
            await trio.sleep(0.05)  # On a busy machine twelve nodes are never all idle.
            for station in stations:
                links[station.node_id] = {
                    event.peer for event in station.recorder.drain() if isinstance(event, Connected)
                }
    reached, new = set(), {stations[0].node_id}
    while new:
        reached |= new
        new = {peer for node in new for peer in links[node]} - reached
    assert len(reached) == 12
    assert sum(map(len, links.values())) / 12 < 9.5


async def test_a_peer_that_cannot_be_dialled_is_failed_when_it_stays_away(
    autojump_clock: trio.testing.MockClock,
) -> None:
    links, ear = Links(NodeId("own"), read_moment), EventRecorder()
    links._lost[NodeId("gone")] = trio.current_time()
    await links.await_return(NodeId("gone"), ear.sink)
    assert ear.drain() == [LinkObserved(NodeId("gone"), "failed", None)]
    assert trio.current_time() >= LOST_AFTER_S


async def test_a_pause_of_two_seconds_is_not_a_failure_and_a_kill_is_seen_at_once(
    real: RealWorld, nursery: trio.Nursery
) -> None:
    one = await real.start("one")
    command = [sys.executable, str(PEER_PROGRAM), one.addresses[0]]
    process = await nursery.start(partial(trio.run_process, command, check=False))
    try:
        met = await one.recorder.until(Connected)
        with socket.socket() as closed:
            closed.bind(("127.0.0.1", 0))
            one.mesh.learn(met.peer, [f"/ip4/127.0.0.1/tcp/{closed.getsockname()[1]}"])
        process.send_signal(signal.SIGSTOP)
        await trio.sleep(2)  # The injected fault: the peer is paused for this long.
        process.send_signal(signal.SIGCONT)
        await trio.sleep(1.5)
        states = [event for event in one.recorder.drain() if isinstance(event, LinkObserved)]
        assert [event.state for event in states if event.state != "alive"] == []
        killed_at = time.monotonic()
    finally:
        process.kill()
    lost = await one.recorder.until(Disconnected)
    assert "no response" not in lost.reason
    assert lost.peer == met.peer
    gone = await one.recorder.until(LinkObserved, lambda event: event.state == "failed")
    assert time.monotonic() - killed_at < LOST_AFTER_S  # Faster than the heartbeat timeout.
    assert gone.peer == met.peer
