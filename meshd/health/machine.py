"""Health checks of this machine's conditions that can change while the daemon runs.

Findings are recomputed at every poll, so each clears by itself once its cause is gone.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

import trio

from ledger import NodeId
from meshd.config import Settings
from meshd.domain.net.cidr import OVERLAY
from meshd.domain.net.ports import API_PORT, SERVER_PORTS
from meshd.health.cidr_overlap import INELIGIBLE, Overlap, read_overlaps
from meshd.health.disk_space import full_disk_findings, space_requirements
from meshd.health.stale_vip import StaleVipCheck
from meshd.health.token_expiry import unknown_expiry_findings
from meshd.health.vip_interface import vip_interface_findings
from meshd.host.clock import read_moment
from meshd.host.machine import (
    find_local_address,
    local_addresses,
    read_address_problem,
    read_hardware_address,
    read_node_addresses,
    subnets_without_vip,
)
from meshd.host.net.interfaces import read_interfaces
from meshd.host.net.ports import taken_ports
from meshd.host.net.tcp_probe import probe_tcp
from meshd.host.pacing import sleep_interval
from meshd.mesh.dial.address_book import parse_addresses
from roles import SERVER_WISHES, ClusterPlan, Finding
from roles.ranking import Blocked

TakenPorts = Sequence[tuple[int, str | None]]

VIP_INTERVAL_S = 5.0
VIP_TIMEOUT_S = 4.0  # The kernel gives up on an unanswered address after 3 s (arp(7)).


class LocalK3s(Protocol):
    """The local k3s state that the checks read. `meshd.k3s.controller.K3sCluster` implements it."""

    @property
    def has_begun(self) -> bool: ...
    @property
    def is_installed(self) -> bool: ...
    @property
    def lacks(self) -> str | None: ...
    def frozen_address(self) -> str | None: ...
    def health(self) -> Iterable[Finding]: ...


@dataclass(slots=True, kw_only=True)
class MachineChecks:
    """Health checks of this machine: its address, ports, disks, VIP and k3s installation.

    Args:
        cluster: the local k3s. Once it has started, its ports no longer count as taken.
        node: this node's id.
        is_new: this machine had no identity when the daemon started.
        vip_answers: another machine answers at the VIP before the cluster uses it.
        stale_vip: detects the VIP on this machine when it should not be there.
        on_overlay: returns whether k3s has its node IP on the overlay.
        state_dir: meshd's state directory.
    """

    settings: Settings
    cluster: LocalK3s
    node: NodeId
    is_new: bool
    vip_answers: bool = False
    stale_vip: StaleVipCheck = field(default_factory=StaleVipCheck)
    on_overlay: Callable[[], bool] = lambda: False
    state_dir: Path | None = None

    def planned_ip(self, plan: ClusterPlan | None) -> str | None:
        """Return the interface address that the plan or the local k3s uses for this machine."""
        if self.on_overlay():
            return None
        seat = plan.seat_of(self.node) if plan is not None else None
        return seat.node_ip if seat is not None else self.cluster.frozen_address()

    def blocked(self, plan: ClusterPlan | None) -> str | None:
        """Return why this machine is ineligible as a server, as a clause; None if it is not."""
        taken = vip_problem(self.settings.vip) if self._is_vip_taken(plan) else None
        if self.cluster.has_begun:
            # A worker may be promoted at any time, and could then be given the VIP.
            has_seat = plan is not None and plan.seat_of(self.node) is not None
            return taken if has_seat else self._address_problem() or taken
        if not self.cluster.is_installed:
            return (
                Blocked.FETCHES_K3S.value
                if self.settings.fetches_k3s
                else "k3s is not installed on it"
            )
        if self.cluster.lacks is not None:
            return f"its kernel lacks the cgroup `{self.cluster.lacks}`"
        carried = self.stale_vip.found
        return (
            ports_problem(taken_ports(SERVER_PORTS))
            or self._address_problem()
            or next((one.clause for one in self._overlaps(plan) if one.breaks), None)
            or (carried.clause if carried is not None else None)
            or taken
        )

    def _is_vip_taken(self, plan: ClusterPlan | None) -> bool:
        """Return whether another machine already has the VIP that the cluster is going to use."""
        return self.vip_answers and (plan is None or plan.vip != self.settings.vip)

    async def watch_vip(self, plan: Callable[[], ClusterPlan | None]) -> None:
        """Periodically check whether this or another machine has the VIP when it should not.

        No machine may have the VIP before a plan names it, and after that only servers. A machine
        that neither accepts nor refuses the connection is not detected, because a firewall that
        drops everything looks the same.
        """
        vip = self.settings.vip
        if vip is None:
            return
        if not self.is_new:
            await trio.sleep(VIP_INTERVAL_S)  # Wait until the stored plan is loaded.
        while True:
            decided = plan()
            has_seat = decided is not None and decided.seat_of(self.node) is not None
            if has_seat:
                self.stale_vip.found = None
            else:
                await self.stale_vip.run(vip, is_member=self.cluster.has_begun)
            is_to_get_it = decided is None or (has_seat and decided.vip != vip)
            probes = is_to_get_it and self.settings.role in SERVER_WISHES
            here = self.stale_vip.found is not None
            self.vip_answers = probes and not here and await host_answers(vip)
            sleep = trio.sleep if probes else sleep_interval  # The bootstrap vote may be waiting.
            await sleep(VIP_INTERVAL_S)

    def health(self, plan: ClusterPlan | None) -> Iterator[Finding]:
        """Yield this machine's current findings, given the decided plan."""
        settings = self.settings
        yield from self.vip_findings(plan)
        if self.is_new:
            yield from unknown_expiry_findings(settings.network, wall_ms=read_moment().wall_ms)
        runs_k3s = settings.role != "none"
        yield from full_disk_findings(space_requirements(self.state_dir, runs_k3s=runs_k3s))
        if not runs_k3s:
            return
        seat = plan.seat_of(self.node) if plan is not None else None
        planned = self.planned_ip(plan)
        if plan is not None and seat is not None and settings.kubevip is not None:
            interfaces = read_interfaces()
            names = [interface.name for interface in interfaces]
            own = find_local_address(seat.node_ip) if planned is not None else None
            here = own.interface if own is not None else None
            yield from vip_interface_findings(settings.kubevip, plan, names, own=here)
            # MESH-3113 covers this before k3s runs. A configured interface may be on any subnet.
            if plan.vip and self.cluster.has_begun and settings.interface is None:
                subnets = subnets_without_vip(interfaces, plan.vip)
                if subnets is not None:
                    text = f"the VIP {plan.vip} is outside this server's subnets ({subnets})"
                    yield Finding(code="MESH-6035", text=f"{text}, so it is unreachable there")
        yield from self._address_findings(planned, is_decided=plan is not None)
        yield from (one.finding() for one in self._overlaps(plan))
        yield from self.cluster.health()
        if not self.cluster.has_begun:
            yield from taken_ports_findings(taken_ports(SERVER_PORTS))
        if not self.cluster.is_installed and self.settings.fetches_k3s:
            text = "k3s is not installed on this machine yet: meshd fetches it"
            fix = "wait; without internet, run `meshd up --k3s-from DIR` on one machine"
            yield Finding(code="MESH-3312", severity="warning", text=text, fix=fix)
        elif not self.cluster.is_installed:
            text = "k3s is not installed on this machine: it can be neither a server nor a worker"
            yield Finding(code="MESH-3312", text=text)

    def vip_findings(self, plan: ClusterPlan | None) -> Iterator[Finding]:
        """Yield a finding for each machine that has the VIP and must not."""
        if self.stale_vip.found is not None:
            yield self.stale_vip.found.finding()
        vip = self.settings.vip
        if self._is_vip_taken(plan) and vip is not None and self.settings.role != "none":
            yield vip_taken_finding(vip, read_hardware_address(vip), is_new=plan is None)

    def _address_findings(self, planned: str | None, *, is_decided: bool) -> Iterator[Finding]:
        settings = self.settings
        if planned is not None:
            yield from address_lost_findings(planned, local_addresses())
            return
        problem = self._address_problem()
        has_address = bool(read_node_addresses(wanted=settings.interface, vip=settings.vip))
        # A worker on the overlay does not have to be on the servers' LAN.
        is_fine = has_address and is_decided and self.on_overlay()
        if problem is not None and not is_fine:
            yield address_finding(problem, has_address=has_address)

    def _overlaps(self, plan: ClusterPlan | None) -> tuple[Overlap, ...]:
        """Return overlaps of local networks with the cluster's CIDRs, until k3s has started."""
        if self.cluster.has_begun or self.planned_ip(plan) is not None:
            return ()
        return read_overlaps(one for one in self.settings.ranges if one.name != OVERLAY)

    def _address_problem(self) -> str | None:
        return read_address_problem(wanted=self.settings.interface, vip=self.settings.vip)


def seed_addresses(settings: Settings) -> list[str]:
    """Return the IP addresses among the seeds. Host names are not resolved."""
    return [one.host for one in parse_addresses(settings.seeds) if one.kind in ("ip4", "ip6")]


async def host_answers(address: str) -> bool:
    """Return whether a TCP connection to the API port at `address` is accepted or refused."""
    return await probe_tcp(address, API_PORT, within_s=VIP_TIMEOUT_S) in ("open", "refused")


def vip_problem(vip: str | None) -> str:
    """Return a clause that says the VIP is already in use."""
    return f"the VIP {vip} is in use: another machine already responds at that address"


def vip_taken_finding(vip: str, hardware: str | None = None, *, is_new: bool = True) -> Finding:
    """Return the finding that the VIP is in use, so the cluster cannot start or switch to it.

    Args:
        hardware: the MAC address of the VIP's holder, if known.
        is_new: there is no cluster yet.
    """
    what = "the cluster cannot start" if is_new else "the cluster cannot switch to its new VIP"
    whose = f"`ip neigh show {vip}` may show its MAC address"
    if hardware:
        whose = f"its MAC address is {hardware}"
    return Finding(
        code="MESH-3114",
        text=f"{what}: {vip_problem(vip)}",
        fix="set kubevip.eip to a free address on all machines, or remove it from that machine "
        f"({whose})",
    )


def ports_problem(taken: TakenPorts) -> str | None:
    """Return a clause that lists the k3s ports held by other processes; None if all are free."""
    if not taken:
        return None
    each = [f"{port} by {holder or 'an unknown process'}" for port, holder in taken]
    ports = "ports that k3s needs are" if len(taken) > 1 else "a port that k3s needs is"
    return f"{ports} in use: {', '.join(each)}"


def taken_ports_findings(taken: TakenPorts) -> Iterator[Finding]:
    """Yield a finding if other processes hold ports that k3s needs."""
    if problem := ports_problem(taken):
        yield Finding(code="MESH-3110", text=f"{INELIGIBLE}: {problem}")


def address_finding(problem: str, *, has_address: bool) -> Finding:
    """Return the finding for a missing or unsuitable node address."""
    if not has_address:
        text = f"this machine has no address that k3s could use: {problem}"
        return Finding(code="MESH-3111", text=text)
    return Finding(code="MESH-3113", text=f"{INELIGIBLE}: {problem}")


def address_lost_findings(planned: str, held: Collection[str]) -> Iterator[Finding]:
    """Yield a finding if this machine has lost the address by which the cluster knows it."""
    if planned not in held:
        now = f"now has {', '.join(sorted(held))}" if held else "now has no address"
        yield Finding(
            code="MESH-3112",
            text=f"the cluster knows this machine at {planned}, but it {now}",
            fix=f"restore {planned} (a static address or a DHCP reservation): etcd and the other "
            "machines still use it, and k3s then recovers by itself. If the servers' addresses are "
            "gone for good, run `meshd bootstrap reset --readdress` "
            "(`meshd manual disaster-recovery`)",
        )


SLOW_WRITE_S = 5.0
"""Threshold of a stalled write. A guess: SD cards and USB sticks sometimes took 1 or 2 s."""


def slow_disk_findings(slow_s: float, directory: Path) -> Iterator[Finding]:
    """Yield a finding if the current disk write has taken too long."""
    if slow_s >= SLOW_WRITE_S:
        yield Finding(
            code="MESH-2030",
            text=f"the disk that holds {directory} has not finished a write for over "
            f"{SLOW_WRITE_S:.0f} s: until it does, this machine cannot vote or publish its state",
        )
