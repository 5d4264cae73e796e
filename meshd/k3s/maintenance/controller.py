"""The maintenance controller: observe the cluster, drain, store the turn, and publish the order.

It runs in the membership controller's task, on the leader. So a turn, a restart and a change of
servers never begin from the same observation.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace

import structlog
import trio
from msgspec import structs

from ledger import Moment, NodeId
from meshd.domain.k3s_versions import is_newer
from meshd.domain.maintenance import Order, Problem
from meshd.domain.records import TERM_MAX, printable
from meshd.errors import MeshdError
from meshd.k3s.client.conditions import is_ready
from meshd.k3s.failover.client import ApiError, KubeClient
from meshd.k3s.maintenance.drain import drain, reconcile_cordons, takes_pods
from meshd.k3s.maintenance.rules import decide, has_work
from meshd.k3s.maintenance.spec import CONFIG_MAPS, NAME, Spec, parse_spec
from meshd.k3s.maintenance.turns import is_cordoned
from meshd.k3s.maintenance.view import Machine, View, machines_of
from meshd.k3s.maintenance.workloads import read_degraded, read_missing_image
from meshd.k3s.membership.client import MembershipClient
from meshd.node import Node
from meshd.node.membership.maintenance import current_order
from roles.membership.repair_state import LEASE_S, ClusterObservation, CompareAndSwap

STEADY_MAX_S = 30.0
"""Time for which a machine must be healthy. Its kubelet has corrected its pods' status by then."""

_LOG: structlog.typing.FilteringBoundLogger = structlog.get_logger()


class MaintenanceController:
    """Runs the maintenance rules after each observation. `publish` puts an order in the ledger."""

    def __init__(
        self,
        read_node: Callable[[], Node],
        clock: Callable[[], Moment],
        publish: Callable[[Order], None],
        *,
        has_failover: bool,
    ) -> None:
        self._has_failover = has_failover
        self._read_node, self._clock, self._publish = read_node, clock, publish
        self._ready_since: dict[tuple[NodeId, str], float] = {}

    async def reconcile(self, client: MembershipClient, seen: ClusterObservation) -> bool:
        """Run one round, short enough to keep the Lease; return whether to poll again soon."""
        with trio.move_on_after(LEASE_S / 2):
            try:
                return await self._reconcile(client, seen)
            except ApiError as error:
                _LOG.info("maintenance_not_checked", text=str(error))
        return seen.state is not None and seen.state.maintenance.turn is not None

    async def _reconcile(self, client: MembershipClient, seen: ClusterObservation) -> bool:
        node, machines = self._read_node(), tuple(self._observe_machines(client, seen))
        if seen.state is None or not machines:
            return False
        spec, invalid = await _read_spec(KubeClient(client.request))
        servers = [one for one in machines if one.is_server]
        voters = {one.name if one.is_voter else "" for one in seen.members}
        view = View(
            state=seen.state.maintenance,
            spec=spec,
            machines=machines,
            wall_ms=self._clock().wall_ms,
            clock_is_wrong=node.order.hold is not None
            or any(node.directory[one.node].clock_is_wrong for one in servers),
            is_changing=seen.state.work is not None or voters != {m.node_name for m in servers},
        )
        view = await _drain(client, view, has_failover=self._has_failover)
        view = await _read_workloads(client, view)
        turn = view.state.turn
        # A typing mistake must not cancel an upgrade's turn, and with it the health gate.
        is_frozen = invalid is not None and turn is not None and turn.request.action == "upgrade"
        step = Order() if is_frozen else decide(view)
        if not isinstance(step, Order):
            state = structs.replace(seen.state, maintenance=step)
            swap = CompareAndSwap(version=seen.version, state=state, records=seen.records)
            await client.compare_and_swap(swap)
            return True
        if invalid is not None:
            step = structs.replace(step, warning=invalid, is_pinned=True)
        last = current_order(node.directory, node.standing)
        if structs.replace(step, serial=last.serial) != last:
            self._publish(structs.replace(step, serial=min(last.serial + 1, TERM_MAX)))
        return step.progress is not None and step.progress.state == "running"

    def _observe_machines(
        self, client: MembershipClient, seen: ClusterObservation
    ) -> Iterator[Machine]:
        """Yield the machines. One is ready only if Kubernetes and this leader's probes agree."""
        node, now = self._read_node(), self._clock().at
        nodes = {one["metadata"]["name"]: one for one in client.nodes}
        before, self._ready_since = self._ready_since if seen.unbroken else {}, {}
        for one in machines_of(node):
            own, key = nodes.get(one.node_name), (one.node, one.record.boot)
            works = one.is_ready and (one.is_server if own is None else is_ready(own))
            works = works and (not one.is_server or one.node_name in seen.answering)
            since = before.get(key, now)
            if works:
                self._ready_since[key] = since
            is_steady = works and now - since >= min(node.care.timeouts.steady_s, STEADY_MAX_S)
            has_room = works and own is not None and takes_pods(own)
            yield replace(one, is_ready=works, is_steady=is_steady, takes_pods=has_room)


async def _read_spec(api: KubeClient) -> tuple[Spec, Problem | None]:
    found = await api.get(f"{CONFIG_MAPS}/{NAME}") or {}
    try:
        return parse_spec(found.get("data") or {}), None
    except MeshdError as error:
        return Spec(), Problem(error.code, printable(f"in the ConfigMap {NAME}, {error.what}"))


async def _drain(client: MembershipClient, view: View, *, has_failover: bool) -> View:
    """Make the cordons match the stored turn, and evict pods while it drains."""
    turn, api = view.state.turn, KubeClient(client.request)
    machine = view.find(turn.request.node) if turn is not None and turn.drains else None
    if turn is None or machine is None:
        await reconcile_cordons(api, client.nodes, None)
        return view
    cordons = is_cordoned(turn, view.wall_ms)
    await reconcile_cordons(api, client.nodes, machine.node_name if cordons else None)
    if turn.phase != "draining":
        return view
    left = await drain(
        client.request,
        machine.node_name,
        lasted_s=(view.wall_ms - turn.since_ms) / 1000,
        force=turn.request.force,
        dry_run=not cordons,
        keeps_dns=has_failover and turn.request.action == "reboot",
    )
    return replace(view, undrained=left)


async def _read_workloads(client: MembershipClient, view: View) -> View:
    """Add the workloads and missing images to the view, but only while a rule needs them."""
    api = KubeClient(client.request)
    if view.steps or any(is_newer(one.record.installed, one.version) for one in view.expected):
        names = {one.node_name: one.name for one in view.machines if one.is_present}
        view = replace(view, missing_image=await read_missing_image(api, names))
    # Workloads can only delay a change of the state, never cause one.
    if has_work(view) and not isinstance(decide(view), Order):
        view = replace(view, degraded=await read_degraded(api))
    return view
