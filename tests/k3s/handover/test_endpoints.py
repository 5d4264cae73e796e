"""A machine that shuts down waits for the removal of its endpoints, unless that is impossible."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from meshd.k3s.datadir.credentials import prepare_secrets
from meshd.k3s.handover import endpoints
from meshd.k3s.handover.endpoints import (
    NO_RESPONSE_S,
    PROXIES_S,
    TIMEOUT_S,
    has_shared_endpoint,
    wait_for_removal,
)
from tests.k3s.harness.bench import k3s_paths
from tests.k3s.harness.fakes.api import FakeApi, serving, write_credentials


def slice_of(**ready: bool | None) -> dict[str, Any]:
    listed = [{"nodeName": name, "conditions": {"ready": one}} for name, one in ready.items()]
    return {"endpoints": listed or None}


@pytest.mark.parametrize(
    ("ready", "is_shared"),
    [
        ({"me": True, "other": True}, True),
        ({"me": None, "other": None}, True),
        ({"me": False, "other": True}, False),
        ({"me": True, "other": False}, False),
        ({"me": True}, False),
        ({"other": True, "third": True}, False),
        ({}, False),
    ],
)
def test_only_an_endpoint_with_a_ready_peer_is_waited_for(
    ready: dict[str, bool | None], *, is_shared: bool
) -> None:
    assert has_shared_endpoint([slice_of(**ready)], "me") is is_shared


@pytest.mark.parametrize(
    ("shown", "is_removed", "took_s"),
    [
        (lambda now: [slice_of(me=now < 5, other=True)], True, 2 * 5 + PROXIES_S),
        (lambda _: [slice_of(me=True, other=True)], False, TIMEOUT_S),
        (lambda _: None, False, NO_RESPONSE_S),
    ],
    ids=["removed", "nobody removes them", "no quorum"],
)
async def test_the_wait_is_bounded(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    autojump_clock: MockClock,
    shown: Callable[[float], object],
    *,
    is_removed: bool,
    took_s: float,
) -> None:
    async def list_slices(_: object) -> object:
        return shown(trio.current_time())

    monkeypatch.setattr(endpoints, "_list_slices", list_slices)
    write_credentials(k3s_paths(tmp_path).tls, prepare_secrets(tmp_path))
    assert await wait_for_removal(k3s_paths(tmp_path), "me", ["127.0.0.1"]) is is_removed
    assert trio.current_time() == pytest.approx(took_s, abs=0.5)


async def test_a_worker_reads_with_kube_proxys_certificate(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    paths, secrets = k3s_paths(tmp_path), prepare_secrets(tmp_path)
    assert not await wait_for_removal(paths, "me", ["127.0.0.1"]), "it has no certificate yet"
    write_credentials(paths.agent, secrets, client="client-kube-proxy")
    made = {endpoints.SLICES: {"items": [slice_of(me=False, other=True)]}}
    with serving(FakeApi({}, created=made), secrets, tmp_path / "api") as api:
        monkeypatch.setattr(endpoints, "api_url", lambda host: f"https://{host}:{api.port}")
        for name, seconds in (("PROXIES_S", 0), ("NO_RESPONSE_S", 600), ("TIMEOUT_S", 600)):
            monkeypatch.setattr(endpoints, name, seconds)
        assert await wait_for_removal(paths, "me", ["127.0.0.1"])
