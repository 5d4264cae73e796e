"""What a seed means: how many machines, which bounds, when they boot, and which faults befall them.

Every legal (nodes_max, quorum, control plane) with up to seven voting machines can come up; the
machines that ever vote, wiped disks included, stay below 2 x quorum, and as many journals as the
quorum and the control plane need are never lost: these are the assumptions of the guarantee.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from random import Random

from roles import Bounds, RoleWish
from simulations.model.network import Weather

MACHINES_MAX = 8
LONG_SHARE = 0.4
"""Of the scenarios that are no duels: outages of minutes, in which leases end."""

SIZES = (1, 2, 3, 3, 3, 4, 5, 5, 6, 7)
"""Voting machines a token is for; three and five are usual, and large ones cost most time."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MachineSpec:
    """One machine before its first boot."""

    index: int
    wish: RoleWish = "auto"
    may_vote: bool = True
    boots_at_s: float = 0.0
    wall_offset_ms: int = 0
    rate: float = 1.0  # Of its clocks: within 10 % of true.
    fuse: bool = True
    site: int = 0
    closed: bool = False  # Its site lets in only what was asked for from inside.
    subnet: int | None = None  # Of its site, if it is on the overlay: two may have the same.
    spread: bool = False  # Its file says so.
    distance_ms: float = 0.0  # A round trip to other sites takes at least this long.
    memory_mib: int | None = None  # None: any.
    relays: bool = False
    hostile: bool = False  # It runs no meshd, and follows no rule.
    repair_after_s: float = 600.0  # So long it waits for a dead server.
    hardware: tuple[str, ...] | None = None  # Its numbers; None: one that no other machine has.
    commit_s: float = 0.0  # What a commit to its disk takes at most.

    @property
    def votes(self) -> bool:
        """Whether its token and its role let it vote."""
        return self.may_vote and self.wish in ("auto", "control-plane")


@dataclass(frozen=True, slots=True, kw_only=True)
class Scenario:
    """Everything about a run that is fixed before it begins."""

    seed: int
    bounds: Bounds
    machines: tuple[MachineSpec, ...]
    vip: bool = False
    cut_at_start: bool = False
    weather: Weather
    faults_until_s: float
    bridged: bool = False  # The cuts of a duel: machines in the middle see both sides.
    fault_gap_s: float  # Mean time between faults.
    crash_rate: float = 0.0  # Probability of a crash at each effect while faults last.
    vote_crash_rate: float = 0.0  # The same at each commit of votes: where forgetting would hurt.
    k3s_slowness: float = 1.0
    siege: bool = False  # Outages of minutes that seek out the initialiser and its members.
    long: bool = False  # Cuts and outages last for minutes: where leases end.
    losses_max: int = 0  # Machines that may be lost for good before DONE.
    wipes_max: int = 0  # Disks that may be wiped, or put back to an older copy, before DONE.
    relapses: bool = False  # The latter is what happens most.
    sites: bool = False  # Several, joined by relays, which die.
    homes: bool = False  # Several sites with direct links; once it has formed, one is lost.
    disaster: bool = False  # Once it has formed, it loses its majority, and is reset.
    repairs: bool = False  # Once it has formed, servers die, and workers take their places.
    clones: bool = False  # Machines have hardware numbers in common.
    slow: bool = False  # Nothing is wrong but that all takes minutes.
    sparse: bool = False  # Each has links to its neighbours only, as in a large network.
    edition: int = 0  # Of the machines' first keys: with another one they are other machines.
    chances: tuple[tuple[str, float], ...] = ()  # In place of those in `rotation.CHANCES`.

    def describe(self) -> str:
        """Return one line for people."""
        voters = sum(machine.may_vote for machine in self.machines)
        return (
            f"{voters} voters, {len(self.machines) - voters} workers, "
            f"nodes_max {self.bounds.nodes_max}, quorum {self.bounds.quorum}, "
            f"control plane {self.bounds.control_plane}, loss {self.weather.loss:.0%}, "
            f"faults for {self.faults_until_s:.0f} s"
        )


def legal_bounds() -> tuple[Bounds, ...]:
    """Return every combination for control planes of 1, 3 and 5, up to seven voting machines."""
    return tuple(
        Bounds(bound="bounded", nodes_max=most, quorum=quorum, control_plane=size)
        for size in (1, 3, 5)
        for most in range(size, 8)
        for quorum in range(max(most // 2 + 1, size), most + 1)
    )


def calm(
    bounds: Bounds,
    machines: int,
    *,
    seed: int = 1,
    rates: Sequence[float] = (),
    vip: bool = True,
    weather: Weather | None = None,
    k3s_slowness: float = 1.0,
) -> Scenario:
    """Return a scenario without faults, in which all machines boot at once.

    As many of them may vote as `bounds` allow; clocks are right unless `rates` says otherwise.
    """
    return Scenario(
        seed=seed,
        bounds=bounds,
        machines=tuple(
            MachineSpec(
                index=index,
                may_vote=bounds.is_open or index < bounds.nodes_max,
                rate=rates[index] if rates else 1.0,
            )
            for index in range(machines)
        ),
        vip=vip,
        weather=weather or Weather(),
        faults_until_s=0.0,
        fault_gap_s=1.0,
        k3s_slowness=k3s_slowness,
    )


def scenario_of(seed: int) -> Scenario:
    """Draw the scenario of a seed: of one of the `KINDS`, or a storm of everything."""
    rng = Random(f"scenario {seed}")
    for every, at, draw in KINDS:
        if seed % every == at:
            return draw(seed, rng)
    most = rng.choice(SIZES)
    bounds = rng.choice([bounds for bounds in legal_bounds() if bounds.nodes_max == most])
    if rng.random() < 0.6:  # What a token says unless its maker wants it stricter.
        bounds = Bounds.bounded(control_plane=bounds.control_plane, nodes_max=bounds.nodes_max)
    voters = rng.choice((bounds.nodes_max, rng.randint(bounds.quorum, bounds.nodes_max)))
    storm = _storm_of(seed, rng, bounds=bounds, voters=voters)
    return replace(storm, disaster=seed % 4 == 0)


def open_scenario_of(seed: int) -> Scenario:
    """Draw a scenario of an open network: three to ten voters, none lost, under the same faults."""
    rng = Random(f"open {seed}")
    voters = rng.randint(3, 10)
    bounds = Bounds.unbounded(control_plane=rng.choice((1, 1, 3)))
    storm = _storm_of(seed, rng, bounds=bounds, voters=voters)
    return replace(storm, losses_max=0, wipes_max=0)


def _storm_of(seed: int, rng: Random, *, bounds: Bounds, voters: int) -> Scenario:
    """Draw everything else: when machines boot, the weather, and what goes wrong."""
    workers = rng.choice((0, 0, 0, 1, 1, 2)) if voters < MACHINES_MAX - 1 else 0
    long = rng.random() < LONG_SHARE
    faults_until_s = rng.uniform(120, 300) if long else rng.uniform(15, 70)
    boot_spread_s = rng.choice((0.0, 3.0, 10.0, faults_until_s))
    clocks_off = rng.choice((0.0, 0.0, 0.0, 0.5))  # Share of machines; k3s waits on most of them.
    fuseless = rng.choice((0.0, 0.0, 0.0, 0.0, 0.3))  # Machines whose shell has no fuse.
    machines = tuple(
        MachineSpec(
            index=index,
            wish=_wish(rng, votes=index < voters, spare=voters > bounds.control_plane),
            may_vote=index < voters,
            boots_at_s=rng.uniform(0.0, boot_spread_s) if boot_spread_s else 0.0,
            wall_offset_ms=round(rng.uniform(-3.2e11, 3.2e11)) if rng.random() < clocks_off else 0,
            rate=rng.uniform(0.9, 1.1),
            fuse=rng.random() >= fuseless,
        )
        for index in range(voters + workers)
    )
    stormy = rng.random() < 0.7
    spare = voters - max(bounds.quorum, bounds.control_plane)
    wipes_max = min(rng.choice((0, 0, 1)), spare, 2 * bounds.quorum - 1 - voters)
    return Scenario(
        seed=seed,
        bounds=bounds,
        machines=machines,
        vip=rng.random() < 0.5,
        cut_at_start=rng.random() < 0.3,
        weather=Weather(
            loss=rng.choice((0.0, 0.05, 0.1, 0.2, 0.5)) if stormy else 0.0,
            duplication=rng.choice((0.0, 0.1, 0.3)),
            slow=rng.choice((0.0, 0.02, 0.1, 0.3)) if stormy else 0.0,
        ),
        faults_until_s=faults_until_s,
        fault_gap_s=rng.choice((3.0, 6.0, 12.0, 25.0) if long else (2.0, 4.0, 8.0, 16.0)),
        crash_rate=rng.choice((0.0, 0.001, 0.003, 0.01)),
        vote_crash_rate=rng.choice((0.0, 0.0, 0.03, 0.1)),
        k3s_slowness=rng.choice((1.0, 2.0, 4.0, 8.0) if long else (0.3, 0.5, 1.0, 2.0)),
        long=long,
        losses_max=0 if fuseless else spare - wipes_max,
        wipes_max=0 if fuseless else wipes_max,
    )


def duel_of(seed: int, rng: Random) -> Scenario:
    """Draw a scenario that is hard on votes: few voters, small quorums, crashes at each commit.

    Two halves that see each other only through machines that forget are where Paxos breaks if
    anything about its memory is wrong.
    """
    most = rng.choice((2, 3, 3, 4, 5))
    bounds = Bounds.bounded(control_plane=1, nodes_max=most)
    return Scenario(
        seed=seed,
        bounds=bounds,
        machines=tuple(MachineSpec(index=index) for index in range(most)),
        bridged=True,
        cut_at_start=True,
        weather=Weather(loss=rng.choice((0.0, 0.0, 0.2)), latency_s=(0.05, 0.4)),
        faults_until_s=40.0,
        fault_gap_s=rng.choice((1.0, 2.0, 4.0)),
        crash_rate=0.01,
        vote_crash_rate=rng.choice((0.1, 0.3)),
    )


def impatient(scenario: Scenario) -> Scenario:
    """Return the same with machines that wait a minute for dead servers, not ten."""
    machines = (replace(machine, repair_after_s=60.0) for machine in scenario.machines)
    return replace(scenario, machines=tuple(machines))


def repairs_of(seed: int, rng: Random) -> Scenario:
    """Draw a storm with more machines than servers: these die once the cluster has formed."""
    voters = rng.randint(4, 6)
    bounds = Bounds.bounded(control_plane=3, nodes_max=voters)
    storm = impatient(_storm_of(seed, rng, bounds=bounds, voters=voters))
    return replace(storm, losses_max=0, wipes_max=0, repairs=True)


def clones_of(seed: int, rng: Random) -> Scenario:
    """Draw a storm or a siege over machines of one make, whose maker gave several one number.

    Some have a second number that tells them apart, some have none at all. None of them is lost
    before the others have met it: only an operator could say then that they are not the same.
    """
    if rng.random() < 0.5:
        base = siege_of(seed, rng, hostile=False)
    else:
        voters = rng.randint(2, 6)
        bounds = Bounds.bounded(control_plane=1 if voters < 3 else 3, nodes_max=voters)
        base = _storm_of(seed, rng, bounds=bounds, voters=voters)
    everywhere = rng.random() < 0.5

    def numbers_of(index: int) -> tuple[str, ...] | None:
        kind = "shared" if everywhere else rng.choice(("shared", "shared", "own", "both", "none"))
        own = f"hardware {index}"
        numbers = {"shared": ("of all",), "own": (own,), "both": ("of all", own), "none": ()}
        return numbers[kind]

    machines = (replace(one, hardware=numbers_of(one.index)) for one in base.machines)
    return replace(base, machines=tuple(machines), clones=True)


def relapse_of(seed: int, rng: Random) -> Scenario:
    """Draw a scenario in which a voter forgets: its disk is put back to what it was before.

    As with a disk that is wiped, two quorums must still share a voter that remembers, and enough
    must be left if the one that forgot notices and votes no more.
    """
    voters, quorum, control_plane = rng.choice(
        ((4, 3, 1), (4, 3, 3), (5, 4, 1), (5, 4, 3), (6, 4, 3), (7, 5, 3), (7, 5, 5))
    )
    bounds = Bounds(bound="bounded", nodes_max=voters, quorum=quorum, control_plane=control_plane)
    spare = voters - max(quorum, control_plane)
    return Scenario(
        seed=seed,
        bounds=bounds,
        machines=_voters(voters, rng, lambda: rng.uniform(0.9, 1.1)),
        bridged=True,
        cut_at_start=True,
        weather=Weather(loss=rng.choice((0.0, 0.0, 0.2)), latency_s=(0.05, 0.4)),
        faults_until_s=rng.uniform(40, 150),
        fault_gap_s=rng.choice((1.0, 2.0, 4.0)),
        crash_rate=0.001,
        vote_crash_rate=rng.choice((0.03, 0.1)),
        relapses=True,
        wipes_max=min(spare, 2 * quorum - 1 - voters),
    )


def _voters(number: int, rng: Random, draw_rate: Callable[[], float]) -> tuple[MachineSpec, ...]:
    """Draw machines of which nothing is wrong but how fast their clocks run."""
    return tuple(
        MachineSpec(index=index, boots_at_s=rng.uniform(0.0, 3.0), rate=draw_rate())
        for index in range(number)
    )


def siege_of(seed: int, rng: Random, *, hostile: bool) -> Scenario:
    """Draw a scenario that is hard on leases: nothing else is wrong, but outages last as long.

    Whoever may end a generation has to be sure that nothing of it runs, and nobody may wait for
    ever; both show where the initialiser, or a member, is away for one or two minutes.
    """
    voters, quorum, control_plane = rng.choice(
        ((3, 2, 1), (3, 2, 1), (3, 3, 3), (4, 3, 1), (4, 3, 3), (5, 3, 3), (5, 3, 3), (5, 4, 3))
    )
    bounds = Bounds(bound="bounded", nodes_max=voters, quorum=quorum, control_plane=control_plane)
    if hostile and voters + 1 >= 2 * quorum:  # So many voters stop the vote, and must.
        voters -= 1
    machines = _voters(voters, rng, lambda: rng.choice((0.9, 1.1, rng.uniform(0.9, 1.1))))
    if hostile:
        votes = rng.random() < 0.7
        machines += (replace(machines[-1], index=voters, may_vote=votes, hostile=True),)
    return Scenario(
        seed=seed,
        bounds=bounds,
        machines=machines,
        weather=Weather(loss=rng.choice((0.0, 0.0, 0.2)), slow=rng.choice((0.0, 0.0, 0.05))),
        faults_until_s=rng.uniform(150, 320),
        fault_gap_s=rng.choice((8.0, 15.0, 30.0)),
        k3s_slowness=rng.choice((1.0, 2.0, 4.0)),
        siege=True,
        long=True,
        losses_max=voters - max(quorum, control_plane),
    )


def sites_of(seed: int, rng: Random) -> Scenario:
    """Draw a scenario of several sites, most of which let nobody in: relays join them, and die.

    Two machines can be reached from everywhere. They may have no vote, and then no quorum comes
    about without relays.
    """
    closed, open_votes = rng.choice(((3, False), (3, True), (4, False), (4, True)))
    voters = closed + 2 * open_votes
    control_plane = 3 if open_votes and rng.random() < 0.5 else 1
    bounds = Bounds.bounded(control_plane=control_plane, nodes_max=voters)
    machines = [
        MachineSpec(
            index=index,
            wish="auto" if index < closed or open_votes else "none",
            may_vote=index < closed or open_votes,
            boots_at_s=rng.uniform(0.0, 3.0),
            site=rng.choice((index, 0)) if index < closed else closed,
            closed=index < closed,
            relays=index >= closed or rng.random() < 0.5,
        )
        for index in range(closed + 2)
    ]
    return Scenario(
        seed=seed,
        bounds=bounds,
        machines=tuple(machines),
        weather=Weather(latency_s=(0.01, 0.1)),  # What is lost on a link, TCP sends again.
        faults_until_s=rng.uniform(60, 200),
        fault_gap_s=rng.choice((10.0, 20.0)),
        k3s_slowness=rng.choice((0.5, 1.0)),
        sites=True,
    )


HOMES = (
    *((True, 3, sizes) for sizes in ((2, 1, 1), (2, 1, 1), (2, 2, 1), (3, 1, 1), (2, 1, 1, 1))),
    (True, 5, (3, 2, 1)),
    *((False, 3, sizes) for sizes in ((3, 1), (4, 1))),
)
"""Whether the file says `spread`, how many servers there are, and the machines of each site."""


def homes_of(seed: int, rng: Random) -> Scenario:
    """Draw sites that all reach each other directly; one more machine may be far away.

    A third of the clusters that are to be spread form in a storm, with the machines that are there.
    """
    spread, control_plane, sizes = rng.choice(HOMES)
    sites = [site for site, size in enumerate(sizes) for _ in range(size)]
    is_stormy, same_numbers = spread and rng.random() < 0.33, rng.random() < 0.5
    if not is_stormy and len(sites) < 5 and rng.random() < 0.5:
        sites.append(len(sizes))
    rng.shuffle(sites)
    tempting = (0, len(sizes)) if spread else (1, len(sizes))  # By memory alone they would win.
    machines = tuple(
        MachineSpec(
            index=index,
            boots_at_s=rng.uniform(0.0, 20.0 if is_stormy else 0.5),
            site=site,
            subnet=1 if same_numbers else site,
            spread=spread,
            distance_ms=700.0 if site == len(sizes) else 50.0,
            memory_mib=16384 if site in tempting else None,
            repair_after_s=40.0,
        )
        for index, site in enumerate(sites)
    )
    return Scenario(
        seed=seed,
        bounds=Bounds.bounded(control_plane=control_plane, nodes_max=len(machines)),
        machines=machines,
        vip=not spread and rng.random() < 0.6,
        weather=Weather(latency_s=(0.01, 0.05)),
        faults_until_s=rng.uniform(15, 40) if is_stormy else 0.0,
        fault_gap_s=4.0,
        k3s_slowness=0.5,
        homes=True,
    )


def slow_of(seed: int, rng: Random) -> Scenario:
    """Draw machines that are slow, as old boards with a memory card are, and have no other fault.

    Each step of k3s takes up to three minutes, and a control plane needs several, one after the
    other. So each attempt is nearly complete when a fixed time is over.
    """
    voters, control_plane = rng.choice(((1, 1), (2, 1), (3, 3), (3, 3), (4, 3), (5, 3), (5, 5)))
    bounds = Bounds.bounded(control_plane=control_plane, nodes_max=voters)
    commit_s = rng.choice((0.1, 0.5, 2.0))
    machines = _voters(voters, rng, lambda: rng.uniform(0.9, 1.1))
    return Scenario(
        seed=seed,
        bounds=bounds,
        machines=tuple(replace(one, commit_s=commit_s) for one in machines),
        weather=Weather(loss=rng.choice((0.0, 0.05)), latency_s=(0.05, 1.0)),
        faults_until_s=0.0,
        fault_gap_s=1.0,
        k3s_slowness=rng.uniform(6.0, 11.0),
        slow=True,
    )


def _wish(rng: Random, *, votes: bool, spare: bool) -> RoleWish:
    if not votes:
        return rng.choice(("auto", "worker", "worker", "none"))
    # `control-plane` for some, where others are left to choose from or not: both are legal.
    return "control-plane" if spare and rng.random() < 0.15 else "auto"


KINDS: tuple[tuple[int, int, Callable[[int, Random], Scenario]], ...] = (
    (4, 3, duel_of),
    (8, 1, partial(siege_of, hostile=False)),
    (8, 5, partial(siege_of, hostile=True)),
    (8, 6, relapse_of),
    (16, 10, sites_of),
    (32, 2, repairs_of),
    (32, 18, clones_of),
    (32, 8, slow_of),
    (64, 56, homes_of),
)
"""Of so many seeds one, and which: how its scenario is drawn."""
