"""Check this machine's cgroups against the requirements of each k3s version.

k3s exits at startup if a controller is missing (k3s pkg/cgroups/cgroups_linux.go). From v1.35 on,
the kubelet does not start on cgroup v1 unless configured to (KEP-5573, `failCgroupV1`).
"""

from __future__ import annotations

import re
from pathlib import Path

from meshd.domain.k3s_versions import minor_of
from meshd.k3s.datadir.paths import K3sPaths

MOUNTED = Path("/sys/fs/cgroup")
_NEEDED = ("cpu", "cpuset", "memory")
FIRST_WITHOUT_V1 = (1, 35)
_ALLOWS_V1 = re.compile(r"^\s*[\"']?failCgroupV1[\"']?\s*:\s*false\b", re.MULTILINE)

CGROUP_V2_FIX = (
    "boot the machine with `systemd.unified_cgroup_hierarchy=1` on the kernel command line "
    "(Kubernetes 1.35 and newer need cgroup v2)"
)


def fix_for(lacks: str) -> str:
    """Return instructions for enabling a missing cgroup controller in the kernel."""
    return (
        f"add `cgroup_enable={lacks}` to the kernel command line (on a Raspberry Pi in "
        "/boot/firmware/cmdline.txt), and restart the machine"
    )


def missing() -> str | None:
    """Return a cgroup controller that k3s needs and the kernel lacks, or None.

    On cgroup v1 only `memory` is needed. If no cgroups are mounted, the result is None.
    """
    try:
        there = (MOUNTED / "cgroup.controllers").read_text(encoding="ascii").split()
    except OSError:
        has_others = (MOUNTED / "cpu").exists() or (MOUNTED / "pids").exists()
        return "memory" if has_others and not (MOUNTED / "memory").exists() else None
    return next((name for name in _NEEDED if name not in there), None)


def rejects_cgroup_v1(version: str, paths: K3sPaths) -> bool:
    """Return whether this k3s version would exit because the machine uses cgroup v1."""
    minor = minor_of(version)
    return minor is not None and minor >= FIRST_WITHOUT_V1 and has_only_v1(paths)


def has_only_v1(paths: K3sPaths) -> bool:
    """Return whether this machine uses cgroup v1, and the kubelet is not told to accept that."""
    is_first = (MOUNTED / "memory").exists() and not (MOUNTED / "cgroup.controllers").exists()
    return is_first and not _allows_v1(paths)


def _allows_v1(paths: K3sPaths) -> bool:
    """Return whether a kubelet drop-in file sets `failCgroupV1: false`."""
    for file in (paths.agent / "etc" / "kubelet.conf.d").glob("*.conf"):
        try:
            if _ALLOWS_V1.search(file.read_text(encoding="utf-8", errors="replace")):
                return True
        except OSError:
            continue
    return False
