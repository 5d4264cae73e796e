"""Generate the man page and the shell completions from the command line's own help."""

from __future__ import annotations

import gzip
import inspect
from collections.abc import Iterator
from pathlib import Path

import click

from meshd import __version__
from meshd.cli import INTERNAL, meshd
from meshd.cli.help.examples import examples_of
from meshd.cli.setup.completion import completion_script

COMPLETIONS = {
    "bash-completion/completions/meshd": "bash",
    "fish/vendor_completions.d/meshd.fish": "fish",
    "zsh/site-functions/_meshd": "zsh",
    "zsh/vendor-completions/_meshd": "zsh",  # Debian's zsh reads only this one.
}


def install_help_files(share: Path) -> None:
    """Write the files below a directory that becomes /usr/share."""
    files = {name: f"{completion_script(shell)}\n".encode() for name, shell in COMPLETIONS.items()}
    files["man/man1/meshd.1.gz"] = gzip.compress(man_page().encode(), mtime=0)
    for name, content in files.items():
        (share / name).parent.mkdir(parents=True, exist_ok=True)
        (share / name).write_bytes(content)


def man_page() -> str:
    """Return meshd(1), with a section for every command."""
    lines = [f'.TH MESHD 1 "" "meshd {__version__}"', ".nh", ".ad l", ".SH NAME"]
    lines += [r"meshd \- turn identical machines into a highly available k3s cluster"]
    lines += [".SH SYNOPSIS", ".B meshd", "[OPTIONS] COMMAND [ARGS]...", ".SH DESCRIPTION"]
    context = click.Context(meshd, info_name="meshd")
    lines += [*_describe(context), ".SH COMMANDS", *_commands(context)]
    lines += [".SH SEE ALSO", "/usr/lib/meshd/docs/README.md"]
    return "\n".join(lines) + "\n"


def _commands(parent: click.Context) -> Iterator[str]:
    group = parent.command
    if not isinstance(group, click.Group):
        usage = " ".join((parent.command_path, *group.collect_usage_pieces(parent)))
        yield from (".SS", _escape(usage), *_describe(parent))
        return
    for name in group.list_commands(parent):
        command = group.get_command(parent, name)
        if command is not None and not command.hidden and name not in INTERNAL:
            yield from _commands(click.Context(command, parent, info_name=name))


def _describe(context: click.Context) -> Iterator[str]:
    for paragraph in inspect.cleandoc(context.command.help or "").split("\n\n"):
        lines = [*map(_escape, paragraph.removeprefix("\b\n").splitlines())]
        yield from (".PP", ".nf", *lines, ".fi") if paragraph.startswith("\b") else (".PP", *lines)
    for option in context.command.params:
        if record := option.get_help_record(context):
            yield from (".TP", rf"\fB{_escape(record[0])}\fR", _escape(record[1]))
    yield from (".PP", "Examples:", ".RS", ".nf")
    yield from (*map(_escape, examples_of(context.command_path)), ".fi", ".RE")


def _escape(text: str) -> str:
    """Return a line in which roff finds no request or escape, and which can be copied."""
    special = {"\\": r"\e", "-": r"\-", "'": r"\(aq", "`": r"\(ga", "~": r"\(ti", "…": "..."}
    return r"\&" + text.translate(str.maketrans(special))
