"""Cache the last known good k3s binary, and start it until the rolling upgrade reaches this node.

Invariants: the copy gets its final name only when complete. It is moved away before another binary
starts, because the data may then be too new for it. An older meshd ignores the copy and may have
started a newer binary; the next poll then removes the copy.
"""

from __future__ import annotations

import errno
import os
import shutil
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import structlog
import trio

from meshd.domain.events import DesiredState
from meshd.domain.k3s_versions import bare_version, is_newer
from meshd.host.files import atomic_writer, make_directory, remove_file
from meshd.host.pacing import Wakeup
from meshd.k3s.datadir.paths import K3sPaths
from meshd.k3s.install.preflight import DISK_MIN_BYTES
from meshd.k3s.install.versions import VersionCache
from meshd.k3s.launch.binary import Binaries, cached_binary
from meshd.k3s.launch.drift import must_switch_now
from meshd.k3s.launch.unpack import confirm_unpacked, expect_unpacking
from meshd.k3s.monitor.crash_loop import StartTracker
from meshd.k3s.reconcile.state import ProcessState
from meshd.k3s.upgrade.binary_rollback import BinaryProbation
from meshd.supervisor.procfs import boot_id, fingerprint, is_alive, read_json
from meshd.supervisor.upgrade_controller import link_in

HEALTHY_S = 60.0
"""The time for which k3s must stay ready before its binary counts as known good."""

_BLOCK_BYTES = 4 << 20
_THROTTLE_S = 0.1
"""The sleep after each copied block, so that etcd's writes to the same disk are not held up."""

_LABEL = "security.selinux"

_LOG: structlog.typing.FilteringBoundLogger = structlog.get_logger()


class BinaryCache:
    """Manager of the cached copy of the last known good k3s binary.

    `find` returns the path of the installed binary, or None.
    """

    def __init__(self, state_dir: Path, paths: K3sPaths, find: Callable[[], Path | None]) -> None:
        self._state_dir = state_dir
        self._copy = cached_binary(state_dir)
        self._link = link_in(state_dir / "k3s")
        self._report = state_dir / "k3s" / "report.json"
        self._ran = state_dir / "k3s" / "running.json"
        self._paths = paths
        self._find = find
        self._versions = VersionCache()
        self.probation = BinaryProbation(state_dir)
        self.is_held = False  # See `Binaries`.
        self._healthy: tuple[int, float] | None = None  # The ready k3s' pid, and since when.
        self._due = Wakeup()
        self._proven = ""  # The fingerprint to cache: an installer may replace the file first.
        self._attempted = ""  # The fingerprint last attempted, so that a failure is not retried.

    async def reconcile(
        self, desired: DesiredState, restarts: StartTracker, now: float
    ) -> Binaries:
        """Return the installed and the cached binary, after dropping a stale or failing copy.

        Raises:
            OSError: a disk operation failed.
        """
        binaries = await self._inspect()
        is_old = binaries.cached is not None and self._is_outdated(binaries)
        is_down = restarts.is_crash_loop(now) or self._was_stopped_for(binaries)
        if is_old:
            await trio.to_thread.run_sync(remove_file, self._copy)
        if is_old or must_switch_now(binaries, self._paths, desired, loops=is_down):
            await self.switch_to_installed()
            binaries = await self._inspect()
        if binaries.cached is None and self._is_new(binaries):
            with suppress(OSError):  # The next poll retries.
                await trio.to_thread.run_sync(expect_unpacking, self._paths, self._state_dir)
        return binaries

    def _is_new(self, binaries: Binaries) -> bool:
        """Return whether the binary that last ran here differs from the installed one."""
        ran = (read_json(self._ran) or {}).get("binary")
        return bool(ran) and ran != binaries.fingerprint

    async def _inspect(self) -> Binaries:
        found = self._find()
        cached = self._copy if os.access(self._copy, os.X_OK) else None
        file = fingerprint(str(found))  # Before the version: it may be replaced at any time.
        if found is not None and cached is not None:
            self._link_to(found)
        return Binaries(
            installed=found,
            fingerprint=file,
            installed_version=await self._versions.of(found),
            cached=cached,
            version=await self._versions.of(cached or found),
            is_overwritten=found is not None and _is_overwritten(self._copy, found),
            rejection=self.probation.rejection,
            is_held=self.is_held,
        )

    def _link_to(self, found: Path) -> None:
        """Update the symlink through which the supervisor finds the installed binary."""
        with suppress(OSError):  # The next poll retries.
            if not self._link.is_symlink() or self._link.readlink() != found:
                self._link.unlink(missing_ok=True)
                self._link.symlink_to(found)

    def _was_stopped_for(self, binaries: Binaries) -> bool:
        """Return whether k3s is down because it was stopped right after this binary was installed.

        An upgrade controller does that, one machine at a time. Starting the cached binary now and
        the new one later could take this server down while the controller restarts the next one.
        """
        if binaries.cached is None or binaries.installed_version == binaries.version:
            return False
        report, ran = read_json(self._report) or {}, read_json(self._ran)
        is_down = report.get("boot_id") == boot_id() and ran is not None and not is_alive(ran)
        replaced_by = (report.get("last_exit") or {}).get("replaced_by")
        return is_down and replaced_by == binaries.fingerprint

    def _is_outdated(self, binaries: Binaries) -> bool:
        """Return whether a k3s newer than the cached one last ran here, and was not rolled back."""
        ran = read_json(self._ran) or {}
        was_newer = bool(binaries.version) and is_newer(ran.get("version") or "", binaries.version)
        return was_newer and not binaries.has_failed(ran.get("binary"))

    async def switch_to_installed(self) -> None:
        """Move the cached copy away, so that the next start uses the installed binary.

        Raises:
            OSError: a disk operation failed.
        """
        self._attempted = ""
        await trio.to_thread.run_sync(self.probation.begin, await self._inspect())

    async def roll_back(self, binaries: Binaries, why: str) -> None:
        """Make the next start use the previous binary. Raises OSError."""
        await trio.to_thread.run_sync(confirm_unpacked, self._paths, self._state_dir)
        await trio.to_thread.run_sync(self.probation.roll_back, binaries, why)
        _LOG.warning("k3s_rolled_back", version=binaries.installed_version, why=why)

    def observe(
        self, process: ProcessState, binaries: Binaries, now: float, *, works: bool
    ) -> None:
        """Record whether k3s is healthy, and schedule caching its binary after `HEALTHY_S`."""
        if not works or process.pid is None:
            self._healthy = None
            return
        if self._healthy is None or self._healthy[0] != process.pid:
            self._healthy = process.pid, now
        file = binaries.fingerprint
        if not file or now - self._healthy[1] < HEALTHY_S:
            return
        is_cached = binaries.cached is not None and fingerprint(str(binaries.cached)) == file
        installed, running = binaries.installed_version, binaries.running_version(process)
        same = installed and bare_version(running) == bare_version(installed)
        if same and not (is_cached or binaries.is_overwritten) and file != self._attempted:
            self._proven = file
            self._due.set()

    async def run(self) -> None:
        """Copy the binary into the cache whenever that is scheduled, until cancelled."""
        while True:
            await self._due.wait()
            found, self._attempted = self._find(), self._proven
            if found is not None:
                await self._store(found)
            self._due.clear()

    async def _store(self, found: Path) -> None:
        wanted = await self._versions.of(found)
        try:
            await trio.to_thread.run_sync(self.probation.end)
            await trio.to_thread.run_sync(confirm_unpacked, self._paths, self._state_dir)
            await trio.to_thread.run_sync(
                copy_slowly, found, self._proven, self._copy, abandon_on_cancel=True
            )
            if await self._versions.of(self._copy) != wanted or not wanted:
                _LOG.warning("k3s_not_kept", why=f"a copy of {found} does not run")
                await trio.to_thread.run_sync(remove_file, self._copy)
        except OSError as error:
            _LOG.warning("k3s_not_kept", why=str(error))
        else:
            _LOG.info("k3s_kept", version=wanted)


def _is_overwritten(copy: Path, found: Path) -> bool:
    """Return whether another tool overwrote the cached copy after the binary was installed.

    An upgrade controller does that to a k3s that an older meshd started. meshd's own copy has the
    modification time of a binary that was healthy for `HEALTHY_S` before it was copied.
    """
    try:
        own, other = copy.stat(), found.stat()
    except OSError:
        return False
    return own.st_mtime > other.st_ctime and own.st_ctime - own.st_mtime < HEALTHY_S


def copy_slowly(source: Path, expected: str, target: Path) -> None:
    """Copy a binary at a throttled rate, preserving its timestamps and so its fingerprint.

    `expected` is the fingerprint that the source must have.

    Raises:
        OSError: there is too little space, a write failed, or the source was replaced meanwhile.
    """
    make_directory(target.parent, mode=0o700)
    with source.open("rb") as original, atomic_writer(target, 0o700, None) as copy:
        made = os.fstat(original.fileno())
        # Any partial copy left by a power cut has been removed by now.
        if shutil.disk_usage(target.parent).free < made.st_size + DISK_MIN_BYTES:
            raise OSError(
                errno.ENOSPC, "not enough space to cache the k3s binary", str(target.parent)
            )
        while block := original.read(_BLOCK_BYTES):
            copy.write(block)
            copy.flush()
            os.fdatasync(copy.fileno())
            time.sleep(_THROTTLE_S)
        with suppress(OSError):  # No SELinux, or no permission.
            os.setxattr(copy.fileno(), _LABEL, os.getxattr(source, _LABEL))
        os.utime(copy.fileno(), ns=(made.st_atime_ns, made.st_mtime_ns))
        if fingerprint(f"/proc/self/fd/{original.fileno()}") != expected:
            raise OSError(errno.ESTALE, "the k3s binary was replaced during the copy", str(source))
