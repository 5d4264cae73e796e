"""Construction of the mesh from the daemon's settings, and its wiring to the node."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from pathlib import Path

import trio
from structlog.typing import FilteringBoundLogger

from ledger import NodeId
from meshd.config import Settings
from meshd.daemon.resources import Resources
from meshd.errors import MeshdError
from meshd.host.clock import read_moment
from meshd.k3s.launch.environment import download_env, proxy_for
from meshd.k3s.launch.kairos.stages import RecordEvent
from meshd.mesh import LibP2PMesh
from meshd.mesh.relay.server import Relay
from meshd.mesh.wan.dht import bootstrap_nodes
from meshd.mesh.wan.discovery import ClusterView, WanOptions
from meshd.node import Node
from meshd.observe.metrics import Counters
from roles.membership.allow_list import FOLLOWED

RELAY_FULL_INTERVAL_S = 600.0
"""Minimum interval between two `relay_full` events."""


def build_mesh(opened: Resources) -> LibP2PMesh:
    """Build this node's mesh, without starting it."""
    settings, store = opened.settings, opened.store
    return LibP2PMesh(
        private_key=opened.identity.private_key,
        network=settings.network,
        keyring=opened.keyring,
        listen=settings.listen,
        read_moment=read_moment,
        discovery=settings.discovery,
        seeds=settings.seeds,
        remembered=dict(store.load().peers),
        interface=settings.interface,
        not_ours=[settings.vip] if settings.vip is not None else [],
        log=partial(_log_mesh_event, opened.log),
        relay_service=settings.relay_service,
        relay_rate_bytes_per_s=settings.relay_rate_bytes_per_s,
        afar=site_discovery_of(settings, store.sites_file),
    )


def site_discovery_of(settings: Settings, file: Path) -> WanOptions:
    """Return the settings for discovering other sites, with only the configured methods enabled."""
    first = bootstrap_nodes(settings)
    url = settings.meeting_url if "https" in settings.discovery else None
    variables = download_env(settings) if url else {}
    return WanOptions(
        dht_nodes=first,
        url=url,
        proxy=proxy_for(url, variables) if url else None,
        variables=variables,
        opens_port=settings.open_port and bool(first or url),
        file=file,
    )


def membership_of(node: Node) -> ClusterView:
    """Return the membership data that the mesh needs to search for peers at other sites."""
    directory, plan = node.directory, node.standing.plan
    present = directory.present()
    seats = {seat.node for seat in plan.seats} if plan is not None else set()
    away = [one.node for one in directory if one.node not in present and not one.is_outside]
    behind: list[NodeId] = []
    if node.roll is not None and node.me in seats:
        behind = [
            one for one in away if node.roll.includes(one) and not _has_same_allow_list(node, one)
        ]
    # A token rotation needs a majority of the servers.
    may_have_missed = node.standing.formed and 2 * len(seats & present) <= len(seats)
    return ClusterView(
        present=present,
        is_waiting=not node.standing.formed or not seats <= present,
        behind=tuple(behind),
        ahead=tuple(sorted(away, key=lambda one: one not in seats)) if may_have_missed else (),
        names={one: directory.name(one) for one in away},
    )


def _has_same_allow_list(node: Node, other: NodeId) -> bool:
    """Return whether `other` has published that it uses the same allow-list as this node."""
    entries = node.replica.get(f"node/{other}/{FOLLOWED}")
    return node.roll is not None and any(one.value == node.roll.digest for one in entries)


async def watch_relay(relay: Relay, counters: Counters, log_event: RecordEvent) -> None:
    """Expose the relay's counters as metrics, and record an event when the relay is full."""
    counters.relayed = lambda: (relay.active, relay.carried_bytes)
    while True:
        why = await relay.wait_full()
        with suppress(MeshdError):  # Status already reports the disk error.
            await log_event("relay_full", f"this machine refused to relay a connection: {why}")
        await trio.sleep(RELAY_FULL_INTERVAL_S)


def _log_mesh_event(log: FilteringBoundLogger, kind: str, text: str) -> None:
    # Two meshd networks on one LAN are not a problem, so that is not a warning.
    (log.info if kind == "other_network_near" else log.warning)(kind, text=text)
