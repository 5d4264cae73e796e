"""`meshd wait`: block until the cluster reaches a given state, for use in scripts."""

from __future__ import annotations

import re
import socket
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import click

from meshd.cli.client import Client
from meshd.cli.cluster.status import is_gone, server_count
from meshd.cli.options import duration
from meshd.cli.output import ProgressBar, cell, hint, run_dir_option
from meshd.domain.net.ports import API_PORT
from meshd.domain.times import format_span
from meshd.errors import DaemonUnreachable, TimedOut

if TYPE_CHECKING:
    from meshd.status.responses import Finding, PeerStatus, Status


POLL_INTERVAL_S = 0.5
DEBOUNCE_S = 2.0
"""Print a reason only after it has lasted this long: nodes that just connected know too little."""
_DEBOUNCE_MAX_S = 10.0
_POLL_INTERVAL_MAX_S = 5.0
_POLL_FACTOR = 10.0
"""Sleep this multiple of the last request's duration, so polling costs a slow machine little."""
STARTUP_TIMEOUT_S = 60.0
"""Time allowed for the daemon to start. A guess: 10 s were too short at a load of 10 per CPU."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WaitStep:
    """One step of `meshd wait`. `label` completes the message "waiting for …"."""

    label: str
    missing: Callable[[Status], str | None]  # The reason to keep waiting, or None if it is done.


def _parse_goal(value: str) -> tuple[WaitStep, ...]:
    """Parse `--for`: return the steps in dependency order, with the goal as the last."""
    if value in GOALS:
        return GOALS[value]
    count = re.fullmatch(r"nodes=([1-9]\d*)", value)
    if count is None:
        from meshd.config.schema.values import did_you_mean

        near = did_you_mean(value, GOALS)
        raise click.BadParameter(f"{value!r} is not one of {', '.join(GOALS)}, nodes=N{near}")
    check = partial(_check_nodes, int(count[1]))
    return (*GOALS["formed"], WaitStep(label=f"{count[1]} Nodes to be Ready", missing=check))


def _complete_goal(_ctx: click.Context, _param: click.Parameter, incomplete: str) -> list[str]:
    return [word for word in (*GOALS, "nodes=") if word.startswith(incomplete)]


def check_connected(content: Status) -> str | None:
    """Check that another node of this mesh is connected; return the reason if not."""
    if any(_is_connected(node) for node in content["nodes"]):
        return None
    if content["network"]["nodes_max"] == 1:
        return "this is a single-machine cluster: there is no other machine to join"
    if item := _admission_error(content["health"]):
        return f"{item['message']} [{item['code']}]"
    why = content["node"]["waiting_for"] or "no other machine of this cluster is connected"
    mesh = [item for item in content["health"] if item["code"].startswith("MESH-31")]
    return why + "".join(f"; {item['message']} [{item['code']}]" for item in mesh)


def _admission_error(health: list[Finding]) -> Finding | None:
    """Return the health error that says that no peer would admit this node, if there is one."""
    return next((item for item in health if item["code"] in ("MESH-3347", "MESH-3348")), None)


def check_has_peer(content: Status) -> str | None:
    """Check that a peer is connected, unless the network is limited to one machine."""
    return None if content["network"]["nodes_max"] == 1 else check_connected(content)


def check_joined(content: Status) -> str | None:
    """Check that a peer is connected and that its ledger has been fully synchronised."""
    if missing := check_connected(content):
        return missing
    if content["ledger"]["synchronised_with"]:
        return None
    names = ", ".join(node["name"] for node in content["nodes"] if _is_connected(node))
    return f"the ledger is not yet in sync with {names}"


def _is_connected(node: PeerStatus) -> bool:
    return bool(node["path"]) and node["path"] != "self" and node["state"] == "alive"


def check_formed(content: Status) -> str | None:
    """Check that cluster bootstrap has completed; return the reason if not."""
    if content["genesis"]["phase"] == "formed":
        return None
    return content["node"]["waiting_for"] or "cluster bootstrap is not complete"


def check_planned(content: Status) -> str | None:
    """Check that the node that initialises the cluster has been elected."""
    return None if content["genesis"]["initialiser"] is not None else check_formed(content)


def check_role(content: Status) -> str | None:
    """Check that this node's role has been decided; return the reason if not."""
    if content["node"]["role"] is not None:
        return None
    return content["node"]["waiting_for"] or "this machine has no role yet"


def check_vip_configured(content: Status) -> str | None:
    """Check that a VIP is configured; return the reason if not."""
    return None if content["vip"]["address"] else "kubevip.eip is not set"


def check_vip(content: Status) -> str | None:
    """Check that the VIP accepts connections on port 6443 from this machine."""
    if missing := check_vip_configured(content):
        return missing
    address = str(content["vip"]["address"])
    if content["vip"].get("problem"):  # The daemon probes it like an API client.
        return f"{address} {content['vip']['problem']}"
    try:
        socket.create_connection((address, API_PORT), timeout=2).close()
    except OSError as error:
        why = check_formed(content) or error.strerror or str(error)
        return f"{address} does not respond on port {API_PORT}: {why}"
    return None


def check_control_plane(content: Status) -> str | None:
    """Check that every planned control-plane node is Ready in Kubernetes."""
    have, want = content["cluster"]["control_plane_ready"], server_count(content)
    if have >= want:
        return None
    seats = [node for node in content["nodes"] if node["role"] == "control-plane"]
    lost = [one["name"] for one in seats if one["state"] in ("failed", "left")]
    late = [one["name"] for one in seats if one["name"] not in lost and one["k3s"] != "ready"]
    why = f"; unreachable: {', '.join(lost)}" if lost else ""
    why += f"; k3s is not ready on {', '.join(late)}" if late else ""
    if lost and check_local_k3s(content) is None:
        why += ". This machine is ready, so you can stop waiting, but do not stop another server"
    return f"{have} of {want} servers are Ready{why}"


def check_ready(content: Status) -> str | None:
    """Check that the cluster has formed, and that its control plane and this node are Ready."""
    return check_formed(content) or check_control_plane(content) or check_local_k3s(content)


def check_new_node_ready(content: Status) -> str | None:
    """Check as `check_ready` does, but let a Ready worker ignore dead servers while quorum holds.

    Stopped, removed or wiped servers are still waited for, since each may be the first of several.
    """
    missing = [
        one
        for one in content["nodes"]
        if one["role"] == "control-plane" and (one["state"], one["k3s"]) != ("alive", "ready")
    ]
    died = all(one["state"] == "failed" and not is_gone(one) for one in missing)
    works = 2 * content["cluster"]["control_plane_ready"] > server_count(content)
    if missing and died and works and content["node"]["role"] == "worker":
        return check_formed(content) or check_local_k3s(content)
    return check_ready(content)


def check_local_k3s(content: Status) -> str | None:
    """Check that k3s on this machine is ready, if it is to run one."""
    own = next((node for node in content["nodes"] if node["path"] == "self"), None)
    if content["node"]["role"] != "none" and (own is None or own["k3s"] != "ready"):
        state = own["k3s"] if own else "unknown"
        why = own["waiting_for"] if own else None
        return why or f"k3s on this machine is {state}"
    return None


def _check_applied(content: Status) -> str | None:
    for node in (node for node in content["nodes"] if node["state"] == "alive"):
        if why := node.get("restarting"):
            return f"k3s on {node['name']} is restarting: {why}"
    due = [
        o["name"] for o in content["nodes"] if o["state"] == "alive" and o.get("restart_pending")
    ]
    return f"k3s has yet to restart on {', '.join(due)}" if due else check_ready(content)


def _check_nodes(count: int, content: Status) -> str | None:
    have = content["cluster"]["nodes_ready"] or 0
    return None if have >= count else f"{have} of {count} Nodes are Ready"


_PEER = WaitStep(label="another machine", missing=check_has_peer)
_PLAN = WaitStep(label="the first server to be elected", missing=check_planned)
_FORMED = WaitStep(label="the cluster to form", missing=check_formed)
_VIP = WaitStep(label="the VIP to respond", missing=check_vip)
VIP_ASSIGNED = WaitStep(label=_VIP.label, missing=lambda content: content["vip"].get("problem"))
"""Wait step for the daemon's own VIP probe to succeed. It passes at once if there is no VIP."""

GOALS: dict[str, tuple[WaitStep, ...]] = {
    "joined": (_PEER, WaitStep(label="the ledger to sync", missing=check_joined)),
    "formed": (_PEER, _PLAN, _FORMED),
    "role": (_PEER, WaitStep(label="this machine's role", missing=check_role)),
    "vip": (
        WaitStep(label="a VIP to be configured", missing=check_vip_configured),
        *(_PEER, _PLAN, _FORMED),
        _VIP,
    ),
    "ready": (
        *(_PEER, _PLAN, _FORMED),
        WaitStep(label="all servers to be Ready", missing=check_control_plane),
        WaitStep(label="this machine to be Ready", missing=check_ready),
    ),
}

GOALS["applied"] = (
    *GOALS["formed"],
    WaitStep(label="the settings to apply", missing=_check_applied),
)

NEW_NODE_STEPS = (
    *GOALS["formed"],
    WaitStep(label="this machine and the servers to be Ready", missing=check_new_node_ready),
)


_EXPLAIN_HINTS = {
    _PEER.label: "`meshd explain join`",
    _PLAN.label: "`meshd explain bootstrap`",
    _FORMED.label: "`meshd explain bootstrap`",
    _VIP.label: "`meshd explain vip`",
}


def poll_status(predicate: Callable[[Status], bool], client: Client, within_s: float) -> bool:
    """Poll the status silently until `predicate` holds; return False on timeout."""
    end = time.monotonic() + within_s
    while not predicate(client.status()):
        if time.monotonic() >= end:
            return False
        time.sleep(POLL_INTERVAL_S)
    return True


class Progress:
    """Progress output of a wait: each completed step once, and the blocking reason as it changes.

    The steps are in dependency order, so the first incomplete one is the diagnosis.
    """

    def __init__(self, started: float) -> None:
        self._started = started
        self._printed = ""
        self._printed_at = started
        self._newest = "", started  # The latest line, and the time since which it holds.
        self.done: dict[str, float] = {}  # Seconds after the start, by label.

    def report_waiting(self, label: str, why: str, *, now: float) -> None:
        """Print the reason for waiting once it has persisted, unless it was the last printed."""
        line = f"waiting for {label}: {cell(why)}"
        if line != self._newest[0]:
            self._newest = line, now
        is_due = now - self._newest[1] >= DEBOUNCE_S or now - self._printed_at >= _DEBOUNCE_MAX_S
        if line == self._printed:
            self._printed_at = now
        elif is_due:
            hint(line)
            self._printed, self._printed_at = line, now

    def mark_done(self, label: str) -> None:
        """Record a completed step, and print it once if any waiting was reported earlier."""
        if label in self.done:
            return
        self.done[label] = time.monotonic() - self._started
        if self._printed:
            hint(f"waiting for {label}: done")


@click.command()
@click.option(
    "--for",
    "steps",
    type=_parse_goal,
    shell_complete=_complete_goal,
    required=True,
    metavar="joined|formed|role|vip|ready|applied|nodes=N",
    help="The state to wait for.",
)
@click.option("--timeout", "timeout_s", type=duration, default="5m", show_default=True)
@run_dir_option
def wait(steps: tuple[WaitStep, ...], timeout_s: float, run_dir: Path) -> None:
    """Wait until the cluster reaches a state; after --timeout, say what is missing and exit 5.

    \b
    joined   this machine is connected to another one
    formed   cluster bootstrap is complete
    role     this machine knows whether it is a server or a worker
    vip      the virtual IP (VIP) responds
    ready    all servers and this machine are Ready in Kubernetes
    applied  ready, and no restart of k3s is pending, as after a change of settings
    nodes=N  N Nodes are Ready in Kubernetes
    """
    wait_until(steps, timeout_s, run_dir)


def wait_until(
    steps: tuple[WaitStep, ...],
    timeout_s: float,
    run_dir: Path,
    *,
    unreachable_s: float = STARTUP_TIMEOUT_S,
) -> Status:
    """Poll until the last step is complete and return that status. Progress goes to stderr.

    Args:
        unreachable_s: the longest time that the daemon may be unreachable.

    Raises:
        TimedOut: the goal was not reached within `timeout_s`.
        DaemonUnreachable: the daemon stayed unreachable for too long.
    """
    client = Client(run_dir)
    started = last_seen = time.monotonic()
    progress, bar = Progress(started), ProgressBar()
    health: list[Finding] = []
    while True:
        label, sent_at = "the daemon", time.monotonic()
        try:
            content = client.status()
            last_seen = time.monotonic()
        except DaemonUnreachable as error:
            if time.monotonic() - last_seen >= min(unreachable_s, timeout_s):
                raise
            why = error.what
        else:
            progress.mark_done(label)
            if download := content.get("download"):
                bar.show_fetch(download)
            missing = _first_missing(steps, content, progress)
            if missing is None:
                return content
            (label, why), health = missing, content["health"]
        if time.monotonic() - started >= timeout_s:
            raise _timed_out(timeout_s, label, why, progress, health)
        now = time.monotonic()
        progress.report_waiting(label, why, now=now)
        interval_s = min(_POLL_FACTOR * (now - sent_at), _POLL_INTERVAL_MAX_S)
        time.sleep(max(POLL_INTERVAL_S, interval_s))


def _first_missing(
    steps: tuple[WaitStep, ...], content: Status, progress: Progress
) -> tuple[str, str] | None:
    """Return the label and blocking reason of the next step, or None if all are done.

    Each step depends on the earlier ones, so a completed step implies that they passed once.
    """
    missing = [step.missing(content) for step in steps]
    reached = max((at for at, why in enumerate(missing, start=1) if why is None), default=0)
    for step in steps[:reached]:
        progress.mark_done(step.label)
    return None if reached == len(steps) else (steps[reached].label, str(missing[reached]))


def _timed_out(
    timeout_s: float, label: str, why: str, progress: Progress, health: list[Finding]
) -> TimedOut:
    more = f"see {_EXPLAIN_HINTS.get(label, '`meshd status`')}, or increase --timeout"
    passed = ", ".join(f"{done} ({format_span(at)})" for done, at in progress.done.items())
    errors = (item for item in health if item["severity"] == "error")
    error = _admission_error(health) or next(errors, None)
    cause = f"already finished waiting for {passed}" if passed else None
    if error is not None and error["message"] not in why:
        details = [f"{error['message']} [{error['code']}]", *error.get("observed", ())]
        cause = cell("; ".join(details))
    return TimedOut(
        "MESH-7016",
        f"after {format_span(timeout_s)}, still waiting for {label}: {cell(why)}",
        cause=cause,
        fix=cell(error["fix"]) if error else more,
    )
