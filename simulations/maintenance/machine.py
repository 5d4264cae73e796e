"""A modelled machine: its boot, its k3s, and what it publishes about them."""

from __future__ import annotations

from dataclasses import dataclass, field

from ledger import NodeId
from meshd.domain.maintenance import MaintenanceRecord, Order
from meshd.k3s.maintenance.view import Machine

FIRST = "v1.34.1+k3s1"
HEALTHY_S = 60


@dataclass(slots=True, kw_only=True)
class Host:
    """One machine. It is on from `on_at`, and its k3s is ready from `ready_at`.

    `is_planned`: it last went down because meshd told it to.
    """

    node: NodeId
    is_server: bool
    boots: int = 0
    on_at: float = 0.0
    ready_at: float = 0.0
    is_planned: bool = False
    runs: str = FIRST
    installed: str = FIRST
    known_good: str = FIRST
    previous: str = FIRST
    rejected: str = ""
    snapshot: str = ""
    fetched: tuple[str, ...] = ()
    needs_restart: bool = False  # For a changed setting.
    reboots: int = 0
    order: Order = field(default_factory=Order)  # As gossip has delivered it.
    peers: tuple[Machine, ...] = ()  # Likewise.

    @property
    def boot(self) -> str:
        return f"{self.node}-{self.boots}"

    @property
    def wants_restart(self) -> bool:
        return self.needs_restart or self.installed != self.runs

    def power_cycle(self, now: float, down_s: float, *, is_planned: bool) -> None:
        """Go down, and boot the last known good k3s."""
        self.boots += 1
        self.on_at, self.ready_at, self.is_planned = now + down_s, now + down_s + 20, is_planned
        self.runs, self.fetched = self.known_good or self.installed, ()

    def restart_k3s(self, now: float) -> None:
        """Restart k3s with the installed binary."""
        if self.installed != self.runs:
            self.previous, self.known_good, self.runs = self.runs, "", self.installed
        self.needs_restart, self.ready_at, self.is_planned = False, now + 30, True

    def run_k3s(self, now: float, broken: str) -> None:
        """End the probation of a new binary, one way or the other."""
        if self.runs == broken and now >= self.ready_at:
            self.runs = self.installed = self.known_good = self.previous
            self.rejected, self.ready_at = broken, now + 30
        if now >= self.ready_at + HEALTHY_S:
            self.known_good = self.runs

    def describe(self, now: float, watched_s: float) -> Machine:
        """Return this machine as a leader sees it that has watched for this long."""
        is_ready = now >= self.ready_at
        record = MaintenanceRecord(
            boot=self.boot if now >= self.on_at else f"{self.node}-{self.boots - 1}",
            fetched=self.fetched,
            prepared=next((one for one in self.order.versions[:1] if one in self.fetched), ""),
            snapshot=self.snapshot,
            known_good=self.known_good,
            rejected=self.rejected,
        )
        return Machine(
            node=self.node,
            name=self.node,
            node_name=self.node,
            is_server=self.is_server,
            version=self.runs,
            is_present=now >= self.on_at,
            is_ready=is_ready,
            is_steady=min(now - self.ready_at, watched_s) >= 30,
            takes_pods=is_ready,
            restarts=self.wants_restart and is_ready,
            record=record,
        )
