"""Events into and effects out of `meshd.node.Node`: the whole interface of the pure core.

Effects run in order. `Persist` returns only once its content would survive a power cut. If it
fails, no later effect runs and the node is rebuilt from disk, so a vote that is not durable is
never revealed.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Literal

import msgspec

from ledger import Entry, Instant, NodeId, Reject
from meshd.domain.maintenance import MaintenanceRecord
from meshd.domain.records import (
    ChecksRecord,
    CountedVoters,
    Facts,
    K3sRecord,
    KubeletsRecord,
    LinkState,
    PathKind,
    PortsRecord,
)
from meshd.domain.reset import Reset
from roles import ClusterPlan, Finding
from roles.membership.allow_list import AllowList, SealedSecrets
from roles.membership.repair_state import ClusterObservation, RepairAction
from roles.membership.token_limits import Admitted


class Channel(StrEnum):
    """A logical channel to a peer. Frames of different channels never block each other."""

    LEDGER = "ledger"
    GENESIS = "genesis"


# Events.


@dataclass(frozen=True, slots=True)
class Connected:
    """Event: a peer passed the token handshake and accepts frames. Repeats if the path changes."""

    peer: NodeId
    path: PathKind
    relays: tuple[NodeId, ...] = ()  # The relays, in order from this node to the peer.
    lan: bool = False  # This node reached the peer at an address on one of its own LANs.


@dataclass(frozen=True, slots=True)
class Disconnected:
    """Event: the last connection to a peer has closed."""

    peer: NodeId
    reason: str


class Received(msgspec.Struct, frozen=True):
    """Event: an undecoded frame of at most 256 KiB arrived from an authenticated peer."""

    peer: NodeId
    channel: Channel
    frame: bytes


@dataclass(frozen=True, slots=True)
class LinkObserved:
    """Event: a neighbour's heartbeat state changed, or its round-trip time changed bucket."""

    peer: NodeId
    state: LinkState
    rtt_ms: float | None


@dataclass(frozen=True, slots=True)
class ClockObserved:
    """Event: a neighbour's wall clock, as its Unix time in ms when CLOCK_BOOTTIME here was 0."""

    peer: NodeId
    epoch_ms: int


@dataclass(frozen=True, slots=True)
class TimeObserved:
    """Event: the time-server synchronisation state of this machine, and meshd's build time."""

    synchronised: bool
    built_ms: int


@dataclass(frozen=True, slots=True)
class FactsObserved:
    """Event: this node's own `Facts`. Sent at start and on each change, such as a new address."""

    facts: Facts


@dataclass(frozen=True, slots=True)
class PublishRecord:
    """Event: publish this record as the whole value of the ledger key `node/<id>/<name>`."""

    name: Literal[
        "ports", "checks", "excludes", "leaves", "secured", "unreachable", "kubelets", "maintenance"
    ]
    record: (
        PortsRecord
        | ChecksRecord
        | KubeletsRecord
        | MaintenanceRecord
        | CountedVoters
        | tuple[NodeId, ...]
        | bool
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class AdminAccess:
    """The admin kubeconfig that a server can hand out, and the administrators who may get it.

    Args:
        digest: 16-byte digest of the admin kubeconfig on this server's disk.
        admins: (`age1…`, its 32-byte X25519 key) for each of `p2p.meshd.admins`, in order.
    """

    digest: bytes
    admins: tuple[tuple[str, bytes], ...]


class K3sObserved(K3sRecord, frozen=True, kw_only=True):
    """Event: the state read from k3s on this node, never inferred from the desired state.

    Extends the published `K3sRecord` (which `node.publish` completes) with fields that stay local.
    All etcd and API fields refer to `cluster_id`: the cluster that the marker in the k3s data
    directory names, or "" if unknown.

    Args:
        lacks: the furthest stage that a starting k3s has reached, as a sentence, or "" if unknown.
            A hung k3s does not advance, however its error messages vary.
        vip_answers: whether a server of this cluster answers at the VIP; None if not probed here.
        members: node names of all etcd members, including learners and dead members; empty if they
            could not be read.
        awaits: URL of the server that must answer before the local k3s starts and joins it.
        exits: how often the desired cluster's k3s exited in this boot, not counting stops by meshd
            or the lease watchdog.
        lease_until: the lease watchdog's deadline for the desired cluster; None without a watchdog.
        admin: the kubeconfig to seal for administrators; None on a worker or if there is none yet.
        renewed: the number of scheduled k3s restarts since the daemon started, and the last reason.
        stopped: ids of clusters whose requested stop or abandonment is complete. No k3s process or
            container of theirs is left on this node, and neither the supervisor nor systemd starts
            one, unless that cluster forms after all. Never reported early: other nodes rely on it
            to bootstrap the next cluster.
    """

    seat: Literal["initialiser", "server", "worker", "none"] = "none"  # Worker only if observed.
    vip_here: bool = False
    lacks: str = ""
    password_rejected: bool = False  # The servers have another node password for this Node name.
    vip_answers: bool | None = None
    members: tuple[str, ...] = ()
    awaits: str | None = None
    exits: int = 0
    lease_until: Instant | None = None
    admin: AdminAccess | None = None
    renewed: tuple[int, str] = (0, "")
    stopped: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class SecretSealed:
    """Event: a secret was encrypted, as a `Seal` asked, so that only the recipient can read it."""

    recipient: NodeId
    name: str
    value: bytes
    cluster_id: str = ""  # Copied from the `Seal` request.


@dataclass(frozen=True, slots=True)
class HealthObserved:
    """Event: the full set of local health findings, which replaces the previous set."""

    items: tuple[Finding, ...]


@dataclass(frozen=True, slots=True)
class FindingsReceived:
    """Event: an undecoded `FindingsRecord` from a neighbour that cannot write to its ledger."""

    peer: NodeId
    value: bytes


@dataclass(frozen=True, slots=True)
class MembershipReset:
    """Event: etcd's membership was durably reset on this node, so publish the new epoch.

    Repeated until the desired state has that epoch.
    """

    reset: Reset


@dataclass(frozen=True, slots=True)
class RotationStored:
    """Event: a token rotation is stored in the cluster. Carries its allow-list and secrets."""

    records: tuple[tuple[str, bytes], ...]  # (ledger key, value).


@dataclass(frozen=True, slots=True)
class TokenRotated:
    """Event: an authenticated peer reports that this node's token has been rotated."""


@dataclass(frozen=True, slots=True)
class Wakeup:
    """Event: the node's deadline passed without any other event."""


Event = (
    Connected
    | Disconnected
    | Received
    | LinkObserved
    | ClockObserved
    | TimeObserved
    | FactsObserved
    | PublishRecord
    | K3sObserved
    | SecretSealed
    | HealthObserved
    | FindingsReceived
    | MembershipReset
    | RotationStored
    | TokenRotated
    | ClusterObservation
    | Wakeup
)


# Effects.


class Persist(msgspec.Struct, frozen=True, kw_only=True):
    """Effect: store these changes durably, in one transaction, before any later effect runs.

    First all entries of the `forgotten` authors are deleted. Then `entries` and `votes` (row,
    bytes) are written.
    """

    entries: tuple[Entry, ...] = ()
    votes: tuple[tuple[str, bytes], ...] = ()
    forgotten: tuple[NodeId, ...] = ()


class Send(msgspec.Struct, frozen=True):
    """Effect: send a frame, best effort. If the peer is not connected, the mesh dials it."""

    peer: NodeId
    channel: Channel
    frame: bytes


@dataclass(frozen=True, slots=True)
class LearnPeer:
    """Effect: give the mesh all of a peer's multiaddrs (without /p2p) and relay paths."""

    peer: NodeId
    addresses: tuple[str, ...]
    paths: tuple[tuple[NodeId, ...], ...] = ()  # Up to 4 paths of 1 to 3 relays, best first.


@dataclass(frozen=True, slots=True)
class SetAllowList:
    """Effect: admit only the machines on this allow-list, and disconnect all others."""

    allow_list: AllowList | None = None  # None: the token was never rotated.
    copies: tuple[SealedSecrets, ...] = ()  # The allow-list's encrypted secrets received so far.
    given: Admitted = ()  # Members that joined with a limited token.


@dataclass(frozen=True, slots=True, kw_only=True)
class Seal:
    """Effect: encrypt the named secret to the X25519 key of `recipient`.

    `server-token` and `agent-token` go to nodes. `kubeconfig` goes to administrators, identified by
    `age1…` instead of a node id. `token` goes to machines with a limited token, and is sealed by
    the mesh. The result arrives as `SecretSealed`, because the core holds no secrets.
    """

    recipient: NodeId
    sealing_key: bytes
    name: str
    cluster_id: str = ""  # The cluster that the secret belongs to.
    ticket: bytes = b""  # The recipient's ticket, if it has a limited token.


@dataclass(frozen=True, slots=True, kw_only=True)
class Retire:
    """Instruction to retire this node's etcd database, if it predates a membership reset.

    Such a database is never started again. If it is still being served, it is left running and
    reported as `superseded`.

    Args:
        cluster_id: the cluster that the database belongs to.
        epoch: a database marked with a lower epoch is obsolete.
        revision: if `wholly`, the membership revision by which this node had lost its seat. A
            database marked with a lower revision no longer belongs to an etcd member.
        wholly: this node is no longer a server, so all k3s directories go, not just the database.
        now: a server of this epoch answers, so the database may be moved aside. Otherwise it might
            be the last copy.
    """

    cluster_id: str
    epoch: int
    wholly: bool
    now: bool
    revision: int = 0
    address: str | None = None  # The current address of this node's seat, if it has one.


@dataclass(frozen=True, slots=True, kw_only=True)
class AllowedNodes:
    """The Kubernetes Nodes that are allowed in the cluster after a token rotation.

    Args:
        members: Node names of reachable machines that stayed or joined with the new token.
        outside: Node names of machines that neither stayed nor joined with the new token.
        seated: excluded machines that still hold a seat. They never count as servers.
    """

    members: tuple[str, ...]
    outside: tuple[str, ...]
    seated: tuple[NodeId, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class DesiredState:
    """The complete desired state of k3s on this node. A later one replaces an earlier one.

    Until `formed` the cluster is provisional: no VIP, no kubeconfig, no workers, no user manifests.

    Args:
        lease_until: the CLOCK_BOOTTIME of this boot until which this plan's k3s may run. Then the
            lease watchdog kills k3s (SIGKILL, with its descendants and group, within 10 s), even if
            meshd is dead. The deadline never moves back: an earlier value, such as a restarted
            daemon's first (0.0), is ignored. k3s is *started* only while at least 30 s are left.
            None means no limit, as after `formed`.
        stop: kill this plan's k3s at once (SIGKILL) and keep it down, across reboots too, unless
            the cluster forms after all. `K3sObserved.stopped` confirms it.
        abandoned: ids of clusters that a certified decision has ended. A k3s with such a cluster's
            data is killed, with its containers and mounts. Then the directory with its marker is
            moved aside by one rename, never deleted. Each id is reported in `stopped` once nothing
            of that cluster runs. This takes priority over everything else.
        epoch: the number of etcd membership resets that this node follows.
        revision: the number of seat changes since the plan, resets included.
        retire: set once seats have changed. `survivor`: this node did the last reset.
        readdressed: the last epoch whose reset changed a seat's address, or 0. A node that first
            started k3s before that epoch adopts its current address, once.
        rival: another server that is also resetting the membership and has priority. A local reset
            that has changed nothing yet yields to it.
        heard: the other reachable servers, while this node resets the membership. `serving` has
            the names of those whose API answers.
        paused: the reachable servers that stopped k3s for a rollback, each with its `Reset.call`.
        pause: name and `Reset.call` of another server that is rolling the cluster back. The local
            k3s stays down until that ends, even if that server becomes unreachable.
    """

    seat: Literal["initialiser", "server", "worker", "none"]
    plan: ClusterPlan | None
    formed: bool
    join: tuple[str, ...] = ()  # Addresses of other live servers, best first; never the VIP.
    sealed: tuple[tuple[str, bytes], ...] = ()  # (secret name, value sealed to this node).
    lease_until: Instant | None = None
    stop: bool = False
    abandoned: tuple[str, ...] = ()
    remove: tuple[str, ...] = ()  # Nodes to remove with their members, unless Ready.
    hold: str | None = None  # Why k3s must not start now; a running k3s is left alone.
    servers_version: str = ""  # The k3s version that the first server in `join` reports.
    epoch: int = 0
    revision: int = 0
    retire: Retire | None = None
    survivor: bool = False
    readdressed: int = 0
    rival: str | None = None
    reachable: tuple[NodeId, ...] = ()
    serving: tuple[str, ...] = ()
    paused: tuple[tuple[NodeId, str], ...] = ()
    pause: tuple[str, str] | None = None
    overlay: str | None = None  # This node's overlay IP, "" until assigned; None: no overlay.
    restart: bool = False  # This worker may restart its k3s now, if a restart is due.
    settings: str = ""  # Digest of the servers' shared k3s settings; "" while they differ.
    allowed_nodes: AllowedNodes | None = None  # None: the token was never rotated.
    applied: tuple[tuple[str, str], ...] | None = None  # `Facts.applied` of the first in `join`.
    awaits_turn: bool = False  # Another server is being adopted, so this one is not yet.
    has_unadopted: bool = False  # etcd may have members that meshd does not run.
    static_vip: tuple[tuple[str, str], ...] = ()  # (Node, interface) that differ from the plan's.

    @property
    def cluster_id(self) -> str | None:
        """The id of the desired cluster, or None if there is no plan."""
        return None if self.plan is None else self.plan.cluster_id

    @property
    def vip(self) -> str | None:
        """The VIP of the desired cluster, or None."""
        return None if self.plan is None else self.plan.vip

    @property
    def is_alone(self) -> bool:
        """True if the plan or an etcd reset left this as the only server, with none to join."""
        return self.seat != "worker" and self.plan is not None and len(self.plan.seats) == 1

    @property
    def without_lease(self) -> DesiredState:
        """This desired state with the lease deadline zeroed, to compare it across renewals."""
        return self if self.lease_until is None else replace(self, lease_until=Instant(0.0))


@dataclass(frozen=True, slots=True)
class Apply:
    """Effect: reconcile k3s on this node with this desired state."""

    desired: DesiredState


@dataclass(frozen=True, slots=True, kw_only=True)
class Note:
    """Effect: add an entry to the operator's event log, saying what happened and why."""

    kind: str  # snake_case, such as `role_decided`.
    text: str
    nodes: tuple[NodeId, ...] = ()  # The nodes concerned; empty means this node.
    key: str = ""  # Key of the signed ledger entries that record the same fact.


Effect = Persist | Send | Reject | LearnPeer | SetAllowList | Seal | Apply | Note | RepairAction


def durable_first(effects: Iterable[Effect]) -> list[Effect]:
    """Merge all `Persist` effects into one, and return the effects with that one first.

    Persisting early is always safe: to other nodes it looks as if the frames after it were lost. If
    a register or journal row is written twice, the later value wins.
    """
    entries: dict[tuple[NodeId, str], Entry] = {}
    votes: dict[str, bytes] = {}
    forgotten: dict[NodeId, None] = {}  # An ordered set.
    rest: list[Effect] = []
    for effect in effects:
        if isinstance(effect, Persist):
            for register in [one for one in entries if one[0] in effect.forgotten]:
                del entries[register]
            forgotten.update(dict.fromkeys(effect.forgotten))
            entries.update(((entry.author, entry.key), entry) for entry in effect.entries)
            votes.update(effect.votes)
        else:
            rest.append(effect)
    if not (entries or votes or forgotten):
        return rest
    persist = Persist(
        entries=tuple(entries.values()), votes=tuple(votes.items()), forgotten=tuple(forgotten)
    )
    return [persist, *rest]
