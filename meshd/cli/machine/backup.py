"""`meshd backup`: write one file from which the cluster can be restored onto empty machines."""

from __future__ import annotations

import os
import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

import click
import trio
import yaml

from meshd.cli import init_system
from meshd.cli.client import Client
from meshd.cli.cluster.status import is_gone
from meshd.cli.options import state_dir_option
from meshd.cli.output import config_option, hint, output_file, run_dir_option
from meshd.config.load import read_configuration
from meshd.config.redact import interpreted_values
from meshd.config.shared_file import SharedFile
from meshd.domain.k3s_versions import bare_version, is_release
from meshd.errors import MeshdError, NotPermitted
from meshd.k3s.client.kubernetes import local_api
from meshd.k3s.datadir.markers import read_mark
from meshd.k3s.datadir.paths import K3sPaths
from meshd.k3s.datadir.snapshot import snapshot_error
from meshd.k3s.maintenance.snapshots import save_snapshot
from meshd.k3s.reconcile.state import MARK_NAME, Mark
from meshd.storage.backup import SNAPSHOT, BackupManifest, copy_database, write_backup

if TYPE_CHECKING:
    from meshd.status.responses import PeerStatus, Status

_OF_STATE = (
    *("identity.key", "votes.head", "cluster/candidate/**/*", "cluster/started/*"),
    *("cluster/k3s-settings.json", "cluster/node-password", "cluster/adoption.json"),
)
_OF_SERVER = (MARK_NAME, "token", "tls/**/*-ca.crt", "tls/**/*-ca.key", "manifests/**/*")


@click.command()
@click.argument("file", required=False, type=click.Path(path_type=Path), metavar="[FILE|-]")
@config_option
@state_dir_option
@run_dir_option
def backup(file: Path | None, config: tuple[Path, ...], state_dir: Path, run_dir: Path) -> None:
    """Write all that restores the cluster after every disk is lost. Run it on a server.

    FILE has all Kubernetes objects, the configuration and the cluster's keys, unencrypted. It does
    not have the data in volumes.  [default: meshd-backup-TIME.zip]
    """
    client, paths, now = Client(run_dir, as_root=True), K3sPaths(), datetime.now(UTC)
    status = client.status()
    own, mark = _ready_server(status, paths)
    machines = [one for one in status["nodes"] if not is_gone(one)]
    servers = [one["node_ip"] for one in machines if one["role"] == "control-plane"]
    k3s = bare_version(own.get("k3s_version") or "")
    manifest = BackupManifest(
        cluster_id=mark.cluster_id,
        written_ms=int(now.timestamp() * 1000),
        k3s_version=k3s,
        server=own["name"],
        machines=tuple(sorted(one["name"] for one in machines)),
        addresses=tuple(filter(None, (*servers, status["vip"]["address"]))),
        config=_merged_config(config, client.get("/v1/token")["token"], k3s, status),
    )
    target = file or Path(f"meshd-backup-{now:%Y%m%d-%H%M%S}.zip")
    with output_file(target) as out, _snapshot(paths) as snapshot:
        # After the snapshot, so that the ledger knows every membership change that it has.
        database = copy_database(state_dir / "meshd.db")
        files = {SNAPSHOT: snapshot, **dict(_files(state_dir, paths))}
        write_backup(out, manifest, {"state/meshd.db": database, **files})
    hint("Keep the backup secret, and away from the cluster. Back up your volumes separately.")


def _ready_server(status: Status, paths: K3sPaths) -> tuple[PeerStatus, Mark]:
    own = next(one for one in status["nodes"] if one["path"] == "self")
    ready = [o for o in status["nodes"] if (o["role"], o["k3s"]) == ("control-plane", "ready")]
    mark = read_mark(paths.server)
    if own not in ready or status["genesis"]["phase"] != "formed" or not isinstance(mark, Mark):
        names = " or ".join(one["name"] for one in ready if one is not own)
        what = f"{own['name']} is not a ready server, so it cannot write a backup"
        raise NotPermitted("MESH-7135", what, fix=names and f"run it on {names}")
    if unfinished := [one for one in status["health"] if one["code"] == "MESH-5049"]:
        raise MeshdError("MESH-5049", unfinished[0]["message"])  # A restore could not probe them.
    return own, mark


def _merged_config(config: tuple[Path, ...], token: str, k3s: str, status: Status) -> str:
    """Return all of this machine's settings as one file, with the cluster's current token."""
    found = read_configuration(config or None, os.environ | init_system.environment())
    values = cast("dict[str, Any]", interpreted_values(found.sources.content))
    values.setdefault("p2p", {})["network_token"] = token
    if found.settings and found.settings.k3s_version and is_release(k3s):
        values["p2p"]["meshd"]["k3s_version"] = k3s  # The cluster may have been upgraded.
    text = f"#cloud-config\n{yaml.safe_dump(values, sort_keys=False, allow_unicode=True)}"
    root = bytes.fromhex(status["genesis"].get("root") or "")
    return SharedFile.parse(text, Path("this machine's configuration")).pinned_to(root).text


@contextmanager
def _snapshot(paths: K3sPaths) -> Iterator[Path]:
    """Yield a new, verified etcd snapshot, and delete it afterwards."""

    async def save() -> Path:
        async with local_api(paths) as api:
            return await save_snapshot(api, paths, f"meshd-backup-{secrets.token_hex(4)}")

    async def delete() -> None:
        async with local_api(paths) as api:
            await api.manage_snapshots("delete", [file.name])

    file = trio.run(save)
    try:
        if fault := snapshot_error(file):
            raise MeshdError("MESH-4036", fault)
        yield file
    finally:
        trio.run(delete)


def _files(state_dir: Path, paths: K3sPaths) -> Iterator[tuple[str, Path]]:
    """Yield the name in the backup, and the path, of each file besides the two databases."""
    rewritten = (paths.drop_in, paths.kubeconfig)
    for root, directory, patterns in (
        ("state", state_dir, _OF_STATE),
        ("server", paths.server, _OF_SERVER),
        ("etc", paths.config_dir, ("**/*",)),
    ):
        for file in sorted(file for pattern in patterns for file in directory.glob(pattern)):
            if file.is_file() and file not in rewritten:
                yield f"{root}/{file.relative_to(directory)}", file
