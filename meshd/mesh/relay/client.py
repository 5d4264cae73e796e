"""The relay client: dial a peer over its relay paths in staggered order; the first success wins.

The core chooses the paths. This module only reorders them after a failure.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

import trio

from ledger import NodeId
from meshd.domain.net.contacts import TriedWay
from meshd.mesh.auth.handshake import TIMEOUT_S
from meshd.mesh.libp2p.host import Connection, MeshHost
from meshd.mesh.link.authenticator import Authenticator, Streams
from meshd.mesh.link.table import Links
from meshd.mesh.relay.protocol import RelayRefused
from meshd.mesh.relay.server import open_path

RelayPath = tuple[NodeId, ...]
"""The relays between this node and a peer, in order, excluding both ends."""

NEXT_PATH_AFTER_S = 1.0
"""Time after which the next relay path is tried in parallel with a pending one."""

ROUND_TRIPS = 12
"""Round trips needed to establish a link: Noise, Yamux, the token handshake and two streams."""

DIALS_MAX = 8

DEMOTED_FOR_S = 60.0
"""Time for which a failed relay path is tried only after the others."""


BEHIND_RELAYS = "an address behind relays"  # Shown in messages instead of an address.


@dataclass(slots=True)
class PathAttempt:
    """The time and error of the last attempt to reach a peer through one chain of relays."""

    at: float  # On trio's clock.
    error: str | None  # None if the attempt succeeded.


@dataclass(slots=True)
class _RelayRace:
    peer: NodeId
    auth_lock: trio.Lock = field(default_factory=trio.Lock)  # The peer keeps its newest link.
    won: tuple[Connection, Streams] | None = None


class RelayDialer:
    """Opens authenticated connections to peers through relays, and tracks each path's result."""

    def __init__(self, host: MeshHost, links: Links, auth: Authenticator) -> None:
        self._host = host
        self._links = links
        self._auth = auth
        self._tried: dict[NodeId, dict[RelayPath, PathAttempt]] = {}
        self._dials = trio.CapacityLimiter(DIALS_MAX)

    def tried(self, peer: NodeId) -> tuple[TriedWay, ...]:
        """Return the last result of each relay path tried to `peer`, oldest first."""
        now = trio.current_time()
        tried = sorted(self._tried.get(peer, {}).items(), key=lambda item: item[1].at)
        return tuple(
            TriedWay(relays=path, said=one.error, ago_s=now - one.at) for path, one in tried
        )

    async def dial(
        self, peer: NodeId, paths: Sequence[RelayPath]
    ) -> tuple[Connection, Streams] | None:
        """Return an authenticated connection to `peer`, or None if all paths fail."""
        tried, oldest = self._tried.get(peer, {}), trio.current_time() - DEMOTED_FOR_S
        self._tried[peer] = {
            path: one for path, one in tried.items() if path in paths or one.at > oldest
        }
        race = _RelayRace(peer)
        try:
            async with self._dials, trio.open_nursery() as nursery:
                for path in self._in_order(peer, paths):
                    failed = trio.Event()
                    nursery.start_soon(self._try, race, path, failed, nursery.cancel_scope)
                    with trio.move_on_after(NEXT_PATH_AFTER_S):
                        await failed.wait()
        except BaseException:
            if race.won is not None:
                await trio.aclose_forcefully(race.won[0])
            raise
        return race.won

    def _in_order(self, peer: NodeId, paths: Sequence[RelayPath]) -> list[RelayPath]:
        """Order the paths: healthy first, then those via current relays, then recently failed."""
        now = trio.current_time()
        stalled = set(self._links.relays(peer))
        tried = self._tried[peer]

        def rank(path: RelayPath) -> tuple[bool, bool]:
            last = tried.get(path)
            failed = last is not None and last.error is not None and now - last.at < DEMOTED_FOR_S
            return failed, not stalled.isdisjoint(path)

        return sorted(paths, key=rank)

    async def _try(
        self, race: _RelayRace, path: RelayPath, failed: trio.Event, finish: trio.CancelScope
    ) -> None:
        error = await self._reach(race, path)
        self._tried[race.peer][path] = PathAttempt(trio.current_time(), error)
        if error is None:
            finish.cancel()
        else:
            failed.set()

    async def _reach(self, race: _RelayRace, path: RelayPath) -> str | None:
        """Try one relay path; return the reason for failure, or None on success."""
        began = trio.current_time()
        try:
            stream = await open_path(self._links, self._host.node_id, path=(*path, race.peer))
        except RelayRefused as refusal:
            return f"{refusal.node}: {refusal.text}"
        timeout_s = TIMEOUT_S + ROUND_TRIPS * (trio.current_time() - began)
        try:
            with trio.fail_after(timeout_s):
                connection = await self._host.secure_relayed(stream, race.peer, path, dialled=True)
        except trio.TooSlowError:
            return f"the peer did not respond within {timeout_s:.0f} s"
        except Exception as error:  # noqa: BLE001
            # As for a direct dial: bad input from the relays or the peer can raise anything.
            return f"the response was not from the peer: {error or type(error).__name__}"
        streams = None
        try:
            async with race.auth_lock:
                streams = await self._auth.prove(connection, [BEHIND_RELAYS], timeout_s=timeout_s)
        finally:
            if streams is None:  # Rejected, or cancelled because another path won.
                await trio.aclose_forcefully(connection)
        if streams is None:
            return "the peer did not authenticate with this machine's token"
        race.won = connection, streams
        return None
