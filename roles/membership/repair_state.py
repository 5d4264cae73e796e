"""The inputs and actions of control-plane repair. Pure.

`MembershipState` is stored in a ConfigMap. `RepairView` is rebuilt on every poll, from the leader's
`ClusterObservation` and from the durations that `RepairWatch` tracks.

Invariant: only time that the leader itself observed counts. All timers restart after another server
held the Lease, after a failed poll, and after this process was frozen.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import TypeVar

import msgspec

from ledger import Instant, NodeId
from roles.membership.maintenance import Maintenance
from roles.plan import Seat
from roles.sites import ONE_SITE, Sites
from roles.state import LONG_AGO, Wait


class Reason(StrEnum):
    """The cause of a membership change. The values are stored in the ConfigMap: never reword."""

    ASKED = "somebody asked for it"
    SILENT = "it gave no sign of life"
    BROKEN = "its machine is on, but k3s there does not work"
    NO_THIRD = "no third machine could take a seat, and two servers cannot lose one"
    TO_SPREAD = "another site had too many servers"
    CROWDED = "its site had too many servers"


_STORED_REASONS = {one.value: one for one in Reason} | {
    # The wording that earlier versions stored.
    "its machine lives, and k3s there does not work": Reason.BROKEN,
    "no third machine could take a seat, and of two servers none may fail": Reason.NO_THIRD,
}
_REASON_WORDING: dict[str, str] = {
    Reason.ASKED: "an operator requested it",
    Reason.SILENT: "it was unreachable",
    Reason.BROKEN: "the machine is reachable, but its k3s does not work",
    Reason.NO_THIRD: "no third machine could become a server, and two servers cannot lose one",
    "a seat was empty": "the cluster had too few servers",
    "it is in etcd, but has no seat": "it is an etcd member, but not on the list of servers",
}


def describe_reason(why: str) -> str:
    """Return the stored cause of a membership change in the wording that is shown to users."""
    return _REASON_WORDING.get(_STORED_REASONS.get(why, why), why)


class Progress(StrEnum):
    """A repair's progress on one machine. Other daemons read the values: never reword one."""

    BECOMES_SERVER = "{name} becomes a server"
    TO_VOTE = "{name} to become a voter in etcd"
    TO_ANSWER = "k3s on {name} to answer"

    def about(self, name: str) -> str:
        """Return the message for the named machine, exactly as it is sent."""
        return self.format(name=name)


class PendingChange(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The control-plane membership change in progress. There is at most one at a time.

    Args:
        seat: the server that is added or removed.
        comes: True if it is added, False if it is removed.
        is_dead: it was found dead. If it turns out to be alive, the change is cancelled.
        failed: the machine did not become an etcd voter, and is removed again.
        why: the cause, as text; the rules use `reason`.
        by: who requested the change; "meshd" if it is automatic.
    """

    seat: Seat
    comes: bool
    why: str
    by: str = "meshd"
    is_dead: bool = False
    failed: bool = False

    @property
    def reason(self) -> Reason | None:
        """The cause, whichever version stored it; None for one that no rule depends on."""
        return _STORED_REASONS.get(self.why)


class Failure(msgspec.Struct, frozen=True, kw_only=True):
    """A record that a machine failed as a server, with the wall-clock time."""

    node: NodeId
    at_ms: int


class MembershipState(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The membership controller's state, stored in a ConfigMap beside the signed seat records.

    Args:
        target: the desired number of servers.
        epoch: of the newest seat record; `revision` is 0 while the plan's servers are unchanged.
        last: that record's digest, in hex; "" if there is none.
        work: the pending change.
        failures: machines that failed as servers in the last day.
        barred: machines that an operator excluded from being servers.
        given_up: the excluded machines that an operator declared dead: meshd does not wait.
        second: the machine that became the second of two servers. It becomes a worker again if no
            third one comes.
        vacated: the machine whose seat is empty, where there are several sites.
        exchanges_ms: when servers were moved between sites in the last day (wall clock).
        maintenance: upgrades and reboots. An older meshd drops it, so none begins beside one.
    """

    target: int
    epoch: int = 0
    revision: int = 0
    last: str = ""
    work: PendingChange | None = None
    failures: tuple[Failure, ...] = ()
    barred: tuple[NodeId, ...] = ()
    given_up: tuple[NodeId, ...] = ()
    second: str = ""
    vacated: NodeId | None = None
    exchanges_ms: tuple[int, ...] = ()
    maintenance: Maintenance = Maintenance()

    def follow(self, last: bytes, *, revision: int | None = None) -> MembershipState:
        """Return a copy that names the record with digest `last` as the newest."""
        number = self.revision if revision is None else revision
        return msgspec.structs.replace(self, revision=number, last=last.hex())


@dataclass(frozen=True, slots=True, kw_only=True)
class Member:
    """One member of etcd; `name` is that of its Kubernetes Node, "" while it has not started."""

    id: int
    name: str
    address: str
    is_voter: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class RepairTimeouts:
    """The timeouts of control-plane repair, all derived from `repair_after`."""

    repair_after_s: float = 600.0

    @property
    def steady_s(self) -> float:
        """The time for which a server must have been healthy to count towards the quorum."""
        return self.settled_s / 10

    @property
    def settled_s(self) -> float:
        """The time a spare must have been ready before a non-urgent promotion; 10 min at most.

        A long timeout for dead servers is no reason to wait long for healthy machines.
        """
        return min(self.repair_after_s, 600.0)

    def watched_s(self, beside: int) -> float:
        """Return how long a spare must have been ready to join `beside` other servers.

        Joining an even number, a minute is enough: if it fails at once, etcd tolerates as many
        failures as without it. Joining an odd number, etcd would tolerate one fewer.
        """
        return self.settled_s if beside % 2 else self.steady_s

    @property
    def blackout_s(self) -> float:
        """The timeout if many machines vanished at once: they will probably be powered on."""
        return self.repair_after_s * 3

    @property
    def site_s(self) -> float:
        """The timeout for a whole unreachable site, likely an uplink outage. Usually an hour."""
        return max(self.blackout_s, self.settled_s * 6)

    @property
    def broken_s(self) -> float:
        """The timeout for a reachable server with a failing k3s. Bad settings roll back first."""
        return max(self.blackout_s, 1200.0)


@dataclass(frozen=True, slots=True, kw_only=True)
class ChangeVip:
    """Action: sign and store a record that changes the cluster's VIP."""

    vip: str  # "" for none.
    settings_hash: str  # Of all servers' settings with the new VIP.


@dataclass(frozen=True, slots=True, kw_only=True)
class AdoptionView:
    """The progress of an adoption, as the membership controller's leader sees it."""

    unadopted: Collection[str] = ()  # Names of Nodes whose k3s runs under another service.
    arriving: Collection[NodeId] = ()  # Those of them that are reachable, and wait for their turn.
    standby: Collection[NodeId] = ()  # Machines that still wait for their takeover, seated or not.
    adopted: Collection[NodeId] = ()  # Machines whose k3s is ready under meshd.
    ready: Collection[str] = ()  # Names of the Ready Nodes.


@dataclass(frozen=True, slots=True, kw_only=True)
class RepairView:
    """The cluster as the membership controller's leader sees it now. Durations are unbroken.

    Args:
        me: the leader. It never removes itself: the signer of a change must remain a server.
        state: the stored membership state.
        seats: the current servers, according to the newest record.
        members: etcd's members, as a quorum reports them.
        working: servers whose API and etcd respond, and since when.
        unreachable: servers that are entirely unreachable, and since when.
        failing: reachable servers whose API or etcd does not respond steadily, and since when.
        outside: servers that are not etcd members, and since when.
        spares: machines that are eligible to become servers, best first.
        eligible: since when each spare has been eligible.
        strays: workers that are nevertheless etcd members.
        mislabelled: Nodes of workers that have a server's role labels.
        restarts: servers whose k3s is due for a restart, and why. Those in `urgent` go first: their
            certificates expire soon.
        vip_holders: servers that report holding the VIP. They restart last, so it moves only once.
        vip_change: the VIP change that all servers want, and are ready for.
        short: since when too few servers have been healthy; None if enough are.
        seated: when the leader saw the joining server of the pending change last make progress.
        obstacle: the reason why no change may begin now.
        blackout: many machines vanished at once.
        sites: the site of each machine.
        cut_off: unreachable servers whose whole site was unreachable too, and when it last was.
        remedies: spares that should replace a server at a crowded site, and since when.
        wall_ms: the time on this machine's wall clock.
    """

    me: NodeId
    state: MembershipState
    seats: tuple[Seat, ...]
    members: tuple[Member, ...]
    working: Mapping[NodeId, Instant] = field(default_factory=dict)
    unreachable: Mapping[NodeId, Instant] = field(default_factory=dict)
    failing: Mapping[NodeId, Instant] = field(default_factory=dict)
    outside: Mapping[NodeId, Instant] = field(default_factory=dict)
    spares: tuple[Seat, ...] = ()
    eligible: Mapping[NodeId, Instant] = field(default_factory=dict)
    strays: tuple[Seat, ...] = ()
    adoption: AdoptionView = AdoptionView()
    mislabelled: tuple[str, ...] = ()
    restarts: Mapping[NodeId, str] = field(default_factory=dict)
    urgent: Collection[NodeId] = ()
    vip_holders: Collection[NodeId] = ()
    vip_change: ChangeVip | None = None
    short: Instant | None = None
    seated: Instant | None = None
    obstacle: Wait | None = None
    blackout: bool = False
    sites: Sites = ONE_SITE
    cut_off: Mapping[NodeId, Instant] = field(default_factory=dict)
    remedies: Mapping[NodeId, Instant] = field(default_factory=dict)
    wall_ms: int = 0
    timeouts: RepairTimeouts = RepairTimeouts()

    @property
    def away(self) -> NodeId | None:
        """The machine that is in a reboot or a pause, unless an operator has declared it dead."""
        node = self.state.maintenance.away(self.wall_ms)
        return None if node in self.state.given_up else node

    def member_of(self, seat: Seat) -> Member | None:
        """Return the server's etcd member, or None."""
        return member_of(seat, self.members)

    def has_seat(self, seat: Seat) -> bool:
        """Return whether the seat's node is currently a server."""
        return any(one.node == seat.node for one in self.seats)

    def is_steady(self, seat: Seat, now: Instant) -> bool:
        """Return whether a server has been healthy for long enough to be relied on."""
        since = self.working.get(seat.node)
        is_steady = since is not None and now - since >= self.timeouts.steady_s
        return is_steady and seat.node != self.away

    def dead(self, now: Instant) -> tuple[Seat, ...]:
        """Return the unreachable servers that timed out or that an operator declared dead."""
        return tuple(
            seat
            for seat in self.seats
            if seat.node in self.unreachable and seat.node != self.away
            if now >= self.dead_at(seat.node) or seat.node in self.state.given_up
        )

    def broken(self, now: Instant) -> tuple[Seat, ...]:
        """Return the reachable servers whose k3s has been failing for a long time.

        A server that an operator has excluded has a much shorter timeout.
        """
        soon, late = 2 * self.timeouts.steady_s, self.timeouts.broken_s
        return tuple(
            seat
            for seat in self.seats
            if seat.node not in self.unreachable and seat.node != self.away
            if now - self.failing.get(seat.node, now)
            >= (soon if seat.node in self.state.barred else late)
        )

    def dead_at(self, node: NodeId) -> Instant:
        """Return when an unreachable server counts as dead.

        Time counts from this machine's boot. A server unreachable soon after that may have shared
        the power cut and be slow to boot, and so may one whose site has just returned: both get
        longer. The site timeout does not apply while there is a surplus server.
        """
        since = self.unreachable[node]
        is_late = self.blackout or since < self.timeouts.settled_s
        waits_s = self.timeouts.blackout_s if is_late else self.timeouts.repair_after_s
        if node in self.cut_off and len(self.seats) <= self.state.target:
            back_s = self.cut_off[node] - since + self.timeouts.repair_after_s
            site_s = self.timeouts.site_s
            waits_s = (
                site_s if self.sites.is_unreachable(node) else max(waits_s, min(back_s, site_s))
            )
        return Instant(since + waits_s)


def member_of(seat: Seat, members: Collection[Member]) -> Member | None:
    """Return a server's etcd member, matched by name, or by address while it has no name."""
    mine = (one for one in members if one.name == seat.node_name)
    there = (one for one in members if one.address == seat.node_ip)
    return next(mine, None) or next(there, None)


# Actions. Each is durable and idempotent.


@dataclass(frozen=True, slots=True)
class WriteState:
    """Action: update the membership state, because a change begins, fails or is complete."""

    state: MembershipState


@dataclass(frozen=True, slots=True)
class SetSeats:
    """Action: sign and store a record that makes `seats` the control-plane servers."""

    seats: tuple[Seat, ...]
    work: PendingChange


@dataclass(frozen=True, slots=True)
class ClusterAction:
    """Base class of the actions that the leader executes against the cluster."""


@dataclass(frozen=True, slots=True)
class Remove(ClusterAction):
    """Action: remove a member from etcd."""

    member: Member
    seen_at: Instant | None = None  # Time of the underlying observation, on the observer's clock.


@dataclass(frozen=True, slots=True)
class HandOver(ClusterAction):
    """Action: hand the leader Lease to `to`, or to any server, which must do the next step."""

    to: NodeId | None = None


@dataclass(frozen=True, slots=True)
class Restart(ClusterAction):
    """Action: restart k3s on this machine."""

    why: str
    seen_at: Instant | None = None  # As in `Remove`.


@dataclass(frozen=True, slots=True)
class Unlabel(ClusterAction):
    """Action: remove the server labels from a worker's Node, or kube-vip would run there."""

    node_name: str


RepairStep = WriteState | SetSeats | ChangeVip | Remove | HandOver | Unlabel | Restart


@dataclass(frozen=True, slots=True, kw_only=True)
class CompareAndSwap(ClusterAction):
    """Action: write the membership state and records if the ConfigMap is still at `version`."""

    version: str
    state: MembershipState
    records: tuple[tuple[str, bytes], ...] = ()  # The newest, replacing the earlier ones.


RepairAction = CompareAndSwap | Remove | HandOver | Unlabel | Restart


LEASE_S = 15.0
"""Duration of the leader Lease. After a longer gap between polls, another server may have led."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterObservation:
    """One poll of the cluster by the server that holds the leader Lease. Names are Node names.

    Args:
        version: the ConfigMap's version, for the next compare-and-swap; "" if it does not exist.
        state: the stored membership state; None if there is none.
        records: all stored records of changes, as (ledger key, value).
        members: etcd's members, as a quorum reports them.
        ready: the Nodes that are Ready; `nodes` has all Nodes.
        labelled: the Nodes that have a server's role label.
        answering: servers whose API just reported that it and its etcd are ready.
        unreachable: servers where neither API nor etcd accepted a connection just now.
        unbroken: this server has held the Lease without a gap since its previous observation.
        at: the time of the observation, on this server's clock.
    """

    version: str
    state: MembershipState | None
    records: tuple[tuple[str, bytes], ...]
    members: tuple[Member, ...]
    nodes: frozenset[str]
    ready: frozenset[str]
    labelled: frozenset[str]
    answering: frozenset[str]
    unreachable: frozenset[str]
    unbroken: bool
    at: Instant | None = None


_Key = TypeVar("_Key")


@dataclass(slots=True, kw_only=True)
class _Since:
    """The time since which each condition has held without interruption."""

    working: dict[NodeId, Instant] = field(default_factory=dict)
    unreachable: dict[NodeId, Instant] = field(default_factory=dict)
    answers: dict[NodeId, Instant] = field(default_factory=dict)  # Its API and etcd respond.
    failing: dict[NodeId, Instant] = field(default_factory=dict)  # They do not respond steadily.
    outside: dict[NodeId, Instant] = field(default_factory=dict)  # Not an etcd member.
    away: dict[str, Instant] = field(default_factory=dict)  # Nodes that are not Ready.
    eligible: dict[NodeId, Instant] = field(default_factory=dict)  # Eligible to be a server.
    seated: dict[tuple[NodeId, str], Instant] = field(default_factory=dict)  # See `_joining`.
    short: dict[str, Instant] = field(default_factory=dict)  # Too few healthy servers.
    cut_off: dict[NodeId, Instant] = field(default_factory=dict)  # When last true, not since.
    remedies: dict[NodeId, Instant] = field(default_factory=dict)


class RepairWatch:
    """Tracks how long each machine has been in its current state, across polls."""

    def __init__(self, me: NodeId, timeouts: RepairTimeouts) -> None:
        self._me = me
        self._timeouts = timeouts
        self._last = LONG_AGO
        self._since = _Since()

    def observe(
        self,
        observation: ClusterObservation,
        state: MembershipState,
        now: Instant,
        *,
        seats: Sequence[Seat],
        reachable: Collection[NodeId],
        healthy: Collection[NodeId],
        spares: Sequence[Seat],
        workers: Sequence[Seat],
        wall_ms: int,
        sites: Sites = ONE_SITE,
    ) -> RepairView:
        """Update the health timers from a cluster observation; return the repair rules' input.

        `reachable` are the nodes that any node has a link to. `healthy` are those that report a
        healthy k3s, which perhaps only this machine cannot reach. `workers` are all known machines
        that are not servers, and `spares` those eligible to become one, best first.
        """
        if not observation.unbroken or now - self._last > LEASE_S:
            self._since = _Since()
        self._last, since = now, self._since
        names = {seat.node: seat.node_name for seat in seats}
        unready = observation.nodes - observation.ready  # A server without an agent has no Node.
        works = [one for one, name in names.items() if name in observation.answering - unready]
        unreachable = [
            one
            for one, name in names.items()
            if one not in reachable
            and name in observation.unreachable
            and name not in observation.ready
        ]
        eligible = [seat.node for seat in spares if seat.node_name in observation.ready]
        since.working = _track_since(since.working, works, now)
        since.unreachable = _track_since(since.unreachable, unreachable, now)
        answers = [one for one, name in names.items() if name in observation.answering]
        since.answers = _track_since(since.answers, answers, now)
        living = [one for one in names if one not in unreachable and one not in healthy]
        since.failing = _track_since(since.failing, self._unsteady(living, now), now)
        outside = [one.node for one in seats if member_of(one, observation.members) is None]
        since.outside = _track_since(since.outside, outside, now)
        since.away = _track_since(since.away, sorted(unready), now)
        since.eligible = _track_since(since.eligible, eligible, now)
        since.seated = _joining(since.seated, state.work, names, observation, now)
        since.short = _track_since(since.short, ["servers"] * (len(works) < state.target), now)
        self._observe_sites(sites, names, state.barred, now)
        return RepairView(
            me=self._me,
            state=state,
            seats=tuple(seats),
            members=observation.members,
            working=since.working,
            unreachable=since.unreachable,
            failing=since.failing,
            outside=since.outside,
            spares=tuple(one for one in spares if one.node in since.eligible),
            eligible=since.eligible,
            strays=_strays(observation.members, seats, workers),
            mislabelled=_mislabelled(observation, names.values()),
            short=since.short.get("servers"),
            seated=max(since.seated.values(), default=None),
            blackout=self._is_blackout(len(observation.nodes)),
            sites=sites,
            cut_off=since.cut_off,
            remedies=since.remedies,
            wall_ms=wall_ms,
            timeouts=self._timeouts,
        )

    def _observe_sites(
        self, sites: Sites, servers: Collection[NodeId], excluded: Collection[NodeId], now: Instant
    ) -> None:
        since = self._since
        free = [one for one in since.eligible if one not in excluded]
        since.cut_off = {one: at for one, at in since.cut_off.items() if one in since.unreachable}
        since.cut_off |= {one: now for one in since.unreachable if sites.is_unreachable(one)}
        since.remedies = _track_since(since.remedies, sites.remedies(servers, free), now)

    def _unsteady(self, nodes: Collection[NodeId], now: Instant) -> list[NodeId]:
        """Return the nodes whose API and etcd have not been responding for long enough."""
        answers, enough_s = self._since.answers, self._timeouts.steady_s / 3
        return [one for one in nodes if now - answers.get(one, now) < enough_s]

    def _is_blackout(self, nodes: int) -> bool:
        """Return whether over a third of all Nodes vanished at once, as in a power cut."""
        away, at_once = self._since.away.values(), self._timeouts.steady_s
        return any(3 * sum(0 <= one - first <= at_once for one in away) > nodes for first in away)


def _joining(
    before: Mapping[tuple[NodeId, str], Instant],
    work: PendingChange | None,
    seated: Collection[NodeId],
    observation: ClusterObservation,
    now: Instant,
) -> dict[tuple[NodeId, str], Instant]:
    """Return when the joining server first reached each step; repeating one does not count."""
    if work is None or not work.comes or work.seat.node not in seated:
        return {}
    member, node = member_of(work.seat, observation.members), work.seat.node
    steps = ["has its seat"]
    steps += ["is a member of etcd"] if member is not None else []
    steps += ["votes in etcd"] if member is not None and member.is_voter else []
    kept = {step: at for step, at in before.items() if step[0] == node}
    return dict.fromkeys([(node, step) for step in steps], now) | kept


def _mislabelled(observation: ClusterObservation, servers: Collection[str]) -> tuple[str, ...]:
    """Return the Nodes of workers that have a server's role label."""
    members = {one.name for one in observation.members}
    return tuple(sorted((observation.labelled & observation.ready) - {*servers} - members))


def _strays(
    members: Collection[Member], seats: Collection[Seat], workers: Collection[Seat]
) -> tuple[Seat, ...]:
    """Return the workers that are nevertheless etcd members."""
    seated = [member_of(seat, members) for seat in seats]
    free = [one for one in members if one not in seated]
    return tuple(seat for seat in workers if member_of(seat, free) is not None)


def _track_since(
    before: Mapping[_Key, Instant], current: Collection[_Key], now: Instant
) -> dict[_Key, Instant]:
    """Return since when a condition has held for each key: its earlier time, or `now`."""
    return {one: before.get(one, now) for one in current}
