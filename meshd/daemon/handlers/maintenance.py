"""Handlers for `meshd reboot`, `meshd node pause` and `resume`, and `meshd poweroff`."""

from __future__ import annotations

from collections.abc import Callable, Iterable

import msgspec
from msgspec.structs import replace

from meshd.api import PowerRequest
from meshd.daemon.driver import Driver
from meshd.daemon.handlers.tokens import k3s_unavailable
from meshd.domain.maintenance import Broadcast, Problem
from meshd.domain.text import join_names
from meshd.errors import MeshdError, NotPermitted
from meshd.explain import named
from meshd.host.clock import read_moment
from meshd.k3s.datadir.paths import K3sPaths
from meshd.k3s.maintenance.agent import MaintenanceAgent
from meshd.k3s.maintenance.checks import outdated
from meshd.k3s.maintenance.drain import takes_pods
from meshd.k3s.maintenance.spec import Spec
from meshd.k3s.maintenance.turns import with_result
from meshd.k3s.maintenance.view import NO_RECORD, Machine, View, in_turn, machines_of
from meshd.k3s.membership.controller import MembershipController
from meshd.k3s.vip.servers import connect
from meshd.node import Node
from meshd.node.membership.maintenance import current_order
from roles.membership.maintenance import Maintenance, TurnRequest

BROADCAST_S = 600
"""Lifetime of a broadcast: a machine that was cut off must not power off a day later."""


def view_on_server(node: Node) -> View:
    """Return the machines as this server sees them; raise NotPermitted on any other machine."""
    view = View(
        state=Maintenance(), spec=Spec(), machines=machines_of(node), wall_ms=read_moment().wall_ms
    )
    if all(one.node != node.me for one in view.servers):
        names = join_names(sorted(one.name for one in view.servers), last="or")
        what = "this machine is not a server of a formed cluster"
        raise NotPermitted("MESH-4042", what, fix=f"run it on {names}" if names else "")
    return view


def refuse(problems: Iterable[Problem]) -> None:
    """Raise an error that names the problems, if there are any."""
    if found := list(dict.fromkeys(problems)):
        raise MeshdError(found[0].code, "; ".join(one.text for one in found[:5]))


class PowerHandler:
    """Handler of `/v1/maintenance`. Its methods raise MeshdError if a request is refused."""

    def __init__(
        self, driver: Driver[Node], membership: MembershipController, agent: MaintenanceAgent
    ) -> None:
        self._driver, self._membership, self._agent = driver, membership, agent

    async def show(self) -> dict[str, object]:
        """Return the machines that have or await a turn, and the latest results."""
        node = self._driver.node
        view_on_server(node)
        if (stored := await self._membership.read_state()) is None:
            raise k3s_unavailable()
        state, name = stored.swap.state.maintenance, node.directory.name
        requests = [*([state.turn.request] if state.turn else []), *state.queue]
        return {
            "pending": [{"name": name(one.node), "action": one.action} for one in requests],
            "results": [
                {"name": name(one.node), **msgspec.structs.asdict(one)} for one in state.results
            ],
            "progress": msgspec.to_builtins(current_order(node.directory, node.standing).progress),
        }

    async def request(self, wanted: PowerRequest) -> dict[str, object]:
        """Carry out a request; return its machines in the order of their turns, and notes."""
        view = view_on_server(self._driver.node)
        machines = self._choose(view, wanted)
        notes = []
        if wanted.action == "cancel":
            await self._edit(wanted, _cancel)
        elif wanted.action == "resume":
            await self._edit(wanted, lambda state: _resume(view, state, machines))
        else:
            if not wanted.nodes:
                skipped = [one for one in machines if _why_not(one, wanted)]
                notes = [f"{_why_not(one, wanted)}, and is skipped" for one in skipped]
                machines = [one for one in machines if one not in skipped]
            refuse(Problem("MESH-5091", why) for m in machines if (why := _why_not(m, wanted)))
            if wanted.action != "poweroff":
                refuse(outdated(view.servers))
                notes += await _downtime_notes(view, machines)
                await self._edit(wanted, lambda state: _enqueue(view, state, machines, wanted))
            elif not wanted.dry_run:
                boots = tuple(one.record.boot for one in machines)
                until_ms = view.wall_ms + BROADCAST_S * 1000
                self._agent.broadcast(Broadcast(until_ms=until_ms, power_off=boots))
        return {"machines": [one.name for one in machines], "notes": notes}

    def _choose(self, view: View, wanted: PowerRequest) -> list[Machine]:
        """Return the request's machines. This one is last, as the operator is logged in here."""
        names = {one.node: one.name for one in view.machines}
        chosen = {named(names, one) for one in wanted.nodes}
        found = in_turn(
            one
            for one in view.machines
            if wanted.all or one.node in chosen or (wanted.required and one.record.reboot_required)
        )
        return sorted(found, key=lambda one: one.node == self._driver.node.me)

    async def _edit(
        self, wanted: PowerRequest, change: Callable[[Maintenance], Maintenance]
    ) -> None:
        if wanted.dry_run and (stored := await self._membership.read_state()) is not None:
            change(stored.swap.state.maintenance)  # It may refuse.
        elif wanted.dry_run or not await self._membership.edit(
            lambda state: replace(state, maintenance=change(state.maintenance))
        ):
            raise k3s_unavailable()


def _why_not(machine: Machine, wanted: PowerRequest) -> str:
    if not machine.is_present:
        return f"{machine.name} is unreachable"
    if machine.record is NO_RECORD:
        return f"{machine.name} has a meshd that is too old for this"
    if wanted.action != "pause" and not machine.record.can_reboot:
        return f"{machine.name} does not run meshd as a systemd or OpenRC service"
    return ""


async def _downtime_notes(view: View, machines: list[Machine]) -> list[str]:
    async with connect(K3sPaths()) as api:
        _, listed = await api.request("GET", "/api/v1/nodes")
    free = {one["metadata"]["name"] for one in listed.get("items", ()) if takes_pods(one)}
    notes = [
        f"no other machine can take the pods of {one.name}: they are down while it is"
        for one in machines
        if not free - {one.node_name}
    ]
    if len(view.servers) < 3 and any(one.is_server for one in machines):
        notes.append("with fewer than three servers, the Kubernetes API is down while one is")
    return notes


def _enqueue(
    view: View, state: Maintenance, machines: list[Machine], wanted: PowerRequest
) -> Maintenance:
    """Add requests. One for the machine with the turn changes that turn's options."""
    requests = {
        one.node: TurnRequest(
            node=one.node, action="reboot", boot=one.record.boot, force=wanted.force
        )
        if wanted.action == "reboot"
        else TurnRequest(node=one.node, action="pause", for_s=wanted.for_s, force=wanted.force)
        for one in machines
    }
    results, turn = tuple(one for one in state.results if one.node not in requests), state.turn
    if turn is not None and turn.phase != "checking":
        own = requests.get(turn.request.node)
        if own is not None and (own.action, own.boot) == (turn.request.action, turn.request.boot):
            turn = replace(turn, request=requests.pop(own.node), since_ms=view.wall_ms)
        elif turn.request.action == "pause" and (paused := view.find(turn.request.node)):
            what = f"{paused.name} is paused, and only one machine is in maintenance at a time"
            raise MeshdError("MESH-5091", what, fix=f"run `meshd node resume {paused.name}` first")
    others = (one for one in state.queue if one.node not in requests)
    return Maintenance(turn=turn, queue=(*others, *requests.values()), results=results)


def _cancel(state: Maintenance) -> Maintenance:
    """Drop the reboots that have not been ordered yet."""
    turn = state.turn
    if turn is not None and (turn.request.action, turn.phase) == ("reboot", "draining"):
        turn = None
    return replace(state, turn=turn, queue=tuple(r for r in state.queue if r.action != "reboot"))


def _resume(view: View, state: Maintenance, machines: list[Machine]) -> Maintenance:
    for one in machines:
        turn, queue = state.turn, tuple(r for r in state.queue if r.node != one.node)
        if turn is None or turn.request.node != one.node:
            if queue == state.queue:
                raise MeshdError("MESH-5091", f"{one.name} is not in maintenance")
            state = replace(state, queue=queue)
            continue
        is_away = state.away(view.wall_ms) == one.node and one.is_ready
        if is_away and turn.request.boot == one.record.boot:
            what = f"{one.name} has been ordered to reboot, and may go down at any moment"
            raise MeshdError("MESH-5091", what, fix="wait until it has rebooted")
        if is_away:  # The health gate still applies.
            state = replace(state, turn=replace(turn, phase="checking", since_ms=view.wall_ms))
        else:
            state = replace(state, turn=None, queue=queue)
            state = with_result(
                view, state, turn.request, "was resumed by an operator", "MESH-5091"
            )
    return state
