"""Output formatting for commands: tables, JSON, YAML, and colour on terminals.

Names and messages come from other machines, so control characters in them are never printed.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO, TextIO, TypeVar

import click

from meshd.errors import MeshdError, error_text, printable

if TYPE_CHECKING:
    from meshd.status.responses import Fetch

F = TypeVar("F", bound=Callable[..., object])

T = TypeVar("T")

_ERASE_LINE = "\r\x1b[K"
_COLOURS = {"red": 31, "green": 32, "yellow": 33, "bold": 1}
_LABELS: dict[str | None, str] = {
    "control-plane": "server",
    "wish": "requested role",
    "care": "controller",
    "patience": "timeouts",
    "seats": "servers",
    "no seat": "ineligible",
    "no voter": "non-voter",
    "network": "cluster id",
    "facts": "details",
    "unreached": "unreachable",
    "other way": "other path",
    "answer": "probe",
    "virtual address": "VIP",
}
_STATE_COLOURS = {
    **dict.fromkeys(("failed", "unreachable", "halted", "error"), "red"),
    **dict.fromkeys(("suspect", "waiting", "starting", "unready", "joining", "warning"), "yellow"),
    **dict.fromkeys(("alive", "ready", "steady", "formed"), "green"),
}


run_dir_option = click.option(
    "--run-dir",
    metavar="DIR",
    type=click.Path(path_type=Path, readable=False),
    default=Path("/run/meshd"),
    show_default=True,
    envvar="MESHD_RUN_DIR",
    help="Directory of the daemon's sockets.",
)
config_option = click.option(
    "--config",
    metavar="PATH",
    multiple=True,
    type=click.Path(path_type=Path, readable=False),
    help="Cloud-config file or directory; may be repeated. Replaces the default directories.",
)


def output_option(*kinds: str) -> Callable[[F], F]:
    """Add the `-o` option to a command. The first format is the default."""
    return click.option(
        "-o",
        "--output",
        type=click.Choice(kinds),
        default=kinds[0],
        show_default=True,
        help="Output format.",
    )


def read_input(file: str, what: str) -> str:
    """Return the text of a file, or of stdin for `-`. On a terminal, prompt for `what`.

    Raises:
        OSError: the input cannot be read, or is larger than 1 MB.
        UnicodeDecodeError: the input is not text.
    """
    from meshd.config.sources.files import read_small_text

    if file == "-" and sys.stdin is not None and sys.stdin.isatty():
        print(f"paste {what} here, then Enter and Ctrl-D", file=sys.stderr)
    return read_small_text(Path(file))


@contextmanager
def output_file(target: Path) -> Iterator[BinaryIO]:
    """Yield a new private file, or stdout for `-`. Once it is complete, print its name."""
    from meshd.host.files import atomic_writer

    is_stdout = target == Path("-")
    if sys.stdout.isatty() if is_stdout else target.exists():
        what = "stdout is a terminal" if is_stdout else f"{target} exists already"
        raise MeshdError("MESH-7050", what, fix="name another file")
    try:
        with (
            nullcontext(sys.stdout.buffer)
            if is_stdout
            else atomic_writer(target, 0o600, None) as out
        ):
            yield out
            out.flush()
    except OSError as error:
        raise MeshdError("MESH-7050", f"{target} cannot be written: {error_text(error)}") from error
    if not is_stdout:
        click.echo(target)


def hint(text: str) -> None:
    """Print a line for the user on stderr, so that stdout stays usable by scripts."""
    if ProgressBar.is_drawn:
        ProgressBar.is_drawn = False
        sys.stderr.write(_ERASE_LINE)
    click.echo(printable(text), err=True)


class ProgressBar:
    """The progress of a download on stderr: a bar on a terminal, otherwise a line per quarter."""

    is_drawn = False  # The terminal's last line is a bar, which the next hint replaces.

    def __init__(self) -> None:
        self._shown: object = None

    def show(self, what: str, done_bytes: int, total_bytes: int) -> None:
        """Show how much has arrived. The total is 0 if it is unknown."""
        share = min(done_bytes / total_bytes, 1) if total_bytes else 0
        size = f"{done_bytes / 1e6:.0f}" + f" of {total_bytes / 1e6:.0f}" * bool(total_bytes)
        text, redraws = f"{size} MB: {cell(what)}", wants_colour(sys.stderr)
        before, self._shown = self._shown, text if redraws else (what, int(share * 4))
        if before != self._shown and redraws:
            line = f"  {'█' * int(share * 16):░<16} {text}"[:79]
            print(f"{_ERASE_LINE}{line}", end="", file=sys.stderr, flush=True)
            ProgressBar.is_drawn = True
        elif before != self._shown:
            hint(f"  {text}")

    def show_fetch(self, fetch: Fetch, machine: str = "") -> None:
        """Show a daemon's download of k3s, once it has begun."""
        if fetch["received_bytes"]:
            what = f"k3s {fetch['version']} from {fetch['sender']}" + f" to {machine}" * bool(
                machine
            )
            self.show(what, fetch["received_bytes"], fetch["total_bytes"])


def print_qr_code(text: str) -> None:
    """Draw `text` as a QR code on stderr."""
    import segno

    code = segno.make(text, error="m", boost_error=False, micro=False)
    code.terminal(out=sys.stderr, compact=True)


def print_response(content: T, output: str, as_text: Callable[[T], str]) -> None:
    """Print an API response as text, JSON or YAML, depending on `output`."""
    if output in {"table", "wide", "text"}:
        click.echo(as_text(content))
    else:
        print_object(content, output)


def print_object(content: object, output: str) -> None:
    """Print an object as JSON or YAML, escaped to ASCII if it has unprintable characters."""
    if output == "yaml":
        import yaml

        text = yaml.safe_dump(content, sort_keys=False, allow_unicode=True)
        if not _is_printable(text):
            text = yaml.safe_dump(content, sort_keys=False)
    else:
        text = json.dumps(content, indent=2, ensure_ascii=False) + "\n"
        if not _is_printable(text):
            text = json.dumps(content, indent=2) + "\n"
    click.echo(text, nl=False)


def _is_printable(lines: str) -> bool:
    return lines.replace("\n", "").isprintable()


def table(head: Sequence[str], rows: Sequence[Sequence[object]]) -> str:
    """Format an aligned table. None and empty cells become `-`, and state names are coloured."""
    cells = [[cell(value) for value in row] for row in rows]
    widths = [max(map(len, column)) for column in zip(head, *cells, strict=True)]
    coloured = wants_colour(sys.stdout)
    lines = ["  ".join(f"{name:<{width}}" for name, width in zip(head, widths, strict=True))]
    for row in cells:
        padded = (
            paint(f"{value:<{width}}", _STATE_COLOURS.get(value), coloured=coloured)
            for value, width in zip(row, widths, strict=True)
        )
        lines.append("  ".join(padded))
    return "\n".join(line.rstrip() for line in lines)


def cell(value: object) -> str:
    """Format a value for a terminal: `-` if it is empty, `?` for each unprintable character."""
    if value is None or value == "":
        return "-"
    return "".join(char if char.isprintable() else "?" for char in str(value))


def label(value: str | None) -> str:
    """Return the operator's word for a role, subject or check whose JSON value cannot change."""
    return cell(_LABELS.get(value, value))


def display_state(state: str | None) -> str:
    """Return the word for a machine's state. In JSON an unreachable machine is `failed`."""
    return "unreachable" if state == "failed" else cell(state)


def short_key(key: str) -> str:
    """Shorten the node ids in a ledger key to their last 8 characters, the distinctive part."""
    return "/".join(f"…{part[-8:]}" if len(part) > 40 else part for part in key.split("/"))


def state_colour(word: str) -> str | None:
    """Return the colour of a state name such as `steady` or `halted-lost-memory`."""
    return _STATE_COLOURS.get(word.partition("-")[0])


def paint(text: str, colour: str | None, *, coloured: bool) -> str:
    """Return `text` in an ANSI colour, or unchanged if colour is off."""
    if not coloured or colour is None:
        return text
    return f"\x1b[{_COLOURS[colour]}m{text}\x1b[0m"


def wants_colour(out: TextIO) -> bool:
    """Return whether to use colour: only on a terminal, and not with NO_COLOR (no-color.org)."""
    return out.isatty() and not os.environ.get("NO_COLOR") and os.environ.get("TERM") != "dumb"
