"""Data types of an explanation, including the Explanation object of the local API.

API fields are only ever added. In `Given`, the daemon supplies the origin of each setting and the
mesh's record of peers, including unauthenticated ones.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Literal

import msgspec

from ledger import NodeId
from meshd.domain.net.contacts import Contact

Topic = Literal["role", "genesis", "join", "vip", "path", "repair"]

API_VERSION = "meshd/v1"


class Setting(msgspec.Struct, frozen=True, kw_only=True):
    """A value from this node's configuration, with its file and line."""

    key: str  # Such as `p2p.auto.ha.master_nodes`.
    value: str  # As JSON; secrets are hidden.
    place: str  # FILE:LINE.


class EntryRef(msgspec.Struct, frozen=True, kw_only=True):
    """A reference to a ledger entry. The ledger stores only entries with a valid signature."""

    key: str
    author: str  # The name of the node that signed it.
    author_id: NodeId
    seq: int
    stamp_ms: int


class RecordRef(msgspec.Struct, frozen=True, kw_only=True):
    """A reference to a bootstrap decision: its proposer, ballot and signers."""

    key: str  # The ledger key: genesis/<generation>/<slot>.
    round: int
    proposer: str
    signers: tuple[str, ...]  # Names, sorted.


class Cause(msgspec.Struct, frozen=True, kw_only=True):
    """One step of an explanation, with its evidence."""

    subject: str  # One word that labels the step.
    text: str
    fulfilled: bool | None = None  # Whether the step is done; None if it is informational.
    settings: tuple[Setting, ...] = ()
    entries: tuple[EntryRef, ...] = ()
    record: RecordRef | None = None


class Subject(msgspec.Struct, frozen=True, kw_only=True):
    """The node that an explanation is about."""

    id: NodeId
    name: str


class Explanation(msgspec.Struct, frozen=True, kw_only=True):
    """An answer, its causes in dependency order, and the conditions that would change it."""

    api_version: str = API_VERSION
    kind: str = "Explanation"
    topic: Topic
    node: Subject
    answer: str  # Completes "n1: …".
    causes: tuple[Cause, ...]
    waiting_for: str | None
    would_change_if: tuple[str, ...]  # Repeats `final` and `actions`, prefixed, if they are set.
    final: str | None = None  # Why the answer can never change.
    actions: tuple[str, ...] = ()  # What the operator can do to change it.


@dataclass(frozen=True, slots=True, kw_only=True)
class Refused:
    """A peer that this node rejected, or that rejected this node."""

    where: str
    peer: NodeId
    why: str
    count: int
    ago_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Given:
    """Inputs to an explanation that come from the daemon and the mesh, not from the `Node`."""

    settings: tuple[Setting, ...] = ()  # In the order of the files; secrets are hidden.
    contacts: tuple[Contact, ...] = ()
    refused: tuple[Refused, ...] = ()  # The latest last.
    foreign: tuple[str, ...] = ()  # IP addresses from which other networks' beacons came.
    deaf: str | None = None  # Why this node cannot receive LAN beacons.
    vip_lease_s: int = 5  # Duration of kube-vip's Lease.
    discovery: tuple[str, ...] = ("lan", "seeds")
    now: float = 0.0  # Seconds on CLOCK_BOOTTIME.
    wall_ms: int = 0  # The same moment by the wall clock.

    def stated(self, *keys: str) -> tuple[Setting, ...]:
        """Return the explicitly configured settings among `keys`, in that order.

        A list yields each of its items, such as `p2p.meshd.seeds[0]`.
        """
        return tuple(
            setting
            for key in keys
            for setting in self.settings
            if setting.key.partition("[")[0] == key
        )

    def contact(self, peer: NodeId) -> Contact | None:
        """Return all contacts of `peer` merged into one; None if there are none."""
        found = [contact for contact in self.contacts if contact.peer == peer]
        if not found:
            return None
        last = max(found, key=lambda contact: (contact.dialled is not None, contact.failures))
        return Contact(
            peer=peer,
            addresses=_merge_unique(contact.addresses for contact in found),
            ways=_merge_unique(contact.ways for contact in found),
            dialled=last.dialled,
            failures=last.failures,
            failure=last.failure,
            answers=tuple(answer for contact in found for answer in contact.answers),
            tried=last.tried,
            seen=last.seen,
        )

    def refusal(self, peer: NodeId) -> Refused | None:
        """Return the last rejected connection with `peer`."""
        return next((one for one in reversed(self.refused) if one.peer == peer), None)

    def strangers(self, known: Collection[NodeId]) -> tuple[NodeId, ...]:
        """Return the peers that the mesh has met but that are not in `known`, sorted."""
        met = {contact.peer for contact in self.contacts if contact.peer is not None}
        return tuple(sorted((met | {one.peer for one in self.refused}) - set(known)))


def _merge_unique(groups: Iterable[tuple[str, ...]]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(one for group in groups for one in group))
