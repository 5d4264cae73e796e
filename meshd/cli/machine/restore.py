"""`meshd restore`: bring a lost cluster back on an empty machine, from a file of `meshd backup`.

The machine takes the identity of the server that wrote the backup. The rest is an ordinary reset
from a snapshot, with all other servers declared dead. Invariants: nothing is overwritten but the
files of an interrupted restore, which `restore/` in the state directory marks; running the command
again continues.
"""

from __future__ import annotations

import shutil
import socket
import tempfile
import time
from contextlib import suppress
from http import HTTPStatus
from pathlib import Path
from typing import TYPE_CHECKING

import click
import trio

from meshd.cli import init_system
from meshd.cli.client import Client
from meshd.cli.cluster.bootstrap import RESET_PATH, follow_reset, read_cluster_id, run_reset
from meshd.cli.cluster.wait import GOALS, VIP_ASSIGNED, WaitStep, wait_until
from meshd.cli.machine.up import VIP_TIMEOUT_S, k3s_from_option, plan_steps
from meshd.cli.options import duration, state_dir_option
from meshd.cli.output import hint, run_dir_option
from meshd.domain.k3s_versions import minor_of
from meshd.domain.net.ports import API_PORT
from meshd.errors import MeshdError, TimedOut
from meshd.host.files import sha256_of, sync_directory, write_atomic
from meshd.k3s.client.kubernetes import local_api
from meshd.k3s.datadir.markers import read_disk, read_mark
from meshd.k3s.datadir.paths import K3sPaths
from meshd.k3s.reconcile.reset import LISTEN_S
from meshd.k3s.reconcile.state import DiskState, Mark
from meshd.storage.backup import SNAPSHOT, BackupManifest, read_manifest, unpack_backup

if TYPE_CHECKING:
    from meshd.status.responses import PeerStatus, Status


@click.command()
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False))
@click.option(
    "--config", metavar="FILE", type=click.Path(path_type=Path, exists=True, dir_okay=False),
    help="Install this cloud-config instead of the one in the backup.",
)  # fmt: skip
@k3s_from_option
@click.option("--cluster-id", metavar="ID", help="Confirm with this cluster id, without a prompt.")
@click.option("--dry-run", is_flag=True, help="Only verify FILE and describe it, on any computer.")
@click.option("--timeout", "timeout_s", type=duration, default="15m", show_default=True,
    help="The limit for each wait.",
)  # fmt: skip
@state_dir_option
@run_dir_option
def restore(
    file: Path,
    *,
    config: Path | None,
    k3s_from: Path | None,
    cluster_id: str | None,
    timeout_s: float,
    state_dir: Path,
    run_dir: Path,
    dry_run: bool,
) -> None:
    """Restore a cluster whose disks are all lost, on this empty machine.

    FILE comes from `meshd backup`. Restore it on one machine only; the others then join as usual.
    Tokens and kubeconfigs keep working. Nothing changes until you type the cluster id.
    """
    if not dry_run:
        init_system.require_root()
    manifest, paths = read_manifest(file), K3sPaths()
    click.echo(manifest.describe("this machine"))
    if dry_run:
        return
    snapshot = state_dir.absolute() / SNAPSHOT.removeprefix("state/")
    with init_system.disk_errors(), tempfile.TemporaryDirectory() as directory:
        if not (snapshot.exists() and sha256_of(snapshot) == manifest.files[SNAPSHOT]):
            _require_empty(state_dir, paths)
            _require_lost(manifest)
        given = Path(directory) / "meshd.yaml"
        write_atomic(given, manifest.shared_file(config or given).text.encode())
        steps = tuple(plan_steps(given, k3s_from, state_dir, run_dir, formed=True))
        manifest.confirm(read_cluster_id(cluster_id, manifest.cluster_id))
        if not (state_dir / "identity.key").exists():
            roots = {"state": state_dir, "server": paths.server, "etc": paths.config_dir}
            unpack_backup(file, manifest, roots)
        for step in steps:
            step.apply()
            click.echo(f"done: {step.description}")
        _restore_etcd(manifest, snapshot, paths, Client(run_dir), timeout_s)
        trio.run(_delete_lost_nodes, paths, wait_until(GOALS["ready"][-1:], timeout_s, run_dir))
        shutil.rmtree(snapshot.parent)
        sync_directory(state_dir)
    with suppress(TimedOut):  # `meshd status` says why.
        wait_until((VIP_ASSIGNED,), VIP_TIMEOUT_S, run_dir)
    click.echo("restored. Machines that join become servers after about ten minutes")


def _require_empty(state_dir: Path, paths: K3sPaths) -> None:
    if (state_dir / "meshd.db").exists() or read_disk(paths) != DiskState():
        what = f"this machine has a cluster's state in {state_dir} or {paths.data_dir}"
        raise MeshdError("MESH-7134", f"{what}; nothing was changed")


def _require_lost(manifest: BackupManifest) -> None:
    """Refuse if an API server accepts connections at one of the cluster's addresses."""
    for address in manifest.addresses:
        with suppress(OSError), socket.create_connection((address, API_PORT), timeout=2):
            what = f"the cluster's address {address} accepts connections on port {API_PORT}"
            raise MeshdError("MESH-7134", f"{what}; nothing was changed")


def _own(status: Status) -> PeerStatus:
    return next(one for one in status["nodes"] if one["path"] == "self")


def _restore_etcd(
    manifest: BackupManifest, snapshot: Path, paths: K3sPaths, client: Client, timeout_s: float
) -> None:
    """Have the daemon restore the snapshot, unless it has done so or is doing it."""

    def lacks_k3s(status: Status) -> str | None:
        own = _own(status)
        if minor_of(version := own.get("k3s_version") or "") != minor_of(manifest.k3s_version):
            return f"the backup needs k3s {manifest.k3s_version}; installed: {version or 'none'}"
        return None if own["node_ip"] else "this machine has no usable address"

    wait_until(GOALS["formed"][-1:], timeout_s, client.run_dir)
    progress = client.get(RESET_PATH)
    if progress["stage"] is not None:
        follow_reset(client, rolls_back=False)
    elif not progress["last"] or progress["last"]["outcome"] != "done":
        hint(f"listening for {LISTEN_S:.0f} s, in case a server of the cluster is still running")
        time.sleep(LISTEN_S)
        status = wait_until((WaitStep(label="k3s", missing=lacks_k3s),), timeout_s, client.run_dir)
        own, mark = _own(status), read_mark(paths.server)
        servers = [one for one in status["nodes"] if one["role"] == "control-plane"]
        wanted = {
            "confirm_dead": [one["id"] for one in servers if one is not own]
            + status["genesis"].get("unadopted", []),
            "by": "meshd restore",
            "readdress": isinstance(mark, Mark) and mark.node_ip != own["node_ip"],
            "snapshot": str(snapshot),
        }
        run_reset(client, wanted, manifest.cluster_id)


async def _delete_lost_nodes(paths: K3sPaths, status: Status) -> None:
    """Delete the Nodes of the lost machines, so that their pods start elsewhere."""
    lost = [one for one in status["nodes"] if one["state"] != "alive" and not one["path"]]
    async with local_api(paths) as api:
        for name in (one.get("node_name") for one in lost if not one.get("kubelet_alive")):
            if name:
                code, _ = await api.request("DELETE", f"/api/v1/nodes/{name}")
                if code not in (HTTPStatus.OK, HTTPStatus.NOT_FOUND):
                    hint(f"warning: a lost machine's Node remains: `kubectl delete node {name}`")
