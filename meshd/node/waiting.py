"""The phase of this node, and the reason that it is waiting.

Invariant: every non-final state names its cause.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import Literal

from ledger import NodeId
from meshd.domain.events import DesiredState, K3sObserved
from meshd.domain.net.ports import api_url
from meshd.domain.records import RELAYS_MAX, Unready, describe_wait
from meshd.domain.text import join_names
from meshd.node.checks.ports import kept_out
from meshd.node.checks.vip import heard_servers
from meshd.node.desired_state import SERVER_SECRETS, WORKER_SECRETS, seat_in
from meshd.node.directory import Directory
from meshd.node.network.relay_paths import servers_out_of_reach
from roles import NO_LEASE, ClusterPlan, GenesisState, RoleWish, Wait, is_willing

NodePhase = Literal["starting", "discovering", "voting", "joining", "steady", "halted", "leaving"]


def waiting_for(
    directory: Directory,
    *,
    wish: RoleWish,
    genesis: GenesisState,
    order: DesiredState,
    observed: K3sObserved | None,
    sealed: Collection[str],
) -> Wait | None:
    """Return what blocks this node from running in its role, or None if nothing does."""
    plan = genesis.plan
    facts = directory[directory.me].facts
    is_offline = facts is not None and facts.node_ip is None and not facts.addresses
    if plan is None and wish != "none" and is_offline:
        return Wait("this machine to get a network address")
    if plan is None and genesis.phase == "discovering" and _is_alone_without_vote(directory):
        return Wait("a machine with this token to respond")  # One is enough if the cluster runs.
    if genesis.phase.startswith("halted") or plan is None:
        return genesis.wait
    seat = seat_in(plan, directory.me, wish)
    if seat == "none":
        return None
    if genesis.phase == "claimed":
        return genesis.wait
    wait = (
        _wait_before_start(directory, plan, seat, genesis, sealed)
        if order.seat == "none"
        else _wait_for_k3s(directory, plan, genesis, order, observed)
    )
    closed = kept_out(directory, whose=directory.me) if wait is not None else None
    if wait is not None and closed is not None:
        wait = replace(wait, text=f"{describe_wait(wait.text)} ({closed})")
    return wait


def _is_alone_without_vote(directory: Directory) -> bool:
    """Return whether this node is a non-voter and has no reachable peer."""
    known = (one.candidate for one in directory.here())
    return not any(one.node != directory.me or is_willing(one) for one in known if one is not None)


def _wait_for_k3s(
    directory: Directory,
    plan: ClusterPlan,
    genesis: GenesisState,
    order: DesiredState,
    observed: K3sObserved | None,
) -> Wait | None:
    if order.stop or order.lease_until == NO_LEASE:
        return genesis.wait
    awaited = observed.awaits if observed is not None else None
    for seat in plan.seats:
        if awaited == api_url(seat.node_ip):
            return _on_server(directory, plan, seat.node)
    if observed is None and directory[directory.me].is_ready:
        return Wait(Unready.FIRST_LOOK.value)
    if observed is not None and observed.state == "ready" != observed.shown:
        return Wait("the other servers to stop k3s for the roll-back")
    if observed is None or observed.state != "ready":
        reason = observed.waiting_for if observed is not None else None
        reason = reason or Unready.TO_BE_READY.value
        lost = _lost_quorum(directory, plan) if genesis.phase == "formed" else None
        lost = lost or _no_path(directory, plan)
        here = f"on this machine: {describe_wait(reason)}"
        return Wait(f"{lost.text}; {here}", lost.on) if lost is not None else Wait(reason)
    return genesis.wait


def phase_of(
    genesis: GenesisState, *, seat: str, waiting: str | None, has_started: bool
) -> NodePhase:
    """Return the node's lifecycle phase, as status shows it."""
    if not has_started:
        return "starting"
    phase = genesis.phase
    if phase.startswith("halted"):
        return "halted"
    if phase in ("claimed", "started", "formed"):
        done = waiting is None and (phase == "formed" or seat == "none")
        return "steady" if done else "joining"
    return "voting" if phase == "voting" else "discovering"


def _wait_before_start(
    directory: Directory,
    plan: ClusterPlan,
    seat: Literal["initialiser", "server", "worker"],
    genesis: GenesisState,
    sealed: Collection[str],
) -> Wait | None:
    first, servers = directory.name(plan.initialiser), [one.node for one in plan.seats]
    match seat:
        case "initialiser":
            return genesis.wait
        case "server":
            missing = [name for name in SERVER_SECRETS if name not in sealed]
            if not missing:
                return _on_server(directory, plan, plan.initialiser)
            text = f"{first} to send the {' and the '.join(missing)}"
            return _on_others(directory, text, [plan.initialiser])
        case "worker":
            names = directory.names(plan.seats)
            if genesis.phase != "formed":
                text = f"the control plane ({names}) to be complete"
            elif any(name not in sealed for name in WORKER_SECRETS):
                text = "a server to send the agent-token"  # Its server list may be stale.
            else:
                text = f"a server ({names}) to respond"
            return _on_others(directory, text, servers)


def _on_server(directory: Directory, plan: ClusterPlan, server: NodeId) -> Wait:
    """Report that this node is waiting for the server that its k3s joins to respond."""
    does = "starts the cluster" if server == plan.initialiser else "joins before this one"
    text = f"k3s on {directory.name(server)} to respond: that server {does}"
    return _on_others(directory, text, [server])


def _on_others(directory: Directory, text: str, nodes: Sequence[NodeId]) -> Wait:
    return Wait(text, tuple(one for one in nodes if one != directory.me))


def _no_path(directory: Directory, plan: ClusterPlan) -> Wait | None:
    """Report that this node is waiting for a network path, if the overlay reaches no server."""
    if plan.network != "overlay":
        return None  # On a LAN, k3s does not use the mesh's paths.
    lost, are_all = servers_out_of_reach(directory)
    if not are_all:
        return None
    names = join_names(sorted(one.name for one in lost), last="or")
    text = f"a path to {names}: none exists through at most {RELAYS_MAX} relays"
    return Wait(text, tuple(one.node for one in lost))


def _lost_quorum(directory: Directory, plan: ClusterPlan) -> Wait | None:
    """Report that this node is waiting for unreachable servers if quorum is lost; else None."""
    alive = {one.node for one in heard_servers(directory, plan)}
    if 2 * len(alive) > len(plan.seats):
        return None
    missing = [seat.node for seat in plan.seats if seat.node not in alive]
    names = ", ".join(map(directory.name, missing))
    counts = f"{len(alive)} of {len(plan.seats)} are (missing: {names})"
    return Wait(f"more servers to be reachable: {counts}", tuple(missing))
