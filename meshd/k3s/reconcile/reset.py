"""The pure state machine of an etcd membership reset on this node.

    asked     k3s is stopped and kept down          stopped   the database is copied aside
    copied    a one-shot launch is prepared         running   k3s server --cluster-reset
    reset     the marker has the new epoch; the reset is published, and k3s starts normally
    undoing   the reset failed: the database is restored from the copy

A rollback stays in `asked`, with k3s untouched, until the other servers have stopped their k3s.

Invariants: the request is on disk before any change, and the next daemon resumes it; the copy is
complete before k3s changes the database; from `asked` until the end only this rule starts k3s; a
step that is not known to have succeeded is repeated or undone.
"""

from __future__ import annotations

from typing import Literal

import msgspec

from meshd.domain.events import DesiredState
from meshd.domain.reset import Reset
from meshd.domain.text import join_names
from meshd.k3s.reconcile.node_address import address_of
from meshd.k3s.reconcile.preconditions import start_blocker
from meshd.k3s.reconcile.state import ObservedState, failed, waiting
from meshd.k3s.reconcile.steps import (
    Actions,
    ConfigureReset,
    NoteReset,
    Refused,
    ResetAction,
    RunReset,
    Stop,
    TellReset,
)

ATTEMPTS_MAX = 3
LISTEN_S = 20.0
"""After a restart, a reset waits this long for a server declared dead to reappear. A guess."""
STOP_TIMEOUT_S = 120.0
"""Timeout for the other servers to stop k3s for a rollback. A guess: they need seconds."""
ATTEMPT_S = 600.0
"""Timeout for one reset attempt. A guess: k3s takes under a minute, longer on a slow disk."""
SUCCESS = "Managed etcd cluster membership has been reset"
"""k3s' log line for a completed reset (v1.34.1). Its flag file is written before the work."""


_RESETTING = "etcd's membership is being reset"


def reset_membership(
    desired: DesiredState, state: ObservedState, now: float, refused: Refused
) -> Actions:
    """Advance the etcd membership reset in progress; other rules wait until k3s may run again."""
    if state.reset_error is not None:
        yield failed(state.reset_error)
    reset = state.reset
    if reset is None:
        return
    if desired.cluster_id != reset.cluster_id:
        yield waiting("meshd to load the cluster's state from disk")
        return
    if reset.rolls_back and reset.stage == "asked":
        yield from _wait_for_servers(reset, desired, state, now)
    # An interrupted reset is aborted if a later decision conflicts with it.
    cut_short = reset.stage == "running" and state.attempt_ends_at is None
    if reset.stage in ("asked", "stopped", "copied") or cut_short:
        opposed = abort_reason(reset, desired)
        if opposed is not None and reset.attempt == 0:
            why = f"{opposed}: nothing was changed on this machine"
            yield _end(reset, "gave way", why, first=_undo_action(reset))
        elif opposed is not None:  # An attempt may have changed the database.
            yield _advance(reset, "undoing", why=opposed)
        elif now < state.listen_until:
            yield waiting("a brief check of whether a server that was declared dead is back")
    yield from _STAGES[reset.stage](reset, desired, state, now, refused)


def _wait_for_servers(
    reset: Reset, desired: DesiredState, state: ObservedState, now: float
) -> Actions:
    """Wait until no other server can serve the database that a rollback replaces."""
    running = [
        one.node_name for one in reset.seats[1:] if (one.node, reset.call) not in desired.paused
    ]
    if not running or desired.rival is not None or desired.epoch != reset.base:
        return
    names = join_names(running)
    if now >= state.others_stop_by:
        why = f"k3s on {names} did not stop in time (this version of meshd must be running there)"
        yield _end(reset, "gave way", f"{why}: nothing was changed")
    yield waiting(f"k3s on {names} to stop, before the snapshot is restored")


def pause_for_roll_back(
    desired: DesiredState, state: ObservedState, _n: float, _r: Refused
) -> Actions:
    """Keep k3s down, and its database untouched, while another server rolls the cluster back."""
    if desired.pause is None or desired.cluster_id is None:
        return
    if not paused_for(desired, state):
        yield Stop(desired.cluster_id)
    yield waiting(
        f"{desired.pause[0]} to roll the cluster back; k3s on this machine stays stopped until "
        "then. If that machine is off, switch it on; if it is lost, see "
        "`meshd manual disaster-recovery`"
    )


def paused_for(desired: DesiredState, state: ObservedState) -> str:
    """Return the id of the rollback for which k3s is stopped here and cannot start, or ""."""
    cluster = desired.cluster_id
    if desired.pause is None or cluster is None:
        return ""
    runs = state.process.pid is not None or state.process.runs(cluster)
    return "" if runs or state.may_start(cluster) else desired.pause[1]


def abort_reason(reset: Reset, desired: DesiredState) -> str | None:
    """Return why to abort an etcd cluster reset that has not changed anything yet, or None."""
    first = desired.rival or ("another machine" if desired.epoch != reset.base else None)
    if first is not None:
        return f"{first} is resetting etcd's membership"
    if desired.serving and not reset.rivals:  # Allowed when choosing between rival resets.
        return f"the API server of {join_names(desired.serving)} responds again"
    seats = {seat.node for seat in desired.plan.seats} if desired.plan is not None else set()
    if reset.rolls_back and seats != {seat.node for seat in (*reset.seats, *reset.dead)}:
        return "the set of servers has changed in the meantime"  # Possible while the cluster works.
    back = [seat for seat in (*reset.dead, *reset.rivals) if seat.node in desired.reachable]
    names = join_names(dict.fromkeys(seat.node_name for seat in back))
    return f"{names}, declared dead, can be reached again" if back else None


def _asked(reset: Reset, _o: DesiredState, state: ObservedState, _n: float, _r: Refused) -> Actions:
    yield from ensure_down(reset.cluster_id, state, _RESETTING)
    yield _advance(reset, "stopped", first="release address")


def _stopped(
    reset: Reset, _o: DesiredState, _h: ObservedState, _n: float, refused: Refused
) -> Actions:
    copied = _advance(reset, "copied", first="copy")
    if copied in refused:
        why = f"{refused[copied].text}: nothing was changed"
        yield _end(reset, "failed", why, first=_undo_action(reset))
    yield copied


def _copied(reset: Reset, _o: DesiredState, _h: ObservedState, _n: float, _r: Refused) -> Actions:
    # Remove an interrupted attempt's flag file, or k3s would consider the reset done.
    again = msgspec.structs.replace(reset, attempt=reset.attempt + 1)
    yield _advance(again, "running", first="remove flag")


def _running(
    reset: Reset, desired: DesiredState, state: ObservedState, now: float, _: Refused
) -> Actions:
    if state.attempt_ends_at is None:
        yield from _prepare(reset, desired, state)
        return
    process = state.process
    if process.incarnation == reset.incarnation:
        gone = f"{process.blocked} is missing" if process.blocked is not None else None
        if (why := process.refused or gone) is not None:
            yield _advance(reset, "undoing", why=why)
        elif process.pid is None and process.exits and process.last_exit is not None:
            lines = process.last_exit.lines
            if any(SUCCESS in line for line in lines):
                yield _advance(reset, "reset", first="mark")
            yield _retry_or_undo(reset, lines[-1][:300] if lines else "no output")
    if now >= state.attempt_ends_at:
        yield from ensure_down(reset.cluster_id, state, _RESETTING)
        yield _retry_or_undo(reset, f"k3s timed out after {ATTEMPT_S:.0f} s")
    yield RunReset(reset)
    yield waiting("k3s to reset etcd's membership")


def _prepare(reset: Reset, desired: DesiredState, state: ObservedState) -> Actions:
    if state.unreadable is not None:
        yield state.unreadable
    if state.no_tokens is not None:
        yield state.no_tokens
    preflight = state.preflight
    if preflight is None:
        yield waiting("this machine to become a server of the cluster again")
        return
    # If the reset changes the address, the markers have the old one, or the new one after a crash.
    # So skip the address check in that case.
    decided = address_of(desired, preflight.me, state.disk, preflight.node_ip)
    marked = decided if reset.seats[0].node_ip == decided else None
    blocker = start_blocker(desired, state.disk, preflight, marked, restores=bool(reset.snapshot))
    if blocker is not None:
        yield blocker
    yield ConfigureReset(reset, desired, marked)


def _reset(
    reset: Reset, desired: DesiredState, state: ObservedState, _n: float, _r: Refused
) -> Actions:
    if desired.epoch >= reset.epoch and desired.survivor:
        if state.is_ready and state.epoch >= reset.epoch:
            yield _end(reset, "done")
        return  # The normal rules apply from here on.
    if desired.epoch > reset.epoch:
        yield _end(reset, "overtaken", f"a later reset (epoch {desired.epoch}) superseded it")
        return
    yield TellReset(reset)
    yield waiting("the record of the reset to be published")


def _undoing(
    reset: Reset, _o: DesiredState, state: ObservedState, _n: float, _r: Refused
) -> Actions:
    yield from ensure_down(reset.cluster_id, state, _RESETTING)
    yield _end(reset, "failed", reset.why, first="put back")


_STAGES = {
    "asked": _asked,
    "stopped": _stopped,
    "copied": _copied,
    "running": _running,
    "reset": _reset,
    "undoing": _undoing,
}


def ensure_down(cluster: str, state: ObservedState, why: str) -> Actions:
    """Revoke the cluster's start permit, stop its k3s, and wait until it is down."""
    runs = state.process.pid is not None or state.process.runs(cluster)
    if runs or state.may_start(cluster):
        yield Stop(cluster)
    if runs:
        yield waiting(f"k3s to stop: {why}")


def _retry_or_undo(reset: Reset, why: str) -> NoteReset:
    """Retry a failed etcd cluster reset, or undo it after the last attempt."""
    if reset.attempt < ATTEMPTS_MAX:
        return _advance(reset, "copied")
    why = f"k3s did not reset the membership in {reset.attempt} attempts; last error: {why}"
    return _advance(reset, "undoing", why=why)


def _undo_action(reset: Reset) -> ResetAction:
    """Return the cleanup for an etcd reset aborted before any attempt: move the database back."""
    return "move back" if reset.snapshot and reset.stage != "asked" else ""


def _advance(
    reset: Reset,
    stage: Literal["stopped", "copied", "running", "reset", "undoing"],
    *,
    why: str = "",
    first: ResetAction = "",
) -> NoteReset:
    return NoteReset(msgspec.structs.replace(reset, stage=stage, why=why or reset.why), first)


def _end(
    reset: Reset,
    outcome: Literal["done", "gave way", "failed", "overtaken"],
    why: str = "",
    *,
    first: ResetAction = "",
) -> NoteReset:
    return NoteReset(msgspec.structs.replace(reset, outcome=outcome, why=why), first)
