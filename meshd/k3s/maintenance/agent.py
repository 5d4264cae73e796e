"""Each machine's part in maintenance: follow the servers' orders, and publish how far it is."""

from __future__ import annotations

import shutil
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Protocol

import trio

from meshd.domain.k3s_versions import bare_version, is_newer, minor_of
from meshd.domain.maintenance import (
    LISTED_MAX,
    SUM_PREFIX,
    Broadcast,
    MaintenanceRecord,
    Order,
    Problem,
)
from meshd.domain.records import printable
from meshd.errors import MeshdError, error_text
from meshd.host.clock import read_moment
from meshd.host.pacing import Backoff, Wakeup, next_poll, size_factor
from meshd.k3s.datadir.paths import K3sPaths
from meshd.k3s.install.cgroups import has_only_v1
from meshd.k3s.install.preflight import lacks_selinux_policy, nearest_existing
from meshd.k3s.install.release.web import TIMEOUT_S
from meshd.k3s.maintenance import power
from meshd.k3s.maintenance.checks import SPACE_MIN_BYTES
from meshd.k3s.maintenance.installer import Installer
from meshd.k3s.maintenance.snapshots import has_fresh_snapshot, take_snapshot
from meshd.k3s.maintenance.view import machines_of, oldest_version
from meshd.k3s.maintenance.workloads import find_removed_api
from meshd.k3s.membership.controller import MembershipController
from meshd.k3s.upgrade.restart_policy import RestartPolicy
from meshd.k3s.vip.servers import connect
from meshd.node import Node
from meshd.node.membership.maintenance import NO_ORDER, broadcasts, current_order
from roles import Finding

BUSY_S, IDLE_S = 1.0, 30.0
METRICS_INTERVAL_S = 600.0
SHUTDOWN_GRACE_S = 30.0
"""A shutdown can kill the command that began it. Only a machine that stays up has failed."""

_RETRY = Backoff(2.0, 120.0)


class Daemon(Protocol):
    """The agent's access to the node."""

    @property
    def node(self) -> Node: ...
    async def wait_for_change(self) -> None: ...
    async def publish(self, record: MaintenanceRecord, findings: Iterable[Finding]) -> None: ...
    async def log_event(self, kind: str, text: str) -> None: ...


class LocalK3s(Protocol):
    """The part of `K3sCluster` that is used here."""

    restarts: RestartPolicy
    membership: MembershipController

    def wake(self) -> None: ...
    async def hand_over(self) -> None: ...


class MaintenanceAgent:
    """Agent with three loops, so that a long download delays neither a reboot nor the record."""

    def __init__(
        self,
        daemon: Daemon,
        k3s: LocalK3s,
        installer: Installer,
        paths: K3sPaths,
        first_version: str | None,
    ) -> None:
        self._daemon, self._k3s, self.installer = daemon, k3s, installer
        self._paths, self._first_version, self._boot = paths, first_version, power.read_boot()
        self._order = NO_ORDER
        self._own_order: Order | None = None
        self._own_broadcast: Broadcast | None = None
        self._wakeups = Wakeup(), Wakeup(), Wakeup()
        self._installing = trio.CancelScope()
        self._problem: Problem | None = None
        self._failures, self._tried_at, self._is_new = 0, 0.0, False
        self._unused: Finding | None = None
        self._removed_api = self._reboot_error = ""
        self._metrics_due = "", 0.0  # The version last checked, and when to check it again.
        self._power_off_since: float | None = None
        self._obeyed = NO_ORDER  # The last order for which it has rebooted or handed over.

    def give_order(self, order: Order) -> None:
        """Publish an order, as the membership controller's leader."""
        self._own_order = order
        self.wake()

    def broadcast(self, order: Broadcast) -> None:
        """Publish an operator's order to all machines, as a server."""
        self._own_broadcast = order
        self.wake()

    def wake(self) -> None:
        """Run all loops now."""
        for one in self._wakeups:
            one.set()

    async def run(self) -> None:
        """Follow orders until cancelled."""
        await self._daemon.wait_for_change()  # The stored ledger is loaded by then.
        self.installer.link_commands()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._watch_orders)
            steps = self._install_safely, self._obey_power_orders, self._publish
            for step, wakeup in zip(steps, self._wakeups, strict=True):
                nursery.start_soon(self._repeat, step, wakeup)

    async def _repeat(self, step: Callable[[], Awaitable[float | None]], wakeup: Wakeup) -> None:
        while True:
            wakeup.clear()
            delay_s, progress = await step(), self._order.progress
            is_busy = self._is_new or self.installer.fetcher.progress or self._broadcasts()
            if is_busy or (progress is not None and progress.state == "running"):
                delay_s = delay_s or BUSY_S * size_factor(len(self._daemon.node.directory))
            with trio.move_on_at(next_poll(delay_s or IDLE_S)):
                await wakeup.wait()

    async def _watch_orders(self) -> None:
        last: object = None
        while True:
            node, before = self._daemon.node, self._order
            order = self._order = current_order(node.directory, node.standing)
            if (order.versions, order.rate_bytes_per_s) != (
                before.versions,
                before.rate_bytes_per_s,
            ):
                self._problem, self._failures = None, 0
                self._installing.cancel()
            if order.holds != self._k3s.restarts.cache.is_held:
                self._k3s.restarts.cache.is_held = order.holds
                self._k3s.wake()
            inputs = order, self._broadcasts(), node.standing.formed, self._k3s.restarts.binaries
            if inputs != last:
                last = inputs
                self.wake()
            await self._daemon.wait_for_change()

    def _broadcasts(self) -> list[Broadcast]:
        node = self._daemon.node
        return broadcasts(node.directory, node.standing, read_moment().wall_ms)

    async def _install_safely(self) -> float | None:
        """Run `_install`, and keep its error for the record; return the back-off after one."""
        before, problem, self._tried_at = self._problem, None, trio.current_time()
        try:
            with trio.CancelScope() as self._installing:
                await self._install()
        except MeshdError as error:
            problem = Problem(error.code, printable(error.what))
        except OSError as error:
            problem = Problem("MESH-5080", printable(f"a write failed: {error_text(error)}"))
        self._failures = self._failures + 1 if problem else 0
        self._problem = problem if self._failures > 1 else None  # One failure needs no operator.
        if self._problem != before:
            self._wakeups[-1].set()
        if problem is None:
            return None
        awaits_bundle = problem.code == "MESH-5082" and self.installer.fetcher.signers
        return _RETRY.delay_s(1 if awaits_bundle else self._failures)

    @property
    def _open_problem(self) -> Problem | None:
        """The last attempt's error, unless the next attempt has been receiving for a while."""
        fetch, lasts_s = self.installer.fetcher.progress, trio.current_time() - self._tried_at
        return None if fetch and fetch.received_bytes and lasts_s > 2 * TIMEOUT_S else self._problem

    async def _install(self) -> None:
        node, installer, order = self._daemon.node, self.installer, self._order
        if node.facts.role_wish == "none":
            return
        installer.fetcher.rate_bytes_per_s = order.rate_bytes_per_s
        installer.apply_retry(order.retry)
        for one in self._broadcasts():
            if one.reject:
                installer.reject(one.reject, one.retry)
        await installer.revert_rejected()
        await self._install_first()
        if node.observed is None or not (runs := bare_version(node.observed.version)):
            return
        self._unused = await installer.yield_to_system(is_pinned=order.is_pinned)
        if steps := [one for one in order.versions if is_newer(one, runs)]:
            await self._prepare_upgrade(runs, steps)
        else:
            self._removed_api, self._metrics_due = "", ("", 0.0)
        if node.observed.state == "ready" and runs == self._known_good:
            await installer.prune(runs)

    async def _install_first(self) -> None:
        """Install the first k3s. Peers' offers are tried in turn, as one may be forged."""
        installer = self.installer
        if not (self._first_version or installer.fetcher.signers):
            return
        if self._is_new != (installer.binary is None):
            self._is_new = not self._is_new
            self.wake()
        servers = (one for one in machines_of(self._daemon.node) if one.is_server)
        versions = installer.first_versions(self._first_version, oldest_version(servers))
        for version in versions:
            with suppress(*[MeshdError] * (version != versions[-1])):
                if version != await installer.version_of(installer.binary):
                    await installer.install(version)
                return

    async def _prepare_upgrade(self, runs: str, steps: list[str]) -> None:
        password, installer = self._k3s.membership.password, self.installer
        is_due = self._metrics_due[0] != steps[-1] or trio.current_time() >= self._metrics_due[1]
        if password is not None and is_due:
            async with connect(self._paths) as api:
                metrics = await api.metrics() if minor_of(steps[-1]) != minor_of(runs) else ""
            if metrics is not None:
                self._removed_api = printable(find_removed_api(metrics, steps[-1]))
                self._metrics_due = steps[-1], trio.current_time() + METRICS_INTERVAL_S
        for version in steps:
            await installer.fetch(version)
        order, step = self._order, steps[0]
        if order.versions[:1] != (step,):
            return
        await installer.prepare(step)
        if order.snapshot and password is not None and not has_fresh_snapshot(self._paths, step):
            async with connect(self._paths, password=password) as api:
                await take_snapshot(api, self._paths, step)
        if order.upgrade == self._daemon.node.me:
            await installer.install(step)

    async def _obey_power_orders(self) -> None:
        node, order = self._daemon.node, self._order
        off = [one for one in self._broadcasts() if self._boot in one.power_off]
        now = trio.current_time()
        self._power_off_since = (self._power_off_since or now) if off else None
        if order != self._obeyed:
            self._reboot_error = ""
        if order.machine != node.me and not off:
            return
        machines = machines_of(node)
        if (me := next((one for one in machines if one.node == node.me), None)) is None:
            return
        me = replace(me, record=MaintenanceRecord(boot=self._boot))  # The ledger's may be old.
        if power.may_power_off(off, me, machines, now - (self._power_off_since or now)):
            await self._shut_down("poweroff")
        elif order.machine == node.me and order != self._obeyed:
            stored = await self._k3s.membership.read_state()
            turn = stored.swap.state.maintenance.turn if stored is not None else None
            if power.may_reboot(order, me, machines, turn):
                self._obeyed = order
                await self._shut_down("reboot")
            elif not order.reboot:
                self._obeyed = order
                await self._k3s.hand_over()

    async def _shut_down(self, verb: power.Verb) -> None:
        await self._daemon.log_event("shutdown_ordered", f"a server has ordered a {verb}")
        why = await power.shut_down(verb)
        await trio.sleep(SHUTDOWN_GRACE_S)
        observed = self._daemon.node.observed
        if why and not (observed and observed.shutdown):
            self._reboot_error = printable(why)
            await self._daemon.log_event("shutdown_failed", self._reboot_error)

    @property
    def _known_good(self) -> str:
        binaries = self._k3s.restarts.binaries
        return printable(bare_version(binaries.version)) if binaries.cached else ""

    async def _publish(self) -> None:
        # Machines that bring their own k3s add nothing to the gossip of a forming cluster.
        if (
            self._daemon.node.standing.formed
            or self._is_new
            or self.installer.store.selected.exists()
        ):
            with suppress(OSError):  # Status reports a failing disk.
                await self._daemon.publish(self._record(), self._findings())

    def _findings(self) -> Iterator[Finding]:
        if (problem := self._open_problem) is not None and self._is_new:
            yield Finding(code=problem.code, text=problem.text)
        if self._unused:
            yield self._unused

    def _record(self) -> MaintenanceRecord:
        node, installer, store = self._daemon.node, self.installer, self.installer.store
        manifests, rejection = store.manifests(), installer.probation.rejection
        files = (f for one in manifests for f in one.files if store.path_of(f).exists())
        step, binaries = next(iter(self._order.versions), ""), self._k3s.restarts.binaries
        stored = node.directory[node.me].maintenance
        if node.seat == "worker":  # Its old orders must not count again after a promotion.
            stored = self._own_order = self._own_broadcast = None
        return MaintenanceRecord(
            software=node.facts.release,
            architecture=installer.fetcher.architecture,
            boot=self._boot,
            can_reboot=power.power_command("reboot") is not None,
            reboot_required=power.REBOOT_REQUIRED.exists(),
            reboot_error=self._reboot_error,
            lacks_space=any(map(_lacks_space, (store.directory, self._paths.data_dir))),
            has_cgroup_v1=has_only_v1(self._paths),
            lacks_selinux_policy=lacks_selinux_policy(),
            removed_api=self._removed_api,
            files=tuple(one.sha256[:SUM_PREFIX] for one in files)[:LISTED_MAX],
            manifests=tuple(one.name for one in manifests if one.signature)[:LISTED_MAX],
            fetch=installer.fetcher.progress,
            fetched=tuple(filter(installer.has_fetched, self._order.versions)),
            prepared=installer.prepared,
            snapshot=step if step and has_fresh_snapshot(self._paths, step) else "",
            problem=self._open_problem,
            installed=printable(bare_version(binaries.installed_version)),
            known_good=self._known_good,
            can_roll_back=bool(binaries.cached)
            or installer.probation.may_roll_back(binaries, is_worker=node.seat == "worker"),
            rejected=printable(rejection.version) if rejection else "",
            rejected_why=printable(rejection.why) if rejection else "",
            retry=installer.retry,
            order=self._own_order or (stored.order if stored else None),
            broadcast=self._own_broadcast,
        )


def _lacks_space(directory: Path) -> bool:
    return shutil.disk_usage(nearest_existing(directory)).free < SPACE_MIN_BYTES
