"""Each py-libp2p 0.8.1 defect that affects meshd, shown with the stock code and then fixed.

If the stock half of a test fails, a new release has fixed the defect and the patch can go.
"""

from __future__ import annotations

import logging
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import pytest
import trio
import trio.testing
from libp2p.network.config import ConnectionConfig
from libp2p.network.exceptions import SwarmException
from libp2p.peer.peerinfo import PeerInfo
from libp2p.rcmgr import new_resource_manager
from libp2p.security.insecure.transport import PLAINTEXT_PROTOCOL_ID, InsecureTransport
from multiaddr import Multiaddr

from meshd.domain.events import Channel, Connected, Received
from meshd.domain.net.multiaddr import parse_tcp_address
from meshd.errors import MeshdError
from meshd.mesh.dial.connect import DialFailed, dial, open_tcp
from meshd.mesh.libp2p import host as host_module
from meshd.mesh.libp2p import patches
from meshd.mesh.libp2p import yamux as muxer
from meshd.mesh.libp2p.imports import (
    ID,
    NOISE_ID,
    TCP,
    KeyPair,
    NoiseTransport,
    Swarm,
    Yamux,
    background_trio_service,
    new_ed25519,
    new_x25519,
    swarm_connection,
)
from meshd.mesh.libp2p.imports import LOGGER as LIBP2P_LOGGER
from meshd.mesh.libp2p.yamux import QuietYamux
from tests.mesh.harness.stations import RealWorld, bare_host, call, private_key
from tests.node.builders import IDS
from tests.timeouts import WAIT_MAX_S

LOOPBACK = "/ip4/127.0.0.1/tcp/0"
CALM = ConnectionConfig(min_connections=0, low_watermark=0)


def keys_of(name: str) -> KeyPair:
    return new_ed25519(seed=private_key(name).private_bytes_raw())


@asynccontextmanager
async def stock_swarm(
    name: str, *, connections: ConnectionConfig = CALM, plain: bool = False
) -> AsyncIterator[Swarm]:
    """Start a stock libp2p swarm on loopback, with either Noise or plaintext."""
    keys = keys_of(name)
    noise = NoiseTransport(keys, noise_privkey=new_x25519().private_key)
    plaintext = {PLAINTEXT_PROTOCOL_ID: InsecureTransport(keys)}
    security = plaintext if plain else {NOISE_ID: noise, **plaintext}
    swarm = host_module.new_swarm(keys, security, Yamux, connections)
    async with background_trio_service(swarm):
        assert await swarm.listen(Multiaddr(LOOPBACK))
        try:
            yield swarm
        finally:  # Stopping the service leaves the swarm's outgoing connections open.
            for conn in swarm.get_connections():
                await conn.close()


def address_of(swarm: Swarm) -> Multiaddr:
    (listener,) = swarm.listeners.values()
    address: Multiaddr = listener.get_addrs()[0]
    return address


async def test_b1_an_inbound_slot_is_free_again_when_its_connection_ends(
    real: RealWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    three = ConnectionConfig(
        max_connections=3, min_connections=0, low_watermark=0, high_watermark=3
    )
    accepted = 0
    async with stock_swarm("server", connections=three) as server, stock_swarm("c") as client:
        with trio.move_on_after(3), suppress(SwarmException):
            for _ in range(5):
                conn = await client.dial_addr(address_of(server), server.get_peer_id())
                await conn.close()
                accepted += 1
    assert accepted == 3
    monkeypatch.setattr(host_module, "CONNECTIONS_MAX", 3)
    station = await real.start("server")
    async with bare_host("c") as caller:
        for _ in range(10):
            connection = await call(caller, station)
            await connection.aclose()
            with trio.fail_after(WAIT_MAX_S):
                while caller.connections or station.mesh._host.connections:  # type: ignore[attr-defined]
                    await trio.testing.wait_all_tasks_blocked(0.01)


async def test_b2_a_peer_that_came_back_is_reached_though_its_old_connection_is_still_there(
    real: RealWorld,
) -> None:
    async with (
        stock_swarm("server") as server,
        stock_swarm("c") as frozen,
        stock_swarm("c") as again,
    ):
        peer = frozen.get_peer_id()
        await frozen.dial_addr(address_of(server), server.get_peer_id())
        (old,) = server.get_connections(peer)
        for _ in range(3):
            await old.new_stream()
        await again.dial_addr(address_of(server), server.get_peer_id())
        assert len(server.get_connections(peer)) == 2
        assert (await server.new_stream(peer)).swarm_conn is old
    one, frozen_node = await real.start("one"), await real.start("other")
    real.introduce(frozen_node, one)
    await frozen_node.meets(one)
    frozen_node.mesh._book.forget(one.node_id)  # type: ignore[attr-defined]  # It dials no more.
    came_back = await real.start("other")
    real.introduce(came_back, one)
    await one.recorder.until(Connected)
    one.mesh.send_nowait(came_back.node_id, Channel.LEDGER, b"for the living")
    assert (await came_back.recorder.until(Received)).frame == b"for the living"


async def test_b3_tcp_keepalive_monitors_an_idle_connection(real: RealWorld) -> None:
    station = await real.start("one")
    raw = await TCP().dial(Multiaddr(station.addresses[0]))
    assert raw.stream.stream.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE) == 0
    await raw.close()
    stream = await open_tcp(parse_tcp_address(station.addresses[0]))
    assert stream.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE) == 1
    assert stream.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == 10_000
    await stream.aclose()


async def test_b4_a_good_address_behind_dead_ones_is_reached(real: RealWorld) -> None:
    station = await real.start("one")
    addresses = ["/ip4/127.0.0.2/tcp/1", "/ip4/127.0.0.3/tcp/1", station.addresses[0]]
    peer = ID.from_base58(station.node_id)
    async with stock_swarm("client") as client:
        client.peerstore.add_addrs(peer, [Multiaddr(address) for address in addresses], 60)
        for expected in ("no addresses established", "negative cache"):
            with pytest.raises(SwarmException, match=expected):
                await client.dial_peer(peer)
    async with bare_host("client") as caller:
        places = [parse_tcp_address(address) for address in addresses]
        connection = await dial(caller, places, station.node_id, accepted=trio.Event())
        await connection.aclose()


async def test_an_address_that_now_belongs_to_another_node_is_reported_as_such(
    real: RealWorld,
) -> None:
    """A machine was reinstalled, so its previous identity no longer answers at that address."""
    station = await real.start("one")
    async with bare_host("client") as caller:
        places = [parse_tcp_address(station.addresses[0])]
        with pytest.raises(DialFailed, match="another machine has this address now"):
            await dial(caller, places, IDS[0], accepted=trio.Event())


async def test_b5_plaintext_is_not_spoken(real: RealWorld) -> None:
    station = await real.start("one")
    async with (
        stock_swarm("attacker", plain=True) as attacker,
        stock_swarm("server") as server,
    ):
        assert await attacker.dial_addr(address_of(server), server.get_peer_id())
        with trio.fail_after(WAIT_MAX_S), pytest.raises(SwarmException, match="secur"):
            await attacker._dial_addr_single_attempt(
                Multiaddr(station.addresses[0]), ID.from_base58(station.node_id)
            )


async def test_b10_a_taken_port_is_noticed(real: RealWorld) -> None:
    async with stock_swarm("one") as one, stock_swarm("other") as other:
        taken = Multiaddr(str(address_of(one)))
        assert await other.listen(taken)
        assert taken in [
            address for each in other.listeners.values() for address in each.get_addrs()
        ]
    station = await real.start("one")
    with pytest.raises(MeshdError, match="is in use"):
        await real.start_alone("other", listen=station.addresses)


async def test_b11_no_host_wide_resource_rule_limits_connections() -> None:
    # Release 0.8.1 sets up this rule but does not consult it. A release that did would break the
    # mesh of a busy k3s node, whose memory is full of page cache.
    assert new_resource_manager().memory_limits.max_system_memory_percent == 90.0
    async with bare_host("client") as quiet:
        assert quiet._swarm._resource_manager is None


async def test_b12_libp2p_never_dials_on_its_own(real: RealWorld) -> None:
    station = await real.start("one")
    known = PeerInfo(ID.from_base58(station.node_id), [Multiaddr(station.addresses[0])])
    async with stock_swarm("client") as stock:
        stock.peerstore.add_addrs(known.peer_id, known.addrs, 60)
        await stock.auto_connector.maybe_connect()
        with trio.fail_after(WAIT_MAX_S):
            while not stock.get_connections(known.peer_id):
                await trio.testing.wait_all_tasks_blocked(0.01)
    async with bare_host("client") as quiet:
        quiet._swarm.peerstore.add_addrs(known.peer_id, known.addrs, 60)
        await quiet._swarm.auto_connector.maybe_connect()
        await trio.testing.wait_all_tasks_blocked(0.1)
        assert quiet.connections == 0


@pytest.mark.parametrize("stock", [True, False])
async def test_b14_a_frame_read_is_not_answered_with_a_window_update(
    real: RealWorld, monkeypatch: pytest.MonkeyPatch, *, stock: bool
) -> None:
    one, other = await real.start("one"), await real.start("other")
    real.introduce(one, other)
    await one.meets(other)
    if stock:
        monkeypatch.setattr(muxer, "give_credit", patches.STOCK_WINDOW_UPDATE)
    updates = 0
    write_frame = QuietYamux._write_frame

    async def counting(yamux: QuietYamux, data: bytes) -> None:
        nonlocal updates
        updates += data[1] == 1
        await write_frame(yamux, data)

    monkeypatch.setattr(QuietYamux, "_write_frame", counting)
    for _ in range(20):
        one.mesh.send_nowait(other.node_id, Channel.GENESIS, b"vote")
        await other.recorder.until(Received)
    assert updates >= 20 if stock else updates == 0


async def test_b14_a_stream_carries_more_than_its_window(real: RealWorld) -> None:
    one, other = await real.start("one"), await real.start("other")
    real.introduce(one, other)
    await one.meets(other)
    for _ in range(12):
        one.mesh.send_nowait(other.node_id, Channel.LEDGER, bytes(256 * 1024))
    for _ in range(12):
        assert len((await other.recorder.until(Received)).frame) == 256 * 1024


async def test_b15_the_end_of_a_connection_is_not_logged_on_the_root_logger(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    for quiet in (False, True):
        monkeypatch.setattr(swarm_connection, "logging", LIBP2P_LOGGER if quiet else logging)
        caplog.clear()
        with caplog.at_level(logging.DEBUG):
            async with stock_swarm("server") as server, stock_swarm("client") as client:
                conn = await client.dial_addr(address_of(server), server.get_peer_id())
                await conn.close()
        on_root = [record for record in caplog.records if record.name == "root"]
        assert bool(on_root) is not quiet


def test_another_release_is_refused() -> None:
    with pytest.raises(MeshdError, match=r"libp2p 0\.8\.2") as caught:
        patches.check_release(found="0.8.2")
    assert caught.value.code == "MESH-3004"
    assert "libp2p==0.8.1" in caught.value.fix


def test_a_release_whose_code_was_changed_is_refused() -> None:
    other = {**patches.RELIED_ON, "network/swarm.py": "15ac9440b4fed110"}
    with pytest.raises(MeshdError, match=r"with a modified network/swarm\.py$"):
        patches.check_release(relied_on=other)
    patches.check_release()
