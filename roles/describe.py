"""Status of cluster bootstrap: its phase, its decisions, what it waits for, and its problems."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from ledger import NodeId
from roles.lease import ABANDON_AFTER_S
from roles.paxos.journal import Memory, ballot_of
from roles.paxos.messages import (
    Abandon,
    Ballot,
    Claim,
    Decision,
    Done,
    Started,
    Value,
    Void,
    decode_value,
    done_voters_min,
    in_order,
)
from roles.plan import SERVER_WISHES, Candidate, ClusterPlan, format_limits
from roles.ranking import OPEN_SETTLE_S
from roles.state import (
    HALTS,
    SLOTS,
    Finding,
    GenesisPhase,
    GenesisState,
    PastGeneration,
    Slot,
    SlotState,
    Wait,
)
from roles.voters import is_willing

if TYPE_CHECKING:
    from roles.genesis import Generation

_REASON_WORDING = {
    "initialiser": "first server",
    "no other member was heard": "all other servers were unreachable",
    "too few members were heard": "too many servers were unreachable",
    "not heard": "unreachable",
    "ended by itself": "exited",
}


def describe(current: Generation) -> GenesisState:
    """Build the bootstrap status that is shown to users."""
    memory, lease = current.memory, current.lease
    done = memory.decided.get("done")
    halt = _halt_reason(current)
    newest = next((memory.decided[s] for s in reversed(SLOTS) if s in memory.decided), None)
    formed = memory.formed and current.plan is not None
    evidence = done.value if formed and done and isinstance(done.value, Done) else None
    before = sorted(g for g in current.log.journal.memories if g < memory.generation)
    return GenesisState(
        phase=_phase(current, formed=formed, halt=halt),
        generation=memory.generation,
        plan=current.plan,
        started=memory.started,
        formed=memory.formed,
        may_initialise=current.log.may_initialise,
        lease_until=lease.lease_until if lease is not None else None,
        stop=lease.stop if lease is not None else False,
        wait=None if formed else Wait(halt.text, fails=True) if halt else _wait(current),
        signatures=len(newest.signers) if newest is not None else 0,
        kube_system_uid=evidence.kube_system_uid if evidence else None,
        first_voters=evidence.voters if evidence else (),
        root=current.log.root,
        slots=tuple(_slot_state(current, memory, slot) for slot in SLOTS),
        voters=current.voter.electorate.voters,
        quorum=current.quorum,
        lease=lease.state if lease and not lease.is_over else None,
        history=tuple(
            _past_generation(current, current.log.journal.look_up(number)) for number in before
        ),
        spent=current.log.spent,
        rivals=_rivals(current),
        excluded=current.voter.electorate.excluded,
        problems=tuple(_problems(current, None if formed else halt)),
    )


def _past_generation(current: Generation, memory: Memory) -> PastGeneration:
    plan, over = memory.plan, memory.abandonment
    ending = over.value if over is not None else None
    return PastGeneration(
        number=memory.generation,
        cluster_id=plan.cluster_id if plan is not None else None,
        initialiser=plan.initialiser if plan is not None else None,
        reason=ending.reason if isinstance(ending, Abandon | Void) else None,
        failed=ending.failed if isinstance(ending, Abandon) else (),
        slots=tuple(_slot_state(current, memory, slot) for slot in SLOTS),
    )


def _halt_reason(current: Generation) -> Finding | None:
    """Return why this node does not vote, although its token and role allow it."""
    if not current.voter.may_vote:
        return None
    journal = current.log.journal
    if journal.gap is not None:
        return Finding(code="MESH-4005", text=journal.gap)
    foreign = sorted(journal.limits - {current.log.bounds.limits})
    if foreign:
        text = f"this machine's settings changed after it voted (were: {format_limits(foreign[0])})"
        return Finding(code="MESH-4002", text=text)
    others = sorted(journal.followed - {current.log.bounds.limits})
    if others:
        message = (
            f"this machine is configured for {format_limits(current.log.bounds.limits)}, but "
            f"follows a decision made for {format_limits(others[0])}, so it does not vote"
        )
        fix = (
            "no action is needed if it should be a worker in that cluster. Otherwise give all "
            "machines the same p2p.auto.ha and p2p.meshd.nodes_max, and also a new token unless "
            "`meshd status` on any machine shows that the cluster has formed"
        )
        return Finding(code="MESH-4002", text=message, fix=fix)
    return current.voter.electorate.halt


def _phase(current: Generation, *, formed: bool, halt: Finding | None) -> GenesisPhase:
    decided = current.memory.decided
    if formed:
        return "formed"
    halted = HALTS[halt.code] if halt is not None else None
    if halted is not None and ("claim" not in decided or halted == "halted-too-many-voters"):
        return halted
    if current.memory.started and current.plan is not None:
        return "started"
    if current.plan is not None:
        return "claimed"
    has_begun = current.proposer.poll is not None or current.log.journal.has_voted
    return "voting" if has_begun else "discovering"


def _slot_state(current: Generation, memory: Memory, slot: Slot) -> SlotState:
    decision, vote = memory.decided.get(slot), memory.accepted.get(slot)
    poll = current.proposer.poll if memory is current.memory else None
    if poll is not None and poll.slot != slot:
        poll = None
    ballot = memory.floor(slot)
    signers: tuple[NodeId, ...] = ()
    if decision is not None:
        ballot, signers = decision.ballot, decision.signers
    elif poll is not None:
        ballot, signers = poll.ballot, tuple(sorted(poll.votes))
    voted_for = decode_value(vote.value, slot, memory.generation) if vote is not None else None
    return SlotState(
        slot=slot,
        decided=decision is not None,
        ballot=_pair(ballot),
        signers=signers,
        proposer=ballot.node if ballot is not None else None,
        value=_value_in_words(current, decision.value) if decision is not None else None,
        voted=_pair(ballot_of(vote)) if vote is not None else None,
        voted_for=_value_in_words(current, voted_for) if voted_for is not None else None,
        promises=tuple(sorted(poll.promises)) if poll is not None else (),
        abandons=decision is not None and isinstance(decision.value, Abandon | Void),
    )


def _pair(ballot: Ballot | None) -> tuple[int, NodeId] | None:
    return (ballot.round, ballot.node) if ballot is not None else None


def _value_in_words(current: Generation, value: Value) -> str:
    match value:
        case Claim(plan):
            first, members = current.name(plan.initialiser), _members(current, plan)
            return f"{first} bootstraps cluster {plan.cluster_id[:8]} ({members})"
        case Started(initialiser):
            return f"{current.name(initialiser)} may start the cluster"
        case Done(_, _, voters):
            return f"formed, with {len(voters)} etcd voters"
        case Abandon() | Void():
            return f"abandoned: {_reason_in_words(value.reason)}"


def _reason_in_words(reason: str) -> str:
    """Word the reason why an attempt ended. The original is signed and stored, so it is frozen."""
    for stored, shown in _REASON_WORDING.items():
        reason = reason.replace(stored, shown)
    return reason


def _problems(current: Generation, halt: Finding | None) -> Iterator[Finding]:
    """Yield the bootstrap problems. After the cluster has formed, only a second cluster is one."""
    memory, log = current.memory, current.log
    if halt is not None:
        yield halt
    for culprit in () if memory.formed else sorted(log.journal.proofs):
        text = f"{current.name(culprit)} cast conflicting votes, so its votes do not count"
        yield Finding(code="MESH-4006", text=text)
    for conflicts in _conflicts_by_cluster(current):
        yield Finding(
            code="MESH-4007",
            text="a second cluster was planned with this token, by "
            f"{current.names({one for c in conflicts for one in c.signers})}: "
            f"{_conflict_cause(current)}{_name_both_clusters(current, conflicts[0])}",
            fix=_conflict_fix(current, conflicts[0]),
        )
    if memory.formed:
        return
    for node in sorted(current.proposer.rounds.blocked):
        yield Finding(
            code="MESH-4037",
            severity="warning",
            text=f"{current.name(node)} requests votes too often, which blocks cluster "
            "bootstrap: its requests are ignored for 10 minutes",
        )
    if memory.gave_up is not None:
        yield Finding(
            code="MESH-4009",
            severity="warning",
            text=f"this machine gave up attempt {memory.generation} to bootstrap the cluster: "
            f"{_reason_in_words(memory.gave_up)}",
            fix="see MESH-4007" if log.void is None and log.conflicts else "",
        )


def _conflict_fix(current: Generation, conflict: Decision) -> str:
    if current.log.void is not None and conflict.generation == current.log.generation:
        return "no action is needed: when both leases have expired, one vote cancels both plans"
    if current.memory.formed or current.plan is None:
        return (
            "two clusters were created with one token. Neither is stopped, and no data is lost "
            "unless you move machines. Decide which to keep, and back up the other's workloads"
        )
    return (
        f"this machine's cluster forms only if {current.quorum} machines follow it. If fewer "
        "do, run `meshd status` on all machines to see which cluster has formed, and keep it. "
        "Give only the machines that are in no cluster a new token and an empty state directory"
    )


def _conflicts_by_cluster(current: Generation) -> list[list[Decision]]:
    """Return the decisions that contradict this log, grouped by cluster, in the log's order."""
    found: dict[str, list[Decision]] = {}
    for conflict in sorted(current.log.conflicts.values(), key=lambda one: in_order(one.place)):
        plan = _plan_of(current, conflict)
        found.setdefault(plan.cluster_id if plan is not None else "", []).append(conflict)
    return list(found.values())


def _conflict_cause(current: Generation) -> str:
    if current.log.bounds.is_open:
        return "machines that could not reach each other voted separately, with no machine limit"
    return "more machines voted than this token allows"


def _name_both_clusters(current: Generation, conflict: Decision) -> str:
    """Return a clause that names both conflicting clusters, or "" if a plan is unknown."""
    ours, theirs = current.plan, _plan_of(current, conflict)
    if ours is None or theirs is None or theirs == ours:
        return ""
    return f"; this cluster is {_cluster(current, ours)}, the other {_cluster(current, theirs)}"


def _plan_of(current: Generation, conflict: Decision) -> ClusterPlan | None:
    """Return the plan of the cluster that a contradicting decision belongs to, if it is known."""
    if isinstance(conflict.value, Claim):
        return conflict.value.plan
    claim = current.log.conflicts.get((conflict.generation, "claim"))
    if claim is not None and isinstance(claim.value, Claim):
        return claim.value.plan
    return current.log.journal.look_up(conflict.generation).plan


def _rivals(current: Generation) -> tuple[ClusterPlan, ...]:
    """Return the plans of other clusters that were created with the same token."""
    found = (_plan_of(current, conflict) for conflict in current.log.conflicts.values())
    others = {plan.cluster_id: plan for plan in found if plan is not None and plan != current.plan}
    return tuple(others.values())


def _cluster(current: Generation, plan: ClusterPlan) -> str:
    return f"{plan.cluster_id[:8]} of {current.name(plan.initialiser)} ({_members(current, plan)})"


def _members(current: Generation, plan: ClusterPlan) -> str:
    return ", ".join(current.name(seat.node) for seat in plan.seats)


def _wait(current: Generation) -> Wait:
    """Return what the next bootstrap decision is waiting for."""
    plan, poll = current.plan, current.proposer.poll
    if current.log.void is not None:
        return Wait(
            f"{current.quorum} votes to cancel two conflicting bootstrap plans: once k3s has "
            "stopped in both, the machines agree on a new one"
        )
    if plan is not None and current.memory.started:
        return _wait_for_done(current, plan)
    if plan is not None:
        text = f"{current.name(plan.initialiser)} to get {current.quorum} votes to start k3s"
        return Wait(text, _others(current, [plan.initialiser]))
    if poll is not None and current.nomination.has_quorum:
        answered = current.names(poll.answered)
        phase = "promises" if poll.preparing else "votes"
        count = len(poll.answered)
        return Wait(f"{count} of {current.quorum} {phase} for the plan proposed here ({answered})")
    return _wait_for_voters(current)


def _wait_for_done(current: Generation, plan: ClusterPlan) -> Wait:
    first = current.name(plan.initialiser)
    if current.lease is not None:
        lease = current.lease.state
        attempt = f"bootstrap attempt {plan.generation}"
        if lease.gave_up is not None and not lease.released:
            why = f"{first} gave up {attempt}, because {_reason_in_words(lease.gave_up)}"
            return Wait(f"k3s to stop on all servers: {why}")
        if lease.released:
            return Wait(f"{current.quorum} votes to cancel {attempt}: {first} gave it up")
        if lease.mute:
            silence = f"{first} has been unreachable for {ABANDON_AFTER_S:.0f} s"
            return Wait(f"more votes to cancel {attempt}: {silence}")
        if lease.role == "initialiser" and lease.until == 0.0:
            return Wait(
                f"{current.quorum} voters to allow k3s to run ({len(lease.answered)} so far)"
            )
    needed = done_voters_min(len(plan.seats))
    members = _members(current, plan)
    joined = current.evidence.joined
    seen = f"{len(joined)} of {needed} etcd voters seen from this machine"
    absent = [seat.node for seat in plan.seats if seat.node_name not in joined]
    return Wait(f"the control plane ({members}) to come up: {seen}", _others(current, absent))


def _others(current: Generation, nodes: Sequence[NodeId]) -> tuple[NodeId, ...]:
    """Return these nodes without this one: a node does not wait for itself."""
    return tuple(node for node in nodes if node != current.log.me)


def _wait_for_voters(current: Generation) -> Wait:
    here, quorum = current.nomination.connected, current.quorum
    names = current.names(candidate.node for candidate in here)
    seen = f"{len(here)} of {quorum} voting machines found" + (f" ({names})" if names else "")
    if not current.nomination.has_quorum:
        missing = quorum - len(here)
        more = "one more machine" if missing == 1 else f"{missing} more machines"
        more += " with this token must be reachable"
        hint = _single_server_hint(current) or _worker_vote_hint(current)
        return Wait(f"{seen}: {more}{_non_voters_note(current.voter.candidates)}{hint}")
    plan = current.nomination.plan
    if isinstance(plan, Wait):
        return plan
    if current.memory.has_voted:
        return Wait(f"the bootstrap vote to finish (reachable: {names})")
    first = current.name(plan.initialiser)
    if current.log.bounds.is_open:
        last = f"{OPEN_SETTLE_S:.0f} s in which no new machine appears"
        return Wait(f"{seen}: {last}, then {first} to propose a bootstrap plan")
    if len(here) < (most := current.log.bounds.nodes_max):
        return Wait(f"{seen}: a few more seconds, in case all {most} machines appear")
    return Wait(f"{seen}: {first} to propose a bootstrap plan")


def _single_server_hint(current: Generation) -> str:
    """Return advice on starting a single-server cluster without a second voter, or ""."""
    voters = [c for c in current.voter.candidates if is_willing(c)]
    if not current.log.bounds.is_open or current.log.bounds.control_plane > 1 or len(voters) != 1:
        return ""
    return (
        f". If {voters[0].shown} should be the only server, set `p2p.meshd.nodes_max: 1` in the "
        "configuration of each machine, and restart meshd on each"
    )


def _worker_vote_hint(current: Generation) -> str:
    """Return advice on letting known workers vote, if only votes are missing for the quorum.

    meshd cannot count workers by itself, because the token's machine limit does not cover them.
    """
    known = sorted(current.voter.candidates, key=lambda c: c.shown)
    voters = [c for c in known if is_willing(c)]
    workers = [c.shown for c in known if c.may_vote and c.wish == "worker"]
    missing = current.quorum - len(voters)
    if len(voters) < current.log.bounds.control_plane or not 0 < missing <= len(workers):
        return ""
    masters = [c.shown for c in voters if c.wish == "control-plane"]
    first = f"; servers are still chosen from {', '.join(masters)} first" if masters else ""
    return (
        f". If you will add no more machines, remove `p2p.role` from the configuration of "
        f"{' and '.join(workers[:missing])}, and restart meshd there{first}"
    )


def _non_voters_note(candidates: Sequence[Candidate]) -> str:
    """Return a clause that lists the known machines that do not vote, with the reasons."""
    idle = [
        f"{c.shown} does not vote: its requested role is {c.wish}"
        if c.wish not in SERVER_WISHES
        else f"{c.shown} is not allowed to vote"
        for c in sorted(candidates, key=lambda c: c.shown)
        if not is_willing(c)
    ]
    return f" ({'; '.join(idle)})" if idle else ""
