"""Follow an upgrade or a series of reboots on the terminal. Ctrl-C ends only the display."""

from __future__ import annotations

import time
from collections.abc import Iterator

import click

from meshd.cli.client import Client, Json
from meshd.cli.output import cell, hint
from meshd.errors import DaemonUnreachable, MeshdError

POLL_S = 1.0
UNAVAILABLE_S = 300.0
"""Time for which this server's meshd or k3s may be away, as during its own turn."""

STOPPED_S = 25.0
"""Time for which a stop must last: the leader sees a new request only at its next poll."""

detach_option = click.option(
    "--detach", is_flag=True, help="Return without following the progress."
)


def follow(client: Client, path: str) -> Iterator[Json]:
    """Yield the state at `path` every second, and print each new line of its progress.

    Raises:
        MeshdError: the maintenance has stopped, or the daemon stays unavailable.
    """
    from meshd.node.membership.maintenance import known_code

    printed, changed_at = "", time.monotonic()
    for state in poll(client, path):
        yield state
        progress, now = state["progress"], time.monotonic()
        line = _describe(progress) if progress else ""
        if line != printed:
            printed, changed_at = line, now
            if line and progress["state"] != "stopped":
                hint(line)
        elif line and progress["state"] == "stopped" and now - changed_at >= STOPPED_S:
            raise MeshdError(known_code(progress["code"]), f"stopped: {cell(progress['message'])}")


def poll(client: Client, path: str) -> Iterator[Json]:
    """Yield the state at `path` every second, skipping short outages."""
    seen_at = time.monotonic()
    while True:
        try:
            state, seen_at = client.get(path), time.monotonic()
        except MeshdError as error:
            passes = isinstance(error, DaemonUnreachable) or error.code == "MESH-4044"
            if not passes or time.monotonic() - seen_at > UNAVAILABLE_S:
                raise
        else:
            yield state
        time.sleep(POLL_S)


def _describe(progress: Json) -> str:
    count = f"{progress['version']}, {progress['done']} of {progress['total']} done: "
    return f"  {count * bool(progress['version'])}{cell(progress['message'])}"
