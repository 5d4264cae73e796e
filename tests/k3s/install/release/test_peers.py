"""Any member may carry a release, but none can choose a byte of it."""

from __future__ import annotations

import msgspec
import pytest
import trio

from meshd.domain.maintenance import Fetch
from meshd.errors import MeshdError
from meshd.k3s.install.release import fetcher
from meshd.k3s.install.release.manifest import File, parse_manifest
from meshd.mesh import file_transfer
from tests.k3s.harness.fetching import SIGNERS, STRANGER, V1, V2, network, stock
from tests.k3s.harness.release_server import fake_binary, releases

__all__ = ["network", "releases"]


async def test_ten_machines_of_a_site_download_once(network, releases) -> None:
    releases.publish(V1)
    async with trio.open_nursery() as nursery:
        for number in range(10):
            nursery.start_soon(network.add(f"n{number}", releases).fetcher.fetch, V1)
    assert releases.downloads(V1) == [""]
    assert all(one.record().files for one in network.members.values())


async def test_the_next_machine_downloads_if_the_first_stalls(network, releases, monkeypatch):
    monkeypatch.setattr(fetcher, "TAKE_OVER_S", 0.5)
    releases.publish(V1)
    network.add("n1").fetcher.progress = Fetch(version=V1, sender="somewhere", received_bytes=1)
    began = trio.current_time()
    await network.add("n2", releases).fetcher.fetch(V1)
    assert trio.current_time() - began >= 0.5


@pytest.mark.parametrize("has_file", [True, False])
async def test_another_site_is_asked_after_the_source(network, releases, has_file) -> None:
    releases.publish(V1)
    stock((far := network.add("far", site="other")).store, V1)
    if not has_file:
        del releases.files[f"/assets/{V1}/k3s"]
    await network.add("n1", releases).fetcher.fetch(V1)
    assert bool(far.writes) != has_file


@pytest.mark.parametrize("size", [10, 100_000, 5_000_000])
async def test_wrong_bytes_are_dropped_and_fetched_from_another_sender(network, size) -> None:
    liar, me = network.add("liar"), network.add("me", signers=SIGNERS)
    binary = stock(liar.store, V1).binary
    liar.store.path_of(binary).write_bytes(bytes(size))
    with pytest.raises(MeshdError, match="from liar"):
        await me.fetcher.fetch(V1)
    assert not any(me.store.directory.glob(f"{binary.sha256}*"))
    assert sum(liar.writes) < binary.size + 1000
    stock(network.add("honest", site="other").store, V1)
    await me.fetcher.fetch(V1)
    assert me.store.path_of(binary).read_bytes() == fake_binary(V1)


async def test_a_peer_gives_no_sum_to_a_machine_without_signers(network, releases, golden) -> None:
    stock((peer := network.add("peer")).store, V1)
    me = network.add("me", releases)
    me.fetcher.source = "https://127.0.0.1:1"
    with pytest.raises(MeshdError) as raised:
        await me.fetcher.fetch(V1)
    assert (raised.value.code, peer.writes) == ("MESH-5082", [])
    assert raised.value.fix == golden


async def test_with_signers_neither_the_source_nor_another_key_is_believed(network, releases):
    releases.publish(V1)
    stock(network.add("thief").store, V1, STRANGER)
    me = network.add("me", releases, signers=SIGNERS)
    with pytest.raises(MeshdError) as raised:
        await me.fetcher.fetch(V1)
    assert (raised.value.code, me.store.manifests()) == ("MESH-5082", [])


async def test_a_web_server_can_serve_a_bundle(network, releases) -> None:
    store = network.add("laptop").store
    signed, network.members = stock(store, V1), {}
    releases.files = {f"/dl/{V1}/{f.name}": store.path_of(f).read_bytes() for f in signed.files}
    releases.files[f"/dl/{V1}/{signed.name}"] = msgspec.json.encode(signed)
    me = network.add("me", releases, signers=SIGNERS)
    assert (await me.fetcher.fetch(V1), me.store.missing(signed)) == (signed, [])


@pytest.mark.parametrize(
    "change",
    [{"version": V2}, {"architecture": "arm64"}, {"images": ()}, {"binary": File("k3s", "0" * 64)}],
)
async def test_the_signature_covers_every_field(network, change) -> None:
    forged = msgspec.structs.replace(stock(network.add("n1").store, V1), **change)
    with pytest.raises(MeshdError) as raised:
        parse_manifest(msgspec.json.encode(forged), forged.name, "it", SIGNERS)
    assert raised.value.code == "MESH-5082"


async def test_a_damaged_or_misnamed_manifest_is_refused(network) -> None:
    signed = stock(network.add("n1").store, V1)
    good = msgspec.json.encode(signed)
    nested, escaping = b'{"x":' + b"[" * 60_000, good.replace(b"images.tar", b"../x.tar")
    for bad in (good[:-1], b"\xff", nested, good + b" " * 70_000, escaping):
        with pytest.raises(MeshdError):
            parse_manifest(bad, signed.name, "it", ())
    with pytest.raises(MeshdError):
        parse_manifest(good, f"{V2}.amd64.json", "it", SIGNERS)


@pytest.mark.parametrize("name", ["../secret", "retry.json", "k3s", "", "0" * 64])
async def test_a_member_can_read_only_releases(network, name) -> None:
    store = (holder := network.add("holder")).store
    store.select(stock(store, V1).binary)
    for file in (holder.state_dir / "secret", store.directory / "retry.json"):
        file.write_text("private")
    with pytest.raises(MeshdError):
        await network.add("me").transfer.read("holder", name, 100)
    assert holder.writes == []


class Counted:
    size = 0

    def expect(self, total) -> None:
        pass

    async def append(self, data) -> None:
        self.size += len(data)


@pytest.mark.parametrize("bytes_per_s", [200, 32_000, 125_000])
async def test_pieces_fit_the_line_and_a_trickle_is_given_up(
    network, autojump_clock, monkeypatch, bytes_per_s
) -> None:
    async def inline(function, *arguments):  # The mock clock would jump while a thread runs.
        return function(*arguments)

    monkeypatch.setattr(trio.to_thread, "run_sync", inline)
    holder, part = network.add("holder"), Counted()
    binary, holder.bytes_per_s = stock(holder.store, V1).binary, bytes_per_s
    download = network.add("me").transfer.download("holder", binary.sha256, part)
    if bytes_per_s < file_transfer.RATE_MIN_BYTES_PER_S:
        with pytest.raises(MeshdError):
            await download
        assert trio.current_time() < 60
    else:
        await download
        assert part.size == binary.size
        assert 0.2 < max(holder.writes) / bytes_per_s < 0.3
