"""Control-plane repair, run on the server that holds the membership controller's Lease. Pure.

It gathers the inputs of `roles.membership.repair`, turns its steps into effects and publishes its
progress. Invariant: a membership change is stored in the cluster before it reaches the ledger.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Protocol

import msgspec

from ledger import Instant, Moment, NodeId, Signer
from meshd.domain.k3s_flags import fits_cluster, shared_part
from meshd.domain.k3s_versions import minor_of
from meshd.domain.records import REMOVED_MAX, TERM_MAX, K3sRecord, NextStepRecord, printable
from meshd.errors import MeshdError, NotPermitted, UsageError, fix_of
from meshd.node.desired_state import DecidedState, have_settings_failed, is_resetting
from meshd.node.directory import Directory, Known
from meshd.node.network.sites import sites_of
from roles import LONG_AGO, Candidate, ClusterPlan, Finding, Ranking, Seat, Wait
from roles.membership.allow_list import AllowLists, allow_list_records
from roles.membership.repair import next_step, why_excluded
from roles.membership.repair_state import (
    LEASE_S,
    AdoptionView,
    ChangeVip,
    ClusterObservation,
    CompareAndSwap,
    HandOver,
    MembershipState,
    PendingChange,
    Progress,
    Remove,
    RepairAction,
    RepairStep,
    RepairTimeouts,
    RepairWatch,
    Restart,
    SetSeats,
    Unlabel,
    WriteState,
)
from roles.membership.seats import (
    BadRecord,
    SeatsChange,
    Succession,
    origin_of,
    read_change,
    sign_seats,
)
from roles.ranking import failures_tolerated, rank_spares


def carer_of(directory: Directory, servers: Collection[NodeId]) -> Known | None:
    """Return the membership controller's current or last leader; None if it is unknown."""
    seats = [directory[node] for node in servers]
    turns = {one.node: one.outlook.turn for one in seats if one.outlook is not None}
    return max(
        (one for one in seats if one.node in turns), key=lambda one: turns[one.node], default=None
    )


def outlook_now(directory: Directory, servers: Collection[NodeId]) -> NextStepRecord | None:
    """Return the controller leader's published next step; None unless it is reachable and ready."""
    carer = carer_of(directory, servers)
    if carer is None or carer.node not in directory.present():
        return None
    return carer.outlook if carer.is_ready else None


def barred_workers(directory: Directory, servers: Collection[NodeId]) -> tuple[NodeId, ...]:
    """Return the workers excluded from promotion, as last published by the controller's leader."""
    carer = carer_of(directory, servers)
    return carer.outlook.barred if carer is not None and carer.outlook is not None else ()


def was_taken_out(directory: Directory, servers: Collection[NodeId], known: Known) -> bool:
    """Return whether an unreachable machine was removed on purpose or was never admitted."""
    carer = carer_of(directory, servers)
    removed = carer.outlook.removed if carer is not None and carer.outlook is not None else ()
    return known.is_outside or known.leaves or known.node in removed


def outlook_of(
    step: RepairStep | Wait | None,
    state: MembershipState,
    directory: Directory,
    plan: ClusterPlan,
    *,
    observation: ClusterObservation,
    now: Moment,
    turn: int,
) -> NextStepRecord:
    """Return the progress report that the controller's leader publishes about its next step."""
    wait = step if isinstance(step, Wait) else Wait("")
    until, present = wait.until, directory.present()
    barred = [one for one in state.barred if one in present and plan.seat_of(one) is None]
    return NextStepRecord(
        turn=turn,
        wanted=state.target,
        doing=_with_names(_step_text(step, state, directory), directory),
        waits=_with_names(wait.text, directory),
        until_ms=0 if until is None else now.wall_ms + round((until - now.at) * 1000),
        then=_with_names(wait.then, directory),
        removed=_removed_machines(directory, plan, state, observation.nodes),
        barred=tuple(barred[:REMOVED_MAX]),
    )


def _step_text(step: RepairStep | Wait | None, state: MembershipState, directory: Directory) -> str:
    """Describe the step in progress, as a sentence without a full stop; "" while waiting."""
    match step:
        case None | Wait():
            return ""
        case Restart():
            return f"k3s on {directory.name(directory.me)} is being restarted: {step.why}"
        case HandOver():
            return "another server is taking over the next step"
        case Unlabel():
            return f"{step.node_name}'s Node is losing its control-plane role"
        case ChangeVip():
            return f"the VIP is changing to {step.vip or 'none'}"
        case WriteState() | SetSeats() | Remove():
            work = step.state.work if isinstance(step, WriteState) else None
            return _change_text(work or state.work, directory)


def _change_text(change: PendingChange | None, directory: Directory) -> str:
    if change is None:
        return "the list of servers is being rewritten"
    name = directory.name(change.seat.node)
    if change.comes and not change.failed:
        return Progress.BECOMES_SERVER.about(name)
    return f"{name} is being removed from the servers"


def _removed_machines(
    directory: Directory, plan: ClusterPlan, state: MembershipState, nodes: Collection[str]
) -> tuple[NodeId, ...]:
    """Return the unreachable machines that were removed from the cluster on purpose.

    An operator declared them dead or deleted their Nodes. `nodes` are the remaining Node names.
    """
    present, found = directory.present(), []
    for known in directory:
        if known.node in present or known.facts is None:
            continue
        is_deleted = known.k3s_in(plan) is not None and known.facts.node_name not in nodes
        if known.node in state.given_up or (is_deleted and plan.seat_of(known.node) is None):
            found.append(known)
    found.sort(key=lambda one: one.since[1].at if one.since is not None else 0.0, reverse=True)
    return tuple(sorted(one.node for one in found[:REMOVED_MAX]))


def _with_names(text: str, directory: Directory) -> str:
    """Replace the Kubernetes Node names in a text with the machines' display names."""
    for known in directory:
        if known.facts is not None:
            text = text.replace(known.facts.node_name, known.name)
    return printable(text)


CHANGES_PROTOCOL = 2
"""Minimum `protocol_max` of meshd versions that can read single-server membership changes."""

ADDRESS_PROTOCOL, NO_ADDRESS_PROTOCOL = 3, 4
"""Minimum `protocol_max` of meshd versions that can read a change, or a removal, of the VIP."""

RECORDS_KEPT = 9
"""Number of change records kept in the ConfigMap. Each is needed only until the ledger has it."""


OVERDUE_S = 600.0
"""Time after which a normally transient wait becomes a warning, regardless of `repair_after`.
Kubernetes needs a minute to notice a dead server, and a join may take six.
"""


class _Ledger(Protocol):
    """The part of `meshd.node.ingest.LedgerView` that the planner reads."""

    me: NodeId
    directory: Directory
    allow_lists: AllowLists

    @property
    def records(self) -> Mapping[bytes, object]: ...


class RepairPlanner:
    """Turns cluster observations into repair actions while this server holds the leader Lease."""

    def __init__(self, signer: Signer, network_id: str, repair_after_s: float) -> None:
        self._signer = signer
        self._network_id = network_id
        self.timeouts = RepairTimeouts(repair_after_s=repair_after_s)
        self._watch = RepairWatch(signer.node_id, self.timeouts)
        self._outlook: NextStepRecord | None = None  # As of the last observation.
        self._wait = Wait("")  # Likewise.
        self._observed_at = self._waits_since = LONG_AGO

    def waits_for(self, now: float) -> str | None:
        """Return what repair is waiting for: "" for nothing, None if this server is not leader."""
        if self._outlook is None or now - self._observed_at > 4 * LEASE_S:  # A poll may fail.
            return None
        return self._outlook.waits

    def health(self, now: Instant) -> Iterator[Finding]:
        """Yield a warning if repair has been blocked for too long."""
        after_s = self.timeouts.settled_s if self._wait.fails else OVERDUE_S
        if (why := self.waits_for(now)) and now - self._waits_since >= after_s:
            yield Finding(
                code="MESH-4045",
                severity="warning",
                text=f"the control plane is degraded, and meshd is waiting for {why}",
                fix=self._wait.fix,
            )

    def plan_actions(
        self, observation: ClusterObservation, view: _Ledger, standing: DecidedState, now: Moment
    ) -> tuple[list[tuple[str, bytes]], list[RepairAction]]:
        """Return the ledger writes, as (key, value), and the repair actions to run after them."""
        records = [*view.allow_lists.to_publish(observation.records)]
        for key, value in observation.records:
            with suppress(BadRecord):
                if read_change(value, network_id=self._network_id).digest not in view.records:
                    records.append((key, value))
        steps = self._next_actions(view.directory, standing, observation, now)
        if self._outlook is not None and self._outlook.differs_from(
            view.directory[view.me].outlook
        ):
            records.append((f"node/{view.me}/care", msgspec.msgpack.encode(self._outlook)))
        return records, steps

    def _next_actions(
        self,
        directory: Directory,
        standing: DecidedState,
        observation: ClusterObservation,
        now: Moment,
    ) -> list[RepairAction]:
        """Return the next repair action, as a list of at most one."""
        plan, known = standing.plan, standing.succession
        if plan is None or not standing.formed or plan.seat_of(directory.me) is None:
            return []
        state = observation.state
        if state is None or (state.epoch, state.revision) < (known.epoch, known.revision):
            return [_rebase_state(directory, plan, known, observation)]
        view = self._watch.observe(
            observation,
            state,
            now.at,
            seats=plan.seats,
            reachable=directory.present(),
            healthy=[one.node for one in directory if one.is_ready],
            spares=[]
            if have_settings_failed(directory, plan)
            else ready_spares(directory, plan, barred=()),
            workers=_workers(directory, plan),
            wall_ms=now.wall_ms,
            sites=sites_of(directory, plan),
        )
        due = _restarts(directory, plan)
        view = replace(
            view,
            obstacle=_blocker(directory, standing, state),
            restarts={node: str(one.restart) for node, one in due.items()},
            urgent=[node for node, one in due.items() if one.urgent],
            vip_holders=[node for node, one in due.items() if one.vip_here],
            vip_change=_vip_change(directory, plan),
            adoption=_adoption_view(directory, standing, observation),
        )
        step = next_step(view, now.at)
        if self._outlook is None or not self._outlook.waits or self._outlook.until_ms:
            self._waits_since = now.at  # A countdown does not count as waiting.
        turn = self._term(directory, plan)
        self._outlook = outlook_of(
            step, state, directory, plan, observation=observation, now=now, turn=turn
        )
        if standing.is_adopted:
            left = _unadopted_nodes(directory, observation)
            self._outlook = msgspec.structs.replace(self._outlook, unadopted=left)
        wait = step if isinstance(step, Wait) else Wait("")
        self._wait = replace(wait, fix=_with_names(wait.fix, directory))
        self._observed_at = now.at
        return self._actions_of(step, standing, plan, observation, now)

    def _actions_of(
        self,
        step: RepairStep | Wait | None,
        standing: DecidedState,
        plan: ClusterPlan,
        observation: ClusterObservation,
        now: Moment,
    ) -> list[RepairAction]:
        """Return the action that executes a step, as a list of at most one."""
        match step:
            case None | Wait():
                return []
            case WriteState():
                return [
                    CompareAndSwap(
                        version=observation.version, state=step.state, records=observation.records
                    )
                ]
            case SetSeats() | ChangeVip():
                record = self._sign(standing, plan, step, now)
                last = read_change(record[1], network_id=self._network_id).digest
                assert observation.state is not None
                follows = observation.state.follow(last, revision=standing.succession.revision + 1)
                allow_lists = allow_list_records(observation.records)
                changes = [one for one in observation.records if one not in allow_lists]
                kept = (*allow_lists, *changes[-RECORDS_KEPT:], record)
                return [CompareAndSwap(version=observation.version, state=follows, records=kept)]
            case Remove() | Restart():
                step = replace(step, seen_at=observation.at)
            case HandOver() | Unlabel():
                pass
        return [step]

    def _term(self, directory: Directory, plan: ClusterPlan) -> int:
        """Return this server's leadership term: a new one if another server had the last."""
        mine = directory[directory.me].outlook
        servers = [directory[seat.node].outlook for seat in plan.seats]
        last = max((one.turn for one in servers if one is not None), default=0)
        goes_on = self._outlook is not None and mine is not None and mine.turn == last
        return last if goes_on else min(last + 1, TERM_MAX)

    def _sign(
        self, standing: DecidedState, plan: ClusterPlan, step: SetSeats | ChangeVip, now: Moment
    ) -> tuple[str, bytes]:
        """Sign a membership or VIP change, and return its ledger key and value."""
        known = standing.succession
        record = SeatsChange(
            network_id=self._network_id,
            cluster_id=plan.cluster_id,
            epoch=known.epoch,
            revision=known.revision + 1,
            before=known.last or origin_of(plan),
            signer=self._signer.node_id,
            seats=plan.seats,
            why="all servers' files say so",
            by="meshd",
            at_ms=now.wall_ms,
        )
        if isinstance(step, SetSeats):
            work = step.work
            record = msgspec.structs.replace(record, seats=step.seats, why=work.why, by=work.by)
        else:
            record = msgspec.structs.replace(record, vip=step.vip, settings_hash=step.settings_hash)
        return record.key, sign_seats(self._signer, record)


def ready_spares(
    directory: Directory, plan: ClusterPlan, *, barred: Collection[NodeId] | None = None
) -> list[Seat]:
    """Return the ready workers that could be promoted, best first. `barred`: see `ranked_spares`.

    A worker with a different k3s minor version is left out, as all servers must run the same one.
    """
    present = directory.present()
    records = [directory[seat.node].k3s for seat in plan.seats if seat.node in present]
    minors = {minor_of(one.version) for one in records if one is not None} - {None}
    return [
        Seat(node=one.node, node_name=one.node_name, node_ip=one.node_ip)
        for one in ranked_spares(directory, plan, barred=barred).eligible
        if (record := directory[one.node].k3s) is not None and record.state == "ready"
        if not directory[one.node].is_outside
        if (minor := minor_of(record.version)) is None or minors <= {minor}
    ]


def ranked_spares(
    directory: Directory,
    plan: ClusterPlan,
    here: Sequence[Candidate] | None = None,
    *,
    barred: Collection[NodeId] | None = None,
) -> Ranking:
    """Rank the machines that could be promoted to server, with reasons for the ineligible ones.

    Args:
        directory: all machines.
        plan: the current plan, which lists the servers.
        here: the machines to choose from; None means the reachable ones.
        barred: machines excluded from promotion; None means the leader's last published list.
    """
    if here is None:
        here = [one for known in directory.here() if (one := known.candidate)]
    if barred is None:
        barred = barred_workers(directory, [seat.node for seat in plan.seats])
    here = [  # A new server takes the changeable settings from the server that it joins.
        replace(one, settings_hash=plan.settings_hash)
        if fits_cluster(one.settings, one.settings_hash, plan.settings_hash)
        else one
        for one in here
    ]
    found = rank_spares(plan, here)
    kept = {one.node: why_excluded(one.shown) for one in found.eligible if one.node in barred}
    eligible = tuple(one for one in found.eligible if one.node not in kept)
    return replace(found, eligible=eligible, refused={**found.refused, **kept})


def _adoption_view(
    directory: Directory, standing: DecidedState, observation: ClusterObservation
) -> AdoptionView:
    waiting = [(one.node, one.facts) for one in directory if one.facts and one.stands_by]
    here = directory.present()
    return AdoptionView(
        unadopted={*standing.unadopted, *(facts.node_name for _, facts in waiting)},
        arriving=[node for node, facts in waiting if node in here and facts.may_vote],
        standby=[node for node, _ in waiting],
        adopted=[one.node for one in directory.here() if one.is_ready and not one.stands_by],
        ready=observation.ready,
    )


def managed_names(directory: Directory) -> dict[NodeId, str]:
    """Return the Node name of each machine on which meshd runs k3s."""
    return {one.node: one.facts.node_name for one in directory if one.facts and not one.stands_by}


def _unadopted_nodes(directory: Directory, observation: ClusterObservation) -> tuple[str, ...]:
    """Return the etcd members and Ready Nodes on which meshd does not run k3s."""
    own = set(managed_names(directory).values())
    names = observation.ready | ({one.name for one in observation.members} & observation.nodes)
    return tuple(sorted(names - own))[:REMOVED_MAX]


def _restarts(directory: Directory, plan: ClusterPlan) -> dict[NodeId, K3sRecord]:
    """Return the k3s records of the reachable servers that have a restart pending."""
    here = [seat.node for seat in plan.seats if seat.node in directory.present()]
    records = {node: directory[node].k3s for node in here}
    return {node: one for node, one in records.items() if one is not None and one.restart}


def _vip_change(directory: Directory, plan: ClusterPlan) -> ChangeVip | None:
    """Return a step to change or remove the VIP, or None.

    All servers must be configured alike and run k3s with that configuration.
    """
    found = set()
    present = directory.present()
    for seat in plan.seats:
        facts, record = directory[seat.node].facts, directory[seat.node].k3s
        if facts is None or record is None or seat.node not in present:
            return None  # Without its meshd, a server would keep serving the old VIP.
        if facts.blocked is not None:
            return None  # For example, the new VIP is in use.
        if shared_part(record.runs or "") != (record.settings or ""):
            return None
        found.add((facts.vip or "", facts.settings_hash, record.settings or ""))
    vip, settings_hash, settings = found.pop()
    if _common_protocol(directory) < (ADDRESS_PROTOCOL if vip else NO_ADDRESS_PROTOCOL):
        return None
    if found or settings == "" or vip in (plan.vip or "", *(one.node_ip for one in directory)):
        return None
    return ChangeVip(vip=vip, settings_hash=settings_hash)


def _common_protocol(directory: Directory) -> int:
    """Return the highest protocol version that all reachable nodes support."""
    return min((one.facts.protocol_max for one in directory.here() if one.facts), default=1)


def _workers(directory: Directory, plan: ClusterPlan) -> list[Seat]:
    """Return every known non-server, as the `Seat` that it would get if promoted."""
    return [
        Seat(node=known.node, node_name=known.facts.node_name, node_ip=known.node_ip)
        for known in directory
        if known.facts is not None and known.node_ip and plan.seat_of(known.node) is None
    ]


def _rebase_state(
    directory: Directory, plan: ClusterPlan, known: Succession, observation: ClusterObservation
) -> CompareAndSwap:
    """Rewrite the stored membership state if it is missing, or predates an etcd cluster reset."""
    facts = directory[directory.me].facts
    wanted = facts.control_plane if facts is not None else 1
    target = wanted if wanted >= len(plan.seats) else len(plan.seats) | 1
    before = observation.state or MembershipState(target=target)
    rebased = msgspec.structs.replace(before, epoch=known.epoch, work=None)
    return CompareAndSwap(
        version=observation.version,
        state=rebased.follow(known.last, revision=known.revision),
        records=allow_list_records(observation.records),
    )


def _blocker(directory: Directory, standing: DecidedState, state: MembershipState) -> Wait | None:
    """Return the condition that blocks all membership changes now, or None."""
    plan, known = standing.plan, standing.succession
    assert plan is not None
    if known.rivals or known.conflicting:
        text = "you to choose between conflicting changes of the servers"
        return Wait(text, fails=True, fix=fix_of("MESH-4029" if known.rivals else "MESH-4039"))
    if state.last != known.last.hex():
        return Wait("the newest membership change to reach this server")
    for one in directory.here():
        if is_resetting(one, plan, standing.epoch):
            fix = f"`meshd status` on {one.name} shows the progress of the reset"
            return Wait(f"the reset on {one.name} to finish", fix=fix)
        if one.facts is not None and one.facts.protocol_max < CHANGES_PROTOCOL:
            text = f"a newer meshd on {one.name}: it cannot read membership changes"
            return Wait(text, fails=True, fix=f"upgrade meshd on {one.name}")
    return None


INELIGIBLE_SHOWN = 3


class SeatsWanted(msgspec.Struct, frozen=True, kw_only=True):
    """The request body of `POST /v1/seats`.

    Args:
        control_plane: the desired number of servers.
        remove: the node to remove from the control plane and exclude from promotion.
        dead: the operator confirms that this node will never run again, so nothing waits for it.
        undo: make this node eligible as a server again.
        dry_run: only report what would be done.
    """

    control_plane: int | None = None
    remove: NodeId | None = None
    dead: bool = False
    undo: bool = False
    dry_run: bool = False


def wished(
    directory: Directory, standing: DecidedState, charter: MembershipState, wanted: SeatsWanted
) -> MembershipState:
    """Return the membership state with an operator's resize or removal request applied.

    Raises:
        MeshdError: the request is refused.
    """
    plan = standing.plan
    if plan is None or not standing.formed or plan.seat_of(directory.me) is None:
        servers = directory.names(plan.seats) if plan else ""
        raise NotPermitted(
            "MESH-4042",
            "this machine is not a server of a formed cluster",
            fix=f"run it on {servers}"
            if servers
            else "`meshd explain genesis` shows what the cluster is waiting for",
        )
    if wanted.control_plane is not None:
        if wanted.control_plane % 2 == 0:
            raise UsageError(
                "MESH-7069",
                f"{wanted.control_plane} servers survive no more failures than "
                f"{wanted.control_plane - 1}",
            )
        charter = msgspec.structs.replace(charter, target=wanted.control_plane)
    if wanted.remove is None:
        return charter
    if not wanted.undo:
        _refuse_removal(directory, plan, wanted.remove, dead=wanted.dead)
        if not wanted.dead and len(plan.seats) <= charter.target:
            _refuse_without_successor(directory, plan, wanted.remove, charter.barred)
    barred = {*charter.barred, wanted.remove} - ({wanted.remove} if wanted.undo else set())
    given_up = {*charter.given_up} - {wanted.remove} | ({wanted.remove} if wanted.dead else set())
    return msgspec.structs.replace(
        charter, barred=tuple(sorted(barred)), given_up=tuple(sorted(given_up))
    )


def without(
    directory: Directory, plan: ClusterPlan, charter: MembershipState, stolen: NodeId
) -> MembershipState:
    """Return the membership state that removes a stolen server as soon as etcd can spare it.

    Raises:
        MeshdError: too few other servers are healthy.
    """
    if plan.seat_of(stolen) is None:
        return charter
    _refuse_removal(directory, plan, stolen, dead=False)
    return msgspec.structs.replace(
        charter,
        barred=tuple(sorted({*charter.barred, stolen})),
        given_up=tuple(sorted({*charter.given_up, stolen})),
    )


def _refuse_without_successor(
    directory: Directory, plan: ClusterPlan, gone: NodeId, barred: Collection[NodeId]
) -> None:
    if plan.seat_of(gone) is None or ready_spares(directory, plan, barred=barred):
        return
    name, left = directory.name(gone), len(plan.seats) - 1
    reasons = sorted(
        f"{directory.name(node)}: {why}"
        for node, why in ranked_spares(directory, plan, barred=barred).refused.items()
    )
    raise MeshdError(
        "MESH-4043",
        f"no other machine can replace {name}, and {left} servers survive fewer failures",
        cause="; ".join(reasons[:INELIGIBLE_SHOWN]) or None,
        fix="add a machine first; or ask for fewer servers: `meshd roles set --control-plane "
        f"{max(1, len(plan.seats) - 2)}`",
    )


def _refuse_removal(directory: Directory, plan: ClusterPlan, gone: NodeId, *, dead: bool) -> None:
    name, present = directory.name(gone), directory.present()
    if dead and gone in present:
        raise MeshdError(
            "MESH-4022",
            f"{name} is not dead: its meshd is running and reachable from here",
            fix="drop --dead, or power that machine off",
        )
    if plan.seat_of(gone) is None:
        return
    others = [directory[seat.node] for seat in plan.seats if seat.node != gone]
    healthy = [one for one in others if one.node in present and one.is_ready]
    if not others or failures_tolerated(len(others), len(healthy)) < 0:
        raise MeshdError(
            "MESH-4043",
            f"the cluster would lose quorum without {name}: it needs {len(others) // 2 + 1} other "
            f"healthy servers, and has {len(healthy)}",
            fix="bring the other servers back first"
            if others
            else "add servers first: `meshd roles set --control-plane 3`",
        )
