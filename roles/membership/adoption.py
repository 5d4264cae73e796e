"""The membership rule for servers that were in etcd before meshd came. Pure.

Invariant: until meshd runs each of them, etcd's membership does not change, because meshd knows
only a part of the servers. A seat makes that server restart its k3s, so one is given at a time.
"""

from __future__ import annotations

from collections.abc import Iterator

from msgspec.structs import replace

from roles.membership.repair_state import (
    PendingChange,
    RepairStep,
    RepairView,
    SetSeats,
    WriteState,
)
from roles.state import Wait

_FIX = "no action is needed, but no server is replaced until the adoption is finished"


def seat_adopted(view: RepairView) -> Iterator[RepairStep | Wait]:
    """Seat the next server that waits for its adoption; yield nothing if none is left."""
    adoption, seated = view.adoption, {seat.node_name for seat in view.seats}
    left = [o for o in view.members if o.name in adoption.unadopted and o.name not in seated]
    members = {one.name for one in view.members}
    for seat in view.seats:
        if seat.node in adoption.standby and seat.node_name in members:
            yield Wait(f"the adoption of {seat.node_name}", fix=_FIX)
    if not left:
        return
    if view.state.target < len(view.members):
        yield WriteState(replace(view.state, target=len(view.members) | 1))
    known = {(one.name, one.address) for one in left}
    for seat in view.strays:
        if seat.node in adoption.arriving and (seat.node_name, seat.node_ip) in known:
            yield from wait_for_servers(view)
            change = PendingChange(seat=seat, comes=True, why="it was adopted")
            yield SetSeats((*view.seats, seat), change)
    yield Wait(f"the adoption of {', '.join(sorted(one.name for one in left))}", fix=_FIX)


def wait_for_servers(view: RepairView) -> Iterator[Wait]:
    """Yield a reason to wait unless all members work, and the seated ones do so under meshd."""
    for seat in view.seats:
        if seat.node not in view.adoption.adopted or seat.node not in view.working:
            yield Wait(f"k3s on {seat.node_name} to be ready under meshd")
    for member in view.members:
        if member.name not in view.adoption.ready:
            yield Wait(f"the Node of the server at {member.address} to be Ready")
