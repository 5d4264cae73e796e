"""Carry out the plan of `meshd deploy`.

Invariants: every host has its files before any is changed. Servers change one at a time, and a
failure stops the rest. A host counts as unfinished until the end, so the next run checks it again.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path

from meshd.cli.cluster.wait import check_ready
from meshd.cli.output import hint
from meshd.cli.remote.connection import run_all, run_remote
from meshd.cli.remote.hosts import Host, host_script
from meshd.cli.remote.plan import Change, Target, cluster_root
from meshd.cli.remote.ssh import SSH_FAILED
from meshd.errors import MeshdError, TimedOut


class Rollout:
    """One run over all hosts. Each line of progress begins with its host's name."""

    def __init__(self, changes: Sequence[Change], target: Target, timeout_s: float | None) -> None:
        self.changes, self._target = [one for one in changes if one.steps], target
        self._file = target.file.pinned_to(cluster_root([one.host for one in changes], target))
        self._said: set[str] = set()
        self._width = max(len(one.host.name) for one in changes)
        self._timeout = [] if timeout_s is None else [f"--timeout={timeout_s:.0f}s"]

    async def run(self, restores_on: Host | None = None, cluster_id: str = "") -> None:
        """Apply all changes, after restoring the backup on a host. Raises `MeshdError`."""
        await run_all(
            partial(self._copy, one, with_backup=one.host is restores_on) for one in self.changes
        )
        for one in (one for one in self.changes if one.host is restores_on):
            await self._install(one)
            words = (f"--cluster-id={cluster_id}", *self._inputs(one), *self._timeout)
            await self._do(one.host, "run", "restore", "backup.zip", *words)
        foreign = [one for one in self.changes if one.host.has_foreign_k3s]
        await run_all(partial(self._install, one) for one in foreign)
        # The servers take turns by themselves. None is cancelled: each undoes its own failure.
        adopt = ("run", "adopt", "--by-deploy", "--config=meshd.yaml", *self._timeout)
        await run_all((partial(self._do, one.host, *adopt) for one in foreign), cancels=False)
        rest = [o for o in self.changes if o.host is not restores_on and o not in foreign]
        members = [one for one in rest if one.host.root]
        others = [one for one in rest if not one.host.root]
        # A member whose daemon is down may be a server, and may show that the package is faulty.
        for one in (one for one in others if one.host.has_state):
            await self._start(one)
        await run_all([partial(self._update, members), *(partial(self._join, o) for o in others)])
        await run_all(partial(self._do, one.host, "finish") for one in self.changes)

    async def check_adoption(self, first: Host, options: Sequence[str], *, installs: bool) -> None:
        """Make the dry run of `meshd adopt` on each host that has meshd, or gets it now."""

        async def check(change: Change) -> None:
            if installs:  # The file's token is not pinned yet, and must never leave this process.
                await self._copy(change, with_backup=False, with_config=False)
                await self._install(change)
            elif change.package:
                return self._say(change.host, "not examined: that needs meshd's package there")
            own = options if change.host is first else ()
            return await self._do(change.host, "run", "adopt", "--dry-run", *own, quiet=True)

        foreign = (one for one in self.changes if one.host.has_foreign_k3s)
        await run_all((partial(check, one) for one in foreign), cancels=False)

    async def begin_adoption(self, first: Host, options: Sequence[str]) -> None:
        """Adopt the first server, which writes the cluster's file."""
        self._say(first, "adopting k3s")
        adopt = ("run", "adopt", "--by-deploy", "--new=meshd.yaml", "--yes")
        await self._do(first, *adopt, *options, *self._timeout, quiet=True)
        await self._do(first, "finish")

    async def _update(self, members: Sequence[Change]) -> None:
        servers = [one for one in members if one.host.is_server]
        upgrades = any(one.package for one in members)
        # Those that an earlier run has upgraded come first: one of them may be why it stopped.
        for one in sorted(servers, key=lambda one: one.package is not None):
            await self._start(one)
            if upgrades or _was_ready(one.host):  # A broken cluster may need the setting on all.
                await self._wait(one.host, "ready")
        await run_all(partial(self._start, one) for one in members if one not in servers)
        for one in members:  # The first waits for all, so each line of progress appears once.
            await self._wait(one.host, "applied")

    async def _join(self, change: Change) -> None:
        if not change.host.has_state:
            await self._install(change)
        await self._do(change.host, "run", "up", *self._inputs(change), *self._timeout)

    async def _start(self, change: Change) -> None:
        await self._install(change)
        await self._do(change.host, "run", "up", "--no-wait", *self._inputs(change))

    async def _wait(self, host: Host, goal: str) -> None:
        await self._do(host, "run", "wait", f"--for={goal}", *self._timeout or ["--timeout=15m"])

    async def _copy(self, change: Change, *, with_backup: bool, with_config: bool = True) -> None:
        files: dict[str, Path | bytes] = {}
        if with_config:
            files["meshd.yaml"] = self._file.text.encode()
        if change.package:
            files[f"meshd.{change.package.format}"] = change.package.file
        if change.installs_k3s and self._target.k3s_from:
            files["k3s"] = self._target.k3s_from
        if with_backup and self._target.backup:
            files["backup.zip"] = self._target.backup
        if change.package or len(files) > 1:
            self._say(change.host, f"copying {', '.join(files)}")
        await self._do(change.host, "receive", files=files)

    async def _install(self, change: Change) -> None:
        if change.package:
            await self._do(change.host, "install", change.package.format)
            self._say(change.host, f"done: install meshd {change.package.version}")

    @staticmethod
    def _inputs(change: Change) -> list[str]:
        config = ["--config=meshd.yaml"] * change.writes_config
        return config + ["--k3s-from=k3s"] * change.installs_k3s

    def _say(self, host: Host, line: str) -> None:
        hint(f"{host.name:<{self._width}}  {line}")

    async def _do(
        self,
        host: Host,
        *action: str,
        files: Mapping[str, Path | bytes] | None = None,
        quiet: bool = False,
    ) -> None:
        """Run an action of `host.sh`. With `quiet`, omit the lines that any host has printed."""

        def say(line: str) -> None:
            if not (quiet and line in self._said):
                self._said.add(line)
                self._say(host, line)

        result = await run_remote(host.name, *host_script(*action), files=files, on_line=say)
        if result.code == SSH_FAILED:
            raise MeshdError("MESH-7132", f"the SSH connection to {host.name} failed")
        if result.code:
            kind = TimedOut if result.code == TimedOut.exit_code else MeshdError
            raise kind("MESH-7132", f"the deployment stopped at {host.name}: see its error above")


def _was_ready(host: Host) -> bool:
    return host.status is not None and check_ready(host.status) is None
