"""Which machines vote, and whether this one does.

The safety argument needs fewer than 2 x quorum identities that ever vote, and that each voter keeps
its memory until DONE (docs/explanation/genesis.md). These rules notice when either no longer holds.
Each can only take a vote away, so a wrong view costs time, never safety. The exception is an
operator's exclusion: machines that it leaves out no longer count as too many.

A machine whose disk was erased comes back under a new identity, and must not vote again. Its
hardware numbers give it away, but makers and templates give one number to many machines. So an
identity that says it has heard of another (`Candidate.met`) is not what that one was before; and of
two that had a connection (`Candidate.beside`) neither was the other. What was said once stays true,
wherever and whenever it is read.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import islice

from ledger import Instant, NodeId
from roles.paxos.log import DecisionLog
from roles.paxos.messages import VOTES_MAX, Abandon, Accept, Prepare, Void, decode_value
from roles.plan import SERVER_WISHES, Bounds, Candidate, VoteLimits, in_words
from roles.ranking import largest_settings_group
from roles.readiness import K3sReading
from roles.state import Finding

NAMED_MAX = 3
"""How many possible former identities of a machine are looked for: one is enough to doubt it."""

CROWD = 32
"""If more machines share one number, their order of arrival is ignored: they may be forged."""

NO_ORDER: Mapping[NodeId, int] = {}


def forerunners(
    willing: Sequence[Candidate], *, me: NodeId, here_since: Mapping[NodeId, int] = NO_ORDER
) -> dict[NodeId, list[Candidate]]:
    """Return for each node the other identities under which its machine may have voted before.

    `here_since` numbers the nodes in the order in which they first appeared here. A machine that
    was here before a newcomer is not doubted because of it: it names the newcomer only a moment
    later. One that was never here may have been any other. This node is strict with itself: only
    what others say counts.
    """
    found: defaultdict[NodeId, dict[NodeId, Candidate]] = defaultdict(dict)
    for group in _by_mark(willing):
        order = here_since if len(group) <= CROWD else NO_ORDER
        for one in group:
            since = order.get(one.node, 0)
            before = (
                other
                for other in group
                if other is not one and one.node not in other.met and other.node not in one.beside
                if one.node == me or order.get(other.node, 0) <= since
            )
            for other in islice(before, NAMED_MAX):
                found[one.node][other.node] = other
    return {node: list(before.values()) for node, before in found.items()}


def machines(willing: Sequence[Candidate], doubted: Collection[NodeId]) -> list[Candidate]:
    """Return one identity for each machine: of those that may be one, those that nobody doubts."""
    return [
        one
        for group in _components(willing)
        for one in [c for c in group if c.node not in doubted] or group[:1]
    ]


def lookalikes(one: Candidate, willing: Sequence[Candidate]) -> list[Candidate]:
    """Return the machines that have a hardware number of `one`, and are certainly others."""
    return [
        other
        for other in willing
        if not set(one.fingerprint).isdisjoint(other.fingerprint)
        if other is not one and not one.may_be_now(other) and not other.may_be_now(one)
    ]


def _by_mark(willing: Sequence[Candidate]) -> list[list[Candidate]]:
    """Return the groups of identities that share a number, each sorted by id."""
    groups: defaultdict[str, list[Candidate]] = defaultdict(list)
    for candidate in sorted(willing, key=lambda c: c.node):
        for mark in dict.fromkeys(candidate.fingerprint):
            groups[mark].append(candidate)
    return [group for group in groups.values() if len(group) > 1]


def _components(willing: Sequence[Candidate]) -> list[list[Candidate]]:
    """Group identities that a chain of shared numbers joins."""
    group_of: dict[str, list[Candidate]] = {}  # By number.
    groups: dict[int, list[Candidate]] = {}
    for candidate in sorted(willing, key=lambda c: c.node):
        group = [candidate]
        for mark in candidate.fingerprint:
            other = group_of.get(mark)
            if other is not None and other is not group:
                groups.pop(id(other), None)
                group[:0] = other
                group_of.update({m: group for c in other for m in c.fingerprint})
            group_of[mark] = group
        groups[id(group)] = group
    return list(groups.values())


BY_OPERATOR = "an operator excluded it on this machine"


@dataclass(frozen=True, slots=True)
class Electorate:
    """The voters one node recognises, itself included if it votes."""

    voters: tuple[NodeId, ...]  # Sorted; known, present or not.
    excluded: Mapping[NodeId, str]  # Known and willing, but not counted; and why.
    halt: Finding | None  # Why this node itself must not vote.
    quorum: int  # How many votes decide; in an open network as far as this node knows.
    wiped: tuple[NodeId, ...] = ()  # Not here, while their machines are, under other identities.


def electorate(
    candidates: Sequence[Candidate],
    *,
    me: NodeId,
    bounds: Bounds,
    has_voted: bool,
    present: Collection[NodeId],
    proven_faulty: Collection[NodeId] = (),
    settings_matter: bool = True,
    quorum_known: int = 0,
    here_since: Mapping[NodeId, int] = NO_ORDER,
) -> Electorate:
    """Return which machines vote, as far as this node can tell.

    `candidates` are all machines ever known; only those `present` count for the majority's
    settings. Settings stop mattering once CLAIM is decided: the plan has them then. `proven_faulty`
    signed two values for one ballot. `quorum_known` is the largest quorum that this node ever knew
    of in an open network. `forerunners` explains `here_since`.
    """
    everyone = sorted((c for c in candidates if is_willing(c)), key=lambda c: c.node)
    left_out = next((c.excludes for c in candidates if c.node == me), frozenset()) - {me}
    willing = [c for c in everyone if c.node not in left_out]
    before = forerunners(willing, me=me, here_since=here_since)
    here = [c for c in willing if c.node == me or c.node in present]
    same = _under(bounds, here)
    settings = largest_settings_group(same) if settings_matter else None
    usual = next((c for c in same if c.settings_hash == settings), None)
    forgotten = () if has_voted else before.get(me, ())
    found, known = (machines(_under(bounds, some), before) for some in (willing, everyone))
    quorum = bounds.quorum
    if bounds.is_open:  # A majority of all machines known.
        quorum = max(quorum, quorum_known, len(known) // 2 + 1)
    halts = (
        _equivocated(me, proven_faulty),
        _too_large(quorum),
        _outnumbered(willing, bounds),
        _too_many(found, bounds),
        None if _too_many(known, bounds) is None else _at_odds(everyone, willing, me),
        _lost_memory(me, willing, [c for c in forgotten if c.node not in present]),
        _odd_settings(me, same, usual),
    )
    halt = next((halt for halt in halts if halt is not None), None)
    reasons = {
        c.node: _exclusion(c, before.get(c.node), bounds=bounds, faulty=proven_faulty, usual=usual)
        for c in willing
        if c.node != me
    }
    if any(c.node == me for c in willing):
        # This node knows for itself whether it remembers its votes.
        reasons[me] = halt.text if halt is not None else _unnoticed(forgotten)
    reasons |= {c.node: BY_OPERATOR for c in everyone if c.node in left_out}
    return Electorate(
        voters=tuple(node for node, reason in sorted(reasons.items()) if reason is None),
        excluded={node: why for node, why in sorted(reasons.items()) if why is not None},
        halt=halt,
        wiped=tuple(
            c.node
            for c in willing
            if c not in here and any(c in before.get(other.node, ()) for other in here)
        ),
        quorum=quorum,
    )


def _under(bounds: Bounds, some: Sequence[Candidate]) -> list[Candidate]:
    return [c for c in some if c.bounds.limits == bounds.limits]


def is_willing(candidate: Candidate) -> bool:
    """Whether its token and its wish let this machine vote."""
    return candidate.may_vote and candidate.wish in SERVER_WISHES


def _exclusion(
    candidate: Candidate,
    before: Sequence[Candidate] | None,
    *,
    bounds: Bounds,
    faulty: Collection[NodeId],
    usual: Candidate | None,
) -> str | None:
    """Return why this node does not count the candidate's votes, or None."""
    if candidate.node in faulty:
        return "it signed two values for one ballot"
    if candidate.bounds.limits != bounds.limits:
        theirs, ours = in_words(candidate.bounds.limits), in_words(bounds.limits)
        return f"it is set up for {theirs}, not {ours}"
    if before:
        return f"it may be {_or(before)} with an empty disk: its hardware has the same number"
    if usual is not None and candidate.settings_hash != usual.settings_hash:
        return f"its settings differ from those of most machines: {_difference(candidate, usual)}"
    return None


def _equivocated(me: NodeId, faulty: Collection[NodeId]) -> Finding | None:
    if me not in faulty:
        return None
    return Finding(
        code="MESH-4006",
        text="this node's identity signed two values for one ballot: its key is in use twice",
    )


def _too_large(quorum: int) -> Finding | None:
    if quorum <= VOTES_MAX:
        return None
    return Finding(
        code="MESH-4008",
        text=f"a decision of {quorum} voters does not fit into a ledger entry",
    )


def _outnumbered(willing: Sequence[Candidate], bounds: Bounds) -> Finding | None:
    """Of several groups with different bounds only one that is larger than every other goes on."""
    groups: dict[tuple[int, int, int], list[Candidate]] = {}
    for candidate in willing:
        groups.setdefault(candidate.bounds.limits, []).append(candidate)
    ours = len(groups.pop(bounds.limits, []))
    rivals = [group for _, group in sorted(groups.items()) if len(group) >= max(ours, 1)]
    if not rivals:
        return None
    others = [candidate.shown for candidate in rivals[0]]
    return Finding(
        code="MESH-4002",
        text=f"this node is set up for {in_words(bounds.limits)}; {', '.join(others)} for "
        f"{in_words(rivals[0][0].bounds.limits)}: they never vote together",
    )


def _too_many(found: Sequence[Candidate], bounds: Bounds) -> Finding | None:
    if bounds.is_open or len(found) < 2 * bounds.quorum:
        return None
    names = ", ".join(sorted(one.shown for one in found))
    return Finding(
        code="MESH-4001",
        text=f"{len(found)} machines may vote ({names}), and a quorum of {bounds.quorum} is "
        f"safe among {2 * bounds.quorum - 1} at most",
        fix="make a token for more machines, `meshd token new --control-plane "
        f"{bounds.control_plane} --nodes {len(found)}`, or give the additional ones a join token "
        "or p2p.role: worker. If some are not yours, take them out of the count: `meshd bootstrap "
        f"exclude`, on {bounds.quorum} of your machines",
    )


def _at_odds(
    everyone: Sequence[Candidate], counted: Sequence[Candidate], me: NodeId
) -> Finding | None:
    """Stop the vote if operators made room for it in different ways: two groups could decide.

    A machine that is counted here, and does not count this one, may vote with others that are not.
    """
    against = [c.shown for c in counted if me in c.excludes]
    if len(counted) == len(everyone) or not against:
        return None
    names = ", ".join(against)
    return Finding(
        code="MESH-4001",
        text=f"operators excluded different machines: {names} without this one, "
        "this one without others. Two groups could each start a cluster",
        fix="exclude the same ones everywhere: `meshd bootstrap status` on each machine says which "
        "it does not count, and `meshd bootstrap exclude --undo` counts them again. If "
        f"{names} is not yours, exclude it as well",
    )


def _lost_memory(
    me: NodeId, willing: Sequence[Candidate], before: Sequence[Candidate]
) -> Finding | None:
    """Stop a machine that may have voted under another identity, which is not here."""
    if not before:
        return None
    names = _or(before)
    mine = next(c for c in willing if c.node == me)
    others = sorted(c.shown for c in lookalikes(mine, willing))
    if not others:
        return Finding(
            code="MESH-4004",
            text=f"this machine was known before as {names}, and may have voted; it no longer "
            "knows how",
        )
    nodes = " ".join(sorted(c.shown for c in before))
    return Finding(
        code="MESH-4004",
        text=f"this machine may be {names} with an empty disk, and {names} may have voted. Its "
        f"hardware cannot tell: {' and '.join(others)} {'have' if others[1:] else 'has'} the same "
        "number",
        fix=f"if {names} is another machine, switch it on: both vote as soon as they have heard of "
        f"each other. If it will never run again: `meshd bootstrap exclude --disks-kept {nodes}` "
        "on each machine that votes. If it is this machine, put its old disk back; or, if no "
        "machine says that the cluster has formed, give all machines a new token",
    )


def _unnoticed(before: Sequence[Candidate]) -> str | None:
    """Say why this node does not vote yet beside machines with its hardware number."""
    if not before:
        return None
    return f"{_or(before)} has the same hardware number, and has not heard of this machine yet"


def _or(some: Sequence[Candidate]) -> str:
    return " or ".join(sorted(c.shown for c in some))


def _odd_settings(me: NodeId, same: Sequence[Candidate], usual: Candidate | None) -> Finding | None:
    myself = next((c for c in same if c.node == me), None)
    if myself is None or usual is None or myself.settings_hash == usual.settings_hash:
        return None
    agree = ", ".join(sorted(c.shown for c in same if c.settings_hash == usual.settings_hash))
    return Finding(
        code="MESH-4003",
        text=f"this node's settings differ from those of {agree}: {_difference(myself, usual)}",
    )


def _difference(one: Candidate, other: Candidate) -> str:
    """Return what `one` has and `other` has not: "cluster-cidr (10.44.0.0/16, not the default)".

    A node publishes what it sets other than usual; one of an older version publishes the hash only.
    """
    ours, theirs = dict(one.settings), dict(other.settings)
    keys = sorted(key for key in ours.keys() | theirs.keys() if ours.get(key) != theirs.get(key))
    if not keys:
        return f"hash {one.settings_hash[:8]}, not {other.settings_hash[:8]}"
    return ", ".join(
        f"{key} ({ours.get(key, 'the default')}, not {theirs.get(key, 'the default')})"
        for key in keys
    )


REMEMBERED_MAX = 4096
"""More nodes than a ledger holds: an attacker with ever new keys uses up no memory."""


class Voter:
    """This node as a voter: which nodes it hears and counts, and whether it votes itself."""

    def __init__(self, log: DecisionLog, *, may_vote: bool, now: Instant) -> None:
        self._log, self._journal, self._bounds, self._me = log, log.journal, log.bounds, log.me
        self.may_vote = may_vote
        self.life_began = now
        self.reading = K3sReading()
        self.electorate = Electorate(voters=(), excluded={}, halt=None, quorum=log.bounds.quorum)
        self.candidates: tuple[Candidate, ...] = ()
        self.shown: dict[NodeId, str] = {}  # What people call the candidates.
        self.present: frozenset[NodeId] = frozenset()
        self._left_at: dict[NodeId, Instant] = {}  # When each absent node was last heard.
        self._looks = 0
        self._here_since: dict[NodeId, int] = {}  # The first look at which each was here.
        self._said: dict[NodeId, Candidate] = {}  # With all that each ever named.

    def look(
        self, candidates: Sequence[Candidate], present: frozenset[NodeId], now: Instant
    ) -> bool:
        """Take which machines are known and which are here; return whether that is news."""
        view = tuple(self._as_ever(c) for c in sorted(candidates, key=lambda c: c.node)), present
        if view == (self.candidates, self.present):
            return False
        left = self.present - present
        self.candidates, self.present = view
        for node in sorted(left):
            self.heard(node, now)
        self.shown = {candidate.node: candidate.shown for candidate in self.candidates}
        self._looks += 1
        kept = present | (self._here_since.keys() & self.shown.keys())
        self._here_since = {node: self._here_since.get(node, self._looks) for node in kept}
        return True

    def heard(self, node: NodeId, now: Instant) -> None:
        """Note a sign of life from a node; one that is present needs none."""
        if node in self.present:
            return
        self._left_at.pop(node, None)
        self._left_at[node] = now  # The newest comes last.
        if len(self._left_at) > REMEMBERED_MAX:
            del self._left_at[next(iter(self._left_at))]

    def silent_since(self, node: NodeId) -> Instant | None:
        """Return when a node was last heard, at the earliest `life_began`; None if it is here."""
        return None if node in self.present else self._left_at.get(node, self.life_began)

    def _as_ever(self, candidate: Candidate) -> Candidate:
        """Return a candidate with all that it ever named, as long as this node lives.

        A restarted daemon names most of them only a moment later.
        """
        before = self._said.get(candidate.node)
        if before is not None:
            met, beside = before.met | candidate.met, before.beside | candidate.beside
            candidate = replace(candidate, met=met, beside=beside)
        if candidate.met:
            self._said[candidate.node] = candidate
        return candidate

    def name(self, node: NodeId) -> str:
        """Return what people call a node; of an unknown one the end of its id."""
        return self.shown.get(node) or node[-8:]

    def names(self, nodes: Iterable[NodeId]) -> str:
        """Return several names, sorted, with commas."""
        return ", ".join(sorted(self.name(node) for node in nodes))

    def recount(self) -> None:
        """Work out again which machines vote, this one included."""
        self.electorate = electorate(
            self.candidates,
            me=self._me,
            bounds=self._bounds,
            has_voted=self._journal.has_voted,
            present=self.present,
            proven_faulty=frozenset(self._journal.proofs),
            settings_matter="claim" not in self._log.memory.decided,
            quorum_known=self._journal.quorum,
            here_since=self._here_since,
        )
        mine = next((c for c in self.candidates if c.node == self._me), None)
        self._log.left_out = mine.excludes if mine is not None else frozenset()
        if self._bounds.is_open:
            self._journal.quorum = self.electorate.quorum  # Once counted, always counted.

    def learns(self, quorum: int, voter: NodeId) -> bool:
        """Take the quorum that a voter signed as this node's own, if it is larger.

        It knows voters that this node will hear of later; until then they are counted all the same.
        """
        if quorum > self.electorate.quorum and voter in self.electorate.voters:
            self._journal.quorum = quorum
            return True
        return False

    @property
    def limits(self) -> VoteLimits:
        """What this node signs of its own; a ballot with a higher quorum gets its vote, too."""
        return self._bounds.signed_with(self.electorate.quorum)

    @property
    def takes_part(self) -> bool:
        """Whether this node votes at all."""
        journal = self._journal
        sound = journal.gap is None and journal.limits | journal.followed <= {self._bounds.limits}
        counted = self.electorate.halt is None and self._me in self.electorate.voters
        return self.may_vote and sound and counted

    @property
    def mute(self) -> bool:
        """Whether this node voted to abandon in a slot that is not decided otherwise (R6)."""
        memory = self._log.memory
        return any(
            slot not in memory.decided
            and isinstance(decode_value(vote.value, slot, memory.generation), Abandon | Void)
            for slot, vote in memory.accepted.items()
            if slot != "claim"
        )

    @property
    def stopped(self) -> bool:
        """Whether k3s of the current plan is down here and stays so, as the shell says."""
        plan = self._log.plan
        return plan is not None and plan.cluster_id in self.reading.stopped

    def may_skip(self, ask: Prepare | Accept, value: bytes) -> bool:
        """Whether STARTED's slot may still be open: the end of all plans needs no STARTED."""
        if ask.slot != "done" or self._log.void is None:
            return False
        asked = isinstance(ask, Accept)
        return not asked or isinstance(decode_value(value, "done", ask.generation), Void)
