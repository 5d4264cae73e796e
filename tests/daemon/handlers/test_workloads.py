"""Workloads are read on demand with one list and then a watch, however the API server behaves."""

from __future__ import annotations

import json
import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from urllib.parse import parse_qsl, urlsplit

import pytest
import trio
from syrupy.assertion import SnapshotAssertion

from ledger import Instant, Moment
from meshd.daemon.handlers import workloads
from meshd.daemon.handlers.workloads import WorkloadWatch
from meshd.k3s.datadir.credentials import prepare_secrets
from meshd.k3s.datadir.paths import K3sPaths
from meshd.k3s.monitor.cluster import informer
from tests.k3s.harness.fakes.api import _signed, write_credentials
from tests.k3s.harness.fakes.pods import NOW_S, SECRET, Json, pod, waiting
from tests.timeouts import WAIT_MAX_S

PODS = "/api/v1/pods"


@dataclass
class Kubernetes:
    """Fake API server that lists pods two at a time, and sends a test's events to watchers."""

    pods: list[Json] = field(default_factory=lambda: [pod(number=n) for n in range(3)])
    status: int = 200
    unlisted: int = 0
    asked: list[tuple[str, dict[str, str]]] = field(default_factory=list)
    connections: int = 0
    watching: list[trio.abc.Stream] = field(default_factory=list)

    async def serve(self, stream: trio.abc.Stream) -> None:
        self.connections += 1
        with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            while head := await stream.receive_some():
                target = urlsplit(head.split()[1].decode())
                await self._answer(stream, target.path, dict(parse_qsl(target.query)))
        self.connections -= 1

    async def _answer(self, stream: trio.abc.Stream, path: str, query: dict[str, str]) -> None:
        self.asked.append((path, query))
        await stream.send_all(b"HTTP/1.1 %d \r\nTransfer-Encoding: chunked\r\n\r\n" % self.status)
        if "watch" in query:
            self.watching += [stream] * (path == PODS)
            return
        at, pods = int(query.get("continue", 0)), self.pods * (path == PODS)
        more = (
            {"continue": str(at + 2), "remainingItemCount": self.unlisted} if pods[at + 2 :] else {}
        )
        page = {"metadata": {"resourceVersion": "7", **more}, "items": pods[at : at + 2]}
        await stream.send_all(chunk(json.dumps(page).encode()) + chunk(b""))

    async def send_event(self, word: str, one: Json) -> None:
        """Send an event, in two pieces."""
        await until(lambda: bool(self.watching))
        line = json.dumps({"type": word, "object": one}).encode() + b"\n"
        await self.watching[-1].send_all(chunk(line[:30]) + chunk(line[30:]))

    def lists(self) -> int:
        return [query for path, query in self.asked if path == PODS].count({"limit": "250"})


def chunk(content: bytes) -> bytes:
    return b"%x\r\n%s\r\n" % (len(content), content)


async def until(holds: Callable[[], bool]) -> None:
    with trio.fail_after(WAIT_MAX_S):
        while not holds():  # noqa: ASYNC110  # There is no event to wait for.
            await trio.sleep(0.01)


@dataclass
class Machine:
    """A machine and the fake API server that it queries."""

    api: Kubernetes
    source: WorkloadWatch
    node: Any

    async def wait_until(self, holds: Callable[[Json], bool]) -> Json:
        """Follow the workloads until the predicate is true."""
        known = None
        with trio.fail_after(WAIT_MAX_S):
            while not holds(found := json.loads(known := await self.source.wait_for_change(known))):
                assert SECRET.encode() not in known
        return found

    async def counts(self, running: int, pods: int) -> None:
        wanted = [(running, pods)]
        await self.wait_until(
            lambda now: [(w["running"], w["pods"]) for w in now["workloads"]] == wanted
        )


@pytest.fixture
async def site(
    tmp_path: Path, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Machine]:
    secrets, paths = prepare_secrets(tmp_path), K3sPaths(data_dir=tmp_path / "k3s")
    write_credentials(paths.tls, secrets)
    write_credentials(paths.agent, secrets, client="client-k3s-controller")
    (tmp_path / "serving.pem").write_bytes(b"".join(_signed(dict(secrets.tls), "server-ca", "k3s")))
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(tmp_path / "serving.pem")
    api = Kubernetes()
    listeners = await trio.open_ssl_over_tcp_listeners(
        0, context, host="127.0.0.1", https_compatible=True
    )
    await nursery.start(trio.serve_listeners, api.serve, listeners)
    port = listeners[0].transport_listener.socket.getsockname()[1]
    for name, value in {"API_PORT": port, "AGENT_PORT": port, "RETRY_S": 0.05}.items():
        monkeypatch.setattr(informer, name, value)
    for name, seconds in {"POLL_S": 0.01, "LINGER_S": 0.05, "DELAY_FACTOR": 0.0}.items():
        monkeypatch.setattr(workloads, name, seconds)
    ready, facts = SimpleNamespace(state="ready"), SimpleNamespace(role_wish="auto")
    node = SimpleNamespace(seat="server", observed=ready, facts=facts)
    source = WorkloadWatch(paths, lambda: Moment(at=Instant(0), wall_ms=NOW_S * 1000))
    nursery.start_soon(source.run, SimpleNamespace(node=node))
    yield Machine(api, source, node)  # noqa: PT022 - It needs the nursery until the test ends.


async def follow_workloads(site: Machine) -> None:
    await site.wait_until(lambda _: False)


async def test_nothing_is_read_before_the_first_client_or_after_the_last(site: Machine) -> None:
    await trio.sleep(0.1)
    assert (site.api.asked, site.api.connections) == ([], 0)
    assert json.loads(await site.source.wait_for_sync())["workloads"][0]["running"] == 3
    await until(lambda: site.api.connections == 0)
    assert json.loads(await site.source.wait_for_change(None))["workloads"] == []


async def test_changes_come_from_one_watch_that_resumes_where_it_ended(
    site: Machine, nursery: trio.Nursery
) -> None:
    nursery.start_soon(follow_workloads, site)
    await site.counts(3, 3)
    await site.api.send_event("MODIFIED", pod(number=1, container=waiting("ErrImagePull")))
    await site.counts(2, 3)
    await site.api.send_event("BOOKMARK", {"metadata": {"resourceVersion": "99"}})
    await site.api.watching.pop().send_all(chunk(b""))
    await site.api.send_event("DELETED", pod(number=1))
    await site.counts(2, 2)
    watched = [q["resourceVersion"] for path, q in site.api.asked if path == PODS and "watch" in q]
    assert (watched, site.api.lists()) == (["7", "99"], 1)


async def test_an_expired_watch_restarts_with_a_list(site: Machine, nursery: trio.Nursery) -> None:
    nursery.start_soon(follow_workloads, site)
    await site.counts(3, 3)
    site.api.pods = [pod()]
    await site.api.send_event("ERROR", {"kind": "Status", "status": "Failure", "code": 410})
    await site.counts(1, 1)
    assert site.api.lists() == 2


async def test_no_stale_workloads_are_served_after_the_api_goes_down(
    site: Machine, nursery: trio.Nursery
) -> None:
    nursery.start_soon(follow_workloads, site)
    await site.counts(3, 3)
    await until(lambda: bool(site.api.watching))
    site.api.status = 503
    await trio.aclose_forcefully(site.api.watching.pop())
    found = await site.wait_until(lambda now: now["state"] == "unknown")
    assert (found["problem"], found["workloads"]) == (informer.NO_RESPONSE, [])
    site.api.status = 200
    await site.counts(3, 3)


async def test_too_many_pods_are_refused_at_the_first_page(site: Machine) -> None:
    site.api.unlisted = informer.OBJECTS_MAX
    assert json.loads(await site.source.wait_for_sync())["problem"] == informer.TOO_MANY
    assert not any("continue" in query for _, query in site.api.asked)


async def test_a_worker_reads_only_pods(site: Machine) -> None:
    site.node.seat = "worker"
    await site.counts(3, 3)
    assert {path for path, _ in site.api.asked} == {PODS}


async def test_a_machine_without_a_ready_k3s_reports_that_and_makes_no_request(
    site: Machine, golden: SnapshotAssertion
) -> None:
    site.node.observed.state = "starting"
    assert json.loads(await site.source.wait_for_sync())["problem"] == golden
    assert site.api.asked == []
    site.node.observed.state = "ready"
    await site.counts(3, 3)
