"""Typed records that nodes publish in the ledger. The wire format is msgpack of these structs.

Version N must work with N - 1. So a field may be added with a default, but no field is ever renamed
or removed, and no default ever changes.

Any machine with the token can publish records, and they end up in configuration files and on
terminals. The types limit lengths and counts. `validate_record` checks the rest once, on receipt,
so that later code need not.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Mapping
from enum import StrEnum
from functools import cache
from typing import Annotated, Literal, TypeVar

import msgspec

from ledger import NodeId
from roles import Bounds, Candidate, RoleWish

K3sState = Literal["absent", "waiting", "starting", "ready", "failed"]
K3sShown = Literal["absent", "waiting", "starting", "unready", "ready", "failed"]
"""The k3s state shown to users. `unready` is never sent: older versions reject unknown states."""

CLOCK_MIN_MS = 1_735_689_600_000
"""2025-01-01, which predates meshd. A wall clock that shows an earlier time was never set."""

VipTrouble = Literal["", "silent", "refused", "foreign"]
"""The way in which VIP probes have been failing for longer than a failover takes; "" if not."""

PROTOCOL_MAX = 5
"""The newest ledger protocol that this version reads. 1: the original ledger. 2 adds single-seat
changes, 3 VIP changes, 4 VIP removal and 5 token rotation.
"""

PathKind = Literal["self", "direct", "relay"]
ClosedPortReply = Literal["silence", "refused", "prohibited"]
"""Result of probing a closed port: no reply, connection refused, or ICMP "prohibited"."""

LinkState = Literal["alive", "suspect", "failed", "left"]


def pack(record: msgspec.Struct) -> bytes:
    """Encode a record as msgpack, omitting the fields that have their default value.

    Defaults are half of most records, and in a large network all machines get all records at once.
    """
    values = {name: getattr(record, name) for name in record.__struct_fields__}
    defaults = _defaults_of(type(record))
    return msgspec.msgpack.encode(
        {name: value for name, value in values.items() if defaults.get(name, _REQUIRED) != value}
    )


_REQUIRED = object()


@cache
def _defaults_of(kind: type[msgspec.Struct]) -> Mapping[str, object]:
    fields = msgspec.structs.fields(kind)
    return {one.name: one.default for one in fields if one.default is not msgspec.NODEFAULT}


ADMIN_KUBECONFIG = "kubeconfig"
"""Name of the secret that is encrypted for administrators: `sealed/<age1…>/kubeconfig`."""

ADMIN_DIGEST_BYTES = 16
"""Length of the digest that precedes a sealed kubeconfig, used to detect that it changed."""


TEXT_MAX = 512
"""Maximum length of a text field. `validate_record` also rejects unprintable text."""

REMOVED_MAX = 100
"""Maximum number of removed machines in a record. Beyond it, the most recent are kept."""

TERM_MAX = 1 << 53
"""Upper limit of the leader term: never reached, and its successor still fits in a record."""

Text = Annotated[str, msgspec.Meta(max_length=TEXT_MAX)]
Peer = Annotated[NodeId, msgspec.Meta(max_length=TEXT_MAX)]
# RFC 1123, section 2.1, as Kubernetes applies it to Node names.
NodeName = Annotated[str, msgspec.Meta(pattern=r"^[a-z0-9]([-a-z0-9.]{0,251}[a-z0-9])?\Z")]
_Key = Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]
_Lookalikes = Annotated[tuple[Peer, ...], msgspec.Meta(max_length=128)]
_Addresses = Annotated[tuple[Text, ...], msgspec.Meta(max_length=64)]
_Settings = Annotated[tuple[tuple[Text, Text], ...], msgspec.Meta(max_length=64)]
_Voters = Annotated[tuple[Text, ...], msgspec.Meta(max_length=16)]  # k3s advises seven at most.
_Servers = Annotated[tuple[Peer, ...], msgspec.Meta(max_length=16)]


class Facts(msgspec.Struct, frozen=True, kw_only=True):
    """`node/<id>/facts`: a node's self-description. Rewritten only when it changes."""

    name: Annotated[Text, msgspec.Meta(min_length=1)]  # The hostname in its Kubernetes Node name.
    node_name: NodeName  # Kubernetes Node name: <hostname>-<8 hex of SHA-256(public key)>.
    node_ip: str | None  # None while no usable interface exists.
    addresses: _Addresses  # Multiaddrs without /p2p, such as /ip4/10.0.0.11/tcp/7946.
    sealing_key: _Key  # X25519 public key.
    memory_mib: int
    cpus: int
    role_wish: RoleWish
    may_vote: bool
    bound: Literal["bounded", "open"]
    nodes_max: int
    quorum: int
    control_plane: int
    settings_hash: str
    ca_hash: str
    token_commitment: str
    fingerprint: tuple[str, ...]  # Marks derived from hardware ids; equal ids give equal marks.
    vip: str | None = None
    settings: _Settings = ()  # The non-default settings among those in `settings_hash`.
    software: Text = ""
    protocol_min: int = 1
    protocol_max: int = 1  # `PROTOCOL_MAX` of the node's meshd.
    fuse: bool = False  # A lease watchdog process kills k3s when the forming lease expires.
    blocked: str | None = None  # Why this machine cannot be a server: a port or the VIP is in use.
    vip_interface: str = ""  # The interface for the VIP; empty if none, or left to kube-vip.
    hostname: Text = ""  # The current hostname, if it now differs from `name`.
    vip_on: Text = ""  # An interface that has the VIP but should not.
    relays: bool = False  # This node relays connections for members; older versions do not.
    overlay: str | None = None  # The node's permanent address on the overlay network.
    proofs: tuple[bytes, ...] = ()  # One ownership proof for each mark in `fingerprint`.
    met: _Lookalikes = ()  # Known nodes that share a mark in `fingerprint`.
    beside: _Lookalikes = ()  # The nodes in `met` that this node has been connected to.
    ticket: bytes = (
        b""  # Proof of joining with the token from a rotation (`roles.membership.allow_list`).
    )
    machine_id: Text = ""  # Keyed digest of /etc/machine-id, which DHCP may use as its id.
    booted_s: int = 0  # Boot time by the machine's wall clock; 0 if unknown.
    disk_gib: int = 0  # Size of the disk with k3s' files; 0 if unknown.
    disk_used_percent: int = 0  # Approximate usage of that disk.
    build: Text | msgspec.UnsetType = msgspec.UNSET  # Distinguishes builds of one version.
    standby: bool | msgspec.UnsetType = msgspec.UNSET  # Its k3s runs, and waits to be adopted.
    applied: _Settings | None = None  # Its k3s server's changeable settings; older versions: None.

    @property
    def release(self) -> str:
        """The version and build of meshd."""
        return f"{self.software} {self.build or ''}".strip()[:TEXT_MAX]

    @property
    def bounds(self) -> Bounds:
        return Bounds(
            bound=self.bound,
            nodes_max=self.nodes_max,
            quorum=self.quorum,
            control_plane=self.control_plane,
        )

    def candidate(
        self,
        node: NodeId,
        *,
        apart: frozenset[NodeId] = frozenset(),
        name: str | None = None,
        clock_is_wrong: bool = False,
        excludes: frozenset[NodeId] = frozenset(),
    ) -> Candidate:
        """Return the facts that ranking and voting need. `name` overrides the display name."""
        return Candidate(
            node=node,
            node_name=self.node_name,
            node_ip=self.node_ip or "",
            wish=self.role_wish,
            may_vote=self.may_vote and self.node_ip is not None,
            apart=apart,
            memory_mib=self.memory_mib,
            cpus=self.cpus,
            bounds=self.bounds,
            settings_hash=self.settings_hash,
            ca_hash=self.ca_hash,
            token_commitment=self.token_commitment,
            fingerprint=self.fingerprint,
            name=name or self.name,
            fuse=self.fuse,
            blocked=self.blocked,
            settings=self.settings,
            vip_interface=self.vip_interface,
            network="lan" if self.overlay is None else "overlay",
            clock_is_wrong=clock_is_wrong,
            excludes=excludes,
            met=frozenset(self.met),
            beside=frozenset(self.beside),
        )


Omitted = Text | msgspec.UnsetType
"""An optional text field that is left out of the encoded record while it is unset."""


class Unready(StrEnum):
    """Generic waiting messages. Other daemons compare these values: never reword one."""

    FIRST_LOOK = "meshd's first look at k3s"
    TO_BE_READY = "k3s on this node to become ready"


_UNREADY_WORDING: dict[str, str] = {
    Unready.FIRST_LOOK: "meshd's first check of k3s",
    Unready.TO_BE_READY: "k3s to become ready",
}


def describe_wait(text: str) -> str:
    """Return a published waiting message in the wording that is shown to users."""
    return _UNREADY_WORDING.get(text, text)


class K3sRecord(msgspec.Struct, frozen=True, kw_only=True):
    """`node/<id>/k3s`: the published status of k3s on a node."""

    state: K3sState
    seat: Literal["initialiser", "server", "worker", "none"]
    cluster_id: str = ""
    generation: int = 0
    version: Text = ""  # As the binary reports it, including "stand-in" for the fake k3s.
    waiting_for: Text | None = None
    endpoint: Text | None = None  # https://ADDRESS:6443 while its API answers.
    voters: _Voters = ()  # Kubernetes node names of etcd's voting members, sorted.
    kube_system_uid: Text | None = None
    nodes_ready: int | None = None
    vip_holder: Text | None = None  # Node name in kube-vip's Lease, while the Lease is renewed.
    vip_here: bool | None = None  # Whether a local interface has the VIP; older versions: None.
    vip_trouble: Text = ""  # A `VipTrouble`, or a value from a later version.
    kube_vip: Text | None = None  # Why kube-vip is not running here; only with `vip_trouble`.
    lost_database: bool = False  # etcd lists this node as a member, but its data is gone.
    epoch: int = 0  # Highest epoch of a database served here, once dead servers' Nodes are gone.
    seats: Text = ""  # Hex digest of the newest reset that this node follows; empty in epoch 0.
    resetting: int = 0  # The epoch that a reset in progress on this node will begin.
    superseded: bool = False  # Still serves a database from before a reset, and is left running.
    was_ready: bool = False  # The running k3s is not ready now, but was earlier.
    restart: Omitted = msgspec.UNSET  # Why the running k3s needs a restart.
    restarting: Omitted = msgspec.UNSET  # Why k3s is restarting; set until it is ready again.
    urgent: bool | msgspec.UnsetType = msgspec.UNSET  # The restart must not wait its turn.
    settings: Omitted = msgspec.UNSET  # Digest of the shared k3s settings in the node's file.
    runs: Omitted = msgspec.UNSET  # Digest of the shared and per-node settings that k3s runs with.
    refused: Omitted = msgspec.UNSET  # Digest of settings with which k3s failed on this node.
    calls: Omitted = msgspec.UNSET  # `Reset.call` of a rollback in progress on this node.
    paused_for: Omitted = msgspec.UNSET  # Another node's `calls`, for which k3s is kept stopped.
    no_database: bool | msgspec.UnsetType = msgspec.UNSET  # Only on servers of a formed cluster.
    shutdown: bool | msgspec.UnsetType = msgspec.UNSET  # k3s has stopped for a planned shutdown.
    since_ms: int = 0  # When this state began, by the node's wall clock; 0 if unknown.
    waiting_on: _Servers = ()  # The servers that could end this node's wait, as far as known.
    last_error: Text = ""  # Last error of a crash-looping k3s; cleared once k3s works.
    etcd_alarms: _Voters = ()  # Alarms of all members, as the local etcd reports them.
    etcd_full_bytes: Annotated[int, msgspec.Meta(ge=0)] = 0  # Database size during a NOSPACE alarm.

    @property
    def shown(self) -> K3sShown:
        """The k3s state to show to users."""
        if self.state == "failed" and self.lost_database:  # Until its old etcd member is removed.
            return "waiting"
        if self.state == "ready" and self.calls and self.resetting > self.epoch:
            return "unready"  # The other servers stop for its rollback, so it has no quorum.
        return "unready" if self.state == "starting" and self.was_ready else self.state


_Observed = Annotated[tuple[Text, ...], msgspec.Meta(max_length=16)]


class ClosedPort(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A port on which another machine listens, but which this machine cannot reach."""

    node: NodeId  # The listening machine.
    port: Text  # `tcp/6443`.
    answer: ClosedPortReply
    host_answers: bool | None = None  # Another port or a ping answers; older versions: None.
    observed: _Observed = ()  # Path probe output; only for the first port of a few machines.


class DroppedPort(msgspec.Struct, frozen=True, kw_only=True):
    """A local port on which this machine's firewall blocks a peer that reported it closed."""

    node: NodeId  # The blocked peer.
    port: Text
    rule: Text


class VipPath(msgspec.Struct, frozen=True, kw_only=True):
    """Result of the path probe for a VIP that is unreachable from this machine."""

    holder: NodeId
    result: Text  # `holder unreachable`, `no ARP`, `other device` or `dropped`; may be extended.
    observed: _Observed = ()


RelayPath = tuple[Peer, ...]
"""A relay path: the relaying members in order from this node, without the two endpoints."""

RELAYS_MAX = 3
"""Maximum relays on one path. Each relay adds latency, and reads and writes all traffic again."""

CLOSED_MAX = 128
"""Maximum closed ports in one record. A node probes servers and neighbours, about 15 nodes."""


EXCLUDED_MAX = 500
"""Maximum voters that an operator may list on one node. Their ids easily fit in one entry."""


class CountedVoters(msgspec.Struct, frozen=True):
    """An operator's list of the only voters that a node counts, whichever others appear."""

    counts: Annotated[frozenset[NodeId], msgspec.Meta(min_length=1, max_length=EXCLUDED_MAX)]


Excludes = Annotated[frozenset[NodeId], msgspec.Meta(max_length=EXCLUDED_MAX)] | CountedVoters
"""`node/<id>/excludes`: the voters that an operator excluded from that node's vote count."""


_Listens = Annotated[tuple[Text, ...], msgspec.Meta(max_length=32)]


class PortsRecord(msgspec.Struct, frozen=True, kw_only=True):
    """`node/<id>/ports`: the ports that this node listens on, and those that it cannot reach."""

    listens: _Listens = ()  # Keys of `meshd.domain.net.ports.REQUIRED_PORTS`, such as `tcp/6443`.
    closed: Annotated[tuple[ClosedPort, ...], msgspec.Meta(max_length=CLOSED_MAX)] = ()
    firewall: Text = ""  # The local firewall, as `firewall_command` takes it; detected lazily.
    vxlan_answers: bool = False  # Another machine has answered through flannel's VXLAN.
    hardware: _Listens = ()  # The MAC addresses of its interfaces.
    dropped: Annotated[tuple[DroppedPort, ...], msgspec.Meta(max_length=CLOSED_MAX)] = ()
    vip: VipPath | None = None


class ProbeRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The published state and detail of one cluster health check, after its grace period."""

    state: Text  # ok, pending, failing or unknown; a later version may have more.
    detail: Text = ""  # The observation, as its source worded it.


class ChecksRecord(msgspec.Struct, frozen=True, kw_only=True):
    """`node/<id>/checks`: a server's health checks of cluster services. None: not checked."""

    software: Text = ""  # The writer's `Facts.release`; after a downgrade the record is stale.
    dns: ProbeRecord | None = None
    ingress: ProbeRecord | None = None
    scheduler: ProbeRecord | None = None
    kube_vip: ProbeRecord | None = None  # On this server.
    single_replicas: Annotated[tuple[Text, ...], msgspec.Meta(max_length=16)] = ()


class SharedFinding(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An error that a machine found in itself and shares with its peers, without the fix."""

    code: Annotated[str, msgspec.Meta(pattern=r"^MESH-[0-9]{4}\Z")]
    text: Text
    observed: Annotated[tuple[Text, ...], msgspec.Meta(max_length=16)] = ()


class FindingsRecord(msgspec.Struct, frozen=True, kw_only=True):
    """`node/<id>/findings`: the errors of a machine that only that machine can detect."""

    software: Text = ""  # As in `ChecksRecord`.
    errors: Annotated[tuple[SharedFinding, ...], msgspec.Meta(max_length=16)] = ()


class KubeletsRecord(msgspec.Struct, frozen=True, kw_only=True):
    """`node/<id>/kubelets`: nodes whose meshd is unreachable but whose kubelet renews its Lease."""

    software: Text = ""  # As in `ChecksRecord`.
    alive: _Servers = ()


_RelayPath = Annotated[RelayPath, msgspec.Meta(max_length=RELAYS_MAX)]


class LinkRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The link to one neighbour, as published in `node/<id>/links`."""

    peer: Peer
    path: PathKind
    rtt_class_ms: Annotated[int, msgspec.Meta(ge=0)]  # Bucket 1, 2, 5, 10, 20, …; seldom changes.
    lan: bool = False  # Both nodes are on one LAN, as far as this node can tell.
    relays: _RelayPath = ()  # In order from this node to the peer, if `path` is `relay`.


_UNCHECKED_FIELD = "blocked"
"""Field that may hold any process name, so it is sanitised on display instead of validated."""

Record = TypeVar("Record", bound=msgspec.Struct | tuple[msgspec.Struct, ...])


class InvalidRecord(ValueError):
    """Raised for a peer's record with unprintable text or an invalid IP address."""


def validate_record(record: Record) -> Record:
    """Validate a record from another node, and return it unchanged.

    Raises:
        InvalidRecord: the record has unprintable text or an invalid IP address.
    """
    if not _texts(record).isprintable():
        raise InvalidRecord("text that is not printable")
    if isinstance(record, Facts):
        for address in (record.node_ip, record.vip, record.overlay):
            if address is not None:
                _check_address(address)
    return record


def printable(text: str) -> str:
    """Sanitise and truncate text from k3s or the system, so that peers accept it in a record."""
    if not text.isprintable():
        text = "".join(letter if letter.isprintable() else " " for letter in text)
    return text[:TEXT_MAX]


def _texts(value: msgspec.Struct | tuple[object, ...]) -> str:
    """Return the concatenation of all strings in a record."""
    if isinstance(value, msgspec.Struct):
        names = value.__struct_fields__
        value = tuple([getattr(value, name) for name in names if name != _UNCHECKED_FIELD])
    parts = [one for one in value if isinstance(one, str | tuple | msgspec.Struct)]
    return "".join([one if isinstance(one, str) else _texts(one) for one in parts])


def _check_address(text: str) -> None:
    try:
        address = ipaddress.ip_address(text)
    except ValueError as error:
        raise InvalidRecord(f"not an IP address: {text!r}") from error
    # A scope id after % may be any text, and interface names differ between machines.
    if getattr(address, "scope_id", None) is not None:
        raise InvalidRecord(f"an IP address of a single interface: {text!r}")


DEADLINE_TOLERANCE_MS = 5000
"""Two deadlines that differ by no more than this count as equal, and are not republished."""


class NextStepRecord(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The next membership step, as published by the leader of the membership controller.

    Args:
        turn: the leader term, which grows with each new leader. The highest term is current.
        wanted: the desired number of servers.
        doing: the action in progress, as a sentence without a full stop.
        waits: the condition that the leader is waiting for; "" if there is nothing to do.
        until_ms: when the wait times out, by the leader's wall clock; 0 if unknown.
        then: the action that follows the timeout.
        removed: unreachable machines that were deliberately removed from the cluster.
        barred: workers that were excluded from becoming servers on request.
        unadopted: the Nodes of an adopted cluster on which meshd does not run k3s.
    """

    turn: Annotated[int, msgspec.Meta(ge=0, le=TERM_MAX)]
    wanted: int = 0
    doing: Text = ""
    waits: Text = ""
    until_ms: Annotated[int, msgspec.Meta(ge=0, le=2**53)] = 0
    then: Text = ""
    removed: Annotated[tuple[Peer, ...], msgspec.Meta(max_length=REMOVED_MAX)] = ()
    barred: Annotated[tuple[Peer, ...], msgspec.Meta(max_length=REMOVED_MAX)] = ()
    unadopted: Annotated[tuple[NodeName, ...], msgspec.Meta(max_length=REMOVED_MAX)] = ()

    def differs_from(self, old: NextStepRecord | None) -> bool:
        """Return whether this differs from `old`, ignoring a deadline shift of a few seconds."""
        if old is None or abs(self.until_ms - old.until_ms) > DEADLINE_TOLERANCE_MS:
            return True
        return self != msgspec.structs.replace(old, until_ms=self.until_ms)
