"""Dials to unverified addresses are rate-limited, since they may belong to unrelated hosts."""

from __future__ import annotations

from collections.abc import Sequence

import trio
import trio.testing

from meshd.domain.net.multiaddr import TcpAddress, parse_tcp_address
from meshd.mesh.dial.rate_limit import PER_MINUTE, REFILL_S, RESERVED, DialLimiter


def addresses_from(first: int, count: int) -> list[TcpAddress]:
    return [parse_tcp_address(f"/ip4/10.1.0.{first + n}/tcp/7946") for n in range(count)]


async def dialled(
    ration: DialLimiter, peers: Sequence[Sequence[TcpAddress]], seconds: float
) -> int:
    """Return how many addresses are dialled if each of these peers is retried continuously."""
    count = 0

    async def dial(addresses: Sequence[TcpAddress]) -> None:
        nonlocal count
        while True:
            count += len(await ration.choose(addresses))
            await trio.sleep(0.1)

    with trio.move_on_after(seconds):
        async with trio.open_nursery() as nursery:
            for addresses in peers:
                nursery.start_soon(dial, addresses)
    return count


async def test_dials_never_exceed_the_limit_per_minute(
    autojump_clock: trio.testing.MockClock,
) -> None:
    ration = DialLimiter()
    peers = [addresses_from(8 * peer, 8) for peer in range(20)]
    assert await dialled(ration, peers, 59.0) <= PER_MINUTE
    assert 0 < await dialled(ration, peers, 60.0) < PER_MINUTE


async def test_a_waiting_dial_proceeds_once_its_address_is_verified(
    autojump_clock: trio.testing.MockClock,
) -> None:
    ration, (member,) = DialLimiter(), addresses_from(99, 1)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(dialled, ration, [addresses_from(0, 16)] * 20, 1000.0)
        await trio.sleep(100.0)
        chosen = trio.Event()

        async def wait() -> None:
            assert await ration.choose([member]) == [member]
            chosen.set()

        nursery.start_soon(wait)
        await trio.sleep(0.01)
        assert not chosen.is_set()
        began = trio.current_time()
        ration.mark_verified(member.host)
        await chosen.wait()
        assert trio.current_time() == began
        nursery.cancel_scope.cancel()


async def test_a_dead_address_does_not_starve_the_others(
    autojump_clock: trio.testing.MockClock,
) -> None:
    """Each new dial of a peer starts with the same address list."""
    ration, tried = DialLimiter(), set[str]()
    await ration.choose(addresses_from(0, 16))
    with trio.move_on_after(1000.0):
        while len(tried) < 3:
            tried |= {one.host for one in await ration.choose(addresses_from(99, 3))}
    assert len(tried) == 3


async def test_some_dials_are_reserved_for_hole_punching(
    autojump_clock: trio.testing.MockClock,
) -> None:
    ration = DialLimiter()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(dialled, ration, [addresses_from(0, 16)] * 20, 1000.0)
        await trio.sleep(99.0)
        assert [ration.allows(f"10.2.0.{peer}") for peer in range(RESERVED + 1)] == [
            True
        ] * RESERVED + [False]
        await trio.sleep(REFILL_S)
        assert ration.allows("10.2.0.9")
        nursery.cancel_scope.cancel()
