"""A model of k3s with embedded etcd that covers cluster bootstrap, joining and reset.

A cluster-init creates a cluster with a new uid once its first write-ahead log is on disk. A data
directory survives every crash and never belongs to another cluster.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import msgspec

from meshd.domain.events import DesiredState, K3sObserved, MembershipReset
from meshd.domain.records import K3sState
from meshd.domain.reset import Reset
from meshd.k3s.reconcile.reset import ATTEMPT_S, LISTEN_S, SUCCESS
from meshd.k3s.reconcile.rules import converge, ended, is_stale, is_superseded
from meshd.k3s.reconcile.state import Exit, Mark, ObservedState, PreflightFacts
from meshd.k3s.reconcile.steps import (
    Configure,
    ConfigureReset,
    EndContainers,
    Extend,
    NoteDatabase,
    NoteReset,
    RejectAdoption,
    RetireService,
    Run,
    RunReset,
    SetAside,
    SetDatabaseAside,
    Step,
    Stop,
    TakeOver,
    TellReset,
)
from roles import ClusterPlan, Wait
from roles.membership.repair_state import (
    LEASE_S,
    ClusterObservation,
    CompareAndSwap,
    HandOver,
    Member,
    Remove,
    RepairAction,
    Restart,
    Unlabel,
)
from simulations.model.supervisor import Environment, Etcd, Host, SimulatedSupervisor


class SimulatedController:
    """The simulated membership controller. It refuses actions based on a stale observation."""

    def __init__(self, host: Host, env: Environment) -> None:
        self._host = host
        self._env = env
        self._seen_at = float("-inf")
        self._version = 0  # Version of the membership state at the last observation.

    def observe(self, etcd: Etcd, desired: DesiredState, newest: DesiredState | None) -> None:
        """Acquire or renew the Lease, if possible, and report the cluster's state to the node.

        A server that the newest desired state excludes counts as dead, even if it responds.
        """
        env, me, now = self._env, self._host.machine, self._env.timeline.now
        seated = newest.allowed_nodes.seated if newest is not None and newest.allowed_nodes else ()
        excluded = [one.host for one in env.services if one.host.node in seated]
        may_take = etcd.lease_holder in (me, *(host.machine for host in excluded))
        plan = desired.plan
        if plan is None or not env.reports.is_up(me) or not (may_take or now >= etcd.lease_until):
            return
        out = {host.node_name for host in excluded}
        unbroken = etcd.lease_holder == me and now - self._seen_at <= LEASE_S
        etcd.lease_holder, etcd.lease_until = me, now + LEASE_S
        self._seen_at, self._version = now, etcd.version
        here = {one.host.node_name: one for one in env.services}
        answering = {
            name
            for name, one in here.items()
            if one.ready and one.data is etcd and env.connects(me, one.host.machine)
        }
        names = {seat.node_name for seat in plan.seats}
        env.reports.notify(
            me,
            ClusterObservation(
                version=str(etcd.version) if etcd.version else "",
                state=etcd.membership,
                records=etcd.records,
                members=tuple(self._members(etcd)),
                nodes=frozenset(here) | names,
                ready=frozenset(name for name, one in here.items() if one.ready) - out,
                labelled=frozenset(),
                answering=frozenset(answering - out),
                unreachable=frozenset(
                    name
                    for name in names
                    if name in out or name not in here or not self._reaches(here[name])
                ),
                unbroken=unbroken,
            ),
        )

    def _reaches(self, other: SimulatedSupervisor) -> bool:
        serves = other.running and not other.frozen and other.data is not None
        return serves and self._env.connects(self._host.machine, other.host.machine)

    def _members(self, etcd: Etcd) -> list[Member]:
        learner = [etcd.learner] if etcd.learner is not None else []
        return [
            Member(
                id=machine,
                name=self._env.services[machine].host.node_name,
                address=self._env.services[machine].host.node_ip,
                is_voter=machine in etcd.voters,
            )
            for machine in (*etcd.voters, *learner)
        ]

    def execute(self, etcd: Etcd, step: RepairAction) -> None:
        """Execute a repair action as Kubernetes and k3s would."""
        match step:
            case CompareAndSwap():
                if step.version == (str(etcd.version) if etcd.version else ""):
                    etcd.membership, etcd.records = step.state, step.records
                    etcd.version += 1
                    self._env.reports.membership_written(self._host.machine, step)
            case Remove(member):
                is_new = self._env.timeline.now - self._seen_at <= LEASE_S
                if is_new and etcd.version == self._version:
                    self._remove(etcd, member.id)
            case HandOver():
                etcd.lease_until = 0.0
            case Unlabel() | Restart():
                pass  # The model has no Node labels, and k3s never needs a restart.

    def _remove(self, etcd: Etcd, member: int) -> None:
        """Remove a member, unless etcd would lose quorum (etcd server.go, mayRemoveMember)."""
        left = [one for one in etcd.voters if one != member]
        alive = sum(self._env.services[one].is_alive_in(etcd) for one in left)
        if 2 * alive > len(left):
            etcd.removed.add(member)
            etcd.voters = left
            etcd.learner = None if etcd.learner == member else etcd.learner


POLL_INTERVAL_S = 2.0
"""The daemon's poll interval while the reconciler is waiting for something."""


class _DiedError(Exception):
    """The machine crashed at a reconcile step, which ends its loop."""


class SimulatedReconciler:
    """Reconciles the simulated k3s of one machine to the newest desired state.

    `waits_for` is the wait reason from the last pass. For `ended` and `superseded`, see
    `K3sObserved`.
    """

    def __init__(self, k3s: SimulatedSupervisor, env: Environment) -> None:
        self._k3s = k3s
        self._env = env
        self.desired: DesiredState | None = None
        self.clear_state()

    def clear_state(self) -> None:
        """Clear the daemon's in-memory state, as after a crash."""
        self.desired = None
        self.waits_for: Wait | None = None
        self.ended: tuple[str, ...] = ()
        self.superseded = False
        self._configured: DesiredState | None = None
        self._attempt_ends_at: float | None = None
        self._emptied: frozenset[str] = frozenset()
        self._aside: frozenset[str] = frozenset()
        self._answered_at: float | None = None
        self._listen_until = float("-inf")
        self._polls = 0

    def apply(self, desired: DesiredState) -> None:
        """Set the desired state and reconcile k3s to it."""
        if self._answered_at is None:  # First call since the daemon started.
            self._answered_at = self._env.read_boottime(self._k3s.host.machine)
            if self._k3s.disk.reset is not None:
                self._listen_until = self._answered_at + LISTEN_S
        self.desired = desired
        self.settle()

    def settle(self) -> None:
        """Run the daemon's real reconcile loop synchronously; it never blocks in the model."""
        desired = self.desired
        if desired is not None and self._env.reports.is_up(self._k3s.host.machine):
            try:
                converge(desired, self, self._env.rules).send(None)
            except _DiedError:
                return
            except StopIteration as end:
                observed, self.waits_for = end.value
                self.ended = ended(desired, observed)
                self.superseded = is_superseded(desired, observed, self.read_boottime())
        self._schedule_poll()

    def read_boottime(self) -> float:
        """Return this machine's simulated CLOCK_BOOTTIME in seconds."""
        return self._env.read_boottime(self._k3s.host.machine)

    def observe_process(self, before: ObservedState) -> ObservedState:
        """Return `before` with the current state of the k3s process."""
        return replace(before, process=self._k3s.process_state())

    async def execute(self, step: Step) -> None:
        """Execute a step. Raise `_DiedError` if the machine crashes just before or after it."""
        if not self._env.reports.survives(self._k3s.host.machine, partial(self._execute, step)):
            raise _DiedError

    def _schedule_poll(self) -> None:
        """Schedule another pass if something other than a new desired state may require one."""
        self._polls += 1
        polls, disk = self._polls, self._k3s.disk
        mark = disk.server_mark
        unnoted = disk.data is not None and mark is not None and not mark.begun
        if not (disk.reset or unnoted or (self.waits_for and self._k3s.running)):
            return

        def poll() -> None:
            if polls == self._polls:
                self.settle()

        self._env.timeline.after(POLL_INTERVAL_S, poll)

    async def observe(self) -> ObservedState:
        """Return the observed state of the simulated disk and k3s process."""
        k3s, desired, now = self._k3s, self.desired, self.read_boottime()
        assert desired is not None
        assert self._answered_at is not None
        disk, held = k3s.disk, k3s.process_state()
        mark, retire = disk.server_mark, desired.retire
        if k3s.ready and mark is not None and retire is not None and is_stale(mark, retire):
            self._answered_at = now
        ground = None
        if desired.plan is not None and self._configured != desired.without_lease:
            ground = PreflightFacts(
                me=k3s.host.node,
                node_name=k3s.host.node_name,
                node_ip=k3s.host.node_ip,
                addresses=frozenset((k3s.host.node_ip,)),
                first_start=disk.started.get(desired.plan.cluster_id, "never"),
            )
        permit = disk.permit.cluster_id if disk.permit is not None else None
        return ObservedState(
            disk=disk.seen,
            process=held,
            permitted=permit or "",
            answered_at=self._answered_at,
            is_ready=k3s.ready,
            epoch=k3s.served_epoch,
            emptied=self._emptied,
            aside=self._aside,
            reset=disk.reset,
            listen_until=self._listen_until,
            attempt_ends_at=self._attempt_ends_at,
            preflight=ground,
        )

    def _execute(self, step: Step) -> None:
        k3s, desired = self._k3s, self.desired
        assert desired is not None
        match step:
            case Extend():
                k3s.extend(step.cluster, step.until)
            case Stop():
                self._configured = None
                k3s.disk.revoke(step.cluster)
                k3s.stop(step.cluster)
            case Configure():
                self._configure(step)
            case Run():
                k3s.run(desired)
            case EndContainers():
                self._emptied |= {step.cluster}
            case SetAside() | SetDatabaseAside() | NoteDatabase():
                self._move(step)
            case ConfigureReset() | RunReset() | TellReset() | NoteReset():
                self._reset(step, desired)
            case TakeOver() | RetireService() | RejectAdoption():
                raise NotImplementedError  # See `simulations.adoption`.

    def _configure(self, step: Configure) -> None:
        desired, disk, plan = step.desired, self._k3s.disk, step.desired.plan
        assert plan is not None
        fresh = Mark(
            cluster_id=plan.cluster_id,
            generation=plan.generation,
            node_name=self._k3s.host.node_name,
            node_ip=step.node_ip,
        )
        disk.agent_mark = step.agent_mark or disk.agent_mark or fresh
        if desired.seat != "worker":
            mark = disk.server_mark or msgspec.structs.replace(fresh, epoch=desired.epoch)
            disk.server_mark = msgspec.structs.replace(mark, revision=desired.revision)
        if desired.seat == "initialiser":
            disk.started.setdefault(plan.cluster_id, "prepared")
        disk.permit, self._configured = desired, desired

    def _move(self, step: SetAside | SetDatabaseAside | NoteDatabase) -> None:
        disk = self._k3s.disk
        match step:
            case NoteDatabase():
                self._configured = None
                disk.started[step.mark.cluster_id] = "begun"
                disk.server_mark = msgspec.structs.replace(step.mark, begun=True)
            case SetDatabaseAside():
                disk.set_database_aside(step.directory)
                disk.server_mark = step.mark
            case SetAside():
                disk.set_aside(step.cluster, step.directory)
                if step.directory == step.cluster:
                    self._aside |= {step.cluster}

    def _reset(
        self, step: ConfigureReset | RunReset | TellReset | NoteReset, desired: DesiredState
    ) -> None:
        k3s, machine = self._k3s, self._k3s.host.machine
        match step:
            case ConfigureReset():
                k3s.disk.permit = step.desired
                self._attempt_ends_at = self._env.read_boottime(machine) + ATTEMPT_S
            case RunReset():
                k3s.run(desired, reset=step.reset)
            case TellReset():
                self._env.reports.notify(machine, MembershipReset(step.reset))
            case NoteReset():
                k3s.disk.note_reset(step.reset, step.first)
                self._attempt_ends_at = None
                self._env.reports.reset_advanced(machine, step.reset)


VERSION = "v1.34.1+model"

LEARNER_EVICTED_S = 300.0
"""Seconds for which a dead learner blocks all other joins (k3s pkg/etcd, learner progress)."""

STEP_S = 2.0
RESET_FAILURE_RATE = 0.2  # Fraction of etcd membership resets that fail.


class K3s(SimulatedSupervisor):
    """The simulated k3s process of one machine, with its supervisor and reconciler."""

    def __init__(self, host: Host, env: Environment) -> None:
        super().__init__(host, env)
        self.broken = False  # k3s exits soon after each start.
        self.broke = False  # It has exited at least once because of `broken`.
        self._tombstone = False  # It has noticed that its etcd member was removed.
        self.ready_never = False  # It starts its database, but never becomes ready.
        self._ready_at = 0.0
        self._was_ready = False  # The current process was ready at some point.
        self._reported: K3sObserved | None = None
        self._daemon = SimulatedReconciler(self, env)
        self._controller = SimulatedController(host, env)
        env.services.append(self)

    @property
    def desired(self) -> DesiredState | None:
        """The desired state that the daemon is reconciling k3s to."""
        return self._daemon.desired

    @property
    def is_writable(self) -> bool:
        """True if the API server is ready and etcd has quorum."""
        return self.ready and self.data is not None and self._writable(self.data)

    def apply(self, desired: DesiredState) -> None:
        """Reconcile k3s to the desired state, and report its status."""
        self._daemon.apply(desired)
        self.report()

    def repair(self, step: RepairAction) -> None:
        """Execute a repair action, unless the state that it is based on has changed."""
        if self.is_writable and self.data is not None:
            self._controller.execute(self.data, step)

    def begin_reset(self, reset: Reset) -> None:
        """Start an etcd membership reset on this server, as an operator would."""
        self.disk.reset = reset
        self._daemon.settle()

    def daemon_ended(self) -> None:
        """Clear the reconciler's state after the daemon died. k3s keeps running."""
        self._daemon.clear_state()

    def daemon_started(self) -> None:
        """Report the status again, because a restarted daemon has lost earlier reports."""
        self._reported = None
        self.report()

    def reconcile(self) -> None:
        """Reconcile and report again, after the daemon was suspended or had to wait."""
        self._daemon.settle()
        self.report()

    # The k3s process.

    def launch(self) -> None:
        instruction = self.disk.instruction
        assert instruction is not None
        self._launches += 1
        self.running, self.ready, self._was_ready = True, False, False
        if self._tombstone and instruction.desired.join:  # Like k3s, drop the database and rejoin.
            self._tombstone, self.disk.data = False, None
        if instruction.reset is not None:
            self._reset(instruction.reset)
            return
        self._ready_at = self._env.timeline.now + self._span(3, 15)
        if self.data is not None:
            self._env.reports.k3s_running(self)
        self._later(self._span(0.5, 3))
        if self.broken:
            self._break(self._span(1, 5))

    def _break(self, after_s: float) -> None:
        launches = self._launches

        def end() -> None:
            if launches == self._launches and self.running and not self.frozen:
                self.broke = True
                self.kill(power_cut=False)
                self.report()

        self._env.timeline.after(after_s, end)

    def _reset(self, reset: Reset) -> None:
        """Simulate `--cluster-reset`, which makes this server the only member or fails."""
        launches, fails = self._launches, self._env.rng.random() < RESET_FAILURE_RATE

        def end() -> None:
            if launches != self._launches or not self.running:
                return
            if self.frozen:
                self._env.timeline.after(0.5, end)
                return
            old = self.data
            if old is not None and not fails:
                voters = [self.host.machine]
                self.disk.data = replace(old, voters=voters, learner=None, epoch=reset.epoch)
            self._last_exit = Exit(code=0, signal=None, lines=("" if fails else SUCCESS,))
            self._mark_exited()
            self._exits = 1
            self.reconcile()

        self._env.timeline.after(self._span(2, 10), end)

    def _later(self, delay_s: float) -> None:
        launches = self._launches

        def step() -> None:
            if launches == self._launches and self.running:
                if not self.frozen:
                    self._step()
                    self.report()
                self._later(STEP_S)

        self._env.timeline.after(delay_s, step)

    def _step(self) -> None:
        instruction = self.disk.instruction
        assert instruction is not None
        desired = instruction.desired
        if desired.seat == "worker":
            self.ready = any(
                self._env.serving(self.host.machine, address) for address in desired.join
            )
            return
        if self.data is None and desired.plan is not None and desired.plan.cluster_id == self.mark:
            if desired.seat == "initialiser" and not (desired.formed and desired.join):
                self._initialise(desired.plan)
            else:
                self._join(desired)
        if self.data is None:
            return
        etcd, machine, now = self.data, self.host.machine, self._env.timeline.now
        if machine in etcd.removed:
            self.ready, self._tombstone = False, True  # k3s stays up but serves nothing (seen).
            return
        if machine not in etcd.voters and etcd.learner != machine:
            self._become_learner(etcd, machine)
        caught_up_at = etcd.learner_since + 5.0 * self._env.slow
        if etcd.learner == machine and now >= caught_up_at and self._writable(etcd):
            etcd.voters.append(machine)
            etcd.learner = None
        writable = self._writable(etcd)
        may = not self.ready_never and now >= self._ready_at
        self.ready = machine in etcd.voters and writable and may
        if self.ready and desired.formed:
            self._controller.observe(etcd, desired, self.desired)

    def _initialise(self, plan: ClusterPlan) -> None:
        uid = f"{self._env.rng.getrandbits(64):016x}"
        self.disk.data = Etcd(uid=uid, plan=plan, voters=[self.host.machine])
        self._env.reports.cluster_started(self.host.machine, self.disk.data)
        self._env.reports.k3s_running(self)

    def _join(self, desired: DesiredState) -> None:
        assert desired.plan is not None
        for address in desired.join:
            server = self._env.serving(self.host.machine, address)
            if server is None or server.data is None:
                continue
            etcd = server.data
            token = ("server-token", etcd.plan.token_commitment.encode())
            if (
                desired.seat != "initialiser" and token not in desired.sealed
            ):  # It created the token.
                continue  # Another cluster's token: 401.
            if self._writable(etcd, server.host.machine):
                self._become_learner(etcd, self.host.machine)
                if etcd.learner == self.host.machine:
                    etcd.removed.discard(self.host.machine)
                    self.disk.data = etcd
                    self._env.reports.k3s_running(self)
            return

    def _become_learner(self, etcd: Etcd, machine: int) -> None:
        now = self._env.timeline.now
        if etcd.learner is not None and now - etcd.learner_since < LEARNER_EVICTED_S:
            return
        etcd.learner, etcd.learner_since = machine, now

    def _is_voter(self) -> bool:
        """Return whether this server is a voter in an etcd that has quorum."""
        etcd = self.data if self.running else None
        return etcd is not None and self.host.machine in etcd.voters and self._writable(etcd)

    def _writable(self, etcd: Etcd, seen_from: int | None = None) -> bool:
        """Return whether a majority of voters is up and reachable from here or `seen_from`."""
        asker = self.host.machine if seen_from is None else seen_from
        live = [
            voter
            for voter in etcd.voters
            if self._env.services[voter].is_alive_in(etcd) and self._env.connects(asker, voter)
        ]
        return 2 * len(live) > len(etcd.voters)

    # Status reports.

    def _state(self) -> K3sState:
        desired = self.desired
        if desired is None or desired.seat == "none":
            return "absent"
        if not self.running:
            wait = self._daemon.waits_for
            return "failed" if wait is None or wait.fails else "waiting"
        return "ready" if self.ready else "starting"

    def report(self) -> None:
        """Report the status of k3s to the node, if it has changed."""
        if self.frozen:
            return
        services, etcd, daemon = self._env.services, self.data, self._daemon
        names: tuple[str, ...] = ()
        members: tuple[str, ...] = ()
        serving = self.ready and etcd is not None
        self._was_ready |= self.ready
        etcd_answers = serving or (self._env.in_steps and self._is_voter())
        if etcd_answers and etcd is not None:
            names = tuple(sorted(services[voter].host.node_name for voter in etcd.voters))
            learner = [etcd.learner] if etcd.learner is not None else []
            members = tuple(sorted((*names, *(services[m].host.node_name for m in learner))))
            if serving and not daemon.superseded:
                self.served_epoch = max(self.served_epoch, etcd.epoch)
        state = self._state()
        observed = K3sObserved(
            state=state,
            waiting_for=None if self.ready else "k3s to become ready",
            lacks="to become ready" if state == "starting" else "",
            version=VERSION,
            endpoint=f"https://{self.host.node_ip}:6443" if serving else None,
            voters=names,
            kube_system_uid=etcd.uid if serving and etcd is not None else None,
            nodes_ready=sum(service.ready for service in services) if serving else None,
            cluster_id=self.disk.instruction.cluster if self.disk.instruction is not None else "",
            members=members,
            exits=self._exits,
            stopped=daemon.ended,
            epoch=self.served_epoch,
            resetting=self.disk.reset.epoch if self.disk.reset is not None else 0,
            superseded=daemon.superseded,
            was_ready=self._was_ready and not self.ready,
        )
        if observed != self._reported:
            self._reported = observed
            self._env.reports.k3s_observed(self.host.machine, observed)
