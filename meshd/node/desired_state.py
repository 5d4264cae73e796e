"""Desired state of the local k3s, as a pure function of cluster decisions and peers' records.

Invariants: no worker is started and no VIP is configured before DONE. `cluster-init` runs only
after STARTED. A join address is another server's own address. Before DONE, k3s under a leased plan
has a deadline.

A server that lost its database cannot rejoin while etcd lists its old member. That member is
removed only on the server's own report. `roles.membership.repair` replaces unreachable servers.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Literal

from ledger import Instant, NodeId
from meshd.domain.events import AllowedNodes, DesiredState, Retire
from meshd.domain.k3s_flags import Pairs, shared_part
from meshd.domain.k3s_versions import minor_of
from meshd.domain.names import name_suffix
from meshd.domain.records import Facts
from meshd.node.directory import Directory, Known
from roles import NO_LEASE, ClusterPlan, GenesisState, RoleWish, Seat
from roles.membership.seats import Succession


def members_to_remove(directory: Directory, plan: ClusterPlan) -> tuple[str, ...]:
    """Return the Node names of etcd members with a lost database that this server must remove.

    Only the first remaining server of the plan acts, and only if all remaining servers are ready,
    so quorum never depends on the removed member.
    """
    seats = [directory[seat.node] for seat in plan.seats]
    lost = [one for one in seats if (record := one.k3s_in(plan)) and record.lost_database]
    others = [one for one in seats if one not in lost]
    if not others or others[0].node != directory.me:
        return ()
    if not all(one.k3s_in(plan) and one.is_ready for one in others):
        return ()
    if any(one.node not in directory.present() for one in others):
        return ()
    names = {seat.node: seat.node_name for seat in plan.seats}
    return tuple(names[known.node] for known in lost)


def dead_nodes_to_delete(directory: Directory, succession: Succession) -> tuple[str, ...]:
    """Return the Nodes of servers that an etcd reset declared dead, for the survivor to delete.

    Empty once this node has reported them deleted: a machine that returns as a worker gets a Node
    of the same name, which must not be mistaken for the old one.
    """
    record = directory[directory.me].k3s
    if not succession.chain or (record is not None and record.epoch >= succession.epoch):
        return ()
    last = succession.chain[-1].record
    if last.survivor != directory.me:
        return ()
    seats = succession.before_last
    return tuple(seat.node_name for seat in seats if seat.node in last.dead)


SeatKind = Literal["initialiser", "server", "worker", "none"]

SERVER_SECRETS = ("agent-token", "server-token")
WORKER_SECRETS = ("agent-token",)


@dataclass(frozen=True, slots=True, kw_only=True)
class DecidedState:
    """The decisions of the current bootstrap attempt and later changes, as known to this node."""

    generation: int = 1
    plan: ClusterPlan | None = None
    started: bool = False
    may_initialise: bool = False  # STARTED names this node, and its intent is persisted.
    formed: bool = False
    lease_until: Instant | None = None  # When the local k3s must stop; None: no limit.
    stop: bool = False  # The local k3s of this plan must stop permanently.
    abandoned: tuple[str, ...] = ()  # Cluster ids of abandoned bootstrap attempts.
    succession: Succession = field(default_factory=Succession)  # Later changes, applied to `plan`.
    is_adopted: bool = False  # The cluster ran before meshd did.
    unadopted: tuple[str, ...] = ()  # Servers of an adopted cluster that have never had a seat.

    @property
    def epoch(self) -> int:
        """The number of etcd membership resets in the history that this node follows."""
        return self.succession.epoch

    @classmethod
    def of(cls, state: GenesisState, succession: Succession | None = None) -> DecidedState:
        """Combine the bootstrap decisions in `state` with the later changes in `succession`.

        The slots are used, not the phase: a node that stops voting keeps its decisions.
        """
        since = succession or Succession()
        seated = {seat.node_name for seat in state.plan.seats} if state.plan else set()
        left = () if since.epoch else {*state.first_voters} - seated - since.ever_seated
        return cls(
            is_adopted=state.plan is not None and _is_adopted(state.plan),
            unadopted=tuple(sorted(left)),
            generation=state.generation,
            plan=since.plan or state.plan,
            succession=since,
            started=state.started,
            may_initialise=state.may_initialise,
            formed=state.formed,
            lease_until=state.lease_until,
            stop=state.stop,
            abandoned=state.abandoned,
        )


def _is_adopted(plan: ClusterPlan) -> bool:
    first, *others = plan.seats
    return not (plan.leased or others or first.node_name.endswith(name_suffix(first.node)))


NO_K3S = DesiredState(seat="none", plan=None, formed=False)


def seat_in(plan: ClusterPlan | None, node: NodeId, wish: RoleWish) -> SeatKind:
    """Return a node's role under `plan`: initialiser, server, worker, or none if it opted out."""
    if plan is None:
        return "none"
    if plan.seat_of(node) is not None:
        return "initialiser" if plan.initialiser == node else "server"
    return "none" if wish == "none" else "worker"


def desired_state_for(
    directory: Directory,
    *,
    wish: RoleWish,
    standing: DecidedState,
    sealed: Mapping[str, bytes],
    hold: str | None = None,
    was_rotated: bool = False,
) -> DesiredState:
    """Return the desired state of k3s on this node.

    `sealed` maps secret names to the ciphertexts for this node. `hold` is a reason that k3s must
    not start now, whatever was decided. `has_roll` is true if the token was ever rotated.
    """
    desired = _state_under_plan(directory, wish=wish, standing=standing, sealed=sealed)
    if standing.succession.revision > 0:
        desired = replace(
            desired,
            epoch=standing.epoch,
            revision=standing.succession.revision,
            retire=_retire(directory, standing, wish),
            survivor=standing.succession.survivor == directory.me,
            readdressed=standing.succession.readdressed,
        )
    if desired.seat == "none" or desired.plan is None:
        return replace(desired, abandoned=standing.abandoned) if standing.abandoned else desired
    serves = desired.formed and desired.seat != "worker"
    lost = members_to_remove(directory, desired.plan) if serves else ()
    reachable = _reachable_servers(directory, desired.plan, standing) if serves else ()
    return replace(
        desired,
        abandoned=standing.abandoned,
        hold=hold,
        awaits_turn=serves and _awaits_turn(directory, desired.plan),
        has_unadopted=bool(standing.unadopted),
        overlay=_overlay_address(directory, desired.plan),
        servers_version=_version_to_match(directory, desired),
        remove=(*lost, *dead_nodes_to_delete(directory, standing.succession)),
        rival=_rival_reset(directory, desired.plan, standing) if serves else None,
        reachable=reachable,
        serving=tuple(
            directory.name(one) for one in reachable if has_live_api(directory[one], desired.plan)
        ),
        paused=tuple(
            (one, record.paused_for)
            for one in reachable
            if (record := directory[one].k3s) is not None and record.paused_for
        ),
        pause=_rollback_elsewhere(directory, desired.plan, standing) if serves else None,
        restart=desired.seat == "worker" and _may_restart(directory, desired.plan),
        settings=shared_settings_digest(directory, desired.plan) if serves else "",
        allowed_nodes=_allowed_nodes(directory, desired.plan) if serves and was_rotated else None,
        applied=_settings_to_match(directory, desired) if desired.formed else None,
        static_vip=_static_vip(directory, desired.plan) if serves else (),
    )


def _awaits_turn(directory: Directory, plan: ClusterPlan) -> bool:
    """Return whether this server must delay its takeover, because another one's goes first.

    The controller seats one server at a time. But released servers keep their seats.
    """
    if not directory[directory.me].stands_by:
        return False
    here = [directory[seat.node] for seat in plan.seats if seat.node in directory.present()]
    first = next(one.node for one in here if one.stands_by)
    return first != directory.me or not all(one.is_ready or one.stands_by for one in here)


def other_vip_interfaces(directory: Directory, plan: ClusterPlan) -> Iterator[tuple[Seat, Facts]]:
    """Yield the servers whose VIP interface differs from the one in kube-vip's DaemonSet.

    Servers that have lost their address or have no VIP configured are skipped.
    """
    for seat in plan.seats if plan.vip and plan.vip_interface else ():
        facts = directory[seat.node].facts
        if facts is None or facts.vip is None or facts.node_ip != seat.node_ip:
            continue
        if facts.vip_interface != plan.vip_interface:
            yield seat, facts


def _static_vip(directory: Directory, plan: ClusterPlan) -> tuple[tuple[str, str], ...]:
    """Return (Node name, interface) of the servers that run kube-vip as a static pod.

    An older meshd, which does not publish `applied`, writes no static pod and is skipped.
    """
    found = other_vip_interfaces(directory, plan)
    return tuple(
        (seat.node_name, facts.vip_interface) for seat, facts in found if facts.applied is not None
    )


def _settings_to_match(directory: Directory, desired: DesiredState) -> Pairs | None:
    """Return the changeable settings of the server that this node joins, if it publishes them."""
    seats = desired.plan.seats if desired.plan is not None else ()
    joined = (directory[seat.node].facts for seat in seats if seat.node_ip in desired.join[:1])
    return next((facts.applied for facts in joined if facts is not None), None)


def _allowed_nodes(directory: Directory, plan: ClusterPlan) -> AllowedNodes:
    """Return the Nodes to allow and to deny. An outsider using a member's name cannot evict it."""
    names = {seat.node: seat.node_name for seat in plan.seats}
    names |= {one.node: one.facts.node_name for one in directory if one.facts is not None}
    inside = {node for node in names if not directory[node].is_outside}
    known = {names[node] for node in inside}
    return AllowedNodes(
        members=tuple(sorted(names[node] for node in inside & directory.present())),
        outside=tuple(sorted({*names.values()} - known)),
        seated=tuple(seat.node for seat in plan.seats if directory[seat.node].is_outside),
    )


def shared_settings_digest(directory: Directory, plan: ClusterPlan) -> str:
    """Return the digest of the extra k3s settings that all servers have configured.

    Return "" while the servers disagree, or once k3s on any of them has failed with them.
    """
    records = [directory[seat.node].k3s for seat in plan.seats]
    found = {(record.settings or "") if record is not None else "" for record in records}
    refused = {record.refused for record in records if record is not None}
    return found.pop() if len(found) == 1 and not found & refused else ""


def have_settings_failed(directory: Directory, plan: ClusterPlan) -> bool:
    """Return whether k3s failed with the shared settings, which a new server would start with."""
    records = [directory[seat.node].k3s for seat in plan.seats]
    refused = [record.refused or "" for record in records if record is not None]
    return any(one and one == shared_part(one) for one in refused)


def _may_restart(directory: Directory, plan: ClusterPlan) -> bool:
    """Return whether this worker may restart k3s now: after the servers, one worker at a time.

    A worker that fails to restart blocks the rest. No worker may become newer than a server
    (Kubernetes, "Version Skew Policy").
    """
    mine = directory[directory.me].k3s
    if mine is None or not mine.restart:
        return False
    servers = [directory[seat.node].k3s for seat in plan.seats]
    present = [node for node in directory.present() if plan.seat_of(node) is None]
    workers = {node: record for node in present if (record := directory[node].k3s) is not None}
    if any(one.state != "ready" for one in workers.values()):
        return False
    if mine.urgent:  # Quorum does not depend on workers, so do not wait for servers.
        urgent = (node for node, record in workers.items() if record.urgent)
        return directory.me == min(urgent, default=None)  # It may just have become a server.
    if any(one is None or one.state != "ready" for one in servers):
        return False
    newest = minor_of(mine.version) or (0, 0)
    if any(one.restart or (minor_of(one.version) or newest) < newest for one in servers if one):
        return False
    return directory.me == min(node for node, record in workers.items() if record.restart)


def _rival_reset(directory: Directory, plan: ClusterPlan, standing: DecidedState) -> str | None:
    """Return the name of a reachable server with a lower id that is resetting etcd, or None."""
    for seat in sorted(affected_seats(plan, standing.succession), key=lambda seat: seat.node):
        if seat.node >= directory.me:
            break
        known = directory[seat.node]
        if is_resetting(known, plan, standing.epoch) and seat.node in directory.present():
            return known.name
    return None


def _rollback_elsewhere(
    directory: Directory, plan: ClusterPlan, standing: DecidedState
) -> tuple[str, str] | None:
    """Return (server name, request id) of a snapshot rollback on another server, or None.

    That server need not be reachable: it may have restored its snapshot and then been cut off.
    """
    for node in sorted(seat.node for seat in plan.seats if seat.node != directory.me):
        known = directory[node]
        if is_resetting(known, plan, standing.epoch) and known.k3s and known.k3s.calls:
            return known.name, known.k3s.calls
    return None


def is_resetting(known: Known, plan: ClusterPlan, epoch: int) -> bool:
    """Return whether a server reports an etcd cluster reset in progress. Only for servers."""
    record = known.k3s_in(plan)
    return record is not None and record.resetting > epoch


def _reachable_servers(
    directory: Directory, plan: ClusterPlan, standing: DecidedState
) -> tuple[NodeId, ...]:
    """Return the other reachable servers while this node resets etcd; otherwise nothing."""
    if not is_resetting(directory[directory.me], plan, standing.epoch):
        return ()
    present = directory.present()
    seats = affected_seats(plan, standing.succession)
    return tuple(seat.node for seat in seats if seat.node in present and seat.node != directory.me)


def affected_seats(plan: ClusterPlan, succession: Succession) -> tuple[Seat, ...]:
    """Return the current servers, plus the servers named in conflicting etcd cluster resets."""
    rivals = (one for one in succession.rivals if one not in succession.chain)
    others = (seat for rival in rivals for seat in rival.record.seats)
    return tuple({seat.node: seat for seat in (*others, *plan.seats)}.values())


def has_live_api(known: Known, plan: ClusterPlan) -> bool:
    """Return whether a node reports a live API server of this cluster, in any epoch."""
    return known.k3s_in(plan) is not None and known.endpoint is not None


def _retire(directory: Directory, standing: DecidedState, wish: RoleWish) -> Retire | None:
    plan = standing.plan
    if plan is None:
        return None
    serving = any(
        _serves_current_epoch(directory[seat.node], plan, standing) and seat.node != directory.me
        for seat in plan.seats
        if seat.node in directory.present()
    )
    seat = plan.seat_of(directory.me)
    return Retire(
        cluster_id=plan.cluster_id,
        epoch=standing.epoch,
        revision=standing.succession.revision,
        wholly=seat_in(plan, directory.me, wish) not in ("initialiser", "server"),
        now=serving,
        address=seat.node_ip if seat is not None else None,
    )


def _state_under_plan(
    directory: Directory, *, wish: RoleWish, standing: DecidedState, sealed: Mapping[str, bytes]
) -> DesiredState:
    plan = standing.plan
    if plan is None or not (standing.started or standing.formed):
        return NO_K3S
    seat = seat_in(plan, directory.me, wish)
    if seat == "none" or standing.stop:
        stop = standing.stop and seat != "none"
        until = NO_LEASE if stop else None
        return DesiredState(
            seat=seat, plan=plan, formed=standing.formed, lease_until=until, stop=stop
        )
    join = servers_to_join(directory, standing)
    desired = DesiredState(
        seat=seat,
        plan=plan,
        formed=standing.formed,
        join=join,
        lease_until=standing.lease_until,
    )
    if seat == "initialiser":
        if not (standing.may_initialise or standing.formed):
            return NO_K3S
        # Once formed it gets join addresses, so a lost database never causes a second cluster-init.
        return desired if standing.formed else replace(desired, join=())
    if seat == "server" and not sealed.keys() >= {*SERVER_SECRETS} and _was_worker(directory):
        seat, desired = "worker", replace(desired, seat="worker")  # Until it has the server tokens.
    needed = SERVER_SECRETS if seat == "server" else WORKER_SECRETS
    provided = tuple((name, sealed[name]) for name in needed if name in sealed)
    alone = seat == "server" and len(plan.seats) == 1  # After a reset there is no server to join.
    if seat == "worker":
        desired = replace(desired, join=_worker_join_targets(directory, standing, join))
    if not (desired.join or alone) or len(provided) < len(needed):
        return NO_K3S
    return replace(desired, sealed=provided)


def _worker_join_targets(
    directory: Directory, standing: DecidedState, servers: tuple[str, ...]
) -> tuple[str, ...]:
    """Return the server addresses that a worker can join, best first.

    Servers that can report Node readiness come first, and a new worker waits for one. Any other
    server rejects the agent as too early, and the agent then waits up to 10 s to retry.
    """
    plan = standing.plan
    assert plan is not None
    records = ((seat.node_ip, directory[seat.node].k3s) for seat in plan.seats)
    taking = {ip for ip, one in records if one is not None and one.nodes_ready is not None}
    ranked = sorted(servers, key=lambda address: address not in taking)
    return tuple(ip for ip in ranked if ip in taking or _had_desired_state(directory, plan))


def _was_worker(directory: Directory) -> bool:
    """Return whether this node's own published record still shows it as a worker."""
    record = directory[directory.me].k3s
    return record is not None and record.seat == "worker"


def _overlay_address(directory: Directory, plan: ClusterPlan) -> str | None:
    """Return this node's overlay address: "" if not yet assigned, None without an overlay."""
    if plan.network != "overlay":
        return None
    seat, facts = plan.seat_of(directory.me), directory[directory.me].facts
    if seat is not None:
        return seat.node_ip
    return (facts.overlay if facts is not None else None) or ""


def _version_to_match(directory: Directory, desired: DesiredState) -> str:
    """Return the k3s version to match: the join target's, or for a worker the oldest server's."""
    seats = desired.plan.seats if desired.plan is not None else ()
    records = [(seat.node_ip, directory[seat.node].k3s) for seat in seats]
    found = {ip: one.version for ip, one in records if one is not None and minor_of(one.version)}
    if desired.seat == "worker":
        return min(found.values(), key=lambda one: minor_of(one) or (0, 0), default="")
    return next((found[ip] for ip in desired.join[:1] if ip in found), "")


def servers_to_join(directory: Directory, standing: DecidedState) -> tuple[str, ...]:
    """Return the addresses of the servers that this node can join now, the initialiser first.

    After bootstrap these are the servers whose API answers, preferring reachable ones. If none
    answers, all other servers are returned: after a power cut etcd answers only once a quorum has
    started. After a reset, only servers known to have had the new database are included.
    """
    plan = standing.plan
    assert plan is not None
    if not standing.formed:
        server = _bootstrap_join_target(directory, plan)
        return () if server is None else (server.node_ip,)
    here = directory[directory.me].node_ip  # This machine's old identity may still have a seat.
    others = [s for s in plan.seats if s.node != directory.me and s.node_ip != here]
    others.sort(key=lambda seat: seat.node != plan.initialiser)  # Stable: the rest keep plan order.
    serving = [s for s in others if _serves_current_epoch(directory[s.node], plan, standing)]
    alive = [seat for seat in serving if not directory[seat.node].is_gone]
    present = directory.present()  # A new node has not seen earlier server failures.
    chosen = [seat for seat in alive if seat.node in present] or alive or serving
    if not chosen:
        chosen = [seat for seat in others if _may_have_database(directory, seat.node, standing)]
    return tuple(seat.node_ip for seat in chosen)


def _bootstrap_join_target(directory: Directory, plan: ClusterPlan) -> Seat | None:
    """Return the server to join during bootstrap, or None if this node must wait.

    k3s starts as soon as that server answers. If two members join a leaderless etcd, raft drops one
    request and k3s waits 20 s, so only the first joiner may join the initialiser that early. The
    third of three joins the second, unless that one does not come up. An etcd member that learns
    late of a new member would crash its k3s (seen with v1.34.1); the join target never learns late.
    """
    first, *joining = sorted(plan.seats, key=lambda seat: seat.node != plan.initialiser)
    if directory.me not in [seat.node for seat in joining]:
        return None  # Only the planned servers join before DONE.
    second, record = joining[0], directory[first.node].k3s
    voters = (
        record.voters if record is not None and has_live_api(directory[first.node], plan) else ()
    )
    is_second = directory.me == second.node
    is_last = not is_second and len(joining) == 2
    server = second if is_last and (not voters or second.node_name in voters) else first
    early = is_second or server == second
    begins = directory[server.node].k3s_in(plan) is not None if early else bool(voters)
    return server if begins or _had_desired_state(directory, plan) else None


def _may_have_database(directory: Directory, node: NodeId, standing: DecidedState) -> bool:
    """Return whether a server whose API is down may have the current epoch's database.

    Always true on the survivor of a reset, which has the database and only needs some address.
    """
    survivor, record = standing.succession.survivor, directory[node].k3s
    if standing.epoch == 0 or survivor in (node, directory.me):
        return True
    return (
        record is not None
        and record.epoch >= standing.epoch
        and follows_same_reset(directory[node], standing)
    )


def follows_same_reset(known: Known, standing: DecidedState) -> bool:
    """Return whether a node reports the same latest etcd cluster reset as this node."""
    head = standing.succession.head.hex()
    return standing.epoch == 0 or (known.k3s is not None and known.k3s.seats == head)


def _had_desired_state(directory: Directory, plan: ClusterPlan) -> bool:
    """Return whether this node's persisted record shows an earlier desired state under `plan`."""
    return directory[directory.me].k3s_in(plan) is not None


def _serves_current_epoch(known: Known, plan: ClusterPlan, standing: DecidedState) -> bool:
    """Return whether a server's API answers, using the database of the latest etcd reset."""
    record = known.k3s
    is_of_now = record is not None and record.epoch >= standing.epoch
    return has_live_api(known, plan) and is_of_now and follows_same_reset(known, standing)
