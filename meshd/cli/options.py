"""Options shared by several commands: directories, durations, node names and `--yes`.

Destructive commands ask for confirmation on a terminal, but never in a script.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path

import click

from meshd.cli.client import Client
from meshd.domain.times import parse_duration
from meshd.errors import MeshdError, NotPermitted

KAIROS_MARK = Path("/etc/kairos-release")
"""Exists on Kairos, which keeps /usr/local across reboots and upgrades, but not /var."""


def state_dir_default() -> Path:
    """Return the default state directory, which must survive a reboot on this kind of host."""
    return Path("/usr/local/.meshd" if KAIROS_MARK.exists() else "/var/lib/meshd")


def require_readable(state_dir: Path) -> None:
    """Require read access to the state directory, since a partial view would mislead the user.

    Raises:
        NotPermitted: only root can read it.
    """
    if state_dir.exists() and not os.access(state_dir, os.R_OK | os.X_OK):
        raise NotPermitted("MESH-7063", f"this user may not read {state_dir}")


state_dir_option = click.option(
    "--state-dir",
    metavar="DIR",
    type=click.Path(path_type=Path, readable=False),
    default=state_dir_default,
    envvar="MESHD_STATE_DIR",
    help="Directory for the identity and the database; it must survive a reboot.  "
    "[default: /var/lib/meshd; on Kairos /usr/local/.meshd]",
)


def duration(text: str) -> float:
    """Parse a duration option into seconds. A number without a unit means seconds."""
    seconds = parse_duration(f"{text}s" if text[-1:].isdecimal() else text)
    if seconds is None:
        raise click.BadParameter(f"{text!r} is not a duration; write 90s, 5m, 1h30m or 2d")
    return float(seconds)


COMPLETION_TIMEOUT_S = 0.2


def complete_nodes(ctx: click.Context, _param: click.Parameter, incomplete: str) -> list[str]:
    """Complete node names from the daemon's status; return none if the daemon does not respond."""
    run_dir = ctx.params.get("run_dir") or Path("/run/meshd")
    try:
        content = Client(run_dir, timeout_s=COMPLETION_TIMEOUT_S).status()
    except MeshdError:
        return []
    return sorted({one["name"] for one in content["nodes"] if one["name"].startswith(incomplete)})


yes_option = click.option("--yes", is_flag=True, help="Skip the confirmation prompt.")


def at_terminal() -> bool:
    """Return whether stdin and stderr are terminals, so that a user can answer a prompt."""
    return sys.stdin.isatty() and sys.stderr.isatty()


def confirm(what: str, *, yes: bool) -> None:
    """Ask for confirmation on a terminal, and exit with 1 if the user declines.

    Args:
        what: the consequences of the command, in whole sentences.
        yes: skip the prompt, because the user confirmed on the command line.
    """
    if yes or not at_terminal() or click.confirm(f"{what}\nContinue?", err=True):
        return
    click.echo("nothing was done", err=True)
    click.get_current_context().exit(1)


def confirm_conversion(*, yes: bool) -> None:
    """Ask before SQLite becomes etcd. A script must agree, too: it may not know the database."""
    what = "this copies the database from SQLite into etcd, which k3s cannot undo"
    if not (yes or at_terminal()):
        raise MeshdError("MESH-5044", what, fix="to go ahead, add --yes; nothing was changed")
    confirm(f"T{what[1:]}. The API is down meanwhile; pods keep running.", yes=yes)
