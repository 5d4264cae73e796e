"""In-memory directory of all known nodes: the link to each, and the records that each published.

Invariant: `facts`, `k3s`, `ports`, `checks`, `findings`, `outlook`, `leaves`, `secured`,
`unreachable`, `excludes` and `neighbours` hold only data that the node itself signed. `connected`,
`link`, `path`, `rtt_ms` and `clock_epoch_ms` hold only local observations.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace

from ledger import Instant, Moment, NodeId
from meshd.domain.maintenance import MaintenanceRecord
from meshd.domain.names import without_suffix
from meshd.domain.records import (
    ChecksRecord,
    CountedVoters,
    Facts,
    FindingsRecord,
    K3sRecord,
    KubeletsRecord,
    LinkRecord,
    LinkState,
    NextStepRecord,
    PathKind,
    PortsRecord,
    RelayPath,
)
from roles import Candidate, ClusterPlan, RoleWish, Seat
from roles.plan import Location

NO_PORTS = PortsRecord()
NO_KUBELETS = KubeletsRecord()
NO_FINDINGS = FindingsRecord()
SINGLE_SITE = Location()

FULL_MESH_MAX = 8
"""Largest network that is a full mesh (see `meshd.mesh.dial.peer_selection`). In a larger network,
two nodes without a link may still be able to reach each other.
"""


@dataclass(slots=True)
class _Changes:
    """Change counters of a directory, which readers use to invalidate cached results."""

    known: int = 0  # Changes to any attribute not in `_UNVERSIONED`.
    links: int = 0
    reach: int = 0  # Link changes that affect `Directory.present`.


LINK_GRACE_S = 4.0
"""Grace period for a new machine to connect and observe its k3s. Measured: up to 2 s."""

_REACH = frozenset({"connected", "link", "is_unheard", "neighbours"})
_LINKS = _REACH | {"path", "relays", "lan", "is_silent", "rtt_ms"}
_UNVERSIONED = frozenset(
    {
        "_changes",
        "_candidate",
        "checks",
        "findings",
        "kubelets",
        "maintenance",
        "unstored",
        "since",
        "was_away",
        "was_alive",
        "clock_epoch_ms",
        "neighbours",
        "rtt_ms",
        "unreachable",
    }
)
"""Attributes that do not directly affect the desired state, so they do not bump the version."""


@dataclass(slots=True, kw_only=True)
class Known:
    """This node's view of one node. Every attribute change is counted by the directory."""

    _changes: _Changes = field(default_factory=_Changes, repr=False, compare=False)
    node: NodeId
    facts: Facts | None = None
    k3s: K3sRecord | None = None
    neighbours: tuple[LinkRecord, ...] = ()
    ports: PortsRecord = NO_PORTS
    checks: ChecksRecord | None = None
    kubelets: KubeletsRecord = NO_KUBELETS
    maintenance: MaintenanceRecord | None = None
    findings: FindingsRecord = NO_FINDINGS
    unstored: tuple[FindingsRecord, Instant] | None = None  # Sent directly; time of receipt.
    outlook: NextStepRecord | None = None  # Set if it leads the membership controller, or did.
    is_outside: bool = False  # Neither on the allow-list nor holding the newest token.
    unreachable: tuple[NodeId, ...] = ()  # Unreachable machines that also fail its probes.
    leaves: bool = False  # It left its cluster through `meshd reset`.
    secured: tuple[NodeId, ...] = ()  # Stolen servers that an operator marked as handled there.
    excludes: frozenset[NodeId] = frozenset()  # Voters that an operator excluded on that node.
    counts: frozenset[NodeId] = frozenset()  # If set, the only voters that it counts. Then
    # `excludes` holds all other known nodes.
    connected: bool = False
    link: LinkState | None = None  # None: never a neighbour, or not seen yet.
    path: PathKind | None = None
    relays: RelayPath = ()  # Relays of the current link, or of the last one if that was relayed.
    lan: bool = False  # Observed to be on this node's LAN.
    apart: frozenset[NodeId] = frozenset()  # Nodes that it cannot reach directly.
    not_beside: frozenset[NodeId] = frozenset()  # Nodes it cannot share a control plane with.
    location: Location = SINGLE_SITE
    is_relayed: bool = False  # Its last link was relayed, so losing it proves nothing.
    is_unheard: bool = False  # It was relayed, and no node has a link to it now.
    ways: tuple[RelayPath, ...] = ()  # Relay paths to it, best first.
    is_silent: bool = False  # Its heartbeats stopped, and no newer entry of it has arrived.
    since: tuple[LinkState, Moment] | None = None  # Its link state, and when that began.
    was_away: bool = False  # The previous state was `failed` or `left`.
    was_alive: bool = False  # It was seen alive since this daemon started.
    rtt_ms: float | None = None
    clock_epoch_ms: int | None = None  # Its wall clock when the local CLOCK_BOOTTIME was 0.
    clock_is_wrong: bool = False
    has_namesake: bool = False  # Another node has the same hostname.
    seat_name: str | None = None  # Its hostname according to a decided plan.
    _candidate: tuple[tuple[object, ...], Candidate] | None = None  # (cache key, cached value).

    def __setattr__(self, name: str, value: object) -> None:
        """Set an attribute, and bump the change counters if the value differs."""
        if getattr(self, name, _Changes) != value:
            changes = self._changes if name != "_changes" else _Changes()
            changes.known += name not in _UNVERSIONED
            changes.links += name in _LINKS
            changes.reach += name in _REACH
        object.__setattr__(self, name, value)

    def take_excludes(self, said: frozenset[NodeId] | CountedVoters) -> None:
        """Record which voters that node excludes, or which ones it exclusively counts."""
        if isinstance(said, CountedVoters):
            self.counts, self.excludes = said.counts, frozenset()
        else:
            self.counts, self.excludes = frozenset(), said

    @property
    def name(self) -> str:
        """The display name: the hostname, or the end of the node id until that is known.

        If another node has the same hostname, the unique Kubernetes Node name is used.
        """
        if self.facts is None:
            return self.seat_name or self.node[-8:]
        return self.facts.node_name if self.has_namesake else self.facts.name

    @property
    def is_gone(self) -> bool:
        """True if the node is considered dead or has announced that it is leaving."""
        return self.link in ("failed", "left") or self.is_unheard

    def is_news(self, now: Instant) -> bool:
        """Return whether the node's link state changed within the last `LINK_GRACE_S`."""
        return self.since is not None and now - self.since[1].at < LINK_GRACE_S

    def since_ms(self, now: Moment) -> int | None:
        """Return when the link state last changed, by the local wall clock's current setting."""
        if self.since is None:
            return None
        began = self.since[1]
        set_by_ms = now.wall_ms - began.wall_ms - (now.at - began.at) * 1000
        return began.wall_ms + round(set_by_ms / 60_000) * 60_000  # Less than a minute is drift.

    @property
    def node_ip(self) -> str | None:
        """Return the address that the node reports for its k3s; None while it has none."""
        return self.facts.node_ip if self.facts is not None else None

    @property
    def wish(self) -> RoleWish:
        """Return the node's requested role (`p2p.role`); `auto` while it is unknown."""
        return self.facts.role_wish if self.facts is not None else "auto"

    @property
    def candidate(self) -> Candidate | None:
        """Return the node's facts as needed for ranking and voting; None until they are known.

        The result is cached until an input changes, because it is read on every event.
        """
        if self.facts is None:
            return None
        key = (
            self.facts,
            self.not_beside,
            self.clock_is_wrong,
            self.has_namesake,
            self.excludes,
            self.location,
        )
        if self._candidate is None or self._candidate[0] != key:
            candidate = self.facts.candidate(
                self.node,
                name=self.name,
                apart=self.not_beside,
                clock_is_wrong=self.clock_is_wrong,
                excludes=self.excludes,
            )
            if self.location != candidate.location:
                candidate = replace(candidate, location=self.location)
            self._candidate = key, candidate
        return self._candidate[1]

    @property
    def endpoint(self) -> str | None:
        """Return the URL of the node's Kubernetes API while the node reports that it answers."""
        return self.k3s.endpoint if self.k3s is not None else None

    @property
    def is_ready(self) -> bool:
        """True if the node reports its k3s as ready."""
        return self.k3s is not None and self.k3s.state == "ready"

    @property
    def stands_by(self) -> bool:
        """True if its k3s runs under another service, and waits to be adopted."""
        return self.facts is not None and self.facts.standby is True

    def k3s_in(self, plan: ClusterPlan) -> K3sRecord | None:
        """Return the node's k3s record if it names the plan's cluster, otherwise None."""
        return self.k3s if self.k3s and self.k3s.cluster_id == plan.cluster_id else None


class Directory:
    """All known nodes, including this one, ordered by id."""

    def __init__(self, me: NodeId) -> None:
        self.me = me
        self._known: dict[NodeId, Known] = {}
        self._sorted: list[Known] | None = None
        self._changes = _Changes()
        self._present: tuple[object, frozenset[NodeId]] = None, frozenset()  # (cache key, value).
        self.behind: frozenset[NodeId] = frozenset()  # Neighbours whose ledger sync is incomplete.
        self.relays_exist = False  # Some node is or was a relay.
        self.lans_exist = False  # Some link is or was reported as staying on a LAN.
        self.links_version = 0  # Incremented when a link opens, closes or changes path.
        self.is_new = False  # First run of this node: its stored ledger had none of its facts.
        self.is_early = True  # This node just started: unseen nodes may still be alive.
        self[me].path = "self"
        self[me].link = "alive"

    def __getitem__(self, node: NodeId) -> Known:
        try:
            return self._known[node]
        except KeyError:
            known = self._known[node] = Known(_changes=self._changes, node=node)
            self._sorted = None
            return known

    def find(self, node: NodeId) -> Known | None:
        """Return the entry for `node`, or None. Unlike `[]`, this never creates an entry."""
        return self._known.get(node)

    def forget(self, node: NodeId) -> None:
        """Forget a node, unless it is connected."""
        known = self._known.get(node)
        if known is not None and not known.connected:
            del self._known[node]
            self._sorted = None
            self._changes.known += 1
            self._changes.links += 1
            self._changes.reach += 1

    @property
    def version(self) -> tuple[object, ...]:
        """A cache key that changes whenever a node or its records change, ignoring links."""
        held = self.is_early, self.is_new, self.behind, self.present()
        return self._changes.known, *held

    @property
    def links(self) -> tuple[object, ...]:
        """A cache key that changes whenever any link changes."""
        return self._changes.links, self.behind, len(self)

    def __len__(self) -> int:
        return len(self._known)

    def __iter__(self) -> Iterator[Known]:
        if self._sorted is None:
            self._sorted = [self._known[node] for node in sorted(self._known)]
        return iter(self._sorted)

    def name_seats(self, plan: ClusterPlan | None) -> None:
        """Take the servers' names from a plan, to display until their own facts arrive."""
        for seat in plan.seats if plan is not None else ():
            self[seat.node].seat_name = without_suffix(seat.node_name)

    def name_namesakes(self) -> None:
        """Flag the nodes that share a hostname, which is common with cloned images."""
        names = Counter(known.facts.name for known in self if known.facts is not None)
        for known in self:
            known.has_namesake = known.facts is not None and names[known.facts.name] > 1

    def candidates(self) -> tuple[Candidate, ...]:
        """Return the bootstrap candidates: every node whose facts are known, sorted by id."""
        for known in self:
            if known.counts:
                known.excludes = self._all_but(known.counts)
        return tuple(one for known in self if (one := known.candidate) is not None)

    def _all_but(self, counts: frozenset[NodeId]) -> frozenset[NodeId]:
        """Return all nodes outside `counts`, except possible old identities of nodes in `counts`.

        An old identity may have voted, and that vote still counts.
        """
        counted = [
            known.facts.candidate(node)
            for node in counts
            if (known := self._known.get(node)) is not None and known.facts is not None
        ]
        return frozenset(
            one.node
            for one in self
            if one.node not in counts
            if one.facts is None
            or not any(one.facts.candidate(one.node).may_be_now(each) for each in counted)
        )

    def others(self) -> list[Known]:
        """Return every known node except this one."""
        return [known for known in self if known.node != self.me]

    def name(self, node: NodeId) -> str:
        """Return a node's display name, or the end of its id if the node is unknown."""
        known = self._known.get(node)
        return known.name if known is not None else node[-8:]

    def names(self, seats: Iterable[Seat]) -> str:
        """Return the comma-separated names of the machines that hold these seats."""
        return ", ".join(self.name(seat.node) for seat in seats)

    def here(self) -> list[Known]:
        """Return the entries of the reachable nodes, ordered by id."""
        return [self._known[node] for node in sorted(self.present())]

    def present(self) -> frozenset[NodeId]:
        """Return the ids of the nodes reachable now, directly or through a chain of neighbours.

        In a large network a node connects to only a few peers and learns of the rest from their
        published neighbours. A newly connected peer's neighbours count only after its ledger sync,
        because the stored records may be stale.
        """
        cache_key = self._changes.reach, self.behind
        if self._present[0] != cache_key:
            self._present = cache_key, self._find_reachable()
        return self._present[1]

    def _find_reachable(self) -> frozenset[NodeId]:
        reached = {self.me}
        frontier = [known for known in self if known.connected and not known.is_gone]
        while frontier:
            known = frontier.pop()
            if known.node in reached:
                continue
            reached.add(known.node)
            if known.node not in self.behind:
                frontier.extend(
                    self._known[link.peer]
                    for link in known.neighbours
                    if link.peer in self._known and link.peer not in reached
                )
        return frozenset(reached)

    def hardware_of(self, node: NodeId) -> tuple[str, ...]:
        """Deprecated: use `facts.fingerprint` of the node."""
        known = self.find(node)
        return known.facts.fingerprint if known is not None and known.facts is not None else ()

    def named_by_others(self) -> set[NodeId]:
        """Return the nodes to which other reachable nodes report a link."""
        present = self.present() - {self.me}
        return {link.peer for node in present for link in self._known[node].neighbours}

    def state_of(self, known: Known, present: frozenset[NodeId]) -> LinkState:
        """Return a node's liveness: from our own heartbeats if connected, else from peers."""
        if known.node == self.me:
            return "alive"
        if known.connected:
            return "suspect" if known.link == "suspect" else "alive"
        if known.link == "left":
            return "left"
        if known.node in present:  # Its remaining neighbours may be about to lose it too.
            return "suspect" if known.is_silent else "alive"
        return "suspect" if known.link is None and self.is_early else "failed"
