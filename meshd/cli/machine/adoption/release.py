"""`meshd release`: give k3s on this machine to a service of its own. Its pods keep running."""

from __future__ import annotations

import os
from functools import partial
from pathlib import Path

import click
import trio

from meshd.cli import init_system
from meshd.cli.machine.adoption.following import give_back, retry
from meshd.cli.options import confirm, state_dir_option, yes_option
from meshd.cli.output import cell
from meshd.config import load_settings
from meshd.domain.text import join_names
from meshd.errors import MeshdError
from meshd.host.files import copy_atomic, make_directory, sha256_of
from meshd.k3s.apply.adoption import survey
from meshd.k3s.apply.adoption.release import Release, plan_release, remove_objects
from meshd.k3s.datadir.adoption import Adoption, read_adoption
from meshd.k3s.datadir.markers import read_disk
from meshd.k3s.datadir.paths import K3sPaths


@click.command()
@click.option("--force", is_flag=True, help="Restart this server even if etcd is not healthy.")
@click.option("--dry-run", is_flag=True, help="Show what would change.")
@yes_option
@state_dir_option
def release(state_dir: Path, *, force: bool, dry_run: bool, yes: bool) -> None:
    """Give k3s on this machine back to its own service, and disable meshd. Pods keep running.

    Run it on each machine, workers first, and on one server at a time. If the old service no longer
    fits this machine, or there was none, it writes a plain one. A converted cluster stays on etcd.
    """
    init_system.require_root()
    if not init_system.has_systemd():
        raise survey.Refusal("MESH-5045", "a machine can only be released to systemd")
    with init_system.disk_errors():
        paths = K3sPaths()
        plan = _plan(state_dir, paths)
        if plan.record.stage != "released":
            if plan.record.stage == "adopted" and read_disk(paths).has_etcd and not force:
                _require_healthy(paths)
            _print_plan(plan)
            if dry_run:
                return
            confirm("meshd will no longer repair or upgrade this machine.", yes=yes)
            plan = _switch(state_dir, paths)
        if not dry_run:
            _finish(plan.record, paths)


def _plan(state_dir: Path, paths: K3sPaths) -> Release:
    record = read_adoption(state_dir)
    if record is not None and record.stage in ("releasing", "released"):
        return Release(record)
    return plan_release(
        state_dir,
        paths,
        partial(load_settings, None, os.environ | init_system.environment(), formed=True),
    )


def _require_healthy(paths: K3sPaths) -> None:
    try:
        survey.require_healthy(trio.run(survey.read_survey, paths))
    except survey.Unhealthy as error:
        fix = "wait until all servers are ready, or add --force: the API may then stop for a while"
        raise survey.Refusal(error.code, error.what, fix=fix) from None


def _print_plan(plan: Release) -> None:
    if plan.why_new:
        click.echo(cell(f"note: k3s gets a new service, because {plan.why_new}"))
    steps = [f"copy k3s to {plan.binary[1]}"] if plan.binary else []
    steps += [f"{'write' if new else 'remove'} {n}" for n, new in plan.record.for_service.items()]
    for step in (*steps, f"disable meshd, and run k3s under {plan.record.unit}; pods keep running"):
        click.echo(cell(f"to do: {step}"))


def _switch(state_dir: Path, paths: K3sPaths) -> Release:
    init_system.stop_daemon()
    try:
        plan = _plan(state_dir, paths)  # The role may have changed during the prompt.
        if plan.binary:
            make_directory(plan.binary[1].parent)
            copy_atomic(*plan.binary, mode=0o755, sha256=sha256_of(plan.binary[0]))
    except (MeshdError, OSError):
        init_system.start(restart=False)
        raise
    give_back(state_dir, paths, plan.record)
    return plan


def _finish(record: Adoption, paths: K3sPaths) -> None:
    """Wait for k3s, and clean the cluster up if this was its last server under meshd."""

    def check() -> list[str]:
        node = trio.run(partial(survey.read_own_node, paths, is_server=record.node.is_server))
        if node.is_under_meshd or not node.is_ready:
            raise survey.Unhealthy("MESH-5046", "k3s has not updated its Node yet")
        return trio.run(remove_objects, paths) if node.is_server else []

    try:
        left = retry(check)
    except survey.Unhealthy as error:
        what, fix = f"k3s is not ready under {record.unit}", f"see `journalctl -u {record.unit}`"
        raise MeshdError("MESH-5048", what, cause=error.what, fix=fix) from None
    click.echo(cell(f"released: {record.unit} runs k3s on {record.node.node_name}"))
    if left:
        click.echo(cell(f"servers that are left: {join_names(left)}"))
    elif record.node.is_server:
        click.echo("that was the last server, so meshd's objects in kube-system were deleted")
