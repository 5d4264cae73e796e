"""`meshd bootstrap`: show bootstrap progress, exclude voters, reset etcd after quorum loss."""

from __future__ import annotations

import os
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, cast

import click

from meshd.cli.client import Client, Json
from meshd.cli.cluster.explain import print_explanation
from meshd.cli.options import complete_nodes, confirm, yes_option
from meshd.cli.output import output_option, run_dir_option
from meshd.domain.text import join_names
from meshd.domain.times import format_span
from meshd.errors import MeshdError, UsageError

if TYPE_CHECKING:
    from meshd.status.responses import Exclusion, ResetPreview


_POLL_INTERVAL_S = 0.5
_SNAPSHOT_TIMEOUT_S = 600.0
RESET_PATH = "/v1/bootstrap/reset"
_NO_VIP = (
    "no machine will reach it. After the reset, set kubevip.eip to a free address of the servers' "
    "new subnet in every cloud-config, and restart meshd everywhere (`systemctl restart meshd`)"
)
_ROLLBACK_WARNING = """\
  meanwhile    k3s stops on all servers, and nothing can be changed; pods keep running
  WARNING      the whole cluster rolls back by {}, or more if the file was copied since.
               Newer objects are deleted, and their pods stop. Newer changes and deletions are
               undone. Data in volumes is not rolled back.
               To be able to undo this, first run `k3s etcd-snapshot save`."""
_STAGES = {
    "asked": "stopping k3s",
    "stopped": "backing up the database",
    "copied": "the backup is complete",
    "running": "resetting etcd's membership",
    "reset": "membership is reset; starting k3s, and deleting any Nodes of dead servers",
    "undoing": "the reset failed: restoring the backup",
}
_ROLLBACK_STAGES = _STAGES | {
    "asked": "stopping k3s on all servers",
    "running": "restoring the snapshot",
    "reset": "the snapshot is restored; starting k3s on this server",
}


@click.group()
def bootstrap() -> None:
    """Inspect cluster bootstrap, exclude machines from its vote, or recover from lost quorum."""


@bootstrap.command(short_help="Show the progress of cluster bootstrap.")
@output_option("text", "json", "yaml")
@run_dir_option
def status(output: str, run_dir: Path) -> None:
    """Show the bootstrap votes, the lease and earlier attempts; `!` marks an unmet condition."""
    print_explanation(Client(run_dir).get("/v1/explain/genesis"), output)


@bootstrap.command(short_help="Exclude machines from the bootstrap vote.")
@click.argument("nodes", metavar="NODE...", nargs=-1, required=True, shell_complete=complete_nodes)
@click.option("--all-but", is_flag=True, help="Exclude all other machines, including later ones.")
@click.option("--undo", is_flag=True, help="Count the excluded machines' votes again.")
@click.option(
    "--disks-kept",
    is_flag=True,
    help="Confirm that none of these is the old identity of a machine that lost its disk.",
)
@click.option("--dry-run", is_flag=True, help="Show what would change, or why it is refused.")
@yes_option
@run_dir_option
def exclude(nodes: tuple[str, ...], run_dir: Path, *, yes: bool, **flags: bool) -> None:
    """Exclude machines from the vote that elects the first server.

    Use it for machines that block the vote, and are not yours or will never start again. Each
    machine keeps its own list, also across reboots: run it on as many machines as must agree.
    """
    if flags["disks_kept"] and not flags["dry_run"]:
        confirm(
            "Their votes no longer count. If one of them lost its disk, two clusters could form.",
            yes=yes,
        )
    request = {"nodes": nodes, **flags}
    found = cast("Exclusion", Client(run_dir).post("/v1/bootstrap/exclude", request))
    undo, dry_run = flags["undo"], flags["dry_run"]
    verb = "includes" if undo else "excludes"
    verb = f"would {verb.removesuffix('s')}" if dry_run else verb
    changed = f"{found['node']} {verb} {_join_names(found['changed'])}" + " again" * undo
    click.echo(changed if found["changed"] else f"nothing changes on {found['node']}")
    voting, most = found["voting"], found["machines_max"]
    many = f", {most} at most: exclude more" if most is not None and len(voting) > most else ""
    click.echo(f"  voters      {_join_names(voting)} ({len(voting)} machines{many})")
    click.echo(f"  must agree  {found['quorum']} of them")
    if found["excluded"]:
        click.echo(f"  excluded    {_join_names(found['excluded'])}")
        if found["lacking"]:
            click.echo(f"  also run this on {_join_names(found['lacking'])}")


@bootstrap.command(short_help="Reset etcd to this server's database (last resort).")
@click.option(
    "--confirm-dead",
    "dead",
    metavar="NODE",
    multiple=True,
    help="A server that will never run with its old disk again; repeat for each lost server.",
)
@click.option(
    "--readdress",
    is_flag=True,
    help="The servers' addresses changed permanently: reachable servers use their new ones.",
)
@click.option(
    "--from-snapshot",
    "snapshot",
    metavar="FILE",
    type=click.Path(path_type=Path),
    help="Restore a k3s etcd snapshot on this machine, given by name or path.",
)
@click.option(
    "--roll-back",
    is_flag=True,
    help="With --from-snapshot: restore even a healthy cluster. Newer data is lost.",
)
@click.option("--cluster-id", metavar="ID", help="Confirm with this cluster id, without a prompt.")
@click.option("--dry-run", is_flag=True, help="Show what would be done, or why it is refused.")
@run_dir_option
def reset(
    dead: tuple[str, ...],
    snapshot: Path | None,
    cluster_id: str | None,
    run_dir: Path,
    *,
    readdress: bool,
    roll_back: bool,
    dry_run: bool,
) -> None:
    """Reset etcd to this server's database, after quorum is permanently lost.

    This is the last resort: the dead servers are removed, and data that only they had is lost.
    Run it as root on one surviving server. Nothing changes until you type the cluster id.

    With --from-snapshot and --roll-back, it rolls a healthy cluster back to a snapshot.
    """
    if roll_back and snapshot is None:
        raise click.UsageError("--roll-back needs --from-snapshot FILE")
    client = Client(run_dir)
    wanted, cluster = preview_reset(
        client, snapshot, dead, readdress=readdress, roll_back=roll_back
    )
    if not dry_run:
        run_reset(client, wanted, read_cluster_id(cluster_id, cluster))


def preview_reset(
    client: Client,
    snapshot: Path | None,
    dead: tuple[str, ...] = (),
    *,
    readdress: bool = False,
    roll_back: bool,
) -> tuple[Json, str]:
    """Print what a reset would do; return its request, and the cluster id that confirms it."""
    wanted: Json = {
        "confirm_dead": list(dead),
        "by": os.environ.get("SUDO_USER") or os.environ.get("LOGNAME") or "root",
        "readdress": readdress,
        "snapshot": None if snapshot is None else str(_resolve_snapshot(snapshot)),
    } | ({"roll_back": True} if roll_back else {})
    # The daemon reads the whole snapshot first, which can be slow.
    timeout_s = None if snapshot is None else _SNAPSHOT_TIMEOUT_S
    shown = cast("ResetPreview", client.post(RESET_PATH, wanted, timeout_s=timeout_s))
    what = "rollback to a snapshot" if roll_back else "reset of etcd's membership"
    click.echo(f"{what} on {shown['node']}, cluster {shown['cluster_id']}:")
    _print_plan(shown, snapshot)
    if roll_back:
        click.echo(_ROLLBACK_WARNING.format(format_span(shown["database_written_s_ago"])))
    return wanted, shown["cluster_id"]


def read_cluster_id(given: str | None, expected: str) -> str:
    """Return the cluster id from the command line, or else prompt for it."""
    if given is None and not sys.stdin.isatty():
        raise UsageError(
            "MESH-4032",
            "nothing was changed: there is no terminal on which to confirm the cluster id",
            fix=f"to go ahead, add --cluster-id {expected}",
        )
    if given is None:
        given = click.prompt("\nType the cluster id to continue", err=True)
    return str(given).strip()


def run_reset(client: Client, wanted: Json, cluster_id: str) -> None:
    """Start a reset, and print its progress until it has ended."""
    timeout_s = _SNAPSHOT_TIMEOUT_S if wanted["snapshot"] else None
    client.post(RESET_PATH, wanted | {"cluster_id": cluster_id}, timeout_s=timeout_s)
    follow_reset(client, rolls_back="roll_back" in wanted)


def _resolve_snapshot(snapshot: Path) -> Path:
    """Resolve a snapshot path or bare name, as `k3s etcd-snapshot save` prints only the name."""
    from meshd.k3s.datadir.paths import K3sPaths

    saved = K3sPaths().snapshots / snapshot
    is_meant = not os.path.lexists(snapshot) and os.path.lexists(saved)
    return saved if is_meant else snapshot.absolute()


def _print_plan(shown: ResetPreview, snapshot: Path | None) -> None:
    size = shown["database_bytes"] / (1 << 20)
    written = format_span(shown["database_written_s_ago"])
    rejoin, dead = shown["rejoin"], shown["dead"]
    if snapshot is None:
        text = f"{size:.1f} MiB, last written {written} ago; a backup is kept"
    else:
        text = f"restored from {snapshot.name} ({size:.1f} MiB), written {written} ago: newer data "
        text += "is lost; a backup of the current database is kept"
    click.echo(f"  database     {text}")
    click.echo(f"  reachable    {_join_names(sorted(shown['alive']))}")
    if dead:
        click.echo(f"  removed      {_join_names(dead)}: data that only they had is lost")
    if rejoin:
        click.echo(f"  rejoining    {_join_names(rejoin)}: their databases are moved aside")
    _print_addresses(shown)
    servers = [shown["node"], *rejoin]
    few = "; no server may fail" if len(servers) < 3 else ""
    click.echo(f"  afterwards   servers: {_join_names(servers)}{few}")


def _print_addresses(shown: ResetPreview) -> None:
    """Print all server addresses if any changes, so the user can spot a stale one in time."""
    if all(was == now for _, was, now in shown["addresses"]):
        return
    for name, was, now in shown["addresses"]:
        text = f"{was}, unchanged" if was == now else f"{was} changes to {now}"
        click.echo(f"  address      {name}: {text}")
    if shown["vip_problem"] is not None:
        click.echo(f"  WARNING      {shown['vip_problem']} of the cluster: {_NO_VIP}")


def _join_names(names: list[str]) -> str:
    return join_names(names) or "none"


def follow_reset(client: Client, *, rolls_back: bool) -> None:
    """Print the progress of an etcd reset until it ends. The reset continues if the CLI exits."""
    printed, stages = "", _ROLLBACK_STAGES if rolls_back else _STAGES
    while True:
        progress = client.get(RESET_PATH)
        stage = progress["stage"]
        if stage is None:
            break
        if stage != printed:
            click.echo(f"  {stages.get(stage, stage)}")
            printed = stage
        time.sleep(_POLL_INTERVAL_S)
    last = progress["last"]
    if last["outcome"] == "overtaken":
        raise MeshdError(
            "MESH-4028",
            f"another reset superseded this one: {last['why']}",
            fix="no action is needed: this machine follows it; see `meshd bootstrap status`",
        )
    if last["outcome"] != "done":
        what = "the snapshot was not restored" if rolls_back else "etcd's membership was not reset"
        raise MeshdError("MESH-4028", f"{what}: {last['why']}")
    if rolls_back:
        click.echo("  this server has the snapshot's data; any others rejoin automatically")
        click.echo("done. For about a minute kubectl may show pods as they were in the snapshot.")
        click.echo("next: meshd wait --for ready")
    else:
        click.echo(f"done: epoch {last['epoch']}; `meshd status` shows which servers are back")
