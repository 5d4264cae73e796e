"""`meshd kairos-provider`: a wrapper around Kairos' k3s provider that takes over p2p configs.

`kairos-agent start` passes the merged cloud-config to each provider, once per boot and never in
recovery (kairos-io/kairos, agent/internal/agent/agent.go). The event arrives on stdin and the
response goes to stdout. On a non-zero exit code the agent shows stderr and retries
(mudler/go-pluggable, plugin.go). All other events go to Kairos' own provider unchanged.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Literal

import click
import msgspec

from meshd.cli import init_system
from meshd.errors import MeshdError

BOOTSTRAP = "agent.bootstrap"
UPSTREAM_PROVIDER = "agent-provider-kairos"
WRAPPER_DIR = Path("/usr/lib/meshd/kairos")
PROVIDER_DIRS = ("/system/providers", "/usr/local/system/providers")
DEPLOYED = Path("/usr/local/.kairos/deployed")
"""Exists once Kairos' own provider has started k3s (provider-kairos, internal/role/common.go)."""
BOOT_MODE_DIR = Path("/run/cos")
EPHEMERAL_MODES = ("autoreset_mode", "live_mode", "recovery_mode", "uki_install_mode")
"""Files by which Kairos marks an ephemeral boot (immucore/pkg/state/steps_shared.go)."""

HOOK = "/usr/bin/kairos-agent.bootstrap.hook"

Owner = Literal["meshd", "member", "nobody", "kairos"]


class Event(msgspec.Struct):
    """An event from kairos-agent. Above 8 KiB, the payload is in `file` instead of `data`."""

    data: str = ""
    file: str = ""


class Payload(msgspec.Struct):
    """The payload of the event `agent.bootstrap`: the merged cloud-config."""

    config: str


@click.command(name="kairos-provider")
@click.argument("event")
def kairos_provider(event: str) -> int:
    """Handle an event of kairos-agent, which is read from stdin."""
    given = sys.stdin.buffer.read()
    message = _bootstrap(given) if event == BOOTSTRAP else None
    if message is None:
        _exec_upstream(event, given)
    json.dump({"state": message or "", "data": "", "error": ""}, sys.stdout)
    return 0


def owner_of(*, mesh: bool, ephemeral: bool, member: bool, deployed: bool) -> Owner:
    """Return which provider is responsible for k3s on this machine.

    Args:
        mesh: the cloud-config asks for a mesh.
        ephemeral: this boot persists nothing: it is an installer, a recovery or a reset.
        member: k3s' data directory has meshd's marker file.
        deployed: Kairos' own provider has started k3s here.
    """
    if mesh and ephemeral:
        return "nobody"
    if member:  # Checked before `deployed`: a second k3s must never start on this data.
        return "meshd" if mesh else "member"
    return "meshd" if mesh and not deployed else "kairos"


def _bootstrap(given: bytes) -> str | None:
    """Handle `agent.bootstrap` and return the message for the agent's log.

    Returns None if Kairos' own provider is responsible for this machine.
    """
    from meshd.config.sources import kairos_agent
    from meshd.host.files import make_directory, remove_file, write_atomic
    from meshd.k3s.datadir.adoption import read_adoption
    from meshd.k3s.datadir.markers import read_mark
    from meshd.k3s.datadir.paths import K3sPaths

    text, path = _parse_event(given), kairos_agent.STORED_CONFIG
    # A config without a token is not parsed, so meshd's parser limits cannot block it for Kairos.
    content = kairos_agent.parse_agent_config(text if "network_token" in text else "")
    owner = owner_of(
        mesh=kairos_agent.enables_mesh(content),
        ephemeral=any((BOOT_MODE_DIR / mode).exists() for mode in EPHEMERAL_MODES),
        member=any(read_mark(directory) for directory in (K3sPaths().server, K3sPaths().agent)),
        deployed=DEPLOYED.exists(),
    )
    if owner == "nobody":
        return "this boot is ephemeral, so meshd joins no cluster"
    adoption = read_adoption(path.parents[1])
    if adoption is not None and adoption.stage in ("standby", "releasing"):
        # Kairos' files are not meshd's yet, or no longer. The daemon has its own copy.
        return None if owner == "kairos" else "k3s is changing services: see `meshd status`"
    if owner == "kairos":
        if path.exists():
            remove_file(path)
            _control_service("stop")
        return None
    _run_bootstrap_stage()
    if owner == "meshd":
        config = kairos_agent.extract_sections(text, content)
    else:
        config = path.read_text(encoding="utf-8") if path.exists() else ""
        if config and kairos_agent.WITHDRAWN not in config.split("\n"):
            config = config.replace("\n", f"\n{kairos_agent.WITHDRAWN}\n", 1)
    if config:
        try:
            make_directory(path.parent, mode=0o700)
            is_new = write_atomic(path, config.encode())
        except OSError as error:
            what = f"{path.parent} cannot be written"
            raise MeshdError("MESH-2001", what, cause=error.strerror) from error
        _control_service("restart" if is_new else "start")
    if owner == "member":
        return "the cloud-config lost its token: this machine stays a member until `meshd reset`"
    return "meshd is joining this machine to its cluster: see `meshd status`"


def _parse_event(given: bytes) -> str:
    """Return the merged cloud-config in a kairos-agent event; raise `MeshdError` if unreadable."""
    try:
        event = msgspec.json.decode(given, type=Event)
        data = Path(event.file).read_bytes() if event.file else event.data
        return msgspec.json.decode(data, type=Payload).config
    except (OSError, msgspec.DecodeError) as error:
        raise MeshdError(
            "MESH-1073", "the event from kairos-agent cannot be read", cause=str(error)
        ) from error


def _run_bootstrap_stage() -> None:
    """Run the cloud-config's bootstrap stage and the image's bootstrap hook.

    Failures are ignored, as in Kairos' provider (provider-kairos, internal/provider/bootstrap.go).
    """
    from meshd.config import kairos_stages

    first = f"kairos-agent run-stage {kairos_stages.BOOTSTRAP}; [ ! -x {HOOK} ] || {HOOK}"
    quiet = subprocess.DEVNULL  # stdout is reserved for the response to the agent.
    subprocess.run(["/bin/sh", "-c", first], stdin=quiet, stdout=quiet, stderr=quiet, check=False)


def _control_service(verb: str) -> None:
    """Start, restart or stop the meshd service without waiting; raise `MeshdError` on failure."""
    command = ["rc-service", "meshd", verb]
    if init_system.has_systemd():
        command = ["systemctl", "--no-block", verb, "meshd.service"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode != 0 and "masked" not in done.stderr:  # Masking disables meshd on purpose.
        raise MeshdError("MESH-7062", f"`{' '.join(command)}` failed", cause=done.stderr.strip())


def _exec_upstream(event: str, given: bytes) -> None:
    """Exec Kairos' own provider with the same event; return if it is not installed."""
    directories = [one for one in os.get_exec_path() if Path(one) != WRAPPER_DIR]
    for directory in (*directories, *PROVIDER_DIRS):
        binary = Path(directory, UPSTREAM_PROVIDER)
        if os.access(binary, os.X_OK):
            stdin = os.memfd_create("event")
            os.write(stdin, given)
            os.lseek(stdin, 0, os.SEEK_SET)
            os.dup2(stdin, 0)
            variables = os.environ | {"PATH": ":".join(directories)}
            os.execve(binary, [str(binary), event], variables)  # noqa: S606 - No shell is needed.
