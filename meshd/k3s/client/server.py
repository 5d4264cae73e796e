"""Client that reads the health, etcd members and Nodes of a k3s server over its HTTP API.

Nothing is inferred from the desired state, or from `/ping`, which a server answers even without
etcd (seen with k3s v1.34.1). Connections are kept alive, because a TLS handshake costs more than
the rest of a poll.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from http import HTTPStatus
from typing import Any

import msgspec
import trio

from meshd.domain.net.ports import API_PORT
from meshd.k3s.client.conditions import is_ready
from meshd.k3s.client.member_list_parser import learners_of, members_of, voters_of
from meshd.k3s.client.node_conditions import Condition, bad_conditions
from meshd.k3s.client.polling import Latency
from meshd.k3s.client.transport import (
    Client,
    NoResponse,
    Reply,
    Startup,
    basic_auth,
    describe_credentials,
    describe_failure,
    get,
    request,
    tls_context,
)
from meshd.k3s.datadir.paths import K3sPaths
from meshd.k3s.launch.manifests import LEASE_NAME, LEASE_NAMESPACE

ETCD_FINALIZER = "wrangler.cattle.io/managed-etcd-controller"
"""The finalizer with which k3s keeps a server's deleted Node until its member has left etcd."""
NO_ANSWER = 0
_AUTH_FAILED = (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN)

MemberList = list[dict[str, Any]]
"""The etcd member list in the JSON format of k3s' `/db/info`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class VipLease:
    """kube-vip's Lease: the Node that holds the VIP, and its last renewal by the holder's clock."""

    holder: str
    renewed: str


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerReading:
    """Readiness, etcd members and Nodes from one poll of a k3s server; None where unreadable.

    Args:
        obstacle: why k3s is not ready, as a sentence; None once it is ready.
        api_answers: the Kubernetes API is ready, which happens before k3s as a whole is.
        voters: the Node names of etcd's voting members, sorted.
        members: (Node name, or "" while joining; host of the peer URL) of voters and learners.
        learners: (Node name, etcd member id) of the learners that have started.
        listed: the raw member list from `/db/info`.
        nodes: (name, whether Ready) of all Nodes, sorted.
        deleted: the Nodes that were deleted but are still held by a finalizer.
        conditions: the unhealthy conditions of each Node, by name.
        failed_checks: the lines of `/readyz` that name a failing check.
    """

    obstacle: str | None
    api_answers: bool = False
    voters: tuple[str, ...] | None = None
    members: tuple[tuple[str, str], ...] | None = None
    learners: tuple[tuple[str, int], ...] = ()
    listed: MemberList | None = None
    uid: str | None = None
    nodes: tuple[tuple[str, bool], ...] | None = None
    deleted: tuple[str, ...] = ()
    lease: VipLease | None = None
    conditions: Mapping[str, tuple[Condition, ...]] = field(default_factory=dict)
    failed_checks: tuple[str, ...] = ()


class ServerApi:
    """Client for the local k3s server, authenticated with the certificates on this disk.

    Args:
        passwords: the basic-auth passwords by user name (`server`, `node`).
    """

    def __init__(
        self, paths: K3sPaths, passwords: Mapping[str, str], *, port: int = API_PORT
    ) -> None:
        self._tls = paths.tls
        self._agent = paths.agent
        self._base = f"https://127.0.0.1:{port}"
        self.latency = Latency()
        self._passwords = dict(passwords)
        self._credentials: tuple[int, ...] | None = None
        self._connect_error = ""  # Why the certificates did not load.
        self._as_admin: Client | None = None
        self._as_node: Client | None = None
        self._as_kubelet: Client | None = None
        self._last = ServerReading(obstacle="")
        self._controllers_run = False

    async def close(self) -> None:
        """Close the connections and clear the cached reading."""
        for client in (self._as_admin, self._as_node, self._as_kubelet):
            if client is not None:
                await client.aclose()
        self._as_admin = self._as_node = self._as_kubelet = self._credentials = None
        self._last = ServerReading(obstacle="")
        self._controllers_run = False

    async def read(self, *, thorough: bool) -> ServerReading:
        """Poll API readiness, the etcd members and kube-vip's Lease.

        Nodes are listed only if `thorough` or if k3s was not ready; otherwise the last list is
        kept.
        """
        if not await self._connect():
            self._last = ServerReading(obstacle=self._connect_error)
            return self._last
        thorough = thorough or self._last.obstacle is not None
        membership, refused = await self._members_and_readiness()
        if refused is not None:
            self._controllers_run = False
            may_know = membership.voters and refused == Startup.API  # The API server responded.
            uid = self._last.uid or (await self._uid() if may_know else None)
            self._last = replace(membership, obstacle=refused, uid=uid)
            return self._last
        listed = await self._nodes() if thorough else self._last
        self._last = replace(
            membership,
            obstacle=await self._check_controllers(),
            api_answers=True,
            uid=self._last.uid or await self._uid(),
            nodes=listed.nodes,
            deleted=listed.deleted,
            conditions=listed.conditions,
            lease=await self._lease(),
        )
        return self._last

    async def is_unchanged(self, *, with_lease: bool) -> bool:
        """Quick probe: return whether the API was ready at the last poll and still is.

        If `with_lease`, kube-vip's Lease must also still have the same holder.
        """
        if not await self._connect() or self._last.obstacle is not None:
            return False
        if _failure_in(await self._get(self._as_admin, "/readyz")) is not None:
            return False
        if not with_lease:
            return True
        lease, before = await self._lease(), self._last.lease
        return lease is not None and before is not None and lease.holder == before.holder

    async def _members_and_readiness(self) -> tuple[ServerReading, str | None]:
        """Request the etcd members and API readiness concurrently, since a busy k3s takes seconds.

        Until etcd runs, one request is enough. k3s closes the connection after each error response,
        so a second request would cost both sides a TLS handshake.
        """
        if self._last.voters is None and not self._last.api_answers:
            answer = await self._get(self._as_node, "/db/info", user="server")
            if isinstance(answer, str) or answer.is_server_error:
                return ServerReading(obstacle=None), _failure_in(answer)
        found: list[ServerReading] = []

        async def members() -> None:
            found.append(await self._membership())

        async with trio.open_nursery() as nursery:
            nursery.start_soon(members)
            ready = await self._get(self._as_admin, "/readyz")
        if isinstance(ready, str):
            return found[0], ready
        failed = tuple(line for line in ready.text.splitlines() if line.startswith("[-]"))
        return replace(found[0], failed_checks=failed), _failure_in(ready)

    async def _check_controllers(self) -> str | None:
        """Return why k3s' own controllers are not ready. Success is cached until k3s exits.

        Prefer the kubelet's certificate to the password: k3s runs scrypt on every password, which
        takes 0.1 to 0.25 s of CPU and 32 MiB (seen with v1.34.1), a hundred times more.
        """
        if self._controllers_run:
            return None
        answer: Reply | str = ""
        client = self._as_kubelet = self._as_kubelet or self._kubelet_client()
        if client is not None:
            answer = await self._get(client, "/v1-k3s/readyz")
        is_unknown = not isinstance(answer, str) and answer.status in _AUTH_FAILED
        if client is None or is_unknown:
            answer = await self._get(self._as_node, "/v1-k3s/readyz", user="node")
        failure = _failure_in(answer)
        self._controllers_run = failure is None
        return failure

    def _kubelet_client(self) -> Client | None:
        """Return a client with the local kubelet's certificate, or None if there is none."""
        try:
            context = tls_context(self._tls / "server-ca.crt", self._agent / "client-kubelet.crt")
        except OSError:  # A server without an agent has no such files.
            return None
        return Client(self._base, context)

    async def pods_on(self, node_name: str) -> list[dict[str, Any]] | None:
        """Return a Node's pods in kube-system, or None if they cannot be read."""
        chosen = f"fieldSelector=spec.nodeName%3D{node_name}"
        record = await self._read(f"/api/v1/namespaces/{LEASE_NAMESPACE}/pods?{chosen}")
        return None if record is None else record["items"]

    async def version(self) -> str | None:
        """Return the version of the running API server, or None if it cannot be read."""
        record = await self._read("/version")
        return None if record is None else str(record["gitVersion"])

    async def remove_node(self, name: str) -> bool:
        """Delete a Node that is not Ready, so that k3s removes its etcd member; return success.

        A Ready Node is never deleted: its machine is alive, whatever other nodes reported.
        """
        path = f"/api/v1/nodes/{name}"
        node = await self._read(path)
        if node is None or is_ready(node):
            return False
        return (await self.request("DELETE", path))[0] == HTTPStatus.OK

    async def remove_finalizer(self, name: str) -> bool:
        """Remove k3s' etcd finalizer from a deleted Node; return whether it was removed."""
        path = f"/api/v1/nodes/{name}"
        metadata = (await self._read(path) or {}).get("metadata", {})
        finalizers = metadata.get("finalizers", [])
        if not metadata.get("deletionTimestamp") or ETCD_FINALIZER not in finalizers:
            return False
        remaining = [one for one in finalizers if one != ETCD_FINALIZER]
        # Include the resourceVersion, so that a finalizer added concurrently is not lost.
        changed = {"finalizers": remaining, "resourceVersion": metadata["resourceVersion"]}
        return (await self.request("PATCH", path, {"metadata": changed}))[0] == HTTPStatus.OK

    async def create(self, objects: Iterable[Mapping[str, Any]]) -> bool:
        """Create the objects that are missing; return False on no response or a server error."""
        if not await self._connect():
            return False
        for one in objects:
            status, _ = await self.request("POST", collection_path(one), one)
            if status == NO_ANSWER or status >= HTTPStatus.INTERNAL_SERVER_ERROR:
                return False
        return True

    async def fetch(self, one: Mapping[str, Any]) -> Any:
        """Fetch the object that a manifest names: {} if it is missing, None if the API fails."""
        answer = await self._get(self._as_admin, object_path(one)) if await self._connect() else ""
        if isinstance(answer, str) or answer.is_server_error:
            return None
        return answer.json() if answer.status == HTTPStatus.OK else {}

    async def request(
        self, method: str, path: str, fields: Mapping[str, Any] | None = None
    ) -> tuple[int, dict[str, Any]]:
        """Return the HTTP status and JSON body. `fields` are sent as JSON, in a PATCH as a merge.

        The status is `NO_ANSWER` if no response arrived. A write may still have taken effect.
        """
        if not await self._connect():
            return NO_ANSWER, {}
        assert self._as_admin is not None
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        body, headers = (
            b"" if fields is None else msgspec.json.encode(fields),
            {"Content-Type": kind},
        )
        try:
            answer = await request(
                self._as_admin, method, path, latency=self.latency, content=body, headers=headers
            )
            return answer.status, answer.json() if answer.content[:1] == b"{" else {}
        except (NoResponse, ValueError):
            return NO_ANSWER, {}

    async def _read(self, path: str) -> Any:
        return await self._json(self._as_admin, path) if await self._connect() else None

    async def _connect(self) -> bool:
        """Create the clients, again whenever k3s has renewed its certificates; return success."""
        names = ("server-ca.crt", "client-admin.crt", "client-admin.key")
        files = [self._tls / name for name in names]
        try:
            state = tuple(file.stat().st_mtime_ns for file in files)
            if self._credentials == state:
                return True
            await self.close()
            admin = tls_context(files[0], files[1])
            # No client certificate here: it would take precedence over the password.
            plain = tls_context(files[0])
        except OSError as error:  # Includes ssl.SSLError: a file is damaged or being written.
            self._connect_error = describe_credentials(error, self._tls, Startup.CERTIFICATES)
            return False
        self._as_admin, self._as_node = Client(self._base, admin), Client(self._base, plain)
        self._credentials = state
        return True

    async def _membership(self) -> ServerReading:
        """Return a reading with only the etcd members filled in."""
        record = await self._json(self._as_node, "/db/info", user="server")
        if record is None:
            return ServerReading(obstacle=None)
        return ServerReading(
            obstacle=None,
            voters=voters_of(record),
            members=members_of(record),
            learners=learners_of(record),
            listed=record["members"],
        )

    async def _uid(self) -> str | None:
        record = await self._json(self._as_admin, "/api/v1/namespaces/kube-system")
        return None if record is None else str(record["metadata"]["uid"])

    async def _nodes(self) -> ServerReading:
        """Return a reading with only the Nodes filled in."""
        record = await self._json(self._as_admin, "/api/v1/nodes")
        if record is None:
            return ServerReading(obstacle=None)
        found = sorted(record["items"], key=lambda node: str(node["metadata"]["name"]))
        deleted = (n["metadata"]["name"] for n in found if n["metadata"].get("deletionTimestamp"))
        return ServerReading(
            obstacle=None,
            nodes=tuple((n["metadata"]["name"], is_ready(n)) for n in found),
            deleted=tuple(deleted),
            conditions={n["metadata"]["name"]: bad for n in found if (bad := bad_conditions(n))},
        )

    async def _lease(self) -> VipLease | None:
        path = f"/apis/coordination.k8s.io/v1/namespaces/{LEASE_NAMESPACE}/leases/{LEASE_NAME}"
        record = await self._json(self._as_admin, path)
        spec = (record or {}).get("spec") or {}
        holder = spec.get("holderIdentity")
        return VipLease(holder=holder, renewed=str(spec.get("renewTime"))) if holder else None

    async def _json(self, client: Client | None, path: str, *, user: str | None = None) -> Any:
        answer = await self._get(client, path, user=user)
        if isinstance(answer, str) or answer.status != HTTPStatus.OK:
            return None
        return answer.json()

    async def _get(
        self, client: Client | None, path: str, *, user: str | None = None
    ) -> Reply | str:
        assert client is not None
        password = self._passwords.get(user) if user else None
        headers = None if user is None or password is None else basic_auth(user, password)
        return await get(client, path, latency=self.latency, headers=headers)


def _failure_in(answer: Reply | str) -> str | None:
    if isinstance(answer, str):
        return answer
    return None if answer.status == HTTPStatus.OK else describe_failure(answer)


def collection_path(one: Mapping[str, Any]) -> str:
    """Return the API path of the collection for this object's kind and namespace."""
    version, namespace = one["apiVersion"], one["metadata"].get("namespace")
    root = f"/apis/{version}" if "/" in version else f"/api/{version}"
    within = f"/namespaces/{namespace}" if namespace else ""
    kind = one["kind"].lower()
    plural = f"{kind[:-1]}ies" if kind.endswith("y") else f"{kind}s"
    return f"{root}{within}/{plural}"


def object_path(one: Mapping[str, Any]) -> str:
    """Return the API path of this object."""
    return f"{collection_path(one)}/{one['metadata']['name']}"
