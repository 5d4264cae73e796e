"""A simulated k3s that its own service runs until meshd's marker is on the disk."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from meshd.domain.events import DesiredState, K3sObserved
from meshd.domain.reset import Reset
from meshd.k3s.reconcile.state import AdoptedNode, DiskState, ObservedState
from meshd.k3s.reconcile.steps import RejectAdoption, RetireService, Step, TakeOver
from roles import ClusterPlan
from simulations.model.checkers import Violation
from simulations.model.k3s import K3s, SimulatedReconciler
from simulations.model.supervisor import Environment, Etcd, Host, K3sDisk


class OldDisk(K3sDisk):
    """A disk with k3s' files from before meshd. `sqlite` is that database, as etcd."""

    sqlite: Etcd | None = None

    @property
    def seen(self) -> DiskState:
        seen = replace(super().seen, has_sqlite=self.sqlite is not None)
        return seen if self.aside else replace(seen, has_agent_files=True)


class AdoptingReconciler(SimulatedReconciler):
    """The reconciler, with the steps of a takeover."""

    _k3s: OldK3s

    async def observe(self) -> ObservedState:
        return replace(await super().observe(), standby=self._k3s.standby)

    def _execute(self, step: Step) -> None:
        if isinstance(step, TakeOver | RetireService | RejectAdoption):
            self._k3s.execute(step)
        else:
            super()._execute(step)


class OldK3s(K3s):
    """k3s on a machine of the old cluster. `on_step` is called after each step of its takeover."""

    disk: OldDisk

    def __init__(self, host: Host, env: Environment, on_step: Callable[[Step], None]) -> None:
        super().__init__(host, env)
        env.services[host.machine] = env.services.pop()
        self.disk, self._daemon, self._on_step = OldDisk(), AdoptingReconciler(self, env), on_step
        self.standby: AdoptedNode | None = None
        self.is_old = False  # The running process is that of the old service.
        self.has_worked = False  # It has been ready under meshd.

    @property
    def is_marked(self) -> bool:
        """True if the disk has meshd's marker."""
        return bool(self.disk.server_mark or self.disk.agent_mark)

    def start_old_service(self) -> None:
        """Start k3s as its own service does at a boot, unless meshd has marked it."""
        if not (self.running or self.is_marked or self.has_worked):
            self.running = self.is_old = True
            self._later(self._span(1, 5))

    def execute(self, step: TakeOver | RetireService | RejectAdoption) -> None:
        """Execute a step of the takeover."""
        if isinstance(step, TakeOver):
            setattr(self.disk, "server_mark" if step.is_server else "agent_mark", step.mark)
        else:
            self.standby = None
            if isinstance(step, RetireService) and self.is_old:
                self._mark_exited()
        self._on_step(step)

    def run(self, desired: DesiredState, *, reset: Reset | None = None) -> None:
        if self.is_old:
            raise Violation(f"A3: both services run k3s on {self.host.node_name}")
        super().run(desired, reset=reset)

    def launch(self) -> None:
        if self.disk.sqlite and self.data:
            raise Violation("A6: k3s starts with half of the database")
        super().launch()

    def report(self) -> None:
        if self.is_old:
            self._env.reports.k3s_observed(self.host.machine, K3sObserved(state="waiting"))
        else:
            super().report()

    def _mark_exited(self) -> None:
        self.is_old = False
        super()._mark_exited()

    def _later(self, delay_s: float) -> None:
        if not self.is_old:
            return super()._later(delay_s)
        launches = self._launches

        def step() -> None:
            if launches == self._launches:
                self.ready = self.data is None or self._is_voter()
                self._later(2.0)

        return self._env.timeline.after(delay_s, step)

    def _step(self) -> None:
        if self.disk.sqlite and self.data:  # It is copying, and renames the old file at the end.
            self.disk.sqlite = None if self._env.rng.random() < 0.3 else self.disk.sqlite
            return
        super()._step()
        self.ready = self.ready and not self.disk.sqlite
        if self.data and self.disk.server_mark and not self.disk.server_mark.begun:
            self.reconcile()
        self.has_worked |= self.ready

    def kill(self, *, power_cut: bool) -> None:
        super().kill(power_cut=power_cut)
        if not power_cut:
            self._env.timeline.after(self._span(1, 6), self.reconcile)

    def _initialise(self, plan: ClusterPlan) -> None:
        if self.disk.sqlite is None:
            super()._initialise(plan)
        else:
            self.disk.data = self.disk.sqlite
