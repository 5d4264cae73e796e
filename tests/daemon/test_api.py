"""The local API over its Unix sockets, as a client sees it."""

from __future__ import annotations

import grp
import json
import os
import re
import socket
import stat
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import httpx
import pytest
import trio
import trio.testing
from syrupy.assertion import SnapshotAssertion

from meshd.api import (
    BODY_MAX_BYTES,
    ExcludeRequest,
    ResetRequest,
    build_app,
    open_sockets,
    serve_api,
)
from meshd.cli.client import Client
from meshd.errors import MeshdError, UsageError
from meshd.explain import NoSuchNode
from meshd.node import SeatsWanted
from tests.timeouts import WAIT_MAX_S


class FakeWorkloads:
    """Fake source of the workloads that a daemon reads from Kubernetes."""

    def __init__(self) -> None:
        self.told = b'{"state":"reading"}'
        self.changed = trio.Event()
        self.questions = 0

    async def wait_for_change(self, known: bytes | None) -> bytes:
        self.questions += 1
        if known == self.told:
            await self.changed.wait()
            self.changed = trio.Event()
        return self.told

    async def wait_for_sync(self) -> bytes:
        return b'{"state":"known"}'


class FakeQueries:
    """Fake implementation of the daemon's read-only queries."""

    def __init__(self) -> None:
        self.history = [{"number": 1, "wall_ms": 5, "kind": "started", "text": "hello"}]
        self.grew = trio.Event()
        self.workloads = FakeWorkloads()
        self.unready: str | None = "2 of 3 voters seen"

    def status_json(self) -> bytes:
        return b'{"api_version":"meshd/v1","kind":"Status"}'

    def topology_json(self) -> bytes:
        return b'{"api_version":"meshd/v1","kind":"Picture"}'

    async def topology_history(self, *, from_ms: int, to_ms: int) -> dict[str, object]:
        return {"start": {"at_ms": from_ms}, "changes": [], "to_ms": to_ms, "mark": "f-7-2"}

    async def history_updates(self, mark: str) -> list[tuple[str, str, object]]:
        if mark == "f-9-2":
            await trio.sleep_forever()
        number = int(mark.split("-")[1]) + 1
        return [("change", f"f-{number}-2", {"patch": {}})]

    def explanation_json(self, topic: str, wanted: str | None) -> bytes:
        if wanted == "nobody":
            raise NoSuchNode("'nobody' names no node; known nodes: n1")
        return json.dumps({"kind": "Explanation", "topic": topic, "node": wanted}).encode()

    def forecast_json(self, lose: Sequence[str], *, add: int, control_plane: int | None) -> bytes:
        if "nobody" in lose:
            raise NoSuchNode("'nobody' names no node; known nodes: n1")
        return json.dumps({"lose": lose, "add": add, "control_plane": control_plane}).encode()

    def ledger_rows(self, *, author: str | None, prefix: str | None) -> list[dict[str, object]]:
        keys = ["genesis/1/claim", "node/a/facts", "node/a/facts-of-old"]
        return [{"key": key, "author": author} for key in keys if key.startswith(prefix or "")]

    def history_rows(self, *, after: int) -> list[dict[str, object]]:
        return [dict(row) for row in self.history if int(str(row["number"])) > after]

    async def wait_for_history(self, *, after: int) -> None:
        await self.grew.wait()

    def kubeconfig_sources(self, recipients: Sequence[str]) -> dict[str, object]:
        return {"file": None, "sealed": list(recipients)}

    def metrics(self) -> bytes:
        return b"meshd_generation 1.0\n"

    def unready_reason(self) -> str | None:
        return self.unready

    def stalled_reason(self) -> str | None:
        return None


@pytest.fixture
def node() -> FakeQueries:
    return FakeQueries()


class FakeCommands:
    """Fake command handler that records requests, and rejects any cluster id but `c1`."""

    def __init__(self) -> None:
        self.asked: list[ResetRequest] = []
        self.upgrades = self.power = SimpleNamespace(show=None, request=None)
        self.tokens = SimpleNamespace(
            show=None, issue_limited=None, rotate=None, revoke_stolen=None, mark_secured=None
        )

    async def reset(self, wanted: ResetRequest) -> dict[str, object]:
        self.asked.append(wanted)
        if wanted.cluster_id not in (None, "c1"):
            raise UsageError("MESH-4024", "another id", fix="type c1")
        return {"begun": wanted.cluster_id is not None}

    async def prepare_shutdown(self) -> dict[str, object]:
        return {"k3s_stopped": True}

    def reset_progress(self) -> dict[str, object]:
        return {"stage": "asked"}

    async def exclude(self, wanted: ExcludeRequest) -> dict[str, object]:
        if wanted.nodes == ("x9",):
            raise NoSuchNode("'x9' names no node; known nodes: n1")
        return {"changed": wanted.nodes}

    async def change_seats(self, wanted: SeatsWanted) -> dict[str, object]:
        if wanted.control_plane == 4:
            raise UsageError("MESH-7069", "4 bear no more than 3", fix="ask for 3")
        return {"control_plane": wanted.control_plane, "begun": not wanted.dry_run}


@pytest.fixture
def operable() -> FakeCommands:
    return FakeCommands()


@pytest.fixture
async def client(
    tmp_path: Path, node: FakeQueries, operable: FakeCommands
) -> AsyncIterator[httpx.AsyncClient]:
    sockets = open_sockets(tmp_path / "run")
    transport = httpx.AsyncHTTPTransport(uds=str(tmp_path / "run" / "ro.sock"))
    async with (
        trio.open_nursery() as nursery,
        httpx.AsyncClient(transport=transport, base_url="http://localhost") as http,
    ):
        nursery.start_soon(serve_api, node, operable, sockets)
        yield http
        nursery.cancel_scope.cancel()
    assert not list((tmp_path / "run").iterdir()), "a stopped daemon leaves no socket behind"


async def test_status_is_returned_unchanged(client: httpx.AsyncClient) -> None:
    answer = await client.get("/v1/status")
    assert (answer.status_code, answer.json()["kind"]) == (200, "Status")


@pytest.mark.parametrize(
    "sent",
    [
        (
            b"GET / HTTP/1.1\r\nHost: localhost\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
            b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: x\r\n\r\nmore"
        ),
        (
            b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\4\0\0\0\0\0"
            b"\0\0\x09\1\5\0\0\0\1\x82\x86\x04\x02/\xff\x01\x01x"
        ),
    ],
    ids=["a WebSocket that talks too soon", "HTTP/2 with a path that is not ASCII"],
)
async def test_a_reader_cannot_end_the_daemon_with_a_malformed_request(
    client: httpx.AsyncClient, tmp_path: Path, sent: bytes
) -> None:
    with trio.fail_after(WAIT_MAX_S):
        async with await trio.open_unix_socket(tmp_path / "run" / "ro.sock") as stream:
            await stream.send_all(sent)
            await stream.send_eof()
            with suppress(trio.BrokenResourceError):
                _ = [part async for part in stream]
        answer = await client.get("/v1/status")
    assert answer.status_code == 200


async def test_the_query_parameters_reach_the_forecast(client: httpx.AsyncClient) -> None:
    answer = await client.get("/v1/plan?lose=n1&lose=n2&add=2&control_plane=5")
    assert answer.json() == {"lose": ["n1", "n2"], "add": 2, "control_plane": 5}
    answer = await client.get("/v1/plan")
    assert answer.json() == {"lose": [], "add": 0, "control_plane": None}
    assert (await client.get("/v1/plan?lose=nobody")).status_code == 404
    for wrong in ("add=-1", "add=1000", "control_plane=five", "add="):
        assert (await client.get(f"/v1/plan?{wrong}")).status_code == 400


async def test_the_topology_is_served_on_the_read_only_socket(
    client: httpx.AsyncClient,
) -> None:
    assert (await client.get("/v1/picture")).json()["kind"] == "Picture"


async def test_the_page_is_read_only_and_served_only_to_localhost(
    client: httpx.AsyncClient,
) -> None:
    page = await client.get("/")
    assert "script-src 'sha256-" in page.text
    assert "frame-ancestors 'none'" in page.headers["content-security-policy"]
    assert page.headers["cross-origin-resource-policy"] == "same-origin"
    assert (await client.post("/")).status_code == 405
    for host, code in {"localhost:7950": 200, "[::1]": 200, "evil.example": 403, "": 403}.items():
        for path in ("/", "/v1/status", "/v1/past?from=0"):
            answer = await client.get(path, headers={"host": host})
            assert (answer.status_code, host, path) == (code, host, path)
        # Prometheus may connect through a port that the operator forwards.
        assert (await client.get("/metrics", headers={"host": host})).status_code == 200


async def test_a_streaming_client_gets_keep_alives(
    client: httpx.AsyncClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshd.api.KEEP_ALIVE_S", 0.01)
    async with await trio.open_unix_socket(tmp_path / "run" / "ro.sock") as stream:
        head = "Host: localhost\r\nAccept: text/event-stream\r\nLast-Event-ID: f-9-2\r\n"
        await stream.send_all(f"GET /v1/past HTTP/1.1\r\n{head}\r\n".encode())
        received = b""
        with trio.fail_after(WAIT_MAX_S):
            while received.count(b"event: beat") < 2:
                received += await stream.receive_some()
    assert b"event: beat\nid: f-9-2\n" in received


async def test_history_is_queried_by_time(client: httpx.AsyncClient) -> None:
    past = (await client.get("/v1/past", params={"from": "5", "to": "9"})).json()
    assert (past["kind"], past["start"], past["to_ms"]) == ("Past", {"at_ms": 5}, 9)
    for bad in ("-1", "yesterday", "9" * 40, "٣"):
        answer = await client.get("/v1/past", params={"from": bad})
        assert (answer.status_code, "1970" in answer.json()["error"]) == (400, True)


@pytest.mark.parametrize(
    ("mark", "told"),
    [
        ("", ["past f-7-2", "change f-8-2", "change f-9-2"]),
        ("8-2", ["past f-7-2", "change f-8-2", "change f-9-2"]),
        ("nonsense", ["past f-7-2", "change f-8-2", "change f-9-2"]),
        ("f-8-2", ["change f-9-2"]),
    ],
)
async def test_a_history_stream_resumes_at_its_cursor(
    client: httpx.AsyncClient, tmp_path: Path, mark: str, told: list[str]
) -> None:
    head = f"Accept: text/event-stream\r\nLast-Event-ID: {mark}\r\n"
    received = b""
    async with await trio.open_unix_socket(tmp_path / "run" / "ro.sock") as stream:
        await stream.send_all(f"GET /v1/past HTTP/1.1\r\nHost: localhost\r\n{head}\r\n".encode())
        with trio.fail_after(WAIT_MAX_S):
            while b"id: f-9-2\ndata: {" not in received:
                received += await stream.receive_some()
    assert re.findall(r"event: (\w+)\nid: (\S+)", received.decode()) == [
        tuple(one.split()) for one in told
    ]


async def test_the_ledger_can_be_filtered_and_queried_for_one_key(
    client: httpx.AsyncClient,
) -> None:
    listed = await client.get("/v1/ledger", params={"author": "n1", "prefix": "node/"})
    assert [row["key"] for row in listed.json()["entries"]] == [
        "node/a/facts",
        "node/a/facts-of-old",
    ]
    assert listed.json()["entries"][0]["author"] == "n1"
    got = await client.get("/v1/ledger/get", params={"key": "node/a/facts"})
    assert [row["key"] for row in got.json()["entries"]] == ["node/a/facts"]


async def test_events_can_be_listed(client: httpx.AsyncClient, node: FakeQueries) -> None:
    assert (await client.get("/v1/events")).json()["events"] == node.history
    assert (await client.get("/v1/events", params={"after": 1})).json()["events"] == []
    assert (await client.get("/v1/events", params={"after": "x"})).status_code == 400


async def test_events_can_be_followed(
    client: httpx.AsyncClient, node: FakeQueries, tmp_path: Path
) -> None:
    async with await trio.open_unix_socket(tmp_path / "run" / "meshd.sock") as stream:
        await stream.send_all(
            b"GET /v1/events HTTP/1.1\r\nHost: localhost\r\nAccept: text/event-stream\r\n\r\n"
        )
        received = b""
        while b"hello" not in received:
            received += await stream.receive_some()
        assert b"world" not in received
        node.history.append({"number": 2, "wall_ms": 6, "kind": "formed", "text": "world"})
        node.grew.set()
        while b"world" not in received:
            received += await stream.receive_some()
    assert received.count(b"hello") == 1
    # The server keeps serving others after a streaming client disconnects.
    assert (await client.get("/livez")).status_code == 200


async def test_the_cli_client_works_with_the_api(
    client: httpx.AsyncClient, node: FakeQueries, operable: FakeCommands, tmp_path: Path
) -> None:
    commands = Client(tmp_path / "run", timeout_s=WAIT_MAX_S)
    status = await trio.to_thread.run_sync(commands.get, "/v1/status")
    assert status["kind"] == "Status"
    events = commands.follow("/v1/events")
    assert (await trio.to_thread.run_sync(next, events))["text"] == "hello"
    node.history.append({"number": 2, "wall_ms": 6, "kind": "formed", "text": "world"})
    node.grew.set()
    assert (await trio.to_thread.run_sync(next, events))["text"] == "world"
    wanted = {"confirm_dead": ["n2"], "snapshot": None, "cluster_id": "c1"}
    begun = await trio.to_thread.run_sync(commands.post, "/v1/bootstrap/reset", wanted)
    assert begun["begun"] is True


async def test_metrics_are_text_that_every_scraper_reads(client: httpx.AsyncClient) -> None:
    answer = await client.get("/metrics")
    assert (answer.status_code, answer.text) == (200, "meshd_generation 1.0\n")
    assert answer.headers["content-type"] == "text/plain; version=0.0.4; charset=utf-8"


async def test_failing_probes_give_the_reason(client: httpx.AsyncClient, node: FakeQueries) -> None:
    assert (await client.get("/livez")).status_code == 200
    answer = await client.get("/readyz")
    assert (answer.status_code, answer.text) == (503, "2 of 3 voters seen\n")
    node.unready = None
    assert (await client.get("/readyz")).status_code == 200


def test_the_sockets_are_private_and_replace_those_of_a_killed_daemon(tmp_path: Path) -> None:
    for sock in open_sockets(tmp_path):
        sock.close()  # The file stays, as after SIGKILL.
    sockets = open_sockets(tmp_path)
    modes = [stat.S_IMODE((tmp_path / name).stat().st_mode) for name in ("meshd.sock", "ro.sock")]
    assert modes == [0o600, 0o660]
    with socket.socket(socket.AF_UNIX) as client:
        client.connect(str(tmp_path / "meshd.sock"))
    for sock in sockets:
        sock.close()


def test_the_socket_inherits_the_group_of_its_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """meshd's service has such a directory, because it may not change a file's group."""
    own = os.getgid()
    monkeypatch.setattr(grp, "getgrnam", lambda _: grp.struct_group(("meshd", "x", own, [])))
    monkeypatch.delattr(os, "chown")
    for sock in open_sockets(tmp_path):
        assert stat.S_ISSOCK(Path(sock.getsockname()).stat().st_mode)
        sock.close()


def test_a_socket_whose_group_cannot_be_changed_stays_root_only(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This happens in a service that is given a non-default run directory."""

    def refuse(*_: object) -> None:
        raise PermissionError

    other = os.getgid() + 1
    monkeypatch.setattr(grp, "getgrnam", lambda _: grp.struct_group(("meshd", "x", other, [])))
    monkeypatch.setattr(os, "chown", refuse)
    for sock in open_sockets(tmp_path):
        assert Path(sock.getsockname()).stat().st_gid == os.getgid()
        sock.close()


def test_a_run_directory_that_cannot_be_made_is_an_error_with_a_fix(
    tmp_path: Path, golden: SnapshotAssertion
) -> None:
    (tmp_path / "file").write_text("in the way")
    with pytest.raises(MeshdError) as caught:
        open_sockets(tmp_path / "file")
    assert (caught.value.code, "--run-dir" in caught.value.fix) == ("MESH-7001", True)
    assert caught.value.what == golden


async def test_explanations_are_queried_by_topic_and_node(client: httpx.AsyncClient) -> None:
    answer = await client.get("/v1/explain/join", params={"node": "n2"})
    assert answer.json() == {"kind": "Explanation", "topic": "join", "node": "n2"}
    assert (await client.get("/v1/explain/role")).json()["node"] is None
    unknown = await client.get("/v1/explain/vip", params={"node": "nobody"})
    assert unknown.status_code == 404
    assert unknown.json() == {"error": "'nobody' names no node; known nodes: n1"}
    assert (await client.get("/v1/explain/weather")).status_code == 404


async def test_seats_change_only_through_the_root_socket(
    client: httpx.AsyncClient, tmp_path: Path
) -> None:
    assert (await client.post("/v1/seats", json={"control_plane": 5})).status_code == 404
    transport = httpx.AsyncHTTPTransport(uds=str(tmp_path / "run" / "meshd.sock"))
    async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as root:
        done = await root.post("/v1/seats", json={"control_plane": 5, "dry_run": True})
        assert (done.status_code, done.json()["control_plane"]) == (200, 5)
        assert done.json()["begun"] is False
        refused = await root.post("/v1/seats", json={"control_plane": 4})
        assert (refused.status_code, refused.json()["refusal"]["exit_code"]) == (409, "2")
        assert (await root.post("/v1/seats", json={"dead": "n1"})).status_code == 400


@pytest.fixture
async def root(client: httpx.AsyncClient, tmp_path: Path) -> AsyncIterator[httpx.AsyncClient]:
    transport = httpx.AsyncHTTPTransport(uds=str(tmp_path / "run" / "meshd.sock"))
    async with httpx.AsyncClient(
        transport=transport, base_url="http://localhost", timeout=WAIT_MAX_S
    ) as http:
        yield http


@pytest.mark.parametrize(
    "asked", ["events?after", "past?from", "past?to", "plan?add", "plan?control_plane"]
)
async def test_a_number_out_of_range_is_a_bad_request(root: httpx.AsyncClient, asked: str) -> None:
    for number in (str(2**63), "9" * 5000, "-1", "1e3", "\N{SUPERSCRIPT TWO}", "%00"):
        answer = await root.get(f"/v1/{asked}={number}")
        assert (answer.status_code, len(answer.content) < 200) == (400, True), number[:30]


WITH_BODY = [
    one.path
    for one in build_app(FakeQueries(), FakeCommands()).routes
    if "POST" in one.methods and one.path != "/v1/pre-shutdown"
]


@pytest.mark.parametrize("path", WITH_BODY)
async def test_a_body_that_is_too_large_too_deep_or_no_text_is_refused(
    root: httpx.AsyncClient, path: str
) -> None:
    no_text = b'{"node":"\xff","remove":"\xff","by":"\xff","expires":"\xff","nodes":["\xff"],'
    for body in (b"", b'{"x":' + b"[" * 200_000, no_text + b'"keep":["\xff"],"bundle":"\xff"}'):
        assert (await root.post(path, content=body)).status_code == 400, body[:20]
    assert (await root.post(path, content=b" " * BODY_MAX_BYTES)).status_code == 400
    answer = await root.post(path, content=b" " * (BODY_MAX_BYTES + 1))
    assert (answer.status_code, answer.json()) == (413, {"error": "the body is larger than 1 MiB"})


@pytest.mark.parametrize(
    ("path", "wanted"),
    [
        ("seats", {"control_plane": -1}),
        ("seats", {"control_plane": 10**30 + 1}),
        ("bootstrap/reset", {"confirm_dead": [], "snapshot": "/a\0b"}),
    ],
)
async def test_a_value_that_no_command_sends_does_not_reach_the_daemon(
    root: httpx.AsyncClient, path: str, wanted: object
) -> None:
    assert (await root.post(f"/v1/{path}", json=wanted)).status_code == 400


async def test_a_body_that_is_cut_short_leaves_no_traceback(
    root: httpx.AsyncClient, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with await trio.open_unix_socket(tmp_path / "run" / "meshd.sock") as stream:
        head = b"POST /v1/seats HTTP/1.1\r\nHost: localhost\r\nContent-Length: 9\r\n\r\n"
        await stream.send_all(head + b"{")
        await stream.send_eof()
        with suppress(trio.BrokenResourceError):
            _ = [part async for part in stream]
    await trio.testing.wait_all_tasks_blocked()
    assert [one.getMessage() for one in caplog.records if one.exc_info] == []


async def test_a_shutdown_is_prepared_only_through_the_root_socket(
    client: httpx.AsyncClient, tmp_path: Path
) -> None:
    assert (await client.post("/v1/pre-shutdown")).status_code == 404
    transport = httpx.AsyncHTTPTransport(uds=str(tmp_path / "run" / "meshd.sock"))
    async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as root:
        assert (await root.get("/v1/pre-shutdown")).status_code == 405
        done = (await root.post("/v1/pre-shutdown")).json()
    assert (done["kind"], done["k3s_stopped"]) == ("PreShutdown", True)


async def test_a_reset_is_accepted_only_on_the_root_socket(
    client: httpx.AsyncClient, tmp_path: Path, operable: FakeCommands
) -> None:
    wanted = {"confirm_dead": ["n1"], "by": "anna"}
    for method in ("GET", "POST"):
        answer = await client.request(method, "/v1/bootstrap/reset", json=wanted)
        assert answer.status_code == 404
    assert (await client.post("/v1/bootstrap/exclude", json={"nodes": []})).status_code == 404
    transport = httpx.AsyncHTTPTransport(uds=str(tmp_path / "run" / "meshd.sock"))
    async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as root:
        assert (await root.get("/v1/bootstrap/reset")).json()["stage"] == "asked"
        shown = await root.post("/v1/bootstrap/reset", json=wanted)
        assert (shown.status_code, shown.json()["begun"]) == (200, False)
        wrong = await root.post("/v1/bootstrap/reset", json=wanted | {"cluster_id": "d2"})
        assert wrong.status_code == 409
        assert wrong.json() == {
            "error": "another id",
            "refusal": {"code": "MESH-4024", "cause": None, "fix": "type c1", "exit_code": "2"},
        }
        broken = await root.post("/v1/bootstrap/reset", json={"confirm_dead": 3})
        assert broken.status_code == 400
        left_out = await root.post("/v1/bootstrap/exclude", json={"nodes": ["n9"]})
        assert left_out.json()["changed"] == ["n9"]
        unknown = await root.post("/v1/bootstrap/exclude", json={"nodes": ["x9"]})
        assert unknown.status_code == 404
        assert (await root.get("/v1/status")).status_code == 200
    asked = [(one.confirm_dead, one.cluster_id, one.by) for one in operable.asked]
    assert asked == [(("n1",), None, "anna"), (("n1",), "d2", "anna")]


async def test_workloads_are_returned_unchanged(client: httpx.AsyncClient) -> None:
    assert (await client.get("/v1/workloads")).json() == {"state": "known"}


@pytest.mark.parametrize("asked", ["", "?with=workloads"])
async def test_workloads_are_read_for_a_stream_that_requests_them(
    client: httpx.AsyncClient, tmp_path: Path, node: FakeQueries, asked: str
) -> None:
    await client.get("/livez")
    head = f"GET /v1/past{asked} HTTP/1.0\r\nHost: localhost\r\nAccept: text/event-stream\r\n\r\n"
    heard = b""
    with trio.fail_after(WAIT_MAX_S):
        async with await trio.open_unix_socket(tmp_path / "run" / "ro.sock") as stream:
            await stream.send_all(head.encode())
            while b"id: f-9-2" not in heard:
                heard += await stream.receive_some()
            node.workloads.told = b'{"state":"known"}'
            node.workloads.changed.set()
            while asked and node.workloads.told not in heard:
                heard += await stream.receive_some()
    words = [one[7:] for one in heard.decode().splitlines() if one.startswith("event: ")]
    past = ["past", "change", "change"]
    assert words == (["workloads", *past, "workloads"] if asked else past)
    assert bool(node.workloads.questions) == bool(asked)
