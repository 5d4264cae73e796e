"""Read the maintenance orders that count now. Pure.

Invariant: only a current server gives orders. Any member can publish one, and it is ignored.
"""

from __future__ import annotations

from collections.abc import Iterator

from meshd.domain.maintenance import Broadcast, MaintenanceRecord, Order
from meshd.node.desired_state import DecidedState
from meshd.node.directory import Directory, Known
from roles import Finding

NO_ORDER = Order()

_CODES = frozenset(
    [
        *("MESH-5042", "MESH-5080", "MESH-5081", "MESH-5082", "MESH-5083", "MESH-5084"),
        *("MESH-5085", "MESH-5086", "MESH-5087", "MESH-5088", "MESH-5089", "MESH-5090"),
    ]
)


def record_of(known: Known) -> MaintenanceRecord | None:
    """Return a machine's record; None if its meshd is too old to write one."""
    record, facts = known.maintenance, known.facts
    return record if record and facts and record.software == facts.release else None


def current_order(directory: Directory, standing: DecidedState) -> Order:
    """Return the newest order of a current server."""
    orders = (one.order for one in _server_records(directory, standing) if one.order)
    return max(orders, key=lambda one: one.serial, default=NO_ORDER)


def broadcasts(directory: Directory, standing: DecidedState, wall_ms: int) -> list[Broadcast]:
    """Return the current servers' broadcasts that have not expired."""
    found = (one.broadcast for one in _server_records(directory, standing))
    return [one for one in found if one is not None and wall_ms < one.until_ms]


def maintenance_findings(directory: Directory, standing: DecidedState) -> Iterator[Finding]:
    """Yield a warning for stopped maintenance, and for what else the leader reports."""
    order = current_order(directory, standing)
    if order.progress is not None and order.progress.state == "stopped":
        yield _warning(order.progress.code, order.progress.message)
    if order.warning is not None:
        yield _warning(order.warning.code, order.warning.text)


def known_code(code: str) -> str:
    """Return a peer's error code, or a general one if this version's catalogue may lack it."""
    return code if code in _CODES else "MESH-5085"


def _warning(code: str, text: str) -> Finding:
    return Finding(code=known_code(code), severity="warning", text=text)


def _server_records(directory: Directory, standing: DecidedState) -> Iterator[MaintenanceRecord]:
    for seat in standing.plan.seats if standing.plan is not None and standing.formed else ():
        known = directory.find(seat.node)
        if known is not None and not known.is_outside and (record := record_of(known)):
            yield record
