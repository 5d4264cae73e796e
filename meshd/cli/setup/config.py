"""`meshd config`: validate, show and generate cloud-config files, and print their schema."""

from __future__ import annotations

import json
import os
import shlex
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import click

from meshd.cli.cluster.releases import channel_resolver, channels_option, exact_release
from meshd.cli.output import config_option, hint, output_option, print_object
from meshd.cli.setup.token import nodes_option, read_token, seed_option
from meshd.errors import ConfigError, MeshdError, printable, remedy

if TYPE_CHECKING:
    from meshd.config import Flaw
    from meshd.config.load import Configuration


@click.group()
def config() -> None:
    """Create, validate and show the configuration."""


@config.command(short_help="Show every error in the files.")
@click.argument("files", nargs=-1, type=click.Path(path_type=Path), metavar="[FILE…]")
@click.option(
    "-o", "--output", "--format", "form", type=click.Choice(["text", "json", "yaml", "github"]),
    default="text", show_default=True,
    help="text: FILE:LINE:COL: message. github: workflow annotations.",
)  # fmt: skip
def validate(files: tuple[Path, ...], form: str) -> int:
    """Show every error in FILE… as FILE:LINE:COL: message; exit 6 if there are any.

    Files, directories and `-` (stdin) are merged in the given order. Without FILE it uses all of
    the daemon's sources on this machine, including the kernel command line and the environment.
    """
    from meshd.config.load import MISSING_CODE, STRICT_CODES, read_configuration
    from meshd.config.settings import quorum_warnings
    from meshd.config.sources.files import no_files_message

    found = read_configuration(files or None, os.environ, files_only=bool(files))
    # With explicit files, the token may be in another file or in MESHD_TOKEN_FILE.
    lenient = {MISSING_CODE} if files else set()
    errors = [item for item in found.errors if item.code not in lenient]
    errors += [item for item in found.findings if item.code in STRICT_CODES]
    warnings = [item for item in found.errors if item.code in lenient]
    warnings += [item for item in found.findings if item.code not in STRICT_CODES]
    # The daemon sees the other nodes, so it gives this warning only if votes are really missing.
    warnings += quorum_warnings(found.settings, found.checked) if found.settings else ()
    if form in ("json", "yaml"):
        report = {
            "api_version": "meshd/v1",
            "kind": "ConfigValidation",
            "valid": not errors,
            "sources": list(found.sources.names),
            "errors": [_problem_json(item) for item in errors],
            "warnings": [_problem_json(item) for item in warnings],
        }
        print_object(report, form)
    elif form == "github":
        for word, items in (("error", errors), ("warning", warnings)):
            for item in items:
                click.echo(_workflow_command(word, item))
    else:
        for item in errors:
            click.echo(_format_problem(item))
        for item in warnings:
            click.echo(f"warning: {_format_problem(item)}", err=True)
    if not found.sources.names and not found.sources.errors:
        hint(no_files_message(files))
    elif not errors:
        count = "1 warning" if len(warnings) == 1 else f"{len(warnings)} warnings"
        verdict = f"no errors, {count}" if warnings else "valid"
        hint(f"{', '.join(found.sources.names)}: {verdict}")
    return ConfigError.exit_code if errors else 0


def _format_problem(item: Flaw) -> str:
    return f"{item.located} [{item.code}]; {printable(remedy(item))}"


def _problem_json(item: Flaw) -> dict[str, object]:
    origin = item.origin
    in_file = origin if origin is not None and origin.path is not None else None
    return {
        "code": item.code,
        "origin": None if origin is None else origin.place,
        "file": str(in_file.path) if in_file else None,
        "line": in_file.line if in_file else None,
        "column": in_file.column if in_file else None,
        "message": item.text,
        "fix": remedy(item),
    }


def _workflow_command(word: str, item: Flaw) -> str:
    """Format a problem as a GitHub Actions annotation (docs.github.com, workflow commands)."""
    location = ""
    if item.origin is not None and item.origin.path is not None:
        file = _escaped(str(item.origin.path)).replace(":", "%3A").replace(",", "%2C")
        location = f"file={file},line={item.origin.line},col={item.origin.column},"
    return f"::{word} {location}title={item.code}::{_escaped(f'{item.text}; {remedy(item)}')}"


def _escaped(text: str) -> str:
    return printable(text.replace("%", "%25").replace("\r", "%0D").replace("\n", "%0A"))


@config.command(short_help="Show the merged configuration, without secrets.")
@click.argument("files", nargs=-1, type=click.Path(path_type=Path), metavar="[FILE…]")
@config_option
@click.option("--origin", is_flag=True, help="Show the source of every value, including defaults.")
@output_option("yaml", "json")
def show(files: tuple[Path, ...], config: tuple[Path, ...], output: str, *, origin: bool) -> int:
    """Show the merged configuration of FILE…: meshd's sections only, without secrets.

    Files, directories and `-` (stdin) are merged in the given order. Without FILE it uses all of
    the daemon's sources on this machine, including the kernel command line and the environment.
    """
    from meshd.config.load import read_configuration
    from meshd.config.redact import interpreted_values, redacted
    from meshd.config.sources.files import no_files_message

    found = read_configuration((*config, *files) or None, os.environ, files_only=bool(files))
    unread = () if found.sources.errors else (no_files_message((*config, *files)),)
    for name in found.sources.names or unread:
        click.echo(printable(f"# {name}"), err=output == "json")
    if origin and output == "json":
        print_object(
            {
                key: {"value": json.loads(value), "origin": str(place)}
                for key, value, place in _values(found)
            },
            output,
        )
    elif origin:
        click.echo("\n".join(lines_with_origin(found)))
    elif (content := redacted(found.sources.content)).entries or output == "json":
        print_object(interpreted_values(content), output)
    for item in found.errors:
        click.echo(_format_problem(item), err=True)
    return ConfigError.exit_code if found.errors else 0


def lines_with_origin(found: Configuration) -> Iterator[str]:
    """Yield a line for each setting, with secrets redacted and with the setting's source."""
    for path, value, origin in _values(found):
        yield printable(f"{path}: {value}  # {origin}")


def _values(found: Configuration) -> tuple[tuple[str, str, object], ...]:
    from meshd.config.redact import default_values, flatten, redacted

    return (*flatten(redacted(found.sources.content)), *default_values(found.checked))


@config.command("user-data", short_help="Print FILE as user data for cloud-init.")
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False))
def user_data(file: Path) -> None:
    """Print user data that writes FILE on a machine, and that passes cloud-init's schema check.

    Append your own keys, such as `users` or `packages`. The output contains the token.
    """
    from meshd.config.shared_file import SharedFile
    from meshd.config.template import render_user_data

    click.echo(render_user_data(SharedFile.read(file).text), nl=False)


@config.command(short_help="Print the JSON Schema of the files.")
@output_option("json", "yaml")
def schema(output: str) -> None:
    """Print the JSON Schema of the files, for editors and other checkers."""
    from meshd.config.schema.json_schema import json_schema

    print_object(json_schema(), output)


@config.command()
@click.argument("file", type=click.Path(path_type=Path), metavar="FILE|-")
@click.option(
    "--token-file", metavar="FILE|-",
    help="Read the token from this file.  [default: a new one]",
)  # fmt: skip
@click.option("--control-plane", type=int,
    help="Number of servers. Kairos' master_nodes omits the first, so it is 1 less.  [default: 3]",
)  # fmt: skip
@nodes_option
@click.option(
    "--vip",
    metavar="ADDRESS",
    help="Virtual IP (VIP) for the API: a free address. Sets kubevip.eip.",
)
@click.option("--name", help="The cluster's display name, such as 'Plant 2, Leeds'.")
@click.option(
    "--overlay", is_flag=True,
    help="Let k3s reach machines behind NAT or at other sites. They need a --seed.",
)  # fmt: skip
@seed_option
@click.option("--k3s", metavar="VERSION",
    help="The k3s that machines fetch; `none` if you install it yourself.  [default: stable]",
)  # fmt: skip
@click.option("--offline", is_flag=True,
    help="Machines take k3s only from bundles signed with ./admin.key, which is made if missing.",
)  # fmt: skip
@channels_option
def init(
    file: Path,
    token_file: str | None,
    control_plane: int | None,
    nodes: int | None,
    vip: str | None,
    *,
    name: str | None,
    seeds: tuple[str, ...],
    overlay: bool,
    k3s: str | None,
    offline: bool,
    channels: str,
) -> None:
    """Write a ready-to-use cloud-config to FILE, or to stdout.

    FILE contains a token, so it gets mode 0600. An existing file is never overwritten.
    """
    from meshd.config.template import CONTROL_PLANE_DEFAULT, render_config, write_new_config
    from roles import Bounds

    given = None if token_file is None else read_token(token_file)
    render = partial(
        render_config, token=given, control_plane=control_plane, nodes_max=nodes, vip=vip,
        random_bytes=os.urandom, overlay=overlay, seeds=seeds, name=name,
    )  # fmt: skip
    text = render()  # Invalid options are refused before a request is sent or a key is made.
    if not file.exists():
        version = first_k3s(k3s or ("none" if offline else None), channels)
        text = render(k3s_version=version, signer=_own_signer() if offline else None)
    if file == Path("-"):
        click.echo(text, nl=False)
        return
    beside = write_new_config(text, file)
    room = ""
    if given is None and nodes is None:
        most = Bounds.bounded(control_plane=control_plane or CONTROL_PLANE_DEFAULT).nodes_max
        room = f"Start with at most {most} machines (--nodes). Later, any number can join.\n"
    click.echo(
        f"{file} contains the token: keep it secret ({beside} is a schema for editors).\n{room}"
        f"Copy it to every machine, and run `meshd up --config {shlex.quote(file.name)}` there.\n"
        f"next: meshd config validate {shlex.quote(str(file))}",
        err=True,
    )


def first_k3s(given: str | None, channels: str) -> str | None:
    """Return the release for `k3s_version`. The default is left out if its channel fails."""
    try:
        return (
            None
            if given == "none"
            else exact_release(given or "stable", channel_resolver(channels))
        )
    except MeshdError as error:
        if given is not None:
            raise
        hint(f"warning: the file names no k3s to fetch, so install one yourself. {error.what}")
        return None


def _own_signer() -> str:
    from meshd.cli.access.admin_key import create_key
    from meshd.cli.access.kubeconfig import private_keys
    from meshd.domain.crypto.signers import signer_of

    key = Path("admin.key")
    if not key.exists():
        create_key(key)
    hint(f"{key} signs your bundles: back it up, and never copy it to a machine or a stick.")
    return signer_of(private_keys(str(key))[0])
