"""The plan of `meshd deploy`: each host's obstacles and changes, from what was probed. No I/O."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import ip_address, ip_interface
from pathlib import Path

from meshd.cli.remote.hosts import Host
from meshd.cli.remote.packages import Package, version_key
from meshd.config.parse.encoding import decode_text
from meshd.config.shared_file import SharedFile
from meshd.errors import ConfigError, MeshdError

VERSION_MIN = (0, 3)
"""The first release with the options that `meshd deploy` uses on a machine."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Target:
    """The state that the hosts should reach. `is_new`: the file has not been written yet."""

    file: SharedFile
    is_new: bool
    packages: Sequence[Package]
    k3s_from: Path | None = None
    backup: Path | None = None
    adopts: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Change:
    """The work to do on one host."""

    host: Host
    package: Package | None
    writes_config: bool
    installs_k3s: bool

    @property
    def steps(self) -> list[str]:
        """A description of each step; empty if the host is up to date."""
        host, steps = self.host, []
        if self.package:
            verb = f"upgrade meshd {host.version} to" if host.version else "install meshd"
            steps.append(f"{verb} {self.package.version}")
        if self.writes_config:
            steps.append(f"{'change' if host.config else 'write'} the configuration")
        if self.installs_k3s:
            steps.append("install k3s")
        if host.has_foreign_k3s:
            steps.append("adopt k3s")
        elif not host.root:
            steps.append("wait for the cluster" if host.status else "start meshd")
        return steps or ["finish the interrupted run"] * host.is_unfinished


def plan_changes(hosts: Sequence[Host], target: Target) -> list[Change]:
    """Return the change for each host.

    Raises:
        MeshdError: it names every host that has an obstacle.
    """
    found = [f"{host.name}: {why}" for host in hosts for why in _obstacles(host, hosts, target)]
    if found := found or [*_cluster_obstacles(hosts, target)]:
        lines = "\n".join(found)
        raise MeshdError("MESH-7131", f"the checks failed, and nothing was changed:\n{lines}")
    root = cluster_root(hosts, target)
    wanted = target.file.pinned_to(root).text
    return [
        Change(
            host=host,
            package=_package_for(host, target),
            writes_config=not ((own := file_on(host)) and own.pinned_to(root).text == wanted),
            installs_k3s=target.k3s_from is not None and not host.has_k3s,
        )
        for host in hosts
    ]


def cluster_root(hosts: Sequence[Host], target: Target) -> bytes:
    """Return the fingerprint of the cluster; empty if it has not formed."""
    return target.file.token.network.cluster or next((one.root for one in hosts if one.root), b"")


def file_on(host: Host) -> SharedFile | None:
    """Return the valid meshd.yaml that is installed on a host, or None."""
    with suppress(ConfigError, UnicodeDecodeError):
        return SharedFile.parse(decode_text(host.config), Path("meshd.yaml"))
    return None


def _package_for(host: Host, target: Target) -> Package | None:
    """Return the newest package for a host, unless it has that one or a newer one."""
    kind = host.architecture, host.package_format
    found = next((one for one in target.packages if (one.architecture, one.format) == kind), None)
    if found is None or version_key(found.version) < version_key(host.version):
        return None
    return found if found.version != host.version or host.is_installing else None


def _obstacles(host: Host, hosts: Sequence[Host], target: Target) -> Iterator[str]:
    if host.ssh_error:
        yield f"`ssh {host.name}` must work without a prompt, but says: {host.ssh_error}"
    elif (first := next(one for one in hosts if one.identity == host.identity)) is not host:
        yield f"it is the same machine as {first.name}"
    elif host.system != "Linux" or host.architecture is None:
        yield f"it is {host.system} on {host.processor}, and meshd needs Linux on amd64 or arm64"
    elif host.sudo_error is not None:
        yield f"log in as root, or allow sudo without a password: {host.sudo_error}"
    else:
        yield from _system_obstacles(host, target)
        yield from _membership_obstacles(host, hosts, target)


def _system_obstacles(host: Host, target: Target) -> Iterator[str]:
    package = _package_for(host, target)
    if version_key(package.version if package else host.version) < VERSION_MIN:
        yield (
            f"there is no meshd_*_{host.architecture}.{host.package_format} for it: run `make "
            "package`, or name the packages' directory with --packages"
            if host.package_format
            else "no package can be installed on it: see `meshd manual install`"
        )
    if not host.has_init:
        yield "it runs neither systemd nor OpenRC"
    if not host.has_tar:
        yield "it has no `tar`: install that"
    if host.lacks_memory_cgroup:
        yield "k3s needs the memory cgroup: add cgroup_enable=memory to the kernel command line"
    if not (host.has_k3s or target.k3s_from or target.adopts or target.file.settings.fetches_k3s):
        how = "--k3s VERSION" if target.is_new else "p2p.meshd.k3s_version"
        yield f"it has no k3s, and none is named: add {how}, or --k3s-from DIR"


def _membership_obstacles(host: Host, hosts: Sequence[Host], target: Target) -> Iterator[str]:
    own, file = file_on(host), target.file
    is_other = own and own.settings.network.network_id != file.settings.network.network_id
    is_other = is_other or (host.has_state and not host.is_in_network)
    if host.has_foreign_k3s:
        if not target.adopts:
            yield "it already has a k3s cluster that meshd did not create: --adopt takes it over"
    elif is_other or host.root not in (b"", cluster_root(hosts, target)):
        yield (
            f"it belongs to a cluster, but {file.path} does not exist: name that cluster's file "
            "with --config. Each machine has a copy in /etc/meshd/config.d"
            if target.is_new
            else f"it belongs to another cluster than {file.path}"
        )
    elif host.other_config:
        yield f"{host.other_config} has a token, too: rename that file to meshd.yaml"


def _cluster_obstacles(hosts: Sequence[Host], target: Target) -> Iterator[str]:
    file, has_member = target.file, any(host.has_state for host in hosts)
    if target.adopts:
        if target.is_new and not any(host.was_server for host in hosts):
            yield "none of these machines is a k3s server, with which an adoption begins"
        return
    if file.token.network.cluster and not (has_member or target.backup):
        yield (
            f"{file.path} only joins its cluster: name one of that cluster's machines, too. For a "
            "new cluster, name a new file with --config; --restore a lost one from a backup"
        )
    most = file.settings.bounds.nodes_max
    if not cluster_root(hosts, target) and 0 < most < len(hosts):
        yield f"{file.path} bootstraps with at most {most} machines: add the others afterwards"
    if file.settings.vip is None or has_member:
        return
    vip = ip_address(file.settings.vip)
    owners = {ip_interface(one): host for host in hosts for one in host.addresses.split()}
    yield from (
        f"{host.name}: the VIP {vip} is its own address"
        for one, host in owners.items()
        if one.ip == vip
    )
    is_local = any(vip in one.network for one in owners)
    if target.is_new and owners and not is_local:
        yield f"the VIP {vip} is in no subnet of these machines"
