"""Before a shutdown, wait until other machines stop sending requests to this machine's pods."""

from __future__ import annotations

import ssl
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from http import HTTPStatus
from typing import Any

import trio

from meshd.domain.net.ports import api_url
from meshd.k3s.client.transport import Client, NoResponse, tls_context
from meshd.k3s.datadir.paths import K3sPaths
from meshd.k3s.failover.pods import ready_endpoints

SLICES = "/apis/discovery.k8s.io/v1/endpointslices"

TIMEOUT_S = 10.0
NO_RESPONSE_S = 3.0
"""Give up after this long without a response from any server: no quorum is left to act."""

PROXIES_S = 3.0
"""Time for proxies to catch up: kube-proxy syncs every second, Traefik at most every 2 s.

The duration of the endpoint removal is added, because a slow cluster has slow proxies too.
"""

POLL_S = 0.3


def has_shared_endpoint(slices: Iterable[Mapping[str, Any]], node_name: str) -> bool:
    """Return whether an EndpointSlice has a ready endpoint both on this Node and elsewhere."""
    placed = ({each.get("nodeName") for each in ready_endpoints(one)} for one in slices)
    return any(node_name in nodes and len(nodes) > 1 for nodes in placed)


async def wait_for_removal(paths: K3sPaths, node_name: str, servers: Sequence[str]) -> bool:
    """Wait until this Node has left the Services that have other endpoints; False on timeout.

    `servers` are the addresses of the other servers, whose APIs are polled.
    """
    context = _client_context(paths)
    if context is None or not servers:
        return False
    is_removed = False
    began = trio.current_time()

    async def poll(client: Client) -> None:
        nonlocal is_removed
        try:
            while not is_removed:
                slices = await _list_slices(client)
                if slices is not None:
                    is_removed |= not has_shared_endpoint(slices, node_name)
                    scope.deadline = min(began + TIMEOUT_S, trio.current_time() + NO_RESPONSE_S)
                await trio.sleep(0 if is_removed else POLL_S)
            scope.cancel()
        finally:
            await client.aclose()

    with trio.move_on_after(NO_RESPONSE_S) as scope:
        async with trio.open_nursery() as nursery:
            for address in servers:
                nursery.start_soon(poll, Client(api_url(address), context))
    if is_removed:
        await trio.sleep(PROXIES_S + trio.current_time() - began)
    return is_removed


async def _list_slices(client: Client) -> list[dict[str, Any]] | None:
    with suppress(NoResponse, ValueError):
        answer = await client.request("GET", SLICES, within_s=NO_RESPONSE_S)
        if answer.status == HTTPStatus.OK:
            return answer.json().get("items") or []
    return None


def _client_context(paths: K3sPaths) -> ssl.SSLContext | None:
    """Return credentials that may list EndpointSlices: kube-proxy's, or else a server's own."""
    for directory, name in ((paths.agent, "client-kube-proxy"), (paths.tls, "client-admin")):
        with suppress(OSError):  # Includes ssl.SSLError.
            return tls_context(directory / "server-ca.crt", directory / f"{name}.crt")
    return None
