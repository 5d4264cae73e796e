"""Lifecycle of a lab, with one method for each `meshd demo` command that changes it.

Invariant: every resource is either recorded in `lab.json` or can be found by name. A failure while
building a lab removes what was built.
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from meshd.errors import MeshdError
from meshd.host.launcher import module_command
from simulations.lab import cleanup
from simulations.lab.base.paths import (
    BEHIND_NAT_MAX,
    DISKS,
    NODES_MAX,
    LabPaths,
    NatConfig,
    NatKind,
    NodePaths,
)
from simulations.lab.base.shell import require
from simulations.lab.net import bridges, nat
from simulations.lab.node import binaries, cloudconfig, pods, power, state_file
from simulations.lab.node import stock_k3s as stock
from simulations.lab.node.boot import BootSpec
from simulations.lab.node.enter import init_pid, node_environment
from simulations.lab.node.state_file import LabRecord, NodeRecord
from simulations.lab.node.zygote import Zygote

_SEEDS = 3


@dataclass(frozen=True, slots=True, kw_only=True)
class LabSpec:
    """Requested size and options of a new lab.

    Args:
        nodes: the number of nodes on the LAN, 1 to 139.
        nat: the number of additional nodes behind NAT, 0 to 39.
        per_box: the number of those that share a site and its NAT, 1 to 39.
        nat_kind: the type of NAT.
        control_plane: the number of servers in the generated cloud-config.
        nodes_max: the token's limit on voters; None uses the default.
        k3s: a real k3s binary; None for the fake k3s.
        agents: with a real k3s, whether the nodes run pods.
        images: the directory of image archives; None means `images/` beside the binary.
        stock: run k3s with its default components, which needs its air-gap images.
        config: a cloud-config to use instead of the generated one.
        forks: false starts every daemon as a new process, not as a fork of the zygote.
        boots: false leaves the nodes powered off.
        ipv6: make the LAN IPv6-only.
        repair_after: the delay before a dead server is replaced, in the generated cloud-config.
    """

    nodes: int = 5
    nat: int = 0
    per_box: int = 1
    nat_kind: NatKind = "symmetric"
    control_plane: int = 3
    nodes_max: int | None = None
    k3s: Path | None = None
    agents: bool = True
    images: Path | None = None
    stock: bool = False
    config: Path | None = None
    forks: bool = True
    boots: bool = True
    ipv6: bool = False
    repair_after: str = cloudconfig.REPAIR_AFTER_DEFAULT


class Lab:
    """A running lab, with operations to boot, kill, wipe and partition its nodes."""

    def __init__(self, paths: LabPaths, record: LabRecord) -> None:
        self.paths = paths
        self.record = record

    @classmethod
    def load(cls, paths: LabPaths) -> Lab:
        """Return the running lab at these paths; raise MeshdError if there is none."""
        record = state_file.load(paths)
        return cls(replace(paths, ipv6=record.ipv6, per_box=record.per_box), record)

    @classmethod
    def up(cls, paths: LabPaths, spec: LabSpec, environment: Mapping[str, str]) -> Lab:
        """Build a lab and boot its nodes. `STANDIN_*` in `environment` is passed to the fake k3s.

        Raises:
            MeshdError: a lab of this name is up, a prerequisite is missing, or the build failed.
                A failed build leaves nothing behind.
        """
        paths = replace(paths, ipv6=spec.ipv6, per_box=spec.per_box)
        with state_file.locked():
            if paths.record_file.exists():
                raise MeshdError("MESH-8002", f"a lab named {paths.lab} is already running")
            record = _preflight(paths, spec, environment)
            if cleanup.exists(paths):
                cleanup.remove(paths)  # Leftovers of a crashed lab.
            try:
                return cls._build(paths, record, spec)
            except BaseException:
                cleanup.remove(paths)
                raise

    @classmethod
    def _build(cls, paths: LabPaths, record: LabRecord, spec: LabSpec) -> Lab:
        paths.directory.mkdir(mode=0o700)
        cleanup.prepare_host(_disks(record))
        binaries.install(paths, spec.k3s, record.environment)
        if spec.k3s is not None and record.runtime is not None and record.is_stock:
            stock.prepare(paths, record.runtime, spec.k3s)
        text = (
            cloudconfig.read(spec.config)
            if spec.config is not None
            else cloudconfig.generate(
                nodes=spec.nodes + spec.nat,
                control_plane=spec.control_plane,
                k3s=_kind(record),
                vip=paths.vip,
                nodes_max=spec.nodes_max,
                seeds=_seeds(paths, spec),
                repair_after=spec.repair_after,
            )
        )
        _write_secret(paths.cloud_config, text)
        record.control_plane, record.vip = cloudconfig.size_and_vip(text)
        bridges.make_lan(paths)
        lab = cls(paths, record)
        for _ in range(spec.nodes):
            lab._make_node()
        for _ in range(spec.nat):
            lab._make_node(NatConfig(kind=spec.nat_kind))
        record.imports_s = Zygote(paths).start(forks=spec.forks)
        state_file.save(paths, record)
        if spec.boots:
            for name in record.names():
                lab._boot(paths.node(name))
        return lab

    def node(self, name: str) -> NodePaths:
        """Return a node's paths; raise MeshdError if there is no such node."""
        if name not in self.record.names():
            raise MeshdError(
                "MESH-8004",
                f"the lab has no machine {name}",
                fix=f"name one of {', '.join(self.record.names())}",
            )
        return self.paths.node(name)

    def nodes(self) -> tuple[NodePaths, ...]:
        """Return the paths of all nodes."""
        return tuple(self.paths.node(name) for name in self.record.names())

    def add(self) -> str:
        """Create and boot one more node with the same cloud-config; return its name."""
        with state_file.locked():
            self.record = state_file.load(self.paths)
            if self._next_name("n") == f"n{NODES_MAX + 1}":
                raise _node_count_error(NODES_MAX + 1)
            name = self._make_node()
            state_file.save(self.paths, self.record)
            self._boot(self.paths.node(name))
        return name

    def start(self, name: str, *, command: tuple[str, ...] = ()) -> bool:
        """Boot a node from its disk; return false if it is already running.

        If `command` is given, it runs instead of the daemon, and is restarted whenever it exits.
        """
        node = self.node(name)
        with state_file.locked():
            if init_pid(node) is not None:
                return False
            # Kill any orphans of an init process that was killed on its own.
            bridges.kill_all(node.namespace)
            self._boot(node, command)
        return True

    def kill(self, name: str) -> bool:
        """Cut a node's power; return false if it was down already."""
        node = self.node(name)
        with state_file.locked():
            ran = bool(bridges.pids(node.namespace))
            power.cut(node)
            node.init_pid_file.unlink(missing_ok=True)
        return ran

    def shut_down(self, name: str) -> None:
        """Stop a node's processes gracefully, then cut its power."""
        power.stop_services(self.node(name))
        self.kill(name)

    def wipe(self, name: str) -> None:
        """Erase a stopped node's disk; raises MeshdError while the node runs."""
        node = self.node(name)
        with state_file.locked():
            if bridges.pids(node.namespace):
                raise MeshdError("MESH-8006", f"{name} is running, so its disk cannot be erased")
            # Keep the top-level directories, because the node mounts them.
            subprocess.run(["find", node.disk, "-mindepth", "2", "-xdev", "-delete"], check=True)

    def set_clock(self, name: str, offset_s: float) -> None:
        """Offset meshd's wall clock on a node, running or not. k3s keeps the host's time.

        CLOCK_REALTIME has no namespace (time_namespaces(7)), so the daemon reads the offset from a
        file.
        """
        self.node(name).wall_offset.write_text(f"{offset_s}\n", encoding="ascii")

    def site_members(self, names: Sequence[str]) -> tuple[NodePaths, ...]:
        """Return the named nodes, and all nodes that share a NAT with one of them."""
        ports = {self.node(name).port for name in names}
        return tuple(node for node in self.nodes() if node.port in ports)

    def partition(self, names: Sequence[str]) -> tuple[str, ...]:
        """Partition nodes from the rest. Each side keeps a working LAN.

        Return the names of the partitioned nodes, including those that share a NAT with a named
        one.
        """
        nodes = self.site_members(names)
        with state_file.locked():
            self.record = state_file.load(self.paths)
            side = max(node.side for node in self.record.nodes) + 1
            bridges.make_bridge(self.paths.lan, bridges.bridge(side))
            self._move(nodes, side)
        return tuple(node.name for node in nodes)

    def heal(self) -> tuple[str, ...]:
        """End all network partitions; return the nodes that were partitioned."""
        with state_file.locked():
            self.record = state_file.load(self.paths)
            apart = tuple(node.name for node in self.record.nodes if node.side)
            self._move([self.paths.node(name) for name in apart], 0)
        return apart

    def configure_nat(
        self, name: str, *, kind: NatKind | None = None, loss: int | None = None
    ) -> NatConfig:
        """Reconfigure the NAT of a node's site, and return the new settings.

        Args:
            kind: the type of NAT, applied to new connections only; None keeps the current one.
            loss: packet loss in percent, in each direction; None keeps the current value.

        Raises:
            MeshdError: the node is not behind NAT.
        """
        node = self.node(name)
        if not node.is_behind_nat:
            raise MeshdError("MESH-8012", f"{name} is not behind NAT")
        with state_file.locked():
            old, behind = node.nat, self.site_members([name])
            addresses = [one.address for one in behind]
            new = NatConfig(
                kind=old.kind if kind is None else kind, loss=old.loss if loss is None else loss
            )
            if new != old:
                nat.configure(node, new)
            for one, address in zip(behind, addresses, strict=True):
                if one.address != address:
                    bridges.set_address(one)
        return new

    def _move(self, nodes: Iterable[NodePaths], side: int) -> None:
        moved = list(nodes)
        bridges.move_ports(moved, side)
        names = {node.name for node in moved}
        for entry in self.record.nodes:
            if entry.name in names:
                entry.side = side
        state_file.save(self.paths, self.record)

    def _next_name(self, letter: str) -> str:
        return f"{letter}{sum(name[0] == letter for name in self.record.names()) + 1}"

    def _make_node(self, nat_config: NatConfig | None = None) -> str:
        name = self._next_name("n" if nat_config is None else "r")
        node = self.paths.node(name)
        for directory in _disks(self.record).values():
            (node.disk / directory).mkdir(parents=True, mode=0o700)
        node.home.mkdir(mode=0o700)
        node.log.parent.mkdir()
        _write_secret(node.cloud_config, self.paths.cloud_config.read_text(encoding="utf-8"))
        if nat_config is not None:
            nat.make_node(node, nat_config)
        else:
            bridges.make_node(node)
            if (
                self.record.runtime is not None and not self.record.is_stock
            ):  # Stock k3s has flannel.
                bridges.route_pods(node)
        self.record.nodes.append(NodeRecord(name=name))
        return name

    def _boot(self, node: NodePaths, override: tuple[str, ...] = ()) -> None:
        bridges.power_on(node)
        bridges.configure_extra_interfaces(node)
        disks, runtime = _disks(self.record), self.record.runtime
        read_only: tuple[tuple[str, str], ...] = ()
        if runtime is not None and runtime.stock:
            stock.provision_agent(node.k3s_dir / "agent", runtime)
            read_only = stock.read_only_mounts(self.paths)
        elif runtime is not None:
            pods.provision(node, runtime)
            read_only = ((runtime.images, str(pods.IMAGES)),)
        environment = node_environment(node, self.record.environment)
        environment["MESHD_BOOT_ID"] = os.urandom(8).hex()
        command = module_command("meshd.cli", "daemon", "--config", str(node.cloud_config))
        pid = Zygote(self.paths).boot(
            BootSpec(
                name=node.name,
                namespace=node.namespace,
                binds=tuple((str(node.disk / disks[at]), str(at)) for at in disks),
                environment=environment,
                cloud_config=str(node.cloud_config),
                log=str(node.log),
                exits=str(node.exits),
                argv=override or (() if self.record.forks else command),
                group="" if runtime is None else node.namespace,
                read_only=read_only,
                sysctls={} if runtime is None else pods.SYSCTLS,
            )
        )
        node.init_pid_file.write_text(str(pid), encoding="ascii")


def down(paths: LabPaths) -> bool:
    """Remove a lab; return false if there was none.

    Raises:
        MeshdError: the caller is not root, or a resource could not be removed.
    """
    with state_file.locked():
        if not cleanup.exists(paths):
            return False
        cleanup.remove(paths)
    return True


def _preflight(paths: LabPaths, spec: LabSpec, environment: Mapping[str, str]) -> LabRecord:
    """Run the preflight checks, and return the lab's initial record. Creates nothing."""
    require("ip", purpose="its networks")
    if not 1 <= spec.nodes <= NODES_MAX:
        raise _node_count_error(spec.nodes)
    if spec.nat:
        require("nft", purpose="NAT")
        if spec.nat > BEHIND_NAT_MAX:
            what = f"1 to {BEHIND_NAT_MAX} machines can be behind NAT, not {spec.nat}"
            raise MeshdError("MESH-8016", what)
        if not 1 <= spec.per_box <= BEHIND_NAT_MAX:
            what = f"1 to {BEHIND_NAT_MAX} machines can share a NAT, not {spec.per_box}"
            raise MeshdError("MESH-8016", what)
        if spec.ipv6:
            raise MeshdError(
                "MESH-8012", "the lab has no NAT for IPv6", fix="leave out --ipv6 or --nat"
            )
    if spec.k3s is None:
        require("etcd", purpose="the fake k3s, which runs a real etcd")
    version = binaries.version_of(spec.k3s)
    runtime = None
    if spec.k3s is not None and spec.agents:
        runtime = pods.find_runtime(spec.k3s, spec.images, stock=spec.stock)
    return LabRecord(
        lab=paths.lab,
        k3s_version=version,
        standin=spec.k3s is None,
        forks=spec.forks,
        control_plane=None,
        vip=None,
        imports_s=0.0,
        environment={
            name: value for name, value in environment.items() if name.startswith("STANDIN_")
        },
        nodes=[],
        ipv6=spec.ipv6,
        per_box=spec.per_box,
        runtime=runtime,
    )


def _seeds(paths: LabPaths, spec: LabSpec) -> tuple[str, ...]:
    """Return the LAN addresses that nodes behind NAT use as seeds; empty without such nodes."""
    seeds = min(spec.nodes, _SEEDS) if spec.nat else 0
    return tuple(paths.node(f"n{number + 1}").address for number in range(seeds))


def _kind(record: LabRecord) -> cloudconfig.Kind:
    if record.standin:
        return "stand-in"
    if record.runtime is None:
        return "servers"
    return "stock" if record.is_stock else "whole"


def _disks(record: LabRecord) -> dict[Path, str]:
    """Map each persistent directory of a node to its backing directory on the node's disk."""
    return DISKS if record.runtime is None else DISKS | pods.DISKS


def _write_secret(path: Path, text: str) -> None:
    """Write a file that only root can read, because it contains the token."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    with os.fdopen(descriptor, "w", encoding="utf-8") as file:
        file.write(text)


def _node_count_error(nodes: int) -> MeshdError:
    return MeshdError("MESH-8016", f"a lab has 1 to {NODES_MAX} machines, not {nodes}")
