"""Downloads from a server that is laid out like k3s' releases: cut off, slow, wrong, proxied."""

from __future__ import annotations

import pytest
import trio

from meshd.errors import MeshdError
from meshd.k3s.install.release import fetcher, partial, web
from meshd.k3s.install.release.manifest import File
from meshd.k3s.install.release.upstream import read_checksums, resolve_channel
from tests.k3s.harness.fetching import V1, V2, network
from tests.k3s.harness.release_server import ReleaseServer, releases, serving, sha256

__all__ = ["network", "releases"]

BINARY, SUMS = f"/assets/{V1}/k3s", f"/assets/{V1}/sha256sum-amd64.txt"


@pytest.fixture
async def machine(network, releases):
    releases.publish(V1)
    return network.add("n1", releases)


async def fetched(machine) -> bytes:
    return machine.store.path_of((await machine.fetcher.fetch(V1)).binary).read_bytes()


async def refusal(machine, version: str = V1) -> MeshdError:
    with pytest.raises(MeshdError) as raised:
        await machine.fetcher.fetch(version)
    assert not any(machine.store.directory.glob("?" * 64))
    return raised.value


async def test_a_download_that_is_cut_off_goes_on_where_it_was(machine, releases) -> None:
    releases.cuts = [40_000, 10_000]
    assert await fetched(machine) == releases.files[BINARY]
    assert releases.downloads(V1) == ["", "bytes=40000-", "bytes=50000-"]
    assert not any("images" in path for path, _ in releases.requests)


@pytest.mark.parametrize(
    ("kept", "lost", "has_ranges", "requests"),
    [
        (30_000, 0, True, ["bytes=30000-"]),
        (30_000, 0, False, ["bytes=30000-"]),
        (100_000, 0, True, ["bytes=100000-"]),
        (30_000, 4096, True, ["bytes=34096-", ""]),
    ],
)
async def test_a_download_goes_on_after_a_power_cut(
    machine, releases, *, kept, lost, has_ranges, requests
) -> None:
    whole, releases.has_ranges = releases.files[BINARY], has_ranges
    machine.store.directory.mkdir(parents=True)
    (machine.store.directory / f"{sha256(whole)}.part").write_bytes(whole[:kept] + bytes(lost))
    assert (await fetched(machine), releases.downloads(V1)) == (whole, requests)


async def test_a_slow_download_ends_and_a_stalled_one_fails(machine, releases, monkeypatch) -> None:
    releases.delay_s = 600
    with monkeypatch.context() as patch:
        patch.setattr(web, "TIMEOUT_S", 0.5)
        assert (await refusal(machine)).code in ("MESH-5080", "MESH-5082")  # The sums may be late.
    releases.delay_s = 0.1
    assert await fetched(machine) == releases.files[BINARY]


async def test_a_wrong_sum_is_refused_until_it_is_corrected(machine, releases, golden) -> None:
    releases.files[SUMS] = f"{'0' * 64}  k3s\n".encode()
    assert (await refusal(machine)).render() == golden
    assert not any(machine.store.directory.glob("*.part"))
    await refusal(machine)
    assert releases.downloads(V1) == [""]
    assert releases.publish(V1) == await fetched(machine)


@pytest.mark.parametrize("has_length", [True, False])
async def test_nothing_is_read_past_the_limit(machine, releases, monkeypatch, has_length) -> None:
    monkeypatch.setattr(partial, "FILE_MAX_BYTES", 50_000)
    releases.has_length = has_length
    assert "50,000 bytes" in (await refusal(machine)).what


async def test_a_download_leaves_disk_space_for_k3s(machine, monkeypatch) -> None:
    monkeypatch.setattr(fetcher, "DISK_MIN_BYTES", 1 << 60)
    with pytest.raises(OSError, match="must be free"):
        await machine.fetcher.fetch(V1)


@pytest.mark.parametrize("target", ["http://127.0.0.1:1/k3s", SUMS, "https://[", "file:///etc"])
async def test_a_bad_redirect_gives_no_sum(machine, releases, target, golden) -> None:
    releases.redirects[SUMS] = target
    assert (await refusal(machine)).render().replace(releases.host, "HOST") == golden


@pytest.mark.parametrize("content", [b"<html>Sign in</html>", b"", b"#" * 70_000], ids=len)
async def test_a_page_that_is_no_checksum_file_gives_no_sum(machine, releases, content) -> None:
    releases.files[SUMS] = content
    assert ((await refusal(machine)).code, releases.downloads(V1)) == ("MESH-5082", [])


async def test_checksums_saved_on_windows_are_read(machine, releases) -> None:
    releases.files[SUMS] = b"\xef\xbb\xbf" + releases.files[SUMS].replace(b"\n", b"\r\n")
    assert await fetched(machine) == releases.files[BINARY]


async def test_an_unknown_version_is_named(machine) -> None:
    assert (await refusal(machine, V2)).code == "MESH-5081"


async def test_an_untrusted_server_gives_no_sum(tmp_path) -> None:
    with serving(ReleaseServer(tmp_path)) as server:
        server.publish(V1)
        assert await read_checksums(server.web(), server.source, V1, "arm64")
        with pytest.raises(MeshdError, match="certificate"):
            await read_checksums(web.Web({}, lambda _: None), server.source, V1, "arm64")


async def test_every_request_goes_through_the_proxy(machine, releases) -> None:
    machine.fetcher.web = lambda: releases.web(f"https://user:secret@{releases.host}")
    assert await fetched(machine) == releases.files[BINARY]
    seen = [(path[0], "Proxy-Authorization" in headers) for path, headers in releases.requests]
    assert seen == [("C", True), ("/", False)] * 4


async def test_a_channel_must_name_one_of_its_releases(releases) -> None:
    releases.publish(V1)
    assert await resolve_channel(releases.web(), releases.channels, "v1.34") == V1
    releases.redirects |= {"/channels/v1.36": f"/tag/{V1}", "/channels/stable": "/login"}
    for channel in ("v1.36", "stable", "v1.99"):
        with pytest.raises(MeshdError) as raised:
            await resolve_channel(releases.web(), releases.channels, channel)
        assert raised.value.code == "MESH-5081"


async def test_the_rate_limit_is_kept(tmp_path, autojump_clock) -> None:
    part = partial.PartialFile(File("k3s", ""), tmp_path / "k3s", rate_bytes_per_s=1000)
    for _ in range(10):
        await part.append(bytes(2000))
    assert trio.current_time() == 20
