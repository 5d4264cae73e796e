"""The failover rule: which machines are down, and which step is due for each. Pure.

Invariant: a step is due only for a machine that most servers report as unreachable, or that has
announced its own shutdown. Every step can be repeated, and needs etcd's quorum to take effect.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from enum import Enum, auto

from ledger import NodeId
from meshd.k3s.failover.detector import ClusterView, Detector, Peer

STAGGER_S = 1.0
"""Each server waits this long for the one before it, and then usually finds nothing left to do."""

RELEASE_LEASES_AFTER_S = 7.0
"""From the verdict, which usually takes 3 s or more. A k3s that loses a Lease exits; after 10 s
without etcd it does so anyway. This bound holds whatever the Lease's own timestamp says."""

LEASE_UNCHANGED_S = 5.0
"""The time that a Lease must stay unchanged before its release. Holders renew every 2 s."""

TOGETHER_S = 30.0
"""Machines that fall silent within this time of each other point to the network."""

FLAPPING_RETURNS, FLAPPING_WINDOW_S = 2, 600.0

QUICKEST_REBOOT_S = 10.0
"""A wait up to this long is skipped for a planned shutdown: no machine is back by then."""


class Step(Enum):
    """A step of a failover, in the order in which they are taken."""

    REMOVE_ENDPOINTS = auto()
    RELEASE_LEASES = auto()
    EVICT_PODS = auto()


class Hold(Enum):
    """A reason to leave the eviction of a machine's pods to Kubernetes."""

    SEVERAL_UNREACHABLE = auto()
    FLAPPING = auto()


@dataclass(slots=True, eq=False)
class Outage:
    """One absence of one machine.

    Args:
        rank: how many servers act before this machine; None if it does not act.
        completed: when each step was completed.
        retry_at: when a step that was not completed is due again.
    """

    node: NodeId
    since: float
    is_planned: bool
    has_namesake: bool = False
    rank: int | None = None
    hold: Hold | None = None
    completed: dict[Step, float] = field(default_factory=dict)
    retry_at: dict[Step, float] = field(default_factory=dict)


class FailoverRule:
    """Combines the servers' reports into outages, and schedules their steps.

    Args:
        evict_after_s: from the verdict until pods are evicted; None: never.
    """

    def __init__(self, evict_after_s: float | None) -> None:
        self.detector = Detector()
        self.outages: dict[NodeId, Outage] = {}
        self._evict_after_s = evict_after_s
        self._failed: set[NodeId] = set()  # Had a verdict, and has not answered since.
        self._returns: dict[NodeId, list[float]] = {}

    def observe(self, view: ClusterView, now: float) -> None:
        """Take in the newest view; call it after each probe, too."""
        self.detector.observe(view, now)
        reports = {peer.node: peer.reports for peer in view.peers if peer.is_alive}
        reports[view.me] = own = self.detector.unreachable
        has_quorum = view.is_majority(set(reports))
        before, self.outages = self.outages, {}
        for peer in view.peers if has_quorum else ():
            voters = {node for node in view.servers if peer.node in reports.get(node, ())}
            known = before.get(peer.node)
            # The announcement of a machine that is neither heard nor unreachable may be stale.
            is_planned = peer.shuts_down and bool(known or peer.is_alive or peer.node in own)
            if is_planned:
                voters = {node for node in view.servers if node in reports and node != peer.node}
            elif not view.is_majority(voters):
                if peer.node in self._failed and peer.node not in own:
                    self._note_return(peer.node, now)
                continue
            else:
                self._failed.add(peer.node)
            if known is None or known.is_planned != is_planned:
                known = Outage(peer.node, now, is_planned, peer.has_namesake)
            known.rank = sorted(voters).index(view.me) if view.me in voters else None
            known.hold = None if is_planned else self._find_hold(peer, view, now)
            self.outages[peer.node] = known

    def due_step(self, outage: Outage, now: float) -> Step | None:
        """Return the step that this machine is to take now."""
        if self.outages.get(outage.node) is not outage:
            return None
        if not (outage.is_planned or self.detector.has_evidence(outage.node, now)):
            return None
        return next((step for step in Step if self._due_at(outage, step) <= now), None)

    def _due_at(self, outage: Outage, step: Step) -> float:
        if outage.rank is None or step in outage.completed:
            return math.inf
        start = outage.since + outage.rank * STAGGER_S
        removed_at = outage.completed.get(Step.REMOVE_ENDPOINTS, math.inf)
        if step is Step.REMOVE_ENDPOINTS:
            due = start
        elif self._evict_after_s is None:
            due = math.inf
        elif step is Step.EVICT_PODS:
            is_short = outage.is_planned and self._evict_after_s <= QUICKEST_REBOOT_S
            due = max(start + (0.0 if is_short else self._evict_after_s), removed_at)
            due = due if outage.hold is None else math.inf
        elif outage.is_planned and not outage.has_namesake:  # Leases name a holder by hostname.
            due = removed_at
        else:
            due = max(start + RELEASE_LEASES_AFTER_S, removed_at + LEASE_UNCHANGED_S)
        return max(due, outage.retry_at.get(step, 0.0))

    def _note_return(self, node: NodeId, now: float) -> None:
        self._failed.remove(node)
        self._returns[node] = [*self._returns.get(node, ()), now][-FLAPPING_RETURNS:]

    def _find_hold(self, peer: Peer, view: ClusterView, now: float) -> Hold | None:
        returns = self._returns.get(peer.node, ())
        if sum(now - at < FLAPPING_WINDOW_S for at in returns) >= FLAPPING_RETURNS:
            return Hold.FLAPPING
        silent = self.detector.unreachable - {one.node for one in view.peers if one.shuts_down}
        if peer.node not in silent:
            return None
        since = self.detector.unreachable_since
        others = (abs(since(node) - since(peer.node)) for node in silent - {peer.node})
        return Hold.SEVERAL_UNREACHABLE if any(gap <= TOGETHER_S for gap in others) else None
