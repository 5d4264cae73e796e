"""Node IP selection among several interfaces: k3s gets one that reaches the peers, and keeps it."""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import replace
from ipaddress import ip_interface

import pytest
import trio
from syrupy.assertion import SnapshotAssertion

from ledger import NodeId
from meshd.daemon.tasks import node_address as _address
from meshd.daemon.tasks.node_address import AddressSelector
from meshd.domain.net.multiaddr import TcpAddress
from meshd.host import machine
from meshd.host.machine import NodeAddress
from meshd.host.net.interfaces import Interface
from roles import Bounds
from tests.k3s.harness.bench import SETTINGS

THREE = replace(
    SETTINGS, bounds=Bounds(bound="bounded", nodes_max=5, quorum=3, control_plane=3), kubevip=None
)
NOWHERE = NodeAddress(ip="192.0.2.1", interface="nat0")  # Nothing can be sent from this address.
LAN = NodeAddress(ip="127.0.0.1", interface="eth0")
STORAGE = NodeAddress(ip="127.0.0.2", interface="eth1")
N2, N3 = NodeId("n2"), NodeId("n3")


class Machine:
    """This machine's interfaces, and the address at which a peer listens."""

    def __init__(self, port: int) -> None:
        self.interfaces: tuple[NodeAddress, ...] = (NOWHERE, LAN)
        self.planned: str | None = None
        self.place = TcpAddress(kind="ip4", host="127.0.0.3", port=port)
        self.address = AddressSelector(THREE, lambda: self.planned)


@pytest.fixture
async def site(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Machine]:
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.3")
    async with listener:
        made = Machine(listener.socket.getsockname()[1])
        monkeypatch.setattr(_address, "read_node_addresses", lambda **_: made.interfaces)
        monkeypatch.setattr(_address, "local_addresses", lambda: frozenset({"127.0.0.1"}))
        monkeypatch.setattr(
            _address,
            "find_local_address",
            lambda ip: next((card for card in (NOWHERE, LAN, STORAGE) if card.ip == ip), None),
        )
        yield made


async def test_an_interface_that_reaches_no_peer_is_skipped_once_enough_peers_exist(
    site: Machine, golden: SnapshotAssertion
) -> None:
    address = site.address
    assert (address.current(), address.settled()) == (NOWHERE, None)
    told = await address.probe({N2: [site.place]}, joins=False)
    assert told == golden
    assert address.current() == LAN
    assert address.pending_reason() == golden
    assert address.settled() is None
    assert await address.probe({N2: [site.place], N3: [site.place]}, joins=False) is None
    assert (address.pending_reason(), address.settled()) == (None, "127.0.0.1")


async def test_an_address_that_a_peer_also_has_reaches_no_peer(site: Machine) -> None:
    site.interfaces = (STORAGE, LAN)
    doubled = TcpAddress(kind="ip4", host=STORAGE.ip, port=site.place.port)
    await site.address.probe({N2: [doubled, site.place]}, joins=True)
    assert site.address.settled() == LAN.ip
    # A peer is also not reached at an address that this machine has itself.
    mine = TcpAddress(kind="ip4", host=LAN.ip, port=site.place.port)
    site.interfaces = (STORAGE, LAN)
    other = AddressSelector(THREE, lambda: None)
    await other.probe({N3: [mine]}, joins=True)
    assert other.current() == STORAGE


async def test_the_interface_that_reaches_most_peers_wins_and_then_the_likeliest(
    site: Machine,
) -> None:
    site.interfaces = (STORAGE, LAN)
    both = {N2: [site.place], N3: [site.place]}
    await site.address.probe(both, joins=False)
    assert site.address.settled() == STORAGE.ip
    # n3 turns out to have that address too, so the other interface reaches one more peer.
    doubled = TcpAddress(kind="ip4", host=STORAGE.ip, port=site.place.port)
    found = AddressSelector(THREE, lambda: None)
    await found.probe({N2: [site.place], N3: [doubled, site.place]}, joins=False)
    assert found.settled() == LAN.ip


async def test_a_late_interface_is_probed_before_the_address_is_final(
    site: Machine, golden: SnapshotAssertion
) -> None:
    site.interfaces = (NOWHERE,)
    assert site.address.settled() == NOWHERE.ip  # There is no other.
    site.interfaces = (NOWHERE, LAN)
    assert site.address.settled() is None
    await site.address.probe({N2: [site.place], N3: [site.place]}, joins=False)
    assert site.address.settled() == LAN.ip
    site.interfaces = (STORAGE, NOWHERE, LAN)
    assert site.address.pending_reason() == golden


async def test_the_planned_address_stays_while_the_machine_has_it(site: Machine) -> None:
    site.planned = NOWHERE.ip
    assert await site.address.probe({N2: [site.place]}, joins=True) is None
    assert (site.address.current(), site.address.settled()) == (NOWHERE, NOWHERE.ip)
    site.planned = "10.9.9.9"  # The address is gone, and a readdress needs the new one.
    await site.address.probe({N2: [site.place]}, joins=True)
    assert site.address.settled() == LAN.ip


async def test_a_peer_without_k3s_is_counted_but_not_probed(site: Machine) -> None:
    await site.address.probe({N2: [], N3: [site.place]}, joins=False)
    assert site.address.settled() == LAN.ip


async def test_a_peer_that_did_not_answer_is_probed_again(
    site: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_address, "RETRY_S", 0.0)
    closed = TcpAddress(kind="ip4", host="127.0.0.3", port=1)
    await site.address.probe({N2: [closed]}, joins=True)
    assert site.address.current() == NOWHERE
    await site.address.probe({N2: [site.place]}, joins=True)
    assert site.address.current() == LAN


@pytest.fixture
def rented(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give this machine a public interface with the default route, two private ones and a VPN."""
    addresses = {
        "pub0": "203.0.113.11/24",
        "eth1": "10.0.0.11/24",
        "eth2": "192.168.7.11/32",
        "tailscale0": "100.64.0.11/32",
    }
    found = {
        name: Interface(index=1, name=name, addresses=(ip_interface(address),))
        for name, address in addresses.items()
    }
    routes = {"192.168.7.12": "eth2", "100.64.0.12": "tailscale0", "10.0.0.12": "tailscale0"}
    monkeypatch.setattr(machine, "read_interfaces", lambda: tuple(found.values()))
    monkeypatch.setattr(machine, "default_route_interface", lambda _: "pub0")
    monkeypatch.setattr(machine, "interface_towards", lambda ip: found[routes.get(ip, "pub0")])


def with_seeds(*hosts: str, planned: str | None = None) -> AddressSelector:
    seeds = tuple(f"/{'dns' if host.isalpha() else 'ip4'}/{host}/tcp/7946" for host in hosts)
    return AddressSelector(replace(THREE, seeds=seeds), lambda: planned)


@pytest.mark.usefixtures("rented")
@pytest.mark.parametrize(
    ("seeds", "expected"),
    [
        ((), "eth1"),
        (("name",), "eth1"),
        (("10.0.0.12",), "eth1"),  # Although the VPN has a route for that subnet.
        (("192.168.7.12",), "eth2"),
        (("100.64.0.12",), "tailscale0"),
        (("198.51.100.12",), "pub0"),
        (("198.51.100.12", "192.168.7.12"), "eth2"),
    ],
)
def test_the_network_of_the_seeds_comes_first_and_then_a_private_one(
    seeds: tuple[str, ...], expected: str
) -> None:
    assert with_seeds(*seeds).current().interface == expected


@pytest.mark.usefixtures("rented")
async def test_a_cluster_on_public_addresses_stays_there() -> None:
    assert with_seeds("10.0.0.12", planned="203.0.113.11").settled() == "203.0.113.11"
    new = with_seeds("10.0.0.12")
    await new.probe({}, joins=True, servers=["203.0.113.12"])
    assert new.current() == NodeAddress(ip="203.0.113.11", interface="pub0")
