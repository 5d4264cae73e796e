"""Server selection: rank the candidates, and build the cluster plan of a bootstrap attempt. Pure.

This is selection, not consensus: nodes with different views build different plans, and the CLAIM
slot of the decision log (`roles.genesis`) decides which one counts. The order in which candidates
are passed does not matter, and taking turns only avoids duelling proposers.

Invariant: no plan reuses the secrets of an abandoned plan. Its members hold its token and trust its
CA, so they could join the new cluster. A node with such secrets skips its turn until it has new
ones.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from random import Random
from types import MappingProxyType

from ledger import Instant, NodeId
from roles.plan import SERVER_WISHES, Bounds, Candidate, ClusterPlan, Seat, vote_pace
from roles.sites import FAR_MS, by_site, largest_site
from roles.state import NEVER, Wait

SERVER_MEMORY_MIN_MIB = 1843
"""1.8 GiB: what machines sold with 2 GiB report, and what k3s asks of a server (docs.k3s.io)."""

NO_FAILURES: Mapping[NodeId, int] = MappingProxyType({})


@dataclass(frozen=True, slots=True)
class Ranking:
    """The machines that are eligible to be servers, best first, and why the others are not.

    `moved` explains where site placement chose or dropped a machine against its rank.
    """

    eligible: tuple[Candidate, ...]
    refused: Mapping[NodeId, str]
    moved: Mapping[NodeId, str] = field(default_factory=dict)

    def explain(self, node: NodeId, *, control_plane: int) -> str:
        """Return text that states which role `node` gets, and why."""
        if node in self.refused:
            return f"worker: {self.refused[node]}"
        for place, candidate in enumerate(self.eligible, start=1):
            if candidate.node == node:
                why = f"; {self.moved[node]}" if node in self.moved else ""
                return _explain_rank(candidate, place, control_plane) + why
        return "not eligible: nothing is known about it"


def rank(
    candidates: Sequence[Candidate],
    *,
    control_plane: int,
    vip: str | None = None,
    failed_before: Mapping[NodeId, int] = NO_FAILURES,
    had_turn: Collection[NodeId] = (),
    together: bool | None = None,
) -> Ranking:
    """Rank the machines that are eligible to be servers, and give a reason for each other one.

    `_by_merit` decides eligibility and order. With several sites, site placement chooses among
    machines of the same tier (`roles.sites`), and `had_turn` decides only which one is first. A VIP
    exists on one LAN, so with a VIP only the largest site has servers. `together` is deprecated: it
    says whether there will be several servers.
    """
    several = control_plane > 1 if together is None else together
    merit = _by_merit(candidates, control_plane, vip, failed_before, had_turn, several=several)
    if control_plane == 1 or len({c.location.site for c in merit.eligible}) <= 1:
        return merit
    ranked = sorted(merit.eligible, key=lambda c: _merit(c, failed_before, (), 0))
    if vip is not None:
        home = [c for c in ranked if c.location.site == largest_site(ranked)]
        away = {c.node: _why_other_lan(vip, home) for c in ranked if c not in home}
        return Ranking(
            eligible=tuple(c for c in merit.eligible if c.node not in away),
            refused=dict(sorted({**merit.refused, **away}.items())),
        )
    tiers = {c.node: _merit(c, failed_before, (), 0)[1:4] for c in ranked}
    order = by_site(ranked, control_plane, tiers)
    first = next((c for c in order if c.node not in had_turn), order[0])
    if first is not order[0]:
        order = by_site(merit.eligible, control_plane, tiers, first=first)
    moved = _moved(ranked[:control_plane], order[:control_plane])
    return Ranking(eligible=tuple(order), refused=merit.refused, moved=moved)


def _why_other_lan(vip: str, home: Sequence[Candidate]) -> str:
    names = ", ".join(sorted(candidate.shown for candidate in home))
    return f"it was not found on the LAN of {names}, which has the VIP {vip}"


def _moved(best: Sequence[Candidate], chosen: Sequence[Candidate]) -> dict[NodeId, str]:
    """Explain, for each affected machine, why site placement overrode the ranking."""
    if len({candidate.location.site for candidate in chosen}) == 1:
        comes, goes = "its site can host all servers", "all servers are kept at another site"
    else:
        comes = "the servers are spread across sites"
        goes = f"{comes}, and its site has enough"
    return {c.node: comes for c in chosen if c not in best} | {
        c.node: goes for c in best if c not in chosen
    }


def _by_merit(
    candidates: Sequence[Candidate],
    control_plane: int,
    vip: str | None,
    failed_before: Mapping[NodeId, int] = NO_FAILURES,
    had_turn: Collection[NodeId] = (),
    *,
    several: bool,
) -> Ranking:
    """Rank the candidates without regard to their sites.

    The order is by role (control plane before automatic), then memory, cores and node id. After all
    others come machines whose clock is wrong, because their k3s waits; then those in
    `failed_before` (lower is better); then those in `had_turn`, which could have proposed this plan
    and did not.

    Servers must agree on cluster-critical settings, so only the largest such group is eligible; in
    a tie, the group of the best-ranked candidate. Each needs a unique address other than `vip`, all
    of one IP version. If there are `several`, each needs a short, direct path to all the others. A
    single server instead ranks, after its role, by how many machines it reaches directly.
    """
    refused: dict[NodeId, str] = {}
    eligible = []
    for candidate in sorted(candidates, key=lambda c: c.node):
        reason = _why_ineligible(candidate, control_plane, vip)
        if reason is None:
            eligible.append(candidate)
        else:
            refused[candidate.node] = reason
    refused |= _sharing_addresses(eligible)
    refused |= _of_other_family([c for c in eligible if c.node not in refused])
    alone = [c for c in eligible if c.node not in refused]
    ordered = sorted(
        alone, key=lambda c: _merit(c, failed_before, had_turn, 0 if several else len(c.apart))
    )
    if several:
        ordered, behind = _joined_directly(ordered)
        refused |= behind
    chosen = largest_settings_group(ordered)
    for candidate in ordered:
        if candidate.settings_hash != chosen:
            size = sum(1 for other in ordered if other.settings_hash == chosen)
            refused[candidate.node] = (
                f"its cluster-critical k3s settings ({candidate.settings_hash[:8]}) differ from "
                f"those of the {size} that agree ({(chosen or '')[:8]})"
            )
    return Ranking(
        eligible=tuple(c for c in ordered if c.settings_hash == chosen),
        refused=dict(sorted(refused.items())),
    )


def elect(
    candidates: Sequence[Candidate],
    *,
    control_plane: int,
    generation: int,
    cluster_id: str,
    vip: str | None,
    failed_before: Mapping[NodeId, int] = NO_FAILURES,
    had_turn: Collection[NodeId] = (),
    away: Sequence[Candidate] = (),
) -> ClusterPlan | Wait:
    """Build a cluster plan from these candidates, or say why to wait if too few are eligible.

    `away` are the voters that are not connected: the plan has a lease only if their meshd supports
    one, too. `rank` explains `failed_before` and `had_turn`.
    """
    ranking = rank(
        candidates,
        control_plane=control_plane,
        vip=vip,
        failed_before=failed_before,
        had_turn=had_turn,
    )
    if len(ranking.eligible) < control_plane:
        return Wait(_shortage(candidates, ranking, control_plane))
    members = ranking.eligible[:control_plane]
    first = members[0]
    return ClusterPlan(
        cluster_id=cluster_id,
        generation=generation,
        initialiser=first.node,
        seats=tuple(Seat(node=c.node, node_name=c.node_name, node_ip=c.node_ip) for c in members),
        network=first.network,  # The same on all: it is one of the shared settings.
        settings_hash=first.settings_hash,
        ca_hash=first.ca_hash,
        token_commitment=first.token_commitment,
        vip=vip,
        vip_interface=_shared_interface(members),
        leased=all(c.fuse for c in (*candidates, *away)),
    )


def _shared_interface(members: Sequence[Candidate]) -> str:
    """Return the interface that would carry the VIP on all members, or "" if they differ."""
    names = {member.vip_interface for member in members}
    return names.pop() if len(names) == 1 else ""


def largest_settings_group(ranked: Sequence[Candidate]) -> str | None:
    """Return the most common settings hash in `ranked`; in a tie, the best-ranked machine's."""
    sizes = Counter(candidate.settings_hash for candidate in ranked)
    # `max` returns the first of equal items, and a dict keeps the ranking order.
    return max(sizes, key=lambda settings_hash: sizes[settings_hash], default=None)


def _sharing_addresses(eligible: Sequence[Candidate]) -> dict[NodeId, str]:
    """Reject all candidates that share an address: this node cannot tell which one owns it."""
    at: dict[str, list[Candidate]] = {}
    for candidate in eligible:
        at.setdefault(candidate.node_ip, []).append(candidate)
    refused: dict[NodeId, str] = {}
    for candidate in eligible:
        others = sorted(c.shown for c in at[candidate.node_ip] if c.node != candidate.node)
        if others:
            reason = f"its address {candidate.node_ip} is also used by {', '.join(others)}"
            refused[candidate.node] = reason
    return refused


def _of_other_family(eligible: Sequence[Candidate]) -> dict[NodeId, str]:
    """Reject the smaller group if some have IPv4 and some IPv6: no k3s cluster has both.

    IPv6 configures itself, and often before DHCP has answered.
    """
    four = [candidate for candidate in eligible if ":" not in candidate.node_ip]
    six = [candidate for candidate in eligible if ":" in candidate.node_ip]
    few, many = (four, six) if len(six) > len(four) else (six, four)
    own, other = ("IPv4", "IPv6") if few is four else ("IPv6", "IPv4")
    names = ", ".join(sorted(candidate.shown for candidate in many))
    return {c.node: f"its address {c.node_ip} is {own}, unlike {names} ({other})" for c in few}


def _joined_directly(ranked: Sequence[Candidate]) -> tuple[list[Candidate], dict[NodeId, str]]:
    """Drop as few candidates as possible until the rest all have direct, low-latency links.

    The one that lacks the most links goes first; in a tie, the one that ranks last.
    """
    stay = list(ranked)
    refused: dict[NodeId, str] = {}
    while True:
        nodes = {candidate.node for candidate in stay}
        counts = [len((one.apart | one.location.far) & nodes) for one in stay]
        if not any(counts):
            return stay, refused
        worst = max(range(len(stay)), key=lambda place: (counts[place], place))
        odd = stay.pop(worst)
        refused[odd.node] = _why_out_of_reach(odd, stay)


def _why_out_of_reach(candidate: Candidate, others: Sequence[Candidate]) -> str:
    """Explain to which of the others a candidate has no direct link, or too high a latency."""
    relayed = sorted(other.shown for other in others if other.node in candidate.apart)
    if relayed:
        return f"it has no direct link to {', '.join(relayed)}"
    far = sorted(other.shown for other in others if other.node in candidate.location.far)
    return f"a round trip to {', '.join(far)} takes more than {FAR_MS} ms"


def _why_ineligible(candidate: Candidate, control_plane: int, vip: str | None) -> str | None:
    """Return why the candidate cannot be a server, regardless of the others, or None."""
    seats = candidate.bounds.control_plane
    small = candidate.wish == "auto" and candidate.memory_mib < SERVER_MEMORY_MIN_MIB
    grounds = (
        (candidate.wish not in SERVER_WISHES, f"its requested role is {candidate.wish}"),
        (not candidate.node_ip, "it has no usable address"),
        (candidate.blocked is not None, candidate.blocked or ""),
        (candidate.node_ip == vip, f"its address is the VIP, {vip}"),
        (not candidate.may_vote, "its token does not allow it to vote"),
        (
            seats != control_plane,
            f"it is configured for a control plane of {seats}, not {control_plane}",
        ),
        (
            small,
            f"it has {candidate.memory_mib} MiB of memory, a server needs {SERVER_MEMORY_MIN_MIB}",
        ),
    )
    return next((reason for applies, reason in grounds if applies), None)


def _merit(
    candidate: Candidate,
    failed_before: Mapping[NodeId, int],
    had_turn: Collection[NodeId],
    far: int,
) -> tuple[bool, int, bool, bool, int, int, int, NodeId]:
    """Sort key, best first; `far` is the number of machines that it cannot reach directly."""
    return (
        candidate.node in had_turn,
        failed_before.get(candidate.node, 0),
        candidate.clock_is_wrong,
        candidate.wish != "control-plane",
        far,
        -candidate.memory_mib,
        -candidate.cpus,
        candidate.node,
    )


def _explain_rank(candidate: Candidate, place: int, control_plane: int) -> str:
    clock = ", its clock is wrong" if candidate.clock_is_wrong else ""
    far = len(candidate.apart) if control_plane == 1 else 0
    relayed = f", no direct link to {far} of the machines" if far else ""
    measure = f"{candidate.memory_mib} MiB, {candidate.cpus} cores{relayed}{clock}"
    if place == 1:
        return f"first server: ranked first ({measure})"
    if place <= control_plane:
        return f"server: ranked {place} of {control_plane} ({measure})"
    return f"worker: ranked {place}, and the control plane needs only {control_plane} ({measure})"


def _shortage(candidates: Sequence[Candidate], ranking: Ranking, control_plane: int) -> str:
    """Say how many servers were found, and why the other machines are not eligible."""
    names = {candidate.node: candidate.shown for candidate in candidates}
    there = ", ".join(candidate.shown for candidate in ranking.eligible)
    why = "".join(f"; {names[node]}: {reason}" for node, reason in ranking.refused.items())
    found = f"{len(ranking.eligible)} of {control_plane} eligible servers found"
    return f"{found} ({there}){why}" if there else f"{found}{why}"


def failures_tolerated(members: int, healthy: int, unseen: int = 0) -> int:
    """Return how many more etcd members may fail; a negative number means no quorum.

    `unseen` members may be running: a member that serves requests has a quorum, seen or not.
    """
    tolerated = healthy - (members // 2 + 1)
    return 0 if tolerated < 0 < healthy and tolerated + unseen >= 0 else tolerated


def rank_spares(plan: ClusterPlan, here: Sequence[Candidate]) -> Ranking:
    """Rank the workers that are eligible to become servers, and give a reason for each other one.

    `plan` has the current servers. `here` includes them, because a new server must match them.
    """
    servers = [c for c in here if plan.seat_of(c.node)]
    seats = max((c.bounds.control_plane for c in servers), default=0)
    seated = {c.node for c in servers}
    far = [c for c in here if c.node not in seated and (c.apart | c.location.far) & seated]
    others = {c.node: _why_out_of_reach(c, servers) for c in far}
    if plan.vip is not None and servers:
        site = largest_site(servers)
        why = _why_other_lan(plan.vip, [c for c in servers if c.location.site == site])
        others = {c.node: why for c in here if c.location.site != site} | others
    near = [c for c in here if c.node in seated or c.node not in others]
    ranking = _by_merit(near, seats or len(plan.seats), plan.vip, several=True)
    free = [c for c in ranking.eligible if plan.seat_of(c.node) is None]
    names = Counter([c.node_name for c in free] + [seat.node_name for seat in plan.seats])
    others |= {
        c.node: "its cluster-critical k3s settings differ from the cluster's"
        for c in free
        if c.settings_hash != plan.settings_hash
    }
    # A machine that claims another's Node name would be mistaken for it, also in etcd.
    others |= {
        c.node: f"another machine also uses the Node name {c.node_name}"
        for c in free
        if names[c.node_name] > 1
    }
    refused = {**others, **ranking.refused}
    return Ranking(
        eligible=tuple(c for c in free if c.node not in others),
        refused={node: why for node, why in refused.items() if plan.seat_of(node) is None},
    )


SETTLE_S = 1.5
"""Time for which the connected voters must be stable before a CLAIM, unless all are connected.

The target for ten nodes to see one another after a joint cold start is 1.4 s (`make bench` measures
it), so the plan includes the best candidates; a latecomer only misses a better rank.
"""

OPEN_SETTLE_S = 10.0
"""Settle time before a CLAIM in an open network. A partition that heals within it is harmless.
`SETTLE_MAX_S` does not cap this wait (docs/explanation/genesis.md).
"""

SITES_SETTLE_S = 3.5
"""Settle time before a CLAIM unless all voters are known to share a site. Sites are derived from
links, which are published up to 2.2 s after they come up.
"""

SETTLE_MAX_S = 5.0
"""A guess: after this long with a quorum connected, a flapping link no longer delays the CLAIM."""


class Blocked(StrEnum):
    """A `Candidate.blocked` that will pass. Other daemons compare the values: never reword one."""

    FETCHES_K3S = "it is still fetching k3s"


FETCH_SETTLE_S = 30.0
"""Time for which a possible plan waits for such candidates, so that rank decides and not speed."""

TURN_S = 2.0
"""Stagger between proposers by rank: several times a healthy CLAIM's duration among few voters."""


class Nomination:
    """The cluster plan that this node would propose, and when: after the voters have settled."""

    def __init__(
        self,
        me: NodeId,
        *,
        bounds: Bounds,
        vip: str | None,
        rng: Random,
        generation: int,
        failed_before: Mapping[NodeId, int] = NO_FAILURES,
    ) -> None:
        self._me = me
        self._bounds = bounds
        self._vip = vip
        self._rng = rng
        self._generation = generation
        self._failed_before = failed_before
        self._quorum = bounds.quorum
        self.connected: tuple[Candidate, ...] = ()  # The connected voters, sorted by id.
        self._settled_from: Instant | None = None
        self._enough_from: Instant | None = None
        self._possible_from: Instant | None = None
        self._awaits_k3s = False
        self._awaits_sites = False  # Links that are not published yet may change the plan.
        self._rank: int | None = None  # This node's rank among the eligible machines.
        self.plan: ClusterPlan | Wait = Wait("a machine that can be a server")
        """The plan that this node would propose, with a zero cluster id, or why there is none."""

    @property
    def has_quorum(self) -> bool:
        """True if a quorum of voters is connected."""
        return len(self.connected) >= self._quorum

    def update(
        self,
        candidates: Sequence[Candidate],
        voters: Collection[NodeId],
        present: Collection[NodeId],
        now: Instant,
        *,
        quorum: int,
        spent: Collection[str] = (),
    ) -> None:
        """Update the view of the network; `spent` are the CA hashes of abandoned plans."""
        self._quorum = quorum
        before = [candidate.node for candidate in self.connected]
        voting = sorted((c for c in candidates if c.node in voters), key=lambda c: c.node)
        here = {self._me, *present}
        self.connected = tuple(c for c in voting if c.node in here)
        if self._settled_from is None or before != [c.node for c in self.connected]:
            self._settled_from = now
        fetches = any(c.blocked == Blocked.FETCHES_K3S for c in self.connected)
        if self._awaits_k3s and not fetches:  # Stagger the proposers from now on.
            self._settled_from = self._enough_from = now
        self._awaits_k3s = fetches
        if not self.has_quorum:
            self._enough_from = None
        elif self._enough_from is None:
            self._enough_from = now
        elsewhere = [c for c in self.connected if c.location.site or c.location.is_guess]
        self._awaits_sites = self._bounds.control_plane > 1 and bool(elsewhere)
        exhausted = frozenset(c.node for c in self.connected if c.ca_hash in spent)
        ranking = rank(
            self.connected,
            control_plane=self._bounds.control_plane,
            vip=self._vip,
            failed_before=self._failed_before,
        )
        eligible = [candidate.node for candidate in ranking.eligible]
        fresh = [node for node in eligible if node not in exhausted]
        self._rank = fresh.index(self._me) if self._me in fresh else None
        proposers = [self._me] if self._me in fresh else fresh[:1]
        plan = elect(
            self.connected,
            control_plane=self._bounds.control_plane,
            generation=self._generation,
            cluster_id="0" * 32,
            vip=self._vip,
            failed_before=self._failed_before,
            had_turn=[node for first in proposers for node in eligible[: eligible.index(first)]],
            away=[c for c in voting if c.node not in here],
        )
        if isinstance(plan, ClusterPlan) and plan.initialiser in exhausted:
            names = ", ".join(c.shown for c in self.connected if c.node in exhausted)
            plan = Wait(f"{names} to create new secrets: an abandoned attempt used the old ones")
        self.plan = plan
        self._possible_from = None if isinstance(plan, Wait) else self._possible_from or now

    def propose_at(self) -> Instant:
        """Return when this node may propose a CLAIM; infinite while it must not."""
        if self._rank is None or not self.has_quorum or isinstance(self.plan, Wait):
            return NEVER
        assert self._settled_from is not None
        assert self._enough_from is not None
        later_s = self._rank * TURN_S * vote_pace(self._quorum)
        if self._possible_from and self._awaits_k3s:
            return Instant(max(self._possible_from, self._settled_from) + FETCH_SETTLE_S + later_s)
        if self._bounds.is_open:
            return Instant(self._settled_from + OPEN_SETTLE_S + later_s)
        complete = len(self.connected) >= self._bounds.nodes_max
        settle_s = SITES_SETTLE_S if self._awaits_sites else 0.0 if complete else SETTLE_S
        settled = self._settled_from + settle_s
        latest = self._enough_from + SETTLE_MAX_S
        return Instant(min(settled, latest) + later_s)

    def new_plan(self) -> ClusterPlan | None:
        """Return a plan with this node as initialiser and a new cluster id, or None if not now."""
        plan = self.plan
        if isinstance(plan, Wait) or plan.initialiser != self._me or not self.has_quorum:
            return None
        return replace(plan, cluster_id=f"{self._rng.getrandbits(128):032x}")
