"""News that is passed on: a moment later, together, and not to nodes that turn out to have it.

All neighbours of an author hear of an entry at the same time. If each passed it on at once, a node
with seven links would receive it seven times. So each waits a short random time, and most hear it
from one another first. Rings decide which node tells which: orders of all nodes that each
node computes alike.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from functools import lru_cache
from hashlib import blake2b
from random import Random

from ledger.entry import Entry, Unverified
from ledger.identity import Instant, NodeId
from ledger.registers import Register


@lru_cache(maxsize=2**16)
def _position(ring: int, node: NodeId) -> bytes:
    return blake2b(node.encode(), digest_size=16, salt=ring.to_bytes(2, "big")).digest()


def ring_of(own: NodeId, peers: Collection[NodeId], ring: int = 0) -> set[NodeId]:
    """Return the next and the previous of `peers` on a ring, around the end if need be."""
    others = sorted((_position(ring, peer), peer) for peer in peers if peer != own)
    if not others:
        return set()
    here = (_position(ring, own), own)
    after = [peer for position, peer in others if (position, peer) > here]
    before = [peer for position, peer in others if (position, peer) < here]
    return {after[0] if after else others[0][1], before[-1] if before else others[-1][1]}


PASSED_ON_AFTER_S = (0.004, 0.02)
"""Longer than a push takes on a LAN; three such waits still are short for a person. A guess."""

PASSED_ON_WITHIN_S = 1.0
"""The longest wait of a machine that is busy, as those around it probably are: they need longer to
tell one another. It waits some times as long as it was late the last time."""

NEAR_MAX = 4

TOLD_MAX = 8
"""More than a node keeps links to. While it votes it has many more: then its news goes at once to
those beside it on the first few rings."""

TOLD_RINGS = 3

NEVER = Instant(float("inf"))


def told_of(own: NodeId, peers: Collection[NodeId]) -> set[NodeId]:
    """Return which neighbours hear at once what a node writes itself."""
    if len(peers) <= TOLD_MAX:
        return set(peers)
    return {peer for ring in range(TOLD_RINGS) for peer in ring_of(own, peers, ring)}


def near_of(own: NodeId, peers: Collection[NodeId]) -> set[NodeId]:
    """Return which neighbours are told what others wrote: those beside this node on a ring.

    The ring leads past all nodes, and news sets out on it from each neighbour of its author, so it
    is soon round. Other neighbours compare roots with this node instead, in case the ring is
    broken. Up to four are all told: in a small network nobody waits for that comparison.
    """
    return set(peers) if len(peers) <= NEAR_MAX else ring_of(own, peers)


class Untold:
    """What each neighbour is still to be told.

    Args:
        rng: how long to wait.
    """

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self._pending: dict[NodeId, dict[Register, Entry]] = {}
        self.deadline = NEVER
        self._late_s = 0.0  # How late the last of these waits ended.

    def add(self, entries: Iterable[Entry], peers: Iterable[NodeId], now: Instant) -> None:
        """Plan to tell `peers`; what one had not been told yet is replaced by what is newer."""
        news = {(entry.author, entry.key): entry for entry in entries}
        for peer in peers:
            self._pending.setdefault(peer, {}).update(news)
        if self._pending and self.deadline == NEVER:
            least, most = PASSED_ON_AFTER_S
            most = min(most + 4 * self._late_s, PASSED_ON_WITHIN_S)
            self.deadline = Instant(now + self._rng.uniform(least, most))

    def seen(self, peer: NodeId, claim: Unverified) -> None:
        """The peer itself sent this, so it need not be told as much, true or not."""
        pending = self._pending.get(peer)
        if pending is None:
            return
        entry = pending.get((claim.author, claim.key))
        if entry is not None and (claim.seq, claim.digest) >= (entry.seq, entry.digest):
            del pending[claim.author, claim.key]

    def forget(self, peer: NodeId) -> None:
        """The peer is no longer a neighbour; should it return, roots are compared."""
        self._pending.pop(peer, None)

    def due(self, now: Instant) -> list[tuple[NodeId, list[Entry]]]:
        """Return which peers are to be told what now, if it is time."""
        if now < self.deadline:
            return []
        self._late_s = now - self.deadline
        pending, self._pending, self.deadline = self._pending, {}, NEVER
        return [(peer, list(entries.values())) for peer, entries in pending.items() if entries]
