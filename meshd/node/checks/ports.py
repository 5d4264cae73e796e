"""Closed ports: which ports to probe, and the findings about them (MESH-3320 to 3322).

Invariant: only ports that a machine reports as listening are probed, so a failed probe means that
traffic is blocked.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass

from ledger import NodeId
from meshd.domain.net.ports import (
    PODS_DEFAULT,
    REQUIRED_PORTS,
    SERVICES_DEFAULT,
    VXLAN_PORT,
    RequiredPort,
    common_network,
    firewall_command,
    format_ports,
    persistence_advice,
    ports_to_open,
)
from meshd.domain.records import ClosedPortReply
from meshd.domain.text import join_names
from meshd.node.directory import Directory, Known
from roles import ClusterPlan, Finding

NAMES_SHOWN = 3
_BY_KEY = {one.key: one for one in REQUIRED_PORTS}


@dataclass(frozen=True, slots=True, kw_only=True)
class Probe:
    """A port on another machine that this machine must be able to reach."""

    node: NodeId
    address: str
    opening: RequiredPort


@dataclass(frozen=True, slots=True, kw_only=True)
class ClosedPorts:
    """Ports of machine `of` that machine `to` cannot reach, all with the same probe result."""

    of: Known
    to: Known
    openings: tuple[RequiredPort, ...]
    answer: ClosedPortReply

    @property
    def host_answers(self) -> bool | None:
        """True if another port or a ping responds at that address; None if it was not probed."""
        return next(one.host_answers for one in self.to.ports.closed if one.node == self.of.node)

    @property
    def rules(self) -> tuple[str, ...]:
        """The firewall rules on machine `of` that drop traffic to these ports."""
        keys = {one.key for one in self.openings}
        dropped = (one for one in self.of.ports.dropped if one.node == self.to.node)
        return tuple(dict.fromkeys(one.rule for one in dropped if one.port in keys))

    @property
    def is_firewall(self) -> bool:
        """True if a probe has shown that a firewall is the cause."""
        return self.answer == "prohibited" or bool(self.rules)

    @property
    def observed(self) -> tuple[str, ...]:
        """The evidence from both machines: firewall rules and probe results."""
        path = (one.observed for one in self.to.ports.closed if one.node == self.of.node)
        return (
            *(f"nftables on {self.of.name}: {rule}" for rule in self.rules),
            *(f"on {self.to.name}, {line}" for lines in path for line in lines),
        )


def probes(directory: Directory, plan: ClusterPlan | None) -> tuple[Probe, ...]:
    """Return the ports that this node must probe, on the servers and on its neighbours.

    In a large network the remaining nodes are probed by their own neighbours.
    """
    me = directory[directory.me].facts
    servers = {seat.node for seat in plan.seats} if plan is not None else set()
    own, found = directory[directory.me].ports.listens, []
    for known in directory.here():
        address = known.node_ip
        if address is None or me is None or address == me.node_ip:
            continue  # We would probe ourselves: machines behind different NATs may share an IP.
        if known.node in servers or known.connected:
            found += [
                Probe(node=known.node, address=address, opening=_BY_KEY[key])
                for key in known.ports.listens
                if key in _BY_KEY and _can_probe(_BY_KEY[key], own)
                if _BY_KEY[key].to == "all machines" or directory.me in servers
            ]
    return tuple(found)


def closed_ports(directory: Directory, *, whose: NodeId) -> tuple[ClosedPorts, ...]:
    """Return the ports that `whose` cannot reach, then its own ports that others cannot reach."""
    if not any(known.ports.closed for known in directory):
        return ()
    one, others = directory[whose], [known for known in directory.here() if known.node != whose]
    outward = [closed for other in others for closed in _between(of=other, to=one)]
    return (*outward, *(closed for other in others for closed in _between(of=one, to=other)))


def kept_out(directory: Directory, *, whose: NodeId) -> str | None:
    """Describe the essential ports closed to or on `whose`, as a clause; None if all are open."""
    found: dict[tuple[str, str], list[str]] = {}
    for closed in closed_ports(directory, whose=whose):
        # k3s starts even if flannel's port is closed, and it is unclear on which side that is.
        if vital := [o for o in closed.openings if o.is_vital and o.port != VXLAN_PORT]:
            be = "is" if len(vital) == 1 else "are"
            place = f"{format_ports(vital)} of {closed.of.name} {be} closed to"
            found.setdefault((closed.of.node, place), []).append(closed.to.name)
    return (
        "; ".join(f"{place} {join_names(sorted(names))}" for (_, place), names in found.items())
        or None
    )


def closed_port_findings(directory: Directory) -> list[Finding]:
    """Return findings for closed ports between this machine and others, in both directions."""
    found = closed_ports(directory, whose=directory.me)
    groups: dict[tuple[bool, tuple[RequiredPort, ...], str, str], list[ClosedPorts]] = {}
    for closed in found:
        ours = closed.of.node == directory.me
        key = ours, closed.openings, _meaning(closed, ours=ours), closed.of.ports.firewall
        groups.setdefault(key, []).append(closed)
    me = directory[directory.me].facts
    settings = dict(me.settings) if me is not None else {}
    return [_port_finding(group, settings, ours=key[0]) for key, group in groups.items()]


def _can_probe(opening: RequiredPort, own: Collection[str]) -> bool:
    """Return whether a port can be probed: any TCP port, but of UDP only flannel's VXLAN."""
    return opening.protocol == "tcp" or (opening.port == VXLAN_PORT and opening.key in own)


def _between(*, of: Known, to: Known) -> Iterator[ClosedPorts]:
    answers: dict[tuple[ClosedPortReply, bool], list[RequiredPort]] = {}
    for one in to.ports.closed:
        if one.node == of.node and one.port in of.ports.listens and one.port in _BY_KEY:
            opening = _BY_KEY[one.port]
            answers.setdefault((one.answer, opening.port == VXLAN_PORT), []).append(opening)
    for (answer, _), openings in answers.items():
        yield ClosedPorts(of=of, to=to, openings=tuple(openings), answer=answer)


def _meaning(closed: ClosedPorts, *, ours: bool) -> str:
    """Return the cause if a probe proved it; otherwise the observation and what it rules out."""
    if closed.rules:
        return f"a firewall rule {'here' if ours else 'there'} drops the packets"
    if closed.answer == "prohibited":
        return "a firewall rejects the packets as prohibited"
    if closed.answer == "refused":
        return "connections are refused, although a process is listening"
    if closed.host_answers is None:
        return "there is no response"
    if closed.host_answers:
        return "the address responds to other probes, so the route is not the cause"
    return "that address responds neither on other ports nor to ping"


def _port_finding(
    group: Sequence[ClosedPorts], settings: Mapping[str, str], *, ours: bool
) -> Finding:
    """Return one finding for all machines with the same closed ports."""
    openings, meaning = group[0].openings, _meaning(group[0], ours=ours)
    ports, be = format_ports(openings), "is" if len(openings) == 1 else "are"
    others = [closed.to if ours else closed.of for closed in group]
    names = join_names(sorted(_with_address(known) for known in others))
    if openings[0].port == VXLAN_PORT:
        code = "MESH-3322"
        message = f"no traffic passes through flannel's VXLAN ({ports}) between this machine and "
        message += f"{names}: {meaning}"
    elif ours:
        code = "MESH-3321"
        message = f"{ports} of this machine {be} closed to {names}: {meaning}"
    else:
        code = "MESH-3320"
        message = (
            f"the mesh reaches {names}, but {ports} there {be} closed to this machine: {meaning}"
        )
    return Finding(
        code=code,
        severity="error" if any(one.is_vital for one in openings) else "warning",
        text=message,
        fix=_fix(
            group, settings, "here" if ours else f"on {join_names(sorted(o.name for o in others))}"
        ),
        observed=tuple(dict.fromkeys(line for one in group[:NAMES_SHOWN] for line in one.observed)),
    )


def _fix(group: Sequence[ClosedPorts], settings: Mapping[str, str], where: str) -> str:
    """Return advice to find the cause or, for a firewall, the command that opens k3s' ports.

    Local settings are used, so that a peer's data cannot widen the suggested firewall rule.
    """
    machines = [known for closed in group for known in (closed.of, closed.to)]
    facts = [known.facts for known in machines if known.facts is not None]
    listens = [key for closed in group for key in closed.of.ports.listens]
    needed = ports_to_open(listens, settings.get("flannel-backend", "vxlan"))
    addresses = [one.node_ip for one in facts if one.node_ip is not None]
    lan = common_network(addresses)
    firewall = group[0].of.ports.firewall
    pods, services = _cidrs(settings) if lan is not None and ":" not in lan else (None, None)
    command = firewall_command(firewall, needed, addresses, pods=pods, services=services)
    if not group[0].is_firewall:
        opens = f"open {format_ports(needed)} for {lan or 'the other machines'}"
        fix = _diagnostic_command(group[0], where, opens)
        return fix if command is None else f"{fix}. For the firewall {where} that is: {command}"
    if command is not None:
        return (
            f"run this {where}{persistence_advice(firewall)}, and do the same on the other "
            f"machines if they are set up alike: {command}"
        )
    return (
        f"open {format_ports(needed)} {where} for {lan or 'the other machines'}, in the firewall "
        "there or on the path to it"
    )


def _diagnostic_command(closed: ClosedPorts, where: str, opens: str) -> str:
    """Return a command that distinguishes the remaining possible causes."""
    port = closed.openings[0].port
    if closed.answer == "refused":
        return (
            f"`ss -ltn sport = {port}` {where} shows whether k3s listens at another address only. "
            f"If not, a packet filter rejects the connections: {opens}"
        )
    sides = "on both machines" if port == VXLAN_PORT else where
    return (
        f"`tcpdump -ni any port {port}` {sides} shows whether the packets arrive, and by which "
        "interface the replies leave. If a packet filter drops them, such as a cloud's security "
        f"group, {opens}"
    )


def _cidrs(settings: Mapping[str, str]) -> tuple[str, str]:
    """Return k3s' pod CIDR and Service CIDR."""
    pods = settings.get("cluster-cidr", PODS_DEFAULT)
    return pods.partition(",")[0], settings.get("service-cidr", SERVICES_DEFAULT).partition(",")[0]


def _with_address(known: Known) -> str:
    return f"{known.name} ({known.node_ip})" if known.node_ip else known.name
