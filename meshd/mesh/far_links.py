"""Direct links to members at other sites, made without a relay: at the start, and when one is lost.

A peer is called at the port that its place names. Beside that both dial each other from and to the
ports that they always dial from, as in `hole_punching`. Nobody has to say when: a dial opens the
own box for the other one's packets, and waits for them. On such a connection each end first says
one byte, the lower id first: whether it is a guest, which can only be the dialer.

Invariant: of all connections that come of one dial, both ends take the same, or none.
"""

from __future__ import annotations

import socket
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Protocol

import trio

from ledger import NodeId
from meshd.mesh.endpoints import Endpoint
from meshd.mesh.places import Place
from meshd.mesh.sockets import SEGMENT_MAX_BYTES, tune

SEEK_S = 3600.0
"""How long a peer is dialled after the last news of it. A peer that lives renews its place."""
RELAYED_SEEK_S = 5.0
"""The same while relays lead there. Then it is only called: `hole_punching` does the rest."""
DIAL_S = 2.5
DIAL_MAX_S = 60.0
"""A dial lasts half the time since that news, within these bounds. The kernel repeats packets."""
HURRY_S = 1.05
"""How often at first the mesh is made to dial an address that it has anyway."""
HEAD_START_S = 0.2
"""Of a call: of two connections at once each end could keep the other one."""
REFUSED_PAUSE_S = 0.05
HELLO_S = 2.0


class Ends(Protocol):
    """The rest of the mesh."""

    @property
    def is_guest(self) -> bool:
        """Whether this node can only be the dialer of a connection."""

    def places_of(self, peer: NodeId) -> list[Place]:
        """Return where to dial a peer now; nowhere if it needs no link."""

    def is_relayed(self, peer: NodeId) -> bool:
        """Whether relays lead to a peer."""

    def calls_itself(self, peer: NodeId, end: Endpoint) -> bool:
        """If the mesh has that address anyway: have it dialled soon, and return True."""

    def may_dial(self, host: str) -> bool:
        """Whether this node may dial an IP address now: a member can name any."""

    async def take(self, stream: trio.SocketStream, peer: NodeId, *, dials: bool) -> None:
        """Make a link of a connection; return once it is one, or cannot be."""


@dataclass(frozen=True, slots=True)
class _Met:
    stream: trio.SocketStream
    end: Endpoint
    dials: bool


class FarLinks:
    """Dials the places of peers.

    Args:
        own: this node.
        port: from which it always dials.
        ends: knows the rest.
    """

    def __init__(self, own: NodeId, port: int, ends: Ends) -> None:
        self._own, self._port, self._ends = own, port, ends
        self.sought: dict[NodeId, float] = {}  # Since when.
        self._news_at: dict[NodeId, float] = {}
        self._dials: dict[NodeId, trio.CancelScope] = {}

    def seek(self, peer: NodeId, nursery: trio.Nursery) -> None:
        """There is news of a peer or of its link: dial it anew, or no longer."""
        if peer not in self.sought and not self._ends.places_of(peer):
            return
        self._news_at[peer] = trio.current_time()
        if peer in self._dials:
            self._dials[peer].cancel()
        if peer not in self.sought:
            self.sought[peer] = trio.current_time()
            nursery.start_soon(self._seek, peer)

    async def _seek(self, peer: NodeId) -> None:
        wrong: set[Endpoint] = set()  # Something answered there, and no link came of it.
        while places := self._ends.places_of(peer):
            age_s = trio.current_time() - self._news_at[peer]
            if age_s > (RELAYED_SEEK_S if self._ends.is_relayed(peer) else SEEK_S):
                break
            calls = {Endpoint(one.outside.host, one.port) for one in places}
            halves = {one.outside for one in places if one.outside.port}
            known = {end for end in calls if self._ends.calls_itself(peer, end)}
            lasts_s = max(HURRY_S, age_s / 5) if known else min(max(age_s / 2, DIAL_S), DIAL_MAX_S)
            halves = set() if self._ends.is_relayed(peer) else halves
            hosts = {end.host for end in (calls - known) | halves}
            allowed = set(filter(self._ends.may_dial, sorted(hosts)))
            lasts_s = lasts_s if allowed == hosts else min(lasts_s, 2 * DIAL_S)
            race = _Race(age_s, lasts_s, leads=self._own < peer, is_guest=self._ends.is_guest)
            self._dials[peer] = race.scope
            met = await race.run(
                [e for e in calls - known if e.host in allowed],
                [e for e in halves if e.host in allowed],
                wrong,
                self._port,
            )
            if met is not None:
                await self._ends.take(met.stream, peer, dials=met.dials)
                wrong = wrong | {met.end} if self._ends.places_of(peer) else set()
        self._dials.pop(peer, None)
        del self.sought[peer], self._news_at[peer]


class _Race:
    """One dial of all ends of a peer; the first connection wins."""

    def __init__(self, age_s: float, lasts_s: float, *, leads: bool, is_guest: bool) -> None:
        self._leads, self._is_guest, self._age_s = leads, is_guest, age_s
        self._lasts_s = lasts_s
        self.scope = trio.move_on_after(self._lasts_s)
        self._greeting = trio.Lock()
        self._met: _Met | None = None

    async def run(
        self, calls: Sequence[Endpoint], halves: Iterable[Endpoint], wrong: set[Endpoint], port: int
    ) -> _Met | None:
        with self.scope:
            async with trio.open_nursery() as nursery:
                for end in calls:
                    nursery.start_soon(self._dial, end, 0, self._lasts_s / 2 * (end in wrong))
                for end in halves:
                    delay_s = self._lasts_s / 2 if end in wrong else HEAD_START_S
                    nursery.start_soon(self._dial, end, port, delay_s)
                await trio.sleep_forever()
        return self._met

    async def _dial(self, end: Endpoint, port: int, delay_s: float) -> None:
        """Dial from `port` until it connects; from port 0 it is a call."""
        await trio.sleep(delay_s)
        family = socket.AF_INET6 if ":" in end.host else socket.AF_INET
        while True:
            with suppress(OSError, trio.BrokenResourceError, trio.TooSlowError):
                sock = trio.socket.socket(family, socket.SOCK_STREAM)
                try:
                    await self._connect(sock, end, port)
                finally:
                    if self._met is None or self._met.stream.socket is not sock:
                        sock.close()
            # The peer is not there yet, or its box refuses until it has dialled, too.
            await trio.sleep(max(REFUSED_PAUSE_S if port else HEAD_START_S, self._age_s / 20))

    async def _connect(self, sock: trio.socket.SocketType, end: Endpoint, port: int) -> None:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, SEGMENT_MAX_BYTES)
        await sock.bind(("", port))
        await sock.connect((end.host, end.port))
        tune(sock)  # Not before: it would end a dial after 10 s.
        stream = trio.SocketStream(sock)
        self.scope.deadline = max(self.scope.deadline, trio.current_time() + HELLO_S)
        dials = await self._greet(stream) if port else True
        if self._met is None:
            self._met = _Met(stream, end, dials)
            self.scope.cancel()

    async def _greet(self, stream: trio.SocketStream) -> bool:
        """Agree on this connection; return whether this end counts as its dialer."""
        hello = bytes([self._is_guest])
        with trio.fail_after(HELLO_S):
            if self._leads:
                async with self._greeting:
                    await stream.send_all(hello)
                    theirs = await stream.receive_some(1)
            elif theirs := await stream.receive_some(1):
                await stream.send_all(hello)
        if not theirs:
            raise ConnectionResetError
        return self._leads if theirs == hello else self._is_guest
