"""Decide which machine gets the next turn for an upgrade, a reboot or a pause. Pure.

Each decision is derived from the stored state, so the next leader continues after a crash.
Invariants: there is one turn at a time. A machine is ordered down only by a stored turn, while all
other servers are healthy. No turn begins before all machines have the files of all steps.
"""

from __future__ import annotations

from collections.abc import Iterator

from msgspec.structs import replace

from meshd.domain.maintenance import MaintenanceProgress, Order, Problem
from meshd.domain.records import printable
from meshd.k3s.maintenance.checks import outdated, unsafe_to_stop, upgrade_problems
from meshd.k3s.maintenance.turns import Report, continue_turn, with_result
from meshd.k3s.maintenance.view import Machine, View, in_turn
from roles.membership.maintenance import Maintenance, Turn, TurnRequest

RETRY_AFTER_S = 3600
"""Time before a machine that requires a reboot gets another turn, so that none can loop."""

Step = Maintenance | Report


def decide(view: View) -> Maintenance | Order:
    """Return the state to store, or else the order that follows from the stored state."""
    order = Order(
        versions=view.steps,
        retry=view.spec.retry,
        rate_bytes_per_s=view.spec.download_rate,
        is_pinned=bool(view.spec.k3s),
        holds=bool(view.missing_image),
    )
    found = [*_candidates(view)]
    if stored := [step for _, step in found if isinstance(step, Maintenance)]:
        return stored[0]
    if not found:
        text = printable(f"the roll-out of a newer k3s has stopped: {view.missing_image}")
        return replace(order, warning=Problem("MESH-5086", text) if order.holds else _failed(view))
    request, report = found[0]
    assert isinstance(report, Report)
    progress = _progress(view, request, report)
    order = replace(order, progress=progress, snapshot=report.snapshot, warning=_failed(view))
    if not report.acts:
        return order
    if request.action == "upgrade":
        return replace(order, upgrade=request.node)
    return replace(order, machine=request.node, reboot=request.boot)


def has_work(view: View) -> bool:
    """Return whether a turn is open or wanted. It needs no workloads in the view."""
    return bool(view.state.turn or view.state.queue or view.steps or _due_reboots(view))


def _candidates(view: View) -> Iterator[tuple[TurnRequest, Step]]:
    """Yield the next step of each kind of work. A stopped upgrade does not block reboots."""
    if (turn := view.state.turn) is not None:
        yield turn.request, next(continue_turn(view, turn))
        return
    for request in view.state.queue:
        yield request, next(_begin_requested(view, request))
        if all(one.is_ready for one in view.servers):  # Else a later one may be the cure.
            return
    if view.steps:
        version = view.steps[0]
        machine = view.behind(version)[0]
        request = TurnRequest(
            node=machine.node, action="upgrade", version=version, retry=view.spec.retry
        )
        yield request, next(_begin_upgrade(view, machine, request))
    for machine in _due_reboots(view)[:1]:
        request = TurnRequest(node=machine.node, action="reboot", boot=machine.record.boot)
        yield request, next(_wait_for_window(view), None) or next(_begin(view, machine, request))


def _begin_requested(view: View, request: TurnRequest) -> Iterator[Step]:
    """Begin an operator's request. It does not wait for the window."""
    machine = view.find(request.node)
    rest = replace(view.state, queue=tuple(one for one in view.state.queue if one != request))
    if machine is None or not (machine.is_present or machine.is_server):
        yield with_result(
            view, rest, request, "was skipped, because it is unreachable", "MESH-5091"
        )
    elif request.boot and machine.record.boot not in ("", request.boot):
        yield with_result(view, rest, request, "has rebooted since the request")
    else:
        yield from _begin(view, machine, request)


def _begin_upgrade(view: View, machine: Machine, request: TurnRequest) -> Iterator[Step]:
    yield from map(Report.of, upgrade_problems(view))
    yield from _wait_for_files(view)
    yield from _wait_for_window(view)
    for one in view.expected:
        if not one.is_ready:
            state = "become healthy" if one.is_present else "be reachable"
            yield Report(f"waiting for {one.name} to {state}")
    if machine.record.known_good != machine.version:
        yield Report(f"waiting for {machine.name} to save its working k3s, for a rollback")
    is_first = all(one in view.behind(request.version) for one in view.servers)
    if is_first and any(one.record.snapshot != request.version for one in view.servers):
        failed = next(_problems(view.servers), None)
        text = failed.text if failed else "the servers are taking etcd snapshots"
        yield Report(text, code=failed.code if failed else "", snapshot=True)
    yield from _begin(view, machine, request)


def _wait_for_files(view: View) -> Iterator[Report]:
    """Yield a report unless each machine has the files of all steps, and this step's images."""
    for version in view.steps:
        needing = [one for one in view.behind(version) if one.is_present]
        lacking = [one for one in needing if version not in one.record.fetched]
        yield from map(Report.of, _problems(lacking))
        if lacking:
            first = min(lacking, key=lambda one: not (one.record.fetch and one.record.fetch.sender))
            count = f"{len(needing) - len(lacking)} of {len(needing)} machines"
            yield Report(f"the files of {version} are on {count}; {first.name} is fetching them")
    for one in view.behind(view.steps[0]):
        if one.is_present and one.record.prepared != view.steps[0]:
            yield from map(Report.of, _problems([one]))
            yield Report(f"waiting for {one.name} to prepare this step")


def _problems(machines: list[Machine]) -> Iterator[Problem]:
    for one in machines:
        if (found := one.record.problem) is not None:
            yield Problem(found.code or "MESH-5085", f"on {one.name}, {found.text}")


def _wait_for_window(view: View) -> Iterator[Report]:
    window = view.spec.window
    if window is not None and not window.is_open(view.wall_ms):
        yield Report(f"waiting for the window {window.text}", state="scheduled")


def _begin(view: View, machine: Machine, request: TurnRequest) -> Iterator[Step]:
    yield from map(Report.of, outdated(view.servers))
    if view.clock_is_wrong:
        yield Report("waiting for the servers' clocks to be correct")
    if not machine.is_present:
        yield Report(f"waiting for {machine.name} to be reachable")
    if why := unsafe_to_stop(view, machine):
        yield Report(f"waiting for {why}")
    wants_drain = view.spec.drain or request.action != "upgrade"
    turn = Turn(
        request=request,
        phase="draining",
        began_ms=view.wall_ms,
        since_ms=view.wall_ms,
        drains=wants_drain and machine.is_ready and view.can_drain(machine),
        degraded=tuple(sorted(view.degraded)),
    )
    queue = tuple(one for one in view.state.queue if one != request)
    yield replace(view.state, turn=turn, queue=queue)


def _due_reboots(view: View) -> list[Machine]:
    recent = {r.node for r in view.state.results if view.wall_ms - r.at_ms < RETRY_AFTER_S * 1000}
    return [one for one in _requiring_reboot(view) if one.node not in recent]


def _requiring_reboot(view: View) -> list[Machine]:
    able = (one for one in view.machines if one.is_present and one.record.can_reboot)
    return in_turn(one for one in able if view.spec.reboots and one.record.reboot_required)


def _failed(view: View) -> Problem | None:
    """Return why an automatic reboot has failed, as no operator was there to read it."""
    names = {one.node: one.name for one in _requiring_reboot(view)}
    for one in view.state.results:
        if one.code and one.node in names:
            return Problem(
                one.code, printable(f"{names[one.node]} requires a reboot, but {one.text}")
            )
    return None


def _progress(view: View, request: TurnRequest, report: Report) -> MaintenanceProgress:
    counted = {one.node for one in view.expected if request.version}
    left = {request.node, *(one.node for one in view.behind(request.version))}
    return MaintenanceProgress(
        action=request.action,
        state="stopped" if report.code else report.state,
        message=printable(report.text),
        code=report.code,
        machine=request.node if view.state.turn is not None else None,
        version=request.version,
        done=len(counted - left),
        total=len(counted),
    )
