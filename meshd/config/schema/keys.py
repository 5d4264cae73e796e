"""Declarations of all cloud-config keys, and the `Settings` that the daemon gets from them.

To add a key, declare it in the class of its section. `setting` makes a field that holds the
configured value. An upper-case `Key` has no field: `meshd.config.settings` combines it with other
keys or the token. The reference page, the JSON Schema, the environment variables and `meshd config
show` are all generated from these declarations.

Kairos' keys keep their names and meaning (kairos-io/provider-kairos,
internal/provider/config/config.go). meshd's own keys are under `p2p.meshd`.
"""

# ruff: noqa: RUF009 - `setting` is a `dataclasses.field` with a key.
from __future__ import annotations

import hashlib
import json
from dataclasses import dataclass, field, replace
from datetime import date
from ipaddress import IPv4Network
from typing import Any, Literal

from meshd.config.parse.diagnostics import Flaw
from meshd.config.schema import kubevip, values
from meshd.config.schema.key_type import (
    DHT_NODES_DEFAULT,
    LISTEN_DEFAULT,
    Discovery,
    Key,
    keys_in,
    setting,
)
from meshd.domain.k3s_flags import critical_settings
from meshd.domain.net.cidr import OVERLAY_RANGE, Range
from roles import Bounds, RoleWish
from roles.membership.token_limits import Limits

Capability = Literal["vote", "join", "relay"]
RelayService = Literal["auto", "always", "never"]
Sites = Literal["together", "spread"]
LogLevel = Literal["debug", "info", "warning", "error"]

_ROLES: dict[str, RoleWish] = {
    "": "auto",
    "auto": "auto",
    "master": "control-plane",
    "control-plane": "control-plane",
    "worker": "worker",
    "none": "none",
}
_LOG_LEVELS: dict[str, LogLevel] = {
    "debug": "debug",
    "info": "info",
    "warn": "warning",
    "warning": "warning",
    "error": "error",
    "fatal": "error",
    "panic": "error",
}
_DISCOVERY: dict[str, Discovery] = {"lan": "lan", "seeds": "seeds", "dht": "dht", "https": "https"}
_SITES: dict[str, Sites] = {"together": "together", "spread": "spread"}
_RELAY_SERVICE: dict[str, RelayService] = {"auto": "auto", "always": "always", "never": "never"}

KAIROS_NETWORK_ID = "kairos"
"""Kairos' default for `p2p.network_id`. It selects the token's own network, not a subnetwork."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """The daemon's full configuration: the `p2p` section, plus values derived from all sections."""

    network: Network
    bounds: Bounds
    kubevip: KubeVip | None  # None if there is no VIP.
    k3s: K3sArguments
    k3s_agent: K3sArguments
    findings: tuple[Flaw, ...]
    stated: tuple[ConfiguredValue, ...] = ()  # Every configured value with its source.
    stages: tuple[Stage, ...] = ()  # In execution order.
    ranges: tuple[Range, ...] = ()  # Configured pod, service and overlay CIDRs.
    overlay: bool = False  # k3s should use the overlay, unless the cluster formed without it.

    NETWORK_TOKEN = Key(
        "p2p.network_token",
        values.text,
        "The cluster's token, from `meshd token new` or EdgeVPN. The same on every machine.",
        secret=True,
        shapes=True,
    )
    NETWORK_ID = Key(
        "p2p.network_id",
        values.text,
        "Separates clusters that share a token. Machines with different values never connect.",
        default=KAIROS_NETWORK_ID,
        shapes=True,
    )
    role: RoleWish = setting(
        "p2p.role",
        values.choice(_ROLES),
        "This machine's requested role: `master` (or `control-plane`), `worker`, `none` (never "
        "runs k3s) or `auto` (assigned by meshd).",
        default="auto",
        shapes=True,
    )
    MINIMUM_NODES = Key(
        "p2p.minimum_nodes",
        values.count(0, 65535),
        "The minimum number of machines that must agree on cluster bootstrap.",
        shapes=True,
    )
    DISABLE_DHT = Key(
        "p2p.disable_dht",
        values.flag,
        "If true, the DHT is not used, even if `p2p.meshd.discovery` lists it. False has no "
        "effect.",
    )
    LOGLEVEL = Key(
        "p2p.loglevel",
        values.choice(_LOG_LEVELS),
        "Kairos' key for the log level. p2p.meshd.log_level takes precedence.",
    )
    names: bool = setting(
        "p2p.dns",
        values.flag,
        "Let programs on this machine reach the others by name, such as `n1.mesh`.",
        default=False,
    )
    DYNAMIC_ROLES = Key(
        "p2p.dynamic_roles",
        values.flag,
        "Kairos' experimental dynamic roles.",
        no_effect="meshd always replaces a failed server automatically",
    )
    VPN_CREATE = Key(
        "p2p.vpn.create",
        values.flag,
        "Create an overlay network between the machines. This version does so only if `create` "
        "and `use` are both set to true.",
        default=True,
    )
    VPN_USE = Key(
        "p2p.vpn.use",
        values.flag,
        "Let k3s use the overlay. This is fixed when the cluster forms.",
        default=True,
    )
    VPN_ENV = Key(
        "p2p.vpn.env",
        values.text_table,
        "EdgeVPN's variables.",
        no_effect="it configures EdgeVPN, which meshd does not use",
        unless=("p2p.vpn.create", False),
    )
    AUTO_ENABLE = Key(
        "p2p.auto.enable",
        values.flag,
        "Assign roles automatically. meshd requires this, and refuses a file that sets false.",
        default=True,
    )
    HA_ENABLE = Key(
        "p2p.auto.ha.enable",
        values.flag,
        "If false, the cluster has one server. Otherwise master_nodes sets the number.",
    )
    MASTER_NODES = Key(
        "p2p.auto.ha.master_nodes",
        values.count(0, 6),
        "The number of servers in addition to the first: 2 means three in total.",
        shapes=True,
    )
    EXTERNAL_DB = Key(
        "p2p.auto.ha.external_db",
        values.text,
        "Kairos' key for an external database. meshd always uses embedded etcd, and refuses it.",
        secret=True,
        shapes=True,
    )
    NODES_MAX = Key(
        "p2p.meshd.nodes_max",
        values.count(1, 65535),
        "The maximum number of machines that ever vote. It can lower the token's limit.",
        shapes=True,
    )
    seeds: tuple[str, ...] = setting(  # Appended to the token's seeds.
        "p2p.meshd.seeds",
        values.list_of(values.seed),
        "Addresses of other machines to try first, besides those in the token.",
        default=(),
    )
    listen: tuple[str, ...] = setting(
        "p2p.meshd.listen",
        values.list_of(values.listen_address),
        "Addresses to listen on.",
        default=LISTEN_DEFAULT,
    )
    discovery: tuple[Discovery, ...] = setting(
        "p2p.meshd.discovery",
        values.list_of(values.choice(_DISCOVERY)),
        "How to find other machines. With `[lan]`, nothing is sent beyond this machine's own "
        "subnets. `dht` finds other sites through BitTorrent's public DHT, `https` through "
        "`p2p.meshd.meeting_url` (`meshd manual networks`).",
        default=("lan", "seeds"),
    )
    dht_nodes: tuple[str, ...] = setting(
        "p2p.meshd.dht_nodes",
        values.list_of(values.host_and_port, unique=True),
        "The DHT's bootstrap nodes. If you list your own, the public ones are never contacted.",
        default=DHT_NODES_DEFAULT,
    )
    meeting_url: str | None = setting(
        "p2p.meshd.meeting_url",
        values.rendezvous_url,
        "The URL of a directory, such as a WebDAV share, in which all machines may GET and PUT "
        "small files. They find each other there if `p2p.meshd.discovery` has `https`.",
        default=None,
        secret=True,
    )
    open_port: bool = setting(
        "p2p.meshd.open_port",
        values.flag,
        "Ask the router to forward a port to this machine, by PCP, NAT-PMP or UPnP. It needs "
        "`dht` or `https` in `p2p.meshd.discovery`.",
        default=False,
    )
    interface: str | None = setting(
        "p2p.meshd.interface",
        values.interface,
        "The network interface whose address k3s uses as the node IP. If unset: the one on the "
        "VIP's subnet, or else one that reaches the other machines. Among those, meshd prefers "
        "the one that leads to the configured seeds, then one with a private address.",
        default=None,
    )
    labels: tuple[tuple[str, str], ...] = setting(
        "p2p.meshd.labels", values.labels, "Labels for this machine's Kubernetes Node.", default=()
    )
    log_level: LogLevel = setting(
        "p2p.meshd.log_level",
        values.choice(_LOG_LEVELS),
        "The daemon's log level.",
        default="info",
    )
    ADMISSION = Key(
        "p2p.meshd.admission",
        values.choice({"token": "token", "allowlist": "allowlist", "approve": "approve"}),
        "Which machines may join. This version admits every machine that has the token, and "
        "refuses other values.",
        default="token",
    )
    cluster_name: str | None = setting(
        "p2p.meshd.cluster_name",
        values.display_name,
        "A display name, such as `Store 117, Leeds`, for `meshd status`, the dashboard, metrics "
        "and kubeconfig contexts.",
        default=None,
    )
    report_to: str | None = setting(
        "p2p.meshd.report_to",
        values.report_url,
        "The URL that `meshd fleet serve` prints. The cluster sends its status there once a "
        "minute. If unset, nothing is sent.",
        default=None,
        secret=True,
    )
    admins: tuple[str, ...] = setting(
        "p2p.meshd.admins",
        values.list_of(values.admin, unique=True),
        "Public keys (`age1…`) of people who may fetch an encrypted kubeconfig on any machine, "
        "with `meshd kubeconfig --key FILE`.",
        default=(),
    )
    k3s_version: str | None = setting(
        "p2p.meshd.k3s_version",
        values.k3s_version,
        "The k3s that meshd fetches if none is installed. A machine that joins later fetches the "
        "servers' version instead. To change a cluster's version, run `meshd upgrade`.",
        default=None,
    )
    k3s_source: str | None = setting(
        "p2p.meshd.k3s_source",
        values.download_url,
        "A mirror of k3s' releases, with a directory for each version. With `signers`, a web "
        "server that has a bundle.",
        default=None,
    )
    signers: tuple[str, ...] = setting(
        "p2p.meshd.signers",
        values.list_of(values.signer, unique=True),
        "Public keys that sign bundles (`meshd manual air-gap`). If set, this machine "
        "fetches only a k3s "
        "that one of them has signed, and never contacts k3s' own download server.",
        default=(),
    )
    relays: tuple[str, ...] = setting(
        "p2p.meshd.relays",
        values.list_of(values.node_name, unique=True),
        "Names of the machines that forward connections where there is no direct path. The same "
        "on every machine. If unset, all machines do (`meshd manual networks`).",
        default=(),
    )
    relay_service: RelayService = setting(
        "p2p.meshd.relay_service",
        values.choice(_RELAY_SERVICE),
        "Whether this machine relays other machines' connections: `always`, `never` or `auto` (if "
        "`p2p.meshd.relays` names it or is unset, and it has spare memory and CPU).",
        default="auto",
    )
    relay_rate_bytes_per_s: int | None = setting(
        "p2p.meshd.relay_rate",
        values.rate,
        "The total bandwidth limit for relayed traffic, such as `50Mbit`. Unlimited if unset.",
        default=None,
    )
    relayed_control_plane: bool = setting(
        "p2p.meshd.relayed_control_plane",
        values.flag,
        "Let servers connect through relays. etcd is then slow, and stops when the relay does.",
        default=False,
    )
    sites: Sites = setting(
        "p2p.meshd.sites",
        values.choice(_SITES),
        "How servers are placed across sites. `together`: at one site, if it has enough machines. "
        "`spread`: so that the cluster survives the loss of a site. The same on all machines, and "
        "fixed once the cluster has formed.",
        default="together",
    )
    SCHEMA = Key("p2p.meshd.schema", values.count(1, 1), "Version of meshd's own keys.", default=1)
    overlay_range: IPv4Network = setting(
        "p2p.meshd.overlay_cidr",
        values.network,
        "The overlay's address range. The same on all machines.",
        default=OVERLAY_RANGE,
        shown=str(OVERLAY_RANGE),
    )
    encrypt_lan: bool = setting(
        "p2p.meshd.encrypt_lan",
        values.flag,
        "Encrypt the overlay's packets on a LAN, too. The overlay is then much slower, and stops "
        "when meshd does.",
        default=False,
    )
    repair_after_s: float = setting(
        "p2p.meshd.repair_after",
        values.repair_delay_s,
        "How long a server may be unreachable before it is replaced. 0s means never replace it.",
        default=600,  # Enough time for a reboot or a memory upgrade.
        shown="10m",
    )
    failover: values.Failover = setting(
        "p2p.meshd.failover_after",
        values.failover,
        "How long a machine may be down before its stateless pods are evicted. With never, they "
        "are only removed from their Services. With off, meshd leaves failover to Kubernetes, and "
        "adds no second CoreDNS or Traefik.",
        default=values.Failover(),
        shown="10s",
    )
    ALLOW = Key(
        "p2p.meshd.allow",
        values.list_of(values.text),
        "Machines that may join.",
        no_effect="this version does not use it yet",
    )

    @property
    def fetches_k3s(self) -> bool:
        """True if meshd fetches k3s where none is installed."""
        return bool(self.k3s_version or self.signers)

    @property
    def vip(self) -> str | None:
        """The control plane's VIP, or None if there is none."""
        return self.kubevip.address if self.kubevip is not None else None

    def critical_settings(self) -> tuple[tuple[str, str], ...]:
        """Return the settings that all servers must share, as (flag or key, canonical value).

        The overlay and `sites: spread` are included only if used: older versions know neither.
        """
        of_k3s = critical_settings(self.k3s.args, embedded_registry=self.k3s.embedded_registry)
        overlay = (("p2p.meshd.overlay_cidr", str(self.overlay_range)),) if self.overlay else ()
        spread = (("p2p.meshd.sites", self.sites),) if self.sites == "spread" else ()
        return (*of_k3s, ("kubevip.eip", self.vip or ""), *overlay, *spread)

    def unusual_settings(self) -> tuple[tuple[str, str], ...]:
        """Return the `critical_settings` that differ from their defaults."""
        usual = dict(critical_settings((), embedded_registry=False))
        return tuple(
            (key, value) for key, value in self.critical_settings() if value != usual.get(key, "")
        )

    def settings_hash(self) -> str:
        """Return the SHA-256 of `critical_settings`, in hex."""
        content = json.dumps(self.critical_settings()).encode()
        return hashlib.sha256(content).hexdigest()


@dataclass(frozen=True, slots=True, kw_only=True)
class KubeVip:
    """The `kubevip` section: the control plane's VIP and the settings of kube-vip."""

    address: str

    EIP = Key(
        "kubevip.eip",
        values.vip_address,
        "The control plane's virtual IP (VIP): a free address on the machines' LAN, outside any "
        "DHCP range. Setting it enables kube-vip.",
        shapes=True,
    )
    ENABLE = Key(
        "kubevip.enable",
        values.flag,
        "Whether kube-vip runs. If unset, it does when kubevip.eip is set.",
    )
    interface: str | None = setting(
        "kubevip.interface",
        values.interface,
        "The network interface that gets the VIP. If unset, each server uses its own.",
        default=None,
    )
    version: str = setting(
        "kubevip.version", values.text, "Version of kube-vip's image.", default="v1.2.3"
    )
    image: str = setting(
        "kubevip.image",
        values.text,
        "kube-vip's image. If it includes a tag or a digest, kubevip.version is ignored.",
        default="ghcr.io/kube-vip/kube-vip",
    )
    static_pod: bool = setting(
        "kubevip.static_pod",
        values.flag,
        "Run kube-vip as a static pod instead of a DaemonSet, so that the VIP works before any "
        "network plugin runs.",
        default=False,
    )
    MANIFEST_URL = Key(
        "kubevip.manifest_url",
        values.text,
        "Where to get the manifest of kube-vip's permissions (RBAC).",
        no_effect="meshd gives kube-vip the permissions that it needs, and downloads nothing that "
        "it cannot check",
        fix="remove it; if you need more from that manifest, put it into "
        "/var/lib/rancher/k3s/server/manifests on a server yourself",
    )
    lease_duration_s: int = setting(
        "kubevip.leaseDuration",
        values.count(1, 3600),
        "Seconds after which another server may take the VIP from an unreachable holder.",
        default=5,
    )
    renew_deadline_s: int = setting(
        "kubevip.renewDeadline",
        values.count(1, 3600),
        "Seconds within which the holder must renew its Lease, or release the VIP.",
        default=3,
    )
    retry_period_s: int = setting(
        "kubevip.retryPeriod",
        values.count(1, 3600),
        "Seconds between two attempts to get or renew the lease.",
        default=1,
    )
    variables: tuple[tuple[str, str], ...] = ()  # Extra variables for its container; sorted.

    @property
    def reference(self) -> str:
        """Return the full image reference. As in Kairos, a tag or digest in `image` wins."""
        return self.image if self.image_says_version else f"{self.image}:{self.version}"

    @property
    def image_says_version(self) -> bool:
        return not {":", "@"}.isdisjoint(self.image.rpartition("/")[2])


@dataclass(frozen=True, slots=True, kw_only=True)
class K3sArguments:
    """The `k3s` or `k3s-agent` section: the user's extra k3s arguments and environment.

    Stored on disk by `meshd.k3s.launch.settings`, so a new field needs an empty default.
    """

    ENABLED = Key(
        "k3s.enabled",
        values.flag,
        "Kairos' switch for a standalone server.",
        no_effect="meshd chooses the servers; `p2p.role: worker` keeps this machine "
        "from becoming a server, `p2p.role: none` from running k3s",
        harmless=(True,),
    )
    args: tuple[str, ...] = setting(
        "k3s.args",
        values.command_words,
        "Extra arguments for k3s on servers. meshd refuses those that determine the cluster or "
        "the Node's identity.",
        default=(),
    )
    env: tuple[tuple[str, str], ...] = setting(
        "k3s.env",
        values.variables,
        "Environment variables for k3s on servers. meshd adds internal addresses to `NO_PROXY`.",
        default=(),
        secret=True,
    )
    replace_args: bool = setting(
        "k3s.replace_args",
        values.flag,
        "Omit meshd's two optional arguments, flannel-iface and "
        "kube-cloud-controller-manager-arg. All others stay: they determine the cluster, or "
        "another key requires them.",
        default=False,
    )
    REPLACE_ENV = Key(
        "k3s.replace_env",
        values.flag,
        "Kairos' switch to omit its own variables.",
        no_effect="meshd sets no variables of its own that could be left out",
        harmless=(False, True),
    )
    embedded_registry: bool = setting(
        "k3s.embedded_registry",
        values.flag,
        "Run k3s' embedded registry mirror, on workers too.",
        default=False,
    )


def _agent_key(key: Key[Any]) -> Key[Any]:
    """Return the `k3s-agent` counterpart of a `k3s` key."""
    return replace(
        key,
        path=key.path.replace("k3s.", "k3s-agent."),
        about=key.about.replace("on servers", "on workers"),
    )


_AGENT_ONLY_KEYS = (
    Key(
        "k3s-agent.enabled",
        values.flag,
        "If false, k3s-agent.args and k3s-agent.env are ignored. meshd assigns roles either way.",
    ),
    Key(
        "k3s-agent.embedded_registry",
        values.flag,
        "The same for workers. Kairos never reads it.",
        no_effect="workers follow the servers' k3s.embedded_registry",
        unless=("k3s.embedded_registry", True),
    ),
)
"""Keys whose meaning in `k3s-agent` differs from their meaning in `k3s`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Network:
    """The network identity and permissions from a meshd or EdgeVPN token. Never show `secret`."""

    network_id: str  # Such as `oak-7f3a9c12`; never changes, and is not a hash of the secret.
    epoch: int
    secret: bytes  # 32 bytes.
    capability: Capability
    seeds: tuple[str, ...]  # Multiaddrs, with or without /p2p/<id>.
    expires: date | None = None  # The last day (UTC) on which the token admits a machine.
    cluster: bytes = b""  # The only cluster that the machine may join; empty for any.
    subnetwork: bytes = b""  # Hash of the `p2p.network_id` that a rotated token is valid for.
    limits: Limits | None = None  # If set, `secret` is a key derived from these limits.
    beacon: bytes = b""  # A second 32-byte key, for beacons; only in limited tokens.
    hidden: tuple[str | bytes, ...] = field(default=(), compare=False)
    """The token's text and the secrets in it, so that logs can redact them."""

    def __repr__(self) -> str:
        return f"Network({self.network_id}, epoch {self.epoch}, secret hidden)"

    @property
    def is_of_member(self) -> bool:
        """True if a member issued the token, which binds it to that member's `p2p.network_id`."""
        is_plain_join = self.epoch == 0 and self.capability != "vote" and not self.subnetwork
        return bool(self.cluster) and (self.limits is not None or not is_plain_join)


@dataclass(frozen=True, slots=True, kw_only=True)
class StageFile:
    """A file or directory that a stage step creates."""

    path: str
    content: bytes = field(repr=False)
    mode: int | None
    owner: str  # In `chown` syntax; `:` for root.


@dataclass(frozen=True, slots=True, kw_only=True)
class StageStep:
    """One step of a Kairos stage: directories, then files, then commands, if all conditions hold.

    Args:
        name: the step's name, or its number.
        condition: a command that must succeed, or "".
        only: (key, regular expression or word) of yip's `only_…` conditions.
        if_files: (`any`, `all` or `none`, the paths of which any, all or none must exist).
    """

    name: str
    commands: tuple[str, ...] = field(repr=False)
    files: tuple[StageFile, ...] = ()
    directories: tuple[StageFile, ...] = ()
    condition: str = field(default="", repr=False)
    only: tuple[tuple[str, str], ...] = ()
    if_files: tuple[tuple[str, tuple[str, ...]], ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Stage:
    """A Kairos stage: the steps to run at one lifecycle hook (`meshd.config.kairos_stages`)."""

    name: str
    steps: tuple[StageStep, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class ConfiguredValue:
    """One configured value with its source position, safe to display: secrets are redacted."""

    key: str  # Such as `p2p.auto.ha.master_nodes`.
    value: str  # As JSON.
    place: str  # FILE:LINE.


KEYS: dict[str, Key[Any]] = {
    key.path: key
    for key in (
        *(*keys_in(Settings), *keys_in(KubeVip), *kubevip.PASSED.values(), *kubevip.WITHOUT_EFFECT),
        *(*keys_in(K3sArguments), *map(_agent_key, keys_in(K3sArguments)), *_AGENT_ONLY_KEYS),
    )
}
"""All configuration keys, by dotted path."""

TABLES = frozenset(
    path.rsplit(".", depth)[0] for path in KEYS for depth in range(1, path.count(".") + 1)
)
"""Dotted paths of all mappings that contain keys, such as `p2p.auto`."""

KUBEVIP_ALIASES = frozenset({"kubevip.config", "kubevip.kubernetesleaderelection"})
"""Nested mappings whose keys are treated as if they were directly under `kubevip`.

Kairos reads them there, because it embeds kube-vip's struct without `inline` (gopkg.in/yaml.v3).
"""
