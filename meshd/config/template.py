"""Generate the ready-to-use cloud-config that `meshd config init` writes."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Sequence
from pathlib import Path

from msgspec import structs

from meshd.config.load import validate_sources
from meshd.config.parse.diagnostics import Misconfigured
from meshd.config.schema.json_schema import MODELINE, SCHEMA_FILE_NAME, json_schema
from meshd.config.sources.files import HEADERS, MESHD_CONFIG_DIR, read_text
from meshd.config.token import encode_token, new_token, parse_token
from meshd.errors import ConfigError, UsageError

CONTROL_PLANE_DEFAULT = 3


def render_config(
    *,
    token: str | None,
    control_plane: int | None,
    nodes_max: int | None,
    vip: str | None,
    random_bytes: Callable[[int], bytes],
    overlay: bool = False,
    seeds: Sequence[str] = (),
    name: str | None = None,
    report_to: str | None = None,
    k3s_version: str | None = None,
    signer: str | None = None,
    failover: bool = True,
) -> str:
    """Return the text of a new cloud-config.

    Args:
        token: the network token; None generates a new one.
        control_plane: the number of servers; None for the token's number, or three.
        nodes_max: the most machines that may vote; None for the token's number or the default.
        vip: the control plane's VIP, if any.
        random_bytes: the source of randomness for a new token.
        overlay: whether k3s uses meshd's overlay, which reaches machines behind a NAT.
        seeds: multiaddrs to dial first.
        name: the cluster's display name.
        report_to: the URL that `meshd fleet serve` prints.
        k3s_version: the k3s that machines fetch if they have none.
        signer: the public key that signs bundles.
        failover: False turns the failover of pods off.

    Raises:
        ConfigError: the token is invalid.
        UsageError: the token, the sizes and the VIP are inconsistent.
    """
    if token is None:
        size = CONTROL_PLANE_DEFAULT if control_plane is None else control_plane
        try:
            made = new_token(
                control_plane=size, nodes_max=nodes_max, seeds=(), random_bytes=random_bytes
            )
        except ConfigError as error:
            raise _as_usage_error(error) from None
        text = encode_token(made)
    else:
        bounds = parse_token(token).bounds
        known = CONTROL_PLANE_DEFAULT if bounds is None else bounds.control_plane
        size = known if control_plane is None else control_plane
        text = "".join(token.split())
    bound = nodes_max if token is not None else None
    own = _meshd_lines(name, report_to, bound, seeds)
    if k3s_version is not None:
        own.append(f"    k3s_version: {k3s_version}  # Fetched if no k3s is installed.")
    if signer is not None:
        own.append(f"    signers: [{signer}]")
    if not failover:
        own.append(
            "    failover_after: off  # Without this line, pods leave a dead machine in 10 s."
        )
    own = ["  meshd:", *own] if own else []
    content = _content(text, size, vip, own + _vpn_lines(vip, overlay=overlay))
    wrong = validate_sources(read_text(content, Path("the new file"))).errors
    if wrong:
        raise _as_usage_error(Misconfigured(structs.replace(wrong[0], origin=None)))
    return content


def render_user_data(config: str) -> str:
    """Return cloud-init user data that installs a cloud-config."""
    block = "".join(f"      {line}\n" for line in config.splitlines())
    return (
        f"{HEADERS[0]}\nwrite_files:\n  - path: {MESHD_CONFIG_DIR}/meshd.yaml\n"
        f'    permissions: "0600"\n    content: |2\n{block}'
    )


def write_new_config(text: str, path: Path) -> Path:
    """Create the file `path` with `text`, write the JSON Schema beside it, and return its path.

    Raises:
        ConfigError: `path` exists already, or cannot be written.
    """
    try:
        handle = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        with os.fdopen(handle, "w", encoding="utf-8") as file:
            file.write(text)
            file.flush()
            os.fsync(handle)  # It may be the only copy of the token.
        beside = path.with_name(SCHEMA_FILE_NAME)
        beside.write_text(json.dumps(json_schema(), indent=2) + "\n", encoding="utf-8")
    except FileExistsError:
        raise ConfigError("MESH-1044", f"{path} exists, and is not overwritten") from None
    except OSError as error:
        raise ConfigError("MESH-1045", f"{path} cannot be written: {error.strerror}") from None
    return beside


def _content(token: str, control_plane: int, vip: str | None, more_keys: Sequence[str]) -> str:
    more = control_plane - 1
    lines = [
        HEADERS[0],
        MODELINE,
        "# Use this file on every machine. Keep it secret: any machine with the token can join.",
        "p2p:",
        f'  network_token: "{token}"',
    ]
    if more:
        lines += [
            "  auto:",
            "    ha:",
            f"      master_nodes: {more}  # Servers besides the first: {control_plane} in total.",
        ]
    lines += more_keys
    if vip is None:
        lines += [
            "# Optional virtual IP for the Kubernetes API: a free address outside any DHCP range.",
            "# kubevip:",
            "#   eip: 10.0.0.50",
        ]
    else:
        lines += ["kubevip:", f"  eip: {json.dumps(vip)}"]
    return "\n".join(lines) + "\n"


def _meshd_lines(
    name: str | None, report_to: str | None, nodes_max: int | None, seeds: Sequence[str]
) -> list[str]:
    """Return the lines of `p2p.meshd`."""
    lines = []
    if name := " ".join((name or "").split()):
        lines.append(f"    cluster_name: {json.dumps(name, ensure_ascii=False)}")
    if report_to is not None:
        lines.append(f"    report_to: {json.dumps(report_to)}")
    if nodes_max is not None:
        lines.append(f"    nodes_max: {nodes_max}")
    if seeds:
        lines.append(f"    seeds: {json.dumps(seeds)}  # Used to find machines outside this LAN.")
    return lines


def _vpn_lines(vip: str | None, *, overlay: bool) -> list[str]:
    """Return the lines of `p2p.vpn`."""
    if overlay:
        return [
            "  vpn:  # The overlay network lets k3s reach machines behind a NAT.",
            "    create: true",
            "    use: true",
        ]
    if vip is None:
        return ["  vpn:", "    create: false  # No overlay network: all machines share a LAN."]
    return []


def _as_usage_error(error: ConfigError) -> UsageError:
    """Convert a configuration error to a usage error, as the value came from a CLI flag."""
    return UsageError(error.code, error.what, cause=error.cause, fix=error.fix)
