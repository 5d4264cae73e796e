"""The pure rules that take k3s over from its own service, and convert its SQLite database.

Invariant: meshd's marker alone says who starts k3s. Without it the old service does, and meshd
touches nothing. With it meshd does, and finishes what is left of the takeover.
"""

from __future__ import annotations

from meshd.domain.events import DesiredState
from meshd.k3s.reconcile.reset import ensure_down
from meshd.k3s.reconcile.state import Mark, ObservedState, waiting
from meshd.k3s.reconcile.steps import (
    Actions,
    Refused,
    RejectAdoption,
    RetireService,
    SetDatabaseAside,
    TakeOver,
)


def take_over(desired: DesiredState, state: ObservedState, _n: float, _r: Refused) -> Actions:
    """Mark k3s' data once this machine has the same role under meshd, and retire its service."""
    found, plan = state.standby, desired.plan
    if found is None or plan is None or desired.seat == "none":
        return
    if state.unreadable is not None:
        yield state.unreadable
    if (state.disk.server_mark or state.disk.agent_mark) is None:
        if plan.ca_hash != found.ca_hash:
            yield RejectAdoption()
            return
        # A marked server without a seat would count as retired, and lose its database.
        if found.is_server == (desired.seat == "worker") or desired.awaits_turn:
            yield waiting("its turn: servers are adopted one at a time")
        if state.no_tokens is not None:
            yield state.no_tokens
        if desired.hold is not None:
            yield waiting(desired.hold)
        mark = Mark(
            cluster_id=plan.cluster_id,
            generation=plan.generation,
            node_name=found.node_name,
            node_ip=found.node_ip,
            begun=state.disk.has_etcd,
            epoch=desired.epoch,
            revision=desired.revision,
            from_sqlite=found.is_server and not state.disk.has_etcd,
        )
        yield TakeOver(mark, found.is_server)
    yield RetireService()


def finish_conversion(_d: DesiredState, state: ObservedState, _n: float, _r: Refused) -> Actions:
    """Set aside an etcd that has only a part of the SQLite database, so that k3s copies again.

    k3s would serve that part (k3s pkg/etcd/etcd.go, Start and migrateFromSQLite).
    """
    mark = state.disk.server_mark
    if not (state.disk.is_half_converted and isinstance(mark, Mark)):
        return
    if state.process.pid is not None:
        yield waiting("k3s to copy its database from SQLite into etcd")
    yield from ensure_down(mark.cluster_id, state, "its conversion to etcd was interrupted")
    yield SetDatabaseAside("unfinished-conversion", mark)
