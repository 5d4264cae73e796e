"""Runs commands beside meshd's service, without the restrictions that systemd puts on it.

Those of a user's cloud-config may do anything, and what containers leave mounted is the machine's,
not the service's. Where meshd is no such service they are its children, as any others.
"""

from __future__ import annotations

import os
import shlex
import subprocess
import tempfile
from collections.abc import Mapping
from typing import IO
from uuid import uuid4

import trio

SERVICE_MANAGER = "MESHD_SERVICE_MANAGER"
"""The variable by which a service tells its daemon what started it, `systemd` or `openrc`."""

_UNIT = "meshd-command-{}.service"
_BESIDE = (
    *("systemd-run", "--quiet", "--pipe", "--wait", "--collect"),
    *("--property=KillMode=process", "--property=TimeoutStopSec=1"),
)


def is_confined() -> bool:
    """Whether this daemon runs in a service with restrictions."""
    return os.environ.get(SERVICE_MANAGER) == "systemd"


def beside(*command: str) -> tuple[str, ...]:
    """Return the command line by which a command runs without them."""
    return (*_BESIDE, *command) if is_confined() else command


def new_name() -> str:
    """Return a name for a line of shell: an earlier one may have left something running."""
    return _UNIT.format(uuid4().hex[:8])


async def open_shell(
    line: str, environment: Mapping[str, str], output: IO[bytes], *, name: str
) -> trio.Process:
    """Begin a line of shell in `/`, without any input, as the first process of a group.

    Raises:
        OSError: it cannot be run.
    """
    if not is_confined():
        return await _open(("/bin/sh", "-c", line), subprocess.DEVNULL, environment, output)
    await _order("stop", _UNIT.format("*"))  # A line that a daemon before this one began.
    with tempfile.TemporaryFile() as script:
        # Variables may be secrets. Anybody can read command lines, and what systemd knows of units.
        known = [f"export {name}={shlex.quote(value)}\n" for name, value in environment.items()]
        script.write("".join(["exec </dev/null\n", *known, line, "\n"]).encode())
        script.seek(0)
        command = (*_BESIDE, f"--unit={name}", "env", "-i", "/bin/sh", "/dev/stdin")
        return await _open(command, script.fileno(), os.environ, output)


async def end_shell(name: str) -> None:
    """Kill a line that was begun beside this service, with all that it left running."""
    if is_confined():
        await _order("kill", "--signal=KILL", name)
        await _order("stop", name)


async def _order(*order: str) -> None:
    # It fails if there is none.
    await trio.run_process(["systemctl", *order], check=False, stderr=subprocess.DEVNULL)


async def _open(
    command: tuple[str, ...], given: int, environment: Mapping[str, str], output: IO[bytes]
) -> trio.Process:
    return await trio.lowlevel.open_process(
        command,
        stdin=given,
        stdout=output,
        stderr=subprocess.STDOUT,
        env=environment,
        cwd="/",
        start_new_session=True,
    )
