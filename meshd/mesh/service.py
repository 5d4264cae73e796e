"""The py-libp2p implementation of `meshd.domain.contracts.Mesh`, which wires the mesh together.

Invariant: a link exists only on a connection whose two ends have proved the token, and only the
token handshake is answered before that.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial

import trio
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from ledger import Moment, NodeId
from meshd.config.schema.key_type import Discovery
from meshd.config.schema.keys import Network, RelayService
from meshd.domain.contracts import EventSink
from meshd.domain.events import Channel, Seal, SecretSealed, TokenRotated
from meshd.domain.net.contacts import Contact, SeenAt
from meshd.domain.net.multiaddr import TcpAddress
from meshd.errors import MeshdError
from meshd.mesh.auth.handshake import EXHAUSTED, TIMEOUT_S
from meshd.mesh.auth.keyring import Keyring
from meshd.mesh.dial.address_book import AddressBook, parse_addresses
from meshd.mesh.dial.rate_limit import DialLimiter
from meshd.mesh.dial.scheduler import DialScheduler
from meshd.mesh.lan.discovery import LanBeacon
from meshd.mesh.libp2p.host import Connection, MeshHost
from meshd.mesh.link.authenticator import Authenticator, Log, Streams
from meshd.mesh.link.limits import ConnectionLimiter, TooManyConnections
from meshd.mesh.link.streams import MemberStreams, StreamHandler
from meshd.mesh.link.table import Links
from meshd.mesh.mtu.discovery import PathMtuDiscovery
from meshd.mesh.nat.hole_punching import BEHIND_NAT, PUNCH_PROTOCOL, HolePunching
from meshd.mesh.relay.client import BEHIND_RELAYS
from meshd.mesh.relay.protocol import RELAY_PROTOCOL
from meshd.mesh.relay.server import Relay
from meshd.mesh.transport.endpoints import OwnEnd
from meshd.mesh.transport.frames import FRAME_SIZE_MAX_BYTES, MemberStream
from meshd.mesh.transport.listen_addresses import ListenAddresses
from meshd.mesh.transport.sockets import open_listeners, tune
from meshd.mesh.wan.discovery import PEER_RECORDS_PROTOCOL, WanDiscovery, WanOptions
from roles import Finding
from roles.membership.allow_list import AllowList, SealedSecrets
from roles.membership.token_limits import Admitted

RELAYED_TIMEOUT_S = 2 * TIMEOUT_S
"""Handshake timeout for a relayed connection, whose path may be slow. The longer timeout is safe
because such a peer is already linked to a member.
"""


class LibP2PMesh:
    """This node's mesh: listens, discovers and dials peers, authenticates them and serves links.

    Args:
        private_key: the node's identity, from which its peer id is derived.
        network: the token's network; only nodes that hold the same secret are admitted.
        listen: multiaddrs to listen on, such as `/ip4/0.0.0.0/tcp/7946`.
        read_moment: the clock; neighbours exchange their wall clock readings.
        discovery: the enabled discovery methods. With only `lan`, nothing is ever sent beyond
            this machine's subnets.
        seeds: multiaddrs to dial, with or without `/p2p/<id>`.
        remembered: peer addresses saved by earlier runs.
        interface: if given, the only interface used for published addresses and beacons.
        not_ours: IP addresses never to publish, even if an interface has them (the VIP).
        log: called with events of interest to an operator.
        beacon_port: UDP port of the LAN beacon.
        relay_service: whether this node relays connections for other members.
        relay_rate_bytes_per_s: the total bandwidth limit for relaying.
        keyring: the network's keyring, if it holds more secrets than the token.
        afar: options for discovering members at other sites and caching their addresses.
    """

    def __init__(
        self,
        *,
        private_key: Ed25519PrivateKey,
        network: Network,
        listen: Sequence[str],
        read_moment: Callable[[], Moment],
        discovery: Sequence[Discovery] = ("lan", "seeds"),
        seeds: Sequence[str] = (),
        remembered: Mapping[NodeId, Sequence[str]] | None = None,
        interface: str | None = None,
        not_ours: Sequence[str] = (),
        log: Log = lambda _kind, _text: None,
        beacon_port: int = 7946,
        relay_service: RelayService = "auto",
        relay_rate_bytes_per_s: int | None = None,
        keyring: Keyring | None = None,
        afar: WanOptions | None = None,
    ) -> None:
        self._host = MeshHost(private_key.private_bytes_raw())
        self.node_id = self._host.node_id
        self._keys = keyring or Keyring(network, self.node_id, read_moment=read_moment)
        self._listen, self._log, self._discovery = tuple(listen), log, frozenset(discovery)
        self._links = Links(self.node_id, read_moment, on_stall=self._reroute)
        self._book = AddressBook(self.node_id, random.Random())  # noqa: S311  (for jitter)
        self._addresses = ListenAddresses(interface=interface, not_ours=not_ours)
        self._admission, self._limiter = ConnectionLimiter(), DialLimiter()
        self._member_streams = MemberStreams()
        self._auth = self._new_authenticator()
        self.refusals, self._has_reported_replaced = self._auth.refusals, False
        allowed = self._discovery != {"lan"}
        punching = HolePunching(
            self.node_id, self._links, self._adopt_punched, self._limiter.allows, allowed=allowed
        )
        self._member_streams.offer(PUNCH_PROTOCOL, punching.answer)
        self._dialer = DialScheduler(
            self._host,
            self._book,
            self._links,
            admission=self._admission,
            auth=self._auth,
            may_dial=self._may_dial,
            limiter=self._limiter,
            punching=punching,
        )
        self.relay = Relay(
            self.node_id,
            self._links,
            self._accept_relayed,
            service=relay_service,
            rate_bytes_per_s=relay_rate_bytes_per_s,
        )
        self._member_streams.offer(RELAY_PROTOCOL, self.relay.serve)
        self.sites = WanDiscovery(
            private_key,
            (afar or WanOptions()) if allowed else None,
            keys=self._keys,
            links=self._links,
            book=self._book,
            addresses=self._addresses,
            dialer=self._dialer,
            punching=punching,
            limiter=self._limiter,
            read_moment=read_moment,
            adopt=self._adopt_socket,
        )
        self._member_streams.offer(PEER_RECORDS_PROTOCOL, self.sites.answer)
        self._mtu = PathMtuDiscovery(self._keys, beacon_port, self._book, self._links)
        self._beacon = self._new_beacon(beacon_port)
        self._fill_book((*network.seeds, *seeds), remembered or {})

    def _new_authenticator(self) -> Authenticator:
        return Authenticator(
            self.node_id,
            self._keys,
            self._links,
            self._member_streams,
            self._log,
            has_beacon=lambda peer: peer in self._book and "beacon" in self._book[peer].sources,
            replaced=self._report_replaced,
        )

    def _new_beacon(self, port: int) -> LanBeacon:
        return LanBeacon(
            own=self.node_id,
            keys=self._keys,
            port=port,
            addresses=self._addresses,
            on_peer=self._on_beacon,
            linked=self._links.__contains__,
            alone=lambda: len(self._links) == 0,
            wanted=self._dialer.may_want,
            foreign=self._on_foreign_beacon,
            replaced=self._report_replaced,
        )

    def _fill_book(self, seeds: Sequence[str], remembered: Mapping[NodeId, Sequence[str]]) -> None:
        for seed in seeds if "seeds" in self._discovery else ():
            self._book.learn_seed(seed)
        for address in (address for entry in self._book for address in entry.addresses):
            self._limiter.mark_verified(address.host)  # Seeds come from the operator.
        for peer, addresses in sorted(remembered.items()):
            self._book.learn(peer, parse_addresses(addresses), "remembered")

    async def run(
        self,
        events: EventSink,
        *,
        task_status: trio.TaskStatus[tuple[str, ...]] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Listen, discover peers, dial and send heartbeats until cancelled; report to `events`."""
        listeners = await open_listeners(self._listen)
        self._addresses.listen([listener.socket.getsockname()[:2] for listener in listeners])
        async with trio.open_nursery() as libp2p:
            try:
                await libp2p.start(self._host.run)
                async with trio.open_nursery() as nursery:
                    self._events, self._nursery = events, nursery
                    nursery.start_soon(
                        partial(trio.serve_listeners, handler_nursery=nursery),
                        self._accept,
                        listeners,
                    )
                    nursery.start_soon(self._addresses.watch)
                    nursery.start_soon(self._dialer.run, events, self._serve_dialled, nursery)
                    await self.sites.start(nursery)
                    if "lan" in self._discovery:
                        nursery.start_soon(self._beacon.run)
                        nursery.start_soon(self._mtu.run)
                    task_status.started(self._addresses.publish())
            finally:
                self._host.stop()
                for listener in listeners:
                    listener.socket.close()

    def send_nowait(self, peer: NodeId, channel: Channel, frame: bytes) -> None:
        """Queue a frame of up to 256 KiB for `peer`. If it is slow, the oldest frame is dropped."""
        assert len(frame) <= FRAME_SIZE_MAX_BYTES
        if peer != self.node_id and not self._links.send_nowait(peer, channel, frame):
            self._dialer.wake()
            self._solicit(peer)

    def _solicit(self, peer: NodeId) -> None:
        """Solicit a beacon from `peer`; its reply exempts its address from the dial rate limit."""
        if peer in self._book and "beacon" not in self._book[peer].sources:
            self._beacon.solicit(peer)

    def learn(
        self, peer: NodeId, addresses: Sequence[str], ways: Sequence[Sequence[NodeId]] = ()
    ) -> None:
        """Record a peer's addresses and relay paths (`ways`), and dial it soon if any is new."""
        new_path = self._book.learn_paths(peer, ways)
        new_address = self._book.learn(peer, parse_addresses(addresses), "the ledger")
        if new_address:
            self._dialer.retry_direct(peer)
            self._mtu.wake()
        if new_path or new_address:
            self._dialer.dial_soon(peer)
        if new_path and self._links.has_waiters(peer):
            self._dialer.reach(peer)

    def follow(
        self, roll: AllowList | None, copies: Sequence[SealedSecrets], given: Admitted = ()
    ) -> None:
        """Admit only the peers that this allow-list permits, and disconnect all others at once."""
        was_guest, replacements = self._keys.is_guest, self._keys.rotations
        self._keys.apply_allow_list(roll, copies, given)
        if roll is not None and roll.number > replacements and roll.includes(self.node_id):
            self.refusals.clear_revocation()
        if was_guest and not self._keys.is_guest:
            self._auth.end_guest_mode()
        for peer in sorted(self._links.peers):
            if not self._auth.is_member(peer):
                self._log("put_out", f"{peer} is no longer a cluster member")
                self._links.evict(peer)

    def seal(self, request: Seal) -> SecretSealed:
        """Encrypt the current token secret for a machine that joined with a limited token."""
        node = request.recipient
        try:
            value = self._keys.grant_secret(node, request.sealing_key, request.ticket)
        except ValueError:
            value = None
        if value is None:
            raise MeshdError("MESH-5003", f"this cluster's token is not valid for {node}")
        return SecretSealed(node, request.name, value, request.cluster_id)

    def punish(self, peer: NodeId) -> None:
        """Count a protocol violation against the peer: throttle it first, then disconnect it."""
        self._links.punish(peer)

    def offer_streams(self, protocol: str, handler: StreamHandler) -> None:
        """Register `handler` for incoming member streams of `protocol`. Call this before `run`."""
        self._member_streams.offer(protocol, handler)

    async def open_stream(self, peer: NodeId, protocol: str) -> MemberStream:
        """Open a stream to a member, waiting for a link if needed. The caller must reset it.

        The peer is dialled urgently meanwhile. The stream ends with its link, even if another
        connection replaces that link. Raise NoStream if the peer refuses the stream.
        """
        if peer not in self._links:
            self._dialer.reach(peer)
            self._solicit(peer)
        return await self._links.open_stream(peer, protocol)

    async def addresses_changed(self) -> tuple[str, ...]:
        """See `Mesh.addresses_changed`. `run` reports the initial addresses as its task status."""
        addresses = await self._addresses.changed()
        self._dialer.retry_direct()
        self.sites.on_address_change()
        return addresses

    def contacts(self) -> tuple[Contact, ...]:
        """Return each peer's addresses, dial history, relay attempts and observed endpoint."""
        return tuple(map(self._with_paths, self._book.contacts(self._links.dialled)))

    def _with_paths(self, contact: Contact) -> Contact:
        if contact.peer is None:
            return contact
        end = self._links.seen_by(contact.peer)
        seen = None
        if end is not None:
            seen = SeenAt(here=str(end.here), there=str(end.there), ports_change=not end.outside)
        return replace(contact, tried=self._dialer.tried(contact.peer), seen=seen)

    @property
    def blocked(self) -> str | None:
        """The reason this node cannot be a server if peers reject its token, else None."""
        why = self.refusals.revocation(trio.current_time())
        return f"its token {why}, and it needs a new one" if why else None

    @property
    def shared_secret(self) -> bytes:
        """The secret that all members share, unaffected by token rotation, for deriving keys."""
        return self._keys.oldest_secret

    @property
    def seen(self) -> list[OwnEnd]:
        """This node's endpoints as its directly linked peers observe them."""
        return self._links.seen

    @property
    def deaf(self) -> str | None:
        """The error that prevents receiving LAN beacons, or None."""
        return self._beacon.error

    def health(self, *, formed: bool = False, seat: str = "") -> tuple[Finding, ...]:
        """Return the mesh problems that an operator can fix.

        Args:
            formed: the cluster is bootstrapped, so having no peers is not a discovery problem.
            seat: this node's role. Workers do not report peers with an expired or used-up token.
        """
        seeking = len(self._links) == 0 and not formed
        refused = self.refusals.health(seeking=seeking, now=trio.current_time())
        refused = (one for one in refused if seat != "worker" or one.code != EXHAUSTED)
        return (*refused, *self._mtu.health, *self._beacon.health, *self.sites.health())

    def out_of_reach(self) -> Iterator[tuple[TcpAddress, ...]]:
        """Yield the addresses of each node whose beacons arrive but to which dials fail."""
        unlinked = self._beacon.unlinked_peers().items()
        yield from (addresses for peer, addresses in unlinked if self._book.failing(peer))

    def silent(self) -> Iterator[tuple[NodeId, str]]:
        """Yield each node, with its IP, whose beacons arrive but which answers no probe."""
        return self._beacon.one_way_peers()

    def _may_dial(self, address: TcpAddress) -> bool:
        return self._discovery != {"lan"} or self._addresses.share_subnet(address)

    def _on_beacon(self, peer: NodeId, addresses: list[TcpAddress]) -> bool:
        is_new = peer not in self._book
        for address in addresses:
            self._limiter.mark_verified(address.host)
        if self._book.learn(peer, addresses, "beacon"):
            self._dialer.retry_direct(peer)
            self._mtu.wake()
        self._book.note_beacon(peer, trio.current_time())
        self._dialer.dial_soon(peer)
        return is_new

    def _reroute(self, peer: NodeId) -> None:
        self._dialer.reroute(peer)

    async def _accept(self, stream: trio.SocketStream) -> None:
        try:
            host = str(stream.socket.getpeername()[0])
            tune(stream.socket)
        except OSError:
            host = "0.0.0.0"  # noqa: S104  # Already closed, as in a port scan; it will fail soon.
        met, secure = None, partial(self._host.secure_accepted, stream)
        with suppress(TooManyConnections):
            async with self._admission.slot(host):
                with trio.move_on_after(TIMEOUT_S):
                    met = await self._authenticate(secure, host)
        if met is None:
            await trio.aclose_forcefully(stream)
        else:
            self._auth.clear_refusals([host], met[0].peer)
            self._limiter.mark_verified(host)
            await self._serve(*met, dialled=False)

    async def _accept_relayed(
        self, stream: MemberStream, origin: NodeId, relays: tuple[NodeId, ...]
    ) -> None:
        """Authenticate an incoming relayed stream as a link; return when the connection closes."""
        secure = partial(self._host.secure_relayed, stream, origin, relays, dialled=False)
        met = None
        with trio.move_on_after(RELAYED_TIMEOUT_S):
            met = await self._authenticate(secure, BEHIND_RELAYS)
        if met is not None:
            # Use another task: this one is cancelled when the link to the last relay ends.
            self._nursery.start_soon(partial(self._serve, *met, dialled=False))
            await met[0].wait_closed()

    async def _authenticate(
        self, secure: Callable[[], Awaitable[Connection]], host: str
    ) -> tuple[Connection, Streams] | None:
        try:
            connection = await secure()
            streams = await self._auth.check(connection, [host])
        except Exception:  # noqa: BLE001
            # Untrusted input reaches the parsers of libp2p, noise and protobuf, which can raise
            # anything. That is the peer's fault and ends only this connection.
            return None
        return None if streams is None else (connection, streams)

    def _adopt_punched(
        self, stream: trio.SocketStream, peer: NodeId, done: Callable[[], None]
    ) -> None:
        async def make_link() -> None:
            try:
                await self._adopt_socket(stream, peer, dials=self.node_id < peer)
            finally:
                done()

        self._nursery.start_soon(make_link)

    async def _adopt_socket(self, stream: trio.SocketStream, peer: NodeId, *, dials: bool) -> None:
        """Turn a NAT-traversed connection into a link, acting as its dialer if `dials` is true."""
        if dials:
            await self._dialer.adopt_socket(stream, peer)
            return
        met = None
        with trio.move_on_after(TIMEOUT_S):
            met = await self._authenticate(partial(self._host.secure_accepted, stream), BEHIND_NAT)
        if met is None or met[0].peer != peer:
            await trio.aclose_forcefully(stream)
        else:
            if met[0].ends is not None:
                self._limiter.mark_verified(met[0].ends[1].host)
            await self._nursery.start(partial(self._serve, *met, dialled=False))

    async def _serve_dialled(self, connection: Connection, streams: Streams) -> None:
        await self._nursery.start(partial(self._serve, connection, streams, dialled=True))

    async def _serve(
        self,
        connection: Connection,
        streams: Streams,
        *,
        dialled: bool,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        peer, events = connection.peer, self._events
        if not self._auth.is_member(peer):  # The allow-list changed since the handshake.
            task_status.started()
            await trio.aclose_forcefully(connection)
            return

        def settled() -> None:
            task_status.started()
            if self._links.runs_over(connection):
                self.sites.on_link(peer, connection.ends)

        self._mtu.wake()
        async with trio.open_nursery() as beside:
            beside.start_soon(self._member_streams.serve, connection, self._nursery)
            lost = await self._links.serve(
                connection, streams, dialled=dialled, events=events, settled=settled
            )
            beside.cancel_scope.cancel()
        self.sites.on_unlink(peer)
        self._mtu.wake()
        if lost and connection.relays:
            self._dialer.reroute(peer)
        elif lost:
            self._beacon.speed_up()
        self._dialer.wake()
        await self._links.await_return(peer, events)

    async def _report_replaced(self) -> None:
        if not self._has_reported_replaced:
            await self._events.send(TokenRotated())
            self._has_reported_replaced = True

    def _on_foreign_beacon(self, host: str) -> None:
        if self.refusals.note_foreign(host, trio.current_time()):
            text = f"a machine of another cluster is on this LAN, at {host}; the two stay separate"
            self._log("other_network_near", text)
