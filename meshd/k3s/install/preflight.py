"""Preflight checks for k3s: CPU architecture, cgroups and free disk space."""

from __future__ import annotations

import platform
import shutil
from pathlib import Path

from meshd.errors import MeshdError, NotPermitted
from meshd.k3s.datadir.paths import K3sPaths
from meshd.k3s.install import cgroups
from meshd.k3s.install.airgap import ARCHITECTURES

DISK_MIN_BYTES = 1 << 30
"""Disk space for k3s, its database and the first images. A guess; k3s alone takes a quarter."""


def run_preflight(paths: K3sPaths) -> None:
    """Check that this machine can run k3s.

    Raises:
        NotPermitted: a preflight check failed.
        OSError: k3s' directories cannot be read.
    """
    is_new = not (paths.server.exists() or paths.agent.exists())
    free = shutil.disk_usage(nearest_existing(paths.data_dir)).free
    why = preflight_error(platform.machine(), free if is_new else None, cgroups.missing())
    if why is not None:
        raise why


def preflight_error(
    architecture: str, free: int | None, lacks: str | None = None
) -> MeshdError | None:
    """Return the error for the first failed preflight check, or None.

    Args:
        architecture: the kernel's name for it.
        free: free bytes on the disk for k3s' data; None if that data exists already.
        lacks: a missing cgroup controller, or None.
    """
    if architecture not in ARCHITECTURES:
        names = " or ".join(ARCHITECTURES)
        what = f"this machine's CPU architecture is {architecture}, and meshd needs {names}"
        return NotPermitted("MESH-7064", what, fix="use another machine")
    if lacks is not None:
        what = f"this machine's kernel lacks the cgroup controller `{lacks}`, which k3s needs"
        return NotPermitted("MESH-7064", what, fix=cgroups.fix_for(lacks))
    if free is not None and free < DISK_MIN_BYTES:
        what = f"k3s needs {DISK_MIN_BYTES >> 20} MiB of disk space, and {free >> 20} MiB are free"
        fix = "free up space, or mount a disk at /var/lib/rancher"
        return NotPermitted("MESH-7064", what, fix=fix)
    return None


def lacks_selinux_policy(root: Path = Path("/")) -> bool:
    """Return whether SELinux is enforced without k3s' policy, where its install.sh looks for it."""
    try:
        is_enforced = (root / "sys/fs/selinux/enforce").read_bytes().strip() == b"1"
    except OSError:
        return False
    return is_enforced and not (root / "usr/share/selinux/packages/k3s.pp").exists()


def nearest_existing(directory: Path) -> Path:
    """Return the directory, or its nearest ancestor that exists."""
    return next(one for one in (directory, *directory.parents) if one.exists())
