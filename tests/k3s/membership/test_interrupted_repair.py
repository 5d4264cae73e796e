"""A dead server is replaced even if the membership leader is killed or its disk is full.

Seven machines, five of them servers, run a whole repair with meshd's real components. The repair is
repeated many times, and each time the leader is killed one action later.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from contextvars import ContextVar
from itertools import count
from pathlib import Path
from typing import Any

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from ledger import Instant, Moment, NodeId
from meshd.domain.events import DesiredState, Event
from meshd.k3s.membership.controller import MembershipController
from meshd.node.desired_state import DecidedState
from meshd.node.ingest import LedgerView
from meshd.node.membership.repair import CHANGES_PROTOCOL, RepairPlanner
from roles import Seat
from roles.membership.repair_state import ClusterObservation, RepairAction
from roles.membership.seats import SignedChange, SignedReset, follow, read_change, validate
from tests.k3s.harness.bench import k3s_paths
from tests.k3s.harness.fakes.kubernetes import Kubernetes
from tests.node import builders

NETWORK = "oak-7f3a9c12"
PLAN = builders.plan(*range(5))
SEATS = builders.plan(*range(7)).seats
REPAIR_AFTER_S = 60.0
JOINS_AFTER_S = 20.0
CONFIG_MAP = "/api/v1/namespaces/kube-system/configmaps/meshd"

_current_daemon: ContextVar[trio.CancelScope] = ContextVar("caring")
"""The cancel scope of the daemon that is performing the current action."""


class Cluster(Kubernetes):
    """A fake cluster that counts repair actions. `fatal` is the action that kills its daemon."""

    def __init__(self, folder: Path, fatal: int, away_s: float) -> None:
        super().__init__(seat.node_name for seat in SEATS)
        self._folder = folder
        self._fatal = fatal
        self._away_s = away_s
        self.done: list[str] = []
        self.records: dict[bytes, SignedReset | SignedChange] = {}  # The shared ledger.
        self.dead: set[Seat] = set()
        self._daemons: dict[Seat, trio.CancelScope] = {}  # Each server's running daemon.
        for number, seat in enumerate(PLAN.seats):
            self.join(number, seat)

    def standing(self, me: NodeId) -> DecidedState:
        """Return the cluster state that a node derives from the ledger."""
        found = follow(PLAN, self.records, held=b"", me=me)
        assert found.conflicting == ()
        return DecidedState(plan=found.plan, started=True, formed=True, succession=found)

    @property
    def is_repaired(self) -> bool:
        """True if five live servers have seats and are etcd voters, and no change is pending."""
        charter = json.loads(self.objects[CONFIG_MAP]["data"]["charter"])
        voters = {one.name for one in self.members.values() if one.is_voter}
        names = {seat.node_name for seat in self.seats}
        done = "work" not in charter and len(self.members) == len(PLAN.seats)
        return done and voters == names and not names & self._dead_names()

    @property
    def seats(self) -> tuple[Seat, ...]:
        plan = self.standing(builders.IDS[1]).plan
        assert plan is not None
        return plan.seats

    async def _count_action(self, what: str) -> None:
        """Count an action. Its daemon may be killed before it learns of the result."""
        self.done.append(what)
        if len(self.done) == self._fatal:
            if self._away_s == math.inf:
                self.die(
                    next(
                        seat
                        for seat, life in self._daemons.items()
                        if life is _current_daemon.get()
                    )
                )
            _current_daemon.get().cancel()
            await trio.lowlevel.checkpoint()

    async def answer(
        self, base: str, method: str, path: str, fields: Mapping[str, Any] | None
    ) -> tuple[int, dict[str, Any]]:
        status, found = await super().answer(base, method, path, fields)
        if method != "GET" and "/leases" not in path and status in (200, 201):
            await self._count_action(f"{method} {path}")
        return status, found

    async def remove(self, member: int) -> bool:
        found = await super().remove(member)
        alive = [one for one in self.members.values() if one.name not in self._dead_names()]
        assert 2 * len(alive) > len(self.members), "etcd lost its majority"
        await self._count_action(f"remove {member}")
        return found

    def _dead_names(self) -> set[str]:
        return {seat.node_name for seat in self.dead}

    def die(self, seat: Seat) -> None:
        """Kill a machine permanently."""
        self.dead.add(seat)
        self._daemons[seat].cancel()
        self.unreachable.add(f"https://{seat.node_ip}:6443")

    async def run_k3s(self) -> None:
        """Simulate k3s: each machine with a seat joins etcd and becomes a voter."""
        numbers = count(len(PLAN.seats))
        while True:
            await trio.sleep(JOINS_AFTER_S)
            for name in self._dead_names():
                node = self.objects[f"/api/v1/nodes/{name}"]
                node["status"]["conditions"][0]["status"] = "Unknown"
            for member in [one for one in self.members.values() if not one.is_voter]:
                seat = next(seat for seat in SEATS if seat.node_name == member.name)
                self.join(member.id, seat)
            names = {one.name for one in self.members.values()}
            for seat in self.seats:
                if seat.node_name not in names and seat not in self.dead:
                    self.join(next(numbers), seat, votes=False)

    async def run_server(self, number: int) -> None:
        """Run a server's daemon, and restart it whenever it is killed."""
        while SEATS[number] not in self.dead:
            with trio.CancelScope() as life:
                self._daemons[SEATS[number]] = life
                _current_daemon.set(life)
                await self._run_daemon(number)
            await trio.sleep(self._away_s)

    async def _run_daemon(self, number: int) -> None:
        """Run the membership controller until the daemon is killed."""

        async def restart() -> bool:
            raise AssertionError("nothing is to be restarted")

        me = builders.IDS[number]
        tending = MembershipController(me, k3s_paths(self._folder), clock, REPAIR_AFTER_S, restart)
        care, view = (
            RepairPlanner(builders.SIGNERS[number], NETWORK, REPAIR_AFTER_S),
            LedgerView(me),
        )
        view.directory = builders.directory(number, size=len(SEATS))
        for other, known in enumerate(view.directory):
            known.facts = replace(builders.facts(other), protocol_max=CHANGES_PROTOCOL)
            known.k3s = builders.record()
        send, receive = trio.open_memory_channel[Event](16)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(tending.run, send)
            while True:
                standing = self.standing(me)
                assert standing.plan is not None
                order = DesiredState(seat="server", plan=standing.plan, formed=True)
                password = "secret" if standing.plan.seat_of(me) is not None else None
                tending.update(order, password, None)
                for seat in self.dead:
                    view.directory[seat.node].connected = False
                with trio.move_on_after(5.0):
                    sight = await receive.receive()
                    assert isinstance(sight, ClusterObservation)
                    view.records = {**self.records}
                    for step in await self._decide(care, view, standing, sight):
                        tending.enqueue(step)

    async def _decide(
        self,
        care: RepairPlanner,
        view: LedgerView,
        standing: DecidedState,
        sight: ClusterObservation,
    ) -> list[RepairAction]:
        """Return the next repair actions, after persisting the records that must precede them."""
        records, steps = care.plan_actions(sight, view, standing, clock())
        written = dict(records)
        written.pop(f"node/{view.me}/care", None)  # Informational only: no decision depends on it.
        for value in written.values():
            await self._persist(value)
        return steps

    async def _persist(self, value: bytes) -> None:
        """Write a record to the ledger. If the disk is full, the daemon exits instead."""
        if len(self.done) + 1 != self._fatal:
            found = read_change(value, network_id=NETWORK)
            assert validate(found.record, (PLAN,), self.records) == (True, "")
            self.records[found.digest] = found
        await self._count_action("ledger")


def clock() -> Moment:
    at = trio.current_time()
    return Moment(at=Instant(at), wall_ms=round(at * 1000))


async def lose(cluster: Cluster, seat: Seat) -> None:
    """Kill a server, and wait until another machine has replaced it."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(cluster.run_k3s)
        for number in range(len(SEATS)):
            nursery.start_soon(cluster.run_server, number)
        await trio.sleep(2 * REPAIR_AFTER_S)
        assert cluster.done[1:] == []  # The first action wrote the membership state.
        cluster.die(seat)
        while not cluster.is_repaired:
            await trio.sleep(5.0)
            assert trio.current_time() < 3600.0, cluster.done
        await trio.sleep(60.0)
        assert cluster.is_repaired
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(
    "away_s", [1.0, 60.0, math.inf], ids=["same controller", "another one", "its machine is lost"]
)
def test_a_repair_goes_on_after_any_of_its_steps(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, away_s: float
) -> None:
    def repair(fatal: int) -> int:
        """Run one repair; return the number of actions that it took."""
        cluster = Cluster(tmp_path, fatal, away_s)
        with monkeypatch.context() as patch:
            cluster.install(patch)
            trio.run(lose, cluster, SEATS[2], clock=MockClock(autojump_threshold=0))
        assert {2} <= {*cluster.removed} <= {SEATS.index(seat) for seat in cluster.dead}
        return len(cluster.done)

    fatal = 1
    while repair(fatal) >= fatal:
        fatal += 1
    assert fatal > 9
