"""A node's facts: secrets that an abandoned plan used are replaced, and then published."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import msgspec
import pytest
import trio
import trio.testing
from msgspec import structs

from ledger import NodeId
from meshd.daemon.driver import NodeRef
from meshd.daemon.overlay import Overlay
from meshd.daemon.tasks import facts
from meshd.daemon.tasks.facts import FactsCollector, watch_facts
from meshd.daemon.tasks.node_address import AddressSelector
from meshd.domain.events import Event, FactsObserved, HealthObserved, K3sObserved, Wakeup
from meshd.domain.net.multiaddr import TcpAddress
from meshd.domain.records import Facts
from meshd.health.stale_vip import StaleVipCheck
from meshd.k3s.datadir.credentials import SecretStore, prepare_secrets
from meshd.mesh.auth.keyring import Keyring
from meshd.node import Node
from meshd.observe.metrics import Counters
from meshd.storage.identity import new_identity
from roles import Finding
from tests.daemon.driven import (
    ALONE,
    FACTS,
    Bench,
    NoLinks,
    Recorder,
    RecordingMesh,
    driven,
    moment,
)
from tests.k3s.harness.bench import SETTINGS


class FixedFacts(FactsCollector):
    """A facts collector that returns the same facts on every host, except for the secrets."""

    def read(self, addresses: Sequence[str], blocked: str | None) -> Facts:
        told = super().read(addresses, blocked)
        return msgspec.structs.replace(
            FACTS, fuse=True, ca_hash=told.ca_hash, token_commitment=told.token_commitment
        )


@dataclass
class Machine:
    """A node whose generation 1 is abandoned, with the task that watches its facts."""

    bench: Bench
    source: FactsCollector
    told: trio.MemoryReceiveChannel[Event]
    hidden: list[str]

    @property
    def node(self) -> Node:
        return self.bench.driver.node


@asynccontextmanager
async def site(folder: Path) -> AsyncIterator[Machine]:
    identity = new_identity()
    source = FixedFacts(
        settings=replace(SETTINGS, bounds=ALONE),
        identity=identity,
        candidacy=SecretStore(folder),
        address=AddressSelector(SETTINGS, lambda: "127.0.0.1"),
        stale_vip=StaleVipCheck(),
        keyring=Keyring(SETTINGS.network, identity.node_id),
        identifiers=(),
        may_vote=True,
        node_name=lambda: FACTS.node_name,
        overlay=Overlay(
            SETTINGS, NoLinks(), folder, ref=NodeRef(), counters=Counters(started_at=0.0)
        ),
    )
    events, told = trio.open_memory_channel[Event](8)
    hidden: list[str] = []
    with driven(folder, source.read((), None)) as bench:
        abandon(bench.driver.node)
        watch = partial(watch_facts, log=Recorder(), hide=hidden.append)
        mesh = RecordingMesh(bench.store)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch, source, lambda: None, bench.driver, mesh, events)
            yield Machine(bench, source, told, hidden)
            nursery.cancel_scope.cancel()


def abandon(node: Node) -> None:
    """Make generation 1's k3s exit until the single node abandons that generation."""
    node.handle(Wakeup(), moment())
    plan = node.standing.plan
    assert plan is not None
    ended = K3sObserved(state="failed", cluster_id=plan.cluster_id, exits=5)
    node.handle(ended, moment())
    node.handle(structs.replace(ended, stopped=(plan.cluster_id,)), moment())
    assert (node.standing.generation, node.standing.plan) == (2, None)
    assert "to create new secrets" in (node.waiting_for or "")


async def test_secrets_of_an_abandoned_plan_are_replaced_before_new_ones_are_published(
    tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    old = prepare_secrets(tmp_path)
    async with site(tmp_path) as found:
        event = await found.told.receive()
        assert isinstance(event, FactsObserved)
        new = prepare_secrets(tmp_path)
        assert (event.facts.ca_hash, event.facts.token_commitment) == (
            new.ca_hash,
            new.token_commitment,
        )
        assert new.ca_hash != old.ca_hash
        assert found.source.candidacy.secrets() == new
        assert found.hidden == [*new.tokens]
        found.node.handle(event, moment())
        plan = found.node.standing.plan
        assert plan is not None
        assert (plan.generation, plan.ca_hash) == (2, new.ca_hash)
        await trio.sleep(60.0)  # Twelve polls later no secret is spent.
        assert found.told.statistics().current_buffer_used == 0
        assert prepare_secrets(tmp_path) == new


async def test_a_disk_that_rejects_new_secrets_is_reported_until_it_recovers(
    tmp_path: Path, autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(descriptor: int) -> None:
        raise OSError(28, "No space left on device")

    old = prepare_secrets(tmp_path)
    sync = os.fsync
    async with site(tmp_path) as found:
        monkeypatch.setattr(os, "fsync", full)
        refused = await found.told.receive()
        monkeypatch.setattr(os, "fsync", sync)
        assert isinstance(refused, HealthObserved)
        (item,) = refused.items
        assert isinstance(item, Finding)
        assert (item.code, item.severity) == ("MESH-5001", "error")
        assert found.source.candidacy.secrets() == old
        assert await found.told.receive() == HealthObserved(())
        assert isinstance(await found.told.receive(), FactsObserved)
        assert found.source.candidacy.secrets() != old


async def test_an_unchanged_network_is_polled_rarely_even_with_an_undecided_address(
    tmp_path: Path, autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    looks: list[float] = []

    def others_of(_: Node) -> dict[NodeId, list[TcpAddress]]:
        looks.append(trio.current_time())
        return {}

    monkeypatch.setattr(facts, "peer_addresses", others_of)
    monkeypatch.setattr(
        AddressSelector, "pending_reason", lambda _: "it has several network interfaces"
    )
    async with site(tmp_path) as found:
        event = await found.told.receive()
        await trio.sleep(60.0)
        assert 10 <= len(looks) <= 60.0 / facts.FACTS_INTERVAL_S + 2
        changed_at = trio.current_time()
        found.node.handle(event, moment())
        await trio.sleep(2 * facts.FAST_POLL_S)
        assert looks[-1] >= changed_at


async def test_a_machine_soon_publishes_peers_that_share_its_hardware_id(
    tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    async with site(tmp_path) as found:
        assert isinstance(await found.told.receive(), FactsObserved)
        others = found.node.directory
        known = others[NodeId("a lookalike")]
        others[NodeId("somebody")].facts = msgspec.structs.replace(FACTS, fingerprint=("own",))
        known.facts = msgspec.structs.replace(FACTS, fingerprint=(*FACTS.fingerprint, "own"))
        with trio.fail_after(2 * facts.FAST_POLL_S):
            event = await found.told.receive()
        assert isinstance(event, FactsObserved)
        assert (event.facts.met, event.facts.beside) == (("a lookalike",), ())
        known.connected = True
        event = await found.told.receive()
        assert isinstance(event, FactsObserved)
        assert event.facts.beside == ("a lookalike",)
        known.connected = False
        await trio.sleep(2 * facts.FACTS_INTERVAL_S)  # It stays true.
        assert found.told.statistics().current_buffer_used == 0


async def test_a_blocked_machine_is_rechecked_as_soon_as_there_is_a_plan(
    tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    """A new node finds the VIP taken by the cluster that it is about to join."""
    async with site(tmp_path) as found:
        event = await found.told.receive()
        told = structs.replace(event.facts, blocked="the virtual address is taken")
        mesh = RecordingMesh(found.bench.store)
        with trio.fail_after(facts.FACTS_INTERVAL_S):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(facts._wait_for_change, found.source, mesh, found.node, told)
                await trio.sleep(1.0)
                assert nursery.child_tasks
                found.node.handle(event, moment())
                assert found.node.standing.plan is not None
