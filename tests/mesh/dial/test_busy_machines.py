"""Busy peers that accept connections but answer late must not be loaded with duplicate dials.

`BEFORE_S` exceeds every delay after which a duplicate could start; a slow host passes too.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio

from meshd.domain.net.multiaddr import TcpAddress
from meshd.mesh.dial import connect
from meshd.mesh.dial.connect import DialFailed, dial
from tests.mesh.harness.relaying import connects, start_line, tried
from tests.mesh.harness.stations import RealWorld, bare_host
from tests.node.builders import IDS
from tests.timeouts import WAIT_MAX_S

BEFORE_S = 1.0


class BusyListener:
    """A listener that accepts connections and never responds."""

    def __init__(self, listener: trio.SocketListener) -> None:
        self._listener = listener
        host, port = listener.socket.getsockname()
        self.address = TcpAddress(kind="ip4", host=host, port=port)

    async def accept(self) -> trio.SocketStream:
        with trio.fail_after(WAIT_MAX_S):
            return await self._listener.accept()


@asynccontextmanager
async def busy() -> AsyncIterator[BusyListener]:
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    async with listener:
        yield BusyListener(listener)


async def test_a_second_connection_is_secured_only_once_the_first_failed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(connect, "SECURED_WITHIN_S", WAIT_MAX_S)
    spoken, spoke = trio.open_memory_channel[trio.SocketStream](2)

    async def listen(stream: trio.SocketStream) -> None:
        await stream.receive_some()
        await spoken.send(stream)

    async def call(addresses: list[TcpAddress]) -> None:
        async with bare_host("caller") as host:
            with pytest.raises(DialFailed):
                await dial(host, addresses, IDS[0], accepted=trio.Event())

    async with busy() as one, busy() as other, trio.open_nursery() as calls:
        calls.start_soon(call, [one.address, other.address])
        for machine in (one, other):
            calls.start_soon(listen, await machine.accept())
        with trio.fail_after(WAIT_MAX_S):
            first = await spoke.receive()
            with trio.move_on_after(BEFORE_S):
                await spoke.receive()
                pytest.fail("both were spoken to at once")
            await first.aclose()
            await (await spoke.receive()).aclose()


async def test_a_peer_that_accepts_tcp_is_not_also_dialled_through_relays(
    real: RealWorld,
) -> None:
    near, relay, far = await start_line(real, "near", "relay", "far")
    async with busy() as machine:
        near.mesh.learn(far.node_id, [str(machine.address)], [(relay.node_id,)])
        connection = await machine.accept()
        await trio.sleep(BEFORE_S)
        assert not tried(near, far)
        await connection.aclose()
        assert (await connects(near, far)).relays == (relay.node_id,)
