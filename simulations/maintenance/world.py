"""One seeded run: an upgrade and reboots, under power cuts, dying leaders and stale orders."""

from __future__ import annotations

import random

from msgspec.structs import replace

from ledger import Instant, NodeId
from meshd.domain.k3s_versions import is_newer, is_supported_skew
from meshd.domain.maintenance import Order
from meshd.k3s.maintenance import power, rules
from meshd.k3s.maintenance.spec import Spec
from meshd.k3s.maintenance.view import View
from meshd.k3s.maintenance.window import parse_window
from roles import Seat
from roles.membership.maintenance import Maintenance, TurnRequest
from roles.membership.repair import next_step
from roles.membership.repair_state import HandOver, Member, MembershipState, RepairView, Restart
from simulations.maintenance.machine import FIRST, Host

STEPS = ("v1.34.2+k3s1", "v1.35.1+k3s1")
TICK_S, FAULTS_S, END_S = 15.0, 3000.0, 30_000.0
WINDOW_OPENS_S = 600


class InvariantError(Exception):
    """A safety rule was broken, or the work did not end."""


class World:
    """A cluster whose faults are most likely right after each change of the stored state."""

    def __init__(self, seed: int) -> None:
        self.rng = rng = random.Random(seed)
        count = rng.choice((1, 3, 3, 3, 5))
        numbers = range(count + rng.randrange(3))
        self.hosts = [Host(node=NodeId(f"n{n}"), is_server=n < count) for n in numbers]
        self.servers, self.broken = self.hosts[:count], STEPS[0] if rng.random() < 0.15 else ""
        self.spec = Spec(
            k3s=STEPS[: rng.randrange(3)],
            drain=rng.random() < 0.3,
            window=parse_window("00:10-24:00") if rng.random() < 0.3 else None,
        )
        self.state, self.orders = Maintenance(), [Order()]
        self.now = self.leads_since = self.degraded_until = 0.0
        self.leader, self.reboot_at = self.servers[0], TICK_S * rng.randrange(1, 100)
        self.fault_rate = rng.choice((0.0, 0.1, 0.3))

    def run(self) -> None:
        """Run until all work has ended. Raises InvariantError."""
        while self.now <= self.reboot_at or not self._is_done():
            self.now += TICK_S
            self._require(self.now < END_S, f"the work does not end: {self.orders[-1].progress}")
            for host in self.hosts:
                host.run_k3s(self.now, self.broken)
            if self.now == self.reboot_at:
                queue = (TurnRequest(node=h.node, action="reboot", boot=h.boot) for h in self.hosts)
                self.state = replace(self.state, queue=tuple(queue))
            before = self.state
            self._lead()
            for host in self.rng.sample(self.hosts, len(self.hosts)):
                if self.now >= host.on_at:
                    self._follow_orders(host)
            rate = self.fault_rate if self.state != before else self.fault_rate / 10
            if self.now < FAULTS_S and self.rng.random() < rate:
                self._inject_fault()

    def _is_done(self) -> bool:
        if self.state.turn or self.state.queue or any(one.wants_restart for one in self.hosts):
            return False
        if self.broken and self.spec.k3s:
            progress = self.orders[-1].progress
            return progress is not None and progress.code == "MESH-5084"
        return all(one.runs == (FIRST, *self.spec.k3s)[-1] for one in self.hosts)

    def _has_api(self, host: Host) -> bool:
        ready = [one for one in self.servers if self.now >= one.ready_at]
        return host in ready and 2 * len(ready) > len(self.servers)

    def _lead(self) -> None:
        if not self._has_api(self.leader):
            self.leader, self.leads_since = self.rng.choice(self.servers), self.now
            return
        turn, is_degraded = self.state.turn, self.now < self.degraded_until
        view = View(
            state=self.state,
            spec=self.spec,
            machines=tuple(h.describe(self.now, self.now - self.leads_since) for h in self.hosts),
            wall_ms=round(self.now * 1000),
            degraded={"app": 0} if is_degraded else {},
            undrained="a pod" if turn and turn.drains and self.rng.random() < 0.5 else "",
        )
        step = rules.decide(view)
        if isinstance(step, Order):
            self.orders += [step] * (step != self.orders[-1])
            self._restart_servers()
            return
        if turn is None and step.turn is not None and step.turn.request.version:
            self._check_upgrade_turn(step.turn.request)
        if turn is not None and turn.phase == "checking" and not turn.degraded:
            self._require(not is_degraded, "a turn ended while a workload lacked replicas")
        self.state = step

    def _check_upgrade_turn(self, request: TurnRequest) -> None:
        self._require(not self.spec.window or self.now >= WINDOW_OPENS_S, "outside the window")
        self._require(not any(one.rejected for one in self.hosts), "a turn after a rollback")
        for one in self.hosts:
            needed = {version for version in self.spec.k3s if is_newer(version, one.runs)}
            needed = {version for version in needed if not is_newer(request.version, version)}
            self._require(self.now < one.on_at or needed <= {*one.fetched}, "files are missing")

    def _restart_servers(self) -> None:
        """Run the membership controller's rule for rolling restarts."""
        ready = [one for one in self.servers if self.now >= one.ready_at]
        if not (restarts := {one.node: "" for one in ready if one.wants_restart}):
            return
        names = [one.node for one in self.servers]
        view = RepairView(
            me=self.leader.node,
            state=MembershipState(target=len(names), maintenance=self.state),
            seats=tuple(Seat(node=one, node_name=one, node_ip=one) for one in names),
            members=tuple(Member(id=0, name=one, address=one, is_voter=True) for one in names),
            working={one.node: Instant(max(one.ready_at, self.leads_since)) for one in ready},
            restarts=restarts,
            wall_ms=round(self.now * 1000),
        )
        match next_step(view, Instant(self.now)):
            case Restart():
                self._restart(self.leader)
            case HandOver(to) if to is not None:
                self.leader, self.leads_since = self.servers[names.index(to)], self.now
            case _:
                pass

    def _restart(self, host: Host) -> None:
        version = host.installed
        if version != host.runs and host.is_server:
            self._require(is_supported_skew(host.runs, version), "a minor version was skipped")
            self._require(any(one.snapshot == version for one in self.servers), "no snapshot")
        elif version != host.runs:
            is_ahead = any(is_newer(version, one.runs) for one in self.servers)
            self._require(not is_ahead, "a worker went before a server")
        self._go_down(host)
        host.restart_k3s(self.now)

    def _go_down(self, host: Host) -> None:
        down = [h for h in self.servers if h is not host and h.is_planned and self.now < h.ready_at]
        self._require(not (host.is_server and down), "meshd took two servers down")
        self.degraded_until = self.now + self.rng.uniform(0, 300)

    def _follow_orders(self, host: Host) -> None:
        if self.rng.random() < 0.5 or not host.peers:
            host.peers = tuple(one.describe(self.now, 0) for one in self.hosts)
        if self.rng.random() < 0.5:
            is_stale = self.now < FAULTS_S and self.rng.random() < self.fault_rate
            host.order = self.rng.choice(self.orders[-8:]) if is_stale else self.orders[-1]
        order = host.order
        if self.rng.random() < 0.4:
            host.fetched += tuple(one for one in order.versions if one not in host.fetched)[:1]
        if order.snapshot and self._has_api(host):
            host.snapshot = order.versions[0]
        for version in order.versions[:1] if order.upgrade == host.node else ():
            if (
                version in host.fetched
                and version != host.rejected
                and is_newer(version, host.runs)
            ):
                host.installed = version
        if not host.is_server and host.wants_restart and self.now >= host.ready_at:
            self._restart(host)
        stored = self.state.turn if self._has_api(host) else None
        if power.may_reboot(order, host.describe(self.now, 0), host.peers, stored):
            self._go_down(host)
            host.reboots += 1
            self._require(host.reboots == 1, "one request rebooted a machine twice")
            host.power_cycle(self.now, self.rng.uniform(20, 200), is_planned=True)

    def _inject_fault(self) -> None:
        host, turn = self.rng.choice(self.hosts), self.state.turn
        match self.rng.randrange(6):
            case 0:  # The leader dies.
                self.leader, self.leads_since = self.rng.choice(self.servers), self.now
            case 1:
                host.needs_restart = True
            case 2 if turn is not None and turn.request.boot:  # An operator ends the turn.
                self.state = replace(self.state, turn=None)
            case kind:
                for one in self.hosts if kind == 3 else [host]:
                    one.power_cycle(self.now, self.rng.uniform(20, 400), is_planned=False)

    def _require(self, holds: object, what: str) -> None:
        if not holds:
            raise InvariantError(f"at {self.now:.0f} s: {what}")
