"""Rate limit for dials to unverified addresses, at which no member has ever answered.

Any member can publish arbitrary addresses, and could otherwise make this node scan other hosts.
"""

from __future__ import annotations

import random
from collections.abc import Sequence

import trio

from meshd.domain.net.multiaddr import TcpAddress
from meshd.host.pacing import Wakeup

PER_MINUTE = 20
BURST = 10
"""Size of the token bucket. It refills evenly, so that no minute has over `PER_MINUTE` dials."""
REFILL_S = 60 / (PER_MINUTE - BURST)
RESERVED = 4
"""Dials reserved for hole punching, where both ends dial at the same time and cannot wait."""
VERIFIED_MAX = 4096


class DialLimiter:
    """A token bucket that limits dials to unverified addresses. Verified addresses are exempt."""

    def __init__(self) -> None:
        self._verified: dict[str, None] = {}  # IP addresses and DNS names, oldest first.
        self._full_at = 0.0  # The time at which the bucket is full again.
        self._wakeup = Wakeup()

    def mark_verified(self, host: str) -> None:
        """Exempt `host` from the limit: a member answered there, or the operator configured it."""
        is_known = host in self._verified
        self._verified.pop(host, None)
        self._verified[host] = None
        if is_known:
            return
        if len(self._verified) > VERIFIED_MAX:
            del self._verified[next(iter(self._verified))]
        self._wakeup.set()
        self._wakeup.clear()

    def allows(self, host: str) -> bool:
        """Return whether `host` may be dialled at once; this may spend a reserved dial."""
        return host in self._verified or self._take(BURST)

    async def choose(self, addresses: Sequence[TcpAddress]) -> list[TcpAddress]:
        """Return the addresses that the rate limit allows now, waiting until there is one."""
        while True:
            # Shuffle, or a dead first address would starve the others.
            mixed = random.sample(addresses, len(addresses))
            chosen = {o for o in mixed if o.host in self._verified or self._take(BURST - RESERVED)}
            if chosen or not addresses:
                return [one for one in addresses if one in chosen]
            with trio.move_on_at(self._full_at - (BURST - RESERVED - 1) * REFILL_S):
                await self._wakeup.wait()

    def _take(self, most: int) -> bool:
        """Spend one dial and return True, unless more than `most` would then be outstanding."""
        now = trio.current_time()
        full_at = max(self._full_at, now) + REFILL_S
        if full_at > now + most * REFILL_S + 1e-6:
            return False
        self._full_at = full_at
        return True
