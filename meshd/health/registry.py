"""The `Check` type, and the single list of checks that both the daemon and `meshd doctor` run.

To add a check, write a function that yields findings and list it in `CHECKS`. A finding's code
determines its row in doctor's output (`meshd.health.doctor_rows`).
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import trio

from meshd.config import Settings
from meshd.domain.net.multiaddr import parse_tcp_address
from meshd.domain.net.ports import API_PORT
from meshd.domain.text import join_names
from meshd.health.doctor_rows import NO_ROOT, CheckResult
from meshd.health.machine import MachineChecks
from meshd.health.stale_vip import find_stale_vip
from meshd.health.startup import volatile_state_findings
from meshd.health.token_expiry import refuse_expired_token
from meshd.host.clock import read_instant, read_moment
from meshd.host.files import time_write
from meshd.host.net.interfaces import is_on_lan, read_interfaces
from meshd.host.net.tcp_probe import probe_tcp
from meshd.host.net.vxlan_probe import probe_all
from meshd.k3s.datadir.adoption import read_adopted_node
from meshd.k3s.datadir.paths import AGENT_PORT, K3sPaths
from meshd.k3s.install.foreign_cluster import has_foreign_cluster, refuse_foreign
from meshd.k3s.install.preflight import nearest_existing, run_preflight
from meshd.mesh.transport.sockets import check_ports_free
from meshd.mesh.wan.dht import DHT_UNREACHABLE, bootstrap_nodes, is_answering
from meshd.node.checks import VXLAN_FIX
from meshd.node.clock_skew import unset_clock
from meshd.storage.database import storage_error
from meshd.storage.identity import load_identity
from roles import Finding

if TYPE_CHECKING:  # Only the daemon needs these, and they would slow doctor down.
    from ledger import Instant
    from meshd.domain.records import Facts
    from meshd.health.network.flannel import FlannelAddressCheck
    from meshd.health.network.forwarding import ForwardingCheck
    from meshd.health.network.k3s_ports import PortCheck
    from meshd.health.network.mesh_ports import MeshPortCheck
    from meshd.health.network.nat import NatCheck
    from meshd.health.network.vip import VipConflictCheck
    from meshd.k3s.controller import K3sCluster
    from meshd.mesh import LibP2PMesh
    from meshd.node import Node

TIMEOUT_S = 2.0
"""Timeout of each doctor probe. Two of these plus Python's startup take less than 5 s."""

Scope = Literal["machine", "daemon", "preflight", "doctor"]
"""The process that runs a check.

- machine: the daemon, or doctor if no daemon answers.
- daemon: only the daemon; doctor reads the findings from its status.
- preflight: doctor, if no daemon answers. Finds what would keep the daemon or k3s from starting.
- doctor: only doctor, on every run.
"""

Results = Iterable[Finding | CheckResult]
"""A check's output: findings, and for doctor the row's result if there are no findings."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DaemonParts:
    """The components of a running daemon that the checks read."""

    read_node: Callable[[], Node]
    read_facts: Callable[[], Facts]
    mesh: LibP2PMesh
    cluster: K3sCluster
    nat: NatCheck
    mesh_ports: MeshPortCheck
    ports: PortCheck
    forwarding: ForwardingCheck
    vip_conflict: VipConflictCheck
    flannel: FlannelAddressCheck
    startup_findings: Callable[[Instant], Results]
    overlay_findings: Callable[[], Results]
    report_findings: Callable[[], Results]


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckContext:
    """The inputs of a check: this machine's settings and paths, and access to the daemon.

    Args:
        parts: set only inside the daemon.
        status: set only in doctor: the daemon's Status object, if it answered.
        daemon_runs: a daemon is running, even if it did not answer.
    """

    settings: Settings
    state_dir: Path
    paths: K3sPaths
    machine: MachineChecks
    parts: DaemonParts | None = None
    status: Mapping[str, Any] | None = None
    daemon_runs: bool = True

    @property
    def daemon(self) -> DaemonParts:
        """The daemon's parts, for checks of the scope `daemon`."""
        assert self.parts is not None
        return self.parts

    @property
    def node(self) -> Node:
        """The daemon's node, for checks of the scope `daemon`."""
        return self.daemon.read_node()


@dataclass(frozen=True, slots=True)
class Check:
    """One check of this machine or its network.

    Args:
        name: unique; the daemon stores the latest findings under this name.
        scope: the process that runs the check.
        run: returns the results. In doctor it may raise a `MeshdError` instead of a finding.
        row: the doctor row to skip if the check needs root.
        interval_s: set for a check that waits on the network, which then gets its own daemon task.
    """

    name: str
    scope: Scope
    run: Callable[[CheckContext], Results | Awaitable[Results] | None]
    row: str = "meshd"
    interval_s: float | None = None

    async def collect(self, subject: CheckContext) -> tuple[Finding | CheckResult, ...]:
        """Run the check once."""
        found = self.run(subject)
        return tuple((await found if isinstance(found, Awaitable) else found) or ())


def checks_for(subject: CheckContext) -> tuple[Check, ...]:
    """Return the checks that this process runs, in the order of `CHECKS`."""
    scopes: tuple[Scope, ...] = ("doctor",)
    if subject.parts is not None:
        scopes = ("machine", "daemon")
    elif subject.status is None:
        scopes = ("machine", "preflight", "doctor")
    return tuple(check for check in CHECKS if check.scope in scopes)


def _check_machine(on: CheckContext) -> Results:
    yield from on.machine.health(None if on.parts is None else on.node.standing.plan)
    seen = "in use by k3s" if on.machine.cluster.has_begun else "free"
    yield CheckResult(check="ports of k3s", status="OK", seen=seen)


def _check_mesh(on: CheckContext) -> Results:
    return on.daemon.mesh.health(formed=on.node.standing.formed, seat=on.node.seat)


async def _check_flannel(on: CheckContext) -> Results:
    facts = on.daemon.read_facts()
    api_port = AGENT_PORT if on.node.order.seat == "worker" else API_PORT
    port = api_port if on.daemon.cluster.has_begun else None
    return await on.daemon.flannel.check(read_interfaces(), facts.node_name, facts.node_ip, port)


def _check_token(on: CheckContext) -> None:
    if load_identity(on.state_dir) is None:
        refuse_expired_token(on.settings.network, wall_ms=read_moment().wall_ms)


def _check_foreign_k3s(on: CheckContext) -> None:
    if has_foreign_cluster(on.paths) and read_adopted_node(on.state_dir)[1]:
        return  # It waits for its adoption.
    refuse_foreign(on.paths, datetime.now(UTC))


def _check_mesh_port(on: CheckContext) -> Iterator[CheckResult]:
    if not on.daemon_runs:
        check_ports_free(on.settings.listen)
    seen = "in use by meshd" if on.daemon_runs else "free for meshd"
    yield CheckResult(check="port 7946", status="OK", seen=seen)


async def _check_vip_is_free(on: CheckContext) -> Results:
    """Run once the VIP probe that `MachineChecks.watch_vip` repeats in the daemon."""
    vip, machine, row = on.settings.vip, on.machine, "virtual address"
    if vip is None or machine.cluster.has_begun:
        return ()
    machine.stale_vip.found = find_stale_vip(read_interfaces(), vip)
    if machine.stale_vip.found is not None or not is_on_lan(vip):
        seen = f"{vip} is in none of this machine's subnets"
        return [*machine.vip_findings(None), CheckResult(check=row, status="SKIP", seen=seen)]
    answer = await probe_tcp(vip, API_PORT, within_s=TIMEOUT_S)
    # A host that accepts may be the cluster that this machine will join.
    machine.vip_answers = answer == "refused"
    seen = (
        "a machine responds, as expected if the cluster has formed" if answer == "open" else "free"
    )
    return [*machine.vip_findings(None), CheckResult(check=row, status="OK", seen=f"{vip}: {seen}")]


async def _check_dht(on: CheckContext) -> Results:
    """Check that the DHT's bootstrap nodes answer, if DHT discovery is configured."""
    first = bootstrap_nodes(on.settings)
    return [DHT_UNREACHABLE] if first and not await is_answering(first, TIMEOUT_S) else ()


async def _check_disk_write(on: CheckContext) -> Results:
    """Time a small durable write, like the one that each vote needs."""
    directory = nearest_existing(on.state_dir)
    free = shutil.disk_usage(nearest_existing(on.paths.data_dir)).free / (1 << 30)
    with trio.move_on_after(TIMEOUT_S):
        try:
            took = await trio.to_thread.run_sync(time_write, directory, abandon_on_cancel=True)
        except PermissionError:
            raise
        except OSError as error:
            return [storage_error(directory, error).finding]
        seen = f"{free:.1f} GiB free, a write takes {took * 1000:.0f} ms"
        return [CheckResult(check="disk", status="OK", seen=seen)]
    slow = f"the disk that holds {directory} has not finished a write for {TIMEOUT_S:.0f} s"
    fix = "check the disk (dmesg, smartctl), and what else keeps it busy"
    return [CheckResult(check="disk", status="WARN", seen=slow, fix=fix)]


async def _check_seed_names(on: CheckContext) -> Results:
    """Check that the seeds' host names resolve."""
    seeds = [parse_tcp_address(seed) for seed in on.settings.seeds]
    names = sorted({seed.host for seed in seeds if seed.kind.startswith("dns")})
    unknown = set(names)

    async def resolve(name: str) -> None:
        with suppress(OSError):
            await trio.socket.getaddrinfo(name, None)
            unknown.discard(name)

    with trio.move_on_after(TIMEOUT_S):
        async with trio.open_nursery() as nursery:
            for name in names:
                nursery.start_soon(resolve, name)
    if names and not unknown:
        return [CheckResult(check="DNS", status="OK", seen=f"{', '.join(names)}: resolved")]
    return [
        Finding(
            code="MESH-3346",
            severity="warning",
            text=f"the seed {name} (from p2p.meshd.seeds or the token) does not resolve here",
        )
        for name in sorted(unknown)
    ]


async def _check_vxlan(on: CheckContext) -> Results:
    """Send a packet to flannel's device on each machine whose k3s is ready."""
    if on.status is None:
        return ()
    ready = [one for one in on.status["nodes"] if (one["state"], one["k3s"]) == ("alive", "ready")]
    names = {one["node_ip"]: one["name"] for one in ready if one["path"] != "self"}
    if len(names) == len(ready):  # k3s is not ready here.
        return ()
    answers = await probe_all(names.keys() - {None}, within_s=TIMEOUT_S)
    silent = [names[address] for address, has_answered in answers.items() if not has_answered]
    if silent and os.geteuid() != 0:  # Without a ping, a closed kubelet port looks the same.
        return [CheckResult(check="pod network", status="SKIP", seen=NO_ROOT)]
    if silent and all(one["code"] != "MESH-3322" for one in on.status["health"]):
        text = f"flannel's device on {join_names(sorted(silent))} does not respond over VXLAN"
        return [Finding(code="MESH-3322", text=text, fix=VXLAN_FIX)]
    count = f"{len(answers)} of {len(names)} other machines"
    seen = f"flannel's device on {count} responded over VXLAN just now; no pod was probed"
    return [CheckResult(check="pod network", status="OK", seen=seen)] if answers else ()


CHECKS = (
    Check("machine", "machine", _check_machine),
    Check("start", "daemon", lambda on: on.daemon.startup_findings(read_instant())),
    Check("mesh", "daemon", _check_mesh),
    Check("stages", "daemon", lambda on: on.daemon.cluster.stages.health()),
    Check("seats", "daemon", lambda on: on.node.care.health(read_instant())),
    Check("overlay", "daemon", lambda on: on.daemon.overlay_findings()),
    Check("nat", "daemon", lambda on: on.daemon.nat.health()),
    Check("reports", "daemon", lambda on: on.daemon.report_findings()),
    Check("meeting", "daemon", lambda on: on.daemon.mesh_ports.run(), interval_s=10.0),
    Check("ports", "daemon", lambda on: on.daemon.ports.run(on.node), interval_s=5.0),
    Check("passing", "daemon", lambda on: on.daemon.forwarding.run(on.node), interval_s=5.0),
    Check("VIP", "daemon", lambda on: on.daemon.vip_conflict.run(on.node), interval_s=10.0),
    Check("flannel", "daemon", _check_flannel, interval_s=15.0),
    Check("clock", "preflight", lambda _: unset_clock(read_moment().wall_ms)),
    Check("token", "preflight", _check_token, row="token"),
    Check(
        "volatile state", "preflight", lambda on: volatile_state_findings(on.state_dir), row="disk"
    ),
    Check("k3s disk", "preflight", lambda on: run_preflight(on.paths), row="disk"),
    Check("foreign k3s", "preflight", _check_foreign_k3s, row="k3s"),
    Check("mesh port", "preflight", _check_mesh_port, row="port 7946"),
    Check("free VIP", "preflight", _check_vip_is_free, row="virtual address"),
    Check("DHT", "preflight", _check_dht),
    Check("disk write", "doctor", _check_disk_write, row="disk"),
    Check("seed names", "doctor", _check_seed_names),
    Check("VXLAN", "doctor", _check_vxlan),
)
