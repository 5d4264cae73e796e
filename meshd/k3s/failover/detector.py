"""Failure detector: the machines that this one reports as unreachable. Pure.

Invariant: a machine is reported only while its meshd is silent and its kernel answers no TCP probe.
A machine that hears no majority of the servers reports nobody: the fault may be its own.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from ledger import NodeId

PROBE_TIMEOUT_S = 1.0
LATE_S = 0.5
"""A probe that ends this much after its timeout shows only that this machine was not running."""

EVIDENCE_VALID_S = 3.0
"""The maximum age of the failed probe that a step relies on."""

RESTART_GRACE_S = 10.0
"""On the overlay, pods and probes are cut off with meshd. A restart gets this long."""

URGENT_S = 120.0
SLOW_PROBE_INTERVAL_S = 10.0
"""Between probes of a machine that has been silent for `URGENT_S`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Peer:
    """Another machine of the cluster, as seen from this one.

    Args:
        is_alive: its heartbeats arrive, here or at a machine that is itself reachable.
        is_neighbour: this machine has a link to it.
        may_restart: its meshd said goodbye, or this one has only just started.
        shuts_down: it has stopped k3s for a planned shutdown.
        reports: the machines that it reports as unreachable.
    """

    node: NodeId
    is_alive: bool = True
    is_neighbour: bool = True
    may_restart: bool = False
    shuts_down: bool = False
    has_namesake: bool = False
    reports: frozenset[NodeId] = frozenset()


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterView:
    """The machines of a cluster, as seen from `me`.

    Args:
        is_full_mesh: all machines have links to all others, so servers need no worker's report.
    """

    me: NodeId
    servers: frozenset[NodeId] = frozenset()
    peers: tuple[Peer, ...] = ()
    on_overlay: bool = False
    is_full_mesh: bool = True

    def is_majority(self, nodes: set[NodeId]) -> bool:
        """Return whether most servers are among these nodes."""
        return 2 * len(nodes & self.servers) > len(self.servers)

    @property
    def alive(self) -> set[NodeId]:
        """This machine, and all whose heartbeats arrive."""
        return {self.me, *(peer.node for peer in self.peers if peer.is_alive)}


@dataclass(slots=True)
class _Suspicion:
    since: float
    probe_at: float
    is_probing: bool = False
    unanswered_at: float | None = None  # When the last probe ended, if it got no answer.
    unreachable_since: float = 0.0


class Detector:
    """Decides which machines to probe, and which to report."""

    def __init__(self) -> None:
        self._suspicions: dict[NodeId, _Suspicion] = {}

    def observe(self, view: ClusterView, now: float) -> None:
        """Take in the newest view."""
        known, self._suspicions = self._suspicions, {}
        for peer in _suspects(view) if view.is_majority(view.alive) else ():
            grace_s = RESTART_GRACE_S if view.on_overlay and peer.may_restart else 0.0
            self._suspicions[peer.node] = known.get(peer.node) or _Suspicion(now, now + grace_s)

    def start_probes(self, now: float) -> list[NodeId]:
        """Return the machines to probe now. Each result is to be given to `end_probe`."""
        due = {
            node: one
            for node, one in self._suspicions.items()
            if not one.is_probing and one.probe_at <= now
        }
        for one in due.values():
            one.is_probing = True
        return sorted(due)

    def end_probe(self, node: NodeId, *, started: float, now: float, answered: bool) -> None:
        """Take in the result of a probe. A refused connection is an answer."""
        suspicion = self._suspicions.get(node)
        if suspicion is None or started < suspicion.since:
            return
        is_urgent = now - suspicion.since < URGENT_S
        suspicion.is_probing = False
        suspicion.probe_at = started + (PROBE_TIMEOUT_S if is_urgent else SLOW_PROBE_INTERVAL_S)
        if answered:
            suspicion.unanswered_at = None
        elif now - started <= PROBE_TIMEOUT_S + LATE_S:
            if suspicion.unanswered_at is None:
                suspicion.unreachable_since = now
            suspicion.unanswered_at = now

    @property
    def unreachable(self) -> frozenset[NodeId]:
        """The machines that this one reports."""
        found = self._suspicions.items()
        return frozenset(node for node, one in found if one.unanswered_at is not None)

    def has_evidence(self, node: NodeId, now: float) -> bool:
        """Return whether a probe of the machine went unanswered a moment ago."""
        suspicion = self._suspicions.get(node)
        at = suspicion.unanswered_at if suspicion is not None else None
        return at is not None and now - at <= EVIDENCE_VALID_S

    def unreachable_since(self, node: NodeId) -> float:
        """Return since when a machine has been in `unreachable`."""
        return self._suspicions[node].unreachable_since

    @property
    def deadline(self) -> float:
        """When the next probe is due."""
        waiting = (one.probe_at for one in self._suspicions.values() if not one.is_probing)
        return min(waiting, default=math.inf)


def _suspects(view: ClusterView) -> list[Peer]:
    """Return the peers whose meshd is silent.

    In a large network a server has no link to most machines, and follows their neighbours' reports.
    """
    if view.me not in view.servers:
        watched = () if view.is_full_mesh else view.peers
        return [peer for peer in watched if peer.is_neighbour and not peer.is_alive]
    reported = {node for peer in view.peers if peer.is_alive for node in peer.reports}
    return [
        peer
        for peer in view.peers
        if not peer.is_alive or (peer.node in reported and not peer.is_neighbour)
    ]
