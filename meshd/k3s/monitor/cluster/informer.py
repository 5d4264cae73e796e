"""Informer: a read-only cache of all objects of one kind, kept current by list and watch.

Invariant: the cache counts as synced only while the watch is running, and nothing is ever written.
(Kubernetes, "API concepts: Efficient detection of changes".)
"""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing
from http import HTTPStatus
from pathlib import Path
from typing import Generic, TypeVar
from urllib.parse import urlencode

import h11
import msgspec
import trio

from meshd.domain.net.ports import API_PORT
from meshd.k3s.client.pods import KubeObject, Pod
from meshd.k3s.client.polling import REQUEST_TIMEOUT_MAX_S
from meshd.k3s.client.transport import Client, NoResponse, tls_context
from meshd.k3s.datadir.paths import AGENT_PORT, K3sPaths
from meshd.k3s.monitor.cluster.workloads import PodSet

OBJECTS_MAX = 5000
"""The cache limit per kind: fifty pods on each of a hundred machines."""

PAGE_OBJECTS = 250
WATCH_S = 30
"""The server-side timeout of a watch. A watch that is idle for longer has lost its server."""

RETRY_S = 3.0
TOO_MANY_S = 300.0
_SPACING_S = 0.5  # The minimum time between the starts of two watches.
_LINE_BYTES_MAX = 8 << 20  # etcd rejects objects larger than 1.5 MiB.

NO_RESPONSE = "the Kubernetes API does not respond on this machine"
REFUSED = "the Kubernetes API denies this machine access to them"
TOO_MANY = f"the cluster has more than {OBJECTS_MAX} pods or workloads"

Cached = TypeVar("Cached", Pod, PodSet)


class _SyncError(Exception):
    """The cache could not be synced. The message is the reason, as a clause."""


class _TooMany(_SyncError):
    """The cluster has more objects than the cache limit."""


class _ListMeta(KubeObject, frozen=True):
    resource_version: str = ""
    next_page: str = msgspec.field(default="", name="continue")
    remaining_item_count: int = 0


class _ListPage(msgspec.Struct):
    metadata: _ListMeta
    items: list[msgspec.Raw] | None = None


class _WatchEvent(msgspec.Struct):
    type: str
    object: msgspec.Raw


class WatchingClient(Client):
    """HTTPS client that can also stream a response line by line. For use by one task."""

    async def lines(self, path: str, *, silence_s: float) -> AsyncGenerator[bytes]:
        """Send a GET request, and yield the lines of the response as they arrive.

        Raises:
            NoResponse: the request was refused, broke off, or was idle for `silence_s`.
        """
        try:
            sock = await self._connect(REQUEST_TIMEOUT_MAX_S)
            head = h11.Request(method="GET", target=path, headers=self._base_headers)
            await self._send(sock, (head, h11.EndOfMessage()), REQUEST_TIMEOUT_MAX_S)
            rest = b""
            while not isinstance(event := self._http.next_event(), h11.EndOfMessage):
                if event is h11.NEED_DATA:
                    await self._receive(sock, silence_s)
                elif isinstance(event, h11.Data) and len(rest) < _LINE_BYTES_MAX:
                    *whole, rest = (rest + event.data).split(b"\n")
                    for line in whole:
                        yield line
                elif not isinstance(event, h11.Response) or event.status_code != HTTPStatus.OK:
                    raise NoResponse(self.base)
            if self._http.our_state is h11.DONE and self._http.their_state is h11.DONE:
                self._http.start_next_cycle()
        except (trio.TooSlowError, OSError, h11.ProtocolError) as error:
            raise NoResponse(self.base) from error
        finally:
            if self._http.our_state is not h11.IDLE:
                await self.aclose()


class ApiEndpoint(msgspec.Struct, frozen=True, kw_only=True):
    """The URL of the local Kubernetes API endpoint, and the credentials for it."""

    base: str
    authority: Path
    certificate: Path  # The key is in the same directory.

    def client(self) -> WatchingClient:
        """Return a new client with the certificates now on disk; may raise `OSError`.

        The files are read each time because k3s renews them.
        """
        return WatchingClient(self.base, tls_context(self.authority, self.certificate))


def local_endpoint(paths: K3sPaths, *, is_server: bool) -> ApiEndpoint:
    """Return the local API endpoint. A worker uses its k3s controller's right to watch all pods."""
    if is_server:
        port, certificate = API_PORT, paths.tls / "client-admin.crt"
    else:
        port, certificate = AGENT_PORT, paths.agent / "client-k3s-controller.crt"
    base, authority = f"https://127.0.0.1:{port}", certificate.with_name("server-ca.crt")
    return ApiEndpoint(base=base, authority=authority, certificate=certificate)


class Informer(Generic[Cached]):
    """Informer that caches the objects at one path of the Kubernetes API.

    Attributes:
        objects: the cached objects, by namespace and name.
        is_synced: the cache is complete and current.
        problem: why it is not synced, as a clause; None until the first response.
        changes: a counter that increases whenever one of these attributes changes.
    """

    def __init__(self, path: str, kind: type[Cached]) -> None:
        self._path = path
        self._decoder: msgspec.json.Decoder[Cached] = msgspec.json.Decoder(kind)
        self.objects: dict[tuple[str, str], Cached] = {}
        self.is_synced = False
        self.problem: str | None = None
        self.changes = 0

    async def run(self, access: ApiEndpoint) -> None:
        """List and watch until cancelled, and start over after any error."""
        while True:
            retry_s = RETRY_S
            try:
                await self._list_and_watch(access.client())
            except (_SyncError, NoResponse, OSError, msgspec.DecodeError) as error:
                self.problem = str(error) if isinstance(error, _SyncError) else NO_RESPONSE
                self.objects, self.is_synced = {}, False
                self.changes += 1
                retry_s = TOO_MANY_S if isinstance(error, _TooMany) else RETRY_S
            await trio.sleep(retry_s)

    async def _list_and_watch(self, client: WatchingClient) -> None:
        """List, then watch until the server reports an error such as an expired version."""
        try:
            version: str | None = await self._list(client)
            while version is not None:
                soonest = trio.current_time() + _SPACING_S
                version = await self._watch(client, version)
                await trio.sleep_until(soonest)
        finally:
            await client.aclose()

    async def _list(self, client: WatchingClient) -> str:
        found: dict[tuple[str, str], Cached] = {}
        query = {"limit": str(PAGE_OBJECTS)}
        while True:
            target = f"{self._path}?{urlencode(query)}"
            answer = await client.request("GET", target, within_s=REQUEST_TIMEOUT_MAX_S)
            if answer.status != HTTPStatus.OK:
                raise _SyncError(REFUSED if answer.status == HTTPStatus.FORBIDDEN else NO_RESPONSE)
            page = msgspec.json.decode(answer.content, type=_ListPage)
            for one in map(self._decoder.decode, page.items or ()):
                found[one.metadata.namespace, one.metadata.name] = one
            if len(found) + page.metadata.remaining_item_count > OBJECTS_MAX:
                raise _TooMany(TOO_MANY)
            if not page.metadata.next_page:
                self.objects, self.is_synced, self.problem = found, True, None
                self.changes += 1
                return page.metadata.resource_version
            query["continue"] = page.metadata.next_page

    async def _watch(self, client: WatchingClient, version: str) -> str | None:
        """Apply events until the watch ends; return the version to resume at, or None to relist."""
        query = {"watch": "true", "allowWatchBookmarks": "true", "timeoutSeconds": WATCH_S}
        target = f"{self._path}?{urlencode({**query, 'resourceVersion': version})}"
        lines = client.lines(target, silence_s=WATCH_S + REQUEST_TIMEOUT_MAX_S)
        async with aclosing(lines):
            async for line in lines:
                event = msgspec.json.decode(line, type=_WatchEvent)
                if event.type == "ERROR":
                    return None
                header = msgspec.json.decode(event.object, type=_ListPage)
                version = header.metadata.resource_version
                if event.type != "BOOKMARK":
                    one = self._decoder.decode(event.object)
                    self._apply_event(one, is_gone=event.type == "DELETED")
        return version

    def _apply_event(self, one: Cached, *, is_gone: bool) -> None:
        key = one.metadata.namespace, one.metadata.name
        self.changes += is_gone or self.objects.get(key) != one
        self.objects[key] = one
        if is_gone:
            del self.objects[key]
        if len(self.objects) > OBJECTS_MAX:
            raise _TooMany(TOO_MANY)
