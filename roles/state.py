"""The outputs of the cluster bootstrap state machine: its status, and its closed set of effects."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal

import msgspec
from msgspec.structs import force_setattr

from ledger import Instant, NodeId, Reject
from roles.plan import ClusterPlan

LONG_AGO, NEVER = Instant(-math.inf), Instant(math.inf)

NO_LEASE = Instant(0.0)
"""The lease expiry that stands for no bootstrap lease: k3s may not run at all."""

Slot = Literal["claim", "started", "done"]

SLOTS: tuple[Slot, ...] = ("claim", "started", "done")

GenesisPhase = Literal[
    "discovering",
    "voting",
    "claimed",
    "started",
    "formed",
    "halted-too-many-voters",
    "halted-settings-mismatch",
    "halted-equivocation",
    "halted-lost-memory",
]


HALTS: dict[str, GenesisPhase] = {
    "MESH-4001": "halted-too-many-voters",
    "MESH-4002": "halted-settings-mismatch",
    "MESH-4003": "halted-settings-mismatch",
    "MESH-4004": "halted-lost-memory",
    "MESH-4005": "halted-lost-memory",
    "MESH-4006": "halted-equivocation",
    "MESH-4008": "halted-settings-mismatch",
}
"""The phase of a node that has stopped voting, by the error code of the reason."""


class Finding(msgspec.Struct, frozen=True, kw_only=True):
    """A detected problem, with its stable error code.

    The advice comes from the error catalogue, unless `fix` is more specific. `text` names a cause
    only if a probe has shown it. `observed` is the evidence: each line names its source and quotes
    it, such as "kubelet on n2: cni plugin not initialized".
    """

    code: str
    severity: Literal["warning", "error"] = "error"
    text: str = msgspec.field(name="message")  # The field's name in the public JSON.
    fix: str = ""
    nodes: tuple[NodeId, ...] = ()  # The affected machines; empty: this node, or all.
    observed: tuple[str, ...] = ()

    @property
    def message(self) -> str:
        """Deprecated: use `text`."""
        return self.text


@dataclass(frozen=True, slots=True)
class Wait:
    """The condition that blocks the next step.

    Args:
        text: completes "waits for"; it is worded where the wait is found, and nowhere else.
        on: the machines that could end the wait, if known.
        fails: the wait will not end by itself.
        until: when it ends by itself, if nothing changes.
        then: what happens next, as a sentence without a full stop.
        fix: what the operator can do to end it, if known.
    """

    text: str
    on: tuple[NodeId, ...] = ()
    fails: bool = False
    until: Instant | None = None
    then: str = ""
    fix: str = ""


class SlotState(msgspec.Struct, frozen=True, kw_only=True):
    """The status of one slot of the decision log, for `explain genesis`."""

    slot: Slot
    decided: bool
    ballot: tuple[int, NodeId] | None  # Of the decision, else the highest this node promised.
    signers: tuple[NodeId, ...]  # Voters that signed the decision, or have voted so far.
    proposer: NodeId | None
    value: str | None = None  # The decided value, as text.
    voted: tuple[int, NodeId] | None = None  # The last ballot in which this node voted.
    voted_for: str | None = None  # The value that it voted for, as text.
    promises: tuple[NodeId, ...] = ()  # Voters that promised the ballot that this node leads.
    abandons: bool = False  # The decision abandons the generation.


class PastGeneration(msgspec.Struct, frozen=True, kw_only=True):
    """An abandoned bootstrap attempt; its votes are kept as evidence."""

    number: int
    cluster_id: str | None  # None if its CLAIM is not known here.
    initialiser: NodeId | None
    reason: str | None  # None if it is known only that a later generation began.
    failed: tuple[NodeId, ...]  # They rank last from then on, as does the initialiser.
    slots: tuple[SlotState, ...]


class LeaseState(msgspec.Struct, frozen=True, kw_only=True):
    """The status of the bootstrap lease on this node.

    Args:
        role: this node's role in the lease.
        until: on the initialiser and on members, when k3s must be down; 0 without a lease.
        answered: on the initialiser, the voters that renewed it, and when they were asked.
        last_answer: on a voter, when it last renewed the lease, or when the daemon started.
        mute: whether this node voted to abandon, and therefore no longer renews the lease.
        gave_up: on the initialiser, why it gave up the generation.
        released: whether the initialiser announced that the plan's k3s is down everywhere.
        down: on an initialiser that gave up, the members that reported their k3s down.
    """

    role: Literal["initialiser", "member", "voter"]
    until: Instant
    answered: tuple[tuple[NodeId, Instant], ...]
    last_answer: Instant
    mute: bool
    gave_up: str | None
    released: bool
    down: tuple[NodeId, ...]


_NOT_GIVEN = Wait("")


class _DeprecatedFields(msgspec.Struct, frozen=True, kw_only=True):
    """The deprecated names of two `GenesisState` fields. Old and new names both work."""

    waiting_for: str | None = None
    votes: int = 0

    def __post_init__(self) -> None:
        assert isinstance(self, GenesisState)
        if self.wait is _NOT_GIVEN:
            force_setattr(self, "wait", Wait(self.waiting_for) if self.waiting_for else None)
        if self.signatures < 0:
            force_setattr(self, "signatures", self.votes)
        force_setattr(self, "waiting_for", self.wait.text if self.wait is not None else None)
        force_setattr(self, "votes", self.signatures)


class GenesisState(_DeprecatedFields, frozen=True, kw_only=True):
    """The status of cluster bootstrap, as this node knows it.

    Until `phase` is `formed` the cluster is provisional. `may_initialise` is the only permission to
    run `cluster-init`: STARTED names this node, and its intent is on disk. For a leased plan,
    `lease_until` must allow it too.
    """

    phase: GenesisPhase
    generation: int
    plan: ClusterPlan | None
    started: bool = False  # STARTED is decided in this generation.
    formed: bool = False  # DONE is decided.
    may_initialise: bool
    lease_until: Instant | None = None  # Of k3s on this node; None: no limit; 0: no lease yet.
    stop: bool = False  # k3s of this plan must be down on this node.
    wait: Wait | None = _NOT_GIVEN  # None once formed.
    signatures: int = -1  # How many voters signed the newest decision.
    kube_system_uid: str | None  # DONE's evidence, once formed.
    first_voters: tuple[str, ...] = ()  # The Node names of etcd's voters, according to DONE.
    root: bytes = b""  # Identifies the cluster once formed; also used in tokens.
    slots: tuple[SlotState, ...]
    voters: tuple[NodeId, ...] = ()  # The counted voters, connected or not; sorted.
    quorum: int = 0  # Votes needed for a decision; grows in an open network.
    lease: LeaseState | None = None
    history: tuple[PastGeneration, ...] = ()
    spent: frozenset[str] = frozenset()  # CA hashes of abandoned plans: secrets not to be used.
    rivals: tuple[ClusterPlan, ...] = ()  # Plans of other clusters made with the same token.
    excluded: Mapping[NodeId, str]  # Would-be voters that are not counted, and why.
    problems: tuple[Finding, ...]

    @property
    def abandoned(self) -> tuple[str, ...]:
        """The known cluster ids of all earlier generations, which must have been abandoned."""
        return tuple(one.cluster_id for one in self.history if one.cluster_id is not None)


# Effects, performed in order.


@dataclass(frozen=True, slots=True)
class KeepVotes:
    """Effect: persist these journal rows before any later effect, replacing rows by key."""

    rows: tuple[tuple[str, bytes], ...]


@dataclass(frozen=True, slots=True)
class SendTo:
    """Effect: send a bootstrap protocol frame to a voter, best effort."""

    node: NodeId
    frame: bytes


@dataclass(frozen=True, slots=True)
class PublishDecision:
    """Effect: write a self-certifying record to the ledger under `genesis/<generation>/<slot>`."""

    key: str
    value: bytes


Effect = KeepVotes | SendTo | PublishDecision | Reject
