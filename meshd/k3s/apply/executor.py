"""Execute reconcile steps on this machine, durably and one at a time.

The executor's memory is only a cache: after a daemon restart every step is checked or redone.
"""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

import msgspec
import structlog
import trio

from meshd.domain.contracts import EventSink
from meshd.domain.events import DesiredState, K3sObserved, MembershipReset
from meshd.domain.reset import Reset
from meshd.host.files import remove_file
from meshd.k3s.datadir import node_password
from meshd.k3s.datadir.markers import (
    read_mark,
    read_permit,
    record_database,
    revoke_permit,
    write_first_start,
    write_mark,
    write_reset,
)
from meshd.k3s.datadir.paths import K3sPaths
from meshd.k3s.datadir.set_aside import (
    aside_dir,
    copy_database,
    end_containers,
    move_database,
    move_database_back,
    restore_database,
    set_aside,
    set_database_aside,
)
from meshd.k3s.datadir.snapshot import unpack_snapshot, unpacked_file
from meshd.k3s.install.already_running import running_k3s
from meshd.k3s.launch.binary import Binaries, cached_binary
from meshd.k3s.launch.command import Launch
from meshd.k3s.launch.gate import refusal
from meshd.k3s.launch.host_facts import HostFacts
from meshd.k3s.launch.prepare import K3sTokens, Preparer
from meshd.k3s.launch.service import K3sService
from meshd.k3s.launch.settings import is_on_probation
from meshd.k3s.membership.client import is_listening
from meshd.k3s.reconcile.reset import ATTEMPT_S
from meshd.k3s.reconcile.state import MARK_NAME, AdoptedNode, Mark, ProcessState
from meshd.k3s.reconcile.steps import (
    Configure,
    ConfigureReset,
    EndContainers,
    Extend,
    NoteDatabase,
    NoteReset,
    RejectAdoption,
    RetireService,
    Run,
    RunReset,
    SetAside,
    SetDatabaseAside,
    Step,
    Stop,
    TakeOver,
    TellReset,
)
from meshd.k3s.upgrade.settings_rollback import SettingsProbation
from meshd.k3s.vip.fence import remove_address, stop_kube_vip
from meshd.k3s.vip.probe import is_local_address
from roles import Seat, Wait

_LOG: structlog.typing.FilteringBoundLogger = structlog.get_logger()


@dataclass(frozen=True, slots=True, kw_only=True)
class ReconcileContext:
    """Inputs of one reconcile pass, other than this machine's disk and processes.

    Args:
        desired: the desired state of k3s.
        tokens: the cluster's tokens, or the reason why they are unknown.
        events: receives the events to publish to other nodes.
        status: the last reported k3s status.
        stage: the cloud-config stage that must finish before k3s starts.
        binaries: the available k3s binaries; None skips the check of the binary.
        find_stuck_pid: returns the pid of a k3s to restart, such as an agent that cannot join.
    """

    desired: DesiredState
    tokens: K3sTokens | Wait | None
    events: EventSink
    status: K3sObserved
    stage: str | None = None
    binaries: Binaries | None = None
    find_stuck_pid: Callable[[ProcessState, Launch], int | None] = lambda _held, _launch: None


@dataclass(slots=True, kw_only=True)
class Executor:
    """Executor of reconcile steps: writes k3s' files, moves its data, starts and stops it.

    Args:
        service: the supervisor that keeps k3s running.
        preparer: writes k3s' files.
        clock: returns CLOCK_BOOTTIME, in seconds.
        read_host: returns the current facts about this machine.
        configured: the desired state that k3s' files were written for, and the resulting launch.
        attempt: the launch of the current etcd membership reset attempt, and its deadline.
    """

    state_dir: Path
    paths: K3sPaths
    service: K3sService
    preparer: Preparer
    clock: Callable[[], float]
    read_host: Callable[[], Awaitable[HostFacts]]
    standby: AdoptedNode | None = None  # The k3s to take over.
    configured: tuple[DesiredState, Launch] | None = None
    attempt: tuple[Launch, float] | None = None
    emptied: frozenset[str] = frozenset()
    aside: frozenset[str] = frozenset()
    _configure_step: Configure | None = None  # The step that produced `configured`.
    _probation: SettingsProbation = field(init=False)
    _outdated_pid: int | None = None  # Pid of a k3s still running with rolled-back settings.

    def __post_init__(self) -> None:
        self._probation = SettingsProbation(self.state_dir)

    async def execute(self, step: Step, context: ReconcileContext) -> None:
        """Execute one reconcile step.

        Raises:
            OSError: a disk operation failed or a file is missing; the step can be retried.
        """
        match step:
            case Extend():
                await self.service.extend(step.cluster, step.until)
            case Stop():
                self.configured = None  # Rewrite the files before the next start.
                await trio.to_thread.run_sync(revoke_permit, self.state_dir, step.cluster)
                await self.service.stop(step.cluster)
            case Configure():
                await self._configure(step, context)
            case Run():
                await self._run(step, context)
            case TakeOver() | RetireService() | RejectAdoption():
                await self._adopt(step)
            case ConfigureReset() | RunReset() | TellReset() | NoteReset():
                await self._reset(step, context)
            case EndContainers() | SetAside() | SetDatabaseAside() | NoteDatabase():
                await trio.to_thread.run_sync(self._change_disk, step)

    async def _adopt(self, step: TakeOver | RetireService | RejectAdoption) -> None:
        from meshd.k3s.apply.adoption.switch import run_step  # noqa: PLC0415  # Rarely used.

        await trio.to_thread.run_sync(run_step, self.state_dir, self.paths, step)
        _LOG.info("adoption_step", step=type(step).__name__)
        if not isinstance(step, TakeOver):
            self.standby = None

    async def _run(self, step: Run, context: ReconcileContext) -> None:
        assert self.configured is not None
        assert self._configure_step is not None
        replaces = step.replaces
        if replaces is None:
            if context.desired.seat != "worker" and await self._should_roll_back(context):
                self._outdated_pid = self.service.observe().pid  # Even if it was briefly ready.
                await self._configure(self._configure_step, context)
            replaces = self._outdated_pid
        elif self.configured[1].given != self.configured[1].settings and not context.status.urgent:
            # An urgent restart applies no new settings: etcd's quorum may depend on this server.
            await self._configure(self._configure_step, context, restarting=True)
        works, rejected = context.status.state == "ready", context.status.password_rejected
        settle = partial(
            node_password.sync, self.state_dir, self.paths, works=works, rejected=rejected
        )
        await trio.to_thread.run_sync(settle)
        launch = self.configured[1]
        if replaces is not None:
            _LOG.info("k3s_started_again", joins=launch.server)
        elif self.service.observe().pid is None:
            passes = await trio.to_thread.run_sync(self._passes_gate, launch, context.desired)
            launch = replace(launch, passes=passes)
        await self.service.ensure(launch, replaces=replaces)
        self._outdated_pid = None

    def _passes_gate(self, launch: Launch, desired: DesiredState) -> bool:
        """Run the checks that precede each k3s start in the daemon; return whether they pass.

        `meshd k3s-gate` normally runs them, but takes minutes to load on a slow machine. This
        shortcut is for bootstrap only: in a formed cluster that command waits for peers, and on the
        overlay for the node's address.
        """
        if desired.plan is None or desired.formed or desired.plan.network == "overlay":
            return False
        why = refusal(
            read_permit(self.state_dir),
            argv=launch.argv,
            environment=dict(launch.environment),
            state_dir=self.state_dir,
            newest_generation=desired.plan.generation,
            newest_epoch=desired.epoch,
            has_watchdog=True,
            another=running_k3s(),
            has_seat=True,
        )
        return why is None

    async def _should_roll_back(self, context: ReconcileContext) -> bool:
        """Return whether the new k3s settings failed their probation and were rolled back."""
        assert self.configured is not None
        could_work = False
        if context.status.state != "ready" and is_on_probation(self.state_dir):
            seats = context.desired.plan.seats if context.desired.plan is not None else ()
            could_work = 2 * (1 + await self.count_live_servers(context.desired)) > len(seats)
        check = partial(
            self._probation.check,
            self.service.observe(),
            context.status,
            self.configured[1],
            self.clock(),
            could_work=could_work,
        )
        return await trio.to_thread.run_sync(check)

    async def count_live_servers(self, desired: DesiredState) -> int:
        """Return how many other servers accept connections on the API or etcd port."""
        found: list[bool] = []

        async def probe(seat: Seat) -> None:
            found.append(await is_listening(seat.node_ip))

        async with trio.open_nursery() as nursery:
            for seat in desired.plan.seats if desired.plan is not None else ():
                if seat.node != self.preparer.node_id:
                    nursery.start_soon(probe, seat)
        return sum(found)

    async def _configure(
        self, step: Configure, context: ReconcileContext, *, restarting: bool = False
    ) -> None:
        assert isinstance(context.tokens, K3sTokens)
        self.configured = None
        work = partial(self.preparer.configure, step, context.tokens, restarting=restarting)
        self.configured = step.desired, await trio.to_thread.run_sync(work, await self.read_host())
        self._configure_step = step

    def _change_disk(
        self, step: EndContainers | SetAside | SetDatabaseAside | NoteDatabase
    ) -> None:
        match step:
            case EndContainers():
                end_containers(self.paths)
                self.emptied |= {step.cluster}
            case SetAside():
                if set_aside(self.paths, step.cluster, step.directory):
                    aside = str(aside_dir(self.paths, step.directory))
                    _LOG.warning("data_set_aside", cluster=step.cluster, folder=aside)
                if step.directory == step.cluster:
                    self.aside |= {step.cluster}
            case SetDatabaseAside():
                set_database_aside(self.paths, step.directory)
                write_mark(self.paths.server, step.mark)
                aside = str(aside_dir(self.paths, step.directory))
                _LOG.warning("database_set_aside", epoch=step.mark.epoch, folder=aside)
            case NoteDatabase():
                self.configured = None  # From now on a start requires the database.
                record_database(self.state_dir, self.paths, step.mark)

    async def _reset(
        self, step: ConfigureReset | RunReset | TellReset | NoteReset, context: ReconcileContext
    ) -> None:
        match step:
            case ConfigureReset():
                assert isinstance(context.tokens, K3sTokens)
                if (plain := unpacked_file(self.paths, step.reset)).exists():
                    reset = msgspec.structs.replace(step.reset, snapshot=str(plain))
                    step = replace(step, reset=reset)
                work = partial(self.preparer.configure_reset, step, context.tokens)
                launch = await trio.to_thread.run_sync(work, await self.read_host())
                self.attempt = launch, self.clock() + ATTEMPT_S
            case RunReset():
                assert self.attempt is not None
                await self.service.ensure(self.attempt[0])
            case TellReset():
                await context.events.send(MembershipReset(step.reset))
            case NoteReset():
                await self._advance_reset(step, context.desired)

    async def _advance_reset(self, step: NoteReset, desired: DesiredState) -> None:
        reset = step.reset
        match step.first:
            case "release address":
                stop_kube_vip()
                if desired.vip is not None and is_local_address(desired.vip):
                    await remove_address(desired.vip)
            case "copy":
                await trio.to_thread.run_sync(unpack_snapshot, self.paths, reset)
                copy = move_database if reset.snapshot else copy_database
                await trio.to_thread.run_sync(copy, self.paths, reset.copy)
            case "remove flag":
                self.paths.reset_flag.unlink(missing_ok=True)
            case "mark":
                await trio.to_thread.run_sync(self._mark_reset, reset)
            case "put back":
                await trio.to_thread.run_sync(self._restore_database, reset)
            case "move back":
                await trio.to_thread.run_sync(move_database_back, self.paths, reset.copy)
            case "":
                pass
        if reset.outcome:
            await trio.to_thread.run_sync(remove_file, unpacked_file(self.paths, reset))
        await trio.to_thread.run_sync(self._persist_reset, reset)
        self.attempt = None
        outcome = {"outcome": reset.outcome, "why": reset.why} if reset.outcome else {}
        _LOG.warning("reset", stage=reset.stage, epoch=reset.epoch, **outcome)

    def _persist_reset(self, reset: Reset) -> None:
        write_reset(self.state_dir, reset)

    def _mark_reset(self, reset: Reset) -> None:
        if not self._update_mark(reset.epoch, reset.seats[0].node_ip):
            # Without the marker k3s would not start, and the other servers would wait for it.
            file = str(self.paths.server / MARK_NAME)
            raise OSError(errno.EINVAL, "meshd's marker is missing or damaged: restore it", file)
        if reset.snapshot:  # The cached binary may not be the one that restored the snapshot.
            remove_file(cached_binary(self.state_dir))
        # This node may now be the only server: a lost database must never be re-initialised.
        write_first_start(self.state_dir, reset.cluster_id, "begun")

    def _restore_database(self, reset: Reset) -> None:
        # An attempt may have updated the marker and lost power before recording its success.
        self._update_mark(reset.base, reset.was)
        restore_database(self.paths, reset.copy)

    def _update_mark(self, epoch: int, address: str) -> bool:
        """Write the database's epoch and etcd address to its marker; False if there is none."""
        mark = read_mark(self.paths.server)
        if not isinstance(mark, Mark):
            return False
        changed = msgspec.structs.replace(mark, epoch=epoch, node_ip=address, begun=True)
        write_mark(self.paths.server, changed)
        return True
