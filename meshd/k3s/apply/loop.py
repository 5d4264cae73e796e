"""The reconcile loop on a real machine: implements `ReconcileTarget` for `rules.converge`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace

import structlog
import trio

from meshd.domain.events import DesiredState
from meshd.k3s.apply.executor import Executor, ReconcileContext
from meshd.k3s.datadir.markers import permitted_cluster, read_disk, read_reset
from meshd.k3s.launch.command import Launch
from meshd.k3s.launch.drift import current_digests
from meshd.k3s.reconcile.reset import LISTEN_S, STOP_TIMEOUT_S
from meshd.k3s.reconcile.rules import RULES, Rule, converge, is_stale
from meshd.k3s.reconcile.state import (
    DiskState,
    Mark,
    ObservedState,
    PreflightFacts,
    ProcessState,
    refused,
)
from meshd.k3s.reconcile.steps import Step
from roles import Wait

_LOG: structlog.typing.FilteringBoundLogger = structlog.get_logger()


class Reconciler:
    """Reconciler that brings k3s on this machine to its desired state.

    Args:
        executor: executes the steps, and gives access to this machine.
        api_answers: returns whether a local API server responds, whatever this node's desired role.
    """

    def __init__(self, executor: Executor, api_answers: Callable[[], Awaitable[bool]]) -> None:
        self._executor = executor
        self._api_answers = api_answers
        self._clock = executor.clock
        self._logged_errors: dict[str, str] = {}
        self._answered_at = self._clock()  # k3s may have served until this daemon started.
        # An interrupted reset has had no contact with peers yet, so it first listens for them.
        interrupted = read_reset(executor.state_dir)[0]
        self._listen_until = self._clock() + LISTEN_S if interrupted else float("-inf")
        # An interrupted rollback does not wait for servers to stop: it may be days old.
        self._rollback_deadline = interrupted.call if interrupted else "", float("-inf")

    @property
    def launch(self) -> Launch | None:
        """The launch that matches k3s' files; None while they differ from the desired state."""
        configured = self._executor.configured
        return configured[1] if configured is not None else None

    async def converge(
        self, context: ReconcileContext, rules: Sequence[Rule] = RULES
    ) -> tuple[ObservedState, Wait | None]:
        """Run `rules.converge` on this machine, and return its result."""
        if self._executor.service.observe().refused is not None:
            self._executor.configured = None  # The gate refused the start: rewrite its files.
        self._context = context
        return await converge(context.desired, self, rules)

    def read_boottime(self) -> float:
        """Return the time on CLOCK_BOOTTIME, in seconds."""
        return self._clock()

    async def execute(self, step: Step) -> Wait | None:
        """Execute one reconcile step on this machine; return the error if it failed."""
        try:
            await self._executor.execute(step, self._context)
        except OSError as error:
            name, refusal = type(step).__name__, refused(error)
            if self._logged_errors.get(name) != refusal.text:  # Retries are seconds apart.
                _LOG.error("step_refused", step=name, why=refusal.text)
            self._logged_errors[name] = refusal.text
            return refusal
        return None

    def observe_process(self, before: ObservedState) -> ObservedState:
        """Return `before` with only the state of the k3s process read again."""
        return replace(before, process=self._executor.service.observe())

    async def observe(self) -> ObservedState:
        """Read the state of the disk and of the k3s process."""
        context = self._context
        desired, process, now = context.desired, self._executor.service.observe(), self._clock()
        preflight, attempt = None, self._executor.attempt
        configured = self._executor.configured
        if configured is not None and not (
            configured[0] == desired.without_lease
            and (context.binaries is None or context.binaries.matches(configured[1]))
        ):
            configured = None
        launch = configured[1] if configured is not None else None
        read, is_current = await trio.to_thread.run_sync(self._read, process, launch)
        unreadable = read.unreadable
        if not is_current:
            configured = None
        if unreadable is None and configured is None:
            try:
                preflight = await self._read_preflight(desired)
            except OSError as error:
                unreadable = refused(error)
        disk = read.disk
        mark, retire = disk.server_mark, desired.retire
        stale = retire is not None and isinstance(mark, Mark) and is_stale(mark, retire)
        if stale:
            serves = process.pid is not None and await self._api_answers()
        else:  # The API server may stall just as its database is found to be stale.
            serves = context.status.state == "ready"
        self._answered_at = now if serves else self._answered_at
        if read.reset is not None and read.reset.call != self._rollback_deadline[0]:
            self._rollback_deadline = read.reset.call, now + STOP_TIMEOUT_S
        return replace(
            read,
            unreadable=unreadable,
            answered_at=self._answered_at,
            is_ready=context.status.state == "ready",
            epoch=context.status.epoch,
            emptied=self._executor.emptied,
            aside=self._executor.aside,
            listen_until=self._listen_until,
            others_stop_by=self._rollback_deadline[1],
            attempt_ends_at=attempt[1] if attempt is not None else None,
            standby=self._executor.standby,
            stage=context.stage,
            no_tokens=context.tokens if isinstance(context.tokens, Wait) else None,
            preflight=preflight,
            stuck_pid=context.find_stuck_pid(process, configured[1]) if configured else None,
            others_answer=disk.is_removed and await self._executor.count_live_servers(desired) > 0,
        )

    async def _read_preflight(self, desired: DesiredState) -> PreflightFacts | None:
        if desired.seat == "none":
            return None
        host = await self._executor.read_host()
        return await trio.to_thread.run_sync(self._executor.preparer.read_preflight, desired, host)

    def _read(self, process: ProcessState, launch: Launch | None) -> tuple[ObservedState, bool]:
        """Return the state on disk, and whether k3s' input files still match the launch.

        One thread reads all files: starting several threads costs more than the reads.
        """
        state_dir = self._executor.state_dir
        disk, unreadable = DiskState(), None
        try:
            disk = read_disk(self._executor.paths)
        except OSError as error:
            unreadable = refused(error)
        reset, damage = read_reset(state_dir)
        state = ObservedState(
            disk=disk,
            process=process,
            unreadable=unreadable,
            permitted=permitted_cluster(state_dir),
            reset=reset,
            reset_error=damage,
        )
        return state, launch is not None and dict(launch.digests) == current_digests(launch.sources)
