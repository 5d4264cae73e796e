"""Generic client for the Kubernetes API and etcd member list of the local or a remote server."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from http import HTTPStatus
from pathlib import Path

import msgspec

from meshd.domain.net.ports import api_url
from meshd.k3s.client.server import MemberList, ServerApi
from meshd.k3s.client.transport import NoResponse, basic_auth
from meshd.k3s.datadir.paths import K3sPaths

SNAPSHOT_TIMEOUT_S = 300.0


class ClusterApi(ServerApi):
    """Client for one server's API, using the local k3s credentials. For one task at a time.

    Args:
        password: the basic-auth password for `/db/info`, which is read only on the local server.
        address: the IP address of a remote server; None for the local one.
    """

    def __init__(self, paths: K3sPaths, *, password: str = "", address: str | None = None) -> None:
        super().__init__(paths, {"server": password})
        if address is not None:
            self._base = api_url(address)

    async def members(self) -> MemberList | None:
        """Return etcd's member list as agreed by a quorum, or None if it cannot be read."""
        if not await self._connect():
            return None
        record = await self._json(self._as_node, "/db/info", user="server")
        return None if record is None else record["members"]

    async def metrics(self) -> str | None:
        """Return the API server's Prometheus metrics, or None if they cannot be read."""
        answer = await self._get(self._as_admin, "/metrics") if await self._connect() else ""
        return None if isinstance(answer, str) or answer.status != HTTPStatus.OK else answer.text

    async def manage_snapshots(self, operation: str, names: Sequence[str]) -> str:
        """Send the request of `k3s etcd-snapshot`; return why it failed, or "".

        It uses k3s' default directory, and neither S3 nor zip (k3s pkg/etcd/snapshot_handler.go).
        """
        if not await self._connect() or self._as_node is None:
            return self._connect_error
        try:
            answer = await self._as_node.request(
                "POST",
                "/db/snapshot",
                within_s=SNAPSHOT_TIMEOUT_S,
                content=msgspec.json.encode(
                    {"operation": operation, "name": names, "compress": False}
                ),
                headers=basic_auth("server", self._passwords["server"]),
            )
        except NoResponse:
            return "k3s did not respond"
        return (
            "" if answer.status == HTTPStatus.OK else f"HTTP {answer.status}: {answer.text[:300]}"
        )


@asynccontextmanager
async def local_api(paths: K3sPaths) -> AsyncIterator[ClusterApi]:
    """Yield a client of this server for a command, which has no token but k3s' own file."""
    api = ClusterApi(paths, password=read_password(paths.server / "token"))
    try:
        yield api
    finally:
        await api.close()


def read_password(file: Path) -> str:
    """Return the password in a token file of k3s: `K10<hash>::<user>:<password>`."""
    return file.read_text(encoding="utf-8").strip().partition("::")[2].partition(":")[2]
