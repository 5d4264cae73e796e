"""Reboot or power off this machine when a server orders it.

Invariant: an order names one boot, so it works once. A server also checks the order against etcd,
because it may be from a former leader.
"""

from __future__ import annotations

import hashlib
import os
import subprocess
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Literal

import trio

from meshd.domain.maintenance import Broadcast, Order
from meshd.errors import error_text
from meshd.host.sandbox import SERVICE_MANAGER, unconfined_command
from meshd.k3s.maintenance.view import Machine
from meshd.supervisor.procfs import boot_id
from roles.membership.maintenance import Turn

REBOOT_REQUIRED = Path("/run/reboot-required")
BOOT_VARIABLE, COMMAND_VARIABLE = "MESHD_BOOT_ID", "MESHD_POWER_COMMAND"

GOSSIP_S = 3.0
"""Time for an order to reach all machines, before those that forward it power off."""

WORKERS_TIMEOUT_S = 45.0
"""Time for which the servers wait for the workers to power off. A UPS does not last long."""

Verb = Literal["reboot", "poweroff"]


def read_boot() -> str:
    """Return a short id of this boot. Lab machines share a kernel, and get it from a variable."""
    return hashlib.sha256((os.environ.get(BOOT_VARIABLE) or boot_id()).encode()).hexdigest()[:12]


def power_command(verb: Verb) -> tuple[str, ...] | None:
    """Return the command for an orderly shutdown; None if meshd does not run as a service."""
    if named := os.environ.get(COMMAND_VARIABLE):
        return named, verb
    commands = {"systemd": unconfined_command("systemctl", verb), "openrc": (verb,)}
    return commands.get(os.environ.get(SERVICE_MANAGER, ""))


async def shut_down(verb: Verb) -> str:
    """Begin the shutdown; return why that failed, or ""."""
    if (command := power_command(verb)) is None:
        return "meshd does not run as a service"
    try:
        done = await trio.run_process(
            command, capture_stdout=True, stderr=subprocess.STDOUT, check=False
        )
    except OSError as error:
        return error_text(error)
    if done.returncode == 0:
        return ""
    said = done.stdout.decode(errors="replace").strip()
    return f"`{verb}` exited with {done.returncode}: {said}"


def may_reboot(order: Order, me: Machine, machines: Sequence[Machine], stored: Turn | None) -> bool:
    """Return whether to obey an order now. `stored` is the turn that this server reads in etcd."""
    if not order.reboot or (order.machine, order.reboot) != (me.node, me.record.boot):
        return False
    if not me.is_server:
        return True
    if not all(one.is_ready for one in machines if one.is_server and one.node != me.node):
        return False
    if stored is None:
        return me.has_failed  # It cannot read etcd, and counts as down already.
    return stored.phase == "acting" and stored.request.boot == order.reboot


def may_power_off(
    orders: Iterable[Broadcast], me: Machine, machines: Sequence[Machine], waited_s: float
) -> bool:
    """Return whether to power off now: workers go first, while the API still serves them."""
    boots = {boot for one in orders for boot in one.power_off}
    if me.record.boot not in boots or waited_s < GOSSIP_S:
        return False
    workers = (one for one in machines if not one.is_server and one.record.boot in boots)
    return (
        not me.is_server or waited_s >= WORKERS_TIMEOUT_S or not any(w.is_present for w in workers)
    )
