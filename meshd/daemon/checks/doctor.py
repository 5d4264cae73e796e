"""`meshd doctor`: everything in `CHECKS`, looked at with the daemon's help or without it.

The daemon's own findings are taken as they are. Where it does not run, its checks are done here.
Invariants: nothing is changed on the machine; no look takes longer than its time.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import msgspec
import trio

from ledger import NodeId
from meshd.config import Settings, last_day_of, load_settings
from meshd.config.load import MISSING_CODE, examine
from meshd.config.multiaddress import parse_tcp_address
from meshd.config.sources import NO_FILES, read_sources, read_text
from meshd.config.template import draft
from meshd.daemon.checks.at_start import configured_items, volatile_item
from meshd.daemon.checks.left_over_vip import carried
from meshd.daemon.checks.machine import MachineChecks
from meshd.daemon.checks.order import CHECKS, CheckResult, CheckStatus, arrange
from meshd.daemon.checks.token_expiry import refuse_expired_token
from meshd.errors import MeshdError
from meshd.firewall import API_PORT, listed
from meshd.host.clock import read_moment
from meshd.host.files import time_write
from meshd.host.interfaces import is_near, read_interfaces
from meshd.host.machine import read_node_addresses
from meshd.host.tcp_probe import knock
from meshd.host.vxlan import probe_all
from meshd.identity import load_identity
from meshd.k3s import cgroups
from meshd.k3s.another import running_k3s
from meshd.k3s.certificates import ending
from meshd.k3s.fitness import existing, refuse_unfit
from meshd.k3s.foreign import refuse_foreign
from meshd.k3s.paths import K3sPaths
from meshd.k3s.preparation import find_binary
from meshd.k3s.state import frozen_address, in_formed_cluster
from meshd.mesh.mainline import SILENCE, first_nodes, is_answering
from meshd.mesh.sockets import refuse_taken
from meshd.node.checks import VXLAN_FIX, ClusterCheck, single_replica_findings
from meshd.node.clocks import unset_clock
from meshd.storage.opening import refused
from meshd.times import span
from roles import Finding

LOOK_S = 2.0
"""Two such times, and the start of Python, are less than the 5 s that all may take."""

NO_ROOT = "only root may see it: run it with sudo"
NO_SETTINGS = "the configuration has to be right first"
NO_DAEMON = "only the daemon knows it"
NOT_PROBED = "it is not probed in this cluster: see the checks in docs/reference/status.md"

_APPLICATION_CHECKS = {
    "pod_network": "pod network",
    "scheduler": "scheduler",
    "dns": "cluster DNS",
    "ingress": "Ingress",
}
"""Doctor's names for the `checks` of status."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DaemonAnswer:
    """What came of asking the daemon for its status.

    Args:
        status: its Status object.
        found: why there is none.
        runs: it is there all the same: it is busy, or does not talk to this user.
    """

    status: Mapping[str, Any] | None = None
    found: tuple[Finding, ...] = ()
    runs: bool = True


@dataclass(frozen=True, slots=True, kw_only=True)
class InspectedMachine:
    """Where to look, and what `MachineChecks` asks of k3s where no daemon runs.

    Args:
        config: what the daemon is told to read; empty: the default folders.
        environment: the daemon's.
    """

    config: Sequence[Path] = ()
    environment: Mapping[str, str]
    state_dir: Path
    paths: K3sPaths

    @property
    def has_begun(self) -> bool:
        """Whether k3s runs here."""
        return running_k3s() is not None

    @property
    def is_installed(self) -> bool:
        """Whether there is a k3s to run."""
        return find_binary(self.paths, self.environment) is not None

    @property
    def lacks(self) -> str | None:
        """A control group without which k3s ends on this machine, or None."""
        return cgroups.missing()

    def frozen_address(self) -> str | None:
        """Return the address that k3s here was first started with as an agent, if it was."""
        return frozen_address(self.paths)

    def health(self) -> Iterable[Finding]:
        """Return what is wrong with k3s here, and not seen from its answers."""
        return ending(self.paths, read_moment().wall_ms) if self.has_begun else ()


@dataclass(frozen=True, slots=True)
class Notes:
    """What was found so far: what is wrong, and by check what else there is to say."""

    items: list[Finding] = field(default_factory=list)
    said: dict[str, CheckResult] = field(default_factory=dict)

    def say(self, check: str, status: CheckStatus, seen: str, fix: str | None = None) -> None:
        """Say something of a check; what was said first stays."""
        self.said.setdefault(check, CheckResult(check=check, status=status, seen=seen, fix=fix))

    def attempt(self, check: str, look: Callable[[], Iterable[Finding] | None]) -> None:
        """Look once; what is refused, or cannot be read, is a finding."""
        try:
            self.items.extend(look() or ())
        except MeshdError as error:
            if isinstance(error.__cause__, PermissionError) and os.geteuid() != 0:
                self.say(check, "SKIP", NO_ROOT)
            else:
                self.items.append(error.finding)
        except PermissionError:
            self.say(check, "SKIP", NO_ROOT)


async def examine_machine(
    machine: InspectedMachine, answer: DaemonAnswer
) -> tuple[CheckResult, ...]:
    """Return all checks in their order, within twice `LOOK_S`."""
    notes = Notes()
    settings = _read_settings(machine, answer, notes)
    assumed = settings or _default_settings()
    wall_ms = read_moment().wall_ms
    notes.say(
        "clock", "OK", f"{datetime.fromtimestamp(wall_ms / 1000, tz=UTC):%Y-%m-%d %H:%M:%S} UTC"
    )
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_look_at_disk, machine, notes)
        nursery.start_soon(_look_up_names, settings, notes)
        if answer.status is not None:
            _hear(answer.status, notes)
            nursery.start_soon(_check_applications, answer.status, notes)
        else:
            notes.items.extend(unset_clock(wall_ms))
            nursery.start_soon(_look_alone, machine, assumed, answer, notes)
            nursery.start_soon(_ask_the_dht, assumed, notes)
    own = read_node_addresses(wanted=assumed.interface, vip=assumed.vip)
    notes.say("address", "OK", f"{own[0].ip} on {own[0].interface}" if own else "none is needed")
    k3s = find_binary(machine.paths, machine.environment)
    notes.say("k3s", "OK", str(k3s or "installed"))
    for check in CHECKS:
        notes.say(check, "SKIP", NO_DAEMON if settings is not None else NO_SETTINGS)
    return arrange(notes.items, notes.said)


def _read_settings(
    machine: InspectedMachine, answer: DaemonAnswer, notes: Notes
) -> Settings | None:
    """Return what the daemon would go by if it started now; None if it would not start."""
    config = machine.config or None
    sources = read_sources(config)
    places = [one.origin.path for one in sources.errors if one.origin is not None]
    if os.geteuid() != 0 and any(one and not os.access(one, os.R_OK) for one in places):
        notes.say("configuration", "SKIP", NO_ROOT)
        return None
    notes.say("configuration", "OK", ", ".join(sources.names) or NO_FILES)
    formed = in_formed_cluster(machine.state_dir)
    try:
        settings = load_settings(config, machine.environment, formed=formed)
    except MeshdError as error:
        if error.code == MISSING_CODE and answer.runs and not sources.files:
            own = "the daemon was given files of its own: name them with --config"
            del notes.said["configuration"]
            notes.say("configuration", "SKIP", own)
        else:
            notes.items.append(error.finding)
        return None
    notes.items.extend(configured_items(settings))
    last_day = last_day_of(settings.network)
    until = "" if last_day is None else f", lets new machines in until {last_day}"
    notes.say("token", "OK", f"of network {settings.network.network_id}{until}")
    if settings.vip is None:
        notes.say("virtual address", "SKIP", "none is set")
    return settings


def _default_settings() -> Settings:
    """Return those of a new file, for checks that need no more than the defaults."""
    text = draft(
        token=None, control_plane=None, nodes_max=None, vip=None, random_bytes=os.urandom
    )  # fmt: skip
    settings = examine(read_text(text, Path("a new file"))).settings
    assert settings is not None
    return settings


def _hear(status: Mapping[str, Any], notes: Notes) -> None:
    """Take over what the daemon says."""
    notes.items.extend(msgspec.convert(status["health"], list[Finding]))
    node, vip, endpoint = status["node"], status["vip"], status["cluster"]["endpoint"]
    formed = status["genesis"]["phase"] == "formed"
    if node["waiting_for"] is not None:
        more = "`meshd explain join` shows how far this machine is"
        notes.say("API" if formed else "other machines", "WARN", node["waiting_for"], more)
    notes.say("port 7946", "OK", "meshd listens on it")
    notes.say("meshd", "OK", f"it has been running for {span(node['uptime_s'])}")
    others = [one for one in status["nodes"] if one["path"] != "self" and one["state"] == "alive"]
    notes.say("other machines", "OK", f"{len(others)} answer" if others else "there are none")
    notes.say("ports of k3s", "OK", "no other program has them")
    if vip["address"] is None:
        notes.say("virtual address", "SKIP", "none is set")
    elif vip.get("problem"):
        seen = f"{vip['address']} {vip['problem']}"
        fix = "`meshd explain vip` says more" if formed else None
        notes.say("virtual address", "WARN" if formed else "SKIP", seen, fix)
    else:
        holder = f", held by {vip['holder']}" if vip["holder"] else ""
        standby = status.get("checks", {}).get("vip_standby")
        more = f"; {standby['message']}" if standby else ""
        notes.say("virtual address", "OK", f"{vip['address']}{holder}{more}")
    if formed and endpoint:
        notes.say("API", "OK", f"{endpoint} answers")
    notes.say("API", "SKIP", "the cluster has not formed")


async def _check_applications(status: Mapping[str, Any], notes: Notes) -> None:
    """Probe the VXLAN now, and take the other checks from the daemon."""
    await _probe_vxlan(status, notes)
    checks = msgspec.convert(status.get("checks", {}), dict[str, ClusterCheck])
    is_formed = status["genesis"]["phase"] == "formed"
    for key, name in _APPLICATION_CHECKS.items():
        if (check := checks.get(key)) is None:
            notes.say(name, "SKIP", NOT_PROBED if is_formed else "the cluster has not formed")
        elif check.state == "pending":
            notes.say(name, "WARN", check.text, "wait: it becomes a failure if it lasts")
        else:
            notes.say(name, "OK" if check.state == "ok" else "SKIP", check.text)
    notes.items.extend(single_replica_findings(status["cluster"].get("single_replicas", ())))


async def _probe_vxlan(status: Mapping[str, Any], notes: Notes) -> None:
    """Send a packet through the VXLAN to each machine whose k3s is ready."""
    ready = [one for one in status["nodes"] if (one["state"], one["k3s"]) == ("alive", "ready")]
    names = {one["node_ip"]: one["name"] for one in ready if one["path"] != "self"}
    if len(names) == len(ready):  # k3s is not ready here.
        return
    answers = await probe_all(names.keys() - {None}, within_s=LOOK_S)
    silent = [names[address] for address, has_answered in answers.items() if not has_answered]
    if silent and os.geteuid() != 0:  # Without a ping, a closed kubelet port looks the same.
        notes.say("pod network", "SKIP", NO_ROOT)
    elif silent and all(one.code != "MESH-3322" for one in notes.items):
        text = f"nothing comes back from {listed(silent)} through flannel's VXLAN"
        notes.items.append(Finding(code="MESH-3322", text=text, fix=VXLAN_FIX))
    elif answers:
        count = f"{len(answers)} of {len(names)} other machines"
        notes.say("pod network", "OK", f"{count} answered through flannel's VXLAN just now")


async def _look_alone(
    machine: InspectedMachine, settings: Settings, answer: DaemonAnswer, notes: Notes
) -> None:
    """Do what the daemon does at its start and afterwards, as far as that needs nobody else."""
    state_dir, paths, vip = machine.state_dir, machine.paths, settings.vip
    notes.items.extend(answer.found)

    def look_at_token() -> None:
        if load_identity(state_dir) is None:
            refuse_expired_token(settings.network, wall_ms=read_moment().wall_ms)

    notes.attempt("token", look_at_token)
    notes.attempt("disk", lambda: volatile_item(state_dir))
    notes.attempt("disk", lambda: refuse_unfit(paths))
    notes.attempt("k3s", lambda: refuse_foreign(paths, datetime.now(UTC)))
    if not answer.runs:
        notes.attempt("port 7946", lambda: refuse_taken(settings.listen))
    notes.say("port 7946", "OK", "meshd has it" if answer.runs else "it is free for meshd")
    checks = MachineChecks(
        settings=settings, cluster=machine, node=NodeId(""), is_new=False, state_dir=state_dir
    )
    if vip is not None and not machine.has_begun:
        checks.left_over.found = carried(read_interfaces(), vip)
        if checks.left_over.found is None and is_near(vip):
            said = await knock(vip, API_PORT, within_s=LOOK_S)
            # What accepts may be the cluster that this machine will join.
            checks.vip_answers = said == "refused"
            seen = "a machine answers there: the cluster's, if it has formed"
            notes.say("virtual address", "OK", f"{vip}: {seen if said == 'open' else 'it is free'}")
        notes.say("virtual address", "SKIP", f"{vip} is on no network of this machine")
    notes.items.extend(checks.health(None))
    notes.say("ports of k3s", "OK", "k3s has them" if machine.has_begun else "they are free")


async def _ask_the_dht(settings: Settings, notes: Notes) -> None:
    """Ask the first nodes of the DHT, if the files want that; a daemon that runs says it itself."""
    if (first := first_nodes(settings)) and not await is_answering(first, LOOK_S):
        notes.items.append(SILENCE)


async def _look_at_disk(machine: InspectedMachine, notes: Notes) -> None:
    """Write a little, as each vote does."""
    folder = existing(machine.state_dir)
    free = shutil.disk_usage(existing(machine.paths.data_dir)).free / (1 << 30)
    with trio.move_on_after(LOOK_S):
        try:
            took = await trio.to_thread.run_sync(time_write, folder, abandon_on_cancel=True)
        except PermissionError:
            notes.say("disk", "SKIP", NO_ROOT)
        except OSError as error:
            notes.items.append(refused(folder, error).finding)
        else:
            notes.say("disk", "OK", f"{free:.1f} GiB free, a write takes {took * 1000:.0f} ms")
    slow = f"the disk that holds {folder} has not finished a write for {LOOK_S:.0f} s"
    notes.say("disk", "WARN", slow, "look at it (dmesg, smartctl) and at what else keeps it busy")


async def _look_up_names(settings: Settings | None, notes: Notes) -> None:
    """Ask for the addresses of seeds that have names."""
    if settings is None:
        return
    seeds = [parse_tcp_address(seed) for seed in settings.seeds]
    names = sorted({seed.host for seed in seeds if seed.kind.startswith("dns")})
    if not names:
        notes.say("DNS", "SKIP", "p2p.meshd.seeds has no names")
    unknown = set(names)

    async def look_up(name: str) -> None:
        with suppress(OSError):
            await trio.socket.getaddrinfo(name, None)
            unknown.discard(name)

    with trio.move_on_after(LOOK_S):
        async with trio.open_nursery() as nursery:
            for name in names:
                nursery.start_soon(look_up, name)
    notes.items.extend(unknown_name(name) for name in sorted(unknown))
    notes.say("DNS", "OK", f"{', '.join(names)}: found")


def unknown_name(name: str) -> Finding:
    """Say that a seed cannot be found by its name."""
    return Finding(
        code="MESH-3346",
        severity="warning",
        text=f"no name server here knows {name}, which p2p.meshd.seeds or the token names",
    )
