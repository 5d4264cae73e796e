"""Aggregation of the reachable machines' probe results into one state per cluster check. Pure.

Invariant: the only input is the ledger, so connected machines report the same states. A check that
no machine probes is omitted, never reported as passed.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Literal

import msgspec

from ledger import NodeId
from meshd.domain.net.ports import VXLAN_PORT
from meshd.domain.records import ChecksRecord, ProbeRecord
from meshd.domain.text import join_names
from meshd.node.directory import Directory, Known

CheckState = Literal["ok", "pending", "failing", "unknown"]

NEEDED_BY_APPLICATIONS = ("pod_network", "scheduler", "dns", "ingress")
"""Names of the checks that applications depend on, in dependency order."""

NAMED_MAX = 3

_VXLAN = f"udp/{VXLAN_PORT}"
_PRECEDENCE: tuple[CheckState, ...] = ("failing", "ok", "pending", "unknown")
"""Precedence of probe states: a just-started server without a result does not override others."""

_MESSAGES: Mapping[str, Mapping[CheckState, str]] = {
    "scheduler": {
        "ok": "the scheduler is running",
        "pending": "the scheduler is not running right now",
        "failing": "the scheduler is not running",
        "unknown": "meshd cannot tell whether the scheduler is running",
    },
    "dns": {
        "ok": "cluster DNS responds",
        "pending": "cluster DNS does not respond right now",
        "failing": "cluster DNS does not respond",
        "unknown": "meshd cannot tell whether cluster DNS responds",
    },
    "ingress": {
        "ok": "Traefik has a ready pod",
        "pending": "Traefik has no ready pod right now",
        "failing": "Traefik has no ready pod",
        "unknown": "meshd cannot tell whether Traefik has a ready pod",
    },
}


class ClusterCheck(msgspec.Struct, frozen=True, kw_only=True):
    """One entry of `checks` in status."""

    state: CheckState  # Pending: failing, but within the grace period of a start or a failover.
    message: str  # A sentence without a full stop.
    detail: str = ""  # The observation, quoted from its source.

    @property
    def text(self) -> str:
        """The message with its detail."""
        return f"{self.message}: {self.detail}" if self.detail else self.message


def cluster_checks(directory: Directory, servers: Collection[NodeId]) -> dict[str, ClusterCheck]:
    """Return the checks by name. `servers` is empty until the cluster has formed."""
    if not servers:
        return {}
    reports = _reports(directory, servers)
    found = {
        "pod_network": _pod_network(directory),
        "scheduler": _combine("scheduler", [(one, said.scheduler) for one, said in reports]),
        "dns": _combine("dns", [(one, said.dns) for one, said in reports]),
        "ingress": _combine("ingress", [(one, said.ingress) for one, said in reports]),
        "vip_standby": _vip_standby(directory, servers, reports),
    }
    return {name: check for name, check in found.items() if check is not None}


def worst_problem(checks: Mapping[str, ClusterCheck]) -> ClusterCheck | None:
    """Return the first problem that affects applications, preferring failing to pending checks."""
    needed = [checks[name] for name in NEEDED_BY_APPLICATIONS if name in checks]
    wrong = [one for one in needed if one.state in ("failing", "pending")]
    return min(wrong, key=lambda one: one.state != "failing", default=None)


def single_replicas(directory: Directory, servers: Collection[NodeId]) -> tuple[str, ...]:
    """Return the packaged components that have one pod in a cluster of several Nodes."""
    reports = _reports(directory, servers)
    return tuple(sorted({name for _, said in reports for name in said.single_replicas}))


def without_kube_vip(directory: Directory, servers: Collection[NodeId]) -> list[tuple[Known, str]]:
    """Return the servers on which kube-vip is not running, each with the probe's detail."""
    said = ((one, record.kube_vip) for one, record in _reports(directory, servers))
    return [(one, probe.detail) for one, probe in said if probe and probe.state == "failing"]


def vxlan_failures(directory: Directory) -> list[tuple[Known, Known]]:
    """Return the pairs of ready machines between which no VXLAN traffic passes.

    Unready machines are skipped: a starting k3s creates flannel's device before the routes.
    """
    if not any(known.ports.closed for known in directory):
        return []
    here = {
        one.node: one for one in directory.here() if one.is_ready and _VXLAN in one.ports.listens
    }
    pairs = {
        (min(node, closed.node), max(node, closed.node))
        for node, known in here.items()
        for closed in known.ports.closed
        if closed.port == _VXLAN and closed.node in here and closed.node != node
    }
    return [(here[one], here[other]) for one, other in sorted(pairs)]


def _reports(directory: Directory, servers: Collection[NodeId]) -> list[tuple[Known, ChecksRecord]]:
    """Return the current probe results of the reachable, ready servers, sorted by name."""
    present = directory.present()
    found = [
        (one, one.checks)
        for one in (directory[node] for node in servers if node in present)
        if one.checks is not None and one.is_ready
        if one.facts is not None and one.checks.software == one.facts.release
    ]
    return sorted(found, key=lambda report: (report[0].name, report[0].node))


def _combine(name: str, probes: Sequence[tuple[Known, ProbeRecord | None]]) -> ClusterCheck | None:
    results = [(one, probe) for one, probe in probes if probe is not None]
    for state in _PRECEDENCE:
        if agreeing := [(one, probe) for one, probe in results if probe.state == state]:
            message = _MESSAGES[name][state]
            if name == "dns" and state == "failing" and any(p.state == "ok" for _, p in results):
                message += f" from {machine_names(one for one, _ in agreeing)}"
            return ClusterCheck(state=state, message=message, detail=agreeing[0][1].detail)
    return None


def _pod_network(directory: Directory) -> ClusterCheck | None:
    pairs = vxlan_failures(directory)
    if not pairs:
        present = directory.present()
        answers = (one.ports.vxlan_answers for one in directory if one.node in present)
        if len(present) > 1 and any(answers):
            message = "flannel's interfaces reach each other over VXLAN"
            return ClusterCheck(state="ok", message=message, detail="no pod is probed")
        return None
    counts = Counter(one.node for pair in pairs for one in pair)
    worst = min(counts, key=lambda node: (-counts[node], directory.name(node)))
    cut_off = [b if a.node == worst else a for a, b in pairs if worst in (a.node, b.node)]
    more, names = len(pairs) - len(cut_off), machine_names(cut_off)
    return ClusterCheck(
        state="failing",
        message=f"the pod network is down between {directory.name(worst)} and {names}",
        detail="flannel's interfaces cannot reach each other over VXLAN"
        + (f"; the same between {more} more pair{'s' * (more > 1)} of machines" if more else ""),
    )


def _vip_standby(
    directory: Directory, servers: Collection[NodeId], reports: Sequence[tuple[Known, ChecksRecord]]
) -> ClusterCheck | None:
    """Check that kube-vip is on standby on another server. Skipped while the VIP has no holder."""
    states = {
        one.node: record.kube_vip.state for one, record in reports if record.kube_vip is not None
    }
    if not states:
        return None
    ready = [one for one in directory.here() if one.node in servers and one.is_ready]
    others = [one for one in ready if not (one.k3s and one.k3s.vip_here)]
    if not others or len(others) == len(ready):
        return None
    if standing_by := [one for one in others if states.get(one.node) == "ok"]:
        return ClusterCheck(
            state="ok", message=f"kube-vip is on standby on {machine_names(standing_by)}"
        )
    if all(states.get(one.node) == "failing" for one in others):
        return ClusterCheck(state="failing", message="no other server has a standby kube-vip")
    if all(one.node in states for one in others):
        return ClusterCheck(
            state="pending", message="no other server has a standby kube-vip right now"
        )
    return None  # A server with an older meshd may run kube-vip without reporting it.


def machine_names(machines: Iterable[Known]) -> str:
    """Join machine names for a message, shortening a long list to "… and N more machines"."""
    names = sorted(one.name for one in machines)
    return join_names(names, limit=NAMED_MAX) + " machines" * (len(names) > NAMED_MAX)
