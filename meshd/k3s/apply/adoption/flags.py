"""The settings of a running k3s, from the annotations on its Node, and their place under meshd.

k3s notes its merged files and command line in `k3s.io/node-args`, and its variables in
`k3s.io/node-env` (k3s pkg/nodeconfig). So no installer has to be understood. No I/O.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from meshd.domain.k3s_flags import (
    PER_NODE_FLAGS,
    RESERVED,
    SWITCHES,
    Pairs,
    long_flag,
    secret_values,
)
from meshd.k3s.client.conditions import is_ready

MASKED = "********"
DATA_DIR = "/var/lib/rancher/k3s"

_VARIABLES = {
    "K3S_DEBUG": "debug",
    "K3S_KUBECONFIG_GROUP": "write-kubeconfig-group",
    "K3S_KUBECONFIG_MODE": "write-kubeconfig-mode",
    "K3S_KUBECONFIG_OUTPUT": "write-kubeconfig",
    "K3S_RESOLV_CONF": "resolv-conf",
    "K3S_SELINUX": "selinux",
    "K3S_SYSTEM_DEFAULT_REGISTRY": "system-default-registry",
}
"""The variables that stay the user's, and their flags (k3s pkg/cli/cmds)."""

_ADDRESSES = ("advertise-address", "bind-address", "node-external-", "node-internal-")
_MAY_DIFFER = ("etcd-s3", "etcd-snapshot", "write-kubeconfig")
_SPLIT_ROLES = ("apiserver", "controller-manager", "etcd", "scheduler")
_PORTS = {"https-listen": "6443", "supervisor": "6443", "apiserver": "6444", "lb-server": "6444"}


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class RunningNode:
    """One Node, as its k3s describes it."""

    name: str
    addresses: tuple[str, ...]
    is_server: bool
    is_ready: bool
    version: str
    flags: Pairs
    variables: Mapping[str, str]
    flannel_address: str = ""

    @classmethod
    def parse(cls, node: Mapping[str, Any]) -> RunningNode:
        """Read a Node object."""
        notes, status = node["metadata"].get("annotations") or {}, node.get("status", {})
        words = json.loads(notes.get("k3s.io/node-args", "[]"))
        command = next((word for word in words if word in ("agent", "server")), "")
        given = status.get("addresses", ())
        return cls(
            name=node["metadata"]["name"],
            addresses=tuple(one["address"] for one in given if one["type"] == "InternalIP"),
            is_server=command == "server",
            is_ready=is_ready(node),
            version=status.get("nodeInfo", {}).get("kubeletVersion", ""),
            flags=read_flags(words[words.index(command) + 1 :] if command else ()),
            variables=json.loads(notes.get("k3s.io/node-env", "{}")),
            flannel_address=notes.get("flannel.alpha.coreos.com/public-ip", ""),
        )

    @property
    def is_under_meshd(self) -> bool:
        """True if meshd started its k3s."""
        return dict(self.flags).get("token-file", "").endswith("meshd/cluster/token")

    @property
    def user_flags(self) -> Pairs:
        """The flags that meshd does not set itself."""
        return canonical(one for one in self.flags if one[0] not in RESERVED)

    @property
    def user_variables(self) -> Pairs:
        """The variables that are in effect, and that meshd does not set itself."""
        found = (one for one in self.variables.items() if one[0] in _VARIABLES and one[1])
        return tuple(one for one in found if _VARIABLES[one[0]] not in dict(self.flags))


def read_flags(words: Sequence[str]) -> Pairs:
    """Return (long flag, value). k3s has cut each `--flag=value` in two, even that of a switch."""
    found, left = [], [*reversed(words)]

    def take_value() -> list[str]:
        return [left.pop()] if left and not left[-1].startswith("-") else []

    while left and left[-1].startswith("-"):  # k3s ignores a stray word, and all after it.
        name, equals, value = left.pop().lstrip("-").partition("=")
        parts = [value] if equals else take_value()
        if not parts and left and name.endswith("-arg"):  # --kubelet-arg --max-pods=200
            parts = [left.pop(), *take_value()]
        found.append((long_flag(name), "=".join(parts) if parts else "true"))
    return tuple(found)


def canonical(flags: Iterable[tuple[str, str]]) -> Pairs:
    """Return flags so that equal settings compare equal: no lists, repeats or unset switches."""
    found: dict[tuple[str, str], None] = {}
    for name, value in flags:
        parts = value.split(",") if name in ("disable", "tls-san") else [value]
        for pair in ((name, part.strip()) for part in parts):
            found.pop(pair, None)  # The last value wins.
            found[pair] = None
        if name in SWITCHES - {"tls-san-security"} and value == "false":
            found = {pair: None for pair in found if pair[0] != name}
    return tuple(found)


def unsupported(node: RunningNode) -> str | None:
    """Return why meshd cannot run this k3s as it is, or None."""
    said = {name[4:].lower().replace("_", "-"): value for name, value in node.variables.items()}
    said |= dict(canonical(node.flags))
    # Older versions name the directory of their unpacked binaries.
    data_dir = said.get("data-dir") or DATA_DIR
    is_default = data_dir.rstrip("/") == DATA_DIR or data_dir.startswith(f"{DATA_DIR}/data/")
    is_ipv6 = any(":" in one for one in node.addresses)
    reasons = (
        ("datastore-endpoint" in said, "k3s cannot convert its external database to etcd"),
        (any(f"disable-{one}" in said for one in _SPLIT_ROLES), "it runs only a part of a server"),
        ("rootless" in said, "it is rootless"),
        (not is_default, f"its data is in {data_dir}, not in {DATA_DIR}"),
        (any(said.get(f"{n}-port", p) != p for n, p in _PORTS.items()), "its ports are changed"),
        (len(node.addresses) > 1, "it is dual-stack"),
        (not node.addresses, "its Node has no internal address"),
        (is_ipv6 and node.is_server and "cluster-cidr" not in said, "IPv6 needs --cluster-cidr"),
        ("vpn-auth" in said or "vpn-auth-file" in said, "it uses k3s' VPN (--vpn-auth)"),
        (said.get("flannel-iface", "").startswith("edgevpn"), "meshd does not run its EdgeVPN"),
    )
    return next((why for applies, why in reasons if applies), None)


def shared_settings(nodes: Sequence[RunningNode]) -> tuple[Pairs, Pairs]:
    """Return the flags and variables for the cluster's file: those that all these Nodes have.

    One Node alone does not show which per-node flags would suit another, so they stay its own.
    """
    if not nodes:
        return (), ()
    own = PER_NODE_FLAGS - {"tls-san"} if len(nodes) == 1 else ()
    flags = [one for one in nodes[0].user_flags if all(one in n.user_flags for n in nodes)]
    found = [one for one in nodes[0].user_variables if all(one in n.user_variables for n in nodes)]
    return (
        tuple(one for one in flags if one[0] not in own and not one[0].startswith(_ADDRESSES)),
        tuple(one for one in found if _VARIABLES[one[0]] not in own),
    )


def own_flags(node: RunningNode, flags: Pairs, variables: Pairs) -> Pairs:
    """Return the settings of a Node that these shared ones lack, all as flags."""
    known = {*flags, *((name, MASKED) for name, _ in flags)}
    more = ((_VARIABLES[one[0]], one[1]) for one in node.user_variables if one not in variables)
    return (*(one for one in node.user_flags if one not in known), *more)


def differences(node: RunningNode, flags: Pairs, variables: Pairs) -> Iterator[tuple[str, str]]:
    """Yield the shared flags that a Node lacks, and a server's own that must be shared."""
    has = node.user_flags
    yield from (one for one in flags if one not in has and (one[0], MASKED) not in has)
    for name, value in own_flags(node, flags, variables) if node.is_server else ():
        if name not in PER_NODE_FLAGS and not name.startswith(_MAY_DIFFER):
            yield name, value


def as_words(flags: Iterable[tuple[str, str]]) -> list[str]:
    """Return flags as command line arguments."""
    return [f"--{name}={value}" for name, value in flags]


def shown(flags: Iterable[tuple[str, str]]) -> str:
    """Return flags for a message, without secrets."""
    hidden = ((n, MASKED if any(secret_values([f"--{n}={v}"])) else v) for n, v in flags)
    return " ".join(as_words(hidden))


def as_config(flags: Iterable[tuple[str, str]]) -> dict[str, object]:
    """Return flags as a k3s configuration file that adds to the lists of earlier files."""
    values: dict[str, list[str]] = {}
    for name, value in flags:
        values.setdefault(name, []).append(value)
    lists = ("-arg", "disable", "node-label", "node-taint", "tls-san")
    return dict(
        (f"{name}+", some) if name.endswith(lists) or len(some) > 1 else (name, some[0])
        for name, some in values.items()
    )
