"""Reconcile rules of the membership controller: replace servers, resize, and restart k3s. Pure.

`next_step` reads only the state of the cluster, so the next leader continues the recorded change
after a crash at any point. Invariant: no member leaves etcd unless a majority of the others has
been steadily healthy, and one change ends before another begins.

New settings, binaries and certificates need a rolling restart of k3s. Each server restarts itself,
while it holds the leader Lease and has seen the others healthy. So a setting with which k3s does
not start stops one server, and the others are left alone.

The rules are generators that read like scripts; only the first value yielded is acted on.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from functools import partial

from msgspec.structs import replace

from ledger import Instant, NodeId
from roles.membership.adoption import seat_adopted
from roles.membership.repair_state import (
    Failure,
    HandOver,
    PendingChange,
    Progress,
    Reason,
    Remove,
    RepairStep,
    RepairView,
    Restart,
    SetSeats,
    Unlabel,
    WriteState,
)
from roles.plan import Seat
from roles.ranking import failures_tolerated
from roles.state import Wait

JOIN_TIMEOUT_S = 360.0
"""Timeout for each join step. K3s drops a learner after 5 min without progress (k3s pkg/etcd)."""

_ADD_A_MACHINE = "add a machine that can be a server; `meshd explain role` shows why others cannot"

DAY_S = 86_400
FAILURES_MAX = 3
"""Maximum failures of one machine as a server in a day; after that it needs an operator."""

SITE_MOVES_MAX = 4
"""Maximum moves of servers between sites in a day. A flapping site must not keep etcd busy."""


def next_step(view: RepairView, now: Instant) -> RepairStep | Wait | None:
    """Return the next step towards the desired set of servers, or None if it is reached.

    K3s is restarted only while no membership change is due, except for expiring certificates.
    """
    found = _next_change(view, now)
    if not (found is None or isinstance(found, Wait)):
        return found
    step: RepairStep | Wait | None = next(renew_certificates(view, now), found)
    if step is found and view.state.work is None and view.obstacle is None:
        step = next(restart(view, now, comes=_is_growing(view)), found)
    return found if isinstance(step, Wait) and found is not None else step


def _next_change(view: RepairView, now: Instant) -> RepairStep | Wait | None:
    work = view.state.work
    if view.obstacle is not None:
        return view.obstacle
    if work is None:
        found = next(_choose_change(view, now))
        return _record_change(view, found) if isinstance(found, PendingChange) else found
    return next(_add_server(view, work, now) if work.comes else _remove_server(view, work, now))


def _record_change(view: RepairView, work: PendingChange) -> WriteState:
    counted = (view.wall_ms,) if work.reason is Reason.TO_SPREAD else ()
    return WriteState(replace(view.state, work=work, exchanges_ms=(*_site_moves(view), *counted)))


def _add_server(view: RepairView, work: PendingChange, now: Instant) -> Iterator[RepairStep | Wait]:
    """Yield the steps that make a machine a server and an etcd voter, or undo a failed join."""
    seat, member = work.seat, view.member_of(work.seat)
    if not (view.has_seat(seat) or work.failed):
        yield SetSeats((*view.seats, seat), work)
    if view.has_seat(seat) and member is not None and member.is_voter and seat.node in view.working:
        second = seat.node if len(view.seats) == 2 else ""
        yield WriteState(replace(view.state, work=None, second=second, vacated=None))
    if work.failed:
        yield from _remove_server(view, work, now)
    if view.seated is not None and now - view.seated > JOIN_TIMEOUT_S:
        yield WriteState(replace(view.state, work=replace(work, failed=True)))
    yield Wait(Progress.TO_VOTE.about(seat.node_name))


def _remove_server(
    view: RepairView, work: PendingChange, now: Instant
) -> Iterator[RepairStep | Wait]:
    """Yield the steps that remove a server. It leaves etcd first, so its database stays valid."""
    seat, member = work.seat, view.member_of(work.seat)
    if seat.node == view.me:
        yield HandOver()
    if member is not None:
        if (work.is_dead and seat.node not in view.unreachable) or _is_cancelled(view, work):
            yield WriteState(replace(view.state, work=None))
        was_missed = work.is_dead or work.reason is Reason.BROKEN
        if was_missed and seat not in (*view.dead(now), *view.broken(now)):  # E.g. after an outage.
            yield Wait(f"{seat.node_name} to recover, or to stay down until the timeout")
        yield from _wait_for_quorum(view, seat, now)
        yield Remove(member)
    if view.has_seat(seat):
        yield SetSeats(tuple(one for one in view.seats if one.node != seat.node), work)
    has_failed = work.failed or work.reason is Reason.BROKEN
    new = (Failure(node=seat.node, at_ms=view.wall_ms),) if has_failed else ()
    done = replace(view.state, work=None, failures=(*_failures(view), *new))
    is_vacated = view.sites.of and not work.failed and len(view.seats) < view.state.target
    yield WriteState(replace(done, vacated=seat.node) if is_vacated else done)


def _is_cancelled(view: RepairView, work: PendingChange) -> bool:
    """Return whether the removal of a running server is cancelled because its reason is gone."""
    if work.is_dead or work.failed or not view.has_seat(work.seat):
        return False
    if work.reason is Reason.ASKED:
        return work.seat.node not in view.state.barred
    if work.reason is Reason.BROKEN:
        return work.seat.node not in view.failing
    if work.reason is Reason.NO_THIRD:
        return _can_fill(view, len(view.seats), _candidates(view))
    return len(view.seats) <= view.state.target


def _choose_change(
    view: RepairView, now: Instant
) -> Iterator[PendingChange | RepairStep | Wait | None]:
    """Choose the next membership change when none is pending."""
    dead = view.dead(now)
    yield from seat_adopted(view)
    yield from _remove_given_up(view, dead, now)
    yield from _reconcile_members(view, dead, now)
    if dead:
        yield from _replace(view, dead, now)
    for seat in view.broken(now):
        if _spares(view, now, beside=len(view.seats) - 1):
            yield from _wait_for_quorum(view, seat, now)
            yield PendingChange(seat=seat, comes=False, why=Reason.BROKEN)
    if any(seat.node == view.away for seat in view.seats):
        yield None  # Only dead servers are replaced while one is down on purpose.
    for seat in view.seats:
        if seat.node in view.unreachable:
            yield _wait_for_return(view, seat)
    yield from _resize(view, now)
    if view.mislabelled:
        yield Unlabel(view.mislabelled[0])
    back = {seat.node for seat in view.spares} & {*view.state.given_up}
    if back:  # Declared dead but healthy: if it fails now, the normal timeouts apply.
        left = tuple(node for node in view.state.given_up if node not in back)
        yield WriteState(replace(view.state, given_up=left))
    if view.vip_change is not None and not view.restarts:
        yield from _wait_for_steady(view, now)  # Every server has to restart with the new VIP.
        yield view.vip_change
    yield from _wait_for_unhealthy(view, now)
    yield from _shrink_to_one(view, now)
    yield from _spread(view, now)
    is_full = len(view.seats) == view.state.target
    yield None if is_full else _wait_for_spare(view, "more machines that can be servers")


def _wait_for_spare(view: RepairView, what: str) -> Wait:
    """Report that repair needs a spare machine, naming any worker that an operator has excluded."""
    name = next((one.node_name for one in view.spares if one.node in view.state.barred), None)
    text = what if name is None else f"{what} (not {name}: {why_excluded(name)})"
    return Wait(text, fails=True, fix=_ADD_A_MACHINE)


def why_excluded(name: str) -> str:
    """Return why a machine that an operator removed cannot be a server, and how to undo that."""
    return f"it is excluded from the servers; `meshd node remove {name} --undo` reverts that"


def _remove_given_up(
    view: RepairView, dead: Collection[Seat], now: Instant
) -> Iterator[PendingChange]:
    """Remove servers declared dead, if etcd keeps its quorum. This is first: they may be stolen."""
    for seat in dead:
        if seat.node in view.state.given_up and not any(_wait_for_quorum(view, seat, now)):
            yield PendingChange(seat=seat, comes=False, is_dead=True, why=Reason.SILENT)
    for seat in view.seats:  # The server was to be removed, and has left etcd by itself.
        is_out = seat.node in view.unreachable and view.member_of(seat) is None
        if is_out and seat.node in view.state.barred:
            yield PendingChange(seat=seat, comes=False, why=Reason.ASKED)


def _wait_for_unhealthy(view: RepairView, now: Instant) -> Iterator[Wait]:
    """Yield a reason to wait for each unhealthy server that is not being replaced yet."""
    for seat in view.broken(now):
        text = f"k3s on {seat.node_name} to recover, or a machine that can replace it"
        yield Wait(text, fails=not _candidates(view), fix=_diagnosis_of(view, seat))
    for seat in view.seats:
        if seat.node not in view.working:  # Not unreachable until Kubernetes agrees.
            yield Wait(Progress.TO_ANSWER.about(seat.node_name), fix=_diagnosis_of(view, seat))


def _diagnosis_of(view: RepairView, seat: Seat) -> str:
    """Return advice on diagnosing an unhealthy server, and whether meshd will replace it."""
    fix = f"run `meshd doctor` on {seat.node_name} to find the cause"
    is_replaced = seat.node in view.failing and view.timeouts.broken_s < float("inf")
    if is_replaced and _candidates(view):
        return f"no action is needed: if it stays down, a worker replaces it. You can {fix}"
    return fix


def _wait_for_return(view: RepairView, seat: Seat) -> Wait:
    """Report that repair is waiting for an unreachable server, and name any replacement."""
    at = view.dead_at(seat.node)
    replacement = _replacement(view, at, beside=len(view.seats) - 1) if at < float("inf") else None
    why = f"{seat.node_name} to come back"
    if view.sites.is_unreachable(seat.node):
        why = f"the site of {why}"
    if replacement is None:
        return Wait(why, fix=f"switch {seat.node_name} on again, or repair its network")
    return Wait(why, until=replacement[1], then=f"{replacement[0]} replaces it")


def _reconcile_members(
    view: RepairView, dead: Collection[Seat], now: Instant
) -> Iterator[PendingChange | Wait]:
    """Yield a change or a reason to wait wherever etcd's members and the servers differ."""
    for seat in view.strays:  # K3s rejoins etcd by itself unless it is prevented.
        yield from _wait_for_quorum(view, seat, now)
        yield PendingChange(seat=seat, comes=False, why="it is in etcd, but has no seat")
    seated = [view.member_of(seat) for seat in view.seats]
    for seat, member in zip(view.seats, seated, strict=True):
        # It returned while its etcd member was being removed. As a worker it can start afresh.
        outside_s = now - view.outside.get(seat.node, now)
        if seat.node not in view.unreachable and outside_s > JOIN_TIMEOUT_S:
            yield PendingChange(seat=seat, comes=False, why="it is not a member of etcd")
        if seat not in dead and (member is None or not member.is_voter):
            yield Wait(Progress.TO_VOTE.about(seat.node_name))
    for member in view.members:
        if member not in seated:
            text = f"the etcd member at {member.address} to be removed: it is not a known server"
            yield Wait(text, fails=True, fix="remove that etcd member yourself: meshd will not")


def _replace(
    view: RepairView, dead: tuple[Seat, ...], now: Instant
) -> Iterator[PendingChange | Wait]:
    """Remove a dead server only if that helps the cluster, since it may still return."""
    seat, charter = dead[0], view.state
    is_needed = len(view.seats) <= charter.target and seat.node not in charter.given_up
    beside = len(view.seats) - 1
    if is_needed and not (_spares(view, now, beside=beside) or _removal_helps(view, dead)):
        yield from _wait_for_newcomer(view, now, beside=beside, does=f"replaces {seat.node_name}")
        yield _wait_for_spare(view, f"a machine that can replace {seat.node_name}")
    yield from _wait_for_quorum(view, seat, now)
    yield PendingChange(seat=seat, comes=False, is_dead=True, why=Reason.SILENT)


def _resize(view: RepairView, now: Instant) -> Iterator[PendingChange | Wait]:
    """Add servers up to the target count, then remove the excluded and surplus ones."""
    target = view.state.target
    excluded = [seat for seat in view.seats if seat.node in view.state.barred]
    stay = len(view.seats) - len(excluded)
    beside = len(view.seats)
    if stay < target and _can_fill(view, stay, _spares(view, now, beside=beside)):
        yield from _fill(view, now)
    if stay < target and _can_fill(view, stay, _candidates(view)):
        for seat in excluded:
            if seat.node in view.state.given_up and seat.node not in view.working:
                name = seat.node_name
                yield Wait(f"Kubernetes to mark {name} NotReady, which takes up to a minute")
        needed = 1 + stay % 2  # Two servers tolerate no failure, so never add just a second one.
        does = f"replaces {excluded[0].node_name}" if excluded else "becomes a server"
        yield from _wait_for_newcomer(view, now, beside=beside, does=does, needed=needed)
    if excluded and len(view.seats) <= target:
        yield _wait_for_spare(view, f"a machine that can replace {excluded[0].node_name}")
    if excluded or stay > target:
        seat = min(excluded or _surplus(view), key=lambda one: one.node == view.me)
        yield from _wait_for_quorum(view, seat, now)
        wanted = "there is to be one server" if target == 1 else f"there are to be {target} servers"
        is_exchange = view.sites.spread and view.sites.of and stay == target + 1 > 2
        why = Reason.ASKED if excluded else Reason.CROWDED if is_exchange else wanted
        yield PendingChange(seat=seat, comes=False, why=why)


def _surplus(view: RepairView) -> list[Seat]:
    """Return the servers whose removal best suits the site placement, newest first."""
    servers, target = [seat.node for seat in view.seats], view.state.target
    turns = {
        node: view.sites.removal_order(node, servers=servers, seats=target) for node in servers
    }
    return [seat for seat in view.seats[::-1] if turns[seat.node] == min(turns.values())]


def _spread(view: RepairView, now: Instant) -> Iterator[PendingChange | Wait]:
    """Add a server at a site with too few; `_resize` then removes one at a site with too many."""
    able = [seat for seat in _candidates(view) if seat.node in view.remedies]
    if not able or len(view.seats) != view.state.target:
        return
    if len(_site_moves(view)) >= SITE_MOVES_MAX:
        text = f"a day to pass: servers were moved between sites {SITE_MOVES_MAX} times"
        yield Wait(text, fix="no action is needed: meshd continues after that day")
    for_s = view.timeouts.settled_s
    chosen = min(able, key=lambda seat: max(now, view.remedies[seat.node] + for_s))
    name, at = chosen.node_name, Instant(view.remedies[chosen.node] + for_s)
    if now < at:
        text = _observation_text(name, for_s)
        yield Wait(text, until=at, then=f"{name} replaces a server at a site with too many")
    yield from _wait_for_steady(view, now)
    yield PendingChange(seat=chosen, comes=True, why=Reason.TO_SPREAD)


def _site_moves(view: RepairView) -> tuple[int, ...]:
    """Return the times at which servers were moved between sites in the last day."""
    return tuple(at for at in view.state.exchanges_ms if abs(view.wall_ms - at) < DAY_S * 1000)


def _can_fill(view: RepairView, stay: int, spares: Sequence[Seat]) -> bool:
    """Return whether the spares can raise the server count to an odd number, never an even one."""
    most = min(view.state.target, stay + len(spares))
    return most - (most + 1) % 2 > stay


def _is_growing(view: RepairView) -> bool:
    """Return whether a spare machine is about to fill an empty seat or replace a dead server."""
    replaces = view.timeouts.repair_after_s < float("inf")
    gone = sum(seat.node in view.unreachable for seat in view.seats) if replaces else 0
    return _can_fill(view, len(view.seats) - gone, _candidates(view))


def _fill(view: RepairView, now: Instant) -> Iterator[PendingChange | Wait]:
    """Choose the spare machine that fills the empty control-plane seat."""
    yield from _wait_for_steady(view, now)
    chosen = _spares(view, now, beside=len(view.seats))[0]
    yield PendingChange(seat=chosen, comes=True, why="a seat was empty")


def _wait_for_newcomer(
    view: RepairView, now: Instant, *, beside: int, does: str, needed: int = 1
) -> Iterator[Wait]:
    """Yield a reason to wait if a spare machine has not been observed for long enough."""
    if (replacement := _replacement(view, now, beside=beside, needed=needed)) is not None:
        name, at = replacement
        text = _observation_text(name, view.timeouts.watched_s(beside))
        yield Wait(text, until=at, then=f"{name} {does}")


def _observation_text(name: str, for_s: float) -> str:
    """Say how long a spare must stay reachable; each new leader restarts that timer."""
    length = f"{for_s:.0f} s" if for_s % 60 else f"{for_s / 60:.0f} min"
    return f"{name} to stay reachable for {length}"


def _replacement(
    view: RepairView, at: Instant, *, beside: int, needed: int = 1
) -> tuple[str, Instant] | None:
    """Return which spare takes a seat that is free at `at`, and when; None if there are too few.

    The time is when `needed` spares have been observed for long enough.
    """
    here = sorted(view.eligible[seat.node] for seat in _candidates(view))
    if len(here) < needed:
        return None
    soonest = max(at, Instant(here[needed - 1] + view.timeouts.watched_s(beside)))
    return _spares(view, soonest, beside=beside)[0].node_name, soonest


def _shrink_to_one(view: RepairView, now: Instant) -> Iterator[PendingChange | Wait]:
    """Shrink from two servers to one if no third comes: with two, either failure stops etcd."""
    for seat in view.seats:
        if len(view.seats) == 2 and seat.node == view.state.second:
            works_s = now - view.working.get(seat.node, now)
            if works_s >= view.timeouts.settled_s + JOIN_TIMEOUT_S:
                yield from _wait_for_quorum(view, seat, now)
                yield PendingChange(seat=seat, comes=False, why=Reason.NO_THIRD)
            text = f"a third eligible server; without one, {seat.node_name} becomes a worker again"
            yield Wait(text, fix=_ADD_A_MACHINE)


def _wait_for_steady(view: RepairView, now: Instant) -> Iterator[Wait]:
    """Yield a reason to wait for each server that has not been healthy for long enough."""
    for seat in view.seats:
        if not view.is_steady(seat, now):
            yield Wait(f"{seat.node_name} to stay healthy for {view.timeouts.steady_s:.0f} s")


def _wait_for_quorum(view: RepairView, seat: Seat, now: Instant) -> Iterator[Wait]:
    """Yield a reason to wait if etcd would lack a steadily healthy quorum without this server."""
    left = [one for one in view.seats if one.node != seat.node and view.member_of(one) is not None]
    steady = sum(view.is_steady(one, now) for one in left)
    members = len(view.members) - (view.member_of(seat) is not None)
    if members == 0 or failures_tolerated(members, steady) < 0:
        yield Wait(f"{members // 2 + 1} other servers to stay healthy (now {steady})")


def _removal_helps(view: RepairView, dead: tuple[Seat, ...]) -> bool:
    """Return whether removing the dead servers, even unreplaced, raises the fault tolerance."""
    members = len(view.members)
    left = members - sum(view.member_of(seat) is not None for seat in dead)
    return failures_tolerated(left, left) > failures_tolerated(members, left)


def _failures(view: RepairView) -> tuple[Failure, ...]:
    """Return the recorded server failures of the last day."""
    return tuple(one for one in view.state.failures if view.wall_ms - one.at_ms < DAY_S * 1000)


def _spares(view: RepairView, now: Instant, *, beside: int) -> tuple[Seat, ...]:
    """Return the spares that are ready to join `beside` existing servers, best first.

    They are ordered by their failures, then by their sites, then by how long they have been ready.
    """

    def was_watched(seat: Seat, for_s: float) -> bool:
        return now >= view.eligible[seat.node] + for_s

    found = [one for one in _candidates(view) if was_watched(one, view.timeouts.watched_s(beside))]
    failed, settled_s = _failure_counts(view), view.timeouts.settled_s
    found.sort(key=lambda seat: not was_watched(seat, settled_s))
    return tuple(sorted(_by_site(view, found), key=lambda seat: failed[seat.node]))


def _by_site(view: RepairView, spares: Sequence[Seat]) -> list[Seat]:
    """Return the spares, sorted by how well their sites suit the next server."""
    charter, servers = view.state, [seat.node for seat in view.seats]
    going = [node for node in servers if node in view.unreachable or node in charter.barred]
    staying = [node for node in servers if node not in going]
    vacated = charter.vacated if len(servers) < charter.target else None
    before = vacated or next(iter(going), None)
    suits = partial(view.sites.add_order, staying=staying, before=before, seats=charter.target)
    return sorted(spares, key=lambda seat: suits(seat.node))


def _candidates(view: RepairView) -> tuple[Seat, ...]:
    """Return the spares that are not excluded and have not failed too often, fewest first."""
    failed = _failure_counts(view)
    free = [seat for seat in view.spares if seat.node not in (*view.state.barred, view.away)]
    eligible = [seat for seat in free if failed[seat.node] < FAILURES_MAX]
    return tuple(sorted(eligible, key=lambda seat: failed[seat.node]))


def _failure_counts(view: RepairView) -> Counter[NodeId]:
    """Return how often each machine failed to become a server in the last day."""
    return Counter(one.node for one in _failures(view))


LATE_S = 3600.0
"""A server that has been unreachable for longer than this is not merely rebooting."""

DEAD_FOR_S = 86_400.0
"""Time after which rolling restarts no longer wait for a dead server. Before that, its k3s may have
died of the very change that the others are about to apply.
"""


def renew_certificates(view: RepairView, now: Instant) -> Iterator[Restart | HandOver]:
    """Restart k3s where certificates expire soon, even if a server is down: soon all would be.

    If that costs etcd its quorum, then only until this k3s is back. A reachable but unhealthy
    server blocks the others, because such a restart may be what broke it.
    """
    living = [seat for seat in view.seats if seat.node not in view.unreachable]
    may_come_back = any(now - since < LATE_S for since in view.unreachable.values())
    joins = not all(one.is_voter for one in view.members)
    due = [seat for seat in living if seat.node in view.urgent]
    if may_come_back or joins or not due or 2 * len(living) <= len(view.members):
        return
    if all(view.is_steady(seat, now) for seat in living):
        yield from _restart_in_turn(view, [seat.node for seat in _vip_holder_last(view, due)])


def restart(view: RepairView, now: Instant, *, comes: bool) -> Iterator[Restart | HandOver | Wait]:
    """Restart k3s for a change that is not urgent, once the cluster can tolerate that."""
    living = [seat for seat in view.seats if seat.node not in view.unreachable]
    due = _vip_holder_last(view, [seat for seat in living if seat.node in view.restarts])
    is_one_away = any(seat.node == view.away for seat in view.seats)
    if not due or is_one_away or not all(one.is_voter for one in view.members):
        return
    first = min(due, key=lambda seat: seat.node != view.me)  # As in `_restart_in_turn`.
    then = f"k3s on {first.node_name} is restarted"
    if late := [seat for seat in living if not view.is_steady(seat, now)]:
        down = [seat for seat in late if seat.node not in view.working]
        named = down or late  # A new leader has not observed any server for long.
        who = named[0].node_name if len(named) == 1 else "the servers"
        yield Wait(f"{who} to stay healthy", then=then)
    if can_restart(
        members=len(view.members),
        working=len(living),
        wanted=view.state.target,
        away_s=min((now - since for since in view.unreachable.values()), default=0.0),
        short_s=now - view.short if view.short is not None else 0.0,
        comes=comes,
    ):
        yield from _restart_in_turn(view, [seat.node for seat in due])
    yield Wait("more servers to be healthy", then=then)


def can_restart(
    *, members: int, working: int, wanted: int, away_s: float, short_s: float, comes: bool
) -> bool:
    """Return whether one server's k3s may be down for a minute, for a change that is not urgent.

    All etcd members must be healthy, and etcd must keep its quorum without one. That wait has a
    limit, or an upgrade might never be applied; the API is then briefly unavailable.

    `away_s` is how long the most recently lost member has been missing, `short_s` how long fewer
    than `wanted` servers have been healthy. `comes` means that a new server is about to be added.
    """
    if 2 * working <= members or (comes and working < wanted):
        return False
    if working < members:
        return away_s >= DEAD_FOR_S
    return failures_tolerated(members, working) > 0 or members >= wanted or short_s >= LATE_S


def _vip_holder_last(view: RepairView, due: list[Seat]) -> list[Seat]:
    """Return the servers that may restart next: the holder of the VIP only if no other is due."""
    return [seat for seat in due if seat.node not in view.vip_holders] or due


def _restart_in_turn(view: RepairView, due: list[NodeId]) -> Iterator[Restart | HandOver]:
    """Restart the local k3s if it is due, or else hand leadership to the first server that is."""
    if view.me in due:
        yield Restart(view.restarts[view.me])
    yield HandOver(due[0])
