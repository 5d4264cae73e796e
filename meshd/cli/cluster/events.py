"""`meshd events`: print or follow the daemon's event history."""

from __future__ import annotations

import json
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, cast

import click

from meshd.cli.client import Client
from meshd.cli.options import duration
from meshd.cli.output import cell, output_option, print_object, run_dir_option
from meshd.errors import DaemonUnreachable

if TYPE_CHECKING:
    from meshd.status.responses import Event


KIND_WIDTH = 16
"""Width of the event kind column. It fits all but the rarest kinds, such as `machine_replaced`."""


@click.command()
@click.option("-f", "--follow", is_flag=True, help="Stream new events.")
@click.option(
    "--since",
    "since_s",
    type=duration,
    metavar="10m",
    help="Show only events newer than this, such as 90s, 10m or 1h30m.",
)
@output_option("table", "json", "yaml")
@run_dir_option
def events(since_s: float | None, output: str, run_dir: Path, *, follow: bool) -> None:
    """Show this machine's event history. With -f -o json, print JSON lines.

    The daemon keeps the last 10 000 events across restarts, and this shows the newest 1000.
    """
    client = Client(run_dir)
    content = client.get("/v1/events")
    found: list[Event] = content["events"]
    last = found[-1]["number"] if found else 0
    if since_s is not None:
        earliest_ms = (datetime.now(tz=UTC).timestamp() - since_s) * 1000
        found = [event for event in found if event["wall_ms"] >= earliest_ms]
    if output != "table" and not follow:
        print_object({**content, "events": found}, output)
        return
    for event in found:
        _print_event(event, output)
    if not follow:
        return
    for new in client.follow("/v1/events", after=str(last)):
        _print_event(cast("Event", new), output)
    raise DaemonUnreachable("MESH-7019", "the event stream ended, because the daemon stopped")


def _print_event(event: Event, output: str) -> None:
    if output == "yaml":
        click.echo("---")
        print_object(event, output)
    else:
        click.echo(_line(event, output))


def _line(event: Event, output: str) -> str:
    """Format an event as one line of text or JSON."""
    if output == "json":
        return json.dumps(event, ensure_ascii=False)
    when = datetime.fromtimestamp(event["wall_ms"] / 1000, tz=UTC).astimezone()
    return f"{when:%Y-%m-%d %H:%M:%S}  {cell(event['kind']):<{KIND_WIDTH}}  {cell(event['text'])}"
