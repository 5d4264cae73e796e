"""Diagnose why machines cannot connect to each other on the mesh port, 7946.

A machine that sends a beacon and answers ours is running and has the token. TCP is probed before
anything is reported. Nothing is sent to a machine that does not answer: its address may be spoofed.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from ipaddress import IPv4Interface, ip_address, ip_network
from typing import TYPE_CHECKING

import trio
from msgspec import structs

from meshd.config import Settings
from meshd.domain.net.multiaddr import TcpAddress, parse_tcp_address
from meshd.domain.net.ports import (
    MESH_PORT,
    PODS_DEFAULT,
    SERVICES_DEFAULT,
    common_network,
    firewall_command,
    persistence_advice,
    ports_to_open,
)
from meshd.domain.text import join_names
from meshd.health.network.path import NetworkPath, find_cause, first_per_code, probe_path
from meshd.host.firewall import Packet, find_dropping_rules, find_firewall
from meshd.host.machine import find_local_address
from meshd.host.net.arp import read_neighbours
from meshd.host.net.interfaces import is_on_lan, own_interfaces, read_interfaces
from meshd.host.net.tcp_probe import probe_tcp
from meshd.node import Node
from roles import Finding

if TYPE_CHECKING:
    from meshd.mesh import LibP2PMesh

NAMED_MAX = 5
ALONE_S = 60.0  # A guess: the machines of a site are switched on within about a minute.

EVIDENCE_TTL_S = 30.0
"""Cache lifetime of a diagnosis, which is costly because it starts several processes."""

_ALONE = f"no machine with this token was discovered for {ALONE_S:.0f} s"
_NO_ARP = "ARP gets no reply either, so the cause is not a closed port"

TcpAddresses = tuple[TcpAddress, ...]


class MeshPortCheck:
    """Check that diagnoses why this machine has no mesh link to its peers.

    Args:
        undialable: returns the addresses of discovered machines that dials do not reach.
        one_way: returns the hosts whose beacons arrive, but that do not receive ours.
        is_alone: returns whether this node has found no peer, and no other finding explains it.
        read_ip: returns this machine's address.
        hardware_at: returns the MAC addresses that the machine at an address has published.
        seeds: the seed addresses from the configuration and the token.
    """

    def __init__(
        self,
        *,
        undialable: Callable[[], Iterable[TcpAddresses]],
        one_way: Callable[[], Iterable[str]],
        is_alone: Callable[[], bool],
        read_ip: Callable[[], str | None],
        hardware_at: Callable[[str], Collection[str]] = lambda _: (),
        seeds: TcpAddresses = (),
    ) -> None:
        self._undialable = undialable
        self._one_way = one_way
        self._is_alone = is_alone
        self._read_ip = read_ip
        self._hardware_at = hardware_at
        self._seeds = seeds
        self._met_at = self._found_at = trio.current_time()
        self._about: Mapping[str, int | None] | None = None
        self._found: tuple[Finding, ...] = ()

    async def run(self) -> tuple[Finding, ...]:
        """Return the findings that currently keep this machine from connecting to peers."""
        closed: dict[str, int | None] = dict.fromkeys(sorted(self._one_way()))
        for addresses in self._undialable():
            if await _are_closed(addresses):
                address = min(addresses, key=lambda one: ":" in one.host)  # IPv4 has more evidence.
                closed[address.host] = address.port
        now = trio.current_time()
        if not self._is_alone():
            self._met_at = now
        if not closed and now - self._met_at < ALONE_S:
            self._about = None
            return ()
        if closed != self._about or now - self._found_at >= EVIDENCE_TTL_S:
            self._found = await (self._explain_closed(closed) if closed else self._explain_alone())
            self._about, self._found_at = closed, now
        return self._found

    async def _explain_closed(self, closed: Mapping[str, int | None]) -> tuple[Finding, ...]:
        """Diagnose discovered machines. `closed` maps a host to its TCP port, or None for UDP."""
        own = self._read_ip()
        hosts = sorted(closed, key=lambda host: (":" in host, host))[:NAMED_MAX]
        paths = await _probe_all({host: closed[host] for host in hosts}, own)
        causes = {
            one.host: find_cause(one, f"the machine at {one.host}", self._hardware_at(one.host))
            for one in paths
        }
        rest = [one for one in paths if causes[one.host] is None]
        if any(causes.values()):  # A link-local address is usually a duplicate of the same machine.
            rest = [one for one in rest if "%" not in one.host]
        if not rest:
            return first_per_code(causes.values())
        rules = await _find_own_rules(rest[0].host, own)
        item = unreachable_finding(rest, own, rules, await find_firewall(own))
        return first_per_code([*causes.values(), item if rules else _with_netmask(item)])

    async def _explain_alone(self) -> tuple[Finding, ...]:
        own = self._read_ip()
        seeds = [one for one in self._seeds if one.kind.startswith("ip")]
        others = {one.host: one.port for one in seeds if find_local_address(one.host) is None}
        paths = await _probe_all(dict(list(others.items())[:NAMED_MAX]), own)
        paths = [one for one in paths if "open" not in one.ports.values()]
        # A seed that is off is not this machine's fault, so only local routes and rules count.
        causes = [find_cause(one, f"the seed {one.host}") for one in paths if one.lan or one.rules]
        rules = await _find_own_rules(own, own)
        if rules:
            item = Finding(
                code="MESH-3324",
                severity="warning",
                text=f"{_ALONE}, and a firewall rule on this machine drops {join_names(rules)}",
                fix=_how_to_open([own] if own else [], await find_firewall(own)),
                observed=_quoted(rules),
            )
        else:
            item = _with_netmask(no_peers_finding(paths, has_seeds=bool(self._seeds)))
        return first_per_code([*causes, item])


def mesh_port_check(
    read_node: Callable[[], Node], mesh: LibP2PMesh, settings: Settings
) -> MeshPortCheck:
    """Build the mesh port check for a running daemon."""

    def is_alone() -> bool:
        node = read_node()
        is_done = node.standing.formed or node.bounds.nodes_max == 1
        return not (is_done or mesh.health() or any(one.connected for one in node.directory))

    def one_way() -> set[str]:
        present = read_node().directory.present()  # Reachable through other peers: no problem.
        return {host for node, host in mesh.silent() if node not in present}

    def hardware_at(host: str) -> list[str]:
        having = (one for one in read_node().directory if one.node_ip == host)
        return [hardware for one in having for hardware in one.ports.hardware]

    return MeshPortCheck(
        hardware_at=hardware_at,
        seeds=tuple(map(parse_tcp_address, settings.seeds)),
        undialable=mesh.out_of_reach,
        one_way=one_way,
        is_alone=is_alone,
        read_ip=lambda: read_node().facts.node_ip,
    )


async def _are_closed(addresses: TcpAddresses) -> bool:
    """Return whether a machine accepts a connection at none of its addresses."""
    return "open" not in {await probe_tcp(address.host, address.port) for address in addresses}


async def _probe_all(ports: Mapping[str, int | None], own: str | None) -> list[NetworkPath]:
    """Probe the path to each host, passively if its port is None."""
    found: dict[str, NetworkPath] = {}

    async def probe(host: str, port: int | None) -> None:
        found[host] = await probe_path(host, () if port is None else [port], own)

    async with trio.open_nursery() as nursery:
        for host, port in ports.items():
            nursery.start_soon(probe, host, port)
    return [found[host] for host in ports]


async def _find_own_rules(source: str | None, own: str | None) -> dict[str, str]:
    """Return the local firewall rules that drop mesh packets from `source`, keyed as `UDP 7946`."""
    here = find_local_address(own) if own is not None else None
    if source is None or here is None or (":" in source) != (":" in here.ip):
        return {}
    packets = [
        Packet("input", protocol, MESH_PORT, source, here.ip, here.interface)
        for protocol in ("tcp", "udp")
    ]
    found = await find_dropping_rules(packets)
    return {f"{one.protocol.upper()} {one.port}": found[one] for one in packets if one in found}


def _with_netmask(item: Finding) -> Finding:
    """Add a netmask hint to a finding without a known cause, if there is evidence for it."""
    if (outside := _find_outside_subnet()) is None:
        return item
    return structs.replace(
        item,
        text=f"{item.text}; a neighbour on this link is outside this machine's subnet",
        fix=f"compare this machine's netmask with the others'. If it is correct, {item.fix}",
        observed=(outside, *item.observed),
    )


def _find_outside_subnet() -> str | None:
    """Return evidence that the netmask is too long: an on-link neighbour outside the subnet."""
    for interface in own_interfaces(read_interfaces(), only=None):
        subnets = [one for one in interface.addresses if isinstance(one, IPv4Interface)]
        for own in (one for one in subnets if one.network.num_addresses > 1):
            around = ip_network((own.ip, 16), strict=False)
            for one in sorted(read_neighbours(), key=lambda neighbour: neighbour.ip):
                is_on_link = one.interface == interface.name and one.hardware is not None
                if is_on_link and ip_address(one.ip) in around and not is_on_lan(one.ip):
                    return f"ARP table: {one.ip} is on the link of {one.interface}, outside {own}"
    return None


def _how_to_open(addresses: Sequence[str], firewall: str) -> str:
    """Return instructions to open all ports on every machine, as they are usually set up alike."""
    needed = ports_to_open(["tcp/2380"], "vxlan")  # Any machine may become a server.
    lan = common_network(addresses)
    is_ipv4 = lan is not None and ":" not in lan
    pods, services = (PODS_DEFAULT, SERVICES_DEFAULT) if is_ipv4 else (None, None)
    command = firewall_command(firewall, needed, addresses, pods=pods, services=services)
    how = f"allow TCP and UDP {MESH_PORT} on every machine"
    if command is None:
        return f"{how} (`meshd manual requirements` lists all ports)"
    return f"{how}{persistence_advice(firewall)}; this also opens k3s' ports: {command}"


def _quoted(rules: Mapping[str, str]) -> tuple[str, ...]:
    return tuple(f"nftables here, for {port}: {rule}" for port, rule in rules.items())


def unreachable_finding(
    paths: Sequence[NetworkPath], own: str | None, rules: Mapping[str, str], firewall: str
) -> Finding:
    """Return the finding that machines were discovered but cannot be connected to.

    Args:
        paths: the path probes to those machines; passive where UDP is unanswered.
        own: this machine's address.
        rules: the local firewall rules that drop meshd's packets.
        firewall: the local firewall, as returned by `find_firewall`.
    """
    where = ", ".join(one.host for one in paths)
    ports = {f"TCP port {port}" for one in paths for port in one.ports}
    ports |= {f"UDP port {MESH_PORT}" for one in paths if not one.ports}
    text = f"a machine with this token is at {where}, and its {', '.join(sorted(ports))} "
    text += "is unreachable from here: "
    addresses = [one.host for one in paths if ":" not in one.host] + ([own] if own else [])
    fix = _how_to_open(addresses, firewall)
    if any("prohibited" in one.ports.values() for one in paths):
        text += "a firewall rejects the connection as prohibited"
    elif rules:
        text += f"a firewall rule on this machine drops {join_names(rules)}"
    else:
        is_off_link = all(one.is_arp_unanswered for one in paths)
        text += _NO_ARP if is_off_link else "no route or firewall rule found here explains it"
        fix = (
            "run `meshd doctor` on that machine to check its side. If it finds no cause, "
            f"`tcpdump -ni any arp or port {MESH_PORT}` there shows whether packets from here "
            "arrive. If none do, the network between the two drops them"
        )
    observed = [line for one in paths for line in one.observed]
    return Finding(code="MESH-3323", text=text, fix=fix, observed=(*observed, *_quoted(rules)))


def no_peers_finding(seeds: Sequence[NetworkPath], *, has_seeds: bool) -> Finding:
    """Return the finding that no peer was discovered, and no local firewall rule explains it.

    Args:
        seeds: the path probes to the seeds that do not answer.
        has_seeds: the configuration lists seeds.
    """
    text = f"{_ALONE}, and no firewall rule was found here that drops port {MESH_PORT}"
    fix = (
        f"`tcpdump -ni any port {MESH_PORT}` here shows whether their packets arrive. If none do, "
        "the network or their own firewall drops them"
    )
    if not has_seeds:
        fix += "; if multicast is blocked, list another machine in p2p.meshd.seeds"
    if seeds:
        text = f"{_ALONE}, and these seeds do not respond: {', '.join(one.host for one in seeds)}"
    if seeds and all(one.is_arp_unanswered for one in seeds):
        text += f". {_NO_ARP}"
        fix = (
            "`ip address` there shows whether they have those addresses. If so, the network "
            "isolates the machines: look for client isolation on the access point or switch, and "
            "for different VLANs"
        )
    return Finding(
        code="MESH-3324",
        severity="warning",
        text=text,
        fix=f"power on the other machines. If they are on, {fix}",
        observed=tuple(line for one in seeds for line in one.observed),
    )
