"""Run a command inside a node's namespaces, with the node's environment."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

from meshd.errors import MeshdError
from meshd.host.clock import WALL_OFFSET_VARIABLE
from meshd.host.launcher import module_command
from simulations.lab.base import kernel
from simulations.lab.base.paths import NodePaths
from simulations.lab.base.shell import PATH
from simulations.lab.net import bridges
from simulations.lab.node.state_file import LabRecord

_HOST_PREFIXES = ("K3S_", "KUBE", "MESHD_", "XDG_")
"""Prefixes of environment variables that would point a command at files or clusters on the host."""


def init_pid(node: NodePaths) -> int | None:
    """Return the PID of a node's init process, or None if the node is down."""
    try:
        pid = int(node.init_pid_file.read_text(encoding="ascii"))
    except (FileNotFoundError, ValueError):
        return None
    return pid if bridges.has_process(node.namespace, pid) else None


def node_down_error(node: NodePaths) -> MeshdError:
    """Return the error to raise when a node is powered off."""
    return MeshdError("MESH-8005", f"{node.name} is down")


def run_dir(init: int) -> Path:
    """Return the host path of the directory that holds a node's local API socket."""
    return Path(f"/proc/{init}/root/run/meshd")


def exec_in_node(node: NodePaths, record: LabRecord, argv: Sequence[str]) -> NoReturn:
    """Replace this process with a command inside a node (exec).

    Raises:
        MeshdError: the node is down, or the command cannot be run there.
    """
    init = init_pid(node)
    if init is None:
        raise node_down_error(node)
    inherited = {
        name: value for name, value in os.environ.items() if not name.startswith(_HOST_PREFIXES)
    }
    environment = inherited | node_environment(node, record.environment)
    for kind, flag in (
        ("uts", kernel.CLONE_NEWUTS),
        ("net", kernel.CLONE_NEWNET),
        ("mnt", kernel.CLONE_NEWNS),
    ):
        kernel.enter(Path(f"/proc/{init}/ns/{kind}"), flag)
    os.chdir("/")
    try:
        os.execvpe(argv[0], list(argv), environment)  # noqa: S606 - No shell.
    except OSError as error:
        raise MeshdError(
            "MESH-8017", f"{argv[0]} cannot be run on {node.name}: {error.strerror}"
        ) from None


def run_command(node: NodePaths, argv: Sequence[str], *, timeout_s: float) -> None:
    """Run a command inside a node until it ends or times out; its output goes to the node's log."""
    with node.log.open("ab") as log, suppress(subprocess.TimeoutExpired):
        subprocess.run(
            module_command("simulations.lab", "exec", node.name, "--", *argv),
            env=dict(os.environ) | {"MESHD_LAB": node.lab_paths.lab},
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            timeout=timeout_s,
            check=False,
        )


def node_environment(node: NodePaths, added: Mapping[str, str]) -> dict[str, str]:
    """Return the environment for every process on a node."""
    own = f"{node.lab_paths.binaries}:{Path(sys.executable).parent}"
    # The CNI plugins come last, because `bridge` has the same name as an iproute2 binary.
    plugins = f":{node.lab_paths.plugins}" if node.lab_paths.plugins.exists() else ""
    return {
        "HOME": str(node.home),
        "LANG": "C.UTF-8",
        "PATH": f"{own}:{node.home}/bin:{PATH}{plugins}",
        "MESHD_BIN_DIR": f"{node.home}/bin",  # /usr/local/bin belongs to the host.
        "MESHD_CMDLINE_FILE": os.devnull,  # The kernel command line belongs to the host.
        "MESHD_FINGERPRINT": node.fingerprint,
        WALL_OFFSET_VARIABLE: str(node.wall_offset),
        **added,
    }
