"""The etcd snapshots that a server takes for a backup, and before each step of an upgrade."""

from __future__ import annotations

import time
from pathlib import Path

from meshd.errors import MeshdError
from meshd.k3s.client.kubernetes import ClusterApi
from meshd.k3s.datadir.paths import K3sPaths

FRESH_S = 3600.0
"""A step that begins later than this, as in the next window, gets a new snapshot."""

_KEPT = 2
_PREFIX = "meshd-before"


def find_snapshot(paths: K3sPaths, version: str) -> Path | None:
    """Return this server's newest snapshot from before the upgrade to a version, or None."""
    return next(iter(_newest_first(paths, _name_for(version))), None)


def has_fresh_snapshot(paths: K3sPaths, version: str) -> bool:
    """Return whether this server has a recent snapshot for the upgrade to a version."""
    return _fresh(paths, _name_for(version)) is not None


async def take_snapshot(api: ClusterApi, paths: K3sPaths, version: str) -> None:
    """Have k3s save a snapshot on this disk, and delete those of earlier upgrades.

    Raises:
        MeshdError: k3s did not save it.
    """
    await save_snapshot(api, paths, _name_for(version))
    if old := _newest_first(paths, _PREFIX)[_KEPT:]:
        await api.manage_snapshots("delete", [one.name for one in old])


async def save_snapshot(api: ClusterApi, paths: K3sPaths, name: str) -> Path:
    """Have k3s save a snapshot on this disk, and return its file. Raises `MeshdError`."""
    why = await api.manage_snapshots("save", [name])
    if (found := _fresh(paths, name)) is None:
        why = why or f"k3s wrote no file to {paths.snapshots}"
        raise MeshdError("MESH-5085", f"the etcd snapshot failed: {why}")
    return found


def _fresh(paths: K3sPaths, name: str) -> Path | None:
    now, newest = time.clock_gettime(time.CLOCK_REALTIME), _newest_first(paths, name)[:1]
    return next((one for one in newest if abs(now - one.stat().st_mtime) < FRESH_S), None)


def _name_for(version: str) -> str:
    return f"{_PREFIX}-{version.replace('+', '-')}"  # k3s appends the Node's name and the time.


def _newest_first(paths: K3sPaths, name: str) -> list[Path]:
    found = (one for one in paths.snapshots.glob(f"{name}-*") if one.suffix != ".part")
    return sorted(found, key=lambda one: one.stat().st_mtime, reverse=True)
