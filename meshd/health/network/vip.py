"""ARP probes of the VIP: diagnose an unreachable VIP, and detect another device that uses it.

IPv4 only: Linux ignores a neighbour advertisement for an address that it has itself.
"""

from __future__ import annotations

from collections.abc import Collection
from ipaddress import IPv4Address, IPv4Network, ip_address, ip_network

import trio

from meshd.domain.net.ports import API_PORT
from meshd.domain.records import VipPath, printable
from meshd.health.network.path import probe_path
from meshd.host.cpu_speed import slowdown
from meshd.host.net.arp import Neighbour, read_mac_address, read_neighbours, resolve
from meshd.host.net.interfaces import Interface, read_interfaces
from meshd.host.net.routes import read_gateways
from meshd.node import Known, Node
from roles import Finding

PROBE_S = 30.0
"""Probe interval; each probe is three broadcasts. A guess, like the counts below."""

ANSWERS_TO_REPORT = 2
MISSES_TO_CLEAR = 3  # A sleeping phone misses broadcasts.
CONTROL_ADDRESSES = 4


async def probe_vip(vip: str, holder: Known, own: str | None) -> VipPath:
    """Compare the path to the VIP with the path to its holder's own address."""
    assert holder.node_ip is not None
    direct = await probe_path(holder.node_ip, [API_PORT], own)
    lan = direct.lan
    if lan is not None and ":" not in vip and ip_address(vip) in ip_network(lan.network):
        await resolve([vip], lan.interface, afresh=True)  # The entry may be a previous holder's.
    path = await probe_path(vip, [API_PORT], own)
    known = {direct.hardware, *holder.ports.hardware} - {None}
    result = "dropped"
    if direct.ports[API_PORT] != "open":
        result = "holder unreachable"
    elif path.is_arp_unanswered:
        result = "no ARP"
    elif known and path.hardware not in (None, *known) and not path.is_shared_hardware:
        result = "other device"
    rules = [f"nftables: {rule}" for rule in path.rules.values()]
    observed = (*path.observed, *rules, *direct.observed[len(direct.routing) :])
    return VipPath(holder=holder.node, result=result, observed=tuple(map(printable, observed)))


class VipConflictCheck:
    """Address conflict detection by the VIP's holder, after RFC 5227.

    Cluster machines keep their connections and the holder's MAC address, so they miss a second
    device. The holder's kernel ignores its own ARP request, so any reply is from another device.
    """

    def __init__(self) -> None:
        self._due = float("-inf")
        self._suspect: Neighbour | None = None
        self._answers = self._misses = 0

    async def run(self, node: Node) -> tuple[Finding, ...]:
        """Probe for an address conflict if this server holds the VIP."""
        plan, seen = node.standing.plan, node.observed
        vip = plan.vip if plan is not None and seen is not None and seen.vip_here else None
        return await self.probe(vip, tuple(node.directory) if vip else ())

    async def probe(self, vip: str | None, members: Collection[Known]) -> tuple[Finding, ...]:
        """Send an ARP probe if one is due. `vip` is None unless this machine holds the VIP."""
        if vip is None or (interface := _interface_with(vip)) is None:
            self._due, self._suspect, self._answers = float("-inf"), None, 0
            return ()
        if trio.current_time() >= self._due:
            self._count(await _find_other_device(vip, interface, members))
            is_unsure = 0 < self._answers < ANSWERS_TO_REPORT
            self._due = trio.current_time() + (0.0 if is_unsure else PROBE_S * slowdown())
        if self._suspect is None or self._answers < ANSWERS_TO_REPORT:
            return ()
        hardware = self._suspect.hardware
        finding = Finding(
            code="MESH-6045",
            text=f"another device also has the VIP {vip}: its MAC address is "
            f"{hardware}, and clients may reach it instead of the cluster",
            observed=(f"ARP for {vip} on {interface.name}: {hardware}",),
        )
        return (finding,)

    def _count(self, device: Neighbour | None) -> None:
        if device is not None:
            self._suspect, self._answers, self._misses = device, self._answers + 1, 0
            return
        self._misses += 1
        if self._misses >= MISSES_TO_CLEAR:
            self._suspect, self._answers = None, 0


def _interface_with(vip: str) -> Interface | None:
    """Return the Ethernet interface that has the VIP, if that is an IPv4 address."""
    having = (one for one in read_interfaces() if vip in [str(each.ip) for each in one.held])
    return next((one for one in having if ":" not in vip and read_mac_address(one.name)), None)


async def _find_other_device(
    vip: str, interface: Interface, members: Collection[Known]
) -> Neighbour | None:
    """Return the device that answers ARP for the VIP, unless it is a member, router or ARP proxy.

    Members are ignored because two servers briefly have the VIP during a failover or handover.
    """
    found = (await resolve([vip], interface.name, afresh=True)).get(vip)
    if found is None or not found.is_resolved or _interface_with(vip) is None:
        return None
    familiar = {read_mac_address(one.name) for one in read_interfaces()}
    familiar |= {hardware for one in members for hardware in one.ports.hardware}
    addresses = {*read_gateways(), *(one.node_ip for one in members)}
    familiar |= {one.hardware for one in read_neighbours() if one.ip in addresses}
    if found.hardware in familiar:
        return None
    # A proxy answers for any address of the subnet, a real device only for its own.
    controls = await resolve(_control_addresses(vip, interface), interface.name)
    is_proxy = any(one.is_resolved and one.hardware == found.hardware for one in controls.values())
    return None if is_proxy else found


def _control_addresses(vip: str, interface: Interface) -> list[str]:
    """Return a few addresses spread over the VIP's subnet, to test for proxy ARP."""
    own = {str(one.ip) for one in interface.held}
    for network in (one.network for one in interface.addresses):
        if isinstance(network, IPv4Network) and IPv4Address(vip) in network:
            parts = CONTROL_ADDRESSES + 1
            spread = {str(network[network.num_addresses * n // parts]) for n in range(1, parts)}
            return sorted(spread - own)
    return []
