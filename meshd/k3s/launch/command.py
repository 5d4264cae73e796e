"""Pure functions from the desired state to k3s' drop-in file, command line and environment.

Invariants: the drop-in sets exactly one of `cluster-init` and `server`; tokens are passed by file,
never inline; no other file, flag or variable may choose the cluster that k3s belongs to.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from ipaddress import IPv6Network
from pathlib import Path
from typing import Literal

import yaml

from meshd.config.schema.keys import K3sArguments, Settings
from meshd.domain.events import DesiredState
from meshd.domain.k3s_flags import critical_settings, reset_flags
from meshd.domain.net.ports import api_url
from meshd.domain.reset import Reset
from meshd.k3s.datadir.paths import K3sPaths
from meshd.k3s.launch.environment import combined, no_proxy_list, with_no_proxy
from meshd.k3s.reconcile.node_address import other_servers
from meshd.supervisor.lease import cluster_of
from roles import ClusterPlan

_DEFAULT_PATHS = K3sPaths()

ELECTION_TIMEOUT_MS = 2500
"""Half of k3s' default, and etcd's minimum for k3s' heartbeat of 500 ms. A new leader is then
elected before a failover needs one. etcd's own default is 1000.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class K3sIdentity:
    """The node-specific inputs of k3s' configuration.

    Args:
        flannel_interface: set only if its first address is `node_ip`, because flannel picks the
            address itself (`meshd.health.network.flannel`).
        environment: k3s' variables, other than those from the cloud-config.
        subnet: the subnet of `node_ip`, if known; it also covers machines that join later.
        lan_ip: the machine's LAN address, which clients use, if `node_ip` is on the overlay.
        version: the binary's version, if known.
        is_slow: the CPU is as slow as that of an old single-board computer.
    """

    node_name: str
    node_ip: str | None
    flannel_interface: str | None
    binary: Path
    paths: K3sPaths
    token_file: Path
    agent_token_file: Path
    environment: Mapping[str, str]
    subnet: str | None = None
    lan_ip: str | None = None
    version: str = ""
    is_slow: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Launch:
    """Specification of a k3s process for the supervisor: command line and start conditions.

    Args:
        incarnation: the instance id (cluster, mode, address). A k3s with another id is stopped
            first; one with this id keeps running, whatever arguments it started with.
        needs: paths that must exist before k3s starts.
        keeps: paths that must exist once this instance was seen to have them. The supervisor
            tracks this, because the daemon may be down when a path appears and disappears.
        leased: k3s may run only until the forming lease expires.
        formed: the cluster has formed, so a broken pre-start check does not block k3s.
        server: URL of the server to join; "" for the node that initialises the cluster.
        joins: a path that exists once k3s has joined; until then k3s starts only when `server`
            responds. None: do not wait.
        once: do not restart k3s in this boot after it exits.
        version: the binary's version, if known.
        sources: glob patterns of the files that k3s reads at startup, other than meshd's own.
        digests: the current content of those files, as (path, digest).
        given: digest of the user's settings in this launch.
        settings: digest of the settings to apply when the rolling restart reaches this node.
        refused: digest of the settings in this node's config file, if they were rolled back.
        passes: the daemon has just run the pre-start checks, and they passed.
    """

    incarnation: str
    argv: tuple[str, ...]
    environment: tuple[tuple[str, str], ...]
    needs: tuple[Path, ...]
    keeps: tuple[Path, ...] = ()
    leased: bool = False
    formed: bool = False
    server: str = ""
    joins: Path | None = None
    once: bool = False
    version: str = ""
    sources: tuple[str, ...] = ()
    digests: tuple[tuple[str, str], ...] = ()
    given: str = ""
    settings: str = ""
    refused: str = field(default="", compare=False)
    passes: bool = field(default=False, compare=False)

    @property
    def cluster(self) -> str:
        """The id of the cluster that this k3s belongs to."""
        return cluster_of(self.incarnation)


_RANGES = ("cluster-cidr", "service-cidr")


def mode_of(desired: DesiredState) -> Literal["server", "agent"]:
    """Return the k3s subcommand for this node's desired role."""
    return "agent" if desired.seat == "worker" else "server"


def arguments_of(desired: DesiredState, settings: Settings) -> K3sArguments:
    """Return the user's extra k3s arguments for this node's desired role."""
    return settings.k3s_agent if desired.seat == "worker" else settings.k3s


def drop_in(
    desired: DesiredState, settings: Settings, machine: K3sIdentity, *, given: Collection[str] = ()
) -> bytes:
    """Return the content of `config.yaml.d/50-meshd.yaml` for a server or worker.

    `given` are the keys of k3s' other configuration files, which are read before this one.
    """
    assert desired.plan is not None
    worker = desired.seat == "worker"
    config: dict[str, object] = {
        "node-name": machine.node_name,
        "token-file": str(machine.token_file),
    } | init_or_join(desired, machine.node_ip)
    if machine.node_ip is not None:
        config["node-ip"] = machine.node_ip
    users = arguments_of(desired, settings)
    chosen = "flannel-iface" in given or _has_flag(users, "flannel-iface")
    suggested = not (users.replace_args or chosen)
    if suggested and machine.flannel_interface is not None:
        config["flannel-iface"] = machine.flannel_interface
    if settings.labels:
        config["node-label+"] = [f"{key}={value}" for key, value in settings.labels]
    if not worker:
        config["agent-token-file"] = str(machine.agent_token_file)
        if names := _tls_sans(desired, settings, machine):
            config["tls-san+"] = names
        if settings.k3s.embedded_registry:
            config["embedded-registry"] = True
        own = "kube-cloud-controller-manager-arg"
        if not users.replace_args and not _has_flag(users, own) and own not in given:
            # Nothing uses that port, and its two RSA keys cost about a second of CPU time at each
            # start. k3s serves the same metrics on the kubelet's port.
            config[f"{own}+"] = ["secure-port=0"]
        config |= _election_timeout(desired, settings, machine, given)
        asked = [flag for flag in _RANGES if flag in given or _has_flag(settings.k3s, flag)]
        config |= {} if asked else ipv6_ranges(desired.plan)
    if machine.paths.data_dir != _DEFAULT_PATHS.data_dir:
        config["data-dir"] = str(machine.paths.data_dir)
    if machine.paths.config_dir != _DEFAULT_PATHS.config_dir and not worker:
        config["write-kubeconfig"] = str(machine.paths.kubeconfig)
    return _render(config)


def _election_timeout(
    desired: DesiredState, settings: Settings, machine: K3sIdentity, given: Collection[str]
) -> dict[str, object]:
    """Return the setting that shortens etcd's election timeout, on a LAN with untuned etcd."""
    is_tuned = (
        settings.k3s.replace_args or _has_flag(settings.k3s, "etcd-arg") or "etcd-arg" in given
    )
    if is_tuned or machine.is_slow or desired.overlay is not None or not settings.failover.is_on:
        return {}
    return {"etcd-arg+": [f"election-timeout={ELECTION_TIMEOUT_MS}"]}


def ipv6_ranges(plan: ClusterPlan) -> dict[str, object]:
    """Return the pod and service CIDRs if the cluster's nodes have IPv6 addresses.

    k3s defaults to IPv4 ranges, and servers with different ranges cannot join each other. So all
    derive a unique local prefix (RFC 4193) from the plan's random cluster id. That prefix is not
    routed, so pod traffic is masqueraded behind the node's address.
    """
    if ":" not in plan.seats[0].node_ip:
        return {}
    number = hashlib.sha256(f"meshd pods {plan.cluster_id}".encode()).hexdigest()[:10]
    prefix = f"fd{number[:2]}:{number[2:6]}:{number[6:]}"
    return {
        "cluster-cidr": str(IPv6Network(f"{prefix}:4200::/56")),
        "service-cidr": str(IPv6Network(f"{prefix}:4300::/112")),
        "flannel-ipv6-masq": True,
    }


def init_or_join(desired: DesiredState, node_ip: str | None) -> dict[str, object]:
    """Return either the `cluster-init` or the `server` setting for the desired state.

    Once the cluster has formed, the initialiser also gets `server`: if its database is lost, k3s
    then rejoins instead of starting a second cluster. A single server keeps `cluster-init`, and
    `launch` makes the database a condition of the start.
    """
    plan = desired.plan
    assert plan is not None
    if desired.seat == "initialiser" and not desired.formed:
        return {"cluster-init": True}
    others = other_servers(desired, node_ip)
    if others:
        return {"server": api_url(others[0])}
    assert desired.is_alone, "others are not started without an address to join"
    return {"cluster-init": True}


def launch(
    desired: DesiredState, settings: Settings, machine: K3sIdentity, *, begun: bool
) -> Launch:
    """Return the specification of the k3s process. `begun`: this disk has had a database."""
    assert desired.plan is not None
    arguments = arguments_of(desired, settings)
    mode = mode_of(desired)
    variables = combined([machine.environment, dict(arguments.env)])
    environment = with_no_proxy(variables, no_proxy_entries(desired, settings, machine))
    if machine.paths.config_dir != _DEFAULT_PATHS.config_dir:
        environment["K3S_CONFIG_FILE"] = str(machine.paths.config)
    beginning = init_or_join(desired, machine.node_ip)
    initialises = "cluster-init" in beginning
    joins = desired.seat == "server" and not (desired.formed or initialises)
    return Launch(
        incarnation=f"{desired.plan.cluster_id}/{mode}{_address_suffix(desired)}",
        argv=(
            str(machine.binary),
            mode,
            *arguments.args,
            *_repeated_flags(desired, settings, machine),
        ),
        environment=tuple(sorted(environment.items())),
        needs=(machine.paths.etcd_log,) if initialises and (begun or desired.formed) else (),
        keeps=(machine.paths.etcd_log,) if initialises else (),
        leased=desired.lease_until is not None,
        formed=desired.formed,
        server=str(beginning.get("server", "")),
        joins=machine.paths.etcd_log if joins else None,
        version=machine.version,
    )


def no_proxy_entries(
    desired: DesiredState, settings: Settings, machine: K3sIdentity
) -> tuple[str, ...]:
    """Return the NO_PROXY entries for k3s: the cluster's machines, networks and domain.

    k3s itself adds the ranges from its configuration files (k3s pkg/server/server.go).
    """
    plan = desired.plan
    assert plan is not None
    given = dict(critical_settings(settings.k3s.args, embedded_registry=False))
    ranges = [str({**given, **ipv6_ranges(plan)}[flag]) for flag in _RANGES]
    machines = (machine.node_ip, *(seat.node_ip for seat in plan.seats), *desired.join, plan.vip)
    return no_proxy_list(
        machines=filter(None, machines),
        networks=filter(None, (machine.subnet, *ranges)),
        domain=given["cluster-domain"],
    )


def _address_suffix(desired: DesiredState) -> str:
    """Return the k3s instance id's suffix, which changes with node addresses to restart k3s."""
    moved = f"/addresses-{desired.readdressed}" if desired.readdressed else ""
    return f"{moved}/{desired.overlay}" if desired.overlay else moved


def reset_launch(
    desired: DesiredState, settings: Settings, machine: K3sIdentity, reset: Reset
) -> Launch:
    """Return the one-shot launch of `k3s server --cluster-reset`, with the usual configuration.

    It requires the database or the snapshot: without them k3s would start a new cluster.
    """
    usual = launch(desired, settings, machine, begun=True)
    return replace(
        usual,
        incarnation=reset.incarnation,
        argv=(*usual.argv, *reset_flags(reset.snapshot)),
        needs=(Path(reset.snapshot) if reset.snapshot else machine.paths.etcd_log,),
        keeps=(),
        once=True,
    )


def reset_drop_in(content: bytes) -> bytes:
    """Return k3s' config for `--cluster-reset`: without `server` (rejected) or `cluster-init`."""
    config = yaml.safe_load(content)
    return _render({key: config[key] for key in config.keys() - {"server", "cluster-init"}})


def _render(config: Mapping[str, object]) -> bytes:
    text = yaml.safe_dump(config, sort_keys=True)
    return f"# Written by meshd; changes are overwritten.\n{text}".encode()


def _tls_sans(desired: DesiredState, settings: Settings, machine: K3sIdentity) -> list[str]:
    """Return the extra SANs for a server's certificate, besides its node address.

    A newly configured VIP is included before the cluster switches to it.
    """
    assert desired.plan is not None
    names = (desired.plan.vip, settings.vip, machine.lan_ip)
    return [name for name in dict.fromkeys(names) if name is not None]


def _repeated_flags(
    desired: DesiredState, settings: Settings, machine: K3sIdentity
) -> tuple[str, ...]:
    """Return flags that repeat the drop-in's SANs and labels, so that no other file removes them.

    A file read after the drop-in replaces a whole list, but the command line only appends to the
    files' lists (k3s pkg/configfilearg/parser.go).
    """
    names = () if desired.seat == "worker" else _tls_sans(desired, settings, machine)
    return (
        *(f"--tls-san={name}" for name in names),
        *(f"--node-label={key}={value}" for key, value in settings.labels),
    )


def joining_token(*, ca_hash: str, user: Literal["server", "node"], password: str) -> str:
    """Return k3s' full token, which trusts only the cluster whose CA has this hash."""
    return f"K10{ca_hash}::{user}:{password}"


def runs_agent(arguments: K3sArguments) -> bool:
    """Return whether a server also runs pods and has a Node object."""
    return not _has_flag(arguments, "disable-agent")


def _has_flag(arguments: K3sArguments, flag: str) -> bool:
    return any(
        argument.lstrip("-").partition("=")[0] == flag
        for argument in arguments.args
        if argument.startswith("-")
    )
