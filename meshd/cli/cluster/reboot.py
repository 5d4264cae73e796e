"""`meshd reboot`, `meshd poweroff`, and `meshd node pause` and `resume`."""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path

import click

from meshd.cli.client import Client, Json
from meshd.cli.cluster.following import detach_option, follow
from meshd.cli.options import complete_nodes, confirm, duration, yes_option
from meshd.cli.output import cell, run_dir_option
from meshd.domain.times import format_span
from meshd.errors import fix_of

_PATH = "/v1/maintenance"

_force_option = click.option(
    "--force", is_flag=True, help="Go on even if a disruption budget keeps pods on the machine."
)
_dry_run_option = click.option("--dry-run", is_flag=True, help="Show the plan, and change nothing.")


@click.command()
@click.argument("nodes", nargs=-1, metavar="[NODE…]", shell_complete=complete_nodes)
@click.option("--all", is_flag=True, help="Reboot every machine.")
@click.option("--required", is_flag=True, help="Reboot those that have /run/reboot-required.")
@click.option("--cancel", is_flag=True, help="Drop the reboots that have not begun.")
@_force_option
@_dry_run_option
@detach_option
@yes_option
@run_dir_option
def reboot(nodes: tuple[str, ...], run_dir: Path, **flags: bool) -> int:
    """Drain and reboot machines, one at a time. Run it on a server.

    The next machine waits until the last one and its workloads are healthy again. This machine is
    last. Without arguments it shows the reboots in progress, and the latest results.
    """
    client = Client(run_dir, as_root=True)
    choices = bool(nodes) + flags["all"] + flags["required"] + flags["cancel"]
    if choices > 1:
        raise click.UsageError("give either machines, --all, --required or --cancel")
    if flags["cancel"]:
        client.post(_PATH, {"action": "cancel", "dry_run": flags["dry_run"]})
        done = "would cancel" if flags["dry_run"] else "cancelled"
        click.echo(f"{done} the reboots that have not begun")
        return 0
    if not choices:
        state = client.get(_PATH)
        if not any(one["action"] == "reboot" for one in state["pending"]):
            click.echo("no reboot is in progress: name machines, or give --all or --required")
        return _follow(client, {m["name"] for m in state["pending"] + state["results"]}, "reboot")
    request: Json = {name: flags[name] for name in ("all", "required", "force")}
    request |= {"action": "reboot", "nodes": nodes}
    names = _submit(client, request, "to drain and reboot, in this order", **flags)
    return 0 if flags["detach"] or not names else _follow(client, names, "reboot")


@click.command()
@click.option("--all", is_flag=True, help="Required: this powers off every machine.")
@_dry_run_option
@yes_option
@run_dir_option
def poweroff(run_dir: Path, **flags: bool) -> None:
    """Shut the whole cluster down, workers first, as a UPS needs. Run it on a server.

    Nothing is drained, and the Kubernetes API need not work. The cluster starts again by itself
    when its machines are switched on.
    """
    if not flags["all"]:
        raise click.UsageError("give --all; for one machine, run `meshd node pause NODE` first")
    if _submit(Client(run_dir), {"action": "poweroff", "all": True}, "to power off", **flags):
        click.echo("the workers are powering off, and the servers follow within a minute")


@click.command(short_help="Drain a machine, so that you can switch it off.")
@click.argument("name", metavar="NODE", shell_complete=complete_nodes)
@click.option("--for", "for_s", type=duration, default="1h", show_default=True,
    help="How long meshd neither uses nor replaces the machine; 30d at most.",
)  # fmt: skip
@_force_option
@_dry_run_option
@detach_option
@run_dir_option
def pause(name: str, for_s: float, run_dir: Path, **flags: bool) -> int:
    """Drain NODE and move its duties away, so that you can switch it off. Run it on a server.

    Meanwhile no other machine is upgraded or rebooted. Run it again to extend the pause.
    """
    from roles.membership.maintenance import PAUSE_MAX_S

    if not 1 <= for_s <= PAUSE_MAX_S:
        raise click.BadParameter("give 1s to 30d", param_hint="--for")
    client = Client(run_dir, as_root=True)
    request = {"action": "pause", "nodes": [name], "for_s": int(for_s), "force": flags["force"]}
    names = _submit(client, request, f"to pause for {format_span(for_s)}", yes=True, **flags)
    return 0 if flags["detach"] or not names else _follow(client, names, "pause")


@click.command(short_help="End a machine's pause, or stop waiting for it.")
@click.argument("name", metavar="NODE", shell_complete=complete_nodes)
@run_dir_option
def resume(name: str, run_dir: Path) -> None:
    """End the pause of NODE, or a turn that does not finish. Run it on a server."""
    plan = Client(run_dir).post(_PATH, {"action": "resume", "nodes": [name]})
    click.echo(f"{cell(plan['machines'][0])} may take pods again, and maintenance continues")


def _submit(client: Client, request: Json, what: str, **flags: bool) -> list[str]:
    """Show the plan, ask, and send the request; return its machines, or none for a dry run."""
    plan = client.post(_PATH, request | {"dry_run": True})
    click.echo(cell(f"{what}: {', '.join(plan['machines']) or 'no machine'}"))
    for note in plan["notes"]:
        click.echo(f"  ! {cell(note)}")
    if flags["dry_run"] or not plan["machines"]:
        return []
    confirm("These machines will go down.", yes=flags["yes"])
    return list(client.post(_PATH, request)["machines"])


def _follow(client: Client, names: Collection[str], action: str) -> int:
    """Print each machine's result; return the exit code once none is pending."""
    from meshd.node.membership.maintenance import known_code

    codes: dict[str, str] = {}
    for state in follow(client, _PATH):
        pending = {one["name"] for one in state["pending"] if one["action"] == action}
        for one in state["results"]:
            if one["name"] in {*names} - pending - codes.keys():
                code = codes[one["name"]] = one["code"] and known_code(one["code"])
                click.echo(cell(f"  {'✗' if code else '✓'} {one['name']} {one['text']}"))
                if code:
                    click.echo(f"    fix: {fix_of(code)} [{code}]")
        if pending.isdisjoint(names):
            break
        is_first = action == "pause" and state["pending"][0]["name"] in names
        if is_first and (state["progress"] or {}).get("state") == "paused":
            click.echo(f"{cell(state['progress']['message'])}: you can switch it off")
            break
    return int(any(codes.values()))
