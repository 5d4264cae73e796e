"""Detect drift between the inputs of the running k3s and those of its next start.

k3s reads its binary, configuration and environment only at startup. Later changes wait for the next
start, which may follow a power cut of the whole site. So meshd compares `Launch.digests` (on disk
now) with `ProcessState.read` (at startup). Safe changes are applied in a rolling restart
(`upgrade.rolling_restart`); unsafe ones are reported.
"""

from __future__ import annotations

import glob
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from ipaddress import ip_address
from pathlib import Path

from meshd.domain.events import DesiredState
from meshd.domain.k3s_flags import parse_args
from meshd.domain.k3s_versions import (
    bare_version,
    etcd_incompatibility,
    is_newer,
    is_supported_skew,
    minor_of,
    version_numbers,
)
from meshd.k3s.datadir.paths import K3sPaths
from meshd.k3s.install.cgroups import CGROUP_V2_FIX, rejects_cgroup_v1
from meshd.k3s.launch.binary import Binaries
from meshd.k3s.launch.config_files import other_settings
from meshd.k3s.launch.environment import digests_of_variables
from meshd.k3s.reconcile.preconditions import version_skew
from meshd.supervisor.input_digests import digests
from roles import Finding

_READ_ONCE = frozenset(
    [
        *("admission-control-config-file", "audit-policy-file", "audit-webhook-config-file"),
        *("authentication-token-webhook-config-file", "authorization-webhook-config-file"),
        *("config", "egress-selector-config-file", "flannel-cni-conf", "flannel-conf"),
        *("image-credential-provider-config", "private-registry", "tracing-config-file"),
        *("vpn-auth-file",),
    ]
)
"""Flags of k3s and the Kubernetes components that name a file which is read only at startup.

Files that are reloaded on change are omitted, such as certificates, `authentication-config`,
`authorization-config` and `encryption-provider-config` (kube-apiserver).
"""

_RESOLVERS = (Path("/etc/resolv.conf"), Path("/run/systemd/resolve/resolv.conf"))
_METADATA_SERVICE = "169.254.169.254"


@dataclass(frozen=True, slots=True, kw_only=True)
class UpgradeVerdict:
    """The decision whether to restart k3s because the installed and running versions differ.

    Args:
        why: the reason to restart k3s with the installed version; "" if there is none.
        finding: the reason why the installed version is rejected, if the operator must act.
    """

    why: str = ""
    finding: Finding | None = None


def judge_upgrade(
    runs: str, binaries: Binaries, paths: K3sPaths, desired: DesiredState
) -> UpgradeVerdict:
    """Decide whether to switch to the installed k3s version.

    Args:
        runs: the running version; "" if unknown.
        desired: gives the servers' version, which a worker must not exceed.
    """
    offered = binaries.installed_version
    old, new = minor_of(runs), minor_of(offered)
    names = bare_version(offered), bare_version(runs)
    if old is not None and new is None and offered:
        fix = f"reinstall {names[1]} or a later release; `k3s --version` must print its version"
        return _rejected(binaries, names, "meshd cannot compare that version number", fix)
    if old is None or new is None or version_numbers(runs) == version_numbers(offered):
        return UpgradeVerdict()
    limit = minor_of(desired.servers_version) if desired.seat == "worker" else None
    if is_supported_skew(runs, offered) if limit is None else new <= limit:
        if (against := _objection(runs, binaries, paths, desired)) is not None:
            return _rejected(binaries, names, *against)
        waits = binaries.is_held and is_newer(offered, runs)
        return UpgradeVerdict(why="" if waits else f"{offered} is installed, but {runs} is running")
    if limit is not None and new <= (limit[0], limit[1] + 1):
        return UpgradeVerdict()  # Servers are upgraded first.
    return _rejected(binaries, names, *_skew_error(names, old, new, limit or old))


def _objection(
    runs: str, binaries: Binaries, paths: K3sPaths, desired: DesiredState
) -> tuple[str, str] | None:
    """Return (reason, fix) against a version that Kubernetes' skew policy allows, or None."""
    offered = binaries.installed_version
    if binaries.rejection is not None and binaries.has_failed(binaries.fingerprint):
        fix = "install another version on all machines, or this one again to retry it"
        return f"it was rolled back, because it {binaries.rejection.why}", fix
    if binaries.is_overwritten and version_numbers(offered) < version_numbers(runs):
        why = f"meshd's copy {binaries.cached} was upgraded instead of the installed binary"
        return why, f"install {bare_version(runs)}, or a newer one"
    if rejects_cgroup_v1(offered, paths):
        return "this machine uses cgroup v1", CGROUP_V2_FIX
    return None if desired.seat == "worker" else etcd_incompatibility(runs, offered)


def _skew_error(
    names: tuple[str, str], old: tuple[int, int], new: tuple[int, int], before: tuple[int, int]
) -> tuple[str, str]:
    """Return (reason, fix) for a downgrade, or for an upgrade that skips a minor version."""
    offered, runs = names
    if new < old:
        fix = (
            f"reinstall {runs} or a newer version. To downgrade, restore the cluster from a "
            "backup taken with the older version (`meshd bootstrap reset --from-snapshot FILE "
            "--roll-back`)"
        )
        return "the cluster's data was written by a newer version", fix
    next_one = f"v{before[0]}.{before[1] + 1}"
    fix = f"install a {next_one} release on all machines first, and {offered} once they all run it"
    return "it skips a minor version", fix


def must_switch_now(
    binaries: Binaries, paths: K3sPaths, desired: DesiredState, *, loops: bool
) -> bool:
    """Return whether to use the installed binary at once, because the cached one cannot work.

    This bypasses the rolling upgrade. `loops`: k3s is crash-looping, or was stopped for an upgrade.
    """
    if binaries.cached is None or desired.seat == "none":
        return False
    if loops:
        released = replace(binaries, is_held=False)  # Waiting for an image would keep k3s down.
        return judge_upgrade(binaries.version, released, paths, desired).why != ""
    has_begun = paths.may_have_joined if desired.seat == "worker" else paths.etcd_log.exists()
    if has_begun:
        return False
    versions = (binaries.version, binaries.installed_version)
    kept, offered = (version_skew(one, desired.servers_version, desired.seat) for one in versions)
    return kept is not None and offered is None


def _rejected(binaries: Binaries, names: tuple[str, str], why: str, fix: str) -> UpgradeVerdict:
    """Return a verdict whose finding explains why the installed k3s is not used."""
    offered, runs = names
    what = f"k3s {offered} is installed on this machine, but {runs} is running: {why}"
    is_kept = binaries.cached is not None
    goes_on = f"meshd keeps running {runs}" if is_kept else "k3s switches at its next start"
    found = Finding(
        code="MESH-5037",
        severity="warning" if is_kept else "error",
        text=f"{what}. {goes_on}",
        fix=fix,
    )
    return UpgradeVerdict(finding=found)


def sources(paths: K3sPaths, words: Iterable[str]) -> tuple[str, ...]:
    """Return glob patterns of the files that k3s reads at startup, other than meshd's own.

    Args:
        words: k3s' command line, without the binary and the subcommand.

    Raises:
        OSError: a configuration file cannot be read.
    """
    config, containerd = paths.config_dir, paths.agent / "etc" / "containerd"
    others = [
        *(paths.config, config / "registries.yaml"),
        *(containerd / "config.toml.tmpl", containerd / "config-v3.toml.tmpl"),
        *(containerd / "blockio_config.yaml", containerd / "rdt_config.yaml"),
    ]
    settings = [*parse_args(tuple(words)), *other_settings(paths)]
    return (
        *(glob.escape(str(path)) for path in others),
        *(glob.escape(path) for path in _flag_files(settings)),
        f"{glob.escape(str(paths.drop_in.parent))}/*.y*ml",
        f"{glob.escape(str(containerd))}/config*.toml.d/*.toml",
        f"{glob.escape(str(paths.agent / 'etc' / 'kubelet.conf.d'))}/*.conf",
    )


def _flag_files(settings: Iterable[tuple[str, str]]) -> Iterator[str]:
    """Yield the paths that flags name and that are read only at startup."""
    for flag, value in settings:
        name, path = flag, value
        if flag.endswith("-arg"):  # Passed to the kubelet or another component: "config=/path".
            name, _, path = value.lstrip("-").partition("=")
        if name in _READ_ONCE and path.startswith("/"):
            yield path


def current_digests(patterns: Iterable[str]) -> dict[str, str]:
    """Return digests of the files and variables that k3s would read if it started now."""
    return digests(patterns) | digests_of_variables()


def changed(before: Mapping[str, str], now: Mapping[str, str]) -> list[str]:
    """Return the files that were changed, created or removed since k3s read them."""
    return sorted(path for path in before.keys() | now.keys() if before.get(path) != now.get(path))


def uses_fallback_dns(paths: K3sPaths, resolvers: Iterable[Path] = _RESOLVERS) -> bool:
    """Return whether pods use k3s' public fallback DNS although the host now has name servers.

    k3s chooses at startup, and writes its choice into the kubelet's configuration (k3s
    pkg/agent/config/config.go, locateOrGenerateResolvConf).
    """
    substitute = re.escape(str(paths.agent / "etc" / "resolv.conf"))
    config = _text_of(paths.agent / "etc/kubelet.conf.d/00-k3s-defaults.conf")
    uses_it = re.search(rf"^resolvConf: ['\"]?{substitute}\b", config, re.MULTILINE) is not None
    return uses_it and any(map(_has_name_servers, resolvers))


def _text_of(file: Path) -> str:
    try:
        return file.read_text(errors="replace")
    except OSError:
        return ""


def _has_name_servers(file: Path) -> bool:
    """Return whether k3s would accept this resolv.conf for pods."""
    found = re.findall(r"^nameserver\s+(\S*)", _text_of(file), re.MULTILINE)
    return bool(found) and all(map(_is_for_pods, found))


def _is_for_pods(server: str) -> bool:
    try:
        address = ip_address(server)
    except ValueError:
        return False
    is_near = address.is_loopback or address.is_link_local or address.is_multicast
    return server == _METADATA_SERVICE or not (is_near or address.is_unspecified)
