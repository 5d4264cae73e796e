"""The dial scheduler: decides which peers to dial and when, directly and through relays.

A linked peer is dialled only for a better path: directly if its link is relayed, and through other
relays if the current ones have stalled.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Self

import trio

from ledger import NodeId
from meshd.domain.contracts import EventSink
from meshd.domain.net.contacts import TriedWay
from meshd.domain.net.multiaddr import TcpAddress
from meshd.host.pacing import Wakeup
from meshd.mesh.auth.handshake import TIMEOUT_S
from meshd.mesh.dial.address_book import AddressBook
from meshd.mesh.dial.connect import DialFailed, DialledSelf, dial
from meshd.mesh.dial.direct_retry import DirectRetry
from meshd.mesh.dial.peer_selection import (
    FULL_MESH_MAX,
    NeighbourSelector,
    is_among_neighbours,
    wanted_peers,
)
from meshd.mesh.dial.rate_limit import DialLimiter
from meshd.mesh.libp2p.host import Connection, MeshHost
from meshd.mesh.link.authenticator import Authenticator, Streams
from meshd.mesh.link.limits import ConnectionLimiter
from meshd.mesh.link.table import Links
from meshd.mesh.nat.hole_punching import BEHIND_NAT, HolePunching
from meshd.mesh.relay.client import RelayDialer

DIALS_MAX = 32
"""Most concurrent dials; equals the number of voters in a large network. A proposer needs most of
them at once, and queued dials would meanwhile fall back to relays.
"""

DIAL_DELAY_S = 0.1
"""Delay before dialling a new peer: more peers often appear and change the selection."""

DEFER_S = 2.0
"""Dial delay for the node with the higher id, so that two nodes rarely dial each other at once. It
grows to twice the duration of the last handshake.
"""

DEFER_MAX_S = 6.0
"""Upper bound of that dial delay: a machine this slow may have missed the other node's dial."""

PRUNE_INTERVAL_S = 5.0

RELAY_DELAY_S = 0.5
"""Head start of a direct dial before relay paths are tried in parallel."""

RELAY_DELAY_URGENT_S = 0.1
"""The direct dial's shorter head start when a link is urgent. It is enough on a LAN."""

LATE_S = 0.02
"""Scheduling delay above which this node counts as overloaded."""

OFF_THE_LAN = "not dialled: it is not on this LAN, and p2p.meshd.discovery lists only lan"

Serve = Callable[[Connection, Streams], Awaitable[None]]
"""Callback that starts serving a link on an outgoing connection; returns once the link is up."""


@dataclass(frozen=True, slots=True)
class DirectDial:
    """The progress of a direct dial, on which the parallel relay dial waits.

    Args:
        accepted: set once TCP connects. The peer may then be merely busy, and a second handshake
            through relays would only add to its load.
        ended: set if the dial failed.
    """

    accepted: trio.Event = field(default_factory=trio.Event)
    ended: trio.Event = field(default_factory=trio.Event)

    @classmethod
    def failed(cls) -> Self:
        """Return a direct dial that has already failed."""
        direct = cls()
        direct.ended.set()
        return direct

    async def wait(self, timeout_s: float) -> None:
        """Wait until the dial fails, or until `timeout_s` passes without a TCP connection.

        The timeout is extended while this node's own event loop lags, as it sees connections late.
        """
        while timeout_s > 0 and not self.accepted.is_set():
            due = trio.current_time() + timeout_s
            with trio.move_on_at(due):
                await self.ended.wait()
                return
            timeout_s = trio.current_time() - due - LATE_S
        if self.accepted.is_set():
            await self.ended.wait()


class DialScheduler:
    """Schedules and performs this node's outgoing connections.

    Args:
        admission: tracks incoming connections that are not yet authenticated.
        may_dial: returns whether the configuration allows traffic to an address.
        limiter: rate limit for dials to unverified addresses.
        punching: hole punching, for peers that cannot be dialled directly.
    """

    def __init__(
        self,
        host: MeshHost,
        book: AddressBook,
        links: Links,
        *,
        admission: ConnectionLimiter,
        auth: Authenticator,
        may_dial: Callable[[TcpAddress], bool],
        limiter: DialLimiter,
        punching: HolePunching,
    ) -> None:
        self._punching = punching
        self._own = host.node_id
        self._host = host
        self._book = book
        self._links = links
        self._admission = admission
        self._auth = auth
        self._may_dial = may_dial
        self._limiter = limiter
        self._relay_dialer = RelayDialer(host, links, auth)
        self._direct_retry = DirectRetry()
        self._selector = NeighbourSelector(self._own)
        self._defer_s = DEFER_S
        self._dials = trio.CapacityLimiter(DIALS_MAX)
        # Relay dials in progress, by peer. The event is set when the dial becomes urgent.
        self._relay_dials: dict[NodeId, trio.Event] = {}
        self._wakeup = Wakeup()

    def wake(self) -> None:
        """Wake the scheduler to re-evaluate which peers to dial."""
        self._wakeup.set()

    def dial_soon(self, peer: NodeId) -> None:
        """Schedule an early dial to a peer that was just discovered or showed it is alive."""
        calls_first = self._own < peer or self._auth.is_guest
        delay = DIAL_DELAY_S if calls_first else self._defer_s
        self._book.expedite(peer, trio.current_time(), delay_s=delay)
        if self._selector.is_relevant(peer):
            self._wakeup.set()

    def may_want(self, peer: NodeId) -> bool:
        """Return whether this node has a reason to link to the currently unlinked `peer`.

        In a large network this is false for most peers. A new node is still wanted by its live
        neighbours on the hash rings.
        """
        if (
            len(self._book) <= FULL_MESH_MAX
            or self._book.failing(peer)
            or self._book.is_dialling(peer)
        ):
            return True
        if peer in (*self._links.awaited(), *self._links.lost):
            return True
        live = self._links.peers | self._book.recent_lan_peers(trio.current_time())
        return is_among_neighbours(self._own, peer, live - {peer})

    def reroute(self, peer: NodeId) -> None:
        """Look for another path to `peer` at once, because its relays were lost or have stalled."""
        self._relay_now(peer)
        self._book.expedite(peer, trio.current_time())
        self._wakeup.set()

    def reach(self, peer: NodeId) -> None:
        """Connect to `peer` urgently, by any path, because data is waiting for it."""
        self._relay_now(peer)
        self._wakeup.set()

    def _relay_now(self, peer: NodeId) -> None:
        """Start or speed up a relay dial rather than wait for a slow or delayed direct dial."""
        if peer in self._relay_dials:
            self._relay_dials[peer].set()
        elif self._book.is_dialling(peer) or self._book.failing(peer):
            self._tasks.start_soon(self._dial_relayed, peer, DirectDial.failed())

    def retry_direct(self, peer: NodeId | None = None) -> None:
        """Retry direct dials to relayed peers, after `peer` or this node changed its addresses."""
        self._direct_retry.reset(trio.current_time(), peer)
        self._wakeup.set()

    async def adopt_socket(self, stream: trio.SocketStream, peer: NodeId) -> None:
        """Secure and authenticate a connection from NAT traversal, acting as its dialer."""
        try:
            with trio.fail_after(TIMEOUT_S):
                connection = await self._host.secure_dialled(stream, peer)
        except Exception:  # noqa: BLE001
            return  # As in `connect`: any error means that this is not the peer.
        await self._authenticate(connection, [BEHIND_NAT])

    def tried(self, peer: NodeId) -> tuple[TriedWay, ...]:
        """Return each relay path that was tried to `peer`, with its last error and its age."""
        return self._relay_dialer.tried(peer)

    async def run(self, events: EventSink, serve: Serve, tasks: trio.Nursery) -> None:
        """Dial peers until cancelled. The nursery `tasks` must outlive all links."""
        self._serve, self._tasks = serve, tasks
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._prune_forever)
            while True:
                self._wakeup.clear()
                now = trio.current_time()
                wanted = self._wanted()
                for key in self._book.due(wanted, now, self._links.awaited()):
                    if self._is_connecting(key) and self._book.defer(key, now + self._defer_s):
                        continue
                    self._book.note_dial(key, now)
                    nursery.start_soon(self._dial_one, key, events)
                relayed = [
                    peer
                    for peer in self._links.relayed
                    if peer not in wanted and self._book.has_free_addresses(peer)
                ]
                for peer in self._direct_retry.due(relayed, now):
                    self._book.note_dial(peer, now)
                    nursery.start_soon(self._retry_direct, peer)
                wake_at = min(
                    self._book.next_due(wanted),
                    self._direct_retry.next_due(relayed),
                    self._selector.deadline,
                )
                await self._wakeup.wait(wake_at - trio.current_time())

    def _is_connecting(self, key: str) -> bool:
        """Return whether a peer with a lower id seems to be connecting, judging by IP address."""
        return NodeId(key) < self._own and any(
            map(self._admission.has_pending, self._hosts_of(key))
        )

    def _wanted(self) -> list[str]:
        known, failing = self._known()
        wanted = self._selector.wanted(
            known=known,
            failing=failing,
            links=len(self._links) + sum(map(self._book.is_dialling, known - self._links.peers)),
            now=trio.current_time(),
        )
        stalled = self._links.stalled
        urgent = [*self._links.awaited(), *self._links.lost, *stalled]
        unnamed = [key for key in self._book.unnamed() if self._book[key].node not in self._links]
        keys = dict.fromkeys([*urgent, *unnamed, *wanted])
        return [
            key
            for key in keys
            if (key not in self._links or key in stalled) and not self._links.banned(NodeId(key))
            if not self._links.is_evicted(NodeId(key))
        ]

    def _known(self) -> tuple[set[NodeId], set[NodeId]]:
        """Return all peers that this node could link to, and the subset whose dials are failing."""
        linked = self._links.peers
        known = {*self._book.peers(trio.current_time()), *linked}
        return known, {peer for peer in known - linked if self._book.failing(peer)}

    async def _prune_forever(self) -> None:
        while True:
            await trio.sleep(PRUNE_INTERVAL_S)
            known, failing = self._known()
            self._links.prune(set(wanted_peers(self._own, known=known, failing=failing)))

    async def _dial_one(self, key: str, events: EventSink) -> None:
        """Dial a peer directly and, if its node id is known, through relays in parallel."""
        peer = None if key.startswith("/") else NodeId(key)
        direct = DirectDial()
        async with trio.open_nursery() as nursery:
            if peer is not None and self._book[key].relay_paths:
                nursery.start_soon(self._dial_relayed, peer, direct)
            failure = await self._dial_directly(key, peer, direct)
            if failure is None:
                nursery.cancel_scope.cancel()
                return
            direct.ended.set()
        now = trio.current_time()
        revoked = bool(self._auth.refusals.revocation(now))
        self._book.note_failure(key, now, str(failure), failure.answers, revoked=revoked)
        if peer is not None and (peer in self._links or peer in self._relay_dials):
            self._book.note_relayed(key)
            self._direct_retry.note_failure(peer, now)
        elif peer is not None:
            await self._links.dial_failed(peer, events)
        self._wakeup.set()

    async def _retry_direct(self, peer: NodeId) -> None:
        failure = await self._dial_directly(peer, peer, DirectDial())
        if failure is not None:
            now = trio.current_time()
            self._book.note_failure(peer, now, str(failure), failure.answers)
            self._book.note_relayed(peer)
            self._direct_retry.note_failure(peer, now)
            await self._shorten_path(peer)
            self._tasks.start_soon(self._punching.initiate, peer)
        self._wakeup.set()

    async def _shorten_path(self, peer: NodeId) -> None:
        """Replace a relayed link if a path with fewer relays is now available."""
        if self._own > peer:  # The peer tries the same now, and the lower id goes first.
            await trio.sleep(RELAY_DELAY_S)
        most = len(self._links.relays(peer)) - 1
        shorter = [path for path in self._book[peer].relay_paths if len(path) <= most]
        result = await self._relay_dialer.dial(peer, shorter) if shorter else None
        if result is None:
            return
        if len(self._links.relays(peer)) > len(result[0].relays):
            await self._serve(*result)
        else:
            await result[0].aclose()  # A better link was established meanwhile.

    async def _dial_relayed(self, peer: NodeId, direct: DirectDial) -> None:
        """Dial `peer` through relays, unless the `direct` dial succeeds first."""
        if peer in self._relay_dials:
            return
        urgent = self._relay_dials[peer] = trio.Event()
        if self._links.has_waiters(peer) or self._links.suspects(peer):
            urgent.set()
        try:
            relayed = self._links.was_relayed(peer)
            timeout_s = RELAY_DELAY_URGENT_S if urgent.is_set() else RELAY_DELAY_S
            await direct.wait(0.0 if relayed else timeout_s)
            if self._own > peer:
                # The higher id waits, as for direct dials, so that both rarely dial at once.
                with trio.move_on_after(RELAY_DELAY_S):
                    await urgent.wait()
            if peer in self._links and peer not in self._links.stalled:
                return
            result = await self._relay_dialer.dial(peer, self._book[peer].relay_paths)
            if result is not None:
                await self._serve(*result)
                self._tasks.start_soon(self._punching.initiate, peer)
        finally:
            del self._relay_dials[peer]

    async def _dial_directly(
        self, key: str, peer: NodeId | None, direct: DirectDial
    ) -> DialFailed | None:
        """Dial all of the peer's addresses; return the failure, or None if a link is now up."""
        addresses = self._book[key].addresses
        allowed = list(filter(self._may_dial, addresses))
        if addresses and not allowed:
            return DialFailed(OFF_THE_LAN, dict.fromkeys(addresses, OFF_THE_LAN))
        chosen = await self._limiter.choose(allowed)
        async with self._dials:
            if peer is not None and peer in self._links and not self._links.relays(peer):
                self._book.note_success(key, peer)  # The peer's own dial won.
                return None
            began = trio.current_time()
            try:
                connection = await dial(self._host, chosen, peer, accepted=direct.accepted)
            except DialledSelf:
                self._book.forget(key)  # All nodes may share one seed list.
                return None
            except DialFailed as failure:
                return failure
            if peer is None and connection.peer in self._links:
                # A seed without a node id turned out to be an already linked peer.
                await connection.aclose()
            elif not await self._authenticate(connection, self._hosts_of(key)):
                return DialFailed(
                    "it responded, but did not authenticate with this machine's token"
                )
            handshake_s = trio.current_time() - began
            self._defer_s = min(max(DEFER_S, 2 * handshake_s), DEFER_MAX_S)
            self._book.note_success(key, connection.peer)
            return None

    def _hosts_of(self, key: str) -> list[str]:
        return [address.host for address in self._book[key].addresses]

    async def _authenticate(self, connection: Connection, hosts: Sequence[str]) -> bool:
        try:
            streams = await self._auth.prove(connection, hosts)
        except BaseException:
            await trio.aclose_forcefully(connection)
            raise
        if streams is None:
            await connection.aclose()
            return False
        self._auth.clear_refusals(hosts, connection.peer)
        if connection.ends is not None:
            self._limiter.mark_verified(connection.ends[1].host)
        self._direct_retry.forget(connection.peer)
        await self._serve(connection, streams)
        return True
