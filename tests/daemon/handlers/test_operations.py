"""The handlers of operator commands, with a real node and a real disk."""

from __future__ import annotations

from types import SimpleNamespace

import msgspec
import pytest
import trio
import trio.testing
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from syrupy.assertion import SnapshotAssertion

from ledger import Signer, encode_entry, sign_entry
from meshd.api import ExcludeRequest
from meshd.daemon.handlers.operations import CommandHandler
from meshd.domain.events import Channel, Connected, Received
from meshd.errors import MeshdError
from meshd.explain import NoSuchNode
from tests.daemon.driven import FACTS, NETWORK, Bench, moment

OTHER_SIGNER = Signer(Ed25519PrivateKey.from_private_bytes(b"\x09" * 32))
GHOST = Signer(Ed25519PrivateKey.from_private_bytes(b"\x08" * 32))


async def invent_a_voter(bench: Bench, name: str = "ghost", signer: Signer = GHOST) -> None:
    """Publish a fake voter through the ledger protocol, as a malicious member could."""
    facts = msgspec.structs.replace(
        FACTS, name=name, node_name=f"{name}-1", node_ip="10.0.0.66", fingerprint=(name,)
    )
    entry = sign_entry(
        signer,
        network=NETWORK,
        key=f"node/{signer.node_id}/facts",
        seq=1,
        stamp_ms=0,
        value=msgspec.msgpack.encode(facts),
    )
    push = b"\x01" + msgspec.msgpack.encode([6, [encode_entry(entry)]])
    await bench.events.send(Connected(OTHER_SIGNER.node_id, "direct"))
    await bench.events.send(Received(OTHER_SIGNER.node_id, Channel.LEDGER, push))


def phase_of(bench: Bench) -> str:
    return bench.driver.node.genesis.state.phase


def operations_of(bench: Bench) -> CommandHandler:
    return CommandHandler(
        bench.driver, SimpleNamespace(membership=None), None, None, read_moment=moment
    )


async def test_an_invented_voter_is_excluded_and_the_vote_continues(
    bench: Bench, autojump_clock: trio.testing.MockClock
) -> None:
    operations = operations_of(bench)
    await invent_a_voter(bench)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(bench.driver.run)
        with trio.move_on_after(60):
            await trio.sleep_forever()
        assert phase_of(bench) == "halted-too-many-voters"
        with pytest.raises(NoSuchNode):
            await operations.exclude(ExcludeRequest(nodes=("nobody",)))
        shown = await operations.exclude(ExcludeRequest(nodes=("ghost",), dry_run=True))
        assert (shown["changed"], shown["voting"]) == (["ghost"], ["n1"])
        assert phase_of(bench) == "halted-too-many-voters"
        assert await operations.exclude(ExcludeRequest(nodes=("ghost",))) == shown
        # The exclusion is on disk by the time the response arrives.
        again = bench.driver._build(FACTS)
        assert [entry.key.rpartition("/")[2] for entry in again.replica.entries.values()].count(
            "excludes"
        ) == 1
        with trio.move_on_after(60):
            await trio.sleep_forever()
        nursery.cancel_scope.cancel()
    assert phase_of(bench) == "started"
    assert "voters_excluded" in bench.log.events


async def test_voters_invented_after_an_all_but_exclusion_do_not_halt_the_vote(
    bench: Bench, autojump_clock: trio.testing.MockClock
) -> None:
    await invent_a_voter(bench)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(bench.driver.run)
        with trio.move_on_after(60):
            await trio.sleep_forever()
        assert phase_of(bench) == "halted-too-many-voters"
        wanted = ExcludeRequest(nodes=("n1",), all_but=True)
        assert (await operations_of(bench).exclude(wanted))["excluded"] == ["ghost"]
        await invent_a_voter(bench, "another", OTHER_SIGNER)
        with trio.move_on_after(60):
            await trio.sleep_forever()
        nursery.cancel_scope.cancel()
    assert phase_of(bench) == "started"


async def test_an_exclusion_is_not_confirmed_while_the_disk_is_full(
    bench: Bench, autojump_clock: trio.testing.MockClock, golden: SnapshotAssertion
) -> None:
    await invent_a_voter(bench)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(bench.driver.run)
        with trio.move_on_after(60):
            await trio.sleep_forever()
        bench.store.full = True
        with pytest.raises(MeshdError) as refused:
            await operations_of(bench).exclude(ExcludeRequest(nodes=("ghost",)))
        nursery.cancel_scope.cancel()
    assert refused.value.code == "MESH-2030"
    assert str(refused.value) == golden
