"""Direct dial: try all of a peer's addresses at once and keep the first that has its identity."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from types import MappingProxyType

import trio

from ledger import NodeId
from meshd.domain.net.multiaddr import TcpAddress
from meshd.host.net.interfaces import is_on_lan
from meshd.mesh.auth.handshake import TIMEOUT_S
from meshd.mesh.libp2p.host import Connection, MeshHost, ReachedItself
from meshd.mesh.libp2p.imports import PeerIDMismatchesPubkey
from meshd.mesh.transport.sockets import tune

CONNECT_TIMEOUT_S = 5.0
"""Timeout for the first TCP connect to succeed. The handshake timeout applies from then on."""

HEAD_START_S = 0.25
"""Delay before trying the next IP address of a DNS name (RFC 8305, Happy Eyeballs, section 5)."""

SECURED_WITHIN_S = 2.0
"""Time the first connection gets for its Noise handshake before the next one starts its own.

A machine's addresses answer within milliseconds of each other, and a handshake costs each end 10 ms
of CPU. On a busy machine, concurrent handshakes delay each other.
"""


class DialFailed(Exception):
    """No address reached the peer. The message and `answers` give the error for each address."""

    def __init__(
        self, text: str = "", answers: Mapping[TcpAddress, str] = MappingProxyType({})
    ) -> None:
        super().__init__(text)
        self.answers = answers


class DialledSelf(DialFailed):
    """The only address that was dialled is this node's own."""


async def dial(
    host: MeshHost,
    addresses: Sequence[TcpAddress],
    expected: NodeId | None,
    *,
    accepted: trio.Event,
) -> Connection:
    """Dial all `addresses` at once; return the first secured connection to `expected`.

    If `expected` is None, any node is accepted. `accepted` is set once a TCP connection is open.

    Raises:
        DialFailed: no connection was established in time.
        DialledSelf: the only address is this node's own.
    """
    race = _DirectRace(host, expected, accepted)
    try:
        with trio.move_on_after(CONNECT_TIMEOUT_S) as scope:
            async with trio.open_nursery() as nursery:
                for address in addresses:
                    nursery.start_soon(race.run, address, scope)
    except BaseException:
        if race.winner is not None:
            await trio.aclose_forcefully(race.winner)
        raise
    if race.winner is None and race.reached_self and len(addresses) == 1:
        raise DialledSelf
    if race.winner is None:
        missing = [address for address in addresses if address not in race.answers]
        texts = [f"{address}: {answer}" for address, answer in race.answers.items()]
        if missing:
            texts.append(f"no response from {len(missing)} of {len(addresses)} addresses")
        answers = {**race.answers, **dict.fromkeys(missing, "no response")}
        raise DialFailed("; ".join(texts) or "no address known", answers)
    return race.winner


class _DirectRace:
    def __init__(self, host: MeshHost, expected: NodeId | None, accepted: trio.Event) -> None:
        self._host = host
        self._expected = expected
        self._accepted = accepted
        self._turn = trio.Event()  # Set when the most recent connection attempt ends.
        self._turn.set()
        self.winner: Connection | None = None
        self.answers: dict[TcpAddress, str] = {}
        self.reached_self = False

    async def run(self, address: TcpAddress, scope: trio.CancelScope) -> None:
        failed = trio.Event()
        try:
            stream = await open_tcp(address)
            if not self._accepted.is_set():
                self._accepted.set()
                scope.deadline = trio.current_time() + TIMEOUT_S
            turn, self._turn = self._turn, failed
            await _wait_for_turn(stream, turn)
            near = is_on_lan(str(stream.socket.getpeername()[0]))
            connection = await self._host.secure_dialled(stream, self._expected)
            connection.lan = near
        except ReachedItself:
            self.reached_self = True
            self.answers[address] = "this is this machine's own address"
            return
        except PeerIDMismatchesPubkey:
            self.answers[address] = "another machine has this address now"
            return
        except Exception as error:  # noqa: BLE001
            # On bad input libp2p's upgrade raises its own errors, noise's, protobuf's or
            # ValueError. All mean that this address does not reach the peer.
            self.answers[address] = next(iter(str(error).splitlines()), type(error).__name__)
            return
        finally:
            failed.set()
        if self.winner is None:
            self.winner = connection
            scope.cancel()
        else:
            await connection.aclose()


async def _wait_for_turn(stream: trio.SocketStream, turn: trio.Event) -> None:
    try:
        with trio.move_on_after(SECURED_WITHIN_S):
            await turn.wait()
    except trio.Cancelled:
        await trio.aclose_forcefully(stream)
        raise


async def open_tcp(address: TcpAddress) -> trio.SocketStream:
    """Open a TCP connection with keepalives, so that a dead peer is detected.

    Raises:
        OSError: the connection is refused, the host unreachable, or the name unknown.
    """
    family = {"dns4": "0.0.0.0", "dns6": "::"}.get(address.kind)  # noqa: S104  (chooses a family)
    stream = await trio.open_tcp_stream(
        address.host, address.port, happy_eyeballs_delay=HEAD_START_S, local_address=family
    )
    tune(stream.socket)
    return stream
