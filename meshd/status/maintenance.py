"""The headline during an upgrade, a reboot or a pause. Pure.

Invariant: maintenance explains only the machine that has the turn. Any other fault keeps its title.
"""

from __future__ import annotations

from msgspec.structs import replace

from meshd.status.model import Headline, Status


def with_maintenance(headline: Headline, status: Status) -> Headline:
    """Return the headline with the progress of maintenance, if there is any."""
    if (progress := status.maintenance) is None:
        return headline
    task = f"Upgrade to k3s {progress.version}" if progress.version else "Maintenance"
    count = f", {progress.done} of {progress.total} machines done" if progress.total else ""
    is_stopped = progress.state == "stopped"
    text = f"{task} stopped{count}." if is_stopped else f"{task}{count}: {progress.message}."
    is_calm = headline.tone == "well" or _is_planned(status, progress.machine)
    if progress.state == "scheduled" or not (is_calm or (is_stopped and headline.tone != "bad")):
        return replace(headline, detail=f"{headline.detail} {text}")
    is_explained = headline.tone != "well" and not is_stopped
    detail = _tolerance(status) if is_explained else f"{headline.title} {headline.detail}"
    return Headline(tone="bad" if is_stopped else "wait", title=text, detail=detail)


def _is_planned(status: Status, machine: str | None) -> bool:
    """Return whether only the machine with the turn is down, and the cluster works without it."""
    members = (one for one in status.nodes if one.role != "none" and not one.removed)
    down = [
        one.id
        for one in members
        if (one.state, one.k3s) != ("alive", "ready") and one.replaced_by is None
    ]
    has_error = any(one.severity == "error" for one in status.health)
    is_failing = any(one.state == "failing" for one in status.checks.values())
    has_quorum = 2 * status.cluster.control_plane_ready > (status.cluster.control_plane_seats or 0)
    return down == [machine] and has_quorum and not (has_error or is_failing)


def _tolerance(status: Status) -> str:
    ready, seats = status.cluster.control_plane_ready, status.cluster.control_plane_seats
    return f"The control plane works, with {ready} of {seats} servers."
