"""Test meshes (stations), real on loopback or fake in memory, with a recorder for their events."""

from __future__ import annotations

import hashlib
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Protocol, TypeVar

import trio
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from ledger import NodeId, Signer, node_id_of
from meshd.config.schema.key_type import Discovery
from meshd.config.schema.keys import Network, RelayService
from meshd.domain.contracts import Mesh
from meshd.domain.events import Connected, Disconnected, Event
from meshd.domain.net.multiaddr import parse_tcp_address
from meshd.host.clock import read_moment
from meshd.mesh import LibP2PMesh
from meshd.mesh.auth.keyring import Keyring
from meshd.mesh.dial.connect import open_tcp
from meshd.mesh.libp2p.host import Connection, MeshHost
from meshd.mesh.wan.discovery import WanOptions
from tests.mesh.fakes.mesh import FakeMesh, FakeNetwork
from tests.timeouts import WAIT_MAX_S

LOOPBACK = ("/ip4/127.0.0.1/tcp/0",)
SECRET = b"s" * 32

EventT = TypeVar("EventT")


def private_key(name: str) -> Ed25519PrivateKey:
    return Ed25519PrivateKey.from_private_bytes(hashlib.sha256(name.encode()).digest())


def sealing_key(name: str) -> X25519PrivateKey:
    return X25519PrivateKey.from_private_bytes(hashlib.sha256(f"seal {name}".encode()).digest())


def network_of(secret: bytes) -> Network:
    return Network(network_id="oak-7f3a9c12", epoch=1, secret=secret, capability="vote", seeds=())


class EventRecorder:
    """Records a mesh's events and lets a test wait for one."""

    def __init__(self) -> None:
        self.sink, self._source = trio.open_memory_channel[Event](1000)
        self.heard: list[Event] = []

    async def until(
        self, kind: type[EventT], suits: Callable[[EventT], bool] = lambda _: True
    ) -> EventT:
        """Return the next matching event of this kind; later events remain for the next call."""
        with trio.fail_after(WAIT_MAX_S):
            while True:
                event = await self._source.receive()
                self.heard.append(event)
                if isinstance(event, kind) and suits(event):
                    return event

    def drain(self) -> list[Event]:
        """Return all events so far."""
        while True:
            try:
                self.heard.append(self._source.receive_nowait())
            except trio.WouldBlock:
                return self.heard


class Station:
    """A running mesh with its event recorder; `stop` shuts it down cleanly."""

    def __init__(self, mesh: Mesh, node_id: NodeId) -> None:
        self.mesh = mesh
        self.node_id = node_id
        self.recorder = EventRecorder()
        self.addresses: tuple[str, ...] = ()
        self.stopped = trio.Event()
        self._scope = trio.CancelScope()

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        with self._scope:
            async with trio.open_nursery() as nursery:
                self.addresses = await nursery.start(self.mesh.run, self.recorder.sink)
                task_status.started()
        self.stopped.set()

    async def stop(self) -> None:
        self._scope.cancel()
        with trio.fail_after(WAIT_MAX_S):
            await self.stopped.wait()

    async def meets(self, other: Station) -> None:
        """Wait until both stations have reported the connection."""
        await self.recorder.until(Connected, lambda event: event.peer == other.node_id)
        await other.recorder.until(Connected, lambda event: event.peer == self.node_id)

    async def loses(self, other: Station) -> Disconnected:
        return await self.recorder.until(Disconnected, lambda event: event.peer == other.node_id)


def mesh_of(station: Station) -> LibP2PMesh:
    """Return a station's mesh, which must be a real one."""
    assert isinstance(station.mesh, LibP2PMesh)
    return station.mesh


@asynccontextmanager
async def bare_host(name: str) -> AsyncIterator[MeshHost]:
    """Start a libp2p host without a token, driven only by the test."""
    host = MeshHost(private_key(name).private_bytes_raw())
    async with trio.open_nursery() as nursery:
        await nursery.start(host.run)
        try:
            yield host
        finally:
            host.stop()


async def call(host: MeshHost, station: Station) -> Connection:
    """Connect `host` to a station, completing only the Noise handshake."""
    stream = await open_tcp(parse_tcp_address(station.addresses[0]))
    return await host.secure_dialled(stream, station.node_id)


class World(Protocol):
    """A factory for stations, either real or fake."""

    async def start(self, name: str, *, secret: bytes = SECRET) -> Station: ...

    def introduce(self, one: Station, other: Station) -> None: ...


class RealWorld:
    """Real libp2p hosts on loopback."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self._nursery = nursery

    async def start(
        self,
        name: str,
        *,
        secret: bytes = SECRET,
        listen: Sequence[str] = LOOPBACK,
        seeds: Sequence[str] = (),
        discovery: Sequence[Discovery] = ("seeds",),
        prepare: Callable[[LibP2PMesh], None] = lambda _: None,
        relay_service: RelayService = "always",
        relay_rate_bytes_per_s: int | None = None,
        network: Network | None = None,
        afar: WanOptions | None = None,
    ) -> Station:
        key, network = private_key(name), network or network_of(secret)
        mesh = LibP2PMesh(
            private_key=key,
            network=network,
            keyring=Keyring(network, Signer(key).node_id, sealing_key(name)),
            read_moment=read_moment,
            listen=listen,
            discovery=discovery,
            seeds=seeds,
            relay_service=relay_service,
            relay_rate_bytes_per_s=relay_rate_bytes_per_s,
            afar=afar,
        )
        prepare(mesh)
        station = Station(mesh, mesh.node_id)
        await self._nursery.start(station.run)
        return station

    async def start_alone(self, name: str, *, listen: Sequence[str]) -> None:
        """Run a mesh in the caller's task, to test errors that it raises at start."""
        mesh = LibP2PMesh(
            private_key=private_key(name),
            network=network_of(SECRET),
            listen=listen,
            read_moment=read_moment,
        )
        await mesh.run(EventRecorder().sink)

    def introduce(self, one: Station, other: Station) -> None:
        one.mesh.learn(other.node_id, other.addresses)


class FakeWorld:
    """In-memory meshes; those with the same secret connect without an introduction."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self._nursery = nursery
        self._network = FakeNetwork()

    async def start(self, name: str, *, secret: bytes = SECRET) -> Station:
        node_id = node_id_of(private_key(name).public_key().public_bytes_raw())
        station = Station(FakeMesh(node_id, self._network, secret=secret), node_id)
        await self._nursery.start(station.run)
        return station

    def introduce(self, one: Station, other: Station) -> None:
        one.mesh.learn(other.node_id, other.addresses)
