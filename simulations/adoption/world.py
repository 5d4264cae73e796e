"""One seeded adoption with faults and a pause half-way, and the checks of its safety rules.

A1 to A8 are the rules of docs/adr/0038-adoption.md.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from random import Random

from msgspec import structs

from meshd.domain.events import FactsObserved, Persist
from meshd.errors import MeshdError
from meshd.k3s.reconcile.state import AdoptedNode
from meshd.k3s.reconcile.steps import RejectAdoption, Step, TakeOver
from meshd.node import Node
from meshd.node.membership import adoption, reset
from roles import K3sReading
from simulations.adoption.k3s import OldK3s
from simulations.model.checkers import Violation
from simulations.model.machine import NETWORK_ID, Machine, Strategy
from simulations.model.runs import MESHD, patched
from simulations.model.scenario import calm
from simulations.model.supervisor import Etcd
from simulations.model.world import World

REPAIR_AFTER_S = 10.0
FINISH_S = 900.0
_PAUSES_S = {0.0: 100, 20.0: 70, 60.0: 29, 1500.0: 1}
"""The time for which the operator stops, with its weight. The longest exceeds every timeout."""


class AdoptionWorld(World):
    """Old servers, perhaps an old worker, and perhaps a new machine that has the file."""

    def __init__(self, seed: int, strategy: Strategy, trace: Callable[[str], None] | None) -> None:
        rng = Random(f"adoption {seed}")
        self.servers = rng.choices((1, 2, 3, 4, 5), (25, 20, 48, 4, 3))[0]
        old, new = self.servers + (rng.random() < 0.3), rng.random() < 0.3
        scenario = calm(adoption.BOUNDS, old + new, seed=seed, vip=False, k3s_slowness=0.5)
        specs = (
            replace(o, may_vote=True, repair_after_s=REPAIR_AFTER_S) for o in scenario.machines
        )
        scenario = replace(scenario, machines=tuple(specs), crash_rate=rng.choice((0, 0, 0.003)))
        super().__init__(scenario, replace(strategy, decides=False), trace=trace)
        self.step_crashes_left = rng.randrange(4)
        self.old = [self._install_k3s(one) for one in self.machines[:old]]
        self.etcd, root = self._decide()
        for machine in self.machines:
            machine.root, machine.lost = root, True  # No daemon runs yet.
        for k3s in self.old[: self.servers]:
            k3s.disk.data = self.etcd
            k3s.ready_never = rng.random() < 0.05  # It does not work under meshd, until mended.
        if self.servers == 1 and rng.random() < 0.8:
            self.old[0].disk.sqlite, self.old[0].disk.data = self.etcd, None
        is_mistaken = old > self.servers and rng.random() < 0.2
        self.stranger = self.old[-1] if is_mistaken else None  # A worker of another cluster.

    def _install_k3s(self, machine: Machine) -> OldK3s:
        name = f"pi-{machine.spec.index + 1}"
        machine.facts = structs.replace(machine.facts, name=name, node_name=name)
        host = replace(machine.k3s.host, node_name=name)
        machine.k3s = k3s = OldK3s(host, self.environment, partial(self._after_step, machine))
        k3s.start_old_service()
        return k3s

    def _decide(self) -> tuple[Etcd, bytes]:
        first, names = self.machines[0], (one.host.node_name for one in self.old[: self.servers])
        running = K3sReading(voters=tuple(names), kube_system_uid="old")
        state, votes = adoption.decide_adoption(
            first.signer, first.facts.candidate(first.node), running,
            network_id=NETWORK_ID, vip=None, rng=self.rng,
        )  # fmt: skip
        first.disk.persist(Persist(votes=votes))
        assert state.plan is not None
        return Etcd(uid="old", plan=state.plan, voters=[*range(self.servers)]), state.root

    def run(self) -> None:
        """Adopt some machines, stop, and adopt the rest once the faults have ended."""
        first, *others = self.machines
        self.rng.shuffle(others)
        half = self.rng.randint(0, len(others))
        for machine in (first, *others[:half]):
            self.timeline.after(self.rng.uniform(0.1, 10), partial(self._start, machine))
        until_s = 15 + self.rng.choices([*_PAUSES_S], [*_PAUSES_S.values()])[0]
        for _ in range(self.rng.randrange(5)):
            self.timeline.after(self.rng.uniform(0, until_s), self._inject_fault)
        self._run_until(lambda: self.timeline.now >= until_s)
        self.faulty = False
        for k3s in self.old:
            k3s.ready_never = False
        for machine in others[half:]:
            self._start(machine)
        self._run_until(lambda: self._is_finished() or self.timeline.now > until_s + FINISH_S)
        if not self._is_finished():
            raise Violation("the adoption does not finish")

    def _is_finished(self) -> bool:
        adopted = all(k3s.has_worked for k3s in self.old if k3s is not self.stranger)
        return adopted and all(one.k3s.ready for one in self.machines)

    def _start(self, machine: Machine) -> None:
        """Do what `meshd adopt` does, or `meshd up` on the new machine."""
        k3s, machine.lost = machine.k3s, False
        if isinstance(k3s, OldK3s):
            k3s.standby = AdoptedNode(
                node_name=k3s.host.node_name,
                node_ip=k3s.host.node_ip,
                is_server=k3s.host.machine < self.servers,
                ca_hash="another" if k3s is self.stranger else self.etcd.plan.ca_hash,
            )
            machine.facts = structs.replace(machine.facts, standby=True)
        self.boot(machine)

    def boot(self, machine: Machine) -> None:
        if isinstance(machine.k3s, OldK3s):
            machine.k3s.start_old_service()
        super().boot(machine)

    def _inject_fault(self) -> None:
        machine, other = self.rng.choice(self.machines), self.rng.choice(self.machines)
        down_s, kind = self.rng.choice((1.0, 5.0, 50.0)), self.rng.randrange(5)
        if kind == 0:
            self.network.cut_pair(machine.spec.index, other.spec.index, self.timeline.now + down_s)
            self.links_changed()
            self.timeline.after(down_s + 0.1, self.links_changed)
        elif machine.peer is None or kind == 1:
            machine.k3s.kill(power_cut=machine.peer is None)
            self.timeline.after(down_s, partial(self.boot, machine))
        elif kind == 2:
            self._try_resets(machine)
        else:
            self.crash(machine, power_cut=kind == 3, down_s=down_s)

    def _try_resets(self, machine: Machine) -> None:
        """Give a machine another address for a moment, and let an operator ask for a rollback."""
        if not self._unadopted() or not isinstance(node := machine.peer, Node):
            return
        self.handle(machine, FactsObserved(structs.replace(machine.facts, node_ip="10.0.9.9")))
        moves = reset.sole_server_move(node.directory, node.standing)
        self.handle(machine, FactsObserved(machine.facts))
        if moves:
            raise Violation("A5: a new address resets a half-adopted etcd")
        with suppress(MeshdError):
            reset.propose_reset(
                node.directory, node.standing, api_answers=True, confirm_dead=(),
                restores=True, rolls_back=True,
            )  # fmt: skip
            raise Violation("A5: a half-adopted etcd may be rolled back")

    def _unadopted(self) -> bool:
        """Return whether a server besides the first is still run by its own service."""
        return any(not (k3s.is_marked or k3s.has_worked) for k3s in self.old[1 : self.servers])

    def _after_step(self, machine: Machine, step: Step) -> None:
        self.log(machine, type(step).__name__)
        if isinstance(step, RejectAdoption):  # The command stops meshd.
            machine.lost = True
            self.later(machine, 0.5, partial(self.crash, machine, power_cut=False, down_s=1.0))
        elif not isinstance(step, TakeOver):
            machine.facts = structs.replace(machine.facts, standby=False)
            self.later(machine, 0.3, partial(self.handle, machine, FactsObserved(machine.facts)))
        elif machine.k3s is self.stranger:
            raise Violation("A7: a machine of another cluster gets this one's tokens")
        elif step.is_server:
            if machine.k3s.desired and machine.k3s.desired.seat == "worker":
                raise Violation("A4: a server is marked before it has its seat")
            if sum(k.is_marked and not k.has_worked for k in self.old[: self.servers]) > 1:
                raise Violation("A8: a second server restarts before the last one has worked")

    def _run_until(self, is_done: Callable[[], bool]) -> None:
        while not is_done():
            self.timeline.run_until(self.timeline.now + 1.0)
            if self._unadopted() and (self.etcd.removed or len(self.etcd.voters) != self.servers):
                raise Violation("A5: etcd's membership changed during the adoption")
            for machine in self.machines:
                data, desired = machine.k3s.data, machine.k3s.desired
                if data is not None and data is not self.etcd:
                    raise Violation("A1: there is a second cluster, or a reset")
                if (
                    desired
                    and desired.cluster_id == self.etcd.plan.cluster_id
                    and not desired.formed
                ):
                    raise Violation("A2: the plan could be abandoned")


def run_seed(
    seed: int, strategy: Strategy = MESHD, trace: Callable[[str], None] | None = None
) -> str | None:
    """Run one seed, and return the rule that it broke, or None."""
    with patched(strategy.broken):
        try:
            AdoptionWorld(seed, strategy, trace).run()
        except Violation as broken:
            return str(broken)
    return None
