"""Mutants that each remove one safety rule. The simulator must catch all of them."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pkgutil import resolve_name

from msgspec import structs

from meshd.k3s.maintenance.power import may_reboot
from meshd.k3s.maintenance.rules import decide
from meshd.k3s.maintenance.view import View
from simulations.maintenance.world import InvariantError, World
from simulations.model.runs import patched

SEEDS_MAX = 600
_PACKAGE = "meshd.k3s.maintenance"


def _seeing(change: Callable[[View], View]) -> tuple[str, object]:
    return f"{_PACKAGE}.rules.decide", lambda view: decide(change(view))


def _with_records(view: View, **fields: object) -> View:
    machines = (replace(m, record=structs.replace(m.record, **fields)) for m in view.machines)
    return replace(view, machines=tuple(machines))


MUTANTS: dict[str, tuple[str, object]] = {
    "no health gate": _seeing(lambda view: replace(view, degraded={})),
    "no window": _seeing(lambda view: replace(view, spec=replace(view.spec, window=None))),
    "no snapshot": _seeing(lambda view: _with_records(view, snapshot=(*view.steps, "")[0])),
    "a rollback does not stop": _seeing(lambda view: _with_records(view, rejected="")),
    "other servers need not be healthy": _seeing(
        lambda view: replace(
            view, machines=tuple(replace(m, is_steady=True) for m in view.machines)
        )
    ),
    "no wait for files": (f"{_PACKAGE}.rules._wait_for_files", lambda _view: ()),
    "workers first": (f"{_PACKAGE}.view.in_turn", lambda machines: [*machines][::-1]),
    "k3s restarts during a reboot": (
        "roles.membership.maintenance.Maintenance.away",
        lambda *_: None,
    ),
    "an order names no boot": (
        f"{_PACKAGE}.power.may_reboot",
        lambda order, me, *rest: may_reboot(
            structs.replace(order, reboot=order.reboot and me.record.boot), me, *rest
        ),
    ),
    "a server obeys a stale order": (
        f"{_PACKAGE}.power.may_reboot",
        lambda order, me, *rest: may_reboot(order, replace(me, is_server=False), *rest),
    ),
}


def catch(name: str, start: int = 0) -> int | None:
    """Return the first seed that fails with a mutant, or None."""
    target, broken = MUTANTS[name]
    owner, _, attribute = target.rpartition(".")
    with patched([(resolve_name(owner), attribute, broken)]):
        for seed in range(start, SEEDS_MAX):
            try:
                World(seed).run()
            except InvariantError:
                return seed
    return None
