"""The results of the mesh's dials, which `meshd explain` shows."""

from __future__ import annotations

from dataclasses import dataclass

from ledger import NodeId


@dataclass(frozen=True, slots=True, kw_only=True)
class TriedWay:
    """The last attempt to reach a peer through a chain of relays: its path, error and age."""

    relays: tuple[NodeId, ...]  # In order from this node to the peer.
    said: str | None  # The error; None on success.
    ago_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class SeenAt:
    """This node's address on a connection, as seen locally and as seen by the peer."""

    here: str  # IP address and port.
    there: str
    ports_change: bool  # A NAT in between maps each connection to a different port.


@dataclass(frozen=True, slots=True, kw_only=True)
class Contact:
    """A peer's addresses and dial results. A seed that never answered has no peer id."""

    peer: NodeId | None
    addresses: tuple[str, ...] = ()  # Multiaddrs, newest first.
    ways: tuple[str, ...] = ()  # Sources of the addresses: `beacon`, `seed`, `the ledger`, …
    dialled: bool | None = None  # Whether this node opened the connection; None without one.
    failures: int = 0  # Consecutive failed dials.
    failure: str | None = None  # The error of the last dial.
    answers: tuple[tuple[str, str], ...] = ()  # (multiaddr, result of the last dial).
    tried: tuple[TriedWay, ...] = ()  # The latest last.
    seen: SeenAt | None = None  # This node's address as a directly linked peer sees it.
