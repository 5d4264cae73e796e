"""The address book: addresses and dial back-off of every known peer. No I/O, no clock.

An entry's key is the peer's node id, or the address for a seed without `/p2p/…`.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from ipaddress import ip_address
from itertools import islice
from typing import Literal

from ledger import NodeId
from meshd.domain.net.contacts import Contact
from meshd.domain.net.multiaddr import TcpAddress, parse_tcp_address
from meshd.host.pacing import Backoff

AddressSource = Literal["beacon", "seed", "remembered", "the ledger"]
"""The source from which a peer's addresses were learned."""

BACKOFF = Backoff(first_s=1.0, max_s=30.0)
JITTER = 0.25
ADDRESSES_MAX = 16
PEERS_MAX = 4096
DEFERRALS_MAX = 3
UNVERIFIED_MAX = 64
BEACON_FRESH_S = 10.0
"""Beacon-only peers are dial candidates for this long, because any member can forge beacons. An
isolated node sends one every 2 s and is answered at once, so recent ones suffice for discovery.
"""
FAILURE_THRESHOLD = 2
"""After this many consecutive failed dials, another peer replaces this one as a neighbour."""


@dataclass(slots=True, kw_only=True)
class BookEntry:
    """The addresses, relay paths and dial history of one peer."""

    addresses: list[TcpAddress] = field(default_factory=list)  # Newest first.
    node: NodeId | None  # None for a seed without a node id, until it is first reached.
    sources: list[AddressSource] = field(default_factory=list)  # In order of first appearance.
    failure: str | None = None  # The error of the last dial, if it failed.
    answers: Mapping[TcpAddress, str] = field(default_factory=dict)  # The same, per address.
    failures: int = 0
    not_before: float = 0.0
    tried_at: float = float("-inf")
    dialling: bool = False
    relay_paths: tuple[tuple[NodeId, ...], ...] = ()  # Paths through relays, best first.
    deferrals: int = 0  # Deferrals since the last dial.
    beacon_at: float = float("-inf")  # Arrival of the peer's latest beacon.
    was_linked: bool = False
    token_revoked: bool = False  # A peer reported that this node's token is no longer valid.

    @property
    def is_dialable(self) -> bool:
        return bool(self.addresses or self.relay_paths)

    @property
    def is_unverified(self) -> bool:
        """True if the peer is known only from LAN beacons and has never been linked."""
        return self.sources == ["beacon"] and not self.was_linked

    @property
    def failing(self) -> bool:
        return self.failures >= FAILURE_THRESHOLD

    @property
    def is_backed_off(self) -> bool:
        """True if the next dial is delayed by a failure or by the peer's incoming connection."""
        return self.failures > 0 or self.deferrals > 0


class AddressBook:
    """The peers that this node can dial, excluding `own`. `rng` supplies the back-off jitter."""

    def __init__(self, own: NodeId, rng: random.Random) -> None:
        self._own = own
        self._rng = rng
        self._entries: dict[str, BookEntry] = {}

    def __contains__(self, key: object) -> bool:
        return key in self._entries

    def __len__(self) -> int:
        return len(self._entries)

    def __getitem__(self, key: str) -> BookEntry:
        return self._entries[key]

    def __iter__(self) -> Iterator[BookEntry]:
        return iter([self._entries[key] for key in sorted(self._entries)])

    def learn(self, peer: NodeId, addresses: Iterable[TcpAddress], source: AddressSource) -> bool:
        """Record a peer's addresses, newest first; return True if any is new."""
        if peer == self._own:
            return False
        entry = self._entries.get(peer)
        if entry is None:
            if len(self._entries) >= PEERS_MAX and not self._evict_unverified():
                return False
            entry = self._entries[peer] = BookEntry(node=peer)
        if source not in entry.sources:
            entry.sources.append(source)
        given = list(addresses)
        new = [address for address in given if address not in entry.addresses]
        older = [address for address in entry.addresses if address not in given]
        entry.addresses = (given + older)[:ADDRESSES_MAX]
        return bool(new)

    def learn_paths(self, peer: NodeId, paths: Iterable[Sequence[NodeId]]) -> bool:
        """Replace the relay paths to `peer`; return True if any is new."""
        self.learn(peer, (), "the ledger")
        entry = self._entries.get(peer)
        if entry is None:
            return False
        known, entry.relay_paths = entry.relay_paths, tuple(map(tuple, paths))
        return not set(entry.relay_paths) <= set(known)

    def learn_seed(self, text: str) -> None:
        """Record a seed multiaddr, with or without a node id. Bad ones were rejected earlier."""
        address = _parse(text)
        if address is None:
            return
        if address.node is not None:
            self.learn(address.node, [_without_name(address)], "seed")
            return
        entry = BookEntry(node=None, addresses=[address], sources=["seed"])
        self._entries.setdefault(str(address), entry)

    def forget(self, key: str) -> None:
        """Remove an entry whose address turned out to be this node's own."""
        self._entries.pop(key, None)

    def expedite(self, peer: NodeId, now: float, *, delay_s: float = 0.0) -> None:
        """Cut short the back-off of a peer that just showed it is alive; dial after `delay_s`."""
        entry = self._entries.get(peer)
        if entry is None or entry.dialling:
            return
        if now >= entry.tried_at + (BACKOFF.max_s if entry.token_revoked else BACKOFF.first_s):
            entry.not_before = now + delay_s

    def _evict_unverified(self) -> bool:
        """Evict the beacon-only peer with the oldest beacon; return False if there is none."""
        found = (
            key for key, one in self._entries.items() if one.is_unverified and not one.dialling
        )
        oldest = next(found, None)
        if oldest is not None:
            del self._entries[oldest]
        return oldest is not None

    def note_beacon(self, peer: NodeId, now: float) -> None:
        """Record that a beacon from `peer` just arrived."""
        entry = self._entries.pop(peer, None)
        if entry is not None:
            entry.beacon_at = now
            self._entries[peer] = entry  # Keep the entries ordered by beacon time.

    def peers(self, now: float) -> list[NodeId]:
        """Return the sorted neighbour candidates, with only the latest of the beacon-only peers."""
        found = {one.node for one in self._entries.values() if one.node and not one.is_unverified}
        unverified = [one for one in self._entries.values() if one.is_unverified]
        newest = [
            one.node
            for one in unverified[-UNVERIFIED_MAX:]
            if now - one.beacon_at <= BEACON_FRESH_S
        ]
        return sorted(found.union(node for node in newest if node is not None))

    def recent_lan_peers(self, now: float) -> set[NodeId]:
        """Return the peers that sent a beacon in the last 10 s, unless dials to them fail."""
        newest = islice(reversed(self._entries.values()), UNVERIFIED_MAX)
        return {
            one.node
            for one in newest
            if one.node and now - one.beacon_at <= BEACON_FRESH_S and not one.failing
        }

    def ip_addresses(self, peers: Collection[NodeId]) -> set[str]:
        """Return the IP addresses of `peers`, except link-local ones, which k3s never uses."""
        return {
            address.host
            for entry in self._entries.values()
            if entry.node in peers
            for address in entry.addresses
            if address.kind in {"ip4", "ip6"} and not ip_address(address.host).is_link_local
        }

    def contacts(self, dialled: Callable[[NodeId], bool | None]) -> tuple[Contact, ...]:
        """Return each peer's addresses and dial history, sorted by key, seeds without an id first.

        `dialled` returns whether this node opened the connection to a peer, or None without one.
        """
        return tuple(
            Contact(
                peer=entry.node,
                addresses=tuple(map(str, entry.addresses)),
                ways=tuple(entry.sources),
                dialled=dialled(entry.node) if entry.node is not None else None,
                failures=entry.failures,
                failure=entry.failure,
                answers=tuple((str(address), error) for address, error in entry.answers.items()),
            )
            for entry in self
        )

    def keys_with(self, peer: NodeId, host: str, port: int) -> list[str]:
        """Return the keys of the entries that list this host and port for `peer`."""
        return [
            key
            for key, entry in self._entries.items()
            if entry.node == peer and any((a.host, a.port) == (host, port) for a in entry.addresses)
        ]

    def lan_peers(self) -> set[NodeId]:
        """Return the peers from which a LAN beacon was ever received."""
        return {one.node for one in self._entries.values() if one.node and "beacon" in one.sources}

    def failing(self, peer: NodeId) -> bool:
        """Return whether at least the last two dials to `peer` failed."""
        return peer in self._entries and self._entries[peer].failing

    def due(self, wanted: Sequence[str], now: float, awaited: Collection[str] = ()) -> list[str]:
        """Return the keys in `wanted` that should be dialled now.

        Peers in `awaited` have data queued for them. They do not know that and will not dial this
        node, so only a failed dial or their own incoming connection delays them.
        """
        return [
            key
            for key in wanted
            if (entry := self._entries.get(key)) is not None
            and entry.is_dialable
            and not entry.dialling
            and (entry.not_before <= now or (key in awaited and not entry.is_backed_off))
        ]

    def has_free_addresses(self, peer: NodeId) -> bool:
        """Return whether `peer` has known addresses and no dial to it is in progress."""
        entry = self._entries.get(peer)
        return entry is not None and bool(entry.addresses) and not entry.dialling

    def is_dialling(self, peer: NodeId) -> bool:
        """Return whether a dial to `peer` is in progress."""
        return peer in self._entries and self._entries[peer].dialling

    def next_due(self, wanted: Sequence[str]) -> float:
        """Return the earliest time at which a key in `wanted` may be dialled, or infinity."""
        times = [
            entry.not_before
            for key in wanted
            if (entry := self._entries.get(key)) and entry.is_dialable and not entry.dialling
        ]
        return min(times, default=float("inf"))

    def unnamed(self) -> list[str]:
        """Return the keys of seeds known by address only."""
        return [key for key in self._entries if key.startswith("/")]

    def defer(self, key: str, until: float) -> bool:
        """Postpone a dial to `until`; return False if it was already postponed three times."""
        entry = self._entries[key]
        if entry.deferrals >= DEFERRALS_MAX:
            return False
        entry.deferrals += 1
        entry.not_before = until
        return True

    def note_dial(self, key: str, now: float) -> None:
        """Record that a dial has started."""
        self._entries[key].dialling = True
        self._entries[key].deferrals = 0
        self._entries[key].tried_at = now

    def note_failure(
        self,
        key: str,
        now: float,
        why: str,
        answers: Mapping[TcpAddress, str] | None = None,
        *,
        revoked: bool = False,
    ) -> None:
        """Record a failed dial; back off exponentially from 1 s to 30 s, or 30 s if `revoked`."""
        entry = self._entries.get(key)
        if entry is None:
            return
        entry.answers = answers or {}
        entry.dialling = False
        backoff_s = BACKOFF.delay_s(entry.failures)
        entry.failures += 1
        entry.failure = why
        entry.token_revoked = revoked
        entry.not_before = now + backoff_s * self._rng.uniform(1 - JITTER, 1 + JITTER)
        if revoked:
            entry.not_before = now + BACKOFF.max_s

    def note_relayed(self, key: str) -> None:
        """Reset the back-off of a peer reached by relay, so it is redialled if that link ends."""
        entry = self._entries.get(key)
        if entry is not None:
            entry.not_before = entry.tried_at + BACKOFF.first_s

    def note_success(self, key: str, peer: NodeId) -> None:
        """Record that a dial reached `peer`, and reset its back-off."""
        entry = self._entries.get(key)
        if entry is None:
            return
        entry.dialling = False
        entry.failures = 0
        entry.failure = None
        entry.token_revoked = False
        entry.answers = {}
        entry.node = peer
        entry.was_linked = True
        entry.not_before = 0.0


def parse_addresses(texts: Sequence[str]) -> list[TcpAddress]:
    """Parse multiaddrs into TCP addresses without node ids, skipping invalid ones."""
    parsed = [_parse(text) for text in texts]
    return [_without_name(address) for address in parsed if address is not None]


def _parse(text: str) -> TcpAddress | None:
    try:
        return parse_tcp_address(text)
    except ValueError:
        return None


def _without_name(address: TcpAddress) -> TcpAddress:
    return TcpAddress(kind=address.kind, host=address.host, port=address.port)
