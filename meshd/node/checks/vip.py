"""The state of the VIP and the Kubernetes API, and the findings about them (MESH-6030 to 6035).

Invariant: a machine holds the VIP if it is on an interface there, whatever kube-vip's Lease says.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from msgspec import structs

from ledger import NodeId
from meshd.domain.events import K3sObserved
from meshd.domain.net.ports import (
    common_network,
)
from meshd.domain.records import Unready, VipPath
from meshd.domain.text import join_names
from meshd.node.desired_state import DecidedState
from meshd.node.directory import Directory, Known
from roles import ClusterPlan, Finding

NAMES_SHOWN = 3

_CHANGE_VIP_FIX = (
    "set kubevip.eip to a free address of the servers' subnet in the configuration of all "
    "machines, and restart meshd on each (`systemctl restart meshd`)"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class VirtualAddress:
    """The state of the VIP as seen from this node.

    Args:
        address: the decided plan's VIP, or this node's own setting before there is a plan.
        holder: the display name of the machine that serves it; None if none does or is known.
        answers: whether the API answers at the VIP from here; None if this node cannot probe it.
        problem: why it is unusable, as a predicate: "does not answer: …"; None if it works.
        instead: the URL of a working server to use while there is a problem.
        findings: the problem as findings, once it has lasted longer than a failover.
    """

    address: str | None = None
    holder: str | None = None
    answers: bool | None = None
    problem: str | None = None
    instead: str | None = None
    findings: tuple[Finding, ...] = ()


def heard_servers(
    directory: Directory, plan: ClusterPlan | None, present: frozenset[NodeId] | None = None
) -> list[Known]:
    """Return the servers not considered dead, in plan order. `present` is deprecated."""
    seats = [directory[seat.node] for seat in plan.seats] if plan is not None else []
    present = directory.present() if present is None else present
    return [one for one in seats if directory.state_of(one, present) in ("alive", "suspect")]


def api_health(
    directory: Directory, standing: DecidedState, setting: str | None, observed: K3sObserved | None
) -> tuple[Finding, ...]:
    """Report why users cannot reach a formed cluster's API. Arguments as for `see_vip`."""
    if standing.plan is None or not standing.formed:
        return ()
    alive = heard_servers(directory, standing.plan)
    if 2 * len(alive) > len(standing.plan.seats) and not any(one.endpoint for one in alive):
        text = "the Kubernetes API is not ready on any server"
        if caller := next((one for one in alive if one.k3s and one.k3s.calls), None):
            text += f" while {caller.name} is rolling the cluster back to a snapshot"
            return (Finding(code="MESH-6032", text=text, fix="wait until that is done"),)
        each = "; ".join(f"{one.name}: {_wait_text(one)}" for one in alive[:NAMES_SHOWN])
        return (Finding(code="MESH-6032", text=f"{text} ({each})"),)
    return see_vip(directory, standing, setting, observed).findings


def see_vip(
    directory: Directory, standing: DecidedState, setting: str | None, observed: K3sObserved | None
) -> VirtualAddress:
    """Diagnose the VIP from this node's view. `setting` is this node's `kubevip.eip`."""
    plan = standing.plan
    address = plan.vip if plan is not None else setting
    if address is None:
        return VirtualAddress()
    if plan is None or not standing.formed:
        return VirtualAddress(address=address, problem="comes up once the cluster has formed")
    scene = _collect_reports(directory, plan, observed)
    answers = observed.vip_answers if observed is not None else None
    if answers and scene.most_fail:
        problem = f"responds from here, but not from {_names(scene.failing)}"
        return VirtualAddress(
            address=address,
            answers=True,
            problem=problem,
            instead=scene.instead,
            findings=_unreachable_elsewhere(address, scene),
        )
    if answers or (answers is None and scene.holder is not None and not scene.most_fail):
        return VirtualAddress(
            address=address,
            holder=scene.holder.name if scene.holder is not None else None,
            answers=answers,
            findings=_unreachable_elsewhere(address, scene),
        )
    cause = _cause(address, scene, asked_here=answers is not None)
    lasts = bool(scene.trouble or (answers is None and scene.most_fail))
    return VirtualAddress(
        address=address,
        answers=answers,
        problem=cause.text if isinstance(cause, Finding) else cause,
        instead=scene.instead,
        findings=(_finding(address, cause, scene),) if lasts and isinstance(cause, Finding) else (),
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class _VipReports:
    """All nodes' reports about the VIP.

    Args:
        seats: the number of servers.
        alive: the servers that are not considered dead.
        carriers: the live servers that have the VIP on an interface.
        leaseholder: the server that kube-vip's Lease names, dead or alive.
        trouble: the kind of persistent probe failure on this node; empty if there is none.
        failing: the other nodes whose probes of the VIP fail persistently.
        probing: the number of other nodes that probe the VIP.
        me: this node.
    """

    seats: int
    alive: Sequence[Known]
    carriers: Sequence[Known]
    leaseholder: Known | None
    trouble: str
    failing: Sequence[Known]
    probing: int
    me: Known

    @property
    def holder(self) -> Known | None:
        """The server that has the VIP on an interface; of several, the one that the Lease names.

        An older meshd does not report its interfaces, so there the Lease decides.
        """
        named = self.leaseholder
        if named in self.carriers:
            return named
        if named is not None and named in self.alive and not self.carriers:
            return named if named.k3s is None or named.k3s.vip_here is None else None
        return next(iter(self.carriers), None)

    @property
    def instead(self) -> str | None:
        """A working server's API URL, preferably not the VIP holder's, which may be cut off."""
        serving = [one for one in self.alive if one.endpoint is not None]
        serving.sort(key=lambda one: one in self.carriers)  # Stable.
        return serving[0].endpoint if serving else None

    @property
    def probed(self) -> tuple[Known, VipPath] | None:
        """A node that cannot reach the VIP, preferably this one, with its probe of the holder."""
        for one in (self.me, *self.failing) if self.trouble else self.failing:
            if (path := one.ports.vip) and self.holder and path.holder == self.holder.node:
                return one, path
        return None

    @property
    def most_fail(self) -> bool:
        """True if the VIP is unreachable from most of the other nodes."""
        return 2 * len(self.failing) > self.probing


def _collect_reports(
    directory: Directory, plan: ClusterPlan, observed: K3sObserved | None
) -> _VipReports:
    alive = heard_servers(directory, plan)
    holders = [observed.vip_holder] if observed is not None else []
    holders += [one.k3s.vip_holder for one in alive if one.k3s is not None]
    named = next(filter(None, holders), None)
    others = [one for one in directory.here() if one.node != directory.me and one.k3s is not None]
    return _VipReports(
        seats=len(plan.seats),
        alive=alive,
        carriers=[one for one in alive if one.k3s is not None and one.k3s.vip_here],
        leaseholder=next((directory[s.node] for s in plan.seats if s.node_name == named), None),
        trouble=observed.vip_trouble if observed is not None else "",
        failing=[one for one in others if one.k3s is not None and one.k3s.vip_trouble],
        probing=sum(one.k3s is not None and one.k3s.seat != "none" for one in others),
        me=directory[directory.me],
    )


def _cause(address: str, scene: _VipReports, *, asked_here: bool) -> Finding | str:
    """Return why the VIP does not answer, as a predicate: a Finding, or text if it needs none."""
    if 2 * len(scene.alive) <= scene.seats:
        there = f"{len(scene.alive)} of {scene.seats} servers are reachable"
        return f"is unavailable: {there}"  # MESH-3305 names the missing servers.
    if not any(one.endpoint for one in scene.alive):
        return "does not respond: no server's API is ready"  # MESH-6032 reports this.
    if scene.carriers and scene.trouble != "foreign":
        holder = scene.holder or scene.carriers[0]
        if not (scene.trouble or scene.failing):  # The holder may have died a moment ago.
            return f"does not respond right now; {holder.name} had it last"
        return _cause_at(holder, "here" if asked_here else _names(scene.failing), address)
    if scene.trouble in ("refused", "foreign"):
        return Finding(
            code="MESH-6033",
            text="is in use by a machine that is not a server of this cluster",
            fix=f"find that machine, and remove the address from it (`ip neigh show {address}` "
            "shows its MAC address)",
        )
    return _cause_without_carrier(scene)


def _in_other_subnet(address: str, holder: Known) -> bool:
    """Return whether the VIP and its holder's own address are too far apart to share a subnet."""
    return holder.node_ip is not None and common_network([address, holder.node_ip]) is None


def _cause_at(holder: Known, where: str, address: str) -> Finding:
    if _in_other_subnet(address, holder):
        return Finding(
            code="MESH-6035",
            text=f"does not respond from {where}: {holder.name}, which has it, is in another "
            f"subnet ({holder.node_ip})",
            fix=_CHANGE_VIP_FIX,
        )
    if holder.endpoint is None:
        return Finding(
            code="MESH-6032",
            text=f"does not respond: {holder.name} has it, and the Kubernetes API there does not "
            "respond",
            fix=f"`meshd status` on {holder.name} shows what its k3s is waiting for",
        )
    return Finding(
        code="MESH-6033",
        text=f"does not respond from {where}: {holder.name} has it, and the API responds there",
    )


def _cause_without_carrier(scene: _VipReports) -> Finding:
    last = scene.leaseholder
    stopped = {one.name: one.k3s.kube_vip for one in scene.alive if one.k3s and one.k3s.kube_vip}
    logs = "`k3s kubectl -n kube-system get pods -o wide` on a server names the pods of kube-vip; "
    logs += "`… describe pod` and `… logs` show details"
    if last is not None and last in scene.alive and last.endpoint is not None:
        why = f"; kube-vip there: {stopped[last.name]}" if last.name in stopped else ""
        return Finding(
            code="MESH-6031",
            text=f"does not respond: {last.name} should hold it, but none of its interfaces has "
            f"it{why}",
            fix=logs,
        )
    if stopped and len(stopped) == len(scene.alive):
        each = "; ".join(f"{name}: {why}" for name, why in stopped.items())
        return Finding(
            code="MESH-6030",
            text=f"does not respond: kube-vip is not running on any server ({each})",
            fix=f"{logs}. Without a registry its image must be on each server",
        )
    had = "had it last" if last in scene.alive else "had it and is unreachable"
    was = f"{last.name} {had}, and " if last is not None else ""
    return Finding(
        code="MESH-6034",
        text=f"does not respond: {was}no server has taken it over yet",
        fix=logs,
    )


def _finding(address: str, cause: Finding, scene: _VipReports) -> Finding:
    meanwhile = f". Until then use {scene.instead}" if scene.instead is not None else ""
    found = Finding(code=cause.code, text=f"the VIP {address} {cause.text}")
    if not cause.fix:
        found = _with_path(found, address, scene)
    return structs.replace(found, fix=f"{cause.fix or found.fix}{meanwhile}")


def _with_path(finding: Finding, address: str, scene: _VipReports) -> Finding:
    """Add the result of the path probe to a finding about a VIP that is held but unreachable."""
    holder = scene.holder.name if scene.holder is not None else "the server that has it"
    fix = f"`tcpdump -eni any host {address}` on {holder} shows whether requests arrive and "
    fix += "replies leave"
    if scene.probed is None:
        return structs.replace(finding, fix=fix)
    witness, path = scene.probed
    dropped = (
        f"{fix}. If they are lost in transit, the network passes only addresses that it assigned, "
        "as clouds and port security do. Allow the address there, or remove kubevip.eip on all "
        "machines and use a server's own address or a load balancer"
    )
    is_open = f"TCP 6443 responds at {holder}'s own address"
    shown, fix = {
        "no ARP": (f"; {is_open}, but ARP for the VIP gets no reply", dropped),
        "dropped": (f"; {is_open}, so the port itself is open", dropped),
        "other device": (
            f"; ARP for it is answered by a MAC address that is not {holder}'s",
            "remove the address from that device, and keep it out of the DHCP server's pool",
        ),
        "holder unreachable": (
            f"; {witness.name} does not reach TCP 6443 at {holder}'s own address either",
            f"repair the path from {witness.name} to {holder}'s own address first",
        ),
    }.get(path.result, ("", fix))
    observed = tuple(f"on {witness.name}, {line}" for line in path.observed)
    return structs.replace(finding, text=finding.text + shown, fix=fix, observed=observed)


def _unreachable_elsewhere(address: str, scene: _VipReports) -> tuple[Finding, ...]:
    """Report the nodes that cannot reach the VIP although this node can."""
    if not scene.failing:
        return ()
    if scene.holder is not None and _in_other_subnet(address, scene.holder):
        return (_finding(address, _cause_at(scene.holder, _names(scene.failing), address), scene),)
    found = Finding(
        code="MESH-6033",
        severity="error" if scene.most_fail else "warning",
        text=f"the VIP {address} responds from here, but not from {_names(scene.failing)}",
    )
    return (_with_path(found, address, scene),)


def _wait_text(server: Known) -> str:
    record = server.k3s
    text = record.waiting_for if record is not None else None
    if text in tuple(Unready):
        return "k3s is not ready yet"
    return text or "no reason was reported"


def _names(nodes: Collection[Known]) -> str:
    return join_names((one.name for one in nodes), limit=NAMES_SHOWN + 1)
