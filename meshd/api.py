"""The local API: HTTP/1.1 and JSON over two Unix sockets, never TCP.

`meshd.sock` (root) serves all routes; `ro.sock` (group `meshd`) serves only the read-only ones.
"""

from __future__ import annotations

import grp
import json
import logging
import math
import os
import re
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Annotated, Literal, Protocol, TypeVar

import msgspec
import trio
from starlette.applications import Starlette
from starlette.datastructures import Headers, MutableHeaders
from starlette.middleware import Middleware
from starlette.requests import ClientDisconnect, Request
from starlette.responses import HTMLResponse, JSONResponse, Response, StreamingResponse
from starlette.routing import Route
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from meshd.domain.history import TIME_MAX_MS
from meshd.errors import MeshdError
from meshd.explain import TOPICS, NoSuchNode, Topic
from meshd.host.net.http_server import METRICS_TYPE, read_body, serve_http
from meshd.node import SeatsWanted
from meshd.ui import HEADERS, document
from roles.membership.maintenance import PAUSE_MAX_S

Body = TypeVar("Body")
Body_contra = TypeVar("Body_contra", contravariant=True)

KEEP_ALIVE_S = 10.0
"""Keep-alive interval of the history stream, by which a client knows that the daemon is alive."""

PODS_TIMEOUT_S = 3.0
"""Timeout for listing pods in Kubernetes. After it the forecast is made without pod names."""

BODY_MAX_BYTES = 1 << 20
"""Request size limit. The largest request lists node ids, and a thousand ids take 55 kB."""

_COUNT_MAX = 999
_EVENT_NUMBER_MAX = 2**63 - 1  # SQLite's largest integer.
_LOCALHOST = re.compile(r"(localhost|127\.0\.0\.1|\[::1\])(:[0-9]+)?", re.IGNORECASE)
_ANY_HOST_PATHS = ("/metrics", "/livez", "/readyz")
"""Paths exempt from the `Host` check: Prometheus may scrape remotely through a forwarded port."""


class Queries(Protocol):
    """The read-only queries that the daemon offers to API clients."""

    def status_json(self) -> bytes: ...
    def topology_json(self) -> bytes: ...
    async def topology_history(self, *, from_ms: int, to_ms: int) -> dict[str, object]: ...
    async def history_updates(self, mark: str) -> list[tuple[str, str, object]]: ...
    def explanation_json(self, topic: Topic, wanted: str | None) -> bytes: ...
    def forecast_json(
        self, lose: Sequence[str], *, add: int, control_plane: int | None
    ) -> bytes: ...
    def ledger_rows(self, *, author: str | None, prefix: str | None) -> list[dict[str, object]]: ...
    def history_rows(self, *, after: int) -> list[dict[str, object]]: ...
    async def wait_for_history(self, *, after: int) -> None: ...
    def kubeconfig_sources(self, recipients: Sequence[str]) -> dict[str, object]: ...
    def metrics(self) -> bytes: ...
    def unready_reason(self) -> str | None: ...
    def stalled_reason(self) -> str | None: ...
    @property
    def workloads(self) -> WorkloadSource: ...


class WorkloadSource(Protocol):
    """The cluster's workloads as JSON. Kubernetes is watched only while a client requests them."""

    async def wait_for_change(self, known: bytes | None) -> bytes: ...
    async def wait_for_sync(self) -> bytes: ...


class Commands(Protocol):
    """The state-changing operations that the daemon offers to root."""

    async def reset(self, wanted: ResetRequest) -> dict[str, object]: ...
    def reset_progress(self) -> dict[str, object]: ...
    async def exclude(self, wanted: ExcludeRequest) -> dict[str, object]: ...
    async def change_seats(self, wanted: SeatsWanted) -> dict[str, object]: ...
    async def prepare_shutdown(self) -> dict[str, object]: ...
    @property
    def tokens(self) -> TokenRequests: ...
    @property
    def upgrades(self) -> MaintenanceRequests[UpgradeRequest]: ...
    @property
    def power(self) -> MaintenanceRequests[PowerRequest]: ...


class MaintenanceRequests(Protocol[Body_contra]):
    """API operations for upgrades, or for reboots and pauses."""

    async def show(self) -> dict[str, object]: ...
    async def request(self, wanted: Body_contra) -> dict[str, object]: ...


class TokenRequests(Protocol):
    """API operations on the cluster's join token."""

    async def show(self) -> dict[str, object]: ...
    async def issue_limited(self, wanted: JoinTokenRequest) -> dict[str, object]: ...
    async def rotate(self, wanted: RotateRequest) -> dict[str, object]: ...
    async def revoke_stolen(self, wanted: StolenRequest) -> dict[str, object]: ...
    async def mark_secured(self, wanted: SecuredRequest) -> dict[str, object]: ...


class ResetRequest(msgspec.Struct, frozen=True, kw_only=True):
    """Request body of `POST /v1/bootstrap/reset`, which starts an etcd cluster reset.

    Args:
        cluster_id: the id that the operator typed to confirm; None for a dry run.
        by: the name of the requesting user.
        readdress: keep the reachable servers, at their current addresses.
        snapshot: path of a local etcd snapshot to restore the database from.
        roll_back: restore `snapshot` even if the cluster works. All servers stop k3s first.
    """

    confirm_dead: tuple[str, ...]
    cluster_id: str | None = None
    by: str = "root"
    readdress: bool = False
    snapshot: Annotated[str, msgspec.Meta(pattern=r"^[^\x00]*$")] | None = None
    roll_back: bool = False


class ExcludeRequest(msgspec.Struct, frozen=True, kw_only=True):
    """Request body of `POST /v1/bootstrap/exclude`. `dry_run` only previews the change."""

    nodes: tuple[str, ...]
    undo: bool = False
    all_but: bool = False
    disks_kept: bool = False
    dry_run: bool = False


class RotateRequest(msgspec.Struct, frozen=True, kw_only=True):
    """Request body of `POST /v1/token` (rotation). `keep` lists Node-less machines to keep."""

    keep: tuple[str, ...] = ()
    dry_run: bool = False


class JoinTokenRequest(msgspec.Struct, frozen=True, kw_only=True):
    """Request body of `POST /v1/token/join`: a token limited by machine count and expiry date."""

    machines: int
    expires: str


class StolenRequest(msgspec.Struct, frozen=True, kw_only=True):
    """Request body of `POST /v1/stolen` (revoke a machine). For `keep` see `RotateRequest`."""

    node: str
    keep: tuple[str, ...] = ()
    dry_run: bool = False


class SecuredRequest(msgspec.Struct, frozen=True, kw_only=True):
    """Request body of `POST /v1/secured`, which clears the warning about a stolen server."""

    node: str


class UpgradeRequest(msgspec.Struct, frozen=True, kw_only=True):
    """Request body of `POST /v1/upgrade`.

    Args:
        data: the keys to set in the maintenance ConfigMap; "" removes one.
        bundle: a local directory to import the files from.
    """

    data: dict[str, str] = {}
    bundle: Annotated[str, msgspec.Meta(pattern=r"^[^\x00]*$")] | None = None
    retry: bool = False
    roll_back: bool = False
    dry_run: bool = False


class PowerRequest(msgspec.Struct, frozen=True, kw_only=True):
    """Request body of `POST /v1/maintenance`, for `nodes`, `all` or the `required` reboots."""

    action: Literal["reboot", "cancel", "pause", "resume", "poweroff"]
    nodes: tuple[str, ...] = ()
    all: bool = False
    required: bool = False
    for_s: Annotated[int, msgspec.Meta(ge=1, le=PAUSE_MAX_S)] = 3600
    force: bool = False
    dry_run: bool = False


def build_app(queries: Queries, commands: Commands | None = None) -> Starlette:
    """Return the ASGI application. Without `commands` it has only read-only routes."""

    async def workloads(_: Request) -> Response:
        return _raw_json(await queries.workloads.wait_for_sync())

    async def ledger(request: Request) -> Response:
        rows = queries.ledger_rows(
            author=request.query_params.get("author"), prefix=request.query_params.get("prefix")
        )
        return _json_object("LedgerEntries", entries=rows)

    async def ledger_get(request: Request) -> Response:
        key = request.query_params.get("key", "")
        rows = [row for row in queries.ledger_rows(author=None, prefix=key) if row["key"] == key]
        return _json_object("LedgerEntries", entries=rows)

    async def events(request: Request) -> Response:
        after = request.query_params.get("after", "0")
        if not _is_number(after, _EVENT_NUMBER_MAX):
            return _bad_request(f"after={after[:40]!r} is not an event number")
        if "text/event-stream" in request.headers.get("accept", ""):
            stream = _stream_events(queries, int(after))
            return StreamingResponse(stream, media_type="text/event-stream")
        return _json_object("Events", events=queries.history_rows(after=int(after)))

    async def kubeconfig(request: Request) -> Response:
        recipients = request.query_params.get("recipients", "").split(",")
        return _json_object("KubeconfigSources", **queries.kubeconfig_sources(recipients))

    async def metrics(_: Request) -> Response:
        return Response(queries.metrics(), headers={"content-type": METRICS_TYPE})

    return Starlette(
        middleware=[Middleware(_LocalhostOnly)],
        exception_handlers={NoSuchNode: _no_such_node},
        routes=[
            Route("/", _page),
            Route("/v1/status", partial(_query, queries.status_json)),
            Route("/v1/plan", partial(_forecast, queries)),
            Route("/v1/picture", partial(_query, queries.topology_json)),
            Route("/v1/workloads", workloads),
            Route("/v1/past", partial(_history, queries)),
            *(Route(f"/v1/explain/{one}", partial(_explain, queries, one)) for one in TOPICS),
            Route("/v1/ledger", ledger),
            Route("/v1/ledger/get", ledger_get),
            Route("/v1/events", events),
            Route("/v1/kubeconfig", kubeconfig),
            *(_command_routes(commands) if commands is not None else ()),
            Route("/metrics", metrics),
            Route("/livez", partial(_probe, queries.stalled_reason)),
            Route("/readyz", partial(_probe, queries.unready_reason)),
        ],
    )


class _LocalhostOnly:
    """Middleware that rejects a `Host` header other than localhost, against DNS rebinding.

    Otherwise a foreign web page could read the API through a TCP port forwarded to the socket.
    """

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async def sent(message: Message) -> None:
            if message["type"] == "http.response.start":
                MutableHeaders(scope=message).update(HEADERS)
            await send(message)

        app = self._app
        if scope["type"] == "http" and scope["path"] not in _ANY_HOST_PATHS:
            host = Headers(scope=scope).get("host", "localhost")
            if not _LOCALHOST.fullmatch(host):
                app = JSONResponse({"error": f"{host!r} is not localhost"}, status_code=403)
        await app(scope, receive, sent)


def open_sockets(run_dir: Path) -> list[socket.socket]:
    """Return listening sockets at `run_dir`/meshd.sock and ro.sock.

    Raises:
        MeshdError: the sockets cannot be created.
    """
    paths = (run_dir / "meshd.sock", run_dir / "ro.sock")
    try:
        run_dir.mkdir(mode=0o755, parents=True, exist_ok=True)
        sockets = [_listen(paths[0], 0o600), _listen(paths[1], 0o660)]
        _set_group(paths[1], "meshd")
    except OSError as error:
        raise MeshdError(
            "MESH-7001",
            f"cannot create the local API's sockets in {run_dir}: {error.strerror or error}",
        ) from error
    return sockets


async def serve_api(queries: Queries, commands: Commands, sockets: Sequence[socket.socket]) -> None:
    """Serve until cancelled, then close and unlink `sockets`. The first socket is root's."""
    apps = [build_app(queries, commands), *(build_app(queries) for _ in sockets[1:])]
    # No timeout: streams are endless, and an operation must not be cancelled halfway.
    serve = partial(serve_http, on_error=_log_error, on_accept_error=_log_error, timeout_s=math.inf)
    try:
        async with trio.open_nursery() as nursery:
            for app, sock in zip(apps, sockets, strict=True):
                nursery.start_soon(serve, app, sock)
    finally:
        for sock in sockets:
            Path(sock.getsockname()).unlink(missing_ok=True)  # noqa: ASYNC240 - Runs when cancelled.
            sock.close()


def _log_error(error: Exception) -> None:
    logging.getLogger(__name__).error("a request to the local API failed", exc_info=error)


def _listen(path: Path, mode: int) -> socket.socket:
    path.unlink(missing_ok=True)
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    # No client can connect before `listen`, so the mode is set in time.
    sock.bind(str(path))
    path.chmod(mode)
    sock.listen(64)
    return sock


def _set_group(path: Path, group: str) -> None:
    try:
        gid = grp.getgrnam(group).gr_gid
    except KeyError:
        return  # Without the group, the socket stays root-only.
    if path.stat().st_gid != gid:  # Under a service, the group comes from the directory.
        with suppress(PermissionError):  # The socket then stays root-only.
            os.chown(path, -1, gid)


async def _query(query: Callable[[], bytes], _: Request) -> Response:
    return _raw_json(query())


async def _explain(queries: Queries, topic: Topic, request: Request) -> Response:
    return _raw_json(queries.explanation_json(topic, request.query_params.get("node")))


async def _forecast(queries: Queries, request: Request) -> Response:
    params = request.query_params
    numbers = [params.get(name, "0") for name in ("add", "control_plane")]
    if not all(_is_number(one, _COUNT_MAX) for one in numbers):
        return _bad_request(f"{[one[:40] for one in numbers]} are not numbers below 1000")
    add, size = map(int, numbers)
    if lose := params.getlist("lose"):
        with trio.move_on_after(PODS_TIMEOUT_S):
            await queries.workloads.wait_for_sync()
    return _raw_json(queries.forecast_json(lose, add=add, control_plane=size or None))


def _command_routes(commands: Commands) -> tuple[Route, ...]:
    async def reset(request: Request) -> Response:
        if request.method == "GET":
            return _json_object("ResetProgress", **commands.reset_progress())
        return await _run_command("Reset", request, ResetRequest, commands.reset)

    async def exclude(request: Request) -> Response:
        return await _run_command("Exclusion", request, ExcludeRequest, commands.exclude)

    async def seats(request: Request) -> Response:
        return await _run_command("Seats", request, SeatsWanted, commands.change_seats)

    async def token(request: Request) -> Response:
        if request.method == "GET":
            return await _respond("Token", commands.tokens.show)
        return await _run_command("Rotation", request, RotateRequest, commands.tokens.rotate)

    async def join(request: Request) -> Response:
        return await _run_command("Token", request, JoinTokenRequest, commands.tokens.issue_limited)

    async def stolen(request: Request) -> Response:
        return await _run_command("Rotation", request, StolenRequest, commands.tokens.revoke_stolen)

    async def secured(request: Request) -> Response:
        return await _run_command("Secured", request, SecuredRequest, commands.tokens.mark_secured)

    return (
        _maintenance_route("Upgrade", UpgradeRequest, lambda: commands.upgrades),
        _maintenance_route("Maintenance", PowerRequest, lambda: commands.power),
        Route("/v1/pre-shutdown", partial(_pre_shutdown, commands), methods=["POST"]),
        Route("/v1/secured", secured, methods=["POST"]),
        Route("/v1/stolen", stolen, methods=["POST"]),
        Route("/v1/token", token, methods=["GET", "POST"]),
        Route("/v1/token/join", join, methods=["POST"]),
        Route("/v1/bootstrap/reset", reset, methods=["GET", "POST"]),
        Route("/v1/bootstrap/exclude", exclude, methods=["POST"]),
        Route("/v1/seats", seats, methods=["POST"]),
    )


def _maintenance_route(
    kind: str, body_type: type[Body], handler: Callable[[], MaintenanceRequests[Body]]
) -> Route:
    async def respond(request: Request) -> Response:
        if request.method != "POST":
            return await _respond(kind, handler().show)
        return await _run_command(f"{kind}Plan", request, body_type, handler().request)

    return Route(f"/v1/{kind.lower()}", respond, methods=["GET", "POST"])


async def _pre_shutdown(commands: Commands, _: Request) -> Response:
    return await _respond("PreShutdown", commands.prepare_shutdown)


async def _run_command(
    kind: str,
    request: Request,
    body_type: type[Body],
    do: Callable[[Body], Awaitable[dict[str, object]]],
) -> Response:
    """Decode and validate the request body, run the operation, and return its result or error."""
    try:
        if (body := await read_body(request, BODY_MAX_BYTES)) is None:
            too_large = {"error": f"the body is larger than {BODY_MAX_BYTES >> 20} MiB"}
            return JSONResponse(too_large, status_code=413, headers={"Connection": "close"})
        wanted = msgspec.json.decode(body, type=body_type)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        return _bad_request(str(error))
    except RecursionError:
        return _bad_request("the body is nested too deeply")
    except ClientDisconnect:
        return _bad_request("the body is truncated")
    size = wanted.control_plane if isinstance(wanted, SeatsWanted) else None
    if size is not None and not 0 < size <= _COUNT_MAX:
        return _bad_request(f"control_plane is not between 1 and {_COUNT_MAX}")
    return await _respond(kind, partial(do, wanted))


def _bad_request(error: str) -> Response:
    return JSONResponse({"error": error}, status_code=400)


async def _respond(kind: str, do: Callable[[], Awaitable[dict[str, object]]]) -> Response:
    """Run an operation and return its result as JSON, or its error with status 409."""
    try:
        return _json_object(kind, **await do())
    except MeshdError as error:
        refusal = {"code": error.code, "cause": error.cause, "fix": error.fix}
        refusal["exit_code"] = str(error.exit_code)
        return JSONResponse({"error": error.what, "refusal": refusal}, status_code=409)


def _json_object(kind: str, **fields: object) -> Response:
    return JSONResponse({"api_version": "meshd/v1", "kind": kind, **fields})


def _raw_json(body: bytes) -> Response:
    return Response(body, media_type="application/json")


async def _no_such_node(_: Request, error: Exception) -> Response:
    return JSONResponse({"error": str(error)}, status_code=404)


async def _probe(reason: Callable[[], str | None], _: Request) -> Response:
    if (problem := reason()) is None:
        return Response("ok\n", media_type="text/plain")
    return Response(f"{problem}\n", status_code=503, media_type="text/plain")


async def _page(_: Request) -> Response:
    return HTMLResponse(document())


async def _history(queries: Queries, request: Request) -> Response:
    params = {name: request.query_params.get(name, "") for name in ("from", "to")}
    for name, text in params.items():
        if text and not _is_number(text, TIME_MAX_MS):
            return _bad_request(f"{name}={text[:40]!r} is not a time in milliseconds since 1970")
    from_ms, to_ms = int(params["from"] or 0), int(params["to"] or TIME_MAX_MS)
    if "text/event-stream" not in request.headers.get("accept", ""):
        return _json_object("Past", **await queries.topology_history(from_ms=from_ms, to_ms=to_ms))
    mark = request.headers.get("last-event-id", "")
    known = mark if re.fullmatch(r"[0-9a-f]{1,16}-[0-9]{1,15}-[0-9]{1,15}", mark) else None
    source = queries.workloads if request.query_params.get("with") == "workloads" else None
    stream = _stream_history(queries, known, from_ms if params["from"] else TIME_MAX_MS, source)
    return StreamingResponse(stream, media_type="text/event-stream")


def _is_number(text: str, most: int) -> bool:
    return re.fullmatch("[0-9]{1,20}", text) is not None and int(text) <= most


async def _stream_history(
    queries: Queries, mark: str | None, from_ms: int, source: WorkloadSource | None
) -> AsyncIterator[str]:
    """Yield server-sent events: the history since `from_ms` or `mark`, then live updates.

    Workloads share this stream because a browser opens only six connections per host. They are sent
    first, so that no client shows the cluster as healthy before it knows them.
    """
    workloads = await source.wait_for_change(None) if source is not None else b""
    if workloads:
        yield f"event: workloads\ndata: {workloads.decode()}\n\n"
    if mark is None:
        past = await queries.topology_history(from_ms=from_ms, to_ms=TIME_MAX_MS)
        mark = str(past["mark"])
        yield f"event: past\nid: {mark}\ndata: {json.dumps(past)}\n\n"
    while True:
        found, newest = await _wait_for_updates(queries, mark, source, workloads)
        if newest != workloads:
            workloads = newest
            yield f"event: workloads\ndata: {workloads.decode()}\n\n"
        elif not found:
            found = [("beat", mark, {})]
        for word, reached, content in found:
            yield f"event: {word}\nid: {reached}\ndata: {json.dumps(content)}\n\n"
            mark = reached


async def _wait_for_updates(
    queries: Queries, mark: str, source: WorkloadSource | None, workloads: bytes
) -> tuple[list[tuple[str, str, object]], bytes]:
    """Return the history after `mark` and the workloads, once either changes or on a timeout."""
    found: list[tuple[str, str, object]] = []

    async def follow(source: WorkloadSource) -> None:
        nonlocal workloads
        workloads = await source.wait_for_change(workloads)
        scope.cancel()

    with trio.move_on_after(KEEP_ALIVE_S) as scope:
        async with trio.open_nursery() as nursery:
            if source is not None:
                nursery.start_soon(follow, source)
            found = await queries.history_updates(mark)
            scope.cancel()
    return found, workloads


async def _stream_events(queries: Queries, number: int) -> AsyncIterator[str]:
    while True:
        for row in queries.history_rows(after=number):
            number = max(number, int(str(row["number"])))
            yield f"id: {number}\ndata: {json.dumps(row)}\n\n"
        await queries.wait_for_history(after=number)
