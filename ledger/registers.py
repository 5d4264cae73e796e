"""The registers a replica holds: a join semilattice with a root that names its state.

Two instances have equal roots exactly if they hold the same entries. Digests are remembered per
author and recomputed only for authors that changed.

When there are many authors, those nearer to this node keep their places (`AuthorRoom`). Anybody who
holds the token can make up authors. None of them has a link to an honest node, and links that they
make up among themselves lead no nearer than the node that speaks for them. So a node with a link of
its own always gets a place. Below `STRANGERS_MAX` authors there is room for all, near or not.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from enum import IntEnum
from hashlib import sha256
from types import MappingProxyType

from ledger.entry import ENTRY_MAX_BYTES, Entry, Unverified, encode_entry
from ledger.identity import Instant, NodeId, is_node_id, public_key_of
from ledger.limits import (
    AUTHOR_KEYS_MAX,
    AUTHOR_MAX_BYTES,
    AUTHOR_MAX_BYTES_THEN,
    AUTHORS_MAX,
    ENTRY_COST_BYTES,
    LEDGER_MAX_BYTES,
    STRANGERS_MAX,
    STRANGERS_MAX_BYTES,
)

Register = tuple[NodeId, str]
"""The (author, key) that names one register."""


class _Shelf:
    """One author's registers."""

    __slots__ = ("digest", "entries", "size")

    def __init__(self) -> None:
        self.entries: dict[str, Entry] = {}
        self.size = 0  # Bytes of the encoded entries.
        self.digest: bytes | None = None  # None: not known since the last change.


class Registers:
    """Every register's newest entry, and proof against authors that contradicted themselves."""

    def __init__(self) -> None:
        self._all: dict[Register, Entry] = {}
        self._shelves: dict[NodeId, _Shelf] = {}
        self._authors: tuple[NodeId, ...] | None = ()
        self._root: bytes | None = None
        self._equivocations: dict[NodeId, tuple[Entry, Entry]] = {}
        self.size = 0  # Bytes in memory, about.

    @property
    def all(self) -> Mapping[Register, Entry]:
        """Every register's entry, tombstones included; a live view."""
        return MappingProxyType(self._all)

    @property
    def authors(self) -> tuple[NodeId, ...]:
        """All authors, sorted."""
        if self._authors is None:
            self._authors = tuple(sorted(self._shelves))
        return self._authors

    @property
    def since(self) -> Collection[NodeId]:
        """All authors, those first that are known for longest."""
        return self._shelves.keys()

    @property
    def equivocations(self) -> Mapping[NodeId, tuple[Entry, Entry]]:
        """For each author seen to sign two values with one `seq`: the newest such pair."""
        return MappingProxyType(self._equivocations)

    @property
    def root(self) -> bytes:
        """SHA-256 over (author's key, digest of the author's registers), authors sorted."""
        if self._root is None:
            state = sha256()
            for author in self.authors:
                state.update(public_key_of(author) + self.digest_of(author))
            self._root = state.digest()
        return self._root

    def digest_of(self, author: NodeId) -> bytes:
        """Return SHA-256 over the digests of the author's entries, keys sorted."""
        shelf = self._shelves[author]
        if shelf.digest is None:
            digests = (entry.digest for _, entry in sorted(shelf.entries.items()))
            shelf.digest = sha256(b"".join(digests)).digest()
        return shelf.digest

    def shelf_of(self, author: NodeId) -> Mapping[str, Entry]:
        """Return the author's entries by key; empty for a stranger."""
        shelf = self._shelves.get(author)
        return MappingProxyType(shelf.entries if shelf is not None else {})

    def find(self, author: NodeId, key: str) -> Entry | None:
        """Return what the register holds."""
        return self._all.get((author, key))

    def cost_of(self, author: NodeId) -> int:
        """Return how many bytes an author takes up in memory, about."""
        shelf = self._shelves.get(author)
        return shelf.size + ENTRY_COST_BYTES * len(shelf.entries) if shelf is not None else 0

    def has_room(self, author: NodeId, key: str, size: int) -> bool:
        """Whether an entry of `size` encoded bytes would keep the author within its limits."""
        shelf = self._shelves.get(author)
        if shelf is None:
            return True
        held = shelf.entries.get(key)
        if held is None and len(shelf.entries) >= AUTHOR_KEYS_MAX:
            return False
        freed = len(encode_entry(held)) if held is not None else 0
        return shelf.size - freed + size <= AUTHOR_MAX_BYTES

    def forget(self, author: NodeId) -> None:
        """Drop all that an author wrote."""
        self.size -= self.cost_of(author)
        for key in self._shelves.pop(author).entries:
            del self._all[author, key]
        self._equivocations.pop(author, None)
        self._authors = self._root = None

    def witness(self, entry: Entry) -> None:
        """Keep `entry` as proof if it contradicts what is held; the register stays as it is."""
        held = self._all.get((entry.author, entry.key))
        if held is not None and entry.contradicts(held) and self.is_newer_proof(entry):
            self._equivocations[entry.author] = held, entry

    def is_newer_proof(self, entry: Entry | Unverified) -> bool:
        """Whether a contradiction in this entry would come after those that are known."""
        known = self._equivocations.get(entry.author)
        return known is None or entry.seq > known[1].seq

    def merge(self, entry: Entry) -> bool:
        """Take in an entry; whether it was news. In any order and number, the result is the same.

        Limits are not looked at: see `has_room`.
        """
        register = (entry.author, entry.key)
        held = self._all.get(register)
        self.witness(entry)
        if not entry.supersedes(held):
            return False
        shelf = self._shelves.get(entry.author)
        if shelf is None:
            shelf = self._shelves[entry.author] = _Shelf()
            self._authors = None
        grown = len(encode_entry(entry)) - (len(encode_entry(held)) if held is not None else 0)
        shelf.size += grown
        self.size += grown + (ENTRY_COST_BYTES if held is None else 0)
        shelf.entries[entry.key] = self._all[register] = entry
        shelf.digest = self._root = None
        return True


class Nearness(IntEnum):
    """How near an author is, if that is nearer than any way of links."""

    SEAT = 0  # This node and servers: they never go, and may always write as much.
    KEPT = 1  # Neighbours, and voters while they are counted: they never go either.


_FAR = 1_000_000  # No way of links leads there.
_REMEMBERED_S = 1.0
_TURNED_AWAY_S = 600.0


class AuthorRoom:
    """Decides which author gets a place, and which ones lose theirs for it.

    Args:
        node: this one.
        registers: the ledger.
        places: for each author that links lead to, how many it takes; or a `Nearness`.
    """

    def __init__(
        self, node: NodeId, registers: Registers, places: Callable[[], Mapping[NodeId, int]]
    ) -> None:
        self._node = node
        self._registers = registers
        self._places = places
        self._known: Mapping[NodeId, int] = {}
        self._known_until = Instant(float("-inf"))
        self._turned_away: dict[bytes, Instant] = {}  # Of authors that are near, until when.

    def leaving(
        self, author: NodeId, key: str, size: int, now: Instant
    ) -> tuple[NodeId, ...] | None:
        """Return which authors go so that an entry gets in, mostly none; None if it does not."""
        registers = self._registers
        if not registers.has_room(author, key, size):
            return None
        authors = len(registers.since) + (not registers.shelf_of(author))
        total = registers.size + size + ENTRY_COST_BYTES
        if authors <= STRANGERS_MAX and total <= STRANGERS_MAX_BYTES:
            return ()
        near = self._near(now)
        held = registers.cost_of(author)
        if author not in near or (
            near[author] != Nearness.SEAT and held + size > AUTHOR_MAX_BYTES_THEN
        ):
            return None
        leaving: list[NodeId] = []
        while authors > AUTHORS_MAX or total > LEDGER_MAX_BYTES:
            others = (one for one in registers.since if one != author and one not in leaving)
            farthest = max(others, key=lambda one: near.get(one, _FAR), default=author)
            if near.get(farthest, _FAR) < max(near[author], Nearness.KEPT + 1):
                self._turned_away[public_key_of(author)[:4]] = Instant(now + _TURNED_AWAY_S)
                return None
            leaving.append(farthest)  # Of equals the one that was known for longest.
            authors -= 1
            total -= registers.cost_of(farthest)
        return tuple(leaving)

    def wanted(self, prefixes: Iterable[bytes], now: Instant) -> tuple[bytes, ...]:
        """Return which of these authors, known by the first bytes of their keys, to ask for.

        Two full ledgers would swap strangers for ever, if they did not ask for the near ones only.
        """
        registers, left = self._registers, STRANGERS_MAX_BYTES - self._registers.size
        if len(registers.since) < STRANGERS_MAX and left > ENTRY_MAX_BYTES + ENTRY_COST_BYTES:
            return tuple(prefixes)
        self._turned_away = {key: till for key, till in self._turned_away.items() if now < till}
        near = {public_key_of(author)[:4] for author in self._near(now) if is_node_id(author)}
        near -= self._turned_away.keys()
        return tuple(prefix for prefix in prefixes if prefix in near)

    def _near(self, now: Instant) -> Mapping[NodeId, int]:
        if now >= self._known_until:
            self._known = {**self._places(), self._node: Nearness.SEAT}
            self._known_until = Instant(now + _REMEMBERED_S)
        return self._known
