"""Derive the published state of k3s from the result of a poll. Pure.

Invariant: k3s is `ready` only if its own API reports ready, it is an etcd voter (on servers), and
its Node is Ready (on machines that run pods). The desired state is never taken as evidence.
"""

from __future__ import annotations

import math

from msgspec import structs

from ledger import Instant
from meshd.domain.events import DesiredState, K3sObserved
from meshd.domain.net.ports import api_url
from meshd.domain.records import K3sState
from meshd.k3s.client.logs import KnownError, explain_exit
from meshd.k3s.client.node_conditions import describe_not_ready
from meshd.k3s.client.server import ServerReading
from meshd.k3s.client.transport import STAGES
from meshd.k3s.monitor.probes import PollResult
from meshd.k3s.reconcile.state import Exit


def build_observed(seen: PollResult, before: K3sObserved) -> K3sObserved:
    """Return the k3s state to publish. `before` supplies the fields that not every poll reads."""
    state, waiting_for = _state(seen)
    starts = state == "starting" and seen.process.pid is not None
    result = K3sObserved(
        state=state,
        seat="worker" if _is_agent(seen) else "none",
        waiting_for=waiting_for,
        lacks=_stage(seen, before.lacks) if starts else "",
        version=seen.version,
        vip_answers=seen.vip.answers,
        vip_trouble=seen.vip.trouble,
        vip_here=seen.vip.here,
        kube_vip=seen.vip.kube_vip,
        cluster_id=seen.process.cluster or "",
        awaits=seen.process.awaits,
        exits=seen.process.exits,
        lease_until=_watchdog_deadline(seen),
        stopped=seen.stopped,
        lost_database=_has_lost_its_database(seen),
        password_rejected=_has_logged(seen, KnownError.NAME_TAKEN),
        epoch=before.epoch,
        resetting=seen.resetting,
        superseded=seen.superseded,
        was_ready=seen.was_ready and state != "ready",
    )
    server = seen.server
    if server is None:
        return result
    answers = server.api_answers or (not seen.desired.formed and server.voters is not None)
    takes_nodes = server.nodes is not None and server.obstacle is None
    ready = sum(is_ready for _, is_ready in server.nodes or ()) if takes_nodes else None
    return structs.replace(
        result,
        endpoint=api_url(seen.node_ip) if answers and seen.node_ip else None,
        voters=server.voters or (),
        members=_member_names(seen.desired, server.members or ()),
        kube_system_uid=server.uid or before.kube_system_uid,
        nodes_ready=ready,
        epoch=max(before.epoch, _served_epoch(seen, server, state)),
        vip_holder=server.lease.holder if server.lease is not None else None,
    )


def _is_agent(seen: PollResult) -> bool:
    """Return whether k3s was polled as a worker, even if its desired role is now server."""
    return seen.desired.seat == "worker" or (seen.server is None and seen.process.pid is not None)


def _stage(seen: PollResult, before: str) -> str:
    """Return the furthest startup stage reached, which is stable even if k3s' errors alternate."""
    current = seen.server.obstacle if seen.server is not None else None
    return max(before, current or "", key=lambda one: STAGES.index(one) if one in STAGES else -1)


def _served_epoch(seen: PollResult, server: ServerReading, state: K3sState) -> int:
    """Return the served database's epoch once the dead servers' Nodes are gone; otherwise 0."""
    settled = state == "ready" and not seen.superseded
    nodes = None if server.nodes is None else {name for name, _ in server.nodes}
    gone = not seen.desired.remove or (nodes is not None and not nodes & set(seen.desired.remove))
    return min(seen.desired.epoch, seen.epoch) if settled and gone else 0


def _has_lost_its_database(seen: PollResult) -> bool:
    if seen.has_database or not seen.desired.formed or seen.desired.seat == "worker":
        return False
    return _has_logged(seen, KnownError.STALE_MEMBER)


def _has_logged(seen: PollResult, cause: KnownError) -> bool:
    """Return whether k3s recently logged this error, or last exited with it."""
    last = seen.process.last_exit
    how = explain_exit(last.code, last.signal, last.lines) if last is not None else None
    return any(error is not None and error.text == cause for error in (seen.logged_error, how))


def _watchdog_deadline(seen: PollResult) -> Instant | None:
    """Return the lease watchdog's deadline for the desired cluster, or None if there is none."""
    plan, until = seen.desired.plan, seen.process.lease_until
    if plan is None or plan.cluster_id != seen.process.cluster or until is None:
        return None
    return until if math.isfinite(until) else None


def _member_names(desired: DesiredState, members: tuple[tuple[str, str], ...]) -> tuple[str, ...]:
    """Return the etcd members' Node names. A joining member has none, and is matched by address."""
    seats = desired.plan.seats if desired.plan is not None else ()
    of_address = {seat.node_ip: seat.node_name for seat in seats}
    return tuple(sorted(name or of_address.get(host, host) for name, host in members))


def _state(seen: PollResult) -> tuple[K3sState, str | None]:
    runs, missing = seen.process.pid is not None, _why_not_ready(seen)
    if runs and missing is None:
        # k3s is healthy, but report early if something would block its next start.
        return "ready", None if seen.obstacle is None else seen.obstacle.text
    if seen.obstacle is not None:
        return "failed" if seen.obstacle.fails else "waiting", seen.obstacle.text
    if not runs:
        return _state_without_k3s(seen)
    if (trouble := _failure_state(seen)) is not None:
        return trouble
    is_unexplained = seen.stalled_line and not seen.conditions  # A Node condition is the reason.
    words = f", for over two minutes; last log line: {seen.stalled_line}" if is_unexplained else ""
    return "starting", f"{missing}{words}"


def _failure_state(seen: PollResult) -> tuple[K3sState, str] | None:
    """Return the state and reason if k3s is crash-looping or has logged a known error."""
    last = seen.process.last_exit if seen.is_crash_loop else None
    error = seen.logged_error if last is None else explain_exit(last.code, last.signal, last.lines)
    # k3s creates the database only after etcd has admitted the server.
    if error is None or (seen.has_database and error.text == KnownError.STALE_MEMBER):
        return None
    if last is not None:
        return _after_exit(seen, last)
    return "failed" if error.fails else "starting", error.text


def _state_without_k3s(seen: PollResult) -> tuple[K3sState, str]:
    if seen.process.blocked is not None:
        return "failed", (
            f"{seen.process.blocked} is missing: restore the database from a backup or a snapshot; "
            "an empty one would create a second cluster"
        )
    if seen.process.refused is not None:
        return "waiting", seen.process.refused
    if seen.process.unleased:
        return "waiting", (
            "during cluster bootstrap, k3s runs only while enough machines respond to the first "
            "server, and too few have responded recently"
        )
    last = seen.process.last_exit
    return ("starting", "k3s is being started") if last is None else _after_exit(seen, last)


def _after_exit(seen: PollResult, last: Exit) -> tuple[K3sState, str]:
    """Return the state and the reason for k3s' last exit, while it is down or crash-looping."""
    error = explain_exit(last.code, last.signal, last.lines)
    if seen.is_crash_loop:
        return "failed", f"k3s is crash-looping: {error.text}"
    return "failed" if error.fails else "starting", error.text


def _why_not_ready(seen: PollResult) -> str | None:
    if seen.process.awaits is not None:
        return f"k3s will join {seen.process.awaits} as soon as that server responds"
    return seen.worker if seen.server is None else _why_server_not_ready(seen, seen.server)


def _why_server_not_ready(seen: PollResult, server: ServerReading) -> str | None:
    if server.obstacle is not None:
        return server.obstacle
    if server.voters is None:
        return "the etcd member list cannot be read"
    if seen.node_name not in server.voters:
        return "this server is not an etcd voting member yet"
    if seen.has_node and (seen.node_name, True) not in (server.nodes or ()):
        if server.nodes is None:
            return "its Node cannot be read"
        exists = (seen.node_name, False) in server.nodes
        return describe_not_ready(seen.conditions) if exists else KnownError.NO_NODE
    return None
