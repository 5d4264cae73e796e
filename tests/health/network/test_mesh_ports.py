"""The findings of a machine that discovers no peer, or discovers one that it cannot reach."""

from __future__ import annotations

from collections.abc import Callable, Iterable

import trio
import trio.testing
from syrupy.assertion import SnapshotAssertion

from meshd.domain.net.multiaddr import TcpAddress
from meshd.health.network.mesh_ports import (
    ALONE_S,
    MeshPortCheck,
    no_peers_finding,
    unreachable_finding,
)
from meshd.health.network.path import NetworkPath

THERE = NetworkPath(host="10.0.0.13", ports={7946: "silence"})


def check_with(
    *,
    heard: Callable[[], Iterable[tuple[TcpAddress, ...]]] = list,
    silent: Callable[[], Iterable[str]] = list,
    is_alone: Callable[[], bool] = lambda: False,
) -> MeshPortCheck:
    return MeshPortCheck(
        undialable=heard, one_way=silent, is_alone=is_alone, read_ip=lambda: "10.0.0.11"
    )


async def test_a_machine_without_peers_warns_after_a_minute_until_one_appears(
    mock_clock: trio.testing.MockClock,
) -> None:
    alone = True
    check = check_with(is_alone=lambda: alone)
    mock_clock.jump(ALONE_S - 1)
    assert not await check.run()
    mock_clock.jump(1)
    (item,) = await check.run()
    assert item.code == "MESH-3324"
    assert "port 7946" in item.text
    alone = False
    assert not await check.run()


async def test_only_a_discovered_peer_that_refuses_is_reported_with_its_port() -> None:
    with trio.socket.socket() as sock:
        await sock.bind(("127.0.0.1", 0))
        port = sock.getsockname()[1]
        place = TcpAddress(kind="ip4", host="127.0.0.1", port=port)
        check = check_with(heard=lambda: [(place,)])
        (item,) = await check.run()
        assert item.code == "MESH-3323"
        assert f"is at 127.0.0.1, and its TCP port {port} is unreachable" in item.text
        sock.listen()
        assert not await check.run()


async def test_a_peer_with_one_way_beacons_is_reported_and_not_dialled() -> None:
    (item,) = await check_with(silent=lambda: ["127.0.0.13"]).run()
    assert item.code == "MESH-3323"
    assert "is at 127.0.0.13, and its UDP port 7946 is unreachable" in item.text
    assert not any(line.startswith("probe") for line in item.observed)


def test_the_command_opens_all_ports_that_the_machines_need() -> None:
    rules = {"TCP 7946": "chain INPUT: policy drop"}
    item = unreachable_finding([THERE], "10.0.0.11", rules, "ufw")
    assert "ufw allow proto tcp from 10.0.0.0/24 to any port 2379,2380,6443,7946,10250" in item.fix
    prohibited = NetworkPath(host="10.0.0.13", ports={7946: "prohibited"})
    assert (
        "`meshd manual requirements`" in unreachable_finding([prohibited], "10.0.0.11", {}, "").fix
    )
    assert "p2p.meshd.seeds" in no_peers_finding([], has_seeds=False).fix


def test_opening_ports_is_not_advised_without_evidence_of_a_firewall(
    golden: SnapshotAssertion,
) -> None:
    item = unreachable_finding([THERE], "10.0.0.11", {}, "ufw")
    assert (item.text, item.fix) == golden
    assert "ufw" not in item.fix
    assert "`tcpdump " in item.fix
    assert item.observed == ("probe of 10.0.0.13: TCP 7946 timed out",)
