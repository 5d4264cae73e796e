"""Real meshes on loopback that find each other only through a rendezvous store or the cache."""

from __future__ import annotations

from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace

import httpx
import pytest
import trio
import trio.testing
from syrupy.assertion import SnapshotAssertion

from ledger import NodeId
from meshd.domain.net.multiaddr import parse_tcp_address
from meshd.mesh import LibP2PMesh
from meshd.mesh.auth.refusals import Refusals
from meshd.mesh.dial.rate_limit import PER_MINUTE, DialLimiter
from meshd.mesh.nat.cross_site_links import PORTS, SEEK_S, CrossSiteDialer, _Race
from meshd.mesh.nat.hole_punching import BEHIND_NAT
from meshd.mesh.nat.peer_records import PeerRecord, RecordKeys
from meshd.mesh.relay.client import BEHIND_RELAYS
from meshd.mesh.transport.endpoints import Endpoint
from meshd.mesh.wan import discovery
from meshd.mesh.wan.cache import SitesFile
from meshd.mesh.wan.discovery import ClusterView, WanOptions
from meshd.mesh.wan.https_store import HttpsStore
from tests.mesh.auth.test_limited_tokens import GOOD, token
from tests.mesh.auth.test_rotation import keyring, node_of, rotate
from tests.mesh.harness.stations import SECRET, RealWorld, Station, mesh_of
from tests.timeouts import WAIT_MAX_S

URL = "https://me:hush@dav.example/folder/?sig=hush"
KEYS = RecordKeys.of(SECRET, None)


class Server:
    """An in-memory web server that honours ETags."""

    def __init__(self) -> None:
        self.files: dict[str, bytes] = {}
        self.requests: list[httpx.Request] = []

    def __call__(self, request: httpx.Request) -> httpx.Response:
        self.requests.append(request)
        old = self.files.get(request.url.path)
        etag = f'"{hash(old)}"'
        if request.method == "GET":
            if old is None or request.headers.get("If-None-Match") == etag:
                return httpx.Response(404 if old is None else 304)
            return httpx.Response(200, content=old, headers={"ETag": etag})
        is_taken = old is not None and "If-None-Match" in request.headers
        if is_taken or request.headers.get("If-Match", etag) != etag:
            return httpx.Response(412)
        self.files[request.url.path] = request.content
        return httpx.Response(201)


def serve(patch: pytest.MonkeyPatch, server: Callable[[httpx.Request], httpx.Response]) -> None:
    patch.setattr(httpx, "AsyncHTTPTransport", lambda **_: httpx.MockTransport(server))
    patch.setattr("meshd.host.net.https.tls_context", lambda _: None)


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Server:
    serve(monkeypatch, made := Server())
    return made


def record_of(station: Station) -> PeerRecord:
    port = parse_tcp_address(station.addresses[0]).port
    return PeerRecord(station.node_id, Endpoint("127.0.0.1", 0), port)


async def wait_for_finding(mesh: LibP2PMesh, code: str) -> str:
    with trio.fail_after(WAIT_MAX_S):
        while not (found := [one.text for one in mesh.health() if one.code == code]):
            await trio.testing.wait_all_tasks_blocked(0.05)
    return found[0]


async def test_members_and_a_guest_connect_through_an_https_store(
    real: RealWorld, server: Server
) -> None:
    one, two = (
        await real.start("one", afar=WanOptions(url=URL)),
        await real.start("two", afar=WanOptions(url=URL)),
    )
    await one.meets(two)
    guest = await real.start("guest", network=token(GOOD), afar=WanOptions(url=URL))
    await guest.meets(one)
    (path,) = server.files
    assert {(str(r.url), r.headers["Authorization"]) for r in server.requests} == {
        (f"https://dav.example{path}?sig=hush", "Basic bWU6aHVzaA==")
    }


async def test_a_member_that_missed_the_new_token_is_linked_again(
    real: RealWorld, server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshd.mesh.wan.rendezvous.PAIRS_AFTER_S", 0.1)
    new = rotate(keyring("server"), 1, ["one", "away"])

    def as_server(mesh: LibP2PMesh) -> None:
        mesh.follow(new.roll, new.copies)
        mesh.sites.read_view = lambda: ClusterView(behind=(node_of("away"),))

    def as_sleeper(mesh: LibP2PMesh) -> None:
        mesh.sites.read_view = lambda: ClusterView(ahead=(node_of("one"),))

    one = await real.start("one", afar=WanOptions(url=URL), prepare=as_server)
    await one.meets(await real.start("away", afar=WanOptions(url=URL), prepare=as_sleeper))
    old = RecordKeys.of(keyring("thief")[0].beacon, None)
    seen = {one.node for item in server.files.values() for one in old.open(item)}
    assert one.node_id not in seen


async def test_after_a_restart_the_cache_reconnects_the_remaining_members(
    real: RealWorld, tmp_path: Path
) -> None:
    two, stolen = await real.start("two"), await real.start("stolen")
    file = SitesFile(tmp_path / "sites.json", ())
    for station in (two, stolen):
        file.update(station.node_id, [record_of(station)], 0, was_direct=True)
    await file.save([])
    new = rotate(keyring("server"), 1, ["one", "two"])
    two.mesh.follow(new.roll, new.copies)
    one = await real.start(
        "one",
        afar=WanOptions(file=tmp_path / "sites.json"),
        prepare=lambda mesh: mesh.follow(new.roll, new.copies),
    )
    await one.meets(two)
    assert mesh_of(one).sites.records_of(stolen.node_id) == []
    assert stolen.node_id not in mesh_of(one).sites._cross_site.sought


@pytest.mark.parametrize("text", [b"", b"{", b"[]", b'{"peers": [{}]}', b'{"nodes": ["AA=="]}'])
def test_a_corrupt_cache_file_is_ignored(tmp_path: Path, text: bytes) -> None:
    (tmp_path / "sites.json").write_bytes(text)
    file = SitesFile(tmp_path / "sites.json", ())
    assert (file.peers, file.nodes(4)) == ({}, {})


async def test_cached_dht_nodes_are_used_only_for_their_own_dht(tmp_path: Path) -> None:
    first, known = [Endpoint("a.example", 1)], {Endpoint("10.0.0.1", 2): bytes(20)}
    await SitesFile(tmp_path / "sites.json", first).save([known])
    assert SitesFile(tmp_path / "sites.json", first).nodes(4) == known
    assert SitesFile(tmp_path / "sites.json", [Endpoint("b.example", 1)]).nodes(4) == {}
    await SitesFile(tmp_path / "nowhere" / "sites.json", first).save([known])


def fake_cross_site_mesh(
    records_of: Callable[[NodeId], list[PeerRecord]], wall_s: float = 0
) -> SimpleNamespace:
    return SimpleNamespace(
        is_guest=False,
        wall_s=lambda: wall_s + trio.current_time(),
        records_of=records_of,
        is_relayed=lambda _: False,
        redial_known=lambda *_: False,
        may_dial=DialLimiter().allows,
    )


@pytest.mark.parametrize("moves", [True, False])
async def test_dials_to_unverified_peer_records_are_rate_limited(
    autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch, *, moves: bool
) -> None:
    dialled: list[Endpoint] = []

    async def dial(_: object, end: Endpoint, *__: object) -> None:
        dialled.append(end)

    monkeypatch.setattr(_Race, "_dial", dial)
    ends = fake_cross_site_mesh(lambda peer: [PeerRecord(peer, Endpoint("192.0.2.1", 0), port)])
    far = CrossSiteDialer(node_of("one"), 61_000, ends)
    async with trio.open_nursery() as nursery:
        for number in range(119):  # Constant updates, with the same or a new peer record.
            port = 7946 + number * moves
            far.seek(node_of("liar"), nursery)
            await trio.sleep(0.5)
            if number == 9:
                assert len(dialled) > 5 if moves else len(dialled) <= 3
        nursery.cancel_scope.cancel()
    assert 0 < len(dialled) <= PER_MINUTE


@pytest.mark.parametrize("moves", [True, False])
async def test_a_socket_is_always_waiting_while_the_nat_is_open_for_a_peer(
    autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch, *, moves: bool
) -> None:
    waits: list[tuple[float, float]] = []

    async def connect(_: object, _end: Endpoint, port: int, patience_s: float) -> None:
        began = trio.current_time()
        try:
            await trio.sleep(patience_s)
        finally:
            waits.extend([(began, trio.current_time())] if port == 61_000 else [])

    monkeypatch.setattr(_Race, "_connect", connect)
    ends = fake_cross_site_mesh(
        lambda peer: [PeerRecord(peer, Endpoint("192.0.2.1", 61_002), called)]
    )
    far = CrossSiteDialer(node_of("one"), 61_000, ends)
    async with trio.open_nursery() as nursery:
        for number, pause_s in enumerate((*[0.5] * 30, 900)):
            called = 7946 + number * moves  # Each change counts against the rate limit.
            far.seek(node_of("two"), nursery)
            await trio.sleep(pause_s)
        nursery.cancel_scope.cancel()
    assert len(waits) > 10
    assert all(one[1] == other[0] for one, other in pairwise(waits))


@pytest.mark.parametrize(("apart_s", "first_pause_s"), [(4, 10), (100, 120)])
async def test_two_whose_clocks_differ_meet_at_ever_new_spare_ports(
    autojump_clock: trio.testing.MockClock,
    monkeypatch: pytest.MonkeyPatch,
    apart_s: int,
    first_pause_s: int,
) -> None:
    waiting: set[tuple[int, int]] = set()
    met: dict[frozenset[int], float] = {}

    async def connect(_: object, end: Endpoint, port: int, patience_s: float) -> None:
        if (end.port, port) in waiting:
            met.setdefault(frozenset((end.port, port)), trio.current_time())
        waiting.add((port, end.port))
        try:
            await trio.sleep(patience_s)
        finally:
            waiting.discard((port, end.port))

    monkeypatch.setattr(_Race, "_connect", connect)
    usual = PORTS[0], PORTS[-1]
    async with trio.open_nursery() as nursery:
        for (own, other), wall_s in zip((usual, usual[::-1]), (1e9, 1e9 + apart_s), strict=True):
            place = PeerRecord(node_of("two"), Endpoint("192.0.2.1", other), 7946)
            ends = fake_cross_site_mesh(lambda _, place=place: [place], wall_s)
            CrossSiteDialer(node_of("one"), own, ends).seek(place.node, nursery)
        await trio.sleep(SEEK_S)
        nursery.cancel_scope.cancel()
    del met[frozenset(usual)]
    pauses = [(at, later - at) for at, later in pairwise([0, *met.values(), SEEK_S])]
    assert all(pause_s <= (first_pause_s if at < 170 else 120) + 0.1 for at, pause_s in pauses)
    assert len(met) < 60


async def test_a_discovered_machine_without_a_path_is_reported(
    real: RealWorld, server: Server, monkeypatch: pytest.MonkeyPatch, golden: SnapshotAssertion
) -> None:
    monkeypatch.setattr(discovery, "WARN_AFTER_S", 0)
    gone, one = await real.start("gone"), await real.start("one")
    await gone.stop()
    sites = mesh_of(one).sites
    sites.read_view = lambda: ClusterView(names={gone.node_id: "r2"})
    place = record_of(gone)
    sites.on_records(
        "item", [PeerRecord(place.node, place.outside, place.port, sites.observe().wall_s)]
    )
    said = await wait_for_finding(mesh_of(one), "MESH-3361")
    assert said == golden


@pytest.mark.parametrize("where", [BEHIND_NAT, BEHIND_RELAYS])
def test_a_refused_machine_without_an_address_is_named_once(where: str) -> None:
    refusals = Refusals()
    refusals.add([where], node_of("two"), "why", 0, code="MESH-3101")
    (said,) = refusals.health(seeking=False, now=0)
    assert said.text.startswith("a machine at an address behind ")


@pytest.mark.parametrize("guests", [(False, False), (True, False), (False, True)])
async def test_a_simultaneous_open_has_one_dialer_which_is_the_guest_if_any(
    guests: tuple[bool, bool],
) -> None:
    dials: dict[bool, bool] = {}

    async def greet(stream: trio.SocketStream, leads: bool) -> None:  # noqa: FBT001
        race = _Race(0, 1, leads=leads, is_guest=guests[not leads])
        dials[leads] = await race._exchange_hello(stream)

    async with trio.open_nursery() as nursery:
        for stream, leads in zip(trio.testing.memory_stream_pair(), (True, False), strict=True):
            nursery.start_soon(greet, stream, leads)
    assert dials == {True: not guests[1], False: guests[1]}


async def test_a_write_does_not_overwrite_an_unread_version(server: Server) -> None:
    one, two = (HttpsStore(URL, None, {}).record(KEYS) for _ in range(2))
    for first, second in ((b"a", b"b"), (b"c", b"d")):
        for item in (one, two):
            await item.read(thorough=True)
        await one.write(first)
        await two.write(second)
        assert await two.read(thorough=True) == first


async def test_an_etag_is_relied_on_only_once_its_second_is_over(
    server: Server, autojump_clock: trio.testing.MockClock
) -> None:
    item = HttpsStore(URL, None, {}).record(KEYS)
    await item.write(b"a")
    for pause_s in (0, 1, 3, 3):
        await trio.sleep(pause_s)
        assert await item.read(thorough=False) == b"a"
    assert ["If-None-Match" in one.headers for one in server.requests[1:]] == [0, 0, 0, 1]


def unreachable(request: httpx.Request) -> httpx.Response:
    raise httpx.ConnectError(f"no way to {request.url}")


@pytest.mark.parametrize(
    "answer",
    [
        lambda _: httpx.Response(401, text="hush"),
        lambda _: httpx.Response(302, headers={"Location": URL}),
        lambda _: httpx.Response(404),
        unreachable,
    ],
    ids=["401", "302", "404", "unreachable"],
)
async def test_https_store_errors_are_reported_without_credentials(
    real: RealWorld,
    monkeypatch: pytest.MonkeyPatch,
    answer: Callable[[httpx.Request], httpx.Response],
    golden: SnapshotAssertion,
) -> None:
    serve(monkeypatch, answer)
    monkeypatch.setattr(discovery, "WARN_AFTER_S", 0)
    monkeypatch.setattr("meshd.mesh.wan.rendezvous.STAGGER_S", 0)
    one = await real.start("one", afar=WanOptions(url=URL))
    text = await wait_for_finding(mesh_of(one), "MESH-3362")
    assert "hush" not in text
    assert text == golden
