"""Machines with a real store, fetcher and file protocol, joined by streams in memory."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import msgspec
import pytest
import trio
import trio.testing
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from meshd.domain.crypto.signers import signer_of, signing_key
from meshd.domain.maintenance import SUM_PREFIX, MaintenanceRecord
from meshd.k3s.install.release.fetcher import Fetcher, Peer
from meshd.k3s.install.release.manifest import File, Manifest
from meshd.k3s.install.release.store import FileStore
from meshd.mesh.file_transfer import FileTransfer
from tests.k3s.harness.release_server import fake_binary, sha256

V1, V2 = "v1.34.1+k3s1", "v1.34.2+k3s1"
ADMIN, STRANGER = (X25519PrivateKey.from_private_bytes(bytes([n]) * 32) for n in (8, 16))
SIGNERS = (signer_of(ADMIN),)


def stock(store: FileStore, version: str, key=ADMIN, binary: bytes = b"") -> Manifest:
    """Put a signed release with one image archive into a store."""
    contents = {"k3s": binary or fake_binary(version), "images.tar": version.encode()}
    k3s, images = (File(name, sha256(one), len(one)) for name, one in contents.items())
    bare = Manifest(version=version, architecture="amd64", binary=k3s, images=(images,))
    signed = msgspec.structs.replace(bare, signature=signing_key(key).sign(bare.signed_bytes))
    store.trust(signed)
    for file in signed.files:
        store.path_of(file).write_bytes(contents[file.name])
    return signed


class Stream:
    def __init__(self, end, member: Member) -> None:
        self._end, self._member = end, member

    async def read(self, n=None) -> bytes:
        return bytes(await self._end.receive_some(n))

    async def write(self, data: bytes) -> None:
        self._member.writes.append(len(data))
        await trio.sleep(len(data) / self._member.bytes_per_s)
        try:
            await self._end.send_all(data)
        except trio.BrokenResourceError:
            raise EOFError from None

    async def reset(self) -> None:
        await trio.aclose_forcefully(self._end)


class Member:
    def __init__(self, network: Network, name: str, releases, signers, site: str) -> None:
        self.network, self.name, self.site = network, name, site
        self.state_dir = network.directory / name
        self.store, self.writes, self.bytes_per_s = FileStore(self.state_dir), [], float("inf")
        self.transfer = FileTransfer(self, self.store.shared_path)
        self.fetcher = Fetcher(
            me=name,
            architecture="amd64",
            source=releases and releases.source,
            signers=signers,
            store=self.store,
            web=releases and releases.web,  # Without a server, any request is an error.
            transfer=self.transfer,
            peers=self.peers,
        )

    def offer_streams(self, _protocol, handler) -> None:
        self.handler = handler

    async def open_stream(self, peer, _protocol) -> Stream:
        near, far = trio.testing.memory_stream_pair()
        self.network.nursery.start_soon(self.network.members[peer].serve, self.name, far)
        return Stream(near, self)

    async def serve(self, peer, end) -> None:
        async with end:
            with suppress(EOFError, trio.TooSlowError):
                await self.handler(peer, Stream(end, self))

    def peers(self) -> list[Peer]:
        others = (one for one in self.network.members.values() if one is not self)
        return [Peer(one.name, one.name, one.site == self.site, one.record()) for one in others]

    def record(self) -> MaintenanceRecord:
        return MaintenanceRecord(
            architecture="amd64",
            files=tuple(one.name[:SUM_PREFIX] for one in self.store.directory.glob("?" * 64)),
            manifests=tuple(one.name for one in self.store.manifests()),
            fetch=self.fetcher.progress,
        )


class Network:
    def __init__(self, directory: Path, nursery: trio.Nursery) -> None:
        self.directory, self.nursery, self.members = directory, nursery, {}

    def add(self, name: str, releases=None, *, signers=(), site: str = "") -> Member:
        self.members[name] = Member(self, name, releases, signers, site)
        return self.members[name]


@pytest.fixture
async def network(tmp_path: Path, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch):
    for name, value in (("ANNOUNCE_S", 0.0), ("_POLL_S", 0.01), ("DISK_MIN_BYTES", 0)):
        monkeypatch.setattr(f"meshd.k3s.install.release.fetcher.{name}", value)
    return Network(tmp_path, nursery)
