"""Wait for k3s after it has changed services, and undo a takeover after which it does not work."""

from __future__ import annotations

import math
import shlex
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

import click
import trio

from meshd.cli import init_system
from meshd.cli.cluster.wait import WaitStep, check_local_k3s, wait_until
from meshd.cli.output import cell, hint
from meshd.domain.text import join_names
from meshd.errors import DaemonUnreachable, MeshdError, TimedOut
from meshd.host.state_dir import locked_state_dir
from meshd.k3s.apply.adoption import survey, switch
from meshd.k3s.apply.adoption.flags import RunningNode
from meshd.k3s.apply.adoption.release import original_service
from meshd.k3s.datadir.adoption import Adoption, read_adoption, write_adoption
from meshd.k3s.datadir.markers import read_disk
from meshd.k3s.datadir.paths import K3sPaths

if TYPE_CHECKING:
    from meshd.status.responses import Status

T = TypeVar("T")

RESTART_S = 300.0
"""The time allowed for one restart of k3s. It took 89 s with a fifteenth of a CPU."""
TURN_S = 6 * RESTART_S


def retry(read: Callable[[], T]) -> T:
    """Call a function until the cluster is healthy enough for it, for the time of one restart."""
    end, said = time.monotonic() + RESTART_S, -math.inf
    while True:
        try:
            return read()
        except survey.Unhealthy as error:
            if (now := time.monotonic()) > end:
                raise
            if now - said > 30 and now > end - RESTART_S + 10:
                hint(f"waiting: {error.what}")
                said = now
        time.sleep(0.5)


def follow_takeover(state_dir: Path, run_dir: Path, timeout_s: float, *, may_undo: bool) -> None:
    """Wait until k3s is ready under meshd. With `may_undo`, release the machine otherwise."""
    paths = K3sPaths()

    def record() -> Adoption:
        found = read_adoption(state_dir)
        assert found is not None
        return found

    def awaits_turn(status: Status) -> str | None:
        if record().stage != "standby" or not read_disk(paths).is_foreign:
            return None
        return (status.get("repair") or {}).get("waiting_for") or check_local_k3s(status) or "meshd"

    def is_starting(status: Status) -> str | None:
        return check_local_k3s(status) or (
            None if record().stage == "adopted" else "it is stopping"
        )

    def undo() -> None:
        init_system.stop_daemon()
        give_back(state_dir, paths, original_service(record(), paths))

    try:
        wait_until((WaitStep(label="this machine's turn", missing=awaits_turn),), TURN_S, run_dir)
        if record().stage == "rejected":
            undo()
            fix = "use the file that --new wrote on a server of this cluster"
            raise survey.Refusal(
                "MESH-5044", "the file's cluster has another CA than k3s here", fix=fix
            )
        wait_until((WaitStep(label="k3s to restart", missing=is_starting),), timeout_s, run_dir)
    except (TimedOut, DaemonUnreachable) as error:
        if not may_undo:
            raise
        undo()
        what = f"the adoption of this machine was undone, and {record().unit} runs k3s again"
        raise MeshdError("MESH-5048", what, cause=error.what) from error


def give_back(state_dir: Path, paths: K3sPaths, record: Adoption) -> None:
    """Release this machine. The daemon must be stopped."""
    with locked_state_dir(state_dir):
        write_adoption(state_dir, record, "releasing")
        switch.finish_release(state_dir, paths)


def print_remaining(paths: K3sPaths, node: RunningNode, file: Path | None) -> None:
    """Say that this machine is adopted; on a server, also which others need `file`."""
    click.echo(cell(f"adopted: meshd runs k3s on {node.name}"))
    if file is None or not node.is_server:
        return
    nodes = retry(partial(trio.run, survey.read_survey, paths)).nodes
    left = [o.name for o in nodes if o.is_ready and not o.is_under_meshd and o.name != node.name]
    if left:
        command = f"meshd adopt --config {shlex.quote(file.name)}"
        click.echo(cell(f"left: {join_names(left)}. Copy {file.name} there, and run `{command}`"))
