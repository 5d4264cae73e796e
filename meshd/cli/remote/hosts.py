"""The hosts of `meshd deploy`: inspect one without changing it, and run `host.sh` on it."""

from __future__ import annotations

import base64
import json
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec
import trio

from meshd.cli.remote.connection import run_remote

if TYPE_CHECKING:
    from meshd.status.responses import Status

PROBE_TIMEOUT_S = 120.0
_ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64", "arm64": "arm64"}


class Host(msgspec.Struct, frozen=True, kw_only=True, dict=True):
    """One SSH destination, with the facts that `probe` in `host.sh` prints."""

    name: str
    ssh_error: str = ""
    sudo_error: str | None = None
    system: str = ""
    processor: str = ""
    hostname: str = ""
    identity: str = ""
    addresses: str = ""
    package_format: str = ""
    version: str = ""
    status_json: str = ""
    config_base64: str = ""
    other_config: str = ""
    has_init: bool = False
    has_tar: bool = False
    lacks_memory_cgroup: bool = False
    has_k3s: bool = False
    has_foreign_k3s: bool = False
    was_server: bool = False
    has_etcd: bool = False
    has_decided: bool = False
    has_state: bool = False
    is_in_network: bool = False
    is_restoring: bool = False
    is_installing: bool = False
    is_unfinished: bool = False

    def __repr__(self) -> str:
        return f"Host({self.name})"  # Its file has the token.

    @property
    def architecture(self) -> str | None:
        """Debian's name for the processor; None if meshd does not run on it."""
        return _ARCHITECTURES.get(self.processor)

    @property
    def config(self) -> bytes:
        """The installed meshd.yaml; empty if there is none."""
        return base64.b64decode(self.config_base64)

    @cached_property
    def status(self) -> Status | None:
        """The daemon's status; None if it does not respond."""
        with suppress(ValueError):
            found: Status = json.loads(self.status_json)
            return found
        return None

    @property
    def root(self) -> bytes:
        """The fingerprint of its formed cluster; empty if it knows of none."""
        if self.status is None or self.status["genesis"]["phase"] != "formed":
            return b""
        return bytes.fromhex(self.status["genesis"].get("root") or "")

    @property
    def is_server(self) -> bool:
        """True if its daemon says that it is a server of a formed cluster."""
        return bool(self.status and self.root and self.status["node"]["role"] == "control-plane")


def host_script(action: str, *arguments: str) -> tuple[str, ...]:
    """Return the remote command for an action of `host.sh`."""
    lines = Path(__file__).with_name("host.sh").read_text(encoding="utf-8").splitlines()
    script = "\n".join(line for line in lines if line and not line.lstrip().startswith("#"))
    return "sh", "-c", script, "sh", action, *arguments


async def probe_host(name: str, network_id: str) -> Host:
    """Inspect a host. `network_id` is that of the cluster which it should belong to."""
    with trio.move_on_after(PROBE_TIMEOUT_S):
        result = await run_remote(name, *host_script("probe", network_id))
        facts = dict(line.partition("=")[::2] for line in result.output)
        if result.code or "identity" not in facts:
            return Host(name=name, ssh_error=result.last_words)
        return msgspec.convert({**facts, "name": name}, Host, strict=False)
    return Host(name=name, ssh_error=f"no response within {PROBE_TIMEOUT_S:.0f} s")
