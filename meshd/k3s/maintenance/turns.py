"""The phases of one machine's turn: drain it, upgrade or reboot it, check the workloads. Pure.

As in `roles.membership.repair`, only the first value that a rule yields is acted on.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Literal

from msgspec.structs import replace

from meshd.domain.k3s_versions import is_newer
from meshd.domain.maintenance import Problem
from meshd.domain.text import join_names
from meshd.domain.times import format_span, format_utc
from meshd.k3s.maintenance.checks import rejections, unsafe_to_stop
from meshd.k3s.maintenance.view import Machine, View
from roles.membership.maintenance import REBOOT_TIMEOUT_S, Maintenance, Result, Turn, TurnRequest

DRAIN_TIMEOUT_S = 600
GATE_TIMEOUT_S = 600
UPGRADE_TIMEOUT_S = 900
"""Longer than a hanging k3s takes to be rolled back, so that the rollback is what is reported."""


@dataclass(frozen=True, slots=True)
class Report:
    """The condition that maintenance waits for; with an error `code`, why it has stopped.

    Args:
        acts: the machine with the turn is ordered to upgrade, reboot or hand over.
        snapshot: the servers are ordered to take a snapshot.
    """

    text: str
    code: str = ""
    state: Literal["running", "scheduled", "paused"] = "running"
    acts: bool = False
    snapshot: bool = False

    @classmethod
    def of(cls, problem: Problem) -> Report:
        """Return the report that maintenance has stopped for a problem."""
        return cls(problem.text, problem.code)


def continue_turn(view: View, turn: Turn) -> Iterator[Maintenance | Report]:
    """Yield the next step of the open turn."""
    request, machine = turn.request, view.find(turn.request.node)
    if machine is None:
        yield _end(view, turn, "has left the cluster", "MESH-5091")
        return
    if request.action == "upgrade":
        is_withdrawn = view.steps[:1] != (request.version,) or view.spec.retry > request.retry
        if is_withdrawn or any(rejections(view, [request.version])):
            yield _end(view, turn)
    if turn.phase == "draining":
        yield from _drain(view, turn, machine)
    elif turn.phase == "checking":
        yield from _check_health(view, turn, machine)
    elif request.action == "upgrade":
        yield from _upgrade(view, turn, machine)
    elif request.action == "reboot":
        yield from _reboot(view, turn, machine)
    else:
        yield from _pause(view, turn, machine)


def is_cordoned(turn: Turn, wall_ms: int) -> bool:
    """Return whether the Node of the machine with the turn must be cordoned now."""
    has_timed_out = turn.phase == "draining" and wall_ms - turn.since_ms >= DRAIN_TIMEOUT_S * 1000
    return turn.drains and turn.phase != "checking" and not has_timed_out


def _drain(view: View, turn: Turn, machine: Machine) -> Iterator[Maintenance | Report]:
    why = unsafe_to_stop(view, machine)
    if _lasted_s(view, turn) >= DRAIN_TIMEOUT_S:
        left = view.undrained or (f"meshd still waited for {why}" if why else "the drain timed out")
        text = f"was not drained, and takes pods again: after {DRAIN_TIMEOUT_S // 60} min, {left}"
        if turn.request.action != "upgrade":
            yield _end(view, turn, text, "MESH-5088")
        # An upgrade is derived from the ConfigMap, so ending its turn starts the drain again.
        if view.undrained and view.spec.drain:
            yield Report(f"{machine.name} {text}", "MESH-5088")
        yield _end(view, turn)
    if view.undrained:
        yield Report(f"draining {machine.name}: {view.undrained}")
    if why:
        yield Report(f"waiting for {why}")
    yield _enter(view, turn, "acting")


def _upgrade(view: View, turn: Turn, machine: Machine) -> Iterator[Maintenance | Report]:
    version, name = turn.request.version, machine.name
    if machine.is_steady and not is_newer(version, machine.record.known_good):
        yield _enter(view, turn, "checking")
    runs_it = not is_newer(version, machine.version)
    if view.missing_image and not runs_it:
        yield Report(view.missing_image, "MESH-5086")
    if _lasted_s(view, turn) >= UPGRADE_TIMEOUT_S:
        seen = machine.error if machine.is_present else "the machine is unreachable"
        text = f"k3s {version} does not work on {name} after {UPGRADE_TIMEOUT_S // 60} min"
        yield Report(f"{text}: {seen or f'it runs {machine.version}'}", "MESH-5084", acts=True)
    if runs_it and machine.has_failed and not machine.record.can_roll_back:
        yield Report(f"k3s {version} fails on {name}: {machine.error}", "MESH-5084")
    if runs_it and machine.is_ready:
        yield Report(f"{name} runs it, and must stay healthy for a minute", acts=True)
    yield Report(f"{name} restarts k3s", acts=True)


def _reboot(view: View, turn: Turn, machine: Machine) -> Iterator[Maintenance | Report]:
    has_booted = machine.record.boot not in ("", turn.request.boot)
    if has_booted and machine.is_steady:
        yield _enter(view, turn, "checking")
    if not has_booted and machine.record.reboot_error:
        yield _end(view, turn, f"was not rebooted: {machine.record.reboot_error}", "MESH-5091")
    if _lasted_s(view, turn) >= REBOOT_TIMEOUT_S:
        yield _not_back(machine, f"{REBOOT_TIMEOUT_S // 60} min after the order to reboot")
    if has_booted:
        yield Report(f"{machine.name} has rebooted, and its k3s must become healthy")
    yield Report(f"{machine.name} is rebooting", acts=True)


def _pause(view: View, turn: Turn, machine: Machine) -> Iterator[Maintenance | Report]:
    if _lasted_s(view, turn) < turn.request.for_s:
        until = format_utc(turn.since_ms + turn.request.for_s * 1000)
        yield Report(f"{machine.name} is paused until {until}", state="paused", acts=True)
    if not machine.is_ready:
        yield _not_back(machine, "at the end of its pause")
    yield _enter(view, turn, "checking")


def _not_back(machine: Machine, when: str) -> Report:
    state = "is not ready" if machine.is_present else "is unreachable"
    return Report(
        f"{machine.name} {'is still up' if machine.is_ready else state} {when}", "MESH-5089"
    )


def _check_health(view: View, turn: Turn, machine: Machine) -> Iterator[Maintenance | Report]:
    """Wait until every workload that had all its replicas before the turn has them again."""
    is_late = _lasted_s(view, turn) >= GATE_TIMEOUT_S
    if not machine.is_steady:
        waits = Report(f"waiting for {machine.name} to stay healthy")
        yield _not_back(machine, "after its turn") if is_late and not machine.is_ready else waits
    older = {name for name, created_ms in view.degraded.items() if created_ms <= turn.began_ms}
    if names := sorted(older - {*turn.degraded}):
        if view.missing_image:
            yield Report(view.missing_image, "MESH-5086")
        text = f"replicas of {join_names(names, limit=3)}"
        if is_late:
            since = f"{GATE_TIMEOUT_S // 60} min after the turn of {machine.name}"
            yield Report(f"{text} are still missing {since}", "MESH-5087")
        yield Report(f"waiting for {text}")
    done = "rebooted" if turn.request.action == "reboot" else "resumed"
    yield _end(view, turn, f"was {done}; its turn took {format_span(_took_s(view, turn))}")


def with_result(
    view: View, state: Maintenance, request: TurnRequest, text: str, code: str = ""
) -> Maintenance:
    """Return the state with a machine's result, which replaces its last one."""
    members = {one.node for one in view.machines} - {request.node}
    result = Result(node=request.node, at_ms=view.wall_ms, text=text, code=code)
    return replace(state, results=(*(one for one in state.results if one.node in members), result))


def _end(view: View, turn: Turn, text: str = "", code: str = "") -> Maintenance:
    state = replace(view.state, turn=None)
    if turn.request.action == "upgrade":
        return state
    return with_result(view, state, turn.request, text, code)


def _enter(view: View, turn: Turn, phase: Literal["acting", "checking"]) -> Maintenance:
    return replace(view.state, turn=replace(turn, phase=phase, since_ms=view.wall_ms))


def _lasted_s(view: View, turn: Turn) -> float:
    return (view.wall_ms - turn.since_ms) / 1000


def _took_s(view: View, turn: Turn) -> float:
    return max(view.wall_ms - turn.began_ms, 0) / 1000
