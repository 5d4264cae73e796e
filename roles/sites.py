"""Seats by site: which machines are chosen where not all share a LAN. Pure.

Servers are `together` if one site can fill all seats. Otherwise, or if the file says so, they are
`spread`: no site has a majority of the seats, if that can be.

Invariant: sites only choose among machines that are equally welcome, and with one site nothing here
changes any order. An exchange is proposed only if it brings the seats nearer to a spread that the
machines here can reach, so exchanges end.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from ledger import NodeId
from roles.plan import Candidate

SPREAD = ("p2p.meshd.sites", "spread")
"""Among the cluster-critical settings of a machine whose file asks for that."""

SLOW_MS, FAR_MS = 200, 500
"""Round trips between sites. Beyond the first status warns: k3s was measured up to there. Beyond
the second there is no seat: that is the heartbeat of k3s' etcd (k3s, pkg/etcd/etcd.go)."""

Tiers = Mapping[NodeId, tuple[int, ...]]
"""How welcome each machine is as a server, wherever it is; lower is better."""


def seats_max(seats: int) -> int:
    """Return how many of the seats a site may have, if the cluster is to survive its loss."""
    return (seats - 1) // 2


def by_site(
    ranked: Sequence[Candidate], seats: int, tiers: Tiers, *, first: Candidate | None = None
) -> list[Candidate]:
    """Return `ranked` in the order in which they get seats; `first` gets one in any case."""
    start = [first] if first is not None else []
    if SPREAD not in ranked[0].settings:
        for home in dict.fromkeys(one.location.site for one in (*start, *ranked)):
            rest = [one for one in ranked if one is not first]
            rest.sort(key=lambda one: (tiers[one.node], one.location.site != home))
            chosen = [*start, *rest][:seats]
            if len(chosen) == seats and all(one.location.site == home for one in chosen):
                return [*start, *rest]
    return _spread(ranked, seats, tiers, start)


def _spread(
    ranked: Sequence[Candidate], seats: int, tiers: Tiers, start: Sequence[Candidate]
) -> list[Candidate]:
    """Give each seat to the best machine of a site that has the fewest."""
    chosen, rest = list(start), [one for one in ranked if one not in start]
    held = Counter(one.location.site for one in chosen)
    while rest and len(chosen) < seats:
        best = min(rest, key=lambda one: (tiers[one.node], held[one.location.site]))
        held[best.location.site] += 1
        chosen.append(best)
        rest.remove(best)
    return [*chosen, *rest]


def largest_site(ranked: Iterable[Candidate]) -> str:
    """Return the site with most of these machines; of equals, that of the first."""
    sizes = Counter(one.location.site for one in ranked)
    return max(sizes, key=sizes.__getitem__, default="")


@dataclass(frozen=True, slots=True, kw_only=True)
class Sites:
    """The sites of a formed cluster, as one machine sees them.

    Args:
        of: the site of each known machine; empty if all are at one.
        heard: the sites at which some machine is heard.
        spread: the cluster was formed with `p2p.meshd.sites: spread`.
    """

    of: Mapping[NodeId, str] = field(default_factory=dict)
    heard: frozenset[str] = frozenset()
    spread: bool = False

    def is_silent(self, node: NodeId) -> bool:
        """Whether nothing is heard of that machine's whole site."""
        return node in self.of and self.of[node] not in self.heard

    def count(self, nodes: Iterable[NodeId]) -> Counter[str]:
        """Return how many of these machines each site has."""
        return Counter(self.of.get(node, "") for node in nodes)

    def to_come(
        self, node: NodeId, *, staying: Collection[NodeId], before: NodeId | None, seats: int
    ) -> tuple[int, ...]:
        """Sort key, best first, of a machine that may join those `staying`, in place of `before`.

        Servers that are together stay so. Otherwise a seat stays at its site, unless that would
        then have too many; next come the sites with the fewest seats.
        """
        held, site = self.count(staying), self.of.get(node, "")
        if len(held) <= 1 and not self.spread:
            return (-held[site],)
        is_own = before is not None and self.of.get(before) == site
        return held[site] >= seats_max(seats), not is_own, held[site]

    def to_go(self, node: NodeId, *, servers: Collection[NodeId], seats: int) -> int:
        """Sort key of the servers, of which only `seats` stay: the lowest goes first."""
        held = self.count(servers)
        can_be_together = not self.spread and max(held.values()) >= seats
        return held[self.of.get(node, "")] * (1 if can_be_together else -1)

    def crowded(self, servers: Collection[NodeId]) -> str | None:
        """Return the site whose loss these servers would not survive; None if there is none."""
        site, held = max(self.count(servers).items(), key=lambda item: item[1])
        return site if held > seats_max(len(servers)) else None

    def remedies(self, servers: Collection[NodeId], spares: Collection[NodeId]) -> list[NodeId]:
        """Return the spares that should take a seat from a site that has too many."""
        if not self.spread or self.crowded(servers) is None:
            return []
        most, held = seats_max(len(servers)), self.count(servers)
        room = sum(min(most, able) for able in self.count((*servers, *spares)).values())
        if room < len(servers):
            return []
        return [node for node in spares if held[self.of.get(node, "")] < most]


ONE_SITE = Sites()
