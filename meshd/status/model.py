"""The Status object and the ledger listing, built from a `Node`. Pure.

The field names are the public contract of `meshd status -o json`: fields are only ever added.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import Literal

import msgspec
from msgspec import structs

from ledger import UNREADABLE, Moment, NodeId, encode_entry
from meshd.domain.k3s_flags import shared_part
from meshd.domain.maintenance import Fetch, MaintenanceProgress
from meshd.domain.net.ports import api_url
from meshd.domain.records import (
    CLOCK_MIN_MS,
    ChecksRecord,
    Facts,
    FindingsRecord,
    K3sRecord,
    K3sShown,
    KubeletsRecord,
    LinkRecord,
    LinkState,
    NextStepRecord,
    PathKind,
    PortsRecord,
    describe_wait,
)
from meshd.domain.times import time_until
from meshd.errors import remedy
from meshd.node import (
    Known,
    Node,
    NodePhase,
    VirtualAddress,
    barred_workers,
    carer_of,
    connections_carried,
    heard_servers,
    outlook_now,
    ready_spares,
    seat_in,
    see_vip,
    shares_lan,
    successor_of,
    was_taken_out,
    way_taken,
)
from meshd.node.checks import ClusterCheck, cluster_checks, single_replicas
from meshd.node.checks.k3s import living_kubelets
from meshd.node.desired_state import shared_settings_digest
from meshd.node.directory import Directory
from meshd.node.membership.maintenance import current_order
from roles import Finding, GenesisPhase, RoleWish, is_willing, read_record
from roles.membership.repair_state import Progress
from roles.membership.seats import read_seats

Role = Literal["control-plane", "worker", "none"]

API_VERSION = "meshd/v1"

_RECENT_MS = 30_000


class NetworkStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The network's parameters, from the token and the configuration."""

    id: str
    bound: Literal["bounded", "open"]
    nodes_max: int | None  # None in an open network.
    quorum: int  # In an open network it grows with the voters known to this node.
    control_plane: int
    name: str | None = None  # The cluster's display name: p2p.meshd.cluster_name.
    fleet_url: str | None = None  # The fleet dashboard: p2p.meshd.report_to without secrets.


class OwnStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The status of the local node."""

    id: NodeId
    name: str
    role: Role | None
    initialiser: bool
    phase: NodePhase
    waiting_for: str | None
    uptime_s: float
    waiting_on: tuple[NodeId, ...] = ()  # Machines known to be able to end that wait.


class GenesisStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The state of the vote on cluster bootstrap."""

    phase: GenesisPhase
    generation: int
    cluster_id: str | None
    initialiser: str | None
    votes: int
    epoch: int  # The number of etcd membership resets known to this node.
    root: str | None = None  # The digest by which tokens pin the cluster, once k3s here joined.
    unadopted: tuple[str, ...] = ()  # Servers from before an adoption that meshd has never run.


class ClusterStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The Kubernetes cluster, as its servers report it."""

    endpoint: str | None
    servers: tuple[str, ...]
    control_plane_ready: int
    control_plane_seats: int | None  # From the decided plan, not this node's configuration.
    nodes_ready: int | None
    k3s_version: str | None  # The running version, which may differ from the installed one.
    control_plane_wanted: int | None = None  # The desired number of servers.
    spares: tuple[str, ...] = ()  # Workers that could replace a server, best first.
    restarts: tuple[str, ...] = ()  # Machines with a pending k3s restart, in the likely order.
    restarts_why: str | None = None  # The reason for the first of them.
    rolls_back: str | None = None  # The server that is rolling the cluster back to a snapshot.
    single_replicas: tuple[str, ...] = ()  # CoreDNS or Traefik, with one pod for several Nodes.


class VipStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The VIP, and the node that was observed to hold it."""

    address: str | None
    holder: str | None
    answers: bool | None  # Whether the API answers at it from this node; None: not probed.
    problem: str | None  # Why it cannot be used, as a predicate: "does not answer: …".


class PeerStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The status of one node in the network, which may be the local node."""

    id: NodeId
    name: str
    role: Role | None
    state: LinkState
    path: PathKind | None
    relay: str | None
    rtt_ms: float | None
    node_ip: str | None
    k3s: K3sShown
    waiting_for: str | None
    node_name: str | None = None  # The name of its Kubernetes Node.
    hostname: str | None = None  # The current hostname, if it changed since k3s first ran.
    replaced_by: NodeId | None = None  # The machine's new identity after it lost its disk.
    lan: bool = False  # It is on a LAN with this node.
    carries: int = 0  # The number of connections that it relays for other nodes.
    since_ms: int | None = None  # When it entered this `state`, as seen from here.
    since_before: bool = False  # The state may be older: this daemon never saw it alive.
    k3s_since_ms: int | None = None  # When its k3s entered its state, as that node reports.
    waiting_on: tuple[NodeId, ...] = ()
    removed: bool = False  # It was removed from the cluster on purpose, and is unreachable.
    was_server: bool = False  # It was demoted, and has not run as a worker since.
    software: str | None = None  # Its meshd version: "meshd 0.2.0".
    k3s_version: str | None = None  # The running version; the installed one may differ.
    may_vote: bool = False  # Its token and role give it a vote, so it counts towards `nodes_max`.
    k3s_unseen: bool = False  # Its k3s was ready, but was not observed since meshd started.
    barred: bool = False  # A worker excluded from promotion by `meshd node remove`.
    restarting: str | None = None  # Why meshd is restarting its k3s; set until that is ready.
    restart_pending: bool = False  # Its k3s waits for its turn in a rolling restart.
    build: str | None = None  # Build time of its meshd, if packaged: "2026-12-26 08:25:04".
    api_ready: bool = False  # Its API server passes `/readyz`, even if its Node is not Ready.
    kubelet_alive: bool = False  # Its meshd is unreachable, but its Node's Lease is renewed.
    site: str | msgspec.UnsetType = msgspec.UNSET  # Equal on one LAN; omitted with a single site.


class RepairStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The progress that the membership controller's leader reports."""

    by: str
    doing: str | None  # A sentence without a full stop.
    waiting_for: str | None
    then: str | None  # The action that follows when that wait expires.
    until_ms: int | None  # When the wait expires, if nothing changes.

    @property
    def is_in_progress(self) -> bool:
        """True if a membership change is in progress or has a running countdown."""
        return bool(self.doing or self.then)

    def is_promoting(self, name: str) -> bool:
        """Return whether the named machine is being promoted to server."""
        is_seated = self.doing == Progress.BECOMES_SERVER.about(name)
        return is_seated or self.waiting_for == Progress.TO_VOTE.about(name)

    def text(self, at_ms: int) -> str:
        """Describe the leader's next step, as the rest of a sentence about that server."""
        if self.doing is not None:
            return f"in progress: {self.doing}"
        if self.waiting_for is None:
            return "no action is needed"
        then = ""
        if self.then is not None and self.until_ms is not None:
            then = f"; {self.then} {time_until((self.until_ms - at_ms) / 1000)}"
        return f"waiting for {self.waiting_for}{then}"


class ReportStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The state of this machine's reports to the fleet server."""

    taken_ms: int | None  # When a report was last accepted.
    problem: str | None  # Why the newest report was not accepted.


class LedgerStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The state of this node's ledger replica."""

    entries: int
    root: str
    rejected: int
    synchronised_with: tuple[str, ...]  # Neighbours whose entries have all been received.


class Headline(msgspec.Struct, frozen=True, kw_only=True):
    """The summary at the top of status, in two or more sentences; see `meshd.status.headline`."""

    tone: Literal["well", "wait", "bad"]  # wait: it clears by itself. bad: an operator must act.
    title: str
    detail: str
    then: str | None = None  # The next automatic step, as a sentence without a full stop.
    until_ms: int | None = None  # When that step is due.


class Status(msgspec.Struct, frozen=True, kw_only=True):
    """The complete output of `meshd status`; encoded with `msgspec.json`."""

    api_version: str = API_VERSION
    kind: str = "Status"
    network: NetworkStatus
    node: OwnStatus
    genesis: GenesisStatus
    cluster: ClusterStatus
    vip: VipStatus
    nodes: tuple[PeerStatus, ...]
    ledger: LedgerStatus
    health: tuple[Finding, ...]
    at_ms: int  # The time of this snapshot, by this node's wall clock.
    headline: Headline | None = None
    repair: RepairStatus | None = None  # None if the membership controller has no leader.
    reports: ReportStatus | None = None  # None without p2p.meshd.report_to.
    checks: dict[str, ClusterCheck] = {}  # Cluster checks by name; unprobed checks are omitted.
    maintenance: MaintenanceProgress | None = None  # The upgrade, reboot or pause in progress.
    download: Fetch | None = None  # The k3s that this machine is fetching.


def build_status(node: Node, now: Moment, *, uptime_s: float) -> Status:
    """Return the status of `node`. Call it between two events; `uptime_s` is the daemon's."""
    state, plan = node.genesis.state, node.standing.plan
    own = node.directory[node.me]
    wait = node.wait
    present = node.directory.present()
    vip = vip_of(node)
    carried = connections_carried(node.directory, present)
    return Status(
        network=NetworkStatus(
            id=node.network_id,
            bound=node.bounds.bound,
            nodes_max=node.bounds.nodes_max or None,
            quorum=state.quorum,
            control_plane=node.bounds.control_plane,
            name=node.cluster_name,
            fleet_url=node.fleet_url,
        ),
        node=OwnStatus(
            id=node.me,
            name=own.name if own.facts is not None else node.facts.name,
            role=role_of(node, node.me, node.facts.role_wish),
            initialiser=node.seat == "initialiser",
            phase=node.phase,
            waiting_for=node.waiting_for,
            uptime_s=round(uptime_s, 1),
            waiting_on=wait.on if wait is not None else (),
        ),
        genesis=GenesisStatus(
            phase=state.phase,
            generation=state.generation,
            cluster_id=plan.cluster_id if plan is not None else None,
            initialiser=node.directory.name(plan.initialiser) if plan is not None else None,
            votes=state.signatures,
            epoch=node.standing.succession.newest,
            unadopted=node.standing.unadopted,
            root=state.root.hex() if state.root and own.k3s and own.k3s.cluster_id else None,
        ),
        cluster=_cluster(node, present, vip, now),
        vip=VipStatus(
            address=vip.address, holder=vip.holder, answers=vip.answers, problem=vip.problem
        ),
        nodes=tuple(
            _peer(node, known, present, now, carried)
            for known in sorted(node.directory, key=lambda one: (one.name, one.node))
        ),
        ledger=LedgerStatus(
            entries=len(node.replica.entries),
            root=node.replica.root.hex(),
            rejected=sum(node.rejected.values()),
            synchronised_with=tuple(map(node.directory.name, node.replica.caught_up)),
        ),
        health=tuple(structs.replace(one, fix=remedy(one)) for one in node.health),
        at_ms=now.wall_ms,
        maintenance=current_order(node.directory, node.standing).progress,
        download=own.maintenance.fetch if own.maintenance is not None else None,
        repair=_drop_ended_wait(repair_of(node), node, now),
        checks=cluster_checks(node.directory, servers_of(node) if node.standing.formed else ()),
    )


def role_of(node: Node, whose: NodeId, wish: RoleWish) -> Role | None:
    """Return the role of machine `whose` as `node` sees it, or None while it is undecided."""
    if wish == "none":
        return "none"
    plan, record = node.standing.plan, node.directory[whose].k3s
    if plan is None:
        return None
    seat = seat_in(plan, whose, wish)
    rivals = {rival.cluster_id for rival in node.genesis.state.rivals}
    if record is not None and record.cluster_id in rivals:
        seat = record.seat  # Its role in a rival cluster with the same token (MESH-4007).
    return "control-plane" if seat in ("initialiser", "server") else "worker"


def _peer(
    node: Node,
    known: Known,
    present: frozenset[NodeId],
    now: Moment,
    carried: Mapping[NodeId, int],
) -> PeerStatus:
    mine = known.node == node.me
    record, facts = known.k3s, known.facts
    k3s, is_unseen = _k3s_of(node, known, now)
    text, on = (record.waiting_for, record.waiting_on) if record is not None else (None, ())
    if mine:
        text, on = (node.wait.text, node.wait.on) if node.wait is not None else (None, ())
    successor = successor_of(node.directory, known, present)
    way = way_taken(known)
    role = role_of(node, known.node, facts.role_wish) if facts is not None else None
    return PeerStatus(
        id=known.node,
        name=known.name,
        role=role,
        state="left" if successor is not None else _state_of(node, known, present, now),
        path="relay" if way else known.path,
        relay=" > ".join(map(node.directory.name, way)) if way else None,
        rtt_ms=round(known.rtt_ms, 2) if known.rtt_ms is not None else None,
        node_ip=known.node_ip,
        k3s=k3s,
        waiting_for=text and describe_wait(text),
        node_name=facts.node_name if facts is not None else None,
        hostname=(facts.hostname or None) if facts is not None else None,
        replaced_by=successor.node if successor is not None else None,
        lan=shares_lan(node.directory, known),
        carries=carried[known.node],
        since_ms=known.since_ms(now),
        since_before=not known.was_alive and known.node not in present,
        k3s_since_ms=_k3s_since_ms(record) if record is None or record.shown == k3s else None,
        k3s_unseen=is_unseen,
        waiting_on=on,
        removed=known.node not in present
        and was_taken_out(node.directory, servers_of(node), known),
        was_server=role == "worker" and bool(record and record.seat in ("initialiser", "server")),
        software=(facts.software or None) if facts is not None else None,
        k3s_version=(record.version or None) if record is not None else None,
        may_vote=known.candidate is not None and is_willing(known.candidate),
        barred=known.node in barred_workers(node.directory, servers_of(node)),
        restarting=(record.restarting or None) if record is not None else None,
        restart_pending=_is_restart_pending(node, known),
        build=(facts.build or None) if facts is not None else None,
        api_ready=known.endpoint is not None and node.standing.formed and not is_unseen,
        kubelet_alive=known.node not in present
        and known.node in living_kubelets(node.directory, servers_of(node)),
        site=known.location.site or msgspec.UNSET,
    )


def _is_restart_pending(node: Node, known: Known) -> bool:
    """Return whether k3s is due to restart, even if that machine has not noticed it yet."""
    record, plan = known.k3s, node.standing.plan
    if record is None or plan is None:
        return False
    agreed = shared_settings_digest(node.directory, plan) if plan.seat_of(known.node) else ""
    return bool(record.restart or (record.runs and agreed and shared_part(record.runs) != agreed))


def _state_of(node: Node, known: Known, present: frozenset[NodeId], now: Moment) -> LinkState:
    """Return a machine's liveness. A new node known only via peers is suspect, not failed."""
    state = node.directory.state_of(known, present)
    is_new = not known.was_alive and (known.k3s is None or not known.k3s.cluster_id)
    is_awaited = is_new and (known.since is None or known.is_news(now.at))
    return "suspect" if state == "failed" and is_awaited else state


def _k3s_of(node: Node, known: Known, now: Moment) -> tuple[K3sShown, bool]:
    """Return a machine's k3s state, and whether its last report of `ready` is stale."""
    if known.k3s is None or known.k3s.shown != "ready":
        return known.k3s.shown if known.k3s is not None else "absent", False
    if known.node == node.me:
        is_unseen = node.observed is None
    else:
        is_here = known.since is not None and known.since[0] == "alive"
        is_old = known.node in _unsynced_peers(node.directory)
        is_unseen = is_old or (is_here and known.was_away and known.is_news(now.at))
    is_new_server = known.k3s.seat == "worker" and known.node in servers_of(node)
    return "waiting" if is_unseen or is_new_server else "ready", is_unseen


def _unsynced_peers(directory: Directory) -> frozenset[NodeId]:
    """Return the neighbours for which a just-started meshd has only the records from its disk."""
    return directory.behind if directory.is_early else frozenset()


def _k3s_since_ms(record: K3sRecord | None) -> int | None:
    """Return when k3s entered its displayed state; None if unknown or the clock was unset."""
    if record is None or record.since_ms < CLOCK_MIN_MS:
        return None
    return None if record.state == "ready" != record.shown else record.since_ms


def servers_of(node: Node) -> tuple[NodeId, ...]:
    """Return the current servers, in plan order."""
    return tuple(seat.node for seat in node.standing.plan.seats) if node.standing.plan else ()


def repair_of(node: Node) -> RepairStatus | None:
    """Return the membership controller's next step; None if it has no working leader."""
    leader = carer_of(node.directory, servers_of(node))
    outlook = outlook_now(node.directory, servers_of(node))
    if leader is None or outlook is None:
        return None
    present = node.directory.present()
    servers = (node.directory[one] for one in servers_of(node))
    off = (one for one in servers if node.directory.state_of(one, present) == "failed")
    plainer = {
        Progress.TO_ANSWER.about(one.name): f"Kubernetes to mark {one.name} NotReady" for one in off
    }
    for name in map(node.directory.name, living_kubelets(node.directory, servers_of(node))):
        plainer[Progress.TO_ANSWER.about(name)] = f"meshd on {name} to respond"
    return RepairStatus(
        by=leader.name,
        doing=outlook.doing or None,
        waiting_for=plainer.get(outlook.waits, outlook.waits) or None,
        then=outlook.then or None,
        until_ms=outlook.until_ms or None,
    )


def _drop_ended_wait(repair: RepairStatus | None, node: Node, now: Moment) -> RepairStatus | None:
    """Stop showing a repair as waiting for a server that has just reported ready."""
    if repair is None or repair.waiting_for is None:
        return repair
    over = [
        Progress.TO_ANSWER.about(one.name)
        for one in node.directory.here()
        if one.k3s and one.is_ready and abs(now.wall_ms - one.k3s.since_ms) < _RECENT_MS
    ]
    return structs.replace(repair, waiting_for=None) if repair.waiting_for in over else repair


def _spares(node: Node) -> tuple[str, ...]:
    plan = node.standing.plan
    if plan is None or not node.standing.formed or math.isinf(node.care.timeouts.repair_after_s):
        return ()
    return tuple(node.directory.name(one.node) for one in ready_spares(node.directory, plan))


def pending_restarts(node: Node, present: frozenset[NodeId]) -> list[Known]:
    """Return the machines with a pending k3s restart in order: leader, other servers, workers.

    This mirrors the order in `roles.membership.repair` and `meshd.node.desired_state`.
    """
    seats = servers_of(node)
    leader = carer_of(node.directory, seats)
    due = [known for known in node.directory if known.k3s and known.k3s.restart]
    servers = [one for one in due if one.node in seats and one.node in present]
    servers.sort(key=lambda one: (one is not leader, seats.index(one.node)))
    return servers + [one for one in due if one.node not in seats and one.node in present]


def living_servers(node: Node) -> list[Known]:
    """Return the servers that report a working API and are not considered dead."""
    alive = heard_servers(node.directory, node.standing.plan)
    return [known for known in alive if known.endpoint is not None]


def vip_of(node: Node) -> VirtualAddress:
    """Return the state of the VIP as `node` sees it."""
    return see_vip(node.directory, node.standing, node.vip, node.observed)


def _cluster(
    node: Node, present: frozenset[NodeId], vip: VirtualAddress, now: Moment
) -> ClusterStatus:
    servers, plan = living_servers(node), node.standing.plan
    # The stored records of other nodes may predate this node's start.
    fresh = present if node.observed is not None else present - {node.me}
    fresh -= _unsynced_peers(node.directory)
    records = [known.k3s for known in servers if known.k3s is not None and known.node in fresh]
    endpoint = vip.instead or (servers[0].endpoint if servers else None)
    if vip.address is not None and vip.problem is None:
        endpoint = api_url(vip.address)
    counts = [record.nodes_ready for record in records if record.nodes_ready is not None]
    version = node.observed.version if node.observed is not None else ""
    versions = [version, *(record.version for record in records)]
    outlook = outlook_now(node.directory, servers_of(node))
    restarts = pending_restarts(node, present)
    reason = restarts[0].k3s.restart if restarts and restarts[0].k3s is not None else None
    return ClusterStatus(
        endpoint=endpoint,
        servers=tuple(known.node_ip for known in servers if known.node_ip is not None),
        control_plane_ready=sum(
            _k3s_of(node, one, now)[0] == "ready" for one in servers if one.node in fresh
        ),
        control_plane_seats=len(plan.seats) if plan is not None else None,
        nodes_ready=max(counts, default=None),
        k3s_version=next((one for one in versions if one), None),
        control_plane_wanted=outlook.wanted or None if outlook is not None else None,
        spares=_spares(node),
        restarts=tuple(one.name for one in restarts),
        restarts_why=str(reason) if reason else None,
        rolls_back=_rollback_server(node.directory, servers_of(node), epoch=node.standing.epoch),
        single_replicas=single_replicas(node.directory, servers_of(node)),
    )


def _rollback_server(directory: Directory, servers: Iterable[NodeId], *, epoch: int) -> str | None:
    """Return the name of the server that is restoring a snapshot, until its API answers again."""
    for known in (directory[one] for one in servers):
        if known.k3s is None or not known.k3s.calls:
            continue
        begins = known.k3s.resetting
        if begins > epoch or (begins == epoch > 0 and known.endpoint is None):
            return known.name
    return None


_VALUE_SHOWN_BYTES = 64
_RECORDS = {
    "facts": Facts,
    "k3s": K3sRecord,
    "links": tuple[LinkRecord, ...],
    "ports": PortsRecord,
    "checks": ChecksRecord,
    "findings": FindingsRecord,
    "kubelets": KubeletsRecord,
    "care": NextStepRecord,
    "leaves": bool,
}


class LedgerRow(msgspec.Struct, frozen=True, kw_only=True):
    """One entry of the ledger listing. The ledger stores only entries with a valid signature."""

    author: str
    name: str
    key: str
    seq: int
    stamp_ms: int
    age_s: float | None  # None for a timestamp in the future.
    size: int
    signature: Literal["valid"] = "valid"
    value: object


def ledger_rows(
    node: Node, now: Moment, *, author: str | None = None, prefix: str | None = None
) -> tuple[LedgerRow, ...]:
    """Return the ledger's entries, sorted by key and author, without tombstones.

    `author` filters by a node's id or name, or a prefix of either. `prefix` filters by key. Ages
    are relative to the wall clock of `now`.
    """
    rows = []
    for entry in sorted(node.replica.entries.values(), key=lambda one: (one.key, one.author)):
        name = node.directory.name(entry.author)
        if entry.value is None or not entry.key.startswith(prefix or ""):
            continue
        if author and not (entry.author.startswith(author) or name.startswith(author)):
            continue
        age_ms = now.wall_ms - entry.stamp_ms
        rows.append(
            LedgerRow(
                author=entry.author,
                name=name,
                key=entry.key,
                seq=entry.seq,
                stamp_ms=entry.stamp_ms,
                age_s=round(age_ms / 1000, 1) if age_ms >= 0 else None,
                size=len(encode_entry(entry)),
                value=_shown_value(node, entry.key, entry.value),
            )
        )
    return tuple(rows)


def _shown_value(node: Node, key: str, value: bytes) -> object:
    """Return a ledger value for display: decoded if the type is known, else truncated hex."""
    parts = key.split("/")
    if parts[0] == "genesis":
        return _shown_decision(node, value)
    if parts[:2] in (["cluster", "seats"], ["cluster", "revision"]):
        return msgspec.to_builtins(read_seats(key, value, network_id=node.network_id).record)
    record = _RECORDS.get(parts[2]) if parts[0] == "node" and len(parts) == 3 else None
    if record is not None:
        try:
            return msgspec.to_builtins(
                msgspec.msgpack.decode(value, type=record), builtin_types=(), str_keys=True
            )
        except UNREADABLE:
            pass  # From a newer version, or malformed: shown as hex.
    rest = "…" if len(value) > _VALUE_SHOWN_BYTES else ""
    return value[:_VALUE_SHOWN_BYTES].hex() + rest


def _shown_decision(node: Node, record: bytes) -> object:
    # The record was verified when it entered the ledger.
    found = read_record(record, network_id=node.network_id, quorum=node.bounds.quorum)
    return {
        "decided": found.slot,
        "generation": found.generation,
        "ballot": {"round": found.ballot.round, "proposer": node.directory.name(found.ballot.node)},
        "signers": [node.directory.name(signer) for signer in found.signers],
        "value": msgspec.to_builtins(msgspec.structs.asdict(found.value)),
    }
