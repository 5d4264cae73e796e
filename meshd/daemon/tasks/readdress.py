"""Move a single-server cluster to its server's new IP address automatically.

This runs the crash-safe `meshd bootstrap reset --readdress`. Invariants: the reset starts once per
move and daemon run; if it fails, an operator decides. It does not start while an API server answers
at the old address, because a cloned VM has its server's identity but a different address.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import trio

from meshd.api import ResetRequest
from meshd.daemon.driver import Driver, Log
from meshd.domain.net.ports import API_PORT
from meshd.errors import MeshdError
from meshd.host.machine import local_addresses
from meshd.host.net.interfaces import own_interfaces, read_interfaces
from meshd.host.net.tcp_probe import probe_tcp
from meshd.host.pacing import sleep_interval
from meshd.node import Node
from meshd.node.membership.reset import AddressChange, sole_server_move

POLL_S = 2.0

OLD_ADDRESS_MAY_RETURN_S = 10.0
"""Settle time of a new address. A guess: DHCP seldom returns the old one; if so, we move again."""

OTHER_INTERFACE_S = 300.0
"""The longer wait for an address that the machine may always have had on another interface. After a
power cut, the first interface's router may boot later than the machine.
"""


async def readdress_on_move(
    driver: Driver[Node], reset: Callable[[ResetRequest], Awaitable[object]], log: Log
) -> None:
    """Reset a sole server's etcd cluster to the machine's new address, once that is stable.

    Args:
        reset: starts the etcd cluster reset, or raises a `MeshdError`.
    """
    seen: AddressChange | None = None
    since, begun = trio.current_time(), False
    earlier: frozenset[str] | None = None  # Addresses held alongside the old one, if observed.
    while True:
        await sleep_interval(POLL_S)
        move = sole_server_move(driver.node.directory, driver.node.standing)
        if move != seen:
            seen, since, begun = move, trio.current_time(), False
        if move is None:
            earlier = local_addresses()
            continue
        if begun or trio.current_time() - since < _settle_time_s(move, earlier):
            continue
        if await probe_tcp(move.was, API_PORT) == "open":
            continue  # That is a clone of this machine, or this machine still has the address.
        wanted = ResetRequest(
            confirm_dead=(), cluster_id=move.cluster_id, by="meshd", readdress=True
        )
        try:
            await reset(wanted)
        except MeshdError as error:
            log.info("move_not_followed", text=str(error))  # It may succeed on the next poll.
            continue
        begun = True
        text = f"the cluster follows this machine, its only server, from {move.was} to {move.now}"
        log.info("move_followed", text=text)


def _settle_time_s(move: AddressChange, earlier: frozenset[str] | None) -> float:
    """Return how long the new address must be stable: longer if it may be another interface's."""
    if earlier is None:  # The address changed before this daemon started.
        own = own_interfaces(read_interfaces(), only=None)
        at = [one.name for one in own if move.now in [str(each.ip) for each in one.usable]]
        is_other = len(own) > 1 and at != [move.interface]
    else:
        is_other = move.now in earlier
    return OTHER_INTERFACE_S if is_other else OLD_ADDRESS_MAY_RETURN_S
