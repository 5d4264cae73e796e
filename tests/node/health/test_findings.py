"""The core's health findings, and how they describe the effect on the cluster."""

from __future__ import annotations

from typing import get_args

import pytest
from msgspec.structs import replace
from syrupy.assertion import SnapshotAssertion

from ledger import Instant, Moment, NodeId, sign_entry
from ledger.registers import Registers
from meshd.domain.records import K3sRecord, NextStepRecord
from meshd.node import EVENT_TOLD_S, Directory
from meshd.node.checks.health import health_items, peer_faults
from meshd.node.event_log import EQUIVOCATION_WINDOW_S, REWRITES_MIN, EquivocationKind
from meshd.node.ingest import LedgerView
from roles import Finding
from tests.node import builders

SERVERS = tuple(NodeId(f"12D3KooWserver{number}") for number in range(1, 6))


def findings(*, servers: int, lost: int) -> list[Finding]:
    directory = Directory(SERVERS[0])
    for node in SERVERS[1 : 1 + lost]:
        directory[node].link = "failed"
    return list(
        health_items(
            directory,
            state=builders.genesis("discovering"),
            vip=None,
            servers=SERVERS[:servers],
        )
    )


def test_a_reachable_server_with_a_failed_k3s_is_reported_with_a_fix(
    golden: SnapshotAssertion,
) -> None:
    network = builders.directory(0)
    broken = network[builders.IDS[1]]
    broken.k3s = replace(builders.record("failed"), waiting_for="the disk is full")

    def found(servers: tuple[NodeId, ...] = builders.IDS[:3]) -> list[Finding]:
        formed = builders.genesis("formed")
        return list(
            health_items(
                network,
                state=formed,
                vip="10.0.0.50",
                servers=servers,
            )
        )

    (item,) = found()
    assert "node remove" not in item.fix, "the others do not work either"
    for number in (0, 2):
        network[builders.IDS[number]].k3s = builders.record(serves=number)
    (item,) = found()
    assert item.code == "MESH-3318"
    assert item.text == golden
    assert "`meshd node remove n1`" in item.fix
    assert item.fix.startswith("if this lasts"), "a server that joins again may still complain"
    (alone,) = found((broken.node,))
    assert "remove" not in alone.fix, "no other machine has the cluster's database"
    broken.link = "failed"
    assert "MESH-3318" not in [one.code for one in found()], "it is away"


GONE = replace(builders.record("failed"), no_database=True)
STALLED = builders.record("starting")


@pytest.mark.parametrize(
    ("records", "advice"),
    [
        ((GONE, GONE, GONE), "--from-snapshot FILE"),
        ((GONE, GONE, STALLED), "continue with the database of n2"),
        ((GONE, GONE, None), "bring back n2"),
        ((GONE, STALLED, STALLED), None),
        ((GONE, GONE, builders.record(serves=2)), None),
        ((GONE, GONE, replace(GONE, resetting=1)), None),
        ((GONE, GONE, replace(STALLED, epoch=1)), None),
    ],
)
def test_missing_databases_are_reported_with_the_least_lossy_recovery(
    records: tuple[K3sRecord | None, ...], advice: str | None
) -> None:
    network = builders.directory(0)
    for node, record in zip(builders.IDS, records, strict=False):
        network[node].k3s = record
        if record is None:
            network[node].connected, network[node].link = False, "failed"
    state = builders.genesis("formed")
    found = list(health_items(network, state=state, vip="10.0.0.50", servers=builders.IDS[:3]))
    fixes = [one.fix for one in found if one.code == "MESH-3319"]
    assert [advice in fix for fix in fixes if advice] == [True] * len(fixes)
    assert len(fixes) == (advice is not None)
    assert not any("node remove" in one.fix for one in found)
    assert any("--from-snapshot" in fix for fix in fixes) == (records == (GONE,) * 3)


class Author:
    """Feeds n0 with values signed by n1, and returns n0's findings."""

    def __init__(self) -> None:
        self.view, self.ledger = LedgerView(builders.IDS[0]), Registers()

    def signs(self, seq: int, *values: bytes, key: str = "facts") -> None:
        key = f"node/{builders.IDS[1]}/{key}"
        for value in values:
            self.ledger.merge(
                sign_entry(
                    builders.SIGNERS[1], network="oak-1", key=key, seq=seq, stamp_ms=0, value=value
                )
            )

    def codes_at(self, at: float) -> list[str]:
        self.view.check_time(Moment(at=Instant(at), wall_ms=0))
        found = self.view.recent_equivocations(self.ledger.equivocations, self.ledger.all)
        return [one.severity for one in peer_faults(builders.directory(0), {}, found)]


def test_equivocation_by_a_restored_machine_is_a_temporary_warning() -> None:
    author = Author()
    for day in range(2):  # The machine may be restored a second time.
        at, seq = day * 86_400.0, 1 + day * 100
        author.signs(seq, b"copy", b"later")
        assert author.codes_at(at + 10) == ["warning"]
        author.signs(seq + 1, b"copy")
        author.signs(seq + 20, b"copy", b"later", key="k3s")
        author.signs(seq + 60, b"k3s starts, and says much", key="k3s")
        assert author.codes_at(at + 15) == ["warning"]
        assert author.codes_at(at + 15 + EQUIVOCATION_WINDOW_S) == []


@pytest.mark.parametrize("begins", [10, 5000], ids=["at once", "the other one comes back later"])
def test_a_duplicated_key_is_reported_for_an_hour_after_it_was_last_seen(
    begins: int,
) -> None:
    author = Author()
    author.signs(1, b"one", b"other")
    assert author.codes_at(10.0) == ["warning"]
    author.codes_at(begins)
    for turn in range(1, 301):
        author.signs(1 + turn, (b"one", b"other")[turn % 2])
        told = author.codes_at(begins + 2 * turn)
        assert turn < REWRITES_MIN or told == ["error"]
    assert author.codes_at(begins + 599 + EVENT_TOLD_S) == ["error"]
    assert author.codes_at(begins + 600 + EVENT_TOLD_S) == []


@pytest.mark.parametrize(
    ("servers", "lost", "severity", "meaning"),
    [
        (3, 1, "warning", "2 of 3 servers left, etcd cannot lose another"),
        (5, 1, "warning", "4 of 5 servers left, etcd can lose 1 more"),
        (
            3,
            2,
            "error",
            "1 of 3 servers left, no quorum: the cluster cannot be changed from here",
        ),
    ],
)
def test_a_lost_server_is_reported_with_its_effect_on_quorum(
    servers: int, lost: int, severity: str, meaning: str
) -> None:
    (item,) = findings(servers=servers, lost=lost)
    assert (item.code, item.severity) == ("MESH-3305", severity)
    assert "server2" in item.text
    assert meaning in item.text


def test_a_lost_server_is_reported_with_advice_for_a_permanent_loss(
    golden: SnapshotAssertion,
) -> None:
    (one,) = findings(servers=3, lost=1)
    assert one.fix == golden
    assert "reset" not in one.fix, "with a majority left a reset would only destroy"
    (two,) = findings(servers=3, lost=2)
    assert "`meshd manual disaster-recovery`" in two.fix
    assert two.fix == golden


def test_a_removed_server_is_not_among_those_to_switch_on(golden: SnapshotAssertion) -> None:
    network, removed, off = builders.directory(0), builders.IDS[1], builders.IDS[2]
    for node in (removed, off):
        network[node].connected, network[node].link = False, "failed"
    network[network.me].outlook = NextStepRecord(turn=1, removed=(removed,))
    formed = builders.genesis("formed")
    (item,) = health_items(network, state=formed, vip="10.0.0.50", servers=builders.IDS[:5])
    assert "3 of 5" in item.text
    assert item.text == golden
    assert item.nodes == (off,)


def test_a_lost_worker_or_an_unformed_cluster_is_no_finding() -> None:
    assert findings(servers=1, lost=2) == []
    assert findings(servers=0, lost=1) == []
    assert findings(servers=3, lost=0) == []


def test_repeated_equivocation_is_reported_as_a_duplicated_key(golden: SnapshotAssertion) -> None:
    again = next(one for one in get_args(EquivocationKind) if one != "once")
    (item,) = peer_faults(builders.directory(0), {}, {builders.IDS[1]: again})
    assert (item.code, item.severity) == ("MESH-3303", "error")
    assert item.text == golden
