"""Turn click's usage errors into messages with a spelling suggestion and a working example."""

from __future__ import annotations

import re
from collections.abc import Sequence

import click

from meshd.cli.help.examples import first_example
from meshd.errors import MeshdError, NotPermitted, UsageError

_WORD = re.compile(r"'([^']*)'")

_DESTRUCTIVE = {
    *("down", "exclude", "forget", "kill", "remove", "reset", "set", "wipe"),
    *(
        "pause",
        "poweroff",
        "reboot",
        "restore",
        "upgrade",
        "--restore",
        "--all",
        "--allow-removed-apis",
    ),
    *("adopt", "deploy", "release", "--adopt"),
    *("--all-but", "--cluster-id", "--confirm-dead", "--dead", "--disks-kept", "--erase"),
    *("--force", "--from-snapshot", "--k3s", "--readdress", "--roll-back", "--yes"),
}
"""Destructive commands and options. They are never suggested, so a typo cannot lead to harm."""

_EQUIVALENTS = {
    ("start", "enable"): "run `meshd up` to start meshd now and at every boot",
    ("stop", "disable"): "run `meshd down` to stop meshd; k3s keeps running",
    ("restart", "reload"): "run `{restart}`; k3s keeps running",
    ("log",): "run `meshd logs` for the log, and `meshd events` for the history",
    ("get", "describe", "list", "ls"): "`meshd node list` lists the machines. For Kubernetes "
    "objects, run `meshd kubeconfig --merge`, and then use kubectl",
    (
        "apply",
        "create",
    ): "`meshd deploy HOST` applies meshd.yaml; kubectl applies Kubernetes objects",
    ("docs", "help", "man"): "see `meshd --help` and `meshd manual`",
    ("init", "install", "join"): "run `meshd deploy HOST`, or see `meshd manual install`",
    ("delete", "leave", "remove", "uninstall"): "see `meshd manual replace-a-machine`",
    ("update", "drain", "cordon"): "see `meshd manual upgrade`",
}
"""Subcommands that users know from other tools, with a hint on meshd's equivalent."""


def usage_error(
    error: click.UsageError, root: click.Command, name: str, argv: Sequence[str]
) -> MeshdError:
    """Convert click's usage error for `argv` into a `MeshdError`. `name` is the program's name.

    Invariant: a suggestion is never more destructive than the failed command, which did nothing.
    """
    path = error.ctx.command_path if error.ctx is not None else _path(root, name, argv)
    unknown = _valid_names(error)
    # click puts choices on separate lines, and has suggestions for only some words.
    message = " ".join((error.message if unknown else error.format_message()).split()).rstrip(".")
    if message.endswith("is not readable"):
        return NotPermitted("MESH-7063", f"permission denied: {message}")
    near = _suggestion(error, unknown)
    what = message[:1].lower() + message[1:] + near
    if path == name and (elsewhere := _equivalent(error)):
        return UsageError("MESH-7010", what.removesuffix(near), fix=elsewhere)
    example = None if unknown else first_example(path)
    sample = "" if example is None else f"for example, run `{example}`; "
    return UsageError("MESH-7010", what, fix=f"{sample}see `{path} --help`")


def _valid_names(error: click.UsageError) -> Sequence[str]:
    """Return the valid names if the error is about an unknown option or subcommand."""
    if error.ctx is None or not error.message.startswith("No such "):
        return ()
    command = error.ctx.command
    if isinstance(error, click.NoSuchOption):
        return [name for param in command.get_params(error.ctx) for name in param.opts]
    return command.list_commands(error.ctx) if isinstance(command, click.Group) else ()


def _suggestion(error: click.UsageError, unknown: Sequence[str]) -> str:
    """Return the suffix `; did you mean 'x'?`, or an empty string."""
    kind = error.param.type if isinstance(error, click.BadParameter) and error.param else None
    known = [str(one) for one in kind.choices] if isinstance(kind, click.Choice) else unknown
    wrong = _WORD.search(error.message)
    if wrong is None or not known:
        return ""
    from meshd.config.schema.values import did_you_mean  # A slow import, needed only for errors.

    near = did_you_mean(wrong[1], known)
    return "" if _DESTRUCTIVE & set(_WORD.findall(near)) else near


def _equivalent(error: click.UsageError) -> str | None:
    """Return a hint on meshd's equivalent of another tool's subcommand, such as `restart`."""
    wrong = _WORD.search(error.message)
    word = wrong[1] if wrong is not None else ""
    hint = next((hint for words, hint in _EQUIVALENTS.items() if word in words), None)
    if hint is None:
        return None
    from meshd.cli import init_system

    return hint.format(restart=init_system.restart_command())


def _path(root: click.Command, name: str, argv: Sequence[str]) -> str:
    """Return the subcommand path in `argv`, since click's errors do not always include it."""
    command, path = root, [name]
    for word in argv:
        below = None
        if isinstance(command, click.Group):
            below = command.get_command(click.Context(command), word)
        if below is None:
            break
        command = below
        path.append(word)
    return " ".join(path)
