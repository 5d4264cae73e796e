"""`meshd plan`, `node` and `roles`: what-if analysis, node removal and control-plane size."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, cast
from urllib.parse import urlencode

import click

from meshd.cli.client import Client, Json, resolve_node
from meshd.cli.cluster.explain import load_catalogue
from meshd.cli.cluster.reboot import pause, resume
from meshd.cli.cluster.status import display_role, removal_hints
from meshd.cli.cluster.wait import poll_status
from meshd.cli.options import at_terminal, complete_nodes, confirm, yes_option
from meshd.cli.output import (
    cell,
    display_state,
    label,
    output_option,
    print_response,
    run_dir_option,
    table,
)
from meshd.errors import UsageError

if TYPE_CHECKING:
    from meshd.status.responses import (
        Forecast,
        MachineForecast,
        PeerStatus,
        Revocation,
        Status,
    )


NODES_MAX = 999
_SUBJECTS = {"seats": "servers", "lost": "data", "address": "VIP"}  # Labels, by name in JSON.
_REVOKE_TIMEOUT_S = 30.0
"""Timeout for revoking a stolen node. It covers the mesh step's and the Kubernetes step's."""
_STATUS_TIMEOUT_S = 45.0
"""Timeout for status to show a change: a dead leader's Lease expiry, plus a poll within 10 s."""


@click.command()
@click.option(
    "--lose", "lost", metavar="NODE", multiple=True, shell_complete=complete_nodes,
    help="Simulate losing this machine; may be repeated.",
)  # fmt: skip
@click.option(
    "--lose-site", "lost_sites", metavar="NODE", multiple=True, shell_complete=complete_nodes,
    help="Simulate losing this machine's whole site; may be repeated.",
)  # fmt: skip
@click.option(
    "--add", type=click.IntRange(0, NODES_MAX), default=0, help="Simulate adding N machines."
)
@click.option(
    "--control-plane", type=click.IntRange(1, NODES_MAX), help="Simulate having N servers."
)
@output_option("table", "json", "yaml")
@run_dir_option
def plan(
    lost: tuple[str, ...],
    lost_sites: tuple[str, ...],
    *,
    add: int,
    control_plane: int | None,
    output: str,
    run_dir: Path,
) -> int:
    """Predict the effect of losing or adding machines. It changes nothing.

    Exits 0 if the cluster would still work, else 1. Without options it shows the current state.
    """
    if control_plane is not None and control_plane % 2 == 0:
        raise UsageError(
            "MESH-7069",
            f"{control_plane} servers survive no more failures than {control_plane - 1}",
        )
    client = Client(run_dir)
    if lost_sites:
        lost += _nodes_at_sites(client.status(), lost_sites)
    query = [("lose", name) for name in lost] + [("add", str(add))] * bool(add)
    query += [("control_plane", str(control_plane))] * bool(control_plane)
    content = cast("Forecast", client.get("/v1/plan" + f"?{urlencode(query)}" * bool(query)))
    print_response(content, output, partial(_format_plan, case=_prefix(lost, add, control_plane)))
    return 0 if content["works"] else 1


def _prefix(lost: tuple[str, ...], add: int, control_plane: int | None) -> str:
    """Return the prefix for a hypothetical result, such as "after this loss, "."""
    if add or control_plane:
        return "after these changes, "
    return f"after {'this loss' if len(lost) == 1 else 'these losses'}, " if lost else ""


def _nodes_at_sites(status: Status, names: tuple[str, ...]) -> tuple[str, ...]:
    """Return the ids of all nodes that are at the same site as one of the named nodes."""
    sites = {resolve_node(status, name).get("site") for name in names}
    return tuple(one["id"] for one in status["nodes"] if one.get("site") in sites)


@click.group(commands=[pause, resume])
def node() -> None:
    """List, pause and remove machines."""


@node.command("list")
@output_option("table", "json", "yaml")
@run_dir_option
def list_nodes(output: str, run_dir: Path) -> None:
    """List the machines, with the effect of losing each."""
    print_response(cast("Forecast", Client(run_dir).get("/v1/plan")), output, _format_nodes)


@node.command("remove", short_help="Replace a server, or revoke a stolen machine.")
@click.argument("name", metavar="NODE", shell_complete=complete_nodes)
@click.option("--dead", is_flag=True, help="The machine is gone permanently; do not wait for it.")
@click.option("--stolen", is_flag=True, help="Revoke NODE's access, and rotate the token.")
@click.option(
    "--keep",
    metavar="NODE",
    multiple=True,
    help="With --stolen: keep this machine although it has no Node in Kubernetes.",
)
@click.option("--undo", is_flag=True, help="Make NODE eligible as a server again.")
@click.option("--dry-run", is_flag=True, help="Only check whether the change is possible.")
@yes_option
@run_dir_option
def remove(
    name: str,
    keep: tuple[str, ...],
    run_dir: Path,
    *,
    dead: bool,
    stolen: bool,
    undo: bool,
    dry_run: bool,
    yes: bool,
) -> None:
    """Replace a server with another machine, or revoke a stolen machine's access.

    The replaced server becomes a worker. Run this on a server. On a terminal it asks first.
    """
    if dead + stolen + undo > 1:
        raise click.UsageError("--dead, --stolen and --undo are mutually exclusive")
    if keep and not stolen:
        raise click.UsageError("--keep needs --stolen")
    client = Client(run_dir)
    gone = resolve_node(client.status(), name)
    if stolen:
        _revoke_node(client, gone, keep, dry_run=dry_run, yes=yes)
        return
    wanted = {"remove": gone["id"], "dead": dead, "undo": undo, "dry_run": dry_run}
    if at_terminal() and not (yes or undo or dry_run):
        client.post("/v1/seats", wanted | {"dry_run": True})  # Validate before prompting.
        lost = ", and rejoins as a worker if it returns" if dead else ""
        confirm(f"{gone['name']} will be replaced as a server by another machine{lost}.", yes=yes)
    may = "may be a server again" if undo else "will no longer be a server"
    _print_result(client.post("/v1/seats", wanted), f"{gone['name']} {may}")
    if not dry_run:
        _wait_for_status(client, partial(_shows_removal, gone["id"], dead=dead, undo=undo))


def _wait_for_status(client: Client, predicate: Callable[[Status], bool]) -> None:
    """Wait until status reflects the requested change; before that it gives outdated advice."""
    if not poll_status(predicate, client, _STATUS_TIMEOUT_S):
        click.echo("The change is recorded, but `meshd status` does not show it yet.", err=True)


def _shows_removal(node_id: str, status: Status, *, dead: bool, undo: bool) -> bool:
    """Return whether status reflects `meshd node remove`. Older daemons omit some fields."""
    for one in status["nodes"]:
        if one["id"] != node_id:
            continue
        if dead:
            return one.get("removed", True)
        if undo:
            return not one.get("barred")
        if one["role"] == "control-plane":
            repair = status.get("repair") or {}
            return bool(repair.get("doing") or repair.get("waiting_for"))
    return True


def _revoke_node(
    client: Client, gone: PeerStatus, keep: tuple[str, ...], *, dry_run: bool, yes: bool
) -> None:
    """Revoke a stolen node's access, and print the new token and the remaining manual steps."""
    wanted = {"node": gone["id"], "keep": keep, "dry_run": True}
    name = cell(gone["name"])
    would = cast("Revocation", client.post("/v1/stolen", wanted))  # Validate before prompting.
    if dry_run:
        click.echo(f"dry run: {name} would be revoked, and the token rotated")
        for line in _left_out_lines(name, would):
            click.echo(line)
        return
    if would["again"]:
        click.echo(f"{name} was already revoked; completing the remaining steps", err=True)
    else:
        confirm(f"{name} will be revoked. New machines will need a new token.", yes=yes)
    wanted["dry_run"] = False
    done = cast("Revocation", client.post("/v1/stolen", wanted, timeout_s=_REVOKE_TIMEOUT_S))
    if done["token"]:
        click.echo(done["token"])
    for line in _revocation_lines(name, done):
        click.echo(line, err=True)


def _revocation_lines(name: str, done: Revocation) -> Iterator[str]:
    """Yield message lines on the result of revoking a stolen node, and on the remaining steps."""
    if done["kubernetes"]:
        yield f"{name} is revoked: all machines reject it, and its kubelet can change nothing."
    else:
        yield f"{name} is revoked in the mesh: all machines reject it. The change in Kubernetes is"
        yield "still pending, and the servers keep retrying. Run this command again to check."
    if done["token"]:
        yield "It knew the token, so the token was rotated. Only new machines need the new one."
    yield from _left_out_lines(name, done)
    for one in done["older"]:
        yield f"meshd on {cell(one)} is too old to reject the stolen machine: upgrade it."
    remains = load_catalogue()[done["remains"]]
    yield f"{remains.title} ({remains.code}). {remains.fix}"


def _left_out_lines(name: str, found: Revocation) -> Iterator[str]:
    """Yield a warning for each other machine that loses access, such as one without a Node."""
    for one, why in found.get("left_out", {}).items():
        if cell(one) != name:
            yield f"Also excluded: {cell(one)} ({why}). If it is yours, give it the newest token."


@node.command("secured", short_help="Clear the warning about a stolen server.")
@click.argument("name", metavar="NODE", shell_complete=complete_nodes)
@run_dir_option
def secured(name: str, run_dir: Path) -> None:
    """Confirm that a stolen server's secrets no longer give access. Run this on a server.

    Until then, `meshd status` warns on every machine. `meshd explain MESH-4055` lists the steps.
    """
    client = Client(run_dir)
    stolen = resolve_node(client.status(), name)
    left = client.post("/v1/secured", {"node": stolen["id"]})["unsecured"]
    click.echo(f"`meshd status` no longer warns about {cell(stolen['name'])}")
    if left:
        click.echo(f"it still warns about {', '.join(map(cell, left))}")


@click.group()
def roles() -> None:
    """Set the number of servers."""


@roles.command("set")
@click.option(
    "--control-plane", type=click.IntRange(1, NODES_MAX), required=True, help="Number of servers."
)
@click.option("--dry-run", is_flag=True, help="Only check whether the change is possible.")
@yes_option
@run_dir_option
def set_roles(control_plane: int, run_dir: Path, *, dry_run: bool, yes: bool) -> None:
    """Change the number of servers, one machine at a time. Run this on a server.

    On a terminal it asks before it reduces the number.
    """
    client = Client(run_dir)
    wanted = {"control_plane": control_plane, "dry_run": dry_run}
    if at_terminal() and not (yes or dry_run):
        seats = len(client.post("/v1/seats", wanted | {"dry_run": True})["seats"])
        if control_plane < seats:
            confirm(f"{seats - control_plane} of {seats} servers will become workers.", yes=yes)
    done = client.post("/v1/seats", wanted)
    _print_result(done, f"requested servers: {control_plane}")
    if not dry_run:
        _wait_for_status(client, partial(_shows_size, control_plane))


def _shows_size(wanted: int, status: Status) -> bool:
    return status["cluster"].get("control_plane_wanted", wanted) == wanted


def _print_result(done: Json, what: str) -> None:
    text = f"{what}; the current servers are {', '.join(map(cell, done['seats']))}"
    if not done["begun"]:
        click.echo(f"dry run, the change is possible: {text}")
        return
    click.echo(f"{text}\nmeshd now applies the change: `meshd status` shows its progress")


def _format_plan(content: Forecast, *, case: str = "") -> str:
    """Format a plan: the verdict, the differences from now, and the nodes whose role changes."""
    changes = [one for one in content["changes"] if one["text"] != content["answer"]]
    labelled = [(_SUBJECTS.get(one["subject"], one["subject"]), one["text"]) for one in changes]
    width = max((len(subject) for subject, _ in labelled), default=0)
    lines = [(case if content["formed"] else "") + cell(content["answer"])]
    lines += [f"  {cell(subject):<{width}}  {cell(text)}" for subject, text in labelled]
    moved = [one for one in content["nodes"] if one["role"] != one["then"]]
    if moved:
        rows = [(one["name"], label(one["role"]), label(one["then"] or "lost")) for one in moved]
        lines += ["", table(["NODE", "ROLE NOW", "ROLE AFTERWARDS"], rows)]
    return "\n".join(lines)


def _format_nodes(content: Forecast) -> str:
    head = ["NODE", "ROLE", "STATE", "K3S", "NAME IN KUBERNETES", "IF IT IS LOST"]
    rows = [
        [
            one["name"],
            display_role(one),
            "removed" if one.get("removed") else display_state(one["state"]),
            f"was {one['k3s']}" if one["state"] in ("failed", "left") else one["k3s"],
            one["node_name"],
            _effect_of_loss(content, one),
        ]
        for one in sorted(content["nodes"], key=lambda one: (one["name"], one["id"]))
    ]
    return "\n".join([table(head, rows), *removal_hints(content["nodes"])])


def _effect_of_loss(content: Forecast, one: MachineForecast) -> str | None:
    """Return the effect of losing a node on the cluster, for the table of `meshd node list`."""
    if not content["formed"] or one["state"] == "failed" or one.get("removed"):
        return None
    if one["bears"] is None:
        return "the cluster goes down"
    servers = "server" if one["bears"] == 1 else "servers"
    return f"the cluster stays up, and can lose {one['bears'] or 'no'} more {servers}"
