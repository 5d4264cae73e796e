"""`/db/snapshot`: save and delete etcd snapshots (k3s pkg/etcd/snapshot_handler.go)."""

from __future__ import annotations

import asyncio
import os
import socket
from datetime import UTC, datetime
from pathlib import Path

from simulations.fake_k3s.base.paths import Layout
from simulations.fake_k3s.kubernetes.objects import ApiError, Fields


async def handle_snapshots(layout: Layout, request: Fields) -> Fields:
    """Carry out a `save` or `delete` request. Raise ApiError if it fails."""
    directory, tls = layout.tls.parent / "db" / "snapshots", layout.tls / "etcd"
    names = [Path(name).name for name in request.get("name") or ["on-demand"]]
    if request.get("operation") == "delete":
        for name in names:
            (directory / name).unlink(missing_ok=True)
        return {"deleted": names}
    if request.get("operation") != "save":
        raise ApiError(400, "BadRequest", "invalid snapshot operation")
    directory.mkdir(exist_ok=True)
    file = directory / f"{names[0]}-{socket.gethostname()}-{datetime.now(UTC).timestamp():.0f}"
    child = await asyncio.create_subprocess_exec(
        *("etcdctl", "--endpoints=https://127.0.0.1:2379", f"--cacert={tls}/server-ca.crt"),
        *(f"--cert={tls}/client.crt", f"--key={tls}/client.key", "snapshot", "save", str(file)),
        env={"ETCDCTL_API": "3", "PATH": os.environ.get("PATH", "")},
        stdout=asyncio.subprocess.DEVNULL,
        stderr=asyncio.subprocess.PIPE,
    )
    _, errors = await child.communicate()
    if child.returncode != 0:
        raise ApiError(500, "InternalError", errors.decode(errors="replace")[-200:])
    return {"created": [file.name]}
