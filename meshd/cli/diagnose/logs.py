"""`meshd logs`: show the log of the daemon or of k3s."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import click

from meshd.cli import init_system
from meshd.cli.client import require_cluster_machine
from meshd.cli.options import require_readable, state_dir_option
from meshd.cli.output import run_dir_option
from meshd.errors import MeshdError


@click.command()
@click.option("--k3s", is_flag=True, help="Show the log of k3s instead.")
@click.option("-f", "--follow", is_flag=True, help="Stream new lines.")
@click.option(
    "-n", "--tail", "lines", type=click.IntRange(0), default=200, metavar="N",
    show_default=True, help="Begin with the last N lines.",
)  # fmt: skip
@state_dir_option
@run_dir_option
def logs(lines: int, state_dir: Path, run_dir: Path, *, k3s: bool, follow: bool) -> int:
    """Show the log of meshd on this machine, even if the daemon is down."""
    require_cluster_machine(run_dir)
    require_readable(state_dir)
    file = state_dir / "k3s" / "k3s.log" if k3s else init_system.log_file()
    if file is None:
        init_system.require_installed()
        command = ["journalctl", "--no-pager", "--unit=meshd.service", f"--lines={lines}"]
        command += ["--follow"] * follow
    elif os.access(file, os.R_OK):
        command = ["tail", "-n", str(lines), *["-F"] * follow, "--", str(file)]
    else:
        raise MeshdError("MESH-7020", f"there is no log at {file}")
    return int(subprocess.run(command, check=False).returncode != 0)
