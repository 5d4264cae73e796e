"""`meshd doctor`: produce a result for each row, with or without a running daemon.

The daemon's findings are used unchanged. If no daemon answers, doctor runs the checks itself.
Invariants: nothing on the machine is changed, and no probe exceeds its timeout.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import msgspec
import trio

from ledger import NodeId
from meshd.config import Settings, last_day_of, load_settings
from meshd.config.load import MISSING_CODE, validate_sources
from meshd.config.sources.files import NO_FILES, read_sources, read_text
from meshd.config.template import render_config
from meshd.domain.times import format_span
from meshd.errors import MeshdError
from meshd.health.doctor_rows import NO_ROOT, ROWS, CheckResult, CheckStatus, arrange
from meshd.health.machine import MachineChecks, seed_addresses
from meshd.health.registry import Check, CheckContext, checks_for
from meshd.health.startup import config_findings
from meshd.host.clock import read_moment
from meshd.host.machine import read_node_addresses
from meshd.k3s.client.logs import explain_exit
from meshd.k3s.datadir.certificates import expiry_findings
from meshd.k3s.datadir.markers import frozen_address, in_formed_cluster
from meshd.k3s.datadir.paths import K3sPaths
from meshd.k3s.install import cgroups
from meshd.k3s.install.already_running import running_k3s
from meshd.k3s.install.locate import find_binary
from meshd.node.checks import ClusterCheck, single_replica_findings
from meshd.supervisor import procfs
from roles import Finding

CRASH_LOOP_EXITS = 3
"""Exits that count as a crash loop. A joining k3s may exit once or twice until etcd is ready."""

NO_SETTINGS = "this check needs a valid configuration"
NO_DAEMON = "this check needs a response from the daemon"
NOT_PROBED = "not probed in this cluster: see the checks in `meshd manual status`"

_APPLICATION_CHECKS = {
    "pod_network": "pod network",
    "scheduler": "scheduler",
    "dns": "cluster DNS",
    "ingress": "Ingress",
}
"""Doctor's row name for each key of `checks` in the Status object."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DaemonResponse:
    """The outcome of requesting the daemon's status.

    Args:
        status: the Status object, if the daemon answered.
        found: findings that explain a missing status.
        runs: a daemon is running, even if it is busy or denies this user access.
    """

    status: Mapping[str, Any] | None = None
    found: tuple[Finding, ...] = ()
    runs: bool = True


@dataclass(frozen=True, slots=True, kw_only=True)
class InspectedMachine:
    """The paths that doctor inspects, and an implementation of `LocalK3s` that needs no daemon.

    Args:
        config: the daemon's configuration paths; empty for the default directories.
        environment: the daemon's environment variables.
    """

    config: Sequence[Path] = ()
    environment: Mapping[str, str]
    state_dir: Path
    paths: K3sPaths

    @property
    def has_begun(self) -> bool:
        """True if k3s is running on this machine."""
        return running_k3s() is not None

    @property
    def is_installed(self) -> bool:
        """True if a k3s binary is found."""
        return find_binary(self.paths, self.environment, self.state_dir) is not None

    @property
    def lacks(self) -> str | None:
        """The name of a missing cgroup without which k3s exits, or None."""
        return cgroups.missing()

    def frozen_address(self) -> str | None:
        """Return the node IP that the local k3s agent was first started with, if any."""
        return frozen_address(self.paths)

    def health(self) -> Iterable[Finding]:
        """Return problems of the local k3s that its API responses do not reveal."""
        return expiry_findings(self.paths, read_moment().wall_ms) if self.has_begun else ()


@dataclass(frozen=True, slots=True)
class DoctorReport:
    """Doctor's results so far: the findings, and each row's result if it has no finding."""

    findings: list[Finding] = field(default_factory=list)
    rows: dict[str, CheckResult] = field(default_factory=dict)

    def set_row(self, check: str, status: CheckStatus, seen: str, fix: str | None = None) -> None:
        """Set the result of a row, unless the row already has one."""
        self.rows.setdefault(check, CheckResult(check=check, status=status, seen=seen, fix=fix))

    def add(self, results: Iterable[Finding | CheckResult]) -> None:
        """Add the findings and row results of a check."""
        for one in results:
            if isinstance(one, Finding):
                self.findings.append(one)
            else:
                self.rows.setdefault(one.check, one)


async def examine_machine(
    machine: InspectedMachine, answer: DaemonResponse
) -> tuple[CheckResult, ...]:
    """Run all checks concurrently, and return doctor's rows in order."""
    notes = DoctorReport()
    settings = _read_settings(machine, answer, notes)
    assumed = settings or _default_settings()
    now = datetime.fromtimestamp(read_moment().wall_ms / 1000, tz=UTC)
    notes.set_row("clock", "OK", f"{now:%Y-%m-%d %H:%M:%S} UTC")
    notes.add(answer.found)
    subject = CheckContext(
        settings=assumed,
        state_dir=machine.state_dir,
        paths=machine.paths,
        machine=MachineChecks(
            settings=assumed,
            cluster=machine,
            node=NodeId(""),
            is_new=False,
            state_dir=machine.state_dir,
        ),
        status=answer.status,
        daemon_runs=answer.runs,
    )
    notes.add(await _run_checks(subject))
    if answer.status is not None:
        _note_wait(answer.status, machine.state_dir, notes)
        _note_status(answer.status, notes)
        _note_applications(answer.status, notes)
    seeds = seed_addresses(assumed)
    own = read_node_addresses(wanted=assumed.interface, vip=assumed.vip, peers=seeds)
    address = f"{own[0].ip} on {own[0].interface}" if own else "no address is needed"
    notes.set_row("address", "OK", address)
    k3s = find_binary(machine.paths, machine.environment, machine.state_dir)
    notes.set_row("k3s", "OK", f"installed at {k3s}" if k3s else "installed")
    why = NO_DAEMON
    if settings is not None:
        notes.set_row("DNS", "SKIP", "p2p.meshd.seeds has no host names")
    else:
        unread = notes.rows["configuration"]
        why = unread.seen if unread.status == "SKIP" else NO_SETTINGS
    for row in ROWS:
        notes.set_row(row, "SKIP", why)
    return arrange(notes.findings, notes.rows)


async def _run_checks(subject: CheckContext) -> list[Finding | CheckResult]:
    """Return the results in the order of the checks. A `MeshdError` becomes a finding."""
    found: dict[Check, Sequence[Finding | CheckResult]] = dict.fromkeys(checks_for(subject), ())

    async def run(check: Check) -> None:
        skipped = [CheckResult(check=check.row, status="SKIP", seen=NO_ROOT)]
        try:
            found[check] = await check.collect(subject)
        except MeshdError as error:
            needs_root = isinstance(error.__cause__, PermissionError) and os.geteuid() != 0
            found[check] = skipped if needs_root else [error.finding]
        except PermissionError:
            found[check] = skipped

    async with trio.open_nursery() as nursery:
        for check in found:
            nursery.start_soon(run, check)
    return [one for results in found.values() for one in results]


def _read_settings(
    machine: InspectedMachine, answer: DaemonResponse, notes: DoctorReport
) -> Settings | None:
    """Return the settings that the daemon would load now, or None if they cannot be loaded."""
    config = machine.config or None
    sources = read_sources(config)
    paths = [one.origin.path for one in sources.errors if one.origin is not None]
    if os.geteuid() != 0 and any(one and not os.access(one, os.R_OK) for one in paths):
        notes.set_row("configuration", "SKIP", NO_ROOT)
        return None
    notes.set_row("configuration", "OK", ", ".join(sources.names) or NO_FILES)
    formed = in_formed_cluster(machine.state_dir)
    try:
        settings = load_settings(config, machine.environment, formed=formed)
    except MeshdError as error:
        if error.code == MISSING_CODE and answer.runs and not sources.files:
            own = "the daemon uses other configuration files: pass them with --config"
            del notes.rows["configuration"]
            notes.set_row("configuration", "SKIP", own)
        else:
            notes.findings.append(error.finding)
        return None
    notes.findings.extend(config_findings(settings))
    last_day = last_day_of(settings.network)
    until = "" if last_day is None else f", admits new machines until {last_day}"
    notes.set_row("token", "OK", f"for cluster {settings.network.network_id}{until}")
    if settings.vip is None:
        notes.set_row("virtual address", "SKIP", "no VIP is configured")
    return settings


def _default_settings() -> Settings:
    """Return the settings of a newly generated file, for checks that only need the defaults."""
    text = render_config(
        token=None, control_plane=None, nodes_max=None, vip=None, random_bytes=os.urandom
    )  # fmt: skip
    settings = validate_sources(read_text(text, Path("a new file"))).settings
    assert settings is not None
    return settings


def _note_wait(status: Mapping[str, Any], state_dir: Path, notes: DoctorReport) -> None:
    """Report the node's current wait in the row of its cause: the local k3s, or other machines."""
    node, formed = status["node"], status["genesis"]["phase"] == "formed"
    own: Mapping[str, Any] = next((one for one in status["nodes"] if one["path"] == "self"), {})
    state, waits = own.get("k3s"), node["waiting_for"]
    fix = f"read the end of the k3s log, {state_dir / 'k3s' / 'k3s.log'}"
    if state == "failed":
        notes.set_row("k3s", "FAIL", f"k3s has failed: {own['waiting_for'] or waits}", fix)
        return
    # Between two bootstrap attempts k3s is stopped, so its state does not show a crash loop.
    if not formed and state != "ready" and (crashes := _read_crashes(state_dir)):
        notes.set_row("k3s", "FAIL", crashes, fix)
        return
    if waits is not None:
        is_own = state in ("starting", "unready") and not node.get("waiting_on")
        row = "k3s" if is_own else "API" if formed else "other machines"
        more = "`meshd explain join` shows this machine's progress"
        notes.set_row(row, "WARN", f"waiting for: {waits}", more)


def _read_crashes(state_dir: Path) -> str | None:
    """Describe a crash loop in k3s' last attempt of this boot; None if none, or if k3s runs."""
    try:
        report = procfs.read_json(state_dir / "k3s" / "report.json") or {}
        running = procfs.read_json(state_dir / "k3s" / "running.json")
    except OSError:  # Only root may read these files.
        return None
    exits, last = report.get("exits", 0), report.get("last_exit")
    if report.get("boot_id") != procfs.boot_id() or exits < CRASH_LOOP_EXITS or not last:
        return None
    if running is not None and procfs.is_alive(running):
        return None
    how = explain_exit(last.get("code"), last.get("signal"), tuple(last["lines"]))
    return f"k3s has exited {exits} times; last exit: {how.text}"


def _note_status(status: Mapping[str, Any], notes: DoctorReport) -> None:
    """Fill in doctor's rows from the daemon's status."""
    notes.findings.extend(msgspec.convert(status["health"], list[Finding]))
    node, vip, endpoint = status["node"], status["vip"], status["cluster"]["endpoint"]
    formed = status["genesis"]["phase"] == "formed"
    notes.set_row("token", "OK", f"for cluster {status['network']['id']}")
    notes.set_row("port 7946", "OK", "meshd is listening")
    notes.set_row("meshd", "OK", f"running for {format_span(node['uptime_s'])}")
    others = [one for one in status["nodes"] if one["path"] != "self" and one["state"] == "alive"]
    notes.set_row(
        "other machines", "OK", f"{len(others)} reachable" if others else "none reachable"
    )
    notes.set_row("ports of k3s", "OK", "no other process uses them")
    if vip["address"] is None:
        notes.set_row("virtual address", "SKIP", "no VIP is configured")
    elif vip.get("problem"):
        seen = f"{vip['address']} {vip['problem']}"
        fix = "run `meshd explain vip` for details" if formed else None
        notes.set_row("virtual address", "WARN" if formed else "SKIP", seen, fix)
    else:
        holder = f", held by {vip['holder']}" if vip["holder"] else ""
        standby = status.get("checks", {}).get("vip_standby")
        more = f"; {standby['message']}" if standby else ""
        notes.set_row("virtual address", "OK", f"{vip['address']}{holder}{more}")
    if formed and endpoint:
        notes.set_row("API", "OK", f"{endpoint} responds")
    notes.set_row("API", "SKIP", "the cluster has not formed")


def _note_applications(status: Mapping[str, Any], notes: DoctorReport) -> None:
    """Fill in the rows of the cluster checks (DNS, Ingress and so on) from the daemon's status."""
    checks = msgspec.convert(status.get("checks", {}), dict[str, ClusterCheck])
    is_formed = status["genesis"]["phase"] == "formed"
    for key, name in _APPLICATION_CHECKS.items():
        if (check := checks.get(key)) is None:
            notes.set_row(name, "SKIP", NOT_PROBED if is_formed else "the cluster has not formed")
        elif check.state == "pending":
            notes.set_row(name, "WARN", check.text, "wait: this becomes a failure if it persists")
        else:
            notes.set_row(name, "OK" if check.state == "ok" else "SKIP", check.text)
    notes.findings.extend(single_replica_findings(status["cluster"].get("single_replicas", ())))
