"""`meshd token`: create, inspect and rotate the token that admits machines to a network."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from datetime import date
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, cast

import click

from meshd.cli.client import Client
from meshd.cli.output import (
    config_option,
    hint,
    output_option,
    print_object,
    print_qr_code,
    read_input,
    run_dir_option,
)
from meshd.errors import ConfigError, MeshdError, UsageError

if TYPE_CHECKING:
    from meshd.config import Token
    from meshd.status.responses import Rotation


DEFAULT_EXPIRY = "7d"

nodes_option = click.option(
    "--nodes",
    type=int,
    metavar="N",
    help="Maximum number of voting machines until the cluster has formed. Do not count "
    "those with p2p.role: worker.  "
    "[default: 2 x servers - 1; required for 1 server]",
)
seed_option = click.option(
    "--seed",
    "seeds",
    multiple=True,
    metavar="MULTIADDR",
    help="An address that machines contact first to discover each other.",
)
_expires = click.option(
    "--expires",
    metavar="DAY",
    help="The last day on which a machine can join: friday, tomorrow, 7d, 2w or 2030-12-31.  "
    "[default: never]",
)
_qr = click.option("--qr", is_flag=True, help="Also show it as a QR code, on stderr.")


@click.group()
def token() -> None:
    """Create, inspect and rotate tokens."""


@token.command()
@click.option("--control-plane", type=int, default=3, show_default=True, help="Number of servers.")
@nodes_option
@seed_option
@_expires
@_qr
def new(
    control_plane: int, nodes: int | None, seeds: tuple[str, ...], expires: str | None, *, qr: bool
) -> None:
    """Print a token for a new cluster."""
    from meshd.config import encode_token, new_token

    last_day = _last_day(expires)
    try:
        made = new_token(
            control_plane=control_plane,
            nodes_max=nodes,
            seeds=seeds,
            random_bytes=os.urandom,
            expires=last_day,
        )
    except ConfigError as error:
        # The sizes came from the command line rather than a file, so this is a usage error.
        raise UsageError(error.code, error.what, cause=error.cause, fix=error.fix) from None
    _print_token(encode_token(made), qr=qr)
    assert made.bounds is not None
    hint(
        f"cluster {made.network.network_id}: up to {made.bounds.nodes_max} machines may vote, "
        f"{made.bounds.quorum} must be connected to bootstrap. Keep it secret: anybody with it can "
        f"take over the cluster. Put it under p2p.network_token on all machines.{_expiry(last_day)}"
    )


@token.command(short_help="Print a token for machines that join later.")
@config_option
@click.option(
    "--machines",
    type=int,
    metavar="N",
    help="Admit at most this many machines, and none after the last day. With this option, "
    f"--expires defaults to {DEFAULT_EXPIRY}.",
)
@_expires
@_qr
@run_dir_option
def join(
    config: tuple[Path, ...], machines: int | None, expires: str | None, run_dir: Path, *, qr: bool
) -> None:
    """Print a token for machines that join this cluster later, and never vote.

    If this machine's cluster has formed, the token is pinned to it, and can join no other.

    With --machines the cluster enforces the number and the expiry date. Those machines become
    full members, and may become servers. Run this on a server.
    """
    from meshd.config import encode_token
    from meshd.config.load import load_join_token

    if machines is not None:
        if config:
            raise click.UsageError(
                "--machines cannot be used with --config: the cluster creates the token"
            )
        _join_limited(run_dir, machines, expires or DEFAULT_EXPIRY, qr=qr)
        return
    last_day = _last_day(expires)
    cluster_of, replaced_by = partial(_cluster_of, run_dir), partial(_rotated_token, run_dir)
    made = load_join_token(
        config or None, os.environ, last_day, cluster_of=cluster_of, replaced_by=replaced_by
    )
    _print_token(encode_token(made), qr=qr)
    hint(
        f"cluster {made.network.network_id}: machines with this token join, and never vote."
        f"{_PINNED if made.network.cluster else _NOT_PINNED}{_expiry(last_day)}"
        f"{'' if last_day is None else _NOT_ENFORCED}"
    )


def _join_limited(run_dir: Path, machines: int, expires: str, *, qr: bool) -> None:

    made = Client(run_dir).post("/v1/token/join", {"machines": machines, "expires": expires})
    _print_token(made["token"], qr=qr)
    hint(f"The token is {made['limits']}. It works only for this cluster.")
    hint("Keep it secret until then. `meshd token rotate` revokes it earlier.")


@token.command(short_help="Print the cluster's current token.")
@_qr
@run_dir_option
def show(run_dir: Path, *, qr: bool) -> None:
    """Print the cluster's current token, which may be newer than the one in the cloud-config."""

    found = Client(run_dir, as_root=True).get("/v1/token")
    _print_token(found["token"], qr=qr)
    hint("Keep it secret: anybody with it can add machines to the cluster.")


@token.command(short_help="Rotate the token: the old one admits no new machine.")
@click.option("--dry-run", is_flag=True, help="Only show which machines would stay members.")
@click.option(
    "--keep",
    metavar="NODE",
    multiple=True,
    help="Keep this machine although it has no Node in Kubernetes, such as a relay.",
)
@_qr
@run_dir_option
def rotate(keep: tuple[str, ...], run_dir: Path, *, dry_run: bool, qr: bool) -> None:
    """Rotate a leaked token. Current members keep their token, and no action is needed on them.

    New machines need the new token, which this prints.
    """

    found = cast("Rotation", Client(run_dir).post("/v1/token", {"keep": keep, "dry_run": dry_run}))
    if not dry_run:
        _print_token(str(found["token"]), qr=qr)
    for line in _rotation_lines(found, dry_run=dry_run):
        hint(line)


def _rotation_lines(found: Rotation, *, dry_run: bool) -> Iterator[str]:
    """Yield the message lines that report a token rotation, or its dry run."""
    stay, away = found["stay"], found["away"]
    if dry_run:
        names = [f"{name} (unreachable)" if name in away else name for name in stay]
        yield f"Dry run. These machines would stay members: {', '.join(names)}."
    else:
        off = f" (unreachable: {', '.join(away)})" if away else ""
        yield f"The token was rotated. No action is needed on the machines: {len(stay)} stay{off}."
    if newest := found["newest"]:
        day = newest["since"][:10]
        yield f"Check that all of them are yours. The newest Node is {newest['name']}, from {day}."
    for name, why in found["left_out"].items():
        yield f"Excluded: {name} ({why}). If it is yours, give it the newest token."
    if not dry_run:
        yield "New machines need the new token: put it into their cloud-config or image."


def _rotated_token(run_dir: Path, network_id: str) -> Token | None:
    """Return the network's current token from the local daemon, if the token has been rotated."""
    from meshd.config import parse_token

    try:
        newest = parse_token(Client(run_dir, as_root=True).get("/v1/token")["token"])
    except MeshdError:
        return None
    is_ours = newest.network.network_id == network_id
    return newest if is_ours and newest.network.is_of_member else None


_NOT_ENFORCED = " A modified meshd can ignore that date; with --machines the cluster enforces it."
_PINNED = " It is pinned to this cluster: they can join no other."
_NOT_PINNED = " It is not pinned to a formed cluster: for that, create it on a member."


def _cluster_of(run_dir: Path, network_id: str) -> bytes:
    """Return the fingerprint of this machine's cluster in the given network, or empty bytes."""

    try:
        status = Client(run_dir).status()
    except MeshdError:
        return b""
    is_ours = status["network"]["id"] == network_id
    return bytes.fromhex(status["genesis"].get("root") or "") if is_ours else b""


@token.command()
@click.argument("file", required=False, metavar="[FILE|-]")
@output_option("table", "json", "yaml")
def inspect(file: str | None, output: str) -> None:
    """Show a token's fields, but not its secret. Without FILE: MESHD_TOKEN_FILE, else stdin."""
    from meshd.config import parse_token

    text = read_token(file or os.environ.get("MESHD_TOKEN_FILE", "-"))
    content = _public_fields(parse_token(text))
    if output != "table":
        print_object({"api_version": "meshd/v1", "kind": "Token", **content}, output)
        return
    for name, value in _rows(content):
        click.echo(f"{name:<15}{value}")


def _rows(content: Mapping[str, object]) -> Iterator[tuple[str, object]]:
    yield "cluster", content["network"]
    yield "format", content["format"]
    yield "its machines", _CAPABILITIES[str(content["capability"])]
    if content["bound"] == "open":
        yield "sizes", "none in this token: the cloud-config sets them"
    else:
        yield "servers", content["control_plane"]
        yield "may vote", f"{content['nodes_max']} machines at most"
        yield "must agree", f"{content['quorum']} machines"
    seeds = content["seeds"]
    yield "seeds", ", ".join(seeds) if isinstance(seeds, list) and seeds else "none"
    yield "expires", content["expires"] or "never"
    if content["machines"] is not None:
        yield "machines", f"{content['machines']} at most"
        yield "enforced", "yes: the cluster rejects machines beyond that date or number"
    elif content["expires"] is not None:
        yield "enforced", "no: each new machine checks the date itself"
    if content["cluster"]:
        yield "pinned to", f"cluster {str(content['cluster'])[:8]}"


_CAPABILITIES = {
    "vote": "vote, and become servers or workers",
    "join": "join later as workers, never vote",
    "relay": "only relay connections",
}


def _public_fields(read: Token) -> dict[str, object]:
    """Return the fields of a token that are not secret."""
    from meshd.config import last_day_of

    network, bounds = read.network, read.bounds
    last_day, limits = last_day_of(network), network.limits
    return {
        "network": network.network_id,
        "format": read.kind,
        "capability": network.capability,
        "key_epoch": network.epoch,
        "bound": "open" if bounds is None else bounds.bound,
        "control_plane": None if bounds is None else bounds.control_plane,
        "nodes_max": None if bounds is None else bounds.nodes_max,
        "quorum": None if bounds is None else bounds.quorum,
        "seeds": list(network.seeds),
        "expires": None if last_day is None else str(last_day),
        "cluster": network.cluster.hex() or None,
        "machines": None if limits is None else limits.machines,
    }


def _last_day(expires: str | None) -> date | None:
    from meshd.config import day_of, read_expiry
    from meshd.host.clock import read_moment

    return None if expires is None else read_expiry(expires, day_of(read_moment().wall_ms))


def _expiry(last_day: date | None) -> str:
    return "" if last_day is None else f" After {last_day} (UTC) no new machine can join with it."


def read_token(file: str) -> str:
    """Read a token from a token file, from stdin, or from a cloud-config's p2p.network_token.

    Raises:
        UsageError: the token itself was passed as the argument.
        ConfigError: the file cannot be read.
    """
    if file.lower().startswith("meshd1") or len(file) > 200:
        raise UsageError(
            "MESH-7017", "a token does not belong on the command line, where anybody can read it"
        )
    try:
        text = read_input(file, "the token")
    except (OSError, UnicodeDecodeError) as error:
        why = error.strerror if isinstance(error, OSError) else "not text"
        is_forbidden = isinstance(error, PermissionError)
        fix = "run it with sudo" if is_forbidden else "name a file that holds a token"
        raise ConfigError("MESH-1025", f"{file} cannot be read: {why}", fix=fix) from None
    if not text.strip():
        raise ConfigError(
            "MESH-1003",
            f"{'stdin' if file == '-' else file} is empty: there is no token in it",
            fix="name a file with a token, such as `meshd token inspect meshd.yaml`",
        )
    from meshd.config.load import token_text_in
    from meshd.config.parse.encoding import token_in_file

    found = token_in_file(text)
    if found and ":" not in found:  # A token never has a colon; a cloud-config always does.
        return found
    return token_text_in(text, Path("stdin" if file == "-" else file))


def _print_token(text: str, *, qr: bool) -> None:
    click.echo(text)
    if qr:
        print_qr_code(text.upper())  # Fits QR's alphanumeric mode; tokens are case-insensitive.
