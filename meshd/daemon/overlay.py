"""This node's end of the overlay network: its address, its TUN device and its packet tunnel.

Invariants: once a plan exists, the plan decides whether k3s uses the overlay. An overlay address is
written to disk before it is published.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from ipaddress import IPv4Interface, ip_address
from pathlib import Path
from typing import Protocol

import trio

from ledger import NodeId
from meshd.config import Settings, derive
from meshd.daemon.driver import NodeRef
from meshd.domain.net.cidr import OVERLAY, Range
from meshd.errors import MeshdError
from meshd.health.cidr_overlap import read_overlaps
from meshd.host.net.interfaces import IpInterface, own_interfaces, read_interfaces
from meshd.host.pacing import Wakeup
from meshd.k3s.datadir.markers import in_formed_cluster
from meshd.mesh.dial.address_book import parse_addresses
from meshd.mesh.link.streams import StreamHandler
from meshd.mesh.overlay.address import read_overlay_address, save_overlay_address
from meshd.mesh.overlay.device import Device, give_address, has_address, unavailable
from meshd.mesh.overlay.lan_routes import LanPaths, Neighbour, forget_all
from meshd.mesh.overlay.packets import BadLength
from meshd.mesh.overlay.tunnel import Tunnel
from meshd.mesh.transport.frames import MemberStream, NoStream
from meshd.node import Node
from meshd.node.network.relay_paths import address_owners, choose_address
from meshd.observe.metrics import Counters
from roles import Finding

PROTOCOL = "/meshd/packets/1"
RECREATE_DELAY_S = 2.0
"""Delay before a deleted device is recreated."""
_NO_ADDRESS = "this machine cannot get an overlay address"


class MeshLinks(Protocol):
    """The part of `LibP2PMesh` that opens and accepts streams to other members."""

    @property
    def node_id(self) -> NodeId:
        """This node's id."""

    @property
    def shared_secret(self) -> bytes:
        """A secret that all members share and that never changes, for deriving keys."""

    def offer_streams(self, protocol: str, handler: StreamHandler) -> None:
        """Register `handler` for incoming streams of a protocol."""

    async def open_stream(self, peer: NodeId, protocol: str) -> MemberStream:
        """Open a stream to `peer`, once a link to it exists."""

    def punish(self, peer: NodeId) -> None:
        """Count a protocol violation against a peer."""


class Overlay:
    """Manager of this node's overlay address, device and tunnel.

    Args:
        mesh: carries the packets; must not be running yet.
        state_dir: stores the overlay address.
        counters: counts the tunnel's traffic.

    Raises:
        OSError: the stored overlay address cannot be read.
    """

    def __init__(
        self,
        settings: Settings,
        mesh: MeshLinks,
        state_dir: Path,
        *,
        ref: NodeRef,
        counters: Counters,
    ) -> None:
        self._settings = settings
        self._me = mesh.node_id
        self._mesh = mesh
        self._state_dir = state_dir
        self._formed = in_formed_cluster(state_dir)
        self._ref = ref
        self._address = read_overlay_address(state_dir)
        self._device: Device | None = None
        self._device_created, self._moved = Wakeup(), Wakeup()
        self._probe_secret = b""
        self._problem: Finding | None = None
        self._counters = counters
        self.tunnel: Tunnel | None = None
        mesh.offer_streams(PROTOCOL, self._receive)

    @property
    def is_used(self) -> bool:
        """True if k3s uses, or is going to use, an overlay address."""
        if self._ref.node is None:  # The disk reflects the plan: it holds an address, or none.
            return self._address is not None or (self._settings.overlay and not self._formed)
        plan = self._ref.plan()
        return self._settings.overlay if plan is None else plan.network == "overlay"

    @property
    def is_provisional(self) -> bool:
        """True while this node's overlay address may still change at any moment."""
        return self.is_used and (self._ref.plan() is None or self._address is None)

    @property
    def ip(self) -> str | None:
        """This node's overlay address, or None until it has one."""
        return str(self._address.ip) if self._address is not None and self.is_used else None

    @property
    def settings(self) -> Settings:
        """The effective settings: the plan may have turned the overlay off."""
        return replace(self._settings, overlay=self.is_used)

    @property
    def blocked(self) -> str | None:
        """The overlay problem that makes this machine ineligible as a server, as a clause."""
        return next((item.text for item in self.health()), None)

    def health(self) -> tuple[Finding, ...]:
        """Return the finding that keeps this node off the overlay, if the overlay is in use."""
        return (self._problem,) if self._problem is not None and self.is_used else ()

    async def reconcile(self) -> None:
        """Reconcile the overlay address and its device, if k3s uses the overlay."""
        node = self._ref.node
        if node is None:
            return
        try:
            address = self._choose_address(node) if self.is_used else None
            if address != self._address:
                await trio.to_thread.run_sync(save_overlay_address, self._state_dir, address)
                self._address = address
                self._moved.set()
            if address is not None:
                self._ensure_device(address)
            if self._probe_secret and self._probe_secret != self._mesh.shared_secret:
                self._moved.set()  # A new node has received the shared probe secret.
            self._problem = None
        except MeshdError as error:
            self._problem = error.finding
        except OSError as error:
            self._problem = unavailable(error).finding

    def _choose_address(self, node: Node) -> IPv4Interface | None:
        """Return this node's current or new overlay address, or None if it must wait for one.

        Raises:
            MeshdError: no address can be assigned.
        """
        plan, network = node.standing.plan, self._settings.overlay_range
        servers = [seat.node_ip for seat in plan.seats] if plan is not None else []
        if any(ip_address(ip) not in network for ip in servers):
            what = f"its overlay CIDR is {network}, but the servers are at {', '.join(servers)}"
            raise MeshdError("MESH-3122", f"{_NO_ADDRESS}: {what}")
        has_seat = plan is not None and plan.seat_of(self._me) is not None
        if self._address is None and not has_seat:
            if not (node.replica.caught_up or node.bounds.quorum == 1):
                return None  # Sync the ledger first: another node may have claimed the address.
            own = Range(name=OVERLAY, network=network, place="p2p.meshd.overlay_cidr")
            for overlap in read_overlaps([own]):
                raise MeshdError("MESH-3121", f"{_NO_ADDRESS}: {overlap.clause}")
        address = choose_address(self._me, network, self._claims(node), plan)
        if address is None:
            raise MeshdError("MESH-3123", f"{_NO_ADDRESS}: all addresses in {network} are in use")
        return IPv4Interface(f"{address}/{network.prefixlen}")

    def _claims(self, node: Node) -> dict[NodeId, str]:
        """Return the overlay address that each node claims; this node's comes from its disk.

        Only addresses in the overlay range count, or a member could capture traffic to any address.
        """
        published = {known.node: known.facts.overlay for known in node.directory if known.facts}
        network = self._settings.overlay_range
        claims = {of: ip for of, ip in published.items() if ip and ip_address(ip) in network}
        claims.pop(self._me, None)
        return claims if self._address is None else {**claims, self._me: str(self._address.ip)}

    def _ensure_device(self, address: IPv4Interface) -> None:
        """Create the device if it is missing, and assign the address to it."""
        if self._device is None:
            self._device = Device()
            self._device_created.set()
        if not has_address(address):
            give_address(address)

    async def run(self) -> None:
        """Run the tunnel whenever the device exists, until cancelled."""
        while True:
            await self._device_created.wait()
            device = self._device
            assert device is not None
            self.tunnel = Tunnel(
                self._me,
                device,
                owners=self._owners,
                open_stream=self._open,
                path_to=self._path_to,
                traffic=self._counters.overlay_bytes,
                dropped=self._counters.overlay_dropped,
            )
            try:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self.tunnel.run)
                    nursery.start_soon(self._maintain_lan_routes)
            except* OSError:
                pass  # The device was deleted.
            finally:
                self.tunnel = self._device = None
                self._device_created.clear()
                device.close()
            await trio.sleep(RECREATE_DELAY_S)

    async def _maintain_lan_routes(self) -> None:
        """Route LAN traffic directly, bypassing the tunnel, unless `encrypt_lan` is set."""
        if self._settings.encrypt_lan:
            return await forget_all()
        while True:
            self._moved.clear()
            self._probe_secret = self._mesh.shared_secret
            key = derive(self._probe_secret, "meshd overlay probe v1")
            if self.ip is not None:
                paths = LanPaths(self.ip, key, self._neighbours)
                try:
                    async with trio.open_nursery() as nursery:
                        nursery.start_soon(paths.run)
                        await self._moved.wait()
                        nursery.cancel_scope.cancel()
                except* OSError:
                    pass  # Without these routes the traffic uses the tunnel.
            await self._moved.wait(RECREATE_DELAY_S)

    def _neighbours(self) -> dict[str, Neighbour]:
        """Return the other members by their overlay addresses."""
        node = self._ref.node
        if node is None or self.tunnel is None:
            return {}
        interfaces = own_interfaces(read_interfaces(), only=None)
        lans = [one for interface in interfaces for one in interface.addresses if one.version == 4]
        found = {}
        for ip, member in self._owners().items():
            known = node.directory.find(member)
            if member != self._me and known is not None and known.facts is not None:
                hosts = [address.host for address in parse_addresses(known.facts.addresses)]
                found[ip] = Neighbour(
                    hosts=tuple(host for host in hosts if _is_lan_peer(host, lans)),
                    linked=known.connected,
                    busy=member in self.tunnel.busy,
                )
        return found

    def _path_to(self, peer: NodeId) -> str:
        node = self._ref.node
        known = node.directory.find(peer) if node is not None else None
        return "relay" if known is not None and known.path == "relay" else "direct"

    async def _receive(self, peer: NodeId, stream: MemberStream) -> None:
        """Pass a member's packet stream to the tunnel."""
        if self.tunnel is None:
            return
        try:
            await self.tunnel.receive(peer, stream)
        except BadLength:
            self._mesh.punish(peer)

    def _owners(self) -> dict[str, NodeId]:
        node = self._ref.node
        return {} if node is None else address_owners(self._claims(node), node.standing.plan)

    async def _open(self, peer: NodeId) -> MemberStream:
        try:
            return await self._mesh.open_stream(peer, PROTOCOL)
        except NoStream as error:
            raise EOFError from error


def _is_lan_peer(host: str, lans: Iterable[IpInterface]) -> bool:
    """Return whether `host` is another machine's IPv4 address in one of the subnets `lans`."""
    if ":" in host:
        return False
    near = [lan for lan in lans if ip_address(host) in lan.network]
    return bool(near) and all(str(lan.ip) != host for lan in near)
