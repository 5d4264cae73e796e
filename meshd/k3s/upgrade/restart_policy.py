"""Decide when the local k3s is restarted, and with which binary and server it starts."""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path

from msgspec import UNSET, structs

from ledger import Moment
from meshd.domain.events import DesiredState, K3sObserved
from meshd.k3s.datadir.paths import K3sPaths
from meshd.k3s.install.locate import find_binary
from meshd.k3s.launch.binary import Binaries
from meshd.k3s.launch.command import Launch
from meshd.k3s.monitor.agent_failover import ServerSelector
from meshd.k3s.monitor.crash_loop import StartTracker
from meshd.k3s.monitor.findings import describe_exit
from meshd.k3s.monitor.probes import PollResult
from meshd.k3s.reconcile.state import ProcessState
from meshd.k3s.upgrade.last_known_good import BinaryCache
from meshd.k3s.upgrade.rolling_restart import RollingRestart


class RestartPolicy:
    """Policy for all restarts of k3s: a rolling restart, a deleted Node, and a stuck agent.

    `hand_over` moves the VIP and etcd leadership away; it returns False if k3s is stopping already.
    `wake` triggers the next round, which stops k3s.
    """

    def __init__(
        self,
        paths: K3sPaths,
        state_dir: Path,
        starts: StartTracker,
        clock: Callable[[], Moment],
        *,
        hand_over: Callable[[], Awaitable[bool]],
        wake: Callable[[], None],
    ) -> None:
        self._paths, self._starts, self._clock = paths, starts, clock
        self._hand_over, self._wake = hand_over, wake
        self.rolling = RollingRestart(paths, state_dir / "k3s")
        self.cache = BinaryCache(
            state_dir, paths, lambda: find_binary(paths, os.environ, state_dir)
        )
        self.binaries = Binaries()
        self._servers = ServerSelector()
        self._stalled_s = 0.0  # How long k3s had run without being ready when this round began.

    def select_server(self, desired: DesiredState, process: ProcessState) -> DesiredState:
        """Begin a round: return the desired state, with the server that a worker joins first."""
        self._stalled_s = self._starts.stalled_s(self._clock().at)
        has_joined = self._paths.may_have_joined
        return self._servers.rotate(desired, process, self._stalled_s, has_joined=has_joined)

    async def roll_back_if_failed(
        self,
        desired: DesiredState,
        process: ProcessState,
        status: K3sObserved,
        count_live_servers: Callable[[DesiredState], Awaitable[int]],
    ) -> None:
        """Go back to the previous binary if the new one has failed its probation."""
        probation, is_worker = self.cache.probation, desired.seat == "worker"
        if desired.plan is None or not probation.may_roll_back(self.binaries, is_worker=is_worker):
            return
        could_work = is_ready = status.state == "ready"
        if not is_ready and desired.hold is None and desired.pause is None:
            servers = await count_live_servers(desired) + (not is_worker)
            could_work = 2 * servers > len(desired.plan.seats)
        how = probation.failure(process, self._clock().at, is_ready=is_ready, could_work=could_work)
        if how:
            said = describe_exit(last) if (last := process.last_exit) else status.waiting_for
            with suppress(OSError):  # The next poll retries.
                await self.cache.roll_back(self.binaries, f"{how} ({said})" if said else how)

    async def decide(self, desired: DesiredState) -> None:
        """Begin a due restart if it is permitted or needs no permit, and select the binary."""
        is_alone = desired.formed and desired.is_alone and not desired.has_unadopted
        if desired.restart or is_alone or self.rolling.is_expired:
            await self.restart_if_due()
        self.binaries = await self.cache.reconcile(desired, self._starts, self._clock().at)

    async def restart_if_due(self) -> bool:
        """Restart k3s if due, after handing the VIP and etcd leadership to another server."""
        if not self.rolling.is_due(self._clock().at) or not await self._hand_over():
            return False
        if not self.rolling.begin(self._clock().at):
            return False
        if self.rolling.switches_binary:
            await self.cache.switch_to_installed()
        self._wake()
        return True

    def pid_to_stop(
        self, desired: DesiredState, process: ProcessState, launch: Launch
    ) -> int | None:
        """Return the pid of a k3s that must be restarted, or None."""
        if self.binaries.cached is not None and self.binaries.has_failed(process.binary):
            return process.pid
        now = self._clock().at
        stuck = self._servers.stuck_pid(desired, self._stalled_s, process, launch)
        # All workers may be waiting for one server.
        stalled_s = 0.0 if desired.seat == "worker" else self._stalled_s
        due = self.rolling.pid_to_stop(process, launch, stalled_s, now)
        return due or self._starts.pid_without_node(now) or stuck

    def observe(self, status: K3sObserved, seen: PollResult, launch: Launch | None) -> K3sObserved:
        """Check whether k3s needs a restart, and add the result to the status."""
        now, process, is_ready = self._clock(), seen.process, status.state == "ready"
        works = is_ready and seen.obstacle is None
        self.cache.observe(process, self.binaries, now.at, works=works)
        launch = launch if works else None  # None prevents a restart.
        why = self.rolling.check(process, launch, self.binaries, seen.desired, now.wall_ms)
        return structs.replace(
            status,
            restart=why or UNSET,
            restarting=self.rolling.active_reason(process, now.at, is_ready=is_ready) or UNSET,
            urgent=self.rolling.urgent or UNSET,
            runs=self.rolling.runs or UNSET,
            renewed=self.rolling.done,
        )
