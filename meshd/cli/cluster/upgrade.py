"""`meshd upgrade`: plan an upgrade of k3s, request it in a ConfigMap, and follow it."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import TypedDict, Unpack

import click

from meshd.cli.client import Client, Json
from meshd.cli.cluster.following import STOPPED_S, detach_option, follow, poll
from meshd.cli.cluster.releases import channel_resolver, channels_option, plan_steps
from meshd.cli.init_system import disk_errors
from meshd.cli.options import confirm, yes_option
from meshd.cli.output import ProgressBar, cell, hint, output_option, print_object, run_dir_option
from meshd.domain.k3s_versions import is_newer, minor_of
from meshd.domain.text import join_names
from meshd.errors import DaemonUnreachable, MeshdError, TimedOut, UsageError

_PATH = "/v1/upgrade"
_PLAN_TIMEOUT_S = 1800.0  # The daemon may copy gigabytes from a slow stick.
_SELECT_TIMEOUT_S = 120.0


class _Options(TypedDict):
    k3s: str | None
    bundle: Path | None
    window: str | None
    reboots: str | None
    download_rate: str | None
    drain: bool | None
    allow_removed_apis: bool
    retry: bool
    cancel: bool
    roll_back: bool
    cluster_id: str | None
    dry_run: bool
    detach: bool
    yes: bool
    channels: str


@click.command()
@click.option("--k3s", metavar="VERSION",
    help="The target: a minor version such as v1.36, `stable`, or exact releases.",
)  # fmt: skip
@click.option("--from", "bundle", metavar="DIR",
    type=click.Path(path_type=Path), help="Take the files from this bundle.",
)  # fmt: skip
@click.option("--window", metavar="WHEN",
    help="Begin turns only then, such as 'Sun 02:00-05:00 Europe/Berlin'; '' for any time.",
)  # fmt: skip
@click.option("--reboots", type=click.Choice(["when-required", "never"]),
    help="Reboot machines that have /run/reboot-required.",
)  # fmt: skip
@click.option("--download-rate", metavar="RATE", help="Limit downloads, such as to 2Mbit.")
@click.option("--drain/--no-drain", default=None, help="Drain each machine before its upgrade.")
@click.option("--allow-removed-apis", is_flag=True, help="Go on although a removed API was used.")
@click.option("--retry", is_flag=True, help="Try a stopped upgrade again.")
@click.option("--cancel", is_flag=True, help="Upgrade no further machine.")
@click.option("--roll-back", is_flag=True, help="Go back to the k3s from before the last step.")
@click.option("--cluster-id", metavar="ID", help="Confirm a rollback that restores a snapshot.")
@click.option("--dry-run", is_flag=True, help="Show the plan and run the checks.")
@detach_option
@yes_option
@channels_option
@output_option("text", "json", "yaml")
@run_dir_option
def upgrade(output: str, run_dir: Path, **options: Unpack[_Options]) -> None:
    """Upgrade k3s on all machines, one at a time. Run it on a server.

    It writes the ConfigMap kube-system/meshd-maintenance, and the cluster does the rest. With
    -o yaml it only prints that ConfigMap. Without options it shows the upgrade in progress.
    """
    client, data = Client(run_dir, as_root=True), _settings_of(options)
    has_target = options["k3s"] is not None or options["bundle"] is not None
    if (has_target or options["retry"]) + options["cancel"] + options["roll_back"] > 1:
        raise click.UsageError("--cancel and --roll-back go with no other action")
    acts = options["retry"] or options["cancel"] or options["roll_back"]
    if output != "text":
        if acts:
            raise click.UsageError("-o changes nothing, so it cannot retry, cancel or roll back")
        is_new = has_target or data
        print_object(_config_map(client, data, options) if is_new else client.get(_PATH), output)
    elif options["roll_back"]:
        _roll_back(client, options)
    elif has_target or data or acts:
        _request(client, data, options)
    else:
        state = client.get(_PATH)
        _follow(client, state["steps"], state["retry"])


def _settings_of(options: _Options) -> dict[str, str]:
    given = {
        "k3s": "" if options["cancel"] else None,
        "window": options["window"],
        "reboots": options["reboots"],
        "download_rate": options["download_rate"],
        "drain": None if options["drain"] is None else str(options["drain"]).lower(),
        "allow_removed_apis": "true" if options["allow_removed_apis"] else None,
    }
    return {key: value for key, value in given.items() if value is not None}


def _target_of(options: _Options, current: str) -> dict[str, str]:
    """Return the ConfigMap's key `k3s`, if the options name a target."""
    target, bundle = options["k3s"], options["bundle"]
    if bundle is not None:
        return {"k3s": " ".join(_steps_in_bundle(bundle, target or "latest", current))}
    if target is None:
        return {}
    return {"k3s": " ".join(plan_steps(target, current, channel_resolver(options["channels"])))}


def _steps_in_bundle(bundle: Path, target: str, current: str) -> list[str]:
    from meshd.k3s.install.release.bundle import read_bundle

    with disk_errors():
        versions = [one.version for one in read_bundle(bundle)]

    def newest(channel: str) -> str:
        known = [current, *versions] if versions else []
        if found := [one for one in known if minor_of(channel) in (None, minor_of(one))]:
            return found[-1]
        what = f"{bundle} has no k3s {channel}" if versions else f"there is no bundle in {bundle}"
        raise UsageError("MESH-5081", what, fix="write it there with `meshd bundle DIR --key FILE`")

    return plan_steps(target, current, newest)


def _config_map(client: Client, data: dict[str, str], options: _Options) -> Json:
    """Return the ConfigMap for the options. Without a daemon, the first step is not known."""
    from meshd.k3s.maintenance.spec import config_map

    current = ""
    with suppress(DaemonUnreachable):
        current = client.get(_PATH)["version"]
    data = _target_of(options, current) | data
    _validate(data)
    if len(data.get("k3s", "").split()) == 1 and not current:
        hint("for clusters on an older minor version, give a range such as --k3s v1.34..v1.36")
    return config_map({key: value for key, value in data.items() if value})


def _validate(data: dict[str, str]) -> None:
    from meshd.k3s.maintenance.spec import parse_spec

    try:
        parse_spec(data)
    except UsageError as error:
        raise UsageError(error.code, error.what, fix="correct that option") from None


def _request(client: Client, data: dict[str, str], options: _Options) -> None:
    state, bundle = client.get(_PATH), options["bundle"]
    if target := _target_of(options, state["version"]):
        data = {"allow_removed_apis": ""} | target | data  # That consent was for another upgrade.
    _validate(data)
    request = {"data": data, "retry": options["retry"], "bundle": bundle and str(bundle.absolute())}
    plan = client.post(_PATH, request | {"dry_run": True}, timeout_s=_PLAN_TIMEOUT_S)
    _print_plan(state, plan)
    if options["dry_run"]:
        return
    if target and plan["steps"]:
        confirm("k3s restarts on one machine at a time, servers first.", yes=options["yes"])
    plan = client.post(_PATH, request, timeout_s=_PLAN_TIMEOUT_S)
    if options["cancel"]:
        click.echo("cancelled: a machine that has begun its turn ends it, and no other follows")
    elif not (target or plan["steps"]):
        click.echo("saved in the ConfigMap kube-system/meshd-maintenance")
    elif options["detach"]:
        click.echo("requested: `meshd upgrade` shows the progress")
    else:
        _follow(client, plan["steps"], plan["retry"])


def _print_plan(state: Json, plan: Json) -> None:
    if plan["steps"]:
        path = " → ".join(dict.fromkeys([state["version"], *plan["steps"]]))
        drains = plan["data"].get("drain") == "true"
        pods = "Each machine is drained first." if drains else "Pods keep running."
        names = join_names((one["name"] for one in state["machines"]), limit=8)
        click.echo(cell(f"k3s {path}, on {names}. {pods}"))
        for check in plan["checks"]:
            click.echo(f"  ✓ {cell(check)}")
        if sum(one["server"] for one in state["machines"]) < 3:
            click.echo("  ! with fewer than three servers, the API is down while one restarts")
        for one in (one for one in state["machines"] if not one["ready"]):
            holds = one["server"] or one["reachable"]
            then = "the upgrade waits for it" if holds else "it is upgraded when it returns"
            click.echo(f"  ! {cell(one['name'])} is not ready: {then}")
    for key, value in plan["data"].items():
        if key not in ("k3s", "retry"):
            click.echo(cell(f"  {key}: {value}"))


def _follow(client: Client, steps: Sequence[str], retry: int) -> None:
    """Follow the upgrade until it has ended, or waits for its window."""
    bar, began, has_begun = ProgressBar(), time.monotonic(), not steps
    for state in follow(client, _PATH):
        progress, is_settled = state["progress"] or {}, time.monotonic() - began >= STOPPED_S
        has_begun |= state["steps"][-1:] == list(steps[-1:]) and state["retry"] == retry
        here = [one for one in state["machines"] if one["reachable"] and one["version"]]
        is_reached = not any(is_newer(v, one["version"]) for v in steps for one in here)
        if not state["steps"] and (has_begun or is_reached):
            if (warning := state["warning"]) and warning["code"] == "MESH-5083":
                raise MeshdError("MESH-5083", cell(warning["text"]))
            if not is_reached:
                raise MeshdError("MESH-5091", "the upgrade was cancelled or rolled back")
            runs = join_names(sorted({one["version"] for one in here}))
            click.echo(cell(f"{'done' if steps else 'nothing to do'}: the cluster runs k3s {runs}"))
            return
        if has_begun and is_settled and progress.get("state") == "scheduled":
            click.echo("scheduled: the upgrade continues in its window")
            return
        for one in [one for one in here if one["fetch"] and one["fetch"]["sender"]][:1]:
            bar.show_fetch(one["fetch"], one["name"])


def _roll_back(client: Client, options: _Options) -> None:
    from meshd.cli.cluster.bootstrap import preview_reset, read_cluster_id, run_reset

    plan = client.post(_PATH, {"roll_back": True, "dry_run": True})
    click.echo(cell(f"k3s {plan['from']} → {plan['to']}"))
    restore = plan["snapshot"] and preview_reset(client, Path(plan["snapshot"]), roll_back=True)
    if options["dry_run"]:
        return
    if not restore:
        confirm("k3s restarts on one machine at a time. No data is lost.", yes=options["yes"])
    elif read_cluster_id(options["cluster_id"], restore[1]) != restore[1]:
        raise UsageError("MESH-4032", "nothing was changed: that is not this cluster's id")
    client.post(_PATH, {"roll_back": True}, timeout_s=_SELECT_TIMEOUT_S)
    _wait_until_deselected(client, plan["from"])
    if restore:
        run_reset(client, *restore)
        with suppress(MeshdError):  # The snapshot has brought the request back.
            client.post(_PATH, {"data": {"k3s": ""}})
    click.echo(f"the machines are going back to {cell(plan['to'])}: see `meshd status -o wide`")


def _wait_until_deselected(client: Client, version: str) -> None:
    """Wait until no server would start this version: it must not open a restored database."""
    deadline = time.monotonic() + _SELECT_TIMEOUT_S
    for state in poll(client, _PATH):
        late = [m["name"] for m in state["machines"] if m["server"] and m["installed"] == version]
        if not late:
            return
        if time.monotonic() > deadline:
            what = cell(f"k3s {version} is still installed on {join_names(late)}")
            raise TimedOut("MESH-7016", what, fix="bring meshd up there, and run this again")
