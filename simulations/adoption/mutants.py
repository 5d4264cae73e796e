"""One deliberate bug for each safety rule of an adoption. The check of that rule must catch it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import roles.membership.adoption
import roles.membership.repair
from meshd.domain.events import DesiredState
from meshd.k3s.reconcile.adoption import take_over
from meshd.k3s.reconcile.rules import RULES
from meshd.k3s.reconcile.state import DiskState, ObservedState
from meshd.k3s.reconcile.steps import Actions, Refused, RetireService
from meshd.node import desired_state
from meshd.node.membership import adoption as decision
from meshd.node.membership import reset
from simulations.adoption.world import run_seed
from simulations.model.machine import Peer, PeerStart, Strategy
from simulations.model.runs import MESHD, start_node


def _takeover_with(change: Callable[[DesiredState, ObservedState], DesiredState]) -> Strategy:
    def rule(desired: DesiredState, state: ObservedState, now: float, refused: Refused) -> Actions:
        return take_over(change(desired, state), state, now, refused)

    return replace(MESHD, rules=[rule if one is take_over else one for one in RULES])


def _ignoring_seat(desired: DesiredState, state: ObservedState) -> DesiredState:
    is_early = state.standby and state.standby.is_server and desired.seat == "worker"
    return replace(desired, seat="server") if is_early else desired


def _ignoring_ca(desired: DesiredState, state: ObservedState) -> DesiredState:
    if not (desired.plan and state.standby):
        return desired
    return replace(desired, plan=replace(desired.plan, ca_hash=state.standby.ca_hash))


def _keeping_service(
    desired: DesiredState, state: ObservedState, now: float, r: Refused
) -> Actions:
    return (one for one in take_over(desired, state, now, r) if one != RetireService())


def _start_without_done(boot: PeerStart) -> Peer:
    votes = tuple(row for row in boot.votes if "done" not in row[0])
    return start_node(replace(boot, votes=votes, root=b"" if votes else boot.root))


def _patched(*changes: tuple[object, str, object]) -> Strategy:
    return replace(MESHD, broken=changes)


MUTANTS = {
    "A1: the token may vote": replace(MESHD, start=lambda b: start_node(replace(b, root=b""))),
    "A2: the plan is not formed": replace(MESHD, start=_start_without_done),
    "A3: the old service stays": replace(
        MESHD, rules=[_keeping_service if one is take_over else one for one in RULES]
    ),
    "A4: no wait for the seat": _takeover_with(_ignoring_seat),
    "A5: repair goes on": _patched((roles.membership.repair, "seat_adopted", lambda _: ())),
    "A5: a reset is allowed": _patched((reset, "refuse_unadopted", lambda *_: None)),
    "A5: DONE names one voter": _patched(
        (
            decision,
            "replace",
            lambda one, **new: one if "is_adopted" in new else replace(one, **new),
        )
    ),
    "A6: half a copy counts": _patched((DiskState, "is_half_converted", False)),
    "A7: the CA is not compared": _takeover_with(_ignoring_ca),
    "A8: no turns": _patched(
        (roles.membership.adoption, "wait_for_servers", lambda _: ()),
        (desired_state, "_awaits_turn", lambda *_: False),
    ),
}


def catch(name: str, seeds: range = range(500)) -> int | None:
    """Return the first seed on which a mutant breaks its own rule, or None."""
    return next(
        (one for one in seeds if (run_seed(one, MUTANTS[name]) or "")[:2] == name[:2]), None
    )
