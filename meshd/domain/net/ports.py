"""The ports that must be open between machines, and the firewall commands that open them.

No I/O. This is the only port list: the daemon probes it, docs/reference/requirements.md shows it.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import ip_address, ip_network
from typing import Literal

from meshd.domain.text import join_names

Protocol = Literal["tcp", "udp"]
Machines = Literal["all machines", "servers"]

MESH_PORT = 7946
API_PORT = 6443
ETCD_PORT = 2379
VXLAN_PORT = 8472
PODS_DEFAULT = "10.42.0.0/16"  # k3s' `cluster-cidr`.
SERVICES_DEFAULT = "10.43.0.0/16"  # k3s' `service-cidr`.


@dataclass(frozen=True, slots=True, kw_only=True)
class RequiredPort:
    """A port that must be reachable between machines of the cluster.

    Args:
        on: the machines on which the port must be open.
        to: the machines that must reach it.
        only: the k3s setting that requires the port; empty if it is always required.
        is_vital: the cluster cannot work without it. Otherwise only a minor feature fails.
    """

    protocol: Protocol
    port: int
    on: Machines
    to: Machines
    purpose: str
    only: str = ""
    is_vital: bool = True

    @property
    def name(self) -> str:
        """The port's display name, such as `TCP 6443`."""
        return f"{self.protocol.upper()} {self.port}"

    @property
    def key(self) -> str:
        """The port's identifier in ledger records, such as `tcp/6443`."""
        return f"{self.protocol}/{self.port}"


REQUIRED_PORTS = (
    RequiredPort(
        protocol="udp",
        port=MESH_PORT,
        on="all machines",
        to="all machines",
        purpose="meshd: finds the other machines of the LAN (multicast, and answers)",
    ),
    RequiredPort(
        protocol="tcp",
        port=MESH_PORT,
        on="all machines",
        to="all machines",
        purpose="meshd: links between the daemons",
    ),
    RequiredPort(
        protocol="tcp",
        port=API_PORT,
        on="servers",
        to="all machines",
        purpose="Kubernetes API, also at the VIP; how machines join k3s",
    ),
    RequiredPort(
        protocol="tcp", port=ETCD_PORT, on="servers", to="servers", purpose="etcd: clients"
    ),
    RequiredPort(protocol="tcp", port=2380, on="servers", to="servers", purpose="etcd: members"),
    RequiredPort(
        protocol="tcp",
        port=10250,
        on="all machines",
        to="all machines",
        purpose="kubelet: metrics",
        is_vital=False,
    ),
    RequiredPort(
        protocol="udp",
        port=VXLAN_PORT,
        on="all machines",
        to="all machines",
        purpose="flannel: traffic between pods on different machines",
        only="flannel-backend: vxlan, the default",
    ),
    RequiredPort(
        protocol="udp",
        port=51820,
        on="all machines",
        to="all machines",
        purpose="flannel: the same, encrypted, IPv4",
        only="flannel-backend: wireguard-native",
    ),
    RequiredPort(
        protocol="udp",
        port=51821,
        on="all machines",
        to="all machines",
        purpose="flannel: the same, encrypted, IPv6",
        only="flannel-backend: wireguard-native",
    ),
    RequiredPort(
        protocol="tcp",
        port=5001,
        on="all machines",
        to="all machines",
        purpose="k3s: machines pull images from one another, and request them at TCP 6443 of all "
        "machines",
        only="embedded-registry: true",
        is_vital=False,
    ),
)

SERVER_PORTS = (API_PORT, ETCD_PORT, 2380, 10250)
"""Ports on which every server listens for other machines: API, etcd and kubelet."""

_NFT = re.compile(
    r"nftables(?: (inet|ip|ip6) ([\w-]+) ([\w-]+))?"
    r"(?: forward (inet|ip|ip6) ([\w-]+) ([\w-]+))?"
)
_FIREWALLD = re.compile(r"firewalld(?: ([\w-]+))?")


def api_url(address: str, port: int = API_PORT) -> str:
    """Return the https URL of an IPv4 or IPv6 address."""
    return f"https://[{address}]:{port}" if ":" in address else f"https://{address}:{port}"


def ports_to_open(listens: Collection[str], backend: str) -> tuple[RequiredPort, ...]:
    """Return all ports that a machine needs open, so that one command can open them all.

    Args:
        listens: keys of the ports that the machine listens on. A server port marks it as a server.
        backend: the value of k3s' `flannel-backend`.
    """
    is_server = any(one.on == "servers" and one.key in listens for one in REQUIRED_PORTS)
    return tuple(
        one
        for one in REQUIRED_PORTS
        if one.on == "all machines" or is_server
        if not one.only or one.key in listens or (one.port, backend) == (VXLAN_PORT, "vxlan")
    )


@dataclass(frozen=True, slots=True)
class _Rule:
    """A firewall rule that allows traffic from `source` to `ports`, or to all ports if empty."""

    source: str
    protocol: Protocol = "tcp"
    ports: tuple[int, ...] = ()

    @property
    def family(self) -> str:
        return _family(self.source)


def firewall_command(
    firewall: str,
    openings: Collection[RequiredPort],
    addresses: Iterable[str],
    *,
    pods: str | None = None,
    services: str | None = None,
) -> str | None:
    """Return the firewall command that opens these ports to these addresses, or None if unknown.

    No command opens them to the world, because flannel's port gives access to the pods. Any token
    holder can publish a `firewall` value and root will run the command, so only plain names from
    `firewall` are included.

    Args:
        firewall: the target machine's firewall, as `meshd.host.firewall` names it: `ufw`,
            `firewalld ZONE`, or `nftables FAMILY TABLE CHAIN forward FAMILY TABLE CHAIN`, where
            either chain may be missing.
        openings: the ports to open.
        addresses: the IPs of the machines that need the ports, and of the target machine.
        pods: the pod CIDR. Pods call the API on their own node, and the node forwards their traffic
            to pods on other nodes.
        services: the service CIDR.
    """
    source = common_network(addresses)
    if openings and source is None:
        return None
    ports: dict[Protocol, list[int]] = {"tcp": [], "udp": []}
    for one in openings:
        ports[one.protocol].append(one.port)
    rules = [_Rule(str(source), kind, tuple(sorted(each))) for kind, each in ports.items() if each]
    inner = [*_ranges(pods), *_ranges(services)]
    if firewall == "ufw":
        return _joined(*map(_ufw_command, [*rules, *map(_Rule, inner)]), *_ufw_route_commands(pods))
    if (zone := _FIREWALLD.fullmatch(firewall)) is not None:
        return _firewalld_command(zone[1], rules, inner)
    chains = _NFT.fullmatch(firewall)
    if chains is None:
        return None
    enter, forward = chains.groups()[:3], chains.groups()[3:]
    rules += [_Rule(one) for one in _ranges(pods)]
    return _joined(
        *(_input_command(enter, rule) for rule in rules if all(enter)),
        *(
            _forward_command(forward, one, direction)
            for one in _ranges(pods)
            for direction in "sd"
            if all(forward)
        ),
    )


def _ranges(text: str | None) -> list[str]:
    """Return the normalised CIDR in a list, or [] if it is invalid, which k3s reports itself."""
    with suppress(ValueError):
        return [str(ip_network(text))] if text is not None else []
    return []


def _family(address: str) -> str:
    return "ip6" if ":" in address else "ip"


def _joined(*commands: str) -> str | None:
    return " && ".join(commands) or None


def _ufw_command(rule: _Rule) -> str:
    if not rule.ports:
        return f"ufw allow from {rule.source}"
    ports = ",".join(map(str, rule.ports))
    return f"ufw allow proto {rule.protocol} from {rule.source} to any port {ports}"


def _ufw_route_commands(pods: str | None) -> list[str]:
    return [
        f"ufw route allow {direction} {one}"
        for one in _ranges(pods)
        for direction in ("from", "to")
    ]


def _firewalld_command(
    zone: str | None, rules: Iterable[_Rule], inner: Iterable[str]
) -> str | None:
    """Return a command that adds only these rules, both at runtime and permanently.

    The pod rules are those that k3s documents (docs.k3s.io, Requirements): only the trusted zone
    forwards pod traffic to other machines.
    """
    here = f" --zone={zone}" if zone is not None else ""
    words = [
        f" --add-rich-rule='rule family=ipv{6 if rule.family == 'ip6' else 4} source "
        f"address={rule.source} port port={port} protocol={rule.protocol} accept'"
        for rule in rules
        for port in rule.ports
    ]
    sources = [f" --add-source={one}" for one in inner]
    commands = [
        f"firewall-cmd $keep{where}{''.join(each)}"
        for where, each in ((here, words), (" --zone=trusted", sources))
        if each
    ]
    return f"for keep in '' --permanent; do {' && '.join(commands)}; done" if commands else None


def _is_iptables_chain(chain: Sequence[str]) -> bool:
    """Return whether the chain is in a table managed by iptables, which nft must not modify."""
    family, table, name = chain
    return family != "inet" and table == "filter" and name in ("INPUT", "FORWARD")


def _input_command(chain: Sequence[str], rule: _Rule) -> str:
    """Return the iptables or nft command that adds an input rule to a chain."""
    if _is_iptables_chain(chain):
        binary = "ip6tables" if rule.family == "ip6" else "iptables"
        ports = ",".join(map(str, rule.ports))
        to = f" -p {rule.protocol} -m multiport --dports {ports}" if ports else ""
        return f"{binary} -I INPUT -s {rule.source}{to} -j ACCEPT"
    ports = ", ".join(map(str, rule.ports))
    to = f"{rule.protocol} dport {{ {ports} }} " if ports else ""
    return f"nft insert rule {' '.join(chain)} '{rule.family} saddr {rule.source} {to}accept'"


def _forward_command(chain: Sequence[str], pods: str, direction: str) -> str:
    """Return the command that allows forwarding from (`s`) or to (`d`) the pod CIDR."""
    if _is_iptables_chain(chain):
        binary = "ip6tables" if ":" in pods else "iptables"
        return f"{binary} -I FORWARD -{direction} {pods} -j ACCEPT"
    return f"nft insert rule {' '.join(chain)} '{_family(pods)} {direction}addr {pods} accept'"


def persistence_advice(firewall: str) -> str:
    """Return a clause on how to make the rules survive a reboot, or "" if they already do."""
    if not firewall.startswith("nftables"):
        return ""
    return ", add the rules to the firewall's configuration file (or a reboot loses them)"


def common_network(addresses: Iterable[str]) -> str | None:
    """Return the smallest CIDR that contains all addresses, or None if it exceeds a site.

    The prefix is /24 to /16 (IPv6: /64 to /48), since a port opened to a CIDR is open to all of it.
    """
    found = sorted({ip_address(address) for address in addresses}, key=lambda one: one.packed)
    if not found or len({one.version for one in found}) > 1:
        return None
    longest, shortest = (24, 16) if found[0].version == 4 else (64, 48)
    for prefix in range(longest, shortest - 1, -1):
        network = ip_network(f"{found[0]}/{prefix}", strict=False)
        if all(one in network for one in found):
            return str(network)
    return None


def format_ports(openings: Iterable[RequiredPort]) -> str:
    """Format ports for a message: `TCP 2379, 2380 and 6443, UDP 8472`."""
    words = []
    for protocol in ("tcp", "udp"):
        ports = [str(one.port) for one in openings if one.protocol == protocol]
        if ports:
            words.append(f"{protocol.upper()} {join_names(sorted(ports, key=int))}")
    return ", ".join(words)
