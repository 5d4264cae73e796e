"""During bootstrap a joining k3s is fully prepared, then waits until its server responds."""

from __future__ import annotations

import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from meshd.k3s.datadir.credentials import prepare_secrets
from meshd.k3s.launch.command import Launch
from meshd.supervisor import join_wait as holders_joining
from meshd.supervisor import lease
from tests.k3s.harness.fakes.api import FakeApi, serving
from tests.k3s.harness.supervised import Bench, until
from tests.supervisor.test_lease_watchdog import from_now, shorten
from tests.timeouts import WAIT_MAX_S


@pytest.fixture
def first(tmp_path: Path) -> Iterator[FakeApi]:
    """Run the server to join, which does not serve its CA yet."""
    with serving(FakeApi({}, stage="starting"), prepare_secrets(tmp_path), tmp_path / "tls") as api:
        yield api


def joining(bench: Bench, port: int) -> Launch:
    return replace(
        bench.launch("server", name="c1/server", leased=True),
        server=f"https://127.0.0.1:{port}",
        joins=bench.folder / "wal",
    )


async def waiting(bench: Bench, port: int) -> int:
    """Start a child that waits to join, with its watchdog armed; return its pid."""
    await bench.host.extend("c1", from_now(60.0))
    await bench.host.ensure(joining(bench, port))
    await until(lambda: bench.watchdog() is not None)
    assert bench.started == []
    assert bench.pid is not None
    return bench.pid


async def test_k3s_starts_as_soon_as_the_server_responds(bench: Bench, first: FakeApi) -> None:
    pid = await waiting(bench, first.port)
    await until(lambda: first.connections > 1)
    assert bench.started == []
    first.stage = "supervisor"
    await until(lambda: bench.started == [pid])


def test_a_server_that_has_accepted_the_connection_may_answer_late(
    first: FakeApi, monkeypatch: pytest.MonkeyPatch
) -> None:
    def late(*_: object) -> tuple[int, str]:
        time.sleep(0.3)
        return 200, "its authority"

    monkeypatch.setattr(first, "answer", late)
    monkeypatch.setattr(holders_joining, "CONNECT_TIMEOUT_S", 0.1)
    monkeypatch.setattr(holders_joining, "RESPONSE_TIMEOUT_S", WAIT_MAX_S)
    assert holders_joining._answers(f"https://127.0.0.1:{first.port}")


async def test_a_waiting_child_uses_the_newest_desired_state(bench: Bench, first: FakeApi) -> None:
    pid = await waiting(bench, port=1)
    assert bench.host.observe().awaits == "https://127.0.0.1:1"
    first.stage = "supervisor"
    await bench.host.ensure(joining(bench, first.port))
    await until(lambda: bench.started == [pid])
    held = bench.host.observe()
    assert (held.awaits, held.server) == (None, f"https://127.0.0.1:{first.port}")


async def test_k3s_does_not_wait_once_the_cluster_has_formed(bench: Bench) -> None:
    pid = await waiting(bench, port=1)
    await bench.host.extend("c1", None)
    formed = replace(joining(bench, port=1), joins=None, leased=False, formed=True)
    await bench.host.ensure(formed)
    await until(lambda: bench.started == [pid])
    assert bench.host.observe().awaits is None


async def test_k3s_with_a_database_does_not_wait(bench: Bench) -> None:
    (bench.folder / "wal").mkdir()
    await bench.host.extend("c1", from_now(60.0))
    await bench.host.ensure(joining(bench, port=1))
    await until(lambda: bench.started)
    assert bench.host.observe().awaits is None


async def test_the_watchdog_kills_a_child_whose_server_never_responds(bench: Bench) -> None:
    await waiting(bench, port=1)
    shorten(bench, 0.5)
    await until(lambda: bench.host.observe().unleased)
    assert (bench.pid, bench.started) == (None, [])
    assert bench.host.observe().exits == 0


async def test_a_waiting_child_does_not_start_with_too_little_lease_left(
    bench: Bench, first: FakeApi
) -> None:
    pid = await waiting(bench, first.port)
    shorten(bench, lease.START_MIN_S - 1)
    first.stage = "supervisor"
    before = first.connections
    await until(lambda: first.connections > before + 2)
    assert bench.started == []
    await bench.host.extend("c1", from_now(60.0))
    await until(lambda: bench.started == [pid])


async def test_the_next_supervisor_adopts_a_waiting_child(bench: Bench, first: FakeApi) -> None:
    pid = await waiting(bench, first.port)
    bench.kill_supervisor()
    await until(lambda: bench.supervisors() == [])
    await bench.another_daemon().ensure(joining(bench, first.port))
    assert len(bench.supervisors()) == 1
    first.stage = "supervisor"
    await until(lambda: bench.started == [pid])
    assert bench.pid == pid
