"""Decoding of ledger entries into the directory, sealed secrets and signed membership records.

Invariant: an undecodable value only increments a counter. It is malformed or from a newer version.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Protocol

import msgspec

from ledger import UNREADABLE, Entry, Instant, Moment, NodeId
from meshd.domain.events import (
    ClockObserved,
    Connected,
    Disconnected,
    LearnPeer,
    LinkObserved,
    Note,
)
from meshd.domain.maintenance import MaintenanceRecord
from meshd.domain.records import (
    ADMIN_DIGEST_BYTES,
    ADMIN_KUBECONFIG,
    ChecksRecord,
    CountedVoters,
    Excludes,
    Facts,
    FindingsRecord,
    InvalidRecord,
    K3sRecord,
    KubeletsRecord,
    LinkRecord,
    NextStepRecord,
    PortsRecord,
    validate_record,
)
from meshd.node.clock_skew import ClockCheck, PastDates, check_clocks, wait_for_ntp
from meshd.node.desired_state import DecidedState
from meshd.node.directory import Directory
from meshd.node.event_log import (
    EquivocationKind,
    EquivocationTracker,
    RecentCounters,
    version_notes,
)
from meshd.node.machine_identity import (
    drop_unproven_marks,
    possible_predecessors,
    reinstalled_note,
    renamed_note,
    successor_of,
)
from meshd.node.network.relay_paths import (
    joined_note,
    record_connected,
    record_disconnected,
    record_heartbeat,
)
from meshd.node.network.scale import LARGE_NETWORK
from meshd.node.secret_distribution import Copies, parse_secret_label
from roles.membership.allow_list import AllowList, AllowLists
from roles.membership.seats import BadRecord, SignedChange, SignedReset, read_seats
from roles.membership.token_limits import TOKEN, limits_in

_FACTS = msgspec.msgpack.Decoder(Facts)
_K3S = msgspec.msgpack.Decoder(K3sRecord)
_PORTS = msgspec.msgpack.Decoder(PortsRecord)
_CHECKS = msgspec.msgpack.Decoder(ChecksRecord)
_FINDINGS = msgspec.msgpack.Decoder(FindingsRecord)
_KUBELETS = msgspec.msgpack.Decoder(KubeletsRecord)
_MAINTENANCE = msgspec.msgpack.Decoder(MaintenanceRecord)
_LINKS = msgspec.msgpack.Decoder(tuple[LinkRecord, ...])
_OUTLOOK = msgspec.msgpack.Decoder(NextStepRecord)
_LEAVES = msgspec.msgpack.Decoder(bool)
_NODES = msgspec.msgpack.Decoder(tuple[NodeId, ...])
_EXCLUDES: msgspec.msgpack.Decoder[frozenset[NodeId] | CountedVoters] = msgspec.msgpack.Decoder(
    Excludes
)

STARTUP_PERIOD_S = 20.0
"""Time after start-up during which a node may not know all live peers. A guess: meshes of 100 nodes
were complete within 10 s.
"""


class CaughtUp(Protocol):
    """The part of a ledger replica that reports which peers it has finished syncing with."""

    @property
    def caught_up(self) -> Collection[NodeId]: ...


class LedgerView:
    """The decoded state of all ledger entries so far. The caller resets `peers_changed`."""

    def __init__(self, me: NodeId) -> None:
        self.me = me
        self.directory = Directory(me)
        self._recipients: dict[int, set[tuple[NodeId, str]]] = {}  # (recipient, secret).
        self._copies: dict[int, dict[tuple[str, NodeId], bytes]] = {}  # Admin kubeconfig digests.
        self.malformed: Counter[NodeId] = Counter()
        self.clocks, self.dates = ClockCheck(), PastDates()
        self._started_at: Instant | None = None
        self._now = Instant(0.0)
        self._recent, self._equivocations = RecentCounters(), EquivocationTracker()
        self._newcomers: set[NodeId] = set()  # Nodes that may be a reinstalled known machine.
        self._secrets = 0  # Number of secret, allow-list and membership entries received.
        self.peers_changed = True  # Whether the candidates or reachable nodes may have changed.
        # Secrets sealed to this node, by generation, name and author.
        self._sealed: dict[int, dict[str, dict[NodeId, bytes]]] = {}
        self.records: dict[bytes, SignedReset | SignedChange] = {}  # Membership records by digest.
        self.allow_lists = AllowLists(me)

    @property
    def version(self) -> tuple[object, ...]:
        """A cache key that changes whenever the decoded entries change, ignoring links."""
        return self._secrets, *self.directory.version

    def apply_link_event(
        self, event: Connected | Disconnected | LinkObserved | ClockObserved
    ) -> list[Note]:
        """Apply a neighbour's link event to the directory, and return history events."""
        known = self.directory[event.peer]
        self.peers_changed = True
        notes = []
        match event:
            case Connected():
                self.directory.links_version += 1
                self.directory.lans_exist |= event.lan
                notes += record_connected(self.directory, known, event)
                self.directory.behind |= {known.node}
            case Disconnected(_, reason):
                self.directory.links_version += 1
                notes += record_disconnected(known, reason)
                self.directory.behind -= {known.node}
                # Bound memory use: a peer could keep reconnecting with new keys.
                if (
                    len(self.directory) > LARGE_NETWORK
                    and known.facts is None
                    and not known.seat_name
                ):
                    self.directory.forget(known.node)
            case LinkObserved():
                record_heartbeat(known, event)
            case ClockObserved(_, epoch_ms):
                known.clock_epoch_ms = epoch_ms
        return notes

    def mark_synced(self, replica: CaughtUp) -> None:
        """Mark the neighbours whose ledger sync has completed."""
        behind = self.directory.behind
        if behind and (done := behind.intersection(replica.caught_up)):
            self.directory.behind = behind - done
            self.directory.links_version += 1
            self.peers_changed = True

    def update_liveness(self, now: Moment) -> frozenset[NodeId]:
        """Return the reachable nodes, and timestamp each change of a node's liveness."""
        self.peers_changed = False
        present = self.directory.present()
        for known in self.directory:
            state = self.directory.state_of(known, present)
            if known.since is None or known.since[0] != state:
                known.was_away = known.since is not None and known.since[0] in ("failed", "left")
                known.since = state, now
                known.was_alive |= state == "alive"
        return present

    def reinstall_notes(self, present: frozenset[NodeId]) -> Iterator[Note]:
        """Yield one event for each new node that turns out to be a reinstalled machine.

        The new identity may appear seconds before all peers have noticed that the old one is gone.
        """
        here = self._newcomers & present
        for former in possible_predecessors(self.directory, here, present) if here else ():
            known = successor_of(self.directory, former, present)
            if known is not None and known.node in self._newcomers:
                self._newcomers.remove(known.node)
                yield reinstalled_note(known, former)

    def recent_faults(self, counts: Mapping[NodeId, int]) -> dict[NodeId, int]:
        """Return the per-peer fault counts that increased within the last hour."""
        return self._recent.recent(counts, self._now)

    def recent_equivocations(
        self,
        proofs: Mapping[NodeId, tuple[Entry, Entry]],
        entries: Mapping[tuple[NodeId, str], Entry],
    ) -> dict[NodeId, EquivocationKind]:
        """Return the authors that recently signed two different values with one `seq`."""
        return self._equivocations.classify(proofs, entries, self._now)

    def check_time(self, now: Moment, *, is_slow: bool = False) -> None:
        """Check for clock skew, and end the start-up period in which peers may be unknown.

        That period lasts 20 s, or longer while this machine has been slow ever since its start.
        """
        self._now = now.at
        if self._started_at is None:
            self._started_at = now.at
        is_early = now.at - self._started_at < STARTUP_PERIOD_S or (
            is_slow and self.directory.is_early
        )
        self.peers_changed |= is_early != self.directory.is_early
        self.directory.is_early = is_early
        why, running_s = self.dates.check_clock(now.wall_ms), now.at - self._started_at
        before, self.clocks = self.clocks, check_clocks(self.directory, now)
        self.clocks = wait_for_ntp(self.clocks, why, running_s)
        for known in self.directory if self.clocks.wrong or before.wrong else ():
            if known.clock_is_wrong != (known.node in self.clocks.wrong):
                known.clock_is_wrong = known.node in self.clocks.wrong
                self.peers_changed = True

    def apply_entry(self, entry: Entry) -> list[LearnPeer | Note]:
        """Decode and apply a new ledger entry that has already been authorised."""
        self.dates.record_stamp(entry.author, entry.stamp_ms)
        known = self.directory.find(entry.author)
        if known is not None and known.is_silent:  # It is alive; only its link to us was lost.
            known.is_silent, self.peers_changed = False, True
        if entry.value is None:
            return []
        try:
            return self._decode(entry, entry.value)
        except (*UNREADABLE, InvalidRecord, BadRecord):
            self.malformed[entry.author] += 1
            return []

    def apply_unstored(self, peer: NodeId, value: bytes, now: Instant) -> None:
        """Store the errors sent directly by a neighbour that cannot write to its ledger."""
        if (known := self.directory.find(peer)) is None:
            return
        try:
            known.unstored = validate_record(_FINDINGS.decode(value)), now
        except (*UNREADABLE, InvalidRecord):
            self.malformed[peer] += 1

    def forget(self, authors: Iterable[NodeId]) -> None:
        """Forget all about the nodes whose entries were dropped because the ledger was full."""
        for author in authors:
            self.directory.forget(author)
            self.dates.forget(author)
            self._newcomers.discard(author)
            self.malformed.pop(author, None)
            self.peers_changed = True

    def _decode(self, entry: Entry, value: bytes) -> list[LearnPeer | Note]:
        if not entry.key.startswith("node/") or entry.key.endswith("/roll"):
            self._secrets += 1
        match entry.key.split("/"):
            case ["node", _, name]:
                return self._apply_record(entry.author, name, value)
            case ["sealed", recipient, labelled]:
                name, generation = parse_secret_label(labelled)
                over = self._recipients.setdefault(generation, set())
                over.add((NodeId(recipient), name))
                if name == ADMIN_KUBECONFIG:
                    copies = self._copies.setdefault(generation, {})
                    copies[recipient, entry.author] = value[:ADMIN_DIGEST_BYTES]
                if name == TOKEN:
                    self.allow_lists.ingest(entry.author, entry.key, value)
                elif recipient == self.me:
                    to_me = self._sealed.setdefault(generation, {})
                    to_me.setdefault(name, {})[entry.author] = value
            case ["keyring", _]:
                self.allow_lists.ingest(entry.author, entry.key, value)
            case ["cluster", "seats" | "revision", _]:
                found = read_seats(entry.key, value, network_id=entry.network)
                self.records[found.digest] = found
            case _:
                pass
        return []

    def _apply_record(self, author: NodeId, name: str, value: bytes) -> list[LearnPeer | Note]:  # noqa: C901, PLR0912 - One case a record.
        """Decode a record that a node published about itself, and store it in the directory."""
        match name:
            case "facts":
                return self._apply_facts(
                    author, drop_unproven_marks(validate_record(_FACTS.decode(value)), author)
                )
            case "k3s":
                self.directory[author].k3s = validate_record(_K3S.decode(value))
            case "ports":
                self.directory[author].ports = validate_record(_PORTS.decode(value))
            case "checks":
                self.directory[author].checks = validate_record(_CHECKS.decode(value))
            case "findings":
                self.directory[author].findings = validate_record(_FINDINGS.decode(value))
            case "kubelets":
                self.directory[author].kubelets = validate_record(_KUBELETS.decode(value))
            case "maintenance":
                self.directory[author].maintenance = validate_record(_MAINTENANCE.decode(value))
            case "links":
                links = self.directory[author].neighbours = validate_record(_LINKS.decode(value))
                self.directory.lans_exist |= True in {link.lan for link in links}
                self.directory.links_version += 1
                self.peers_changed = True
            case "excludes":
                self.directory[author].take_excludes(_EXCLUDES.decode(value))
                self.peers_changed = True
            case "care":
                self.directory[author].outlook = validate_record(_OUTLOOK.decode(value))
            case "roll":
                self.allow_lists.ingest(author, f"node/{author}/{name}", value)
            case "unreachable":
                self.directory[author].unreachable = _NODES.decode(value)
            case "leaves":
                self.directory[author].leaves = _LEAVES.decode(value)
            case "secured":
                self.directory[author].secured = _NODES.decode(value)
            case _:
                pass  # A record type from a newer version.
        return []

    def update_allow_list(self) -> AllowList | None:
        """Return the current allow-list, and mark the nodes that it does not admit.

        A node with a limited token is also outside until a server has sent it the newest secret.
        """
        mine = self.directory[self.me].facts
        roll = self.allow_lists.follow(mine.ticket if mine is not None else b"")
        for known in self.directory:
            ticket = known.facts.ticket if known.facts is not None else b""
            belongs = limits_in(ticket) is None if roll is None else roll.admits(known.node, ticket)
            known.is_outside = not belongs
        return roll

    def sealed_secrets(self, generation: int) -> frozenset[tuple[NodeId, str]]:
        """Return (recipient, secret name) for each secret sealed in that bootstrap attempt."""
        return frozenset(self._recipients.get(generation, ()))

    def copies(self, generation: int) -> Copies:
        """Return the digests of the kubeconfigs sealed to administrators in that attempt."""
        return self._copies.get(generation, {})

    def sealed_by(self, first: NodeId | None, *, generation: int = 1) -> dict[str, bytes]:
        """Return the secrets sealed to this node by name, preferring those sealed by `first`."""
        return {
            name: by_author[first] if first in by_author else by_author[min(by_author)]
            for name, by_author in sorted(self._sealed.get(generation, {}).items())
        }

    def sealed_for(self, standing: DecidedState) -> dict[str, bytes]:
        """Return the secrets sealed to this node under the decided plan, by name."""
        first = standing.plan.initialiser if standing.plan is not None else None
        return self.sealed_by(first, generation=standing.generation)

    def _apply_facts(self, author: NodeId, facts: Facts) -> list[LearnPeer | Note]:
        known = self.directory[author]
        before, known.facts = known.facts, facts
        if before is None or before.name != facts.name:
            self.directory.name_namesakes()
        self.peers_changed = True
        self.directory.relays_exist |= facts.relays
        self.directory.links_version += before is None or before.relays != facts.relays
        effects: list[LearnPeer | Note] = [*version_notes(author, before, facts)]
        if before is None and known.connected:
            effects.append(joined_note(self.directory, known))
        if before is None and (known.connected or not self.directory.is_early):
            self._newcomers.add(author)
        if before is not None and before.hostname != facts.hostname:
            effects.append(renamed_note(author, facts))
        if author != self.me and (before is None or before.addresses != facts.addresses):
            effects.append(LearnPeer(author, facts.addresses, known.ways))
        return effects
