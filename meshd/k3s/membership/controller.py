"""Control-plane membership controller: report the cluster to the core, and run its repairs."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import replace

import structlog
import trio

from ledger import Instant, Moment, NodeId
from meshd.domain.contracts import EventSink
from meshd.domain.events import AllowedNodes, DesiredState
from meshd.host.cpu_speed import slowdown
from meshd.host.pacing import Wakeup
from meshd.k3s.client.server import MemberList
from meshd.k3s.datadir.paths import K3sPaths
from meshd.k3s.membership.client import MembershipClient, StoredMembership
from meshd.k3s.membership.kube_events import describe_action, event_of
from roles import Seat
from roles.membership.repair_state import (
    LEASE_S,
    ClusterObservation,
    CompareAndSwap,
    HandOver,
    MembershipState,
    Remove,
    RepairAction,
    Restart,
    Unlabel,
)

_LOG: structlog.typing.FilteringBoundLogger = structlog.get_logger()

INTERVAL_S = 5.0
"""The poll interval, doubled while nothing changes. The leader Lease survives one failed poll."""

NODES_AGE_S = 45.0
"""The maximum Node list age on a slow, idle server. Kubernetes takes as long to see NotReady."""

Maintain = Callable[[MembershipClient, ClusterObservation], Awaitable[bool]]

_UNREAD: tuple[Instant, MemberList | None] = Instant(float("-inf")), None


class MembershipController:
    """Controller that, while it holds the leader Lease, observes membership and runs repairs.

    It has its own task, so that a slow or dead server blocks nothing else. `restart` restarts k3s.
    `maintain` runs after each observation, and returns whether to observe again soon.
    """

    def __init__(
        self,
        me: NodeId,
        paths: K3sPaths,
        clock: Callable[[], Moment],
        repair_after_s: float,
        restart: Callable[[], Awaitable[bool]],
    ) -> None:
        self._restart = restart
        self._me = me
        self._paths = paths
        self._clock = clock
        self._interval_s = min(INTERVAL_S, repair_after_s / 5)
        self._steps: list[RepairAction] = []
        self._wakeup = Wakeup()
        self._abstain_until = Instant(float("-inf"))
        self._last: ClusterObservation | None = None
        self._members = _UNREAD
        self._is_steady = False  # Two equal observations, and no new input since.
        self._desired: DesiredState | None = None
        self.password: str | None = None
        self.maintain: Maintain | None = None

    def update(
        self, desired: DesiredState, password: str | None, members: MemberList | None
    ) -> None:
        """Update the inputs after each poll of k3s. The controller runs while it has a password.

        Args:
            desired: the desired state of the local k3s. A change triggers an immediate observation.
            password: the k3s server password; None while this machine is not a server.
            members: etcd's member list, as just read.
        """
        self._members = self._clock().at, members
        self.password = password
        if desired != self._desired:
            self._desired, self._is_steady = desired, False
            self._wakeup.set()

    @property
    def _seats(self) -> tuple[Seat, ...]:
        plan = self._desired.plan if self._desired is not None else None
        return plan.seats if plan is not None else ()

    def enqueue(self, step: RepairAction) -> None:
        """Queue a repair action and wake the controller. Never blocks."""
        self._steps.append(step)
        self._is_steady = False
        self._wakeup.set()

    async def edit(
        self, change: Callable[[MembershipState], MembershipState]
    ) -> MembershipState | None:
        """Apply `change` to the stored membership state; None if the local API cannot serve it."""
        async with self._client() as api:
            return await api.edit(change) if api is not None else None

    async def read_state(self) -> StoredMembership | None:
        """Return the stored membership state, or None if the local API cannot serve it."""
        async with self._client() as api:
            return await api.read_state() if api is not None else None

    async def compare_and_swap(self, step: CompareAndSwap) -> bool:
        """Write the membership state unless another writer changed it first; return success."""
        async with self._client() as api:
            return api is not None and await api.compare_and_swap(step)

    async def admit(self, allowed: AllowedNodes) -> bool:
        """Enforce the Node allow-list now, without waiting for the leader; return success."""
        async with self._client() as api:
            if api is None or (written := await api.read_state()) is None:
                return False
            return await api.admit(allowed, written.nodes.keys())

    @asynccontextmanager
    async def _client(self) -> AsyncIterator[MembershipClient | None]:
        """Yield a client for one operator request, or None while this machine is not a server."""
        password = self.password
        api = None if password is None else MembershipClient(self._paths, password, "")
        try:
            yield api
        finally:
            if api is not None:
                with trio.CancelScope(shield=True):
                    await api.close()

    async def run(self, events: EventSink) -> None:
        """Run the reconcile loop while this machine is a server, until cancelled."""
        api, password, delay_s = None, None, self._interval_s
        try:
            while True:
                self._wakeup.clear()
                if password != self.password:
                    if api is not None:
                        await api.close()
                    api, password, self._steps = None, self.password, []
                    if password is not None:
                        api = MembershipClient(self._paths, password, self._me)
                began = self._clock().at
                if api is not None:
                    delay_s = await self._reconcile(api, events)
                took_s = self._clock().at - began  # A hanging server slows every observation.
                await self._wakeup.wait(max(delay_s - took_s, delay_s / 5))
        finally:
            if api is not None:
                with trio.CancelScope(shield=True):
                    await api.close()

    async def _reconcile(self, api: MembershipClient, events: EventSink) -> float:
        """Run the queued actions, observe the cluster, and return the delay until the next run."""
        steps, self._steps = self._steps, []
        for step in steps:
            done = await self._execute(api, step)
            _LOG.info("seats_step", text=describe_action(step), done=done)
            self._members = _UNREAD  # The list may predate this action.
        now = self._clock()
        if now.at < self._abstain_until:
            return self._interval_s
        allowed = self._desired.allowed_nodes if self._desired is not None else None
        api.excluded = allowed.seated if allowed is not None else ()
        read_at, members = self._members
        is_new = now.at - read_at <= self._interval_s
        may_be_old = self._is_steady and allowed is None  # Admission needs current Nodes.
        nodes_age_s = NODES_AGE_S if may_be_old and slowdown() > 1 else 0.0
        before = self._last
        self._last = observation = await api.observe(
            self._seats, now.at, now.wall_ms, members if is_new else None, nodes_age_s
        )
        is_steady = observation is not None and _is_steady(before, observation)
        self._is_steady = is_steady and not self._wakeup.is_set()
        if observation is None:
            if before is not None:  # Retry soon: one failed request must not cost the Lease.
                return self._interval_s / 5
            return 2 * self._interval_s if api.has_other_leader(now.at) else self._interval_s
        await events.send(observation)
        if allowed is not None:
            await api.admit(allowed, observation.nodes)
        if self.maintain is not None and await self.maintain(api, observation):
            self._is_steady = False
            return self._interval_s / 2
        if self._desired is not None and self._desired.has_unadopted:
            return self._interval_s / 5  # An operator is waiting for the next server's turn.
        return 2 * self._interval_s if is_steady else self._interval_s

    async def _record_event(self, api: MembershipClient, step: RepairAction) -> bool:
        """Record a repair action as a Kubernetes Event. A failure is ignored."""
        event = event_of(step, self._me, self._seats, self._clock().wall_ms)
        if event is not None:
            await api.create_event(event)
        return True

    async def _execute(self, api: MembershipClient, step: RepairAction) -> bool:
        """Execute a repair action; return whether it took effect."""
        match step:
            case CompareAndSwap():
                return await api.compare_and_swap(step) and await self._record_event(api, step)
            case Remove():
                return await api.remove(step, self._clock().at)
            case Unlabel(node_name):
                return await api.unlabel(node_name)
            case Restart():
                is_valid = await api.is_still_valid(step, self._clock().at)
                return is_valid and await self._record_event(api, step) and await self._restart()
            case HandOver(to):
                self._abstain_until = Instant(self._clock().at + 2 * LEASE_S)
                return await api.hand_over(to or "")


def _is_steady(before: ClusterObservation | None, now: ClusterObservation) -> bool:
    """Return whether two observations are equal, with no pending change or unreachable server."""
    if before is None or now.unreachable or now.state is None or now.state.work is not None:
        return False
    return replace(now, at=before.at, unbroken=before.unbroken) == before
