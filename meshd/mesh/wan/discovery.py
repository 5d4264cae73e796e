"""Find the public addresses of this machine and of members at other sites, and report problems.

A peer record holds a member's address. Records come from the DHT or an HTTPS store, and from linked
members, whose records are cached on disk for the next start. `cross_site_links` dials them.

Invariant: a token rotation invalidates a peer record, unless its node is on the allow-list.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from ipaddress import ip_address
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

import trio
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from ledger import Moment, NodeId, node_id_of
from meshd.domain.crypto.kdf import derive
from meshd.domain.net.multiaddr import parse_tcp_address
from meshd.domain.text import join_names
from meshd.host.pacing import Wakeup
from meshd.mesh.auth.handshake import TIMEOUT_S, read_exactly
from meshd.mesh.nat.cross_site_links import PORTS, CrossSiteDialer
from meshd.mesh.nat.peer_records import PEER_RECORD_BYTES, PeerRecord, is_routable, pack, unpack
from meshd.mesh.transport.endpoints import NOWHERE, Endpoint, OwnEnd
from meshd.mesh.transport.frames import MemberStream, NoStream
from meshd.mesh.wan.cache import SitesFile
from meshd.mesh.wan.dht import DHT_UNREACHABLE, Mainline
from meshd.mesh.wan.rendezvous import REFRESH_S, Rendezvous, RendezvousState, RendezvousStore
from roles import Finding

if TYPE_CHECKING:
    from meshd.mesh.auth.keyring import Keyring
    from meshd.mesh.dial.address_book import AddressBook
    from meshd.mesh.dial.rate_limit import DialLimiter
    from meshd.mesh.dial.scheduler import DialScheduler
    from meshd.mesh.link.table import Links
    from meshd.mesh.nat.hole_punching import HolePunching
    from meshd.mesh.nat.port_mapping import PortMapping
    from meshd.mesh.transport.listen_addresses import ListenAddresses
    from meshd.mesh.wan.https_store import HttpsStore

PEER_RECORDS_PROTOCOL = "/meshd/places/1"
"""Each end, the opener first, sends two peer records (112 bytes), with zeros for a missing one."""

SETTLE_S = 0.3
"""Delay after a new link, so that the peer has reported this node's observed address."""

WARN_AFTER_S = 10.0
NAMED_MAX = 3
RANK_MAX = 200


@dataclass(frozen=True, slots=True, kw_only=True)
class WanOptions:
    """Options for discovering members at other sites. The default disables it."""

    dht_nodes: tuple[Endpoint, ...] = ()
    url: str | None = field(default=None, repr=False)  # Base URL of the HTTPS rendezvous store.
    proxy: str | None = field(default=None, repr=False)  # Proxy for that URL.
    variables: Mapping[str, str] = field(default_factory=dict, repr=False)  # SSL_CERT_FILE, …
    opens_port: bool = False
    file: Path | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterView:
    """The core's view of the other members. For `behind` and `ahead` see `RendezvousState`."""

    present: frozenset[NodeId] = frozenset()
    is_waiting: bool = True  # More machines are needed for bootstrap or a full control plane.
    behind: tuple[NodeId, ...] = ()
    ahead: tuple[NodeId, ...] = ()
    names: Mapping[NodeId, str] = field(default_factory=dict)


class AdoptConnection(Protocol):
    """Callback that authenticates a connection as a link, as dialer or listener, then returns."""

    async def __call__(self, stream: trio.SocketStream, peer: NodeId, *, dials: bool) -> None: ...


class WanDiscovery:
    """Connects the rendezvous stores, the address cache and the cross-site dialer to the mesh.

    It implements `RendezvousMesh` and `CrossSiteMesh`. `options` is None if no traffic may leave
    this machine's subnets.
    """

    def __init__(
        self,
        private_key: Ed25519PrivateKey,
        options: WanOptions | None,
        *,
        keys: Keyring,
        links: Links,
        book: AddressBook,
        addresses: ListenAddresses,
        dialer: DialScheduler,
        punching: HolePunching,
        limiter: DialLimiter,
        read_moment: Callable[[], Moment],
        adopt: AdoptConnection,
    ) -> None:
        self._own = node_id_of(private_key.public_key().public_bytes_raw())
        self._is_allowed, options = options is not None, options or WanOptions()
        self._keys, self._links, self._book, self._addresses = keys, links, book, addresses
        self._dialer, self._punching, self._limiter = dialer, punching, limiter
        self._read_moment, self._adopt = read_moment, adopt
        self.read_view: Callable[[], ClusterView] = ClusterView
        own = derive(private_key.private_bytes_raw(), "meshd ports v1")
        self._port = PORTS[int.from_bytes(own[:4]) % len(PORTS)]
        self._dhts = {v: Mainline(v, options.dht_nodes) for v in (4, 6) if options.dht_nodes}
        self._https = _new_https_store(options.url, options) if options.url else None
        self._stores: list[RendezvousStore] = [*self._dhts.values(), *filter(None, [self._https])]
        self._mapping = _new_port_mapping(self._port + 1, own[4:16]) if options.opens_port else None
        self._rendezvous = Rendezvous(self._own, private_key, self._stores, self)
        self._cross_site = CrossSiteDialer(self._own, self._port, self)
        self._file = SitesFile(options.file if self._is_allowed else None, options.dht_nodes)
        self._found: dict[object, Sequence[PeerRecord]] = {}
        self._ends: dict[NodeId, tuple[Endpoint, Endpoint] | None] = {}  # For links beyond the LAN.
        self._published: dict[NodeId, bytes] = {}  # The records last sent to each of those peers.
        self._wakeup = Wakeup()

    async def start(self, nursery: trio.Nursery) -> None:
        """Dial the cached peers and start discovery. `nursery` must outlive the links."""
        self._nursery = nursery
        for peer, cached in self._file.peers.items():
            for record in cached.records if cached.was_direct else ():
                self._limiter.mark_verified(record.outside.host)
            self._cross_site.seek(peer, nursery)
        for version, dht in self._dhts.items():
            dht.known = self._file.nodes(version)
            await nursery.start(dht.run)
        if self._https is not None:
            nursery.start_soon(self._https.run)
        if self._mapping is not None:
            nursery.start_soon(self._mapping.run, self._addresses.port)
        if self._stores:
            nursery.start_soon(self._rendezvous.run)
        nursery.start_soon(self._publish_forever)

    def on_link(self, peer: NodeId, ends: tuple[Endpoint, Endpoint] | None) -> None:
        """Note a new link to `peer` at another site. `ends`: TCP endpoints, None if relayed."""
        self._ends.pop(peer, None)
        # Without a rendezvous store, the ledger already has the addresses of relayed peers.
        is_far = not self._addresses.on_link_interface(ends[1].host) if ends else bool(self._stores)
        if self._is_allowed and is_far:
            self._ends[peer] = ends
            self._published.pop(peer, None)
            self._wakeup.set()
        if peer in self._cross_site.sought:
            self._cross_site.seek(peer, self._nursery)

    def on_unlink(self, peer: NodeId) -> None:
        """After a link ends, redial `peer` and poll for new addresses, if it has published any."""
        if peer not in self._links:
            self._published.pop(peer, None)
            self._ends.pop(peer, None)
            if self.records_of(peer):
                self._cross_site.seek(peer, self._nursery)
                self._rendezvous.speed_up()

    def on_address_change(self) -> None:
        """Republish this node's peer records after its addresses changed."""
        self._rendezvous.speed_up()
        self._wakeup.set()

    def own_record(self, version: int) -> PeerRecord | None:
        """Build this node's peer record from the DHT, the router, peers or a local IP, in order."""
        published = (parse_tcp_address(one).host for one in self._addresses.published)
        own = [one for one in published if ip_address(one).version == version]
        own = sorted(filter(is_routable, own), key=lambda one: not ip_address(one).is_global)
        if not own:
            return None
        seen = self._dhts[version].seen if self._dhts else None
        mapped = self._mapping.outside if self._mapping is not None and version == 4 else None
        behind = (one for one in self._links.seen if one.here.host != one.there.host)
        observed = next((one for one in behind if one.here.host in own), None)
        if seen is not None:
            host, keeps_ports = seen.host, seen.port != 0
        elif mapped is not None:
            host, keeps_ports = mapped.host, True
        elif observed:
            host, keeps_ports = observed.there.host, bool(observed.outside)
        else:
            host, keeps_ports = own[0], True
        # Behind double NAT, the router's mapped port is unreachable.
        port = mapped.port if mapped is not None and mapped.host == host else self._addresses.port
        return PeerRecord(self._own, Endpoint(host, self._port if keeps_ports else 0), port)

    def observe(self) -> RendezvousState:
        """Return a snapshot of the token, clock and peer state that drives address lookups."""
        view = self.read_view()
        on_lan = self._book.lan_peers()
        beside = on_lan & (view.present | self._links.peers)
        lately = on_lan & self._book.recent_lan_peers(trio.current_time())
        return RendezvousState(
            secret=self._keys[0].beacon,
            wall_s=self._read_moment().wall_ms // 1000,
            is_seeking=view.is_waiting or len(self._links) == 0,
            beside=frozenset(beside),
            rank=min(sum(one < self._own for one in beside | lately), RANK_MAX),
            behind=view.behind,
            ahead=view.ahead,
        )

    def on_records(self, source: object, records: Sequence[PeerRecord]) -> None:
        """Replace the addresses known from `source`, and dial peers whose addresses changed."""
        before = {(one, one.at) for one in self._found.pop(source, ())}
        if records:
            self._found[source] = records
        news = before ^ {(one, one.at) for one in records}
        for peer in sorted({one.node for one, _ in news}):
            self._cross_site.seek(peer, self._nursery)
        sights = [dht.seen for dht in self._dhts.values() if dht.seen is not None]
        seen = [OwnEnd(Endpoint(NOWHERE.host, one.port or 1), one) for one in sights[:1]]
        if seen != self._punching.seen_by_dht:
            self._punching.seen_by_dht = seen
            self._dialer.retry_direct()
        self._wakeup.set()

    @property
    def is_guest(self) -> bool:
        """True if this node has only a limited token, and so must be the dialer of a connection."""
        return self._keys.is_guest

    def wall_s(self) -> float:
        """Return the wall clock in Unix seconds."""
        return self._read_moment().wall_ms / 1000

    def records_of(self, peer: NodeId) -> list[PeerRecord]:
        """Return the published addresses at which to dial `peer`; empty if no link is needed."""
        records = [one for found in self._found.values() for one in found if one.node == peer]
        cached = self._file.peers.get(peer)
        if cached is not None and self._keys.is_still_member(peer, cached.rotations):
            records += cached.records
        if not records or (peer in self._links and not self.is_relayed(peer)):
            return []
        is_excluded = self._links.banned(peer) or self._links.is_evicted(peer)
        if is_excluded or peer in self._book.lan_peers():
            return []
        is_wanted = self._dialer.may_want(peer) or peer not in self.read_view().present
        return records if is_wanted else []

    def is_relayed(self, peer: NodeId) -> bool:
        """Return whether the link to `peer` goes through relays."""
        return bool(self._links.relays(peer))

    def redial_known(self, peer: NodeId, end: Endpoint) -> bool:
        """Return True, and expedite its dial, if the dial scheduler already covers this address."""
        keys = self._book.keys_with(peer, end.host, end.port)
        for key in keys:
            if self._book[key].failures:  # Without failures it is dialled on schedule anyway.
                self._book.expedite(NodeId(key), trio.current_time())
                self._dialer.wake()
        return bool(keys) and self._dialer.may_want(peer)

    def may_dial(self, host: str) -> bool:
        """Return whether the rate limit allows dialling `host`; a member can publish any IP."""
        own = self.own_record(ip_address(host).version)
        if own is None or ip_address(host).is_loopback != ip_address(own.outside.host).is_loopback:
            return False
        return self._limiter.allows(host)

    async def adopt_socket(self, stream: trio.SocketStream, peer: NodeId, *, dials: bool) -> None:
        """Authenticate a connection to `peer` as a link; return once that succeeded or failed."""
        with self._punching.suppressed(peer):
            await self._adopt(stream, peer, dials=dials)

    async def answer(self, peer: NodeId, stream: MemberStream) -> None:
        """Receive a linked member's peer records and reply with this node's own."""
        with trio.fail_after(TIMEOUT_S):
            self._cache_records(peer, await read_exactly(stream, 2 * PEER_RECORD_BYTES))
            await stream.write(self._own_records())
            await stream.read(1)  # Wait until the peer has read them.

    def _own_records(self) -> bytes:
        places = filter(None, map(self.own_record, (4, 6))) if self._is_allowed else ()
        return pack(places).ljust(2 * PEER_RECORD_BYTES, b"\0")

    async def _publish_forever(self) -> None:
        """Send this node's peer records to members beyond the LAN, and save theirs to disk."""
        while True:
            await self._wakeup.wait(TIMEOUT_S if self._mapping is not None else math.inf)
            await trio.sleep(SETTLE_S)
            self._wakeup.clear()
            own = self._own_records() if self._ends else b""
            for peer in self._ends:
                if self._published.get(peer) != own:
                    self._published[peer] = own
                    self._nursery.start_soon(self._exchange_records, peer, own)
            await self._file.save([dht.known for dht in self._dhts.values()])

    async def _exchange_records(self, peer: NodeId, own: bytes) -> None:
        # An older version without this protocol refuses the stream.
        with trio.move_on_after(TIMEOUT_S), suppress(NoStream, EOFError):
            stream = await self._links.open_stream(peer, PEER_RECORDS_PROTOCOL)
            try:
                await stream.write(own)
                self._cache_records(peer, await read_exactly(stream, 2 * PEER_RECORD_BYTES))
            finally:
                await stream.reset()

    def _cache_records(self, peer: NodeId, packed: bytes) -> None:
        records = [one for one in unpack(packed) if one.node == peer]
        if not self._is_allowed or peer not in self._links:
            return
        ends = self._ends.get(peer)
        was_called = not self.is_relayed(peer) and (
            ends is None
            or ends[0].port == self._addresses.port
            or any(ends[1].port == one.port for one in records)
        )
        if was_called:  # A plain dial worked and will again, so hole punching would only interfere.
            records = [replace(one, outside=Endpoint(one.outside.host, 0)) for one in records]
        was_direct = ends is not None and any(one.outside.host == ends[1].host for one in records)
        if self._file.update(peer, records, self._keys.rotations, was_direct=was_direct):
            self._cross_site.seek(peer, self._nursery)
            self._wakeup.set()

    def health(self) -> Iterator[Finding]:
        """Yield findings for unreachable rendezvous stores and unreachable discovered peers."""
        long_ago, troubles = trio.current_time() - WARN_AFTER_S, self._rendezvous.errors
        of_dht = [troubles[dht] for dht in self._dhts.values() if dht in troubles]
        if of_dht and all(one is not None and one[0] < long_ago for one in of_dht):
            yield DHT_UNREACHABLE
        trouble = troubles.get(self._https) if self._https is not None else None
        if trouble is not None and trouble[0] < long_ago:
            text = f"discovery of machines at other sites fails: {trouble[1]}"
            yield Finding(code="MESH-3362", severity="warning", text=text)
        sought = [
            peer for peer, since in sorted(self._cross_site.sought.items()) if since < long_ago
        ]
        found = {one.node: one for peer in sought for one in self._never_reached(peer)}
        for record in list(found.values())[:NAMED_MAX]:
            yield self._no_path_finding(record)

    def _never_reached(self, peer: NodeId) -> list[PeerRecord]:
        if peer in self._links or peer in self.read_view().present:
            return []
        cached, wall_s = self._file.peers.get(peer), self._read_moment().wall_ms // 1000
        tried = {one.outside.host for one in cached.records} if cached is not None else set()
        records = [one for one in self.records_of(peer) if one.at > wall_s - 2 * REFRESH_S]
        return [] if any(one.outside.host in tried for one in records) else records

    def _no_path_finding(self, record: PeerRecord) -> Finding:
        name = self.read_view().names.get(record.node, f"a machine ({record.node[-8:]})")
        own = self.own_record(record.version)
        changing = [
            whose
            for whose, one in (("this site", own), ("its site", record))
            if one is not None and one.outside.port == 0
        ]
        why = f"NAT rewrites ports at {join_names(changing)}" if changing else "it does not respond"
        if self._mapping is not None and own is not None and own.port == self._addresses.port:
            why += f", and {self._mapping.error or 'the local router is behind another NAT'}"
        return Finding(
            code="MESH-3361",
            severity="warning",
            text=f"found {name} at {record.outside.host}, but cannot connect to it: {why}",
        )


def _new_https_store(url: str, options: WanOptions) -> HttpsStore:
    from meshd.mesh.wan.https_store import HttpsStore  # noqa: PLC0415  (httpx takes long to load)

    return HttpsStore(url, options.proxy, options.variables)


def _new_port_mapping(preferred: int, nonce: bytes) -> PortMapping:
    from meshd.mesh.nat.port_mapping import PortMapping  # noqa: PLC0415  (likewise)

    return PortMapping(preferred, nonce)
