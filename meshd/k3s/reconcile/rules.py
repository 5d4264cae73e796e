"""The pure rules that choose the next reconcile step for k3s on this machine.

`reconcile` depends only on the desired state, one observation and the time. Each rule reads like a
script: it yields the steps towards the desired state, and a `Wait` where it is blocked. Invariant:
every step leaves a trace on disk or in the supervisor, and rules read nothing else; so the first
pass after a crash resumes where the last one stopped.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from typing import Protocol

import msgspec

from meshd.domain.events import DesiredState, Retire
from meshd.k3s.reconcile.adoption import finish_conversion, take_over
from meshd.k3s.reconcile.node_address import address_of, moved_on_overlay, readdressed
from meshd.k3s.reconcile.preconditions import start_blocker
from meshd.k3s.reconcile.reset import ensure_down, pause_for_roll_back, reset_membership
from meshd.k3s.reconcile.state import Mark, ObservedState, waiting
from meshd.k3s.reconcile.steps import (
    Actions,
    Configure,
    EndContainers,
    Extend,
    NoteDatabase,
    NoteReset,
    Refused,
    Run,
    SetAside,
    SetDatabaseAside,
    Step,
    Stop,
)
from roles import Wait

SERVING_S = 120.0
"""An API server still counts as serving after this long without a response: a stall of all servers
must not destroy a live quorum. A guess; a database that has not started yet needs no such wait.
"""

STALE_S = 2.0
"""A desired state older than this does not advance a reset: a server declared dead may be back."""

GIVEN_UP = "this bootstrap attempt is being abandoned: k3s stays stopped until that is decided"

Rule = Callable[[DesiredState, ObservedState, float, Refused], Actions]


def extend_lease(desired: DesiredState, _h: ObservedState, _n: float, refused: Refused) -> Actions:
    """Extend or lift the lease first, so that a failing step cannot get a formed k3s killed."""
    plan = desired.plan
    if plan is not None and plan.leased and desired.seat != "none":
        extended = Extend(plan.cluster_id, desired.lease_until)
        if extended not in refused:
            yield extended


def retire_database(desired: DesiredState, state: ObservedState, now: float, _: Refused) -> Actions:
    """Set aside the database of a former etcd member, once a current server responds.

    Until then the database stays, because it might be the last copy. A k3s that is serving is not
    stopped: an operator who declared a live server dead must be able to see that.
    """
    retire, mark = desired.retire, state.disk.server_mark
    if retire is not None and state.unreadable is not None:
        yield state.unreadable
    if retire is None or not isinstance(mark, Mark) or not is_stale(mark, retire):
        return
    lost = mark.epoch < retire.epoch  # By a reset; otherwise this server gave up its seat.
    if _serves(state, now) and lost:
        yield waiting(
            "k3s still serves a database that predates the last etcd reset (epoch "
            f"{retire.epoch}), and meshd will not stop it; reboot this machine to set that "
            "database aside"
        )
    if _serves(state, now):
        yield waiting("k3s to leave etcd before this former server sets its database aside")
    cluster = retire.cluster_id
    yield from ensure_down(cluster, state, "its database is no longer the cluster's")
    if not retire.now and lost:
        yield waiting(
            "a server of the cluster to respond; this machine then sets aside its database, "
            f"which predates the last etcd reset (epoch {retire.epoch})"
        )
    if not retire.now:
        yield waiting("a server to respond before this former server sets its database aside")
    aside = _aside_name(mark)
    if retire.wholly:
        yield SetAside(cluster, aside)
        return
    node_ip = retire.address or mark.node_ip
    fresh = msgspec.structs.replace(mark, epoch=retire.epoch, node_ip=node_ip)
    yield SetDatabaseAside(aside, fresh)


def rejoin_etcd(desired: DesiredState, state: ObservedState, _now: float, _r: Refused) -> Actions:
    """Rejoin etcd with a server that was removed from it but still has its seat.

    This happens when its Node is deleted; k3s then serves nothing. The database is set aside only
    while another server responds, because it might be the last copy.
    """
    mark, plan = state.disk.server_mark, desired.plan
    has_seat = desired.formed and desired.seat in ("initialiser", "server") and not desired.is_alone
    if not state.disk.is_removed or not has_seat or not isinstance(mark, Mark) or plan is None:
        return
    if mark.cluster_id != plan.cluster_id:
        return
    if not state.others_answer:
        yield waiting("another server to respond: this one was removed from etcd and must rejoin")
    yield from ensure_down(mark.cluster_id, state, "this server was removed from etcd, and rejoins")
    yield SetDatabaseAside(_aside_name(mark), mark)


def _aside_name(mark: Mark) -> str:
    """Return the set-aside directory name. A machine can give up several seats in one epoch."""
    seat = f"-revision-{mark.revision}" if mark.revision else ""
    return f"{mark.cluster_id}-epoch-{mark.epoch}{seat}"


def is_stale(mark: Mark, retire: Retire) -> bool:
    """Return whether an etcd database predates a cluster reset, or its server was demoted."""
    given_up = retire.wholly and mark.revision < retire.revision
    return mark.cluster_id == retire.cluster_id and (mark.epoch < retire.epoch or given_up)


def is_superseded(desired: DesiredState, state: ObservedState, now: float) -> bool:
    """Return whether k3s here still serves a database from before the last membership reset."""
    retire, mark = desired.retire, state.disk.server_mark
    if retire is None or not isinstance(mark, Mark) or not is_stale(mark, retire):
        return False
    return mark.epoch < retire.epoch and _serves(state, now)


def _serves(state: ObservedState, now: float) -> bool:
    """Return whether etcd may still need this member, which may have rejoined without a seat."""
    if state.disk.is_removed:
        return False
    return state.process.pid is not None and now - state.answered_at < SERVING_S


def end_abandoned(
    desired: DesiredState, state: ObservedState, _: float, refused: Refused
) -> Actions:
    """Tear down clusters that were abandoned during bootstrap: stop k3s and set the data aside."""
    running = None
    for cluster in _to_end(desired):
        if cluster in state.aside:  # Stopped, and no data is left to start from.
            continue
        if state.process.runs(cluster) or state.may_start(cluster):
            yield Stop(cluster)
        if state.process.runs(cluster):
            running = cluster
            continue
        steps: list[Step] = []
        if not _is_empty(cluster, state):
            steps.append(EndContainers(cluster))
        if cluster in desired.abandoned:
            steps.append(SetAside(cluster, cluster))
        # A failure to move an earlier cluster's data must not block the desired cluster.
        if not refused.keys() & set(steps):
            yield from steps
    if running is not None:
        yield waiting(f"k3s of the abandoned cluster {running[:8]} is being stopped")
    if desired.stop:
        yield waiting(GIVEN_UP)


def _to_end(desired: DesiredState) -> tuple[str, ...]:
    stopped = (desired.plan.cluster_id,) if desired.stop and desired.plan is not None else ()
    return (*desired.abandoned, *stopped)


def ended(desired: DesiredState, state: ObservedState) -> tuple[str, ...]:
    """Return the abandoned or stopped clusters that no longer run here and cannot start again."""
    return tuple(one for one in _to_end(desired) if _has_ended(one, desired, state))


def _has_ended(cluster: str, desired: DesiredState, state: ObservedState) -> bool:
    stays = cluster in desired.abandoned or state.process.runs(cluster) or state.may_start(cluster)
    return cluster in state.aside or (not stays and _is_empty(cluster, state))


def _is_empty(cluster: str, state: ObservedState) -> bool:
    """Return whether no container of the cluster is left here. Its k3s must be down already."""
    return cluster in state.emptied or state.process.cluster not in (None, cluster)


def start(desired: DesiredState, state: ObservedState, _n: float, _r: Refused) -> Actions:
    """Write k3s' files for the desired state, then keep k3s running."""
    if desired.plan is None or desired.seat == "none":
        return
    if state.stage is not None and state.process.pid is None:
        yield waiting(f"cloud-config stage {state.stage} to finish")
    if state.no_tokens is not None:
        yield state.no_tokens
    is_stopping = state.process.stopping and state.process.cluster == desired.plan.cluster_id
    if is_stopping and not desired.formed:
        yield waiting(GIVEN_UP)
    if state.unreadable is not None:
        yield state.unreadable
    disk = state.disk
    if disk.has_etcd and isinstance(disk.server_mark, Mark) and not disk.server_mark.begun:
        yield NoteDatabase(disk.server_mark)
    if state.preflight is not None:
        yield from _configure(desired, state)
        return  # The next observation finds the files up to date.
    yield Run(state.stuck_pid)


def _configure(desired: DesiredState, state: ObservedState) -> Actions:
    disk, preflight = state.disk, state.preflight
    assert preflight is not None
    moved: Mark | str | None = moved_on_overlay(desired, disk)
    if desired.overlay is None:
        moved = readdressed(desired, preflight.me, disk, preflight.node_ip, preflight.addresses)
    if isinstance(moved, str):
        yield waiting(moved)
        return
    if moved is not None:
        disk = replace(disk, agent_mark=moved)
    node_ip = address_of(desired, preflight.me, disk, preflight.node_ip)
    if node_ip is None:
        yield waiting("this machine to get a network address from which it can reach the servers")
        return
    if desired.overlay is not None and node_ip not in preflight.addresses:
        yield waiting(f"interface meshd0 to get this machine's address {node_ip}")
        return
    against = start_blocker(desired, disk, preflight, node_ip)
    if against is not None:
        yield against
    yield Configure(desired.without_lease, node_ip, moved, disk.has_etcd)


RULES: Sequence[Rule] = (
    extend_lease,
    take_over,
    finish_conversion,
    reset_membership,
    pause_for_roll_back,
    retire_database,
    end_abandoned,
    rejoin_etcd,
    start,
)
"""The rules by priority: the first one with a pending step or a wait decides."""


def reconcile(
    desired: DesiredState,
    state: ObservedState,
    now: float,
    *,
    done: Collection[Step] = (),
    refused: Refused = {},  # noqa: B006 - It is only read.
    rules: Sequence[Rule] = RULES,
) -> Step | Wait | None:
    """Return the next step towards the desired state, a reason to wait, or None if converged.

    Args:
        now: seconds on the same clock as the observation.
        done: the steps already executed in this pass; none is repeated before the next pass.
        refused: the steps that failed in this pass, with their errors.
        rules: the rules to apply, by priority.
    """
    for rule in rules:
        for found in rule(desired, state, now, refused):
            if isinstance(found, Wait):
                return next(iter(refused.values()), found)
            if found in refused:
                return refused[found]
            if found not in done:
                return found
    return None


class ReconcileTarget(Protocol):
    """The machine that `converge` works on: a real one in the daemon, or a simulated one."""

    def read_boottime(self) -> float:
        """Return the time on CLOCK_BOOTTIME."""

    async def observe(self) -> ObservedState:
        """Read the state of the disk and of the k3s process."""

    def observe_process(self, before: ObservedState) -> ObservedState:
        """Refresh only the process state of an earlier observation."""

    async def execute(self, step: Step) -> Wait | None:
        """Execute one step; return the error if it failed."""


async def converge(
    desired: DesiredState, target: ReconcileTarget, rules: Sequence[Rule] = RULES
) -> tuple[ObservedState, Wait | None]:
    """Execute reconcile steps until k3s is in the desired state or a rule has to wait.

    Returns the last observation, and the reason to wait if there is one.
    """
    done: set[Step] = set()
    refusals: dict[Step, Wait] = {}
    state = await target.observe()
    while True:
        began = target.read_boottime()
        step = reconcile(desired, state, began, done=done, refused=refusals, rules=rules)
        if step is None or isinstance(step, Wait):
            return state, step
        done.add(step)
        if (refusal := await target.execute(step)) is not None:
            refusals[step] = refusal
        if isinstance(step, NoteReset) and target.read_boottime() - began >= STALE_S:
            return state, waiting("news from other machines, after copying the database")
        keeps_disk = isinstance(step, Extend | Run)
        state = target.observe_process(state) if keeps_disk else await target.observe()
