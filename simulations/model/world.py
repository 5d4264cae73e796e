"""The simulated world: machines, network and k3s on one event queue, determined by the seed.

Effects are performed in order, and a machine can crash before or after each. A restarted daemon
knows only the state that it had persisted.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from functools import partial
from random import Random

import msgspec

from ledger import NodeId, Reject, decode_entry
from meshd.domain.events import (
    Apply,
    Channel,
    ClockObserved,
    Disconnected,
    Effect,
    Event,
    FactsObserved,
    K3sObserved,
    LearnPeer,
    LinkObserved,
    Note,
    Persist,
    Received,
    Seal,
    SecretSealed,
    Send,
    SetAllowList,
    Wakeup,
    durable_first,
)
from meshd.domain.records import RelayPath
from meshd.domain.reset import Reset
from meshd.mesh.dial.peer_selection import neighbours_of
from meshd.node import Node
from meshd.node.machine_identity import with_lookalikes
from roles.membership.allow_list import read_allow_list
from roles.membership.repair_state import ClusterAction, CompareAndSwap, RepairAction
from roles.membership.token_limits import TOKEN
from simulations.model.allow_list import AllowListChecker
from simulations.model.checkers import Checkers, Violation
from simulations.model.machine import (
    NETWORK_ID,
    Machine,
    Peer,
    Strategy,
    are_linked,
    boot_of,
    create_machine,
    phase_of,
    ticket_of,
)
from simulations.model.network import SimulatedNetwork, Timeline
from simulations.model.relaying import IDLE_AFTER_S, Relaying
from simulations.model.scenario import Scenario
from simulations.model.supervisor import Environment, Etcd, SimulatedSupervisor
from simulations.model.tokens import seal_token, token_number_in

BACKLOG_MAX = 200
"""The number of events that a suspended daemon's sockets buffer. Later ones are lost."""

STEP_CRASH_RATE = 0.15
"""Probability of a crash at each k3s reconcile step, while `step_crashes_left` is not 0."""

GATE_WAIT_S = 10.0
"""Seconds that the gate (`meshd k3s-gate`) waits for the daemon to sync with all other servers."""

FACTS_EVERY_S, SECRETS_EVERY_S = 0.5, 5.0
"""The intervals at which a daemon refreshes its published facts and checks its secrets."""


class World:
    """One simulation run, in which all machines follow the same strategy.

    Args:
        scenario: the fixed parameters of the run.
        strategy: the implementation that runs on the machines.
        trace: a callback that receives one line per occurrence, or None.
        fingerprinted: hash every effect, so that runs of equal seeds can be compared.
    """

    def __init__(
        self,
        scenario: Scenario,
        strategy: Strategy,
        *,
        trace: Callable[[str], None] | None = None,
        fingerprinted: bool = False,
    ) -> None:
        self.scenario = scenario
        self.timeline = Timeline()
        self.rng = Random(f"world {scenario.seed}")
        self.faulty = True
        self.step_crashes_left = 0  # Crashes still allowed at k3s reconcile steps.
        self.on_vote_crash: Callable[[], None] = lambda: None  # Hook for a follow-up fault.
        self.steps = 0
        self.strategy = strategy
        self._trace = trace
        self._history = hashlib.blake2b(digest_size=16) if fingerprinted else None
        self.network = SimulatedNetwork(
            size=len(scenario.machines),
            timeline=self.timeline,
            rng=self.rng,
            quality=scenario.quality,
            sites=[(spec.site, spec.closed) for spec in scenario.machines]
            if scenario.site_loss or any(spec.closed for spec in scenario.machines)
            else (),
        )
        self.environment = env = _environment_of(self)
        self.machines = [
            create_machine(spec, scenario, strategy, env) for spec in scenario.machines
        ]
        self.by_node: dict[NodeId, Machine] = {m.node: m for m in self.machines}
        names = {machine.node: machine.facts.name for machine in self.machines}
        self.checkers = Checkers(scenario.bounds, names, all_is_well=scenario.slow)
        self.members = AllowListChecker()
        self._neighbours: Mapping[NodeId, AbstractSet[NodeId]] = {}
        self.relaying = Relaying(
            self.machines, self.by_node, self.network, self.timeline, self.checkers
        )
        for machine in self.machines:
            self.timeline.after(machine.spec.boots_at_s, partial(self.boot, machine))

    @property
    def fingerprint(self) -> str:
        """A hash of every effect so far, contents included."""
        assert self._history is not None
        return self._history.hexdigest()

    def log(self, machine: Machine | None, text: str) -> None:
        """Write a line to the trace, if tracing is on."""
        if self._trace is not None:
            name = machine.facts.name if machine is not None else "--"
            self._trace(f"{self.timeline.now:9.3f} {name:3} {text}")

    # Boots, crashes and links.

    def boot(self, machine: Machine) -> None:
        """Start the daemon from the state on its disk, unless it is running or lost."""
        if machine.peer is not None or machine.lost:
            return
        machine.life += 1
        machine.booted_at = self.timeline.now
        machine.wake_at = float("inf")
        # If it boots earlier than planned, its clock must not count from a future time.
        machine.powered_at = min(machine.powered_at, self.timeline.now - 3.0)
        self.log(machine, f"boots with {len(machine.disk.votes)} journal rows")
        boot = boot_of(machine, self.scenario.bounds, self.timeline.now, self.rng)
        if self.members.newest:  # The allow-list is read before the mesh listens.
            entries = (decode_entry(entry, NETWORK_ID) for entry in boot.entries)
            machine.allow_list, _, _ = read_allow_list(entries, machine.node, machine.facts.ticket)
            self.members.check_adopted(machine)
        machine.peer = self.strategy.start(boot)
        self.handle(machine, FactsObserved(machine.facts))
        self.later(machine, self.rng.uniform(0.1, 1.0), machine.k3s.daemon_started)
        self.links_changed()

    def crash(self, machine: Machine, *, power_cut: bool, down_s: float) -> None:
        """Kill the daemon, or the whole machine, and start it again later."""
        if machine.peer is None or (machine.k3s.frozen and not power_cut):
            return
        self.log(machine, "loses power" if power_cut else "its daemon dies")
        what = "machine" if power_cut else "daemon"
        self.checkers.reached[f"{what} killed, {phase_of(machine)}"] += 1
        machine.peer = None
        machine.life += 1
        machine.links.clear()
        machine.routes.clear()
        machine.backlog.clear()
        machine.asleep = machine.is_committing = False
        machine.k3s.daemon_ended()
        if power_cut:
            machine.k3s.frozen = False
            machine.disk.lose_power(self.rng)
            machine.k3s.kill(power_cut=True)
            # BOOTTIME restarts, and a few seconds pass before the daemon runs.
            machine.powered_at = self.timeline.now + down_s - self.rng.uniform(3.0, 15.0)
        self.boot_after(machine, down_s)
        self.links_changed()

    def boot_after(self, machine: Machine, delay_s: float) -> None:
        """Start the daemon later, unless it has run in between: it may then be off on purpose."""
        life = machine.life
        self.timeline.after(delay_s, lambda: self.boot(machine) if machine.life == life else None)

    def links_changed(self) -> None:
        """Let each daemon notice its new and lost links, each after a random delay."""
        for machine in self.machines:
            for other in self.machines:
                if other is not machine and self._stale(machine, other):
                    gained = other.spec.index not in machine.links
                    delay_s = self.rng.uniform(0.02, 1.5) if gained else self.rng.uniform(0.5, 10)
                    self.later(machine, delay_s, partial(self._notice, machine, other))

    def _life_seen(self, machine: Machine, other: Machine) -> int | None:
        """Return the `life` of `other` if `machine` can connect to it now, or else None."""
        may = are_linked(machine, other, self.timeline.now) and self._are_neighbours(machine, other)
        if other.peer is None or other.asleep or not may:
            return None
        return other.life if self.relaying.hops(machine, other) is not None else None

    def _are_neighbours(self, machine: Machine, other: Machine) -> bool:
        """Return whether either would choose the other as a neighbour among all machines."""
        if not self.scenario.sparse:
            return True
        if not self._neighbours:
            everybody = frozenset(self.by_node)
            self._neighbours = {one: neighbours_of(one, everybody) for one in everybody}
        return (
            other.node in self._neighbours[machine.node]
            or machine.node in self._neighbours[other.node]
        )

    def _stale(self, machine: Machine, other: Machine) -> bool:
        if machine.peer is None:
            return False
        seen = machine.links.get(other.spec.index)
        return seen != self._life_seen(machine, other) or self.relaying.has_moved(machine, other)

    def _notice(self, machine: Machine, other: Machine) -> None:
        if not self._stale(machine, other):
            return
        life, hops = self._life_seen(machine, other), self.relaying.hops(machine, other)
        self.unlink(machine, other, life)
        if life is not None and hops is not None and machine.peer is not None:
            self._link(machine, other, hops)
            if self.relaying.is_needed and other.peer is not None:
                # With relays, it matters that a link opens at both ends at once.
                self.unlink(other, machine, machine.life)
                self._link(other, machine, hops[::-1])

    def unlink(self, machine: Machine, other: Machine, life: int | None) -> None:
        """Close `machine`'s end of a link, silently if the link only moves to another path."""
        seen = machine.links.pop(other.spec.index, None)
        was_relayed = machine.routes.pop(other.spec.index, None) is not None
        if seen is not None and not (was_relayed and seen == life):
            self.handle(machine, LinkObserved(other.node, "failed", None))
            self.handle(machine, Disconnected(other.node, "no heartbeat"))

    def _link(self, machine: Machine, other: Machine, hops: tuple[int, ...]) -> None:
        self.members.check_link(machine, other)
        machine.links[other.spec.index] = other.life
        event = self.relaying.connected(machine, other, hops)
        if len(hops) > 2:  # A relayed link later closes as idle.
            spare = partial(self._close_idle_link, machine, other)
            self.timeline.after(self.rng.uniform(*IDLE_AFTER_S), spare)
        self.handle(machine, event)
        rtt_ms = self.rng.uniform(0.2, 3.0)
        if machine.spec.site != other.spec.site:
            rtt_ms += max(machine.spec.distance_ms, other.spec.distance_ms)
        self.handle(machine, LinkObserved(other.node, "alive", rtt_ms))
        self._report_clock(machine, other)

    def _close_idle_link(self, machine: Machine, other: Machine) -> None:
        self.relaying.mark_idle(machine, other)
        self.links_changed()

    def set_clock(self, machine: Machine, offset_ms: int) -> None:
        """Set a machine's wall clock. Its neighbours learn of that with the next heartbeat."""
        machine.wall_offset_ms, machine.clock_set_at = offset_ms, self.timeline.now
        for other in self.machines:
            if machine.spec.index in other.links:
                tell = partial(self._report_clock, other, machine)
                self.later(other, self.rng.uniform(0.01, 1.5), tell)

    def _report_clock(self, machine: Machine, other: Machine) -> None:
        if other.spec.index in machine.links:
            now = self.timeline.now
            epoch_ms = other.moment(now).wall_ms - round(machine.moment(now).at * 1000)
            self.handle(machine, ClockObserved(other.node, epoch_ms))

    # Events and effects.

    def later(self, machine: Machine, delay_s: float, action: Callable[[], None]) -> None:
        """Run `action` after a delay, unless the daemon has crashed or restarted by then."""
        life = machine.life

        def act() -> None:
            if machine.life == life and machine.peer is not None:
                action()

        self.timeline.after(delay_s, act)

    def handle(self, machine: Machine, event: Event) -> None:
        """Pass an event to a machine's daemon and perform the effects, or queue it if blocked."""
        peer = machine.peer
        if peer is None:
            return
        if machine.asleep or machine.is_committing:
            if len(machine.backlog) < BACKLOG_MAX:
                machine.backlog.append(event)
            return
        self._handle_batch(machine, peer, [event])

    def _handle_batch(self, machine: Machine, peer: Peer, events: Sequence[Event]) -> None:
        """Pass a batch of events to the node, with one commit for all their effects."""
        self.steps += len(events)
        now = machine.moment(self.timeline.now)
        effects = [effect for event in events for effect in peer.handle(event, now)]
        machine.deadline = peer.deadline
        assert machine.deadline > now.at, f"the node would spin after {events[-1]}"
        if len(events) > 1:
            effects = durable_first(effects)
        self._perform_all(machine, iter(self.strategy.arrange(effects)))

    def _perform_all(self, machine: Machine, effects: Iterator[Effect]) -> None:
        """Perform effects in order. On a slow disk, a commit delays later effects and events."""
        peer = machine.peer
        for effect in effects:
            if not self._survives(machine, effect) or machine.peer is not peer:
                return
            if machine.spec.commit_s > 0.0 and isinstance(effect, Persist):
                machine.is_committing = True
                delay_s = self.rng.uniform(0.1, 1.0) * machine.spec.commit_s
                self.later(machine, delay_s, partial(self._written, machine, effects))
                return
        self.plan_wake(machine)
        self._plan_polls(machine)

    def _written(self, machine: Machine, effects: Iterator[Effect]) -> None:
        machine.is_committing = False
        self._perform_all(machine, effects)
        if (
            machine.backlog
            and machine.peer is not None
            and not (machine.is_committing or machine.asleep)
        ):
            events, machine.backlog = machine.backlog, []
            self._handle_batch(machine, machine.peer, events)

    def _wake(self, machine: Machine, wake_at: float) -> None:
        if machine.wake_at != wake_at or machine.peer is None or machine.asleep:
            return  # Superseded by an earlier deadline, which has its own wake-up.
        machine.wake_at = float("inf")
        if machine.deadline <= machine.boottime(self.timeline.now):
            self.handle(machine, Wakeup())
        else:
            self.plan_wake(machine)

    def plan_wake(self, machine: Machine) -> None:
        """Schedule a wake-up for the daemon's deadline."""
        assert machine.peer is not None
        wake_at = machine.deadline / machine.rate + machine.powered_at
        if wake_at < machine.wake_at:
            machine.wake_at = wake_at
            # Slightly late, because a float sum may round to just before the deadline.
            delay_s = max(0.0, wake_at - self.timeline.now) + 1e-6
            self.later(machine, delay_s, partial(self._wake, machine, wake_at))

    def _survives(self, machine: Machine, effect: Effect) -> bool:
        """Perform `effect`, possibly with a crash before or after. Return False on a crash."""
        if machine.planned_power_cut is not None:
            effects_left, down_s = machine.planned_power_cut
            machine.planned_power_cut = (effects_left - 1, down_s) if effects_left else None
            if not effects_left:
                self.checkers.reached["rotation: the power fails between two steps"] = 1
                self.crash(machine, power_cut=True, down_s=down_s)
                return False
        if not self.faulty:
            self._perform(machine, effect)
            return True
        scenario = self.scenario
        votes = isinstance(effect, Persist) and effect.votes
        rate = max(scenario.crash_rate, scenario.vote_crash_rate if votes else 0.0)
        if self.rng.random() >= rate:
            self._perform(machine, effect)
            return True
        performed = self.rng.random() < 0.5
        if performed:
            self._perform(machine, effect)
        self.checkers.reached[f"died {'after' if performed else 'before'} an effect"] = 1
        self.log(machine, f"dies around {type(effect).__name__}")
        self.crash(
            machine, power_cut=self.rng.random() < 0.5, down_s=self.rng.choice((0.3, 3.0, 15.0))
        )
        if votes:
            self.on_vote_crash()
        return False

    def survives_step(self, machine: Machine, step: Callable[[], None]) -> bool:
        """Run a k3s reconcile step, possibly with a crash. Return False on a crash."""
        if self.step_crashes_left == 0 or self.rng.random() >= STEP_CRASH_RATE:
            step()
            return True
        self.step_crashes_left -= 1
        if self.rng.random() < 0.5:
            step()
        self.checkers.reached["died at a step about k3s"] = 1
        down_s = self.rng.choice((0.3, 3.0, 15.0))
        self.crash(machine, power_cut=self.rng.random() < 0.5, down_s=down_s)
        return False

    def check_running(self) -> None:
        """Check the k3s processes that are running now against S4."""
        if self.strategy.decides:
            services = [machine.k3s for machine in self.machines]
            self.checkers.check_running(services, self.timeline.now)

    def _perform(self, machine: Machine, effect: Effect) -> None:  # noqa: C901 - One case each.
        if self._history is not None:
            self._history.update(repr((self.timeline.now, machine.spec.index, effect)).encode())
        match effect:
            case Send():
                self._send(machine, effect)
            case Persist():
                self._persist(machine, effect)
            case SetAllowList():
                self._follow(machine, effect)
            case Seal():
                self._seal(machine, effect)
            case Apply() | ClusterAction():
                self._apply(machine, effect)
            case Note():
                self.log(machine, f"note {effect.kind}: {effect.text}")
            case Reject(peer, reason):
                if not self.by_node[peer].spec.hostile:  # Honest nodes must never be rejected.
                    raise Violation(f"{machine.facts.name} rejects {peer[-8:]}: {reason}")
            case LearnPeer(peer, _, ways):
                self._learn(machine, peer, ways)

    def _learn(self, machine: Machine, peer: NodeId, paths: Sequence[RelayPath]) -> None:
        if self.relaying.learn(machine, peer, paths):
            self.links_changed()

    def _follow(self, machine: Machine, follow: SetAllowList) -> None:
        """Adopt an allow-list and close links to excluded nodes. Both ends notice at once."""
        machine.allow_list, machine.admitted = follow.allow_list, follow.given
        self.members.check_adopted(machine)
        value = dict(follow.given).get(machine.node)
        if machine.guest_ticket and value is not None:
            machine.guest_ticket = b""
            ticket = ticket_of(machine.node, token_number_in(value))
            machine.facts = msgspec.structs.replace(machine.facts, ticket=ticket)
            say = partial(self.handle, machine, FactsObserved(machine.facts))
            self.later(machine, self.rng.uniform(0.01, 0.5), say)
        for other in self.machines:
            if other.spec.index not in machine.links:
                continue
            if not are_linked(machine, other, self.timeline.now):
                self.log(machine, f"puts {other.facts.name} out")
                self.later(machine, 0.0, partial(self.unlink, machine, other, None))
                self.later(other, 0.0, partial(self.unlink, other, machine, None))
        self.links_changed()

    def _send(self, machine: Machine, send: Send) -> None:
        if self.strategy.decides and send.channel is Channel.GENESIS and not machine.spec.hostile:
            self.checkers.check_sent(machine.node, send.frame, machine.disk)
        target = self.by_node[send.peer]
        if target.node != send.peer or target is machine:
            return  # That identity was lost with its disk.
        if not are_linked(machine, target, self.timeline.now):
            return
        event = Received(machine.node, send.channel, send.frame)

        def arrive() -> None:
            if target.node == send.peer:
                self.handle(target, event)

        if self.relaying.reopen_if_idle(machine, target):
            self.links_changed()
        hops = self.relaying.hops_of_frame(machine, target)
        if hops is not None:
            self.network.send(hops, send.frame, arrive)

    def _persist(self, machine: Machine, change: Persist) -> None:
        machine.disk.persist(change)
        if self.strategy.decides:
            self.checkers.check_persisted(machine.node, change, mark=machine.k3s.mark)

    def _apply(self, machine: Machine, effect: Apply | RepairAction) -> None:
        if isinstance(effect, ClusterAction):
            return machine.k3s.repair(effect)
        desired = effect.desired
        if self._trace is not None:
            text = (
                f"order: {desired.seat}, formed {desired.formed}, join {desired.join}, lease until "
            )
            text += (
                f"{desired.lease_until}, stop {desired.stop}, {len(desired.abandoned)} abandoned"
            )
            self.log(machine, text)
        if desired.hold is not None and not machine.k3s.running:
            self.checkers.reached["k3s waits for the clock"] += 1
        if self.strategy.decides:
            self.checkers.check_desired(machine.node, desired, machine.disk)
        return machine.k3s.apply(desired)

    def _seal(self, machine: Machine, seal: Seal) -> None:
        self.log(machine, f"seals {seal.name} to {self.by_node[seal.recipient].facts.name}")
        if self.strategy.decides:
            self.members.check_sealed(machine, seal.recipient)
            self.checkers.check_sealed(machine.node, seal, machine.disk)
        if seal.name == TOKEN:
            if (given := seal_token(seal, machine.allow_list)) is not None:
                self.later(machine, 0.1, partial(self.handle, machine, given))
            return
        desired = machine.k3s.desired
        held = desired.plan if desired is not None else None
        own = held is None or held.cluster_id != seal.cluster_id or held.initialiser == machine.node
        token = machine.facts.token_commitment if own or held is None else held.token_commitment
        event = SecretSealed(seal.recipient, seal.name, token.encode(), seal.cluster_id)
        self.later(machine, self.rng.uniform(0.01, 0.2), partial(self.handle, machine, event))

    # The daemon's periodic checks of its own machine.

    def _plan_polls(self, machine: Machine) -> None:
        peer = machine.peer
        if not isinstance(peer, Node):
            return
        if machine.facts.ca_hash in peer.genesis.state.spent:
            self._at_next_poll(machine, self._renew_secrets, every_s=SECRETS_EVERY_S)
        if self.scenario.clones and with_lookalikes(peer.directory, peer.facts) is not peer.facts:
            self._at_next_poll(machine, self._publish_clones, every_s=FACTS_EVERY_S)

    def _at_next_poll(
        self, machine: Machine, act: Callable[[Machine], None], *, every_s: float
    ) -> None:
        """Schedule `act` for the daemon's next periodic check, unless it is already scheduled."""
        life, name = machine.life, act.__name__
        if machine.planned.get(name) == life:
            return
        machine.planned[name] = life

        def poll() -> None:
            if machine.life != life or machine.peer is None:
                return
            del machine.planned[name]
            if not machine.asleep:  # Otherwise it is scheduled again after the resume.
                act(machine)

        self.timeline.after(self.rng.uniform(0.0, every_s), poll)

    def _renew_secrets(self, machine: Machine) -> None:
        """Replace the secrets that an abandoned plan has used."""
        mark = hashlib.sha256(f"after {machine.facts.ca_hash}".encode()).hexdigest()
        machine.facts = msgspec.structs.replace(
            machine.facts, ca_hash=mark, token_commitment=mark[::-1]
        )
        self.log(machine, "has new secrets")
        self.checkers.reached["secrets renewed"] += 1
        self.handle(machine, FactsObserved(machine.facts))

    def _publish_clones(self, machine: Machine) -> None:
        """Publish that this node has met the machines that share one of its hardware ids."""
        assert isinstance(machine.peer, Node)
        self.checkers.reached["machines with one hardware number met"] = 1
        facts = with_lookalikes(machine.peer.directory, machine.peer.facts)
        self.handle(machine, FactsObserved(facts))


def _environment_of(world: World) -> Environment:
    """Return the environment that all simulated k3s of a world share."""
    return Environment(
        timeline=world.timeline,
        rng=world.rng,
        connects=world.network.k3s_connects,
        read_boottime=lambda index: world.machines[index].boottime(world.timeline.now),
        to_real_s=lambda index, span_s: span_s / world.machines[index].rate,
        reports=_Reports(world),
        slow=world.scenario.k3s_slowness,
        in_steps=world.scenario.slow,
        has_watchdog=world.strategy.has_watchdog,
        rules=world.strategy.rules,
    )


class _Reports:
    """The implementation of `Reports` for one world."""

    def __init__(self, world: World) -> None:
        self._world = world

    def is_up(self, index: int) -> bool:
        machine = self._world.machines[index]
        return machine.peer is not None and not machine.asleep

    def newest_epoch(self, index: int) -> int | None:
        machine = self._world.machines[index]
        node = machine.peer
        if not isinstance(node, Node) or machine.asleep:
            return 0  # A broken meshd must not keep a formed cluster's k3s down.
        plan = node.standing.plan
        servers = {seat.node for seat in plan.seats} - {machine.node} if plan is not None else set()
        is_synced = bool(node.replica.caught_up) and servers <= set(node.replica.caught_up)
        if not is_synced and self._world.timeline.now - machine.booted_at < GATE_WAIT_S:
            return None
        return node.standing.epoch

    def survives(self, index: int, step: Callable[[], None]) -> bool:
        machine = self._world.machines[index]
        return self._world.survives_step(machine, step)

    def notify(self, index: int, event: Event) -> None:
        machine = self._world.machines[index]
        self._world.later(machine, 0.05, partial(self._world.handle, machine, event))

    def membership_written(self, index: int, step: CompareAndSwap) -> None:
        change, machine = step.state.work, self._world.machines[index]
        text = "no change is open"
        if change is not None:
            verb = "comes" if change.comes else "goes"
            if change.comes:
                self._world.checkers.seated.add(change.seat.node)
            text = f"{change.seat.node_name} {verb}{', and failed' if change.failed else ''}"
        self._world.log(machine, f"seats, revision {step.state.revision}: {text}")
        self._world.checkers.reached[f"seats: {text.partition(' ')[2]}"] += 1

    def cluster_started(self, index: int, etcd: Etcd) -> None:
        world, machine = self._world, self._world.machines[index]
        world.log(machine, f"CLUSTER-INIT took effect: kube-system {etcd.uid}")
        world.checkers.check_started(machine.node, etcd)
        if world.strategy.decides:
            world.checkers.check_start_decided(machine.node, etcd, machine.disk)

    def k3s_launched(self, index: int) -> None:
        world, machine = self._world, self._world.machines[index]
        now = world.timeline.now
        others = [
            other.moment(now).wall_ms
            for other in world.machines
            if other.spec.index in machine.links
            and other.spec.votes
            and other.clock_set_at < now - 5
            and machine.woke_at < now  # Else it has not yet read the events queued while suspended.
        ]
        if world.strategy.decides:
            world.checkers.check_clock(machine.node, machine.moment(now).wall_ms, others)

    def reset_advanced(self, index: int, reset: Reset) -> None:
        how_far = reset.outcome or reset.stage
        self._world.log(self._world.machines[index], f"reset, epoch {reset.epoch}: {how_far}")

    def k3s_running(self, service: SimulatedSupervisor) -> None:
        machine = self._world.machines[service.host.machine]
        self._world.log(machine, f"k3s with data runs, cluster {service.mark[:8]}")
        node, etcd = machine.peer, service.data
        known = node.standing.epoch if isinstance(node, Node) and not machine.asleep else 0
        went_on = service.resumed_at == self._world.timeline.now
        if etcd is not None and etcd.epoch < known and not went_on:
            raise Violation(
                f"S6: k3s starts on {machine.facts.name} with a database of epoch {etcd.epoch}, "
                f"and its node knows epoch {known}"
            )
        self._world.check_running()

    def k3s_observed(self, index: int, observed: K3sObserved) -> None:
        machine = self._world.machines[index]
        self._world.log(
            machine,
            f"k3s {observed.state}, voters {observed.voters}, {len(observed.stopped)} stopped",
        )
        if machine.peer is not None:
            self.notify(index, observed)
