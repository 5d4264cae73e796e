"""`meshd explain genesis`: progress of the bootstrap vote, with proposers and missing votes.

Everything is read from `GenesisState`, so a new slot or generation needs no change here. Until the
cluster has formed, it also shows how long the lease lets k3s run and which machines renew it.
"""

from __future__ import annotations

from collections.abc import Iterator

from ledger import NodeId
from meshd.errors import remedy
from meshd.explain.evidence import entries, listed, names, own_entry, problem_cause, record_of
from meshd.explain.model import Cause, Explanation, Given, Subject
from meshd.explain.role import SIZE_KEYS
from meshd.node import Node, reset_text
from meshd.status.headline import bootstrap_progress
from roles import SERVER_WISHES, GenesisState, LeaseState, SlotState
from roles.lease import ABANDON_AFTER_S

_MEANINGS = {
    "claim": "which machines become servers, and which starts first",
    "started": "the first server may start k3s, once",
    "done": "etcd has enough voting members: the cluster has formed",
}


def explain_genesis(node: Node, given: Given, whose: NodeId) -> Explanation:
    """Explain the progress of cluster bootstrap and, for another node, that node's part in it."""
    state = node.genesis.state
    causes = [
        _quorum_rule(node, given),
        _voters(node, state),
        *_excluded_voters(node, state),
        *_non_voters(node),
        *map(problem_cause, state.problems),
        *_abandoned_attempts(node, state),
        *_unknown_attempts(node, state),
    ]
    waits: str | None = None  # The first undecided slot; later slots wait for it.
    for slot in state.slots:
        causes.append(
            _decided(node, state, slot) if slot.decided else _undecided(node, slot, waits)
        )
        waits = waits or (None if slot.decided else slot.slot.upper())
    causes += lease_causes(node, state, given.now)
    causes += _resets(node)
    if whose != node.me:
        causes.append(_part_of(node, state, whose))
    return Explanation(
        topic="genesis",
        node=Subject(id=whose, name=node.directory.name(whose)),
        answer=_answer(node, state),
        causes=tuple(causes),
        waiting_for=state.wait.text if state.wait is not None else None,
        would_change_if=_would_change_if(node, state),
        final="a cluster is bootstrapped only once" if state.phase == "formed" else None,
        actions=tuple(map(remedy, state.problems)) if state.phase.startswith("halted") else (),
    )


def _answer(node: Node, state: GenesisState) -> str:
    plan = state.plan
    first = node.directory.name(plan.initialiser) if plan is not None else "nobody"
    words = "this machine does not vote"
    if state.phase == "formed":
        words = f"the cluster has formed, started by {first}"
    elif (how_far := bootstrap_progress(state.phase, first)) is not None:
        words = f"the cluster has not formed: {how_far}"
    return f"{words} (attempt {state.generation})" if state.generation > 1 else words


def _quorum_rule(node: Node, given: Given) -> Cause:
    bounds, quorum = node.bounds, node.genesis.state.quorum
    why = f"at most {bounds.nodes_max} machines may vote, so any two decisions share a voter"
    if bounds.is_open:
        why = (
            "that is a majority of the voters known here; the token does not limit their number "
            "(open)"
        )
    return Cause(
        subject="rule",
        text=f"{quorum} votes decide each step; {why}",
        settings=given.stated(*SIZE_KEYS),
    )


def _voters(node: Node, state: GenesisState) -> Cause:
    present = node.directory.present()
    here = names(node, (voter for voter in state.voters if voter in present))
    away = names(node, (voter for voter in state.voters if voter not in present))
    text = f"{len(here)} are reachable ({listed(here)})"
    text += f"; unreachable: {listed(away)}" if away else ""
    enough = len(here) >= state.quorum
    return Cause(subject="voters", text=text, fulfilled=None if state.phase == "formed" else enough)


def _excluded_voters(node: Node, state: GenesisState) -> list[Cause]:
    return [
        Cause(
            subject="excluded",
            text=f"{node.directory.name(one)} is not counted: {reason}",
            entries=own_entry(node, one, "facts"),
        )
        for one, reason in sorted(
            state.excluded.items(), key=lambda item: node.directory.name(item[0])
        )
        if one != node.me or not state.problems  # Otherwise it is listed as a problem.
    ]


def _non_voters(node: Node) -> Iterator[Cause]:
    """Yield the machines whose role, token or disk makes them non-voters, with the evidence."""
    for known in node.directory:
        facts = known.facts
        if facts is None:
            continue
        if facts.role_wish not in SERVER_WISHES:
            why = f"its p2p.role is {facts.role_wish}"
        elif not facts.may_vote:
            why = "it has a join-only token, or its disk would not survive a power cut"
        else:
            continue
        text = f"{known.name} does not vote: {why}"
        entries_ = own_entry(node, known.node, "facts")
        yield Cause(subject="no voter", text=text, entries=entries_)


def _abandoned_attempts(node: Node, state: GenesisState) -> Iterator[Cause]:
    """Yield the earlier bootstrap attempts, and why each was abandoned."""
    for before in state.history:
        first = before.initialiser
        whose = f" of {node.directory.name(first)}" if first is not None else ""
        why = before.reason or "a later attempt began"
        decided = [slot for slot in before.slots if slot.decided]
        signed = {signer for slot in decided for signer in slot.signers}
        last = listed(names(node, before.failed))
        blamed = f"; {last} ranks last from then on" if before.failed else ""
        by = f"; signed by {listed(names(node, signed))}" if signed else ""
        keys = [f"genesis/{before.number}/{slot.slot}" for slot in decided]
        text = f"attempt {before.number}{whose} was abandoned: {why}{blamed}{by}"
        held = tuple(entry for key in keys for entry in entries(node, key))
        yield Cause(subject=f"attempt {before.number}", text=text, entries=held)


def _unknown_attempts(node: Node, state: GenesisState) -> list[Cause]:
    """Return the ledger's decisions from bootstrap attempts missing from this node's history."""
    numbers = (state.generation, *(before.number for before in state.history))
    prefixes = tuple(f"genesis/{number}/" for number in numbers)
    keys = sorted({key for _, key in node.replica.entries if key.startswith("genesis/")})
    return [
        Cause(subject="earlier", text=f"{key} was decided, too", entries=entries(node, key))
        for key in keys
        if not key.startswith(prefixes) and entries(node, key)
    ]


def _decided(node: Node, state: GenesisState, slot: SlotState) -> Cause:
    record, held = record_of(node, slot.slot)
    missing = [voter for voter in state.voters if voter not in slot.signers]
    text = f"decided: {_content(node, state, slot)}"
    if missing:
        text += f"; there were enough votes without {listed(names(node, missing))}"
    return Cause(subject=slot.slot.upper(), text=text, fulfilled=True, entries=held, record=record)


def _content(node: Node, state: GenesisState, slot: SlotState) -> str:
    plan = state.plan
    if slot.value is not None and slot.abandons:
        return slot.value
    if plan is None:
        return _meaning(slot)
    first = node.directory.name(plan.initialiser)
    seats = listed(node.directory.name(seat.node) for seat in plan.seats)
    contents = {
        "claim": f"{first} starts the cluster; servers: {seats}",
        "started": f"{first} may start k3s with cluster-init",
        "done": "the cluster has formed; the UID of kube-system is "
        f"{state.kube_system_uid or 'unknown'}",
    }
    return contents.get(slot.slot, _meaning(slot))


def _resets(node: Node) -> Iterator[Cause]:
    """Yield each etcd membership reset since bootstrap, including conflicting resets."""
    succession = node.standing.succession
    followed = {reset.digest for reset in succession.chain}
    resets = [
        *((reset, True) for reset in succession.chain),
        *((reset, False) for reset in succession.rivals if reset.digest not in followed),
    ]
    for reset, is_followed in resets:
        record = reset.record
        doubt = (
            ""
            if is_followed
            else "; this machine follows neither this reset nor those that conflict with it"
        )
        followed_rival = any(rival in succession.chain for rival in succession.rivals)
        doubt = "; this machine follows another reset" if followed_rival and doubt else doubt
        text = reset_text(node.directory, record) + doubt
        held = entries(node, f"cluster/seats/{record.epoch}")
        yield Cause(
            subject="RESET",
            text=text,
            fulfilled=is_followed,
            entries=tuple(one for one in held if one.author_id == record.survivor),
        )


def _meaning(slot: SlotState) -> str:
    return _MEANINGS.get(slot.slot, "see `meshd manual genesis`")


def _undecided(node: Node, slot: SlotState, waits: str | None) -> Cause:
    how = _ballot(node, slot) if waits is None else f"after {waits}"
    text = f"undecided ({_meaning(slot)}): {how}"
    if slot.voted is not None:
        proposer = node.directory.name(slot.voted[1])
        text += (
            f"; this machine voted in ballot {slot.voted[0]} of {proposer} for: {slot.voted_for}"
        )
    return Cause(subject=slot.slot.upper(), text=text, fulfilled=False)


def _ballot(node: Node, slot: SlotState) -> str:
    """Describe the ballot in progress. Only its proposer knows the vote count."""
    if slot.ballot is None or slot.proposer is None:
        return "no ballot has reached this machine"
    number = f"ballot {slot.ballot[0]}"
    if slot.proposer != node.me:
        first = node.directory.name(slot.proposer)
        return f"this machine promised {number} to {first}, which counts the votes"
    if not slot.signers:
        promised = listed(names(node, slot.promises)) if slot.promises else "none yet"
        return (
            f"this machine proposes with {number} and is collecting promises; promised: {promised}"
        )
    missing = [voter for voter in node.genesis.state.voters if voter not in slot.signers]
    signed, lacking = listed(names(node, slot.signers)), listed(names(node, missing))
    return f"this machine proposes with {number}; signed: {signed}; not yet: {lacking}"


def _part_of(node: Node, state: GenesisState, whose: NodeId) -> Cause:
    name = node.directory.name(whose)
    signed = [slot.slot.upper() for slot in state.slots if whose in slot.signers]
    counted = "is counted as a voter" if whose in state.voters else "is not counted as a voter"
    text = f"{name} {counted}; its signature is in {listed(signed) if signed else 'no record'}"
    return Cause(subject="part", text=text)


def _would_change_if(node: Node, state: GenesisState) -> tuple[str, ...]:
    if state.phase == "formed" or state.phase.startswith("halted"):
        return ()
    if state.plan is not None:
        first = node.directory.name(state.plan.initialiser)
        started = any(slot.slot == "started" and slot.decided for slot in state.slots)
        needed = "k3s starts on the servers" if started else f"{first} proposes"
        return (f"{needed}, and a quorum of voters is reachable: then the next step is decided",)
    missing = state.quorum - len([v for v in state.voters if v in node.directory.present()])
    if missing > 0:
        machines = "one more machine" if missing == 1 else f"{missing} more machines"
        return (f"{machines} with this token and the right to vote can be reached",)
    return ("the best-ranked voter proposes, and a quorum responds",)


def lease_causes(node: Node, state: GenesisState, now: float) -> list[Cause]:
    """Describe this node's part in the bootstrap lease; empty once formed or without a lease."""
    lease, plan = state.lease, state.plan
    if lease is None or plan is None or state.formed:
        return []
    first = node.directory.name(plan.initialiser)
    if lease.role == "initialiser":
        texts = _initialiser_lease(node, lease, now)
    elif lease.role == "member":
        texts = [f"{_time_left(lease, now)}, under the lease of {first}", _vote(lease, now)]
    else:
        texts = [f"{first} needs this machine to renew its lease", _vote(lease, now)]
    return [Cause(subject="lease", text=text) for text in texts]


def _initialiser_lease(node: Node, lease: LeaseState, now: float) -> list[str]:
    if lease.gave_up is not None:
        down = listed(names(node, lease.down)) if lease.down else "none yet"
        progress = (
            "it announced that nothing is running"
            if lease.released
            else f"k3s is stopped so far on: {down}"
        )
        return [f"this machine abandoned this attempt: {lease.gave_up}; {progress}"]
    answers = [
        f"{node.directory.name(voter)} (asked {now - at:.0f} s ago)" for voter, at in lease.answered
    ]
    by = listed(answers) if answers else "none yet"
    return [f"{_time_left(lease, now)}; lease renewed by {by}"]


def _time_left(lease: LeaseState, now: float) -> str:
    left = lease.until - now
    return f"k3s here may run for another {left:.0f} s" if left > 0 else "k3s here may not run now"


def _vote(lease: LeaseState, now: float) -> str:
    if lease.mute:
        return "this machine voted to end this attempt, so it no longer renews the lease"
    return (
        f"this machine last renewed the lease, or started, {now - lease.last_answer:.0f} s ago; "
        f"it may vote to end this attempt {ABANDON_AFTER_S:.0f} s after that "
        "(`meshd manual genesis`)"
    )
