"""Observations of the local k3s during bootstrap, and the test of whether they justify DONE."""

from __future__ import annotations

from dataclasses import dataclass

from ledger import Instant, NodeId
from roles.paxos.messages import Done, done_voters_min
from roles.plan import ClusterPlan
from roles.state import LONG_AGO, NEVER

DONE_TURN_S = 3.0
"""Stagger between servers that propose DONE, in seat order; a decision takes under 1 s."""


EXITS_MAX = 5
"""The number of k3s exits that counts as a crash loop."""

DOUBLINGS_MAX = 5


def exits_max(generation: int) -> int:
    """Return how often k3s may exit in a generation before the initialiser gives up.

    If k3s fails on all machines, a new generation must not begin every minute: each leaves data to
    set aside. The first retry should still be quick.
    """
    return EXITS_MAX << min(max(generation - 2, 0), DOUBLINGS_MAX)


WAITS_MAX = 5
"""Maximum number of distinct k3s start-up messages that count as progress. Three or four precede a
working etcd; a k3s that keeps failing with new messages must not gain time for ever.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class K3sReading:
    """One observation of the k3s on this node.

    Args:
        cluster_id: the cluster whose data it runs with; "" if unknown.
        voters: node names of etcd's voters.
        kube_system_uid: the UID of the kube-system namespace, which identifies a cluster.
        members: node names of etcd's members, including learners.
        exits: how often this cluster's k3s exited by itself since boot.
        stopped: ids of the clusters whose k3s is down here and will not be started.
        waits_for: what k3s reports waiting for during start-up; "" if nothing.
        is_adopted: the cluster ran before its plan, so DONE also names voters without a seat.
    """

    cluster_id: str = ""
    voters: tuple[str, ...] = ()
    kube_system_uid: str | None = None
    members: tuple[str, ...] = ()
    exits: int = 0
    stopped: tuple[str, ...] = ()
    waits_for: str = ""
    is_adopted: bool = False


class Evidence:
    """Tracks which planned servers have joined etcd, according to this node's own k3s."""

    def __init__(self, me: NodeId) -> None:
        self._me = me
        self.joined: tuple[str, ...] = ()  # Node names of plan members that vote in etcd.
        self.members: tuple[NodeId, ...] = ()  # Plan members in etcd at the last reading.
        self.done: Done | None = None  # The DONE value that this node would propose.
        self.due = NEVER  # When it would propose that.
        self.reading = K3sReading()
        self._seen_members: set[NodeId] = (
            set()
        )  # Plan members seen in etcd since the daemon started.
        self._voted: set[NodeId] = set()  # Plan members seen as etcd voters since then.
        self._exits = 0  # The highest count observed.
        self._waits: set[str] = set()  # What k3s waited for while it started.
        self._steps: set[str] = set()  # Every step of progress observed, each once.
        self.progress_at = LONG_AGO  # When the newest step was first observed.

    def observe(self, plan: ClusterPlan | None, reading: K3sReading, now: Instant) -> None:
        """Replace the previous k3s observation with a new one."""
        self.reading = reading
        self.evaluate(plan, now)

    def reading_for(self, plan: ClusterPlan) -> K3sReading | None:
        """Return the last k3s observation if it belongs to this plan's cluster.

        K3s of an earlier generation may still have been running when it was observed. A plan
        without a lease has no other generation.
        """
        ours = self.reading.cluster_id == plan.cluster_id
        unnamed = self.reading.cluster_id == "" and not plan.leased
        return self.reading if ours or unnamed else None

    def evaluate(self, plan: ClusterPlan | None, now: Instant) -> None:
        """Evaluate whether the last k3s observation justifies DONE for this plan.

        DONE is proposed by the initialiser, or by a joined member that sees itself and the
        initialiser as etcd voters, and only once `done_voters_min` members are voters.
        """
        reading = self.reading_for(plan) if plan is not None else None
        seats = plan.seats if plan is not None else ()
        voters = reading.voters if reading is not None else ()
        self.joined = tuple(seat.node_name for seat in seats if seat.node_name in voters)
        if reading is not None:
            self._voted |= {seat.node for seat in seats if seat.node_name in voters}
            self._seen_members |= {seat.node for seat in seats if seat.node_name in reading.members}
            self._exits = max(self._exits, reading.exits)
            self._note_steps(reading, now)
        if reading is None:
            self.members = ()
        elif reading.members:  # Without a quorum etcd lists no members; keep the last list.
            self.members = tuple(s.node for s in seats if s.node_name in reading.members)
        place = next((p for p, seat in enumerate(seats) if seat.node == self._me), None)
        uid = reading.kube_system_uid if reading is not None else None
        if plan is None or place is None or not uid or not self._enough(plan, place):
            self.done, self.due = None, NEVER
            return
        if self.done is None:
            self.due = Instant(now + place * DONE_TURN_S)
        named = voters if self.reading.is_adopted else self.joined
        self.done = Done(plan.initialiser, uid, tuple(sorted(named)))

    def _note_steps(self, reading: K3sReading, now: Instant) -> None:
        """Record when the cluster last made progress.

        A repeated step does not count, or a flapping member would extend the timeout.
        """
        steps = {"k3s runs", *(f"{node} has joined" for node in self._seen_members)}
        steps |= {f"{node} votes" for node in self._voted}
        steps |= {"the API answers"} if reading.kube_system_uid else set()
        if reading.waits_for and len(self._waits) < WAITS_MAX:
            self._waits.add(reading.waits_for)
        steps |= self._waits
        if not steps <= self._steps:
            self._steps |= steps
            self.progress_at = now

    def suspects(self, plan: ClusterPlan) -> tuple[NodeId, ...]:
        """Return the servers that the initialiser blames for the incomplete control plane.

        These never became etcd voters. If some stayed learners, only they are blamed, because k3s
        admits no other member meanwhile. If no server joined at all, or its own k3s was in a crash
        loop, the initialiser blames itself.
        """
        others = [seat.node for seat in plan.seats if seat.node != self._me]
        came = self._seen_members | self._voted
        if self._exits >= exits_max(plan.generation) or not came.intersection(others):
            return (self._me,)
        late = [node for node in others if node not in self._voted]
        return tuple([node for node in late if node in came] or late)

    def _enough(self, plan: ClusterPlan, place: int) -> bool:
        needed = {plan.seats[0].node_name, plan.seats[place].node_name}
        return needed <= set(self.joined) and len(self.joined) >= done_voters_min(len(plan.seats))
