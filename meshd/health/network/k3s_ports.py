"""Probe the k3s ports of peers, and publish open and unreachable ports as `node/<id>/ports`.

Invariant: a port is reported as closed only while its machine reports a listener on it, the mesh
reaches that machine, the address is known to be that machine's, and the path probe has found no
local cause.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field

import trio

from meshd.domain.contracts import EventSink
from meshd.domain.events import PublishRecord
from meshd.domain.net.multiaddr import parse_tcp_address
from meshd.domain.net.ports import MESH_PORT, REQUIRED_PORTS, VXLAN_PORT
from meshd.domain.records import (
    CLOSED_MAX,
    ClosedPort,
    ClosedPortReply,
    DroppedPort,
    PortsRecord,
    VipPath,
    printable,
)
from meshd.health.network.path import NetworkPath, find_cause, first_per_code, probe_path
from meshd.health.network.vip import probe_vip
from meshd.host.cpu_speed import slowdown
from meshd.host.firewall import Packet, find_dropping_rules, find_firewall
from meshd.host.machine import find_local_address
from meshd.host.net.arp import read_mac_address
from meshd.host.net.interfaces import own_interfaces, read_interfaces
from meshd.host.net.ports import is_connected_to, open_ports
from meshd.host.net.tcp_probe import probe_tcp
from meshd.host.net.vxlan_probe import VxlanProbe
from meshd.node import Known, Node, Probe, closed_ports, probes
from meshd.node.checks.ports import ClosedPorts
from roles import Finding

POLL_S = 5.0  # Poll interval while this node is waiting, or a port is closed.
STEADY_POLL_S = 60.0
REPROBE_S = 60.0  # Re-probe interval of an open port while this node is waiting.
STEADY_REPROBE_S = 900.0
"""Long, because a server logs each probe as a failed TLS handshake. All intervals are guesses."""

PING_INTERVAL_S = 30.0
"""Re-probe interval of a VXLAN peer that answers pings, which are cheap and are not logged."""

UNKNOWN_REPROBE_S = 120.0

EVIDENCE_TTL_S = 30.0
"""Cache lifetime of a path probe, which is costly because it starts several processes."""

PATHS_MAX = 8
"""Maximum paths probed per round and published with evidence: a record has at most 64 KiB."""

RULES_MAX, RULE_LENGTH_MAX = 64, 200

CERTAIN_AFTER_S: dict[ClosedPortReply, float] = {
    "prohibited": 0.0,
    "silence": 15.0,
    "refused": 40.0,
}
"""Time until a failure is certain. A restarted k3s also refuses, until it listens and says so."""


@dataclass(slots=True)
class PortState:
    """The probe state of one port on a peer.

    Args:
        due: the time of the next probe.
        answer: the last failure; None if the port accepted.
        since: the time of the first failure.
        closed: the port is certainly closed.
        path: the path probe's evidence, once the failure has persisted.
        cause: the local cause that the evidence shows.
        probed_at: the time of the path probe.
    """

    due: float
    answer: ClosedPortReply | None = None
    since: float = 0.0
    closed: bool = False
    path: NetworkPath | None = None
    cause: Finding | None = None
    probed_at: float = float("-inf")


@dataclass(slots=True)
class ProbeSchedule:
    """Probe schedule and results of all peer ports that this node needs. Pure."""

    ports: dict[Probe, PortState] = field(default_factory=dict)
    relayed: Collection[str] = ()

    def due(self, wanted: Collection[Probe], now: float) -> list[Probe]:
        """Return the probes that are due now, and forget ports that are no longer needed."""
        self.ports = {probe: self.ports.get(probe, PortState(now)) for probe in wanted}
        return [probe for probe, state in self.ports.items() if state.due <= now]

    def make_all_due(self, now: float) -> None:
        """Make every port due now: a result from before a problem began proves nothing."""
        for state in self.ports.values():
            state.due = min(state.due, now)

    def note_relayed(self, nodes: Collection[str], now: float) -> None:
        """Make a machine's ports due now when the mesh loses its direct path to that machine."""
        for probe, state in self.ports.items():
            if probe.node in nodes and probe.node not in self.relayed:
                state.due = min(state.due, now)
        self.relayed = nodes

    def record(
        self, probe: Probe, answer: ClosedPortReply | None, now: float, *, again_s: float
    ) -> bool:
        """Record a result. Return True if the failure has persisted and a path probe is due."""
        state = self.ports[probe]
        if answer is None:
            self.ports[probe] = PortState(now + again_s)
            return False
        if state.answer is None:
            state.since = now
        state.answer, state.due = answer, now + POLL_S
        is_certain = now - state.since >= CERTAIN_AFTER_S[answer]
        return is_certain and now - state.probed_at >= EVIDENCE_TTL_S

    @property
    def has_failures(self) -> bool:
        """True if any port's last probe failed, even if the failure is not yet certain."""
        return any(state.answer is not None for state in self.ports.values())

    @property
    def closed(self) -> tuple[ClosedPort, ...]:
        """The ports that are certainly closed."""
        found: list[ClosedPort] = []
        described: set[str] = set()
        for probe, state in self.ports.items():
            if not state.closed or state.answer is None:
                continue
            path, observed = state.path, tuple[str, ...]()
            if path is not None and probe.node not in described and len(described) < PATHS_MAX:
                described.add(probe.node)
                observed = tuple(map(printable, path.observed))
            found.append(
                ClosedPort(
                    node=probe.node,
                    port=probe.opening.key,
                    answer=state.answer,
                    host_answers=None if path is None else path.answers,
                    observed=observed,
                )
            )
        return tuple(found[:CLOSED_MAX])


@dataclass(frozen=True, slots=True, kw_only=True)
class InboundDiagnosis:
    """The local diagnosis of this machine's ports that peers report as unreachable."""

    complaints: frozenset[tuple[str, str]] = frozenset()  # (reporting node, port)
    at: float = float("-inf")
    firewall: str = ""
    dropped: tuple[DroppedPort, ...] = ()
    causes: tuple[Finding, ...] = ()


class PortCheck:
    """Probes the ports of other machines, and publishes the results."""

    def __init__(self, events: EventSink) -> None:
        self._events = events
        self._schedule, self._vxlan = ProbeSchedule(), VxlanProbe()
        self._inbound = InboundDiagnosis()
        self._vip: VipPath | None = None
        self._was_steady = False
        self._seen: object = None  # k3s' observed state at the last poll.
        self._polled_at = self._vip_at = float("-inf")

    async def run(self, node: Node) -> tuple[Finding, ...]:
        """Run the due probes, and return findings for causes on this machine.

        The core derives the findings about closed ports from the records of all machines.
        """
        schedule, vxlan, now = self._schedule, self._vxlan, trio.current_time()
        reported = closed_ports(node.directory, whose=node.me)
        shut = [one for one in reported if one.of.node == node.me]
        is_troubled = schedule.has_failures or self._inbound.complaints or self._vip is not None
        steady = node.phase == "steady" and not (shut or is_troubled)
        if self._was_steady and not steady:
            schedule.make_all_due(now)
        self._was_steady = steady
        schedule.note_relayed({one.node for one in node.directory.here() if one.is_relayed}, now)
        is_recent = now - self._polled_at < STEADY_POLL_S
        is_unchanged = steady and node.observed is self._seen and is_recent
        if is_unchanged and any(one.due <= now for one in schedule.ports.values()):
            await _probe_due(schedule, node, vxlan, STEADY_REPROBE_S)
        if node.standing.plan is None or is_unchanged:
            return ()
        self._seen, self._polled_at = node.observed, now
        listens = open_ports()
        await _probe_due(schedule, node, vxlan, STEADY_REPROBE_S if steady else REPROBE_S)
        self._inbound = await check_inbound(shut, node.facts.node_ip, self._inbound)
        await self._probe_vip(node)
        k3s_ports = [one for one in REQUIRED_PORTS if one.port != MESH_PORT]
        record = PortsRecord(
            listens=tuple(one.key for one in k3s_ports if one.key in listens),
            closed=schedule.closed,
            firewall=self._inbound.firewall,
            vxlan_answers=any(probe.address in vxlan.answered for probe in schedule.ports),
            hardware=_own_hardware(node.facts.node_ip),
            dropped=self._inbound.dropped,
            vip=self._vip,
        )
        if record != node.directory[node.me].ports:
            await self._events.send(PublishRecord("ports", record))
        outbound = [one.cause for one in schedule.ports.values()]
        return first_per_code([*outbound, *self._inbound.causes])

    async def _probe_vip(self, node: Node) -> None:
        """Probe the path to the VIP while another server holds it and it is unreachable here."""
        plan, seen, now = node.standing.plan, node.observed, trio.current_time()
        holders = [one for one in node.directory.here() if one.k3s and one.k3s.vip_here]
        holder = next((one for one in holders if one.node != node.me and one.node_ip), None)
        is_stale = now - self._vip_at >= EVIDENCE_TTL_S
        if not (plan and plan.vip and seen and seen.vip_trouble and holder):
            self._vip = None
        elif not self._vip or self._vip.holder != holder.node or is_stale:
            self._vip, self._vip_at = await probe_vip(plan.vip, holder, node.facts.node_ip), now


async def check_inbound(
    shut: Collection[ClosedPorts], own: str | None, last: InboundDiagnosis
) -> InboundDiagnosis:
    """Search for a local firewall rule or route that explains why peers cannot reach a port."""
    here, now = find_local_address(own) if own is not None else None, trio.current_time()
    interface = here.interface if here is not None else None
    packets = {
        (one.to.node, port.key): Packet(
            "input", port.protocol, port.port, one.to.node_ip, own, interface
        )
        for one in shut
        for port in one.openings
    }
    if not packets:
        return InboundDiagnosis(firewall=last.firewall)
    if packets.keys() == last.complaints and now - last.at < STEADY_POLL_S:
        return last
    rules = await find_dropping_rules(packets.values())
    dropped = [
        DroppedPort(node=node, port=port, rule=printable(rules[packet])[:RULE_LENGTH_MAX])
        for (node, port), packet in packets.items()
        if packet in rules
    ]
    # Outbound connections may work while replies are misrouted.
    unanswered = {one.to.node_ip: one.to for one in shut if one.host_answers is False}
    causes = [
        find_cause(await probe_path(address, (), own), _describe(known), known.ports.hardware)
        for address, known in list(unanswered.items())[:PATHS_MAX]
        if address is not None
    ]
    return InboundDiagnosis(
        complaints=frozenset(packets),
        at=now,
        firewall=await find_firewall(own),
        dropped=tuple(dropped[:RULES_MAX]),
        causes=first_per_code(causes),
    )


def _own_hardware(own: str | None) -> tuple[str, ...]:
    """Return the MAC addresses that may answer for this machine: Linux answers on any interface."""
    interfaces = read_interfaces()
    named = [one for one in interfaces if own in [str(each.ip) for each in one.held]]
    others = [one for one in own_interfaces(interfaces, only=None) if one.addresses]
    found = dict.fromkeys(read_mac_address(one.name) for one in (*named, *others))
    return tuple(filter(None, found))[:PATHS_MAX]


def _describe(known: Known) -> str:
    return f"{known.name} ({known.node_ip})"


async def _probe_due(
    schedule: ProbeSchedule, node: Node, vxlan: VxlanProbe, again_s: float
) -> None:
    """Probe the due ports, then probe the path to each machine with a persistent failure."""
    failed: set[Probe] = set()

    async def try_port(probe: Probe) -> None:
        if await _probe_port(schedule, probe, vxlan, again_s):
            failed.add(probe)

    async with trio.open_nursery() as nursery:
        for probe in schedule.due(probes(node.directory, node.standing.plan), trio.current_time()):
            nursery.start_soon(try_port, probe)
    oldest_first = sorted(failed, key=lambda one: (schedule.ports[one].probed_at, one.node))
    async with trio.open_nursery() as nursery:
        for peer in list(dict.fromkeys(one.node for one in oldest_first))[:PATHS_MAX]:
            # Include ports diagnosed earlier: all ports of one machine share the same evidence.
            held = {
                probe: state
                for probe, state in schedule.ports.items()
                if probe.node == peer and (probe in failed or state.path is not None)
            }
            nursery.start_soon(diagnose_path, held, node.directory[peer], node.facts.node_ip)


async def _probe_port(
    schedule: ProbeSchedule, probe: Probe, vxlan: VxlanProbe, again_s: float
) -> bool:
    if probe.opening.port == VXLAN_PORT:
        refused = await vxlan.probe(probe.address)
        if probe.address in vxlan.pingable:
            again_s = PING_INTERVAL_S * slowdown()
        elif probe.address not in vxlan.answered:  # flannel may not know that machine yet.
            again_s = min(again_s, UNKNOWN_REPROBE_S)
    else:
        answer = await probe_tcp(probe.address, probe.opening.port)
        # No route is also a failure. The path probe distinguishes it from a machine that is off.
        refused = None if answer == "open" else answer or "silence"
    return schedule.record(probe, refused, trio.current_time(), again_s=again_s)


async def diagnose_path(failed: Mapping[Probe, PortState], peer: Known, own: str | None) -> None:
    """Probe the path to a peer, and record for each failed port whether it is closed."""
    address = next(iter(failed)).address
    ports = {one.opening.port for one in failed if one.opening.protocol == "tcp"}
    path = await probe_path(address, ports | {_mesh_port(peer, address) or MESH_PORT}, own)
    cause = find_cause(path, _describe(peer), peer.ports.hardware)
    # Without this proof the address may be another machine's, as on two LANs with the same subnet.
    is_that_machine = (
        path.ports.get(_mesh_port(peer, address) or 0) == "open"
        or path.hardware in peer.ports.hardware
        or is_connected_to(address)
    )
    is_direct = peer.connected and peer.path == "direct"
    for state in failed.values():
        state.path, state.probed_at = path, trio.current_time()
        state.cause = cause if is_that_machine or is_direct else None
        state.closed = is_that_machine and cause is None


def _mesh_port(peer: Known, host: str) -> int | None:
    """Return the port on which the peer's meshd listens at exactly the address `host`."""
    facts = peer.facts
    for text in facts.addresses if facts is not None else ():
        with suppress(ValueError):  # An address type that this version does not know.
            address = parse_tcp_address(text)
            if address.host == host:
                return address.port
    return None
