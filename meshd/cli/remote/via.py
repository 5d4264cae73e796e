"""The option `--via`, which makes a command act on another machine. `forward` does the work."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial

import click
from click.core import ParameterSource

VARIABLE = "MESHD_VIA"

LOCAL = (
    *("admin-key", "bundle", "completion", "demo", "deploy", "fleet", "manual"),
    *("config init", "config schema", "config user-data", "token inspect", "token new"),
    *("daemon", "k3s-gate", "k3s-supervisor", "kairos-provider", "pre-shutdown"),
)
"""Commands that need no machine of the cluster, or that only its services run."""

_HELP = f"Run it on HOST, over SSH.  [default: ${VARIABLE}]"
_WORDS = "meshd.words"
_Parse = Callable[[click.Context, list[str]], list[str]]


def with_via(command: click.Command, path: str) -> click.Command:
    """Add `--via` to a command and its subcommands, unless they are local or have their own."""
    if path in LOCAL or any(param.name == "via" for param in command.params):
        return command
    if isinstance(command, click.Group):
        for name, below in command.commands.items():
            with_via(below, f"{path} {name}")
        return command
    command.params.append(click.Option(["--via"], metavar="USER@HOST", envvar=VARIABLE, help=_HELP))
    command.parse_args = partial(_keep_words, command.parse_args)  # type: ignore[method-assign]
    assert command.callback is not None
    command.callback = partial(_run_or_forward, command.callback)
    return command


def move_via_behind(words: list[str]) -> list[str]:
    """Rewrite `--via HOST COMMAND…`, as kubectl's users type it, to `COMMAND… --via HOST`."""
    count = 2 if words[:1] == ["--via"] else int(bool(words) and words[0].startswith("--via="))
    end = words.index("--") if "--" in words[count:] else len(words)
    return [*words[count:end], *words[:count], *words[end:]]


def is_from_variable(ctx: click.Context) -> bool:
    """Return whether `--via` has its value from the environment."""
    return ctx.get_parameter_source("via") is ParameterSource.ENVIRONMENT


def _keep_words(parse: _Parse, ctx: click.Context, args: list[str]) -> list[str]:
    ctx.meta[_WORDS] = [*args]
    return parse(ctx, args)


def _run_or_forward(run: Callable[..., object], /, via: str = "", **params: object) -> object:
    ctx = click.get_current_context()
    is_about_here = ctx.command.name == "version" or ctx.params.get("files")
    if not via or (is_about_here and is_from_variable(ctx)):
        return run(**params)
    if is_from_variable(ctx) and sys.stderr.isatty():  # The variable is easily forgotten.
        click.echo(f"on {via} (${VARIABLE}):", err=True)
    from meshd.cli.remote.forward import forward

    raise click.exceptions.Exit(forward(ctx, via, ctx.meta[_WORDS]))
