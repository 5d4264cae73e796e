"""Helpers for VIP handovers: list the other servers, connect to an API, and check for kube-vip."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio

from meshd.domain.events import DesiredState
from meshd.k3s.client.kubernetes import ClusterApi
from meshd.k3s.datadir.paths import K3sPaths
from meshd.k3s.vip.probe import why_kube_vip_is_down
from roles import Seat


def is_server(desired: DesiredState) -> bool:
    """Return whether this machine is a server of a formed cluster."""
    return desired.formed and desired.seat in ("initialiser", "server")


def other_servers(desired: DesiredState, node_name: str) -> list[Seat]:
    """Return the other servers, except the excluded ones. Reachable servers come first."""
    seats = desired.plan.seats if desired.plan is not None else ()
    excluded = desired.allowed_nodes.seated if desired.allowed_nodes is not None else ()
    others = [one for one in seats if one.node_name != node_name and one.node not in excluded]
    return sorted(others, key=lambda one: one.node_ip not in desired.join)


@asynccontextmanager
async def connect(
    paths: K3sPaths, address: str | None = None, *, password: str = ""
) -> AsyncIterator[ClusterApi]:
    """Yield a client of the API at `address`, or on this machine, and close it afterwards."""
    api = ClusterApi(paths, address=address, password=password)
    try:
        yield api
    finally:
        with trio.CancelScope(shield=True):
            await api.close()


async def runs_kube_vip(api: ClusterApi, node_name: str) -> bool | None:
    """Return whether kube-vip runs on a Node, or None if the API does not answer."""
    pods = await api.pods_on(node_name)
    return None if pods is None else why_kube_vip_is_down(pods) is None
