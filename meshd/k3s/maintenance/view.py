"""The inputs of the maintenance rules: the machines, the ConfigMap and the workloads. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from ledger import NodeId
from meshd.domain.k3s_versions import bare_version, is_newer, version_numbers
from meshd.domain.maintenance import MaintenanceRecord
from meshd.k3s.maintenance.spec import Spec
from meshd.node import Node
from meshd.node.membership.adoption import name_owners
from meshd.node.membership.maintenance import record_of
from roles.membership.maintenance import Maintenance

NO_RECORD = MaintenanceRecord()


@dataclass(frozen=True, slots=True, kw_only=True)
class Machine:
    """A member that runs k3s.

    Args:
        is_ready: it is reachable, and its k3s is ready. `is_steady`: for some time, in this boot.
        restarts: a restart of its k3s is pending or in progress.
        error: what its k3s last failed with, or waits for.
        takes_pods: its Node is Ready, and has no cordon and no taint.
        record: `NO_RECORD` if its meshd is too old.
    """

    node: NodeId
    name: str
    node_name: str
    is_server: bool
    version: str
    is_present: bool = True
    is_ready: bool = True
    is_steady: bool = True
    has_failed: bool = False
    restarts: bool = False
    has_vip: bool = False
    takes_pods: bool = True
    error: str = ""
    record: MaintenanceRecord = NO_RECORD


@dataclass(frozen=True, slots=True, kw_only=True)
class View:
    """The cluster as the leader sees it now.

    Args:
        is_changing: a server is being added or removed.
        degraded: the workloads that lack replicas, each with its creation time in ms.
        missing_image: describes a pod of kube-system whose image cannot be pulled; "" if none.
        undrained: describes a pod that keeps the drain from ending; "" if none.
    """

    state: Maintenance
    spec: Spec
    machines: tuple[Machine, ...]
    wall_ms: int
    clock_is_wrong: bool = False
    is_changing: bool = False
    degraded: Mapping[str, int] = field(default_factory=dict)
    missing_image: str = ""
    undrained: str = ""

    @property
    def servers(self) -> list[Machine]:
        """All servers, reachable or not."""
        return [one for one in self.machines if one.is_server]

    @property
    def expected(self) -> list[Machine]:
        """The machines that an upgrade waits for: all servers, and the reachable workers."""
        return [one for one in self.machines if one.is_server or one.is_present]

    @property
    def steps(self) -> tuple[str, ...]:
        """The ConfigMap's versions that are still to be rolled out, the current one first."""
        floor, turn = oldest_version(self.servers), self.state.turn
        open_step = turn.request.version if turn is not None else ""
        return tuple(
            version
            for version in self.spec.k3s
            if floor and not is_newer(floor, version)
            if version == open_step or self.behind(version)
        )

    def behind(self, version: str) -> list[Machine]:
        """Return the machines that run an older k3s, in the order of their turns."""
        return in_turn(m for m in self.expected if m.version and is_newer(version, m.version))

    def find(self, node: NodeId) -> Machine | None:
        """Return a machine, or None if it has left the cluster."""
        return next((one for one in self.machines if one.node == node), None)

    def can_drain(self, machine: Machine) -> bool:
        """Return whether another machine can take this one's pods."""
        return any(one.takes_pods and one.node != machine.node for one in self.machines)


def in_turn(machines: Iterable[Machine]) -> list[Machine]:
    """Sort machines: servers before workers. The VIP's holder is late, so that it moves once."""
    return sorted(machines, key=lambda one: (not one.is_server, one.has_vip, one.name, one.node))


def oldest_version(machines: Iterable[Machine]) -> str:
    """Return the oldest k3s that these machines run, or "" if none is known."""
    return min((one.version for one in machines if one.version), key=version_numbers, default="")


def machines_of(node: Node) -> tuple[Machine, ...]:
    """Return the members of a formed cluster, as they describe themselves in the ledger."""
    plan, present, found = node.standing.plan, node.directory.present(), []
    if plan is None or not node.standing.formed:
        return ()
    seats = {seat.node: seat.node_name for seat in plan.seats}
    owners = name_owners(node.directory, node.standing)
    for known in node.directory:
        name = seats.get(known.node) or (known.facts.node_name if known.facts else "")
        k3s = known.k3s_in(plan)
        is_member = k3s is not None and not (known.leaves or known.is_outside)
        # A worker must not get another machine's Node drained by claiming its name.
        if known.node not in seats and not (is_member and known.node in owners):
            continue
        is_ready = is_member and known.is_ready and known.node in present
        machine = Machine(
            node=known.node,
            name=known.name,
            node_name=name,
            is_server=known.node in seats,
            version=bare_version(k3s.version) if k3s else "",
            is_present=known.node in present,
            is_ready=is_ready,
            is_steady=is_ready,
            takes_pods=is_ready,
            has_failed=bool(k3s and k3s.state == "failed"),
            restarts=bool(k3s and (k3s.restart or k3s.restarting)),
            has_vip=bool(k3s and k3s.vip_here),
            error=(k3s.last_error or k3s.waiting_for or "") if k3s else "",
            record=record_of(known) or NO_RECORD,
        )
        found.append(machine)
    return tuple(found)
