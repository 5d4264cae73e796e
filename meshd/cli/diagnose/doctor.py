"""`meshd doctor`: run the health checks of this machine, and name the problem to fix first."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from dataclasses import asdict
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING

import click

from meshd.cli import init_system
from meshd.cli.client import Client, is_cluster_machine
from meshd.cli.options import state_dir_option
from meshd.cli.output import (
    cell,
    config_option,
    label,
    output_option,
    paint,
    print_object,
    run_dir_option,
    wants_colour,
)
from meshd.errors import DaemonUnreachable, MeshdError
from meshd.health.doctor_rows import CheckResult, diagnosis

if TYPE_CHECKING:
    from meshd.health.doctor import DaemonResponse
_COLOURS = {"OK": "green", "WARN": "yellow", "FAIL": "red"}


@click.command()
@config_option
@output_option("table", "json", "yaml")
@state_dir_option
@run_dir_option
def doctor(config: tuple[Path, ...], output: str, state_dir: Path, run_dir: Path) -> int:
    """Check this machine, and say what to fix first.

    It works without the daemon, and changes nothing. Checks are listed in dependency order, so the
    first failure is the root cause. Exits 1 if a check fails.
    """
    findings = run_checks(config, state_dir, run_dir)
    first = diagnosis(findings)
    if output != "table":
        print_object(diagnosis_json(findings), output)
    else:
        click.echo(format_results(findings, coloured=wants_colour(sys.stdout)))
    return 1 if first is not None and first.status == "FAIL" else 0


def run_checks(config: Sequence[Path], state_dir: Path, run_dir: Path) -> tuple[CheckResult, ...]:
    """Run all checks and return their results in dependency order."""
    import trio

    from meshd.health.doctor import InspectedMachine, examine_machine
    from meshd.k3s.datadir.paths import K3sPaths

    machine = InspectedMachine(
        config=config, environment=service_environment(), state_dir=state_dir, paths=K3sPaths()
    )
    return trio.run(examine_machine, machine, _query_daemon(state_dir, run_dir)) + _check_expiry()


def _check_expiry() -> tuple[CheckResult, ...]:
    """Return a warning for each of the user's kubeconfig credentials at or near expiry."""
    from meshd.cli.access.kubeconfig import expiring_users
    from roles import Finding

    today = datetime.now(UTC).date()
    ends = {True: "expired", False: "expires"}
    return tuple(
        CheckResult.of(
            Finding(
                code="MESH-7056",
                severity="warning",
                text=f"the kubeconfig certificate for {name} {ends[day < today]} on {day}: {file}",
                fix=f"on a server, run `meshd kubeconfig --merge {file}`",
            )
        )
        for file, name, day in expiring_users(os.environ, today)
    )


def service_environment() -> dict[str, str]:
    """Return the environment of the daemon's service, or this process' if none is installed."""
    from meshd.k3s.launch.environment import SEARCH_PATH

    if init_system.is_installed():
        return {"PATH": SEARCH_PATH} | init_system.environment()
    return dict(os.environ)


def diagnosis_json(findings: Sequence[CheckResult]) -> dict[str, object]:
    """Return the check results as the public `Diagnosis` JSON object."""
    first = diagnosis(findings)
    return {
        "api_version": "meshd/v1",
        "kind": "Diagnosis",
        "first": None if first is None else first.check,
        "checks": [asdict(one) for one in findings],
    }


def format_results(findings: Sequence[CheckResult], *, coloured: bool = False) -> str:
    """Format the check results as lines, followed by the check to fix first."""
    width = max(len(label(one.check)) for one in findings)
    lines = []
    for one in findings:
        status = paint(f"{one.status:<4}", _COLOURS.get(one.status), coloured=coloured)
        code = f" [{one.code}]" if one.code else ""
        lines.append(f"{status}  {label(one.check):<{width}}  {cell(one.seen)}{code}")
        lines += [f"{'':<{width + 6}}  observed: {cell(line)}" for line in one.observed]
        if one.fix is not None:
            lines.append(f"{'':<{width + 6}}  fix: {cell(one.fix)}")
    first = diagnosis(findings)
    if first is None:
        return "\n".join([*lines, "", "no problems found; `meshd status` shows the cluster"])
    return "\n".join([*lines, "", f"fix this first: {label(first.check)}"])


def _query_daemon(state_dir: Path, run_dir: Path) -> DaemonResponse:
    """Fetch the daemon's status within one check's timeout, or its last logged error if down."""
    from msgspec.structs import replace

    from meshd.health.doctor import DaemonResponse
    from meshd.health.registry import TIMEOUT_S

    try:
        return DaemonResponse(status=Client(run_dir, timeout_s=TIMEOUT_S).get("/v1/status"))
    except DaemonUnreachable as error:
        is_busy = isinstance(error.__context__, TimeoutError)
        fix = error.fix
        if init_system.is_installed() and is_cluster_machine(run_dir) and not is_busy:
            fix = "start it with `meshd up`; `meshd logs` shows its log"
        unreachable = DaemonUnreachable(error.code, error.what, fix=fix).finding
        if not (is_busy or os.access(state_dir / "identity.key", os.F_OK)):
            # The machine has never been part of a cluster.
            unreachable = replace(unreachable, severity="warning")
        ended = None if is_busy else init_system.last_error(TIMEOUT_S)
        found = (unreachable,) if ended is None else (unreachable, ended.finding)
        return DaemonResponse(found=found, runs=is_busy)
    except MeshdError as error:
        return DaemonResponse(found=(replace(error.finding, severity="warning"),))
