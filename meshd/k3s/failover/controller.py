"""The failover controller: probe unreachable peers, publish the results, and run the due steps.

It runs on every machine without leader election, because the leader might be the dead machine.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Protocol

import structlog
import trio

from ledger import NodeId
from meshd.config.schema.values import Failover
from meshd.domain.contracts import EventSink
from meshd.domain.events import PublishRecord
from meshd.domain.net.ports import API_PORT, MESH_PORT
from meshd.errors import MeshdError
from meshd.host.clock import read_moment
from meshd.host.net.kernel.conntrack import delete_unanswered
from meshd.host.net.kernel.sock_diag import abort_connections
from meshd.host.net.tcp_probe import probe_tcp
from meshd.host.pacing import Wakeup
from meshd.k3s.client.etcd import delete_key
from meshd.k3s.datadir.paths import K3sPaths
from meshd.k3s.failover import replicas
from meshd.k3s.failover.actions import Machine
from meshd.k3s.failover.client import ApiError, KubeClient
from meshd.k3s.failover.detector import PROBE_TIMEOUT_S, ClusterView
from meshd.k3s.failover.rule import FailoverRule, Outage, Step
from meshd.k3s.failover.steps import ELECTION_S, Context, OutageSteps
from meshd.k3s.failover.view import build_view, machine_of
from meshd.k3s.vip.servers import connect
from meshd.node import Node

KUBELET_PORT = 10250
SECOND_PROBE_AFTER_S = 0.25
POLL_S, SLOW_POLL_S = 0.1, 2.0
ABORT_INTERVAL_S = 0.25
ABORT_FOR_S = 15.0  # k3s redials a dead server until it has left the API's endpoints.
CONNTRACK_INTERVAL_S = 1.0
REPLICAS_INTERVAL_S, REPLICAS_INTERVAL_MAX_S = 2.0, 600.0

_LOG: structlog.typing.FilteringBoundLogger = structlog.get_logger()


TakeOverVip = Callable[[str], Awaitable[bool]]
"""A callback that takes the VIP from the dead server with this Node name."""


class Daemon(Protocol):
    """The part of `meshd.daemon.driver.Driver` that is used here."""

    node: Node
    turned: trio.lowlevel.ParkingLot

    async def log_event(self, kind: str, text: str) -> None:
        """Write an event to the log and the history."""


async def run_failover(
    settings: Failover,
    daemon: Daemon,
    events: EventSink,
    paths: K3sPaths,
    take_over_vip: TakeOverVip,
) -> None:
    """Keep applications reachable when machines fail. Runs until cancelled."""
    if settings.is_on:
        await FailoverController(settings, daemon, events, paths, take_over_vip).run()
        return
    await daemon.turned.park()
    if daemon.node.directory[daemon.node.me].unreachable:  # Stale: failover is now turned off.
        await events.send(PublishRecord("unreachable", ()))


async def probe(address: str) -> bool:
    """Return whether the host at an address answers a TCP probe. A refused connection counts.

    A firewall may drop one of the two ports. The kubelet's comes second, as it logs each probe.
    """
    answered = False

    async def probe_port(port: int, delay_s: float) -> None:
        nonlocal answered
        await trio.sleep(delay_s)
        result = await probe_tcp(address, port, within_s=PROBE_TIMEOUT_S - delay_s)
        if result not in (None, "silence"):
            answered = True
            nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(probe_port, MESH_PORT, 0.0)
        nursery.start_soon(probe_port, KUBELET_PORT, SECOND_PROBE_AFTER_S)
    return answered


class FailoverController:
    """Controller that drives a `FailoverRule`. Without an outage it sleeps until state changes."""

    def __init__(
        self,
        settings: Failover,
        daemon: Daemon,
        events: EventSink,
        paths: K3sPaths,
        take_over_vip: TakeOverVip,
    ) -> None:
        self._take_over_vip = take_over_vip
        self._rule = FailoverRule(settings.evict_after_s)
        self._evict_after_s = settings.evict_after_s or 0.0
        self._daemon, self._events, self._paths = daemon, events, paths
        self._wakeup = Wakeup()
        self._view = ClusterView(me=daemon.node.me)
        self._down: set[str] = set()  # The names of the Nodes with an outage.
        self._tasks: dict[Outage, trio.CancelScope] = {}
        self._scaling: tuple[int, trio.CancelScope] = 0, trio.CancelScope()

    async def run(self) -> None:
        """Run the reconcile loop and publish the unreachable peers, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._wake_on_change)
            while True:
                with trio.move_on_at(self._rule.detector.deadline):
                    await self._wakeup.wait()
                self._wakeup.clear()
                self._reconcile(nursery)
                node, report = self._daemon.node, tuple(sorted(self._rule.detector.unreachable))
                if report != node.directory[node.me].unreachable:
                    await self._events.send(PublishRecord("unreachable", report))

    async def _wake_on_change(self) -> None:
        while True:
            await self._daemon.turned.park()
            self._wakeup.set()

    def _reconcile(self, nursery: trio.Nursery) -> None:
        now, self._view = trio.current_time(), build_view(self._daemon.node)
        self._rule.observe(self._view, now)
        for peer in self._rule.detector.start_probes(now):
            nursery.start_soon(self._probe, peer, self._machine(peer).address, now)
        self._down = {self._machine(peer).node_name for peer in self._rule.outages}
        outages = set(self._rule.outages.values())
        for ended in self._tasks.keys() - outages:
            self._tasks.pop(ended).cancel()
        for outage in outages - self._tasks.keys():
            scope = self._tasks[outage] = trio.CancelScope()
            nursery.start_soon(self._handle, outage, self._machine(outage.node), scope)
        ready_nodes = self._nodes_to_scale_for()
        if ready_nodes != self._scaling[0]:
            self._scaling[1].cancel()
            self._scaling = ready_nodes, trio.CancelScope()
            if ready_nodes >= 2:
                nursery.start_soon(self._keep_replicas, self._scaling[1])

    def _machine(self, peer: NodeId) -> Machine:
        return machine_of(self._daemon.node.directory[peer], self._view)

    async def _probe(self, peer: NodeId, address: str, started: float) -> None:
        answered = await probe(address)
        now = trio.current_time()
        self._rule.detector.end_probe(peer, started=started, now=now, answered=answered)
        self._wakeup.set()

    async def _handle(self, outage: Outage, machine: Machine, scope: trio.CancelScope) -> None:
        """Run this machine's failover steps for one outage, until the outage ends."""
        with scope:
            async with trio.open_nursery() as nursery, self._connect() as api:
                context = Context(
                    api=api,
                    delete_key=partial(delete_key, self._paths.tls),
                    down=lambda: self._down,
                    now=trio.current_time,
                    wall_ms=lambda: read_moment().wall_ms,
                    record=self._record,
                )
                steps = OutageSteps(self._rule, outage, machine, context)
                nursery.start_soon(self._record, "failover_started", steps.reason)
                nursery.start_soon(_delete_stale_conntrack, self._evict_after_s + ELECTION_S)
                if machine.is_server and not outage.is_planned:
                    nursery.start_soon(_abort_connections, machine.address)
                    nursery.start_soon(self._take_over_vip, machine.node_name)
                while len(outage.completed) < len(Step):
                    await steps.run_due_steps()
                    is_urgent = trio.current_time() - outage.since < ELECTION_S
                    await trio.sleep(POLL_S if is_urgent else SLOW_POLL_S)

    async def _record(self, kind: str, text: str) -> None:
        with suppress(MeshdError), trio.CancelScope(shield=True):  # Status reports disk errors.
            await self._daemon.log_event(kind, text)

    def _nodes_to_scale_for(self) -> int:
        """Return the number of Ready Nodes if this server is chosen to add replicas; else 0."""
        node = self._daemon.node
        ready = [n for n in self._view.servers & self._view.alive if node.directory[n].is_ready]
        if min(ready, default=None) != node.me or node.observed is None:
            return 0
        return node.observed.nodes_ready or 0

    async def _keep_replicas(self, scope: trio.CancelScope) -> None:
        delay_s = REPLICAS_INTERVAL_S
        with scope:
            while True:
                try:
                    async with self._connect() as api:
                        await self._add_replicas(api)
                except ApiError as error:
                    _LOG.info("replicas_not_checked", text=str(error))
                await trio.sleep(delay_s)
                delay_s = min(delay_s * 1.5, REPLICAS_INTERVAL_MAX_S)

    async def _add_replicas(self, api: KubeClient) -> None:
        if not await replicas.has_two_nodes(api):
            return
        if await replicas.scale_coredns(api):
            await self._record("replica_added", "CoreDNS was scaled to two replicas")
        has_sites = self._view.on_overlay and len(self._view.servers) > 1
        if await replicas.scale_traefik(api, prefer_servers=has_sites):
            await self._record("replica_added", "Traefik was scaled to two replicas")

    @asynccontextmanager
    async def _connect(self) -> AsyncIterator[KubeClient]:
        """Yield a client for the local API server. It connects on the first request."""
        async with connect(self._paths) as api:
            yield KubeClient(api.request)


async def _abort_connections(address: str) -> None:
    with trio.move_on_after(ABORT_FOR_S):
        while True:
            try:
                abort_connections(address, API_PORT)
            except OSError as error:
                _LOG.info("connections_not_aborted", text=f"to {address}: {error}")
                return
            await trio.sleep(ABORT_INTERVAL_S)


async def _delete_stale_conntrack(for_s: float) -> None:
    unanswered: frozenset[bytes] = frozenset()
    with trio.move_on_after(for_s):
        while True:
            try:
                unanswered = await trio.to_thread.run_sync(delete_unanswered, unanswered)
            except OSError as error:
                _LOG.info("conntrack_not_cleared", text=str(error))
                return
            await trio.sleep(CONNTRACK_INTERVAL_S)
