"""Parse the user's k3s arguments, and extract the settings that all servers must share.

k3s compares these when a server joins, and rejects it with `critical configuration value mismatch
between servers` (k3s, pkg/daemons/config/types.go: CriticalControlArgs). Spelling is ignored:
order, `--flag value` or `--flag=value`, and explicit defaults.

k3s does not compare a server that already has a database (k3s pkg/cluster/bootstrap.go,
shouldBootstrapLoad). So the settings in `CHANGEABLE` take effect in a rolling restart.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from ipaddress import ip_address, ip_network
from itertools import product

Pairs = tuple[tuple[str, str], ...]
"""Settings as (flag or key, canonical value)."""

RESERVED = frozenset(
    [
        *("agent-token", "agent-token-file", "cluster-init", "cluster-reset"),
        *("cluster-reset-restore-path", "config", "data-dir", "datastore-endpoint"),
        *("disable-apiserver", "disable-etcd", "https-listen-port", "node-ip", "node-name"),
        *("server", "supervisor-port", "token", "token-file", "with-node-id"),
    ]
)
"""k3s flags that only meshd may set: they select the cluster, node identity, ports and paths.

Users may not repeat them, because k3s lets later files, flags and variables override earlier ones
(k3s pkg/configfilearg/parser.go).
"""

RESERVED_VARIABLES = frozenset(
    ["K3S_URL", "K3S_CONFIG_FILE"] + [f"K3S_{flag.upper().replace('-', '_')}" for flag in RESERVED]
)
"""The environment variables of k3s that correspond to the `RESERVED` flags."""

_SHORT = {
    "c": "config",
    "d": "data-dir",
    "i": "node-ip",
    "l": "log",
    "o": "write-kubeconfig",
    "s": "server",
    "t": "token",
}
_FLAGS = (
    "disable-cloud-controller",
    "disable-helm-controller",
    "disable-network-policy",
    "embedded-registry",
    "flannel-external-ip",
    "flannel-ip-masq-disable-random-fully",
    "flannel-ipv6-masq",
    "secrets-encryption",
    "supervisor-metrics",
)
SWITCHES = frozenset(
    [
        *("alsologtostderr", "cluster-init", "cluster-reset", "debug", "disable-agent"),
        *("disable-apiserver", "disable-apiserver-lb", "disable-cloud-controller"),
        *("disable-controller-manager", "disable-default-registry-endpoint", "disable-etcd"),
        *("disable-helm-controller", "disable-kube-proxy", "disable-network-policy"),
        *("disable-scheduler", "docker", "embedded-registry", "enable-pprof"),
        *("etcd-disable-snapshots", "etcd-expose-metrics", "etcd-s3", "etcd-s3-insecure"),
        *("etcd-s3-skip-ssl-verify", "etcd-snapshot-compress", "flannel-external-ip"),
        *("flannel-ipv6-masq", "kine-tls", "nonroot-devices", "prefer-bundled-bin"),
        *("protect-kernel-defaults", "rootless", "secrets-encryption", "selinux"),
        *("supervisor-metrics", "tls-san-security", "with-node-id"),
    ]
)
"""Boolean k3s flags, which take no separate value (k3s pkg/cli/cmds, 1.32 to 1.36)."""

PER_NODE_FLAGS = frozenset(
    [
        *("advertise-address", "bind-address", "container-runtime-endpoint", "debug"),
        *("default-runtime", "docker", "flannel-cni-conf", "flannel-conf", "flannel-iface"),
        *("image-credential-provider-bin-dir", "image-credential-provider-config"),
        *("image-service-endpoint", "kube-proxy-arg", "kubelet-arg", "lb-server-port", "log"),
        *("node-external-dns", "node-external-ip", "node-internal-dns", "node-label"),
        *("node-taint", "nonroot-devices", "pause-image", "prefer-bundled-bin"),
        *("private-registry", "protect-kernel-defaults", "resolv-conf", "selinux"),
        *("snapshotter", "tls-san", "v", "vmodule", "vpn-auth", "vpn-auth-file"),
    ]
)
"""Per-node k3s flags, which may differ between servers (`k3s server --help`, v1.35)."""

_HIDDEN_FLAG = (
    r"(?<![\w-])(?:--?t(?! +(?:nat|mangle|filter|raw)(?!\S))"  # Except iptables' `-t TABLE`.
    r"|--?(?!-|secrets-encryption|[a-z0-9-]*file(?![\w-]))"
    r"[a-z0-9-]*(?:token|endpoint|password|secret|[a-z0-9]-key|vpn-auth)[a-z0-9-]*)"
)
_HIDDEN_VARIABLE = r"(?<![A-Z0-9_])[A-Z0-9_]*(?:TOKEN|SECRET|PASSWORD|KEY)[A-Z0-9_]*="
SECRET_VALUE = re.compile(
    rf"""({_HIDDEN_FLAG}(?:=| +)|{_HIDDEN_VARIABLE})(?:"[^"\n]*"|'[^'\n]*'|\S+)"""
)
"""Matches a secret in a command line. Group 1, the text before the value, is safe to show."""
SECRET_FOLLOWS = re.compile(rf"{_HIDDEN_FLAG}\s*$")
"""Matches a trailing flag whose value, the next word, is a secret."""

DEFAULTS = {
    "cluster-cidr": "10.42.0.0/16",
    "cluster-dns": "",  # The tenth address of service-cidr.
    "cluster-domain": "cluster.local",
    "egress-selector-mode": "agent",
    "flannel-backend": "vxlan",
    "secrets-encryption-provider": "aescbc",
    "service-cidr": "10.43.0.0/16",
}

_OFF_ON = ("false", "true")
CHANGEABLE = {
    "disable-cloud-controller": _OFF_ON,
    "disable-helm-controller": _OFF_ON,
    "disable-network-policy": _OFF_ON,
    "disable-service-lb": _OFF_ON,
    "egress-selector-mode": ("agent", "cluster", "disabled", "pod"),
    "embedded-registry": _OFF_ON,
    "flannel-external-ip": _OFF_ON,
    "flannel-ip-masq-disable-random-fully": _OFF_ON,
    "flannel-ipv6-masq": _OFF_ON,
    "secrets-encryption-provider": ("aescbc", "secretbox"),
    "supervisor-metrics": _OFF_ON,
}
"""Critical settings that a running cluster can change, with their values, the default first.

The others are fixed. Nodes, Services and pods keep their CIDRs, DNS address and domain. Machines
with different flannel backends cannot reach each other's pods. A server without
`secrets-encryption` cannot read what a server with it has written.
"""

READ_BY_AGENTS = frozenset(CHANGEABLE) - {
    "disable-helm-controller",
    "disable-service-lb",
    "secrets-encryption-provider",
}
"""Changeable settings that an agent fetches only at its start (k3s pkg/agent/config/config.go)."""


def critical_settings(args: Sequence[str], *, embedded_registry: bool) -> Pairs:
    """Return (flag, canonical value) of all critical settings, with defaults, sorted by flag.

    `RESERVED` flags are left out, because meshd makes them equal on all servers.
    """
    given: dict[str, list[str]] = {}
    for name, value in parse_args(args):
        given.setdefault(name, []).append(value)
    settings = {name: given.get(name, ["false"])[-1] for name in _FLAGS}
    for name, default in DEFAULTS.items():
        settings[name] = _canonical(name, ",".join(given.get(name, [default])))
    if embedded_registry:
        settings["embedded-registry"] = "true"
    settings["disable-service-lb"] = "true" if "servicelb" in disabled_components(args) else "false"
    settings["datastore-endpoint"] = ""  # Older meshd versions include it in the hash.
    return tuple(sorted(settings.items()))


def changeable_settings(args: Sequence[str], *, embedded_registry: bool) -> Pairs:
    """Return the settings in `CHANGEABLE` that do not have their default."""
    critical = critical_settings(args, embedded_registry=embedded_registry)
    return _without_defaults(critical)


@lru_cache(maxsize=64)
def recover_changeable(unusual: Pairs, settings_hash: str) -> Pairs | None:
    """Recover the changeable settings from a hash. Return None if a fixed setting differs.

    A plan stores only the hash of all critical settings, so this tries each combination: at most
    4096, and the result is cached.

    Args:
        unusual: a machine's non-default critical settings.
        settings_hash: `Settings.settings_hash` of the cluster.
    """
    defaults = critical_settings((), embedded_registry=False)
    settings = dict((*defaults, ("kubevip.eip", ""), *unusual))
    choices = (dict.fromkeys((settings[flag], *values)) for flag, values in CHANGEABLE.items())
    for values in product(*choices):
        settings.update(zip(CHANGEABLE, values, strict=True))
        if hashlib.sha256(json.dumps([*settings.items()]).encode()).hexdigest() == settings_hash:
            return _without_defaults(settings.items())
    return None


def fits_cluster(unusual: Pairs, own_hash: str, cluster_hash: str) -> bool:
    """Return whether a machine's critical settings match the cluster's, changeable ones aside."""
    return own_hash == cluster_hash or recover_changeable(unusual, cluster_hash) is not None


def replace_changeable(args: Sequence[str], wanted: Pairs) -> tuple[str, ...]:
    """Return `args` with the changeable settings replaced by `wanted`, and the rest unchanged."""
    numbered = [*numbered_args(args)]
    ends = [*(start for start, _, _ in numbered[1:]), len(args)]
    words = [
        "--disable=servicelb" if flag == "disable-service-lb" else f"--{flag}={value}"
        for flag, value in _without_defaults(wanted)
    ]
    for (start, flag, _), end in zip(numbered, ends, strict=False):
        given = args[start:end]
        if flag == "disable":
            words += [
                f"--disable={one}" for one in disabled_components(given) if one != "servicelb"
            ]
        elif flag not in CHANGEABLE:
            words += given
    return tuple(words)


def _without_defaults(settings: Iterable[tuple[str, str]]) -> Pairs:
    changeable = ((flag, value) for flag, value in settings if flag in CHANGEABLE)
    return tuple((flag, value) for flag, value in changeable if value != CHANGEABLE[flag][0])


def disabled_components(args: Sequence[str]) -> list[str]:
    """Return the packaged components that `--disable` names."""
    named = (value for name, value in parse_args(args) if name == "disable")
    return ",".join(named).replace(" ", "").split(",")


def is_reserved(flag: str) -> bool:
    """Return whether only meshd may set this flag, given long or short and without dashes."""
    return long_flag(flag) in RESERVED


def long_flag(flag: str) -> str:
    """Return the long name of a flag that is given without dashes."""
    return _SHORT.get(flag, flag)


def reserved_conflict(
    words: Sequence[str],
    variables: Iterable[str],
    files: Iterable[tuple[str, Iterable[str] | None]],
) -> str | None:
    """Return a message if the user's k3s settings override a reserved one, else None.

    Args:
        words: the arguments, as in `k3s.args`.
        variables: the variable names, as in `k3s.env`.
        files: (path, keys) of k3s' other configuration files; keys are None if unreadable.
    """
    for flag, _ in parse_args(words):
        if is_reserved(flag):
            return f"k3s.args has --{flag}, which meshd manages: remove it"
    for name in variables:
        if name in RESERVED_VARIABLES:
            return f"k3s.env has {name}, which meshd manages: remove it"
    for path, keys in files:
        if keys is None:
            return f"{path} is not YAML that meshd can parse: correct it"
        for key in keys:
            if is_reserved(key.removesuffix("+")):
                return f"{path} has {key}, which meshd manages: remove it"
    return None


def reset_flags(snapshot: str) -> tuple[str, ...]:
    """Return the k3s flags that reset etcd's membership, and restore `snapshot` if it is given.

    If backups go to S3, k3s reads the path as an object name, so S3 is disabled for this start
    (docs.k3s.io, "etcd-snapshot": restoring from a local file). That also avoids looking up the S3
    Secret, which k3s refuses to do without a running cluster (k3s pkg/etcd/etcd.go, Reset).
    """
    if not snapshot:
        return ("--cluster-reset",)
    return ("--etcd-s3=false", f"--cluster-reset-restore-path={snapshot}", "--cluster-reset")


def parse_args(words: Sequence[str]) -> Iterator[tuple[str, str]]:
    """Yield (long flag without dashes, value) of each argument, parsed as k3s parses them."""
    for _, name, value in numbered_args(words):
        if name:
            yield name, value


def secret_values(words: Sequence[str]) -> Iterator[str]:
    """Yield the values of all arguments in `words` that are secret."""
    for flag, value in parse_args(words):
        if flag != "etcd-s3-endpoint" and SECRET_FOLLOWS.match(f"--{flag}"):
            yield value


def numbered_args(words: Sequence[str]) -> Iterator[tuple[int, str, str]]:
    """Yield (index in `words`, long flag without dashes, value) of each argument.

    A stray word is yielded with an empty flag. k3s ignores that word and everything after it.
    """
    index = 0
    while index < len(words):
        start, word = index, words[index]
        index += 1
        if not word.startswith("-"):
            yield start, "", word
            continue
        name, equals, value = word.lstrip("-").partition("=")
        name = _SHORT.get(name, name)
        if name in _FLAGS or name in SWITCHES or name.startswith("disable-"):
            yield start, name, value.lower() if equals else "true"
        elif equals:
            yield start, name, value
        elif index < len(words) and not words[index].startswith("-"):
            yield start, name, words[index]
            index += 1
        else:
            yield start, name, "true"


def _canonical(name: str, value: str) -> str:
    """Return a flag's value in canonical form, so that equivalent spellings are equal."""
    parts = [part.strip() for part in value.split(",") if part.strip()]
    try:
        if name in {"cluster-cidr", "service-cidr"}:
            return ",".join(str(ip_network(part, strict=False)) for part in parts)
        if name == "cluster-dns":
            return ",".join(str(ip_address(part)) for part in parts)
    except ValueError:
        return value  # k3s rejects it itself, with a better message.
    return value


def shared_part(digest: str) -> str:
    """Return the part of a settings digest that must be equal on all servers."""
    return digest.partition("-")[0]
