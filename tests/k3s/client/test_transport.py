"""The HTTPS client for k3s: large bodies and broken connections."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from meshd.k3s.client.transport import Client, NoResponse, tls_context
from meshd.k3s.datadir.credentials import prepare_secrets
from tests.k3s.harness.fakes.api import FakeApi, serving, write_credentials
from tests.timeouts import WAIT_MAX_S

LONG = "x" * 20_000_000
"""A body that is larger than the kernel's socket buffers."""


@pytest.fixture
def served(tmp_path: Path) -> Iterator[tuple[FakeApi, Client]]:
    secrets = prepare_secrets(tmp_path / "secrets")
    write_credentials(tmp_path / "tls", secrets)
    with serving(FakeApi({}), secrets, tmp_path / "served") as api:
        context = tls_context(tmp_path / "tls/server-ca.crt")
        yield api, Client(f"https://127.0.0.1:{api.port}", context)


async def test_large_requests_and_responses_arrive_whole_over_one_connection(
    served: tuple[FakeApi, Client], monkeypatch: pytest.MonkeyPatch
) -> None:
    api, client = served
    monkeypatch.setattr(api, "answer", lambda *_: (200, LONG))
    monkeypatch.setattr(api, "write", lambda _, __, given, ___: 201 if given == LONG else 400)
    content = json.dumps(LONG).encode()
    assert (await client.request("POST", "/", within_s=WAIT_MAX_S, content=content)).status == 201
    assert len((await client.request("GET", "/", within_s=WAIT_MAX_S)).content) == len(LONG)
    assert api.connections == 1
    await client.aclose()


async def test_a_broken_connection_raises_and_the_next_request_reconnects(
    served: tuple[FakeApi, Client], monkeypatch: pytest.MonkeyPatch
) -> None:
    api, client = served
    with monkeypatch.context() as broken:
        broken.setattr(api, "answer", lambda *_: None)  # Its handler fails.
        with pytest.raises(NoResponse):
            await client.request("GET", "/ping", within_s=WAIT_MAX_S)
    assert (await client.request("GET", "/ping", within_s=WAIT_MAX_S)).text == "pong"
    await client.aclose()
