"""Make k3s extract its bundled binaries early, during peer discovery, to speed up its first start.

On first use each k3s release extracts its binaries into the data directory, which takes seconds.
k3s does not sync them, and assumes that existing files are complete. Invariant: files that a power
cut may have truncated are extracted again before k3s can start, also after an upgrade.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from contextlib import suppress
from pathlib import Path

import structlog
import trio

from meshd.config.schema.keys import Settings
from meshd.host.files import remove_file, sync_tree, write_atomic
from meshd.host.sandbox import unconfined_command
from meshd.k3s.datadir.paths import K3sPaths
from meshd.k3s.install.locate import find_binary
from meshd.k3s.install.preflight import DISK_MIN_BYTES, nearest_existing
from meshd.k3s.reconcile.state import ProcessState

SIZE_BYTES = 300 << 20
"""The extracted size of a k3s release; 271 MB in v1.34.1."""

_LOG: structlog.typing.FilteringBoundLogger = structlog.get_logger()


async def unpack(
    settings: Settings,
    paths: K3sPaths,
    state_dir: Path,
    process: ProcessState,
    task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Make k3s extract its binaries if it has no data yet. On failure its first start does that.

    This is skipped if the cloud-config has stages, because one may mount another disk there first.

    Args:
        state_dir: holds a marker file until all extracted files are synced.
        task_status: signalled when k3s may be started.
    """
    bin_dir, marker = _bin_dir(paths), _marker(state_dir)
    binary = find_binary(paths, os.environ, state_dir)
    began = trio.current_time()
    try:
        try:
            may = binary is not None and settings.role != "none" and not settings.stages
            is_due = await trio.to_thread.run_sync(_begin, paths, bin_dir, marker, process, may)
        finally:
            task_status.started()
        if is_due and binary is not None:
            # Low priority: nothing waits for this, and peer discovery runs meanwhile.
            own = ("nice", "env", f"K3S_DATA_DIR={paths.data_dir}", str(binary), "ctr", "--version")
            await trio.run_process(
                unconfined_command(*own), capture_stdout=True, capture_stderr=True
            )
            _LOG.info("k3s_unpacked", took_s=round(trio.current_time() - began, 1))
            await trio.to_thread.run_sync(_finish, bin_dir, marker)
    except (OSError, subprocess.CalledProcessError) as error:
        with suppress(OSError):
            # A binary that is not a k3s release has no `ctr`, and nothing to extract.
            if isinstance(error, OSError) or os.path.lexists(bin_dir.parent):  # noqa: ASYNC240
                _LOG.info("k3s_not_unpacked", why=str(error))
            if not bin_dir.exists():  # k3s discards an unfinished extraction itself.
                remove_file(marker)


def expect_unpacking(paths: K3sPaths, state_dir: Path) -> None:
    """Record that the next start is of another k3s release, which will extract its binaries.

    Raises:
        OSError: the write failed.
    """
    if _bin_dir(paths).exists():  # Only a k3s release extracts binaries.
        write_atomic(_marker(state_dir), b"")


def confirm_unpacked(paths: K3sPaths, state_dir: Path) -> None:
    """Sync the binaries that a working k3s has extracted, if an extraction was expected.

    Raises:
        OSError: a disk operation failed.
    """
    if _marker(state_dir).exists():
        _finish(_bin_dir(paths), _marker(state_dir))


def remove_unused_releases(paths: K3sPaths) -> None:
    """Delete the extracted releases that no link and no process uses; k3s deletes none.

    Call it only while k3s is ready. Raises OSError.
    """
    data = _bin_dir(paths).parent
    used: set[str] = set()
    for link in (data / "current", data / "previous", *Path("/proc").glob("[0-9]*/exe")):
        with suppress(OSError):  # A kernel thread, or a process that has just ended.
            used.update(link.readlink().parts)
    for directory in data.glob("*"):
        name = directory.name.removesuffix("-tmp")
        if re.fullmatch("[0-9a-f]{64}", name) and not used & {name, directory.name}:
            shutil.rmtree(directory.rename(data / f"{name}-tmp"))  # Never half a release.


def _bin_dir(paths: K3sPaths) -> Path:
    return paths.data_dir / "data" / "current"


def _marker(state_dir: Path) -> Path:
    return state_dir / "k3s-unpacks"


def _begin(paths: K3sPaths, bin_dir: Path, marker: Path, process: ProcessState, may: bool) -> bool:  # noqa: FBT001
    """Return whether k3s should extract its binaries now, and write the marker file first."""
    if marker.exists():
        if bin_dir.exists():
            if process.pid is None:  # The files may be truncated.
                # After a downgrade the previous release starts. It must extract again too,
                # because only that repoints the links in data/cni (k3s cmd/k3s/main.go).
                for link in filter(Path.exists, (bin_dir.with_name("previous"), bin_dir)):
                    aside = f"{link.resolve()}-tmp"  # k3s removes directories with this suffix.
                    shutil.rmtree(aside, ignore_errors=True)
                    link.resolve().rename(aside)
            return True
        remove_file(marker)
    if not may or bin_dir.exists() or paths.may_have_joined or paths.etcd_log.exists():
        return False
    if shutil.disk_usage(nearest_existing(paths.data_dir)).free < DISK_MIN_BYTES + SIZE_BYTES:
        return False  # Leave the space that `meshd up` requires, and that votes are stored in.
    write_atomic(marker, b"")
    return True


def _finish(bin_dir: Path, marker: Path) -> None:
    if bin_dir.exists():  # Only a k3s release extracts binaries.
        sync_tree(bin_dir.resolve())
    remove_file(marker)
