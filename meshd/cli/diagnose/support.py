"""`meshd support`: write a support bundle (.tar.gz) of this machine for a bug report.

Invariants: all content passes through the log's redaction, which is given every secret on this
disk. The file gets its final name only once it is complete.
"""

from __future__ import annotations

import base64
import binascii
import io
import json
import os
import platform
import re
import subprocess
import tarfile
from collections.abc import Iterator, Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO, cast

import click

import meshd as package
from meshd.cli.client import Client
from meshd.cli.cluster.explain import TOPICS
from meshd.cli.diagnose.archive import PAGE_NAME, fetch_archive
from meshd.cli.diagnose.doctor import (
    diagnosis_json,
    format_results,
    run_checks,
    service_environment,
)
from meshd.cli.options import require_readable, state_dir_option
from meshd.cli.output import cell, config_option, output_file, run_dir_option
from meshd.errors import MeshdError
from meshd.ui import document

if TYPE_CHECKING:
    from meshd.k3s.datadir.paths import K3sPaths
    from meshd.observe.redaction import Redactor
    from meshd.status.responses import Status

LOG_BYTES_MAX = 2 << 20
"""Maximum size of each log in the bundle. The newest part is kept."""

REQUEST_TIMEOUT_S = 2.0
"""Timeout of each request to the daemon. After one failure, no further requests are sent."""

JOURNAL_S = 10.0
"""Timeout of journalctl for each unit. Output received until then is kept."""

_ROUTES = {
    "status": "/v1/status",
    "events": "/v1/events",
    "ledger": "/v1/ledger",
    **{f"explain-{topic}": f"/v1/explain/{topic}" for topic in TOPICS},
    "picture": "/v1/picture",
    "past": "/v1/past",
}
_WORD = re.compile(r"[\w+/=-]{16,}")
"""Matches a possible token or password. Shorter words are names, such as `server`."""

_PATH = re.compile(r"(?:/[a-z0-9_-]+){2,}/?")
"""Matches a lowercase file path. A base64 key never matches, because it has capital letters."""

_PEM = re.compile(rb"-----BEGIN [A-Z ]*PRIVATE KEY-----(.*?)-----END", re.DOTALL)

_CONTENT = {
    "doctor": "the results of `meshd doctor`",
    "status": "the cluster as this machine sees it",
    "events": "the event history",
    "ledger": "the signed entries that the machines share",
    "explain": "the output of the `explain` command",
    "picture": "the topology of machines, links and sites",
    "past": "the topology's history",
    "story": "the dashboard; open it in a browser, or with `meshd ui FILE`",
    "configuration": "the configuration, with the source of each value",
    "versions": "the versions of meshd, k3s and the system",
    "log": f"the newest {LOG_BYTES_MAX >> 20} MiB of each log",
}


@click.command()
@click.argument("file", required=False, type=click.Path(path_type=Path))
@config_option
@state_dir_option
@run_dir_option
def support(file: Path | None, config: tuple[Path, ...], state_dir: Path, run_dir: Path) -> None:
    """Write a support bundle for a bug report to FILE (.tar.gz, or -), without secrets.

    It prints the bundle's contents, and the names that it reveals. If the daemon is down, the
    bundle has only local data.  [default: meshd-support-HOSTNAME-TIME.tar.gz]
    """
    from meshd.host.machine import read_hostname

    now = datetime.now(UTC)
    name = f"meshd-support-{read_hostname()}-{now:%Y%m%d-%H%M%S}"
    target = file or Path(f"{name}.tar.gz")
    require_readable(state_dir)
    with output_file(target) as out:
        parts = dict(_bundle_files(config, state_dir, run_dir, build_redaction(state_dir)))
        readme = _readme(parts)
        _pack(out, name, now, {"README.txt": readme.encode(), **parts})
    click.echo(f"\n{readme}", nl=False, err=target == Path("-"))


def build_redaction(state_dir: Path) -> Redactor:
    """Return a redactor that removes every secret found on this machine's disk."""
    from meshd.k3s.datadir.paths import K3sPaths
    from meshd.observe.redaction import Redactor

    redaction = Redactor()
    for secret in secrets_on_disk(state_dir, K3sPaths()):
        redaction.hide(secret)
    return redaction


def _bundle_files(
    config: tuple[Path, ...], state_dir: Path, run_dir: Path, redaction: Redactor
) -> Iterator[tuple[str, bytes]]:
    """Yield the name and content of each file of the bundle, skipping unavailable ones."""
    from meshd.config import secrets_of
    from meshd.config.load import read_configuration

    found = read_configuration(config or None, service_environment())
    if found.settings is not None:
        for secret in secrets_of(found.settings):
            redaction.hide(secret)

    def as_json(content: object) -> bytes:
        return json.dumps(redaction.value(content), indent=2, ensure_ascii=False).encode()

    findings = run_checks(config, state_dir, run_dir)
    yield "doctor.txt", redaction.text(f"{format_results(findings)}\n").encode()
    yield "doctor.json", as_json(diagnosis_json(findings))
    client = Client(run_dir, timeout_s=REQUEST_TIMEOUT_S)
    k3s_version = None
    for name, path in _ROUTES.items():
        try:
            answer = client.get(path)
        except MeshdError:
            break
        if name == "status":
            k3s_version = cast("Status", answer)["cluster"].get("k3s_version")
        yield f"{name}.json", as_json(answer)
    else:
        yield PAGE_NAME, document(redaction.value(fetch_archive(client))).encode()
    from meshd.cli.setup.config import lines_with_origin

    yield "configuration.txt", redaction.text("\n".join([*lines_with_origin(found), ""])).encode()
    yield "versions.txt", "\n".join([*_versions(k3s_version), ""]).encode()
    for name, text in _logs(state_dir):
        yield f"log/{name}", redaction.text(text).encode()


def _readme(parts: Mapping[str, bytes]) -> str:
    """Return the bundle's README: its contents, and the names and addresses that it reveals."""
    from meshd.host.machine import local_addresses, read_hostname

    names, addresses = {read_hostname()}, set(local_addresses())
    if "status.json" in parts:
        nodes = json.loads(parts["status.json"])["nodes"]
        names |= {node["name"] for node in nodes}
        addresses |= {node["node_ip"] for node in nodes if node["node_ip"]}
    lines = ["The bundle contains:"]
    for kind, what in _CONTENT.items():
        files = [name for name in parts if name.startswith(kind)]
        lines += [f"  {what}: {', '.join(files) or 'not available'}"]
    lines += [
        "",
        f"It reveals these machine names: {', '.join(sorted(map(cell, names)))}",
        f"and these addresses: {', '.join(sorted(addresses)) or 'none'};",
        "and any other names in the logs, such as those of pods and images.",
        "It contains none of this machine's tokens, keys or passwords.",
    ]
    return "\n".join(lines) + "\n"


def _versions(k3s: str | None) -> Iterator[str]:
    yield f"meshd {package.__version__}"
    yield f"k3s {k3s or 'unknown: the daemon does not respond'}"
    try:
        yield platform.freedesktop_os_release()["PRETTY_NAME"]
    except (OSError, KeyError):
        yield "unknown operating system"
    yield f"Linux {platform.release()} on {platform.machine()}, Python {platform.python_version()}"


def _logs(state_dir: Path) -> Iterator[tuple[str, str]]:
    """Yield the name and tail of each available log."""
    journal = ["journalctl", "--no-pager", "--quiet", "--output=short-iso", "--lines=20000"]
    for unit in ("meshd", "meshd-k3s"):
        try:
            output = subprocess.run(
                [*journal, f"--unit={unit}"], capture_output=True, check=False, timeout=JOURNAL_S
            ).stdout
        except subprocess.TimeoutExpired as error:
            output = error.stdout or b""
        except OSError:
            break  # No systemd.
        if output:
            yield f"{unit}.log", _tail(io.BytesIO(output))
    for file in (Path("/var/log/meshd.log"), state_dir / "k3s" / "k3s.log"):
        try:
            with file.open("rb") as log:
                yield file.name, _tail(log)
        except OSError:
            continue  # Missing, or readable only by root.


def _tail(log: BinaryIO) -> str:
    size = log.seek(0, os.SEEK_END)
    log.seek(max(0, size - LOG_BYTES_MAX))
    return log.read().decode(errors="replace")


def secrets_on_disk(state_dir: Path, paths: K3sPaths) -> Iterator[str | bytes]:
    """Yield every key, token and password that meshd or k3s keeps on this machine."""
    cluster, node = state_dir / "cluster", paths.config_dir.parent / "node"
    files = [
        state_dir / "identity.key",
        *cluster.rglob("*.key"),
        *cluster.rglob("*token*"),
        *paths.server.glob("*token"),
        # Kubeconfigs there only refer to key files, which `tls` below covers.
        *(one for one in (paths.server / "cred").rglob("*") if one.suffix != ".kubeconfig"),
        *paths.tls.rglob("*.key"),
        *paths.agent.glob("*.key"),
        node / "password",
    ]
    for file in files:
        try:
            content = file.read_bytes()
        except OSError:
            continue  # A directory, or root-only, as are the logs that could contain it.
        yield from _secrets_in(content)


def _secrets_in(content: bytes) -> Iterator[str | bytes]:
    """Yield the secrets in a file: the bytes of a key, or the long words of a text."""
    keys = _PEM.findall(content)
    for key in keys:
        try:
            yield base64.b64decode(key)
        except binascii.Error:
            yield key.strip()
    if keys:
        return
    try:
        text = content.decode("ascii")
    except UnicodeDecodeError:
        yield content
        return
    yield from (word for word in _WORD.findall(text) if not _PATH.fullmatch(word))


def _pack(out: BinaryIO, directory: str, now: datetime, parts: Mapping[str, bytes]) -> None:
    with tarfile.open(fileobj=out, mode="w:gz") as archive:
        for name, content in parts.items():
            entry = tarfile.TarInfo(f"{directory}/{name}")
            entry.size, entry.mode, entry.mtime = len(content), 0o600, now.timestamp()
            archive.addfile(entry, io.BytesIO(content))
