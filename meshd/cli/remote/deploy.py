"""`meshd deploy`: create or change a cluster from the operator's computer, over SSH.

Invariant: nothing is changed, here or there, before all hosts have passed their checks.
"""

from __future__ import annotations

import errno
import os
import shlex
import shutil
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path
from typing import TypeVar

import click
import trio

from meshd.cli.access.kubeconfig import merge_from_server
from meshd.cli.cluster.bootstrap import read_cluster_id
from meshd.cli.cluster.releases import channels_option
from meshd.cli.cluster.status import server_count
from meshd.cli.init_system import disk_errors
from meshd.cli.options import confirm_conversion, duration
from meshd.cli.output import cell, hint
from meshd.cli.remote import ssh
from meshd.cli.remote.connection import run_all
from meshd.cli.remote.hosts import Host, probe_host
from meshd.cli.remote.packages import find_packages
from meshd.cli.remote.plan import Change, Target, file_on, plan_changes
from meshd.cli.remote.rollout import Rollout
from meshd.cli.setup.config import first_k3s
from meshd.config.shared_file import SharedFile
from meshd.config.template import render_config, write_new_config
from meshd.errors import MeshdError, UsageError, error_text
from meshd.host.files import write_atomic
from meshd.storage.backup import BackupManifest, read_manifest

T = TypeVar("T")

_DIRECTORY = click.Path(path_type=Path, exists=True, file_okay=False)
_NOT_APPLIED = ("MESH-3313", "MESH-3314", "MESH-3317")
"""Codes that say that a setting was ignored, waits for other servers, or was rolled back."""


@click.command()
@click.argument("names", metavar="[USER@]HOST...", nargs=-1, required=True)
@click.option(
    "--config", "path", metavar="FILE", type=click.Path(path_type=Path, dir_okay=False),
    default="meshd.yaml", show_default=True, help="The cluster's file; created if missing.",
)  # fmt: skip
@click.option("--vip", metavar="ADDRESS", help="For a new file: a free address on the LAN.")
@click.option("--name", help="For a new file: the cluster's display name.")
@click.option("--k3s", metavar="VERSION", help="For a new file: the k3s.  [default: stable]")
@click.option("--k3s-from", metavar="DIR", type=_DIRECTORY,
    help="Copy k3s from this bundle or directory to machines that have none.",
)  # fmt: skip
@click.option("--packages", metavar="DIR", type=_DIRECTORY,
    help="Directory of meshd's packages.  [default: . and dist]",
)  # fmt: skip
@click.option(
    "--restore", "backup", metavar="FILE", type=click.Path(path_type=Path, dir_okay=False),
    help="Restore a lost cluster from this file of `meshd backup`.",
)  # fmt: skip
@click.option("--cluster-id", metavar="ID", help="Confirm --restore without a prompt.")
@click.option("--adopt", is_flag=True, help="Take over the k3s that runs on the machines.")
@click.option("--yes", is_flag=True, help="With --adopt: convert SQLite without a prompt.")
@click.option("--no-kubeconfig", is_flag=True, help="Leave the kubeconfig unchanged.")
@click.option("--dry-run", is_flag=True, help="Check the machines, and show what would change.")
@click.option("--timeout", "timeout_s", type=duration, help="The limit for each wait.")
@channels_option
def deploy(
    names: tuple[str, ...],
    path: Path,
    *,
    k3s_from: Path | None,
    packages: Path | None,
    backup: Path | None,
    cluster_id: str | None,
    adopt: bool,
    yes: bool,
    no_kubeconfig: bool,
    dry_run: bool,
    timeout_s: float | None,
    channels: str,
    **options: str | None,
) -> None:
    """Create a cluster on machines that you reach by SSH, or bring it up to date.

    It checks all machines, installs meshd and the cluster's file, and merges the kubeconfig. Run it
    again to change a setting, add a machine, upgrade meshd, or finish an interrupted run. It
    changes only what differs, one server at a time.

    It uses your own `ssh`, and needs root, or sudo without a password.
    """
    if adopt and (backup or options["name"] or options["k3s"]):
        raise click.UsageError("--adopt cannot be used with --restore, --name or --k3s")
    if shutil.which("ssh") is None:
        raise ssh.cannot_start(OSError(errno.ENOENT, os.strerror(errno.ENOENT)))
    with disk_errors():
        manifest = read_manifest(backup) if backup else None
        adopts = adopt and not path.exists()
        if adopts and not _begin_adoption(
            names, path, packages, options["vip"], timeout_s, dry_run=dry_run, yes=yes
        ):
            return hint("dry run: nothing was changed")
        if (is_new := not path.exists()) and manifest is None:
            k3s = first_k3s(options["k3s"] or ("none" if k3s_from else None), channels)
            file = _new_file(path, len(names), options | {"k3s": k3s})
        else:
            file = _given_file(path, manifest, options)
        target = Target(
            file=file, is_new=is_new, packages=find_packages(packages), k3s_from=k3s_from,
            backup=backup, adopts=adopt,
        )  # fmt: skip
        hosts = _probe(names, file)
        changes = plan_changes(hosts, target)
        _print_plan(changes, target)
        first = _restoring_host(hosts, manifest) if manifest else None
        if dry_run:
            return hint("dry run: nothing was changed")
        if first and manifest:
            cluster_id = manifest.confirm(read_cluster_id(cluster_id, manifest.cluster_id))
        if is_new:
            write_new_config(file.text, path)
        rollout = Rollout(changes, target, timeout_s)
        _run(partial(rollout.run, first, cluster_id or ""))
        after = _probe(names, file) if rollout.changes else hosts
        return _finish(
            after, file, is_created=not any(h.root for h in hosts), merges=not no_kubeconfig
        )


def _begin_adoption(
    names: Sequence[str],
    path: Path,
    packages: Path | None,
    vip: str | None,
    timeout_s: float | None,
    *,
    dry_run: bool,
    yes: bool,
) -> bool:
    """Check all hosts, adopt the first server and save its file; return whether that was done."""
    draft = _new_file(path, 1, {"vip": vip, "name": None, "k3s": None})
    hosts = _probe(names, draft)
    first = max(hosts, key=_rank_as_first)
    if first.has_foreign_k3s or not first.has_decided:
        target = Target(file=draft, is_new=True, packages=find_packages(packages), adopts=True)
        _print_plan(changes := plan_changes(hosts, target), target)
        rollout, options = Rollout(changes, target, timeout_s), [f"--vip={vip}"] * bool(vip)
        _run(partial(rollout.check_adoption, first, options, installs=not dry_run))
        if dry_run:
            return False
        if not first.has_etcd:
            confirm_conversion(yes=yes)
        _run(partial(rollout.begin_adoption, first, options))
        (first,) = _probe([first.name], draft)
    if (file := file_on(first)) is None:
        raise MeshdError(
            "MESH-7132", f"the file on {first.name} cannot be read", cause=first.ssh_error or None
        )
    if not dry_run:
        write_new_config(file.text, path)
    return not dry_run


def _rank_as_first(host: Host) -> tuple[bool, ...]:
    """Prefer the host that has begun. One that began an earlier adoption may be a worker by now."""
    has_begun = host.has_decided and not host.has_foreign_k3s
    return has_begun, host.has_etcd, host.was_server, host.has_decided


def _run(job: Callable[[], Awaitable[T]]) -> T:
    try:
        return trio.run(job)
    except BaseExceptionGroup as group:
        if group.subgroup(KeyboardInterrupt) is None:
            raise
        hint("interrupted: run the same command again to finish")
        raise KeyboardInterrupt from None


def _probe(names: Sequence[str], file: SharedFile) -> list[Host]:
    network_id = file.settings.network.network_id
    return _run(lambda: run_all(partial(probe_host, name, network_id) for name in names))


def _new_file(path: Path, machines: int, options: dict[str, str | None]) -> SharedFile:
    """Return a file for exactly these machines. Later ones join, and need no vote."""
    text = render_config(
        token=None,
        control_plane=3 if machines >= 3 else 1,
        nodes_max=machines,
        vip=options["vip"],
        random_bytes=os.urandom,
        name=options["name"],
        k3s_version=options["k3s"],
    )
    return SharedFile.parse(text, path)


def _given_file(
    path: Path, backup: BackupManifest | None, options: dict[str, str | None]
) -> SharedFile:
    """Return the existing file, or else the backup's. The options must not contradict it."""
    file = backup.shared_file(path) if backup else SharedFile.read(path)
    settings, k3s = file.settings, options["k3s"] or ""
    for option, key, value in (
        ("vip", "kubevip.eip", settings.vip),
        ("name", "p2p.meshd.cluster_name", settings.cluster_name),
        ("k3s", "p2p.meshd.k3s_version", settings.k3s_version if "+" in k3s else k3s),
    ):
        if options[option] not in (None, value):
            what = f"--{option} is {options[option]}, but {path} has {value or 'none'}"
            raise UsageError("MESH-7010", what, fix=f"leave it out, or change {key} in that file")
    for one in settings.findings:
        hint(f"warning: {one.located} [{one.code}]")
    return file


def _print_plan(changes: Sequence[Change], target: Target) -> None:
    for package in {one.package for one in changes if one.package}:
        package.verify()
    rows = [(str(target.file.path), "create it; it has the token, so keep it secret")]
    rows *= target.is_new
    rows += [(one.host.name, ", ".join(one.steps) or "up to date") for one in changes]
    for name, text in rows:
        click.echo(cell(f"{name:<{max(len(name) for name, _ in rows)}}  {text}"))


def _restoring_host(hosts: Sequence[Host], backup: BackupManifest) -> Host | None:
    """Choose and print the host that gets the backup; None if the cluster exists."""
    first = min(hosts, key=lambda one: (not one.is_restoring, one.hostname != backup.server))
    if not first.is_restoring and (member := next((one for one in hosts if one.root), None)):
        was_reset = member.status and member.status["genesis"].get("epoch")
        if not (was_reset and member.is_unfinished):
            raise MeshdError("MESH-7134", f"{member.name} still has the cluster's state")
        hint(f"{member.name} has a cluster, so no backup is restored: finishing the last run")
        return None
    click.echo(backup.describe(first.name))
    return first


def _finish(hosts: Sequence[Host], file: SharedFile, *, is_created: bool, merges: bool) -> None:
    """Pin the file to its cluster, merge the kubeconfig, and report the cluster's health."""
    first = min(hosts, key=lambda one: (not one.is_server, not one.root))
    if first.status is None:
        what = f"meshd on {first.name} does not respond"
        raise MeshdError("MESH-7132", what, cause=first.ssh_error or None)
    _pin(file, first.root)
    health = first.status["health"]
    for one in health:
        hint(f"{one['severity']}[{one['code']}]: {one['message']}")
    if merges and first.is_server:
        merge_from_server(first.name, first.status["vip"]["address"], set_current=is_created)
    if refused := next((one for one in health if one["code"] in _NOT_APPLIED), None):
        raise MeshdError(refused["code"], refused["message"], fix=refused["fix"])
    cluster = first.status["cluster"]
    wanted = cluster.get("control_plane_wanted") or server_count(first.status)
    click.echo(f"done: {cluster['control_plane_ready']}/{wanted} servers ready")
    hint(f"next: export MESHD_VIA={shlex.quote(first.name)}; meshd status")


def _pin(file: SharedFile, root: bytes) -> None:
    now = SharedFile.read(file.path)  # The user may have edited it meanwhile.
    pinned = now.pinned_to(root)
    if pinned.text == now.text or now.token != file.token:
        return
    try:
        write_atomic(file.path.resolve(), pinned.text.encode())
    except OSError as error:
        hint(f"warning: {file.path} could not be pinned to its cluster: {error_text(error)}")
    else:
        hint(f"{file.path} is now pinned: any number of machines can join this cluster with it")
