"""`meshd up`: run preflight checks, install what is missing, start meshd and wait for Ready.

Invariant: nothing is written before all checks have passed. Completed steps are kept, so after a
power cut the next run resumes.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import click
from click.core import ParameterSource

from meshd.cli import init_system
from meshd.cli.client import Client
from meshd.cli.cluster.wait import (
    GOALS,
    NEW_NODE_STEPS,
    VIP_ASSIGNED,
    WaitStep,
    check_ready,
    poll_status,
    wait_until,
)
from meshd.cli.options import KAIROS_MARK, duration, state_dir_option
from meshd.cli.output import cell, run_dir_option
from meshd.errors import ConfigError, MeshdError, NotPermitted, TimedOut
from meshd.host.launcher import PACKAGED, meshd_command, shipped_directory

if TYPE_CHECKING:
    from meshd.config import Settings
    from meshd.status.responses import Status


INSTALL = (
    "curl -sfL https://get.k3s.io | INSTALL_K3S_SKIP_ENABLE=true INSTALL_K3S_SKIP_START=true sh -"
)
"""Shell command that installs k3s without enabling or starting it (k3s install.sh)."""

VIP_TIMEOUT_S = 60.0
"""Timeout for the VIP. After a power cut, kube-vip took it within 24 s of its server's Ready."""

CONNECT_TIMEOUT_S = 10.0
"""Timeout for connecting to the other nodes after a start. That was measured at up to 5 s."""

UNITS = Path("/etc/systemd/system")
KAIROS_AGENT = Path("/usr/bin/kairos-agent")
_OWN_UNITS = shipped_directory("packaging/systemd")
UNIT_HEADER = "# Made by `meshd up`. The package of meshd removes it.\n"


@dataclass(frozen=True, slots=True)
class SetupStep:
    """A pending step of `meshd up`: its description, and the function that applies it."""

    description: str
    apply: Callable[[], object]
    is_config: bool = False


k3s_from_option = click.option(
    "--k3s-from", metavar="DIR", type=click.Path(path_type=Path),
    help="Install k3s and its images from this bundle or directory.",
)  # fmt: skip


@click.command()
@click.option(
    "--config", metavar="FILE", type=click.Path(path_type=Path),
    help="Install this cloud-config on the machine.",
)  # fmt: skip
@k3s_from_option
@click.option("--no-wait", is_flag=True, help="Return once meshd has started.")
@click.option("--dry-run", is_flag=True, help="Run the checks, and show the pending steps.")
@click.option("--timeout", "timeout_s", type=duration, default="5m", show_default=True,
    help="How long to wait for the cluster. After that, meshd continues in the background.",
)  # fmt: skip
@state_dir_option
@run_dir_option
def up(
    config: Path | None,
    k3s_from: Path | None,
    timeout_s: float,
    state_dir: Path,
    run_dir: Path,
    *,
    dry_run: bool,
    no_wait: bool,
) -> None:
    """Join this machine to its cluster, and start meshd at every boot.

    It checks the machine and its cloud-config, installs what is missing, starts meshd, and waits
    until the cluster is ready. It overwrites only its own copy of --config. A new worker does not
    wait for an unreachable server, unless you give --timeout.
    """
    from meshd.k3s.datadir.markers import in_formed_cluster

    init_system.require_root()
    source = click.get_current_context().get_parameter_source("timeout_s")
    names_timeout = source is not ParameterSource.DEFAULT
    with init_system.disk_errors():
        formed = in_formed_cluster(state_dir)
        changes = tuple(plan_steps(config, k3s_from, state_dir, run_dir, formed=formed))
        is_new = not formed and any(one.is_config for one in changes)
        for change in changes:
            if not dry_run:
                change.apply()
            print(f"{'to do' if dry_run else 'done'}: {change.description}", flush=True)
    if not changes:
        print("nothing to do: meshd is installed and running", flush=True)
    if not (dry_run or no_wait):
        # OpenRC returns before the daemon responds.
        steps = NEW_NODE_STEPS if is_new and not names_timeout else GOALS["ready"]
        content = _wait(steps, timeout_s, run_dir, state_dir / "k3s" / "k3s.log")
        print(_finish(content, min(timeout_s, VIP_TIMEOUT_S), run_dir))


def _wait(steps: tuple[WaitStep, ...], timeout_s: float, run_dir: Path, log: Path) -> Status:
    """Call `wait_until`; on timeout, also name each node whose k3s failed and has not recovered.

    The last status may not show the failure, because the nodes abandon that attempt and vote again.
    """
    failed: dict[str, str] = {}

    def note_failures(content: Status) -> str | None:
        for node in content["nodes"]:
            if node["k3s"] == "failed" and node["waiting_for"]:
                failed[node["name"]] = node["waiting_for"]
            elif node["k3s"] == "ready":
                failed.pop(node["name"], None)
        return steps[0].missing(content)

    watched = (replace(steps[0], missing=note_failures), *steps[1:])
    try:
        return wait_until(watched, timeout_s, run_dir, unreachable_s=timeout_s)
    except TimedOut as error:
        if not failed:
            raise
        names = sorted(failed)
        raise TimedOut(
            error.code,
            f"k3s failed on {cell(', '.join(names))}; {error.what}",
            cause="; ".join(cell(f"{name}: {failed[name]}") for name in names),
            fix=f"read k3s' log on {cell(names[0])}, {log}; meshd keeps trying",
        ) from error


def _finish(content: Status, timeout_s: float, run_dir: Path) -> str:
    """Wait for the VIP, which `meshd kubeconfig` needs for failover; return the final message."""
    if check_ready(content) is not None:
        headline = content["headline"]
        text = f"{cell(headline['title'])}\n{cell(headline['detail'])}" if headline else ""
        return f"joined: this machine is a worker, and no action is needed\n{text}"
    try:
        wait_until((VIP_ASSIGNED,), timeout_s, run_dir)
    except TimedOut:
        return "ready, except for the VIP: `meshd status` says why"
    poll_status(_peers_connected, Client(run_dir), min(timeout_s, CONNECT_TIMEOUT_S))
    return "ready: `meshd status` shows the cluster"


def _peers_connected(content: Status) -> bool:
    """Return whether all live peers are connected; an unconnected one may report us as stopped."""
    from meshd.node.directory import FULL_MESH_MAX

    here = [one for one in content["nodes"] if one["state"] in ("alive", "suspect")]
    return len(here) > FULL_MESH_MAX or all(one["path"] for one in here)


def plan_steps(
    config: Path | None, k3s_from: Path | None, state_dir: Path, run_dir: Path, *, formed: bool
) -> Iterator[SetupStep]:
    """Run the preflight checks, and yield the pending setup steps in order."""
    from meshd.cli.machine.k3s_from import OfflineInstall
    from meshd.k3s.datadir.paths import K3sPaths
    from meshd.k3s.install.foreign_cluster import refuse_foreign
    from meshd.k3s.install.locate import find_binary
    from meshd.k3s.install.preflight import run_preflight
    from meshd.k3s.launch.environment import SEARCH_PATH

    paths = K3sPaths()
    refuse_foreign(paths, datetime.now(UTC))
    run_preflight(paths)
    environment = {"PATH": SEARCH_PATH} | init_system.environment()
    settings, placed = _plan_config(config, environment, formed=formed)
    if k3s_from is not None:
        install = OfflineInstall(k3s_from, paths, state_dir, environment)
        yield from (SetupStep(*step) for step in install.steps(settings))
    elif not (find_binary(paths, environment, state_dir) or settings.fetches_k3s):
        raise MeshdError(
            "MESH-5043",
            "k3s is not installed on this machine",
            fix=f"set p2p.meshd.k3s_version, and meshd fetches it. Or run `{INSTALL}`, which does "
            "not start it; without internet, `meshd up --k3s-from DIR` installs it",
        )
    yield from service_steps(placed, run_dir)


def service_steps(placed: tuple[SetupStep, ...], run_dir: Path) -> Iterator[SetupStep]:
    """Yield the steps that install the units and the cloud-config, and (re)start meshd."""
    units, outdated = tuple(_unit_steps()), run_dir / "restart-required"
    restarts = bool(units or placed) or outdated.exists()

    def place(step: SetupStep) -> None:
        with suppress(FileNotFoundError):  # No daemon has run since the boot.
            outdated.touch()  # If this run ends before the restart, the next one finds no change.
        step.apply()

    def start() -> None:
        init_system.start(restart=restarts)
        outdated.unlink(missing_ok=True)

    yield from (*units, *(replace(step, apply=partial(place, step)) for step in placed))
    if units or not init_system.is_enabled_and_running():
        yield SetupStep("start meshd, now and at every boot", start)
    elif restarts:
        yield SetupStep("restart meshd; k3s keeps running", start)


def _plan_config(
    given: Path | None, environment: Mapping[str, str], *, formed: bool
) -> tuple[Settings, tuple[SetupStep, ...]]:
    """Return the daemon's validated settings, and the steps that install a new cloud-config."""
    from meshd.config import load_settings
    from meshd.config.install import is_installed, refuse_other_network, settings_if_installed
    from meshd.config.sources.files import KAIROS_DIR, MESHD_CONFIG_DIR, STDIN

    if given is None or is_installed(given):
        return load_settings(None, environment, formed=formed), ()
    if given == STDIN or (given.exists() and not given.is_file()):
        # The file is read twice, to validate and to copy it. A pipe would be empty the second time.
        fix = "save the cloud-config in a file with mode 0600, and name that"
        raise ConfigError("MESH-1025", f"{given} is not a regular file", fix=fix)
    path = (KAIROS_DIR if KAIROS_MARK.exists() else MESHD_CONFIG_DIR) / "meshd.yaml"
    settings = settings_if_installed(given, path, environment, formed=formed)
    refuse_other_network(path, settings.network.network_id)
    return settings, tuple(_config_steps(given, path))


def _config_steps(given: Path, path: Path) -> Iterator[SetupStep]:
    from meshd.config.sources import kairos_agent
    from meshd.config.sources.files import KAIROS_DIR

    content = given.read_bytes()
    is_new = not path.exists() or path.read_bytes() != content
    if is_new:
        text = f"replace {path}, which differs from {given}" if path.exists() else f"write {path}"
        yield SetupStep(text, partial(_write_file, path, content, 0o600), is_config=True)
    is_agents = path.parent == KAIROS_DIR and KAIROS_AGENT.exists()
    if is_agents and (is_new or not kairos_agent.STORED_CONFIG.exists()):
        yield SetupStep(
            "restart kairos-agent, which passes the file to meshd", init_system.restart_agent
        )


def _unit_steps() -> Iterator[SetupStep]:
    """Yield the steps that install meshd's systemd units, if no package has installed them."""
    if init_system.is_installed():
        return
    if not init_system.has_systemd() or not _OWN_UNITS.is_dir():
        raise NotPermitted("MESH-7061", "meshd is not installed as a service")

    for file in sorted(filter(Path.is_file, _OWN_UNITS.rglob("*.*"))):
        text = file.read_text(encoding="utf-8").replace(str(PACKAGED), shlex.join(meshd_command()))
        target, content = UNITS / file.relative_to(_OWN_UNITS), (UNIT_HEADER + text).encode()
        yield SetupStep(f"write {target}", partial(_write_file, target, content, 0o644))


def _write_file(path: Path, content: bytes, mode: int) -> None:
    from meshd.host.files import make_directory, write_atomic

    make_directory(path.parent)
    write_atomic(path, content, mode=mode)
