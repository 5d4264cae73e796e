"""Build `Settings` from the validated keys and the token, and check keys against each other.

Values that are valid alone may contradict each other, or request something unsupported.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from hashlib import sha256

from meshd.config.cidrs import cluster_dns_errors, cluster_ranges, ip_family_errors, uses_overlay
from meshd.config.parse.diagnostics import Flaw, Misconfigured, Origin
from meshd.config.parse.tree import Table
from meshd.config.schema import kubevip
from meshd.config.schema.keys import (
    KAIROS_NETWORK_ID,
    KEYS,
    K3sArguments,
    KubeVip,
    Network,
    Settings,
)
from meshd.config.token import NODES_MAX, SUBNETWORK_BYTES, Token
from meshd.config.validate.check import CheckedConfig
from meshd.config.validate.k3s_arguments import located_args, unusable_args
from meshd.config.validate.misplaced import NO_DATASTORE
from meshd.domain.crypto.kdf import derive, network_id_from
from meshd.domain.k3s_flags import RESERVED_VARIABLES, disabled_components, is_reserved, parse_args
from roles import VOTES_MAX, Bounds

_RESERVED_ADVICE = {
    "data-dir": "to keep k3s' data on another disk, mount that at /var/lib/rancher before meshd "
    "first starts. Where k3s has run already, switch the machine off and copy that directory to "
    "the disk first",
    "node-ip": "p2p.meshd.interface chooses the interface whose address the Node uses",
    **dict.fromkeys(
        ("node-name", "with-node-id"), "a Node's name is its hostname plus a unique suffix"
    ),
    **dict.fromkeys(("config", "config-file"), "k3s also reads /etc/rancher/k3s/config.yaml"),
    **dict.fromkeys(("https-listen-port", "supervisor-port"), "the API is always at port 6443"),
    **dict.fromkeys(
        ("disable-etcd", "disable-apiserver", "datastore-endpoint"),
        "every server of meshd's clusters runs both etcd and the API",
    ),
    **dict.fromkeys(
        ("cluster-reset", "cluster-reset-restore-path"),
        "`meshd manual back-up` says how to restore a cluster",
    ),
}
"""Advice on what to do instead, for each k3s flag that only meshd may set."""


def build_settings(
    token: Token, bounds: Bounds, checked: CheckedConfig, findings: tuple[Flaw, ...]
) -> Settings:
    """Build the daemon's settings. Their warnings begin with `findings`.

    Raises:
        Misconfigured: the overlay CIDR has fewer addresses than the maximum number of machines.
    """
    network = _subnetwork(token.network, checked)
    settings = Settings(
        network=network,
        bounds=bounds,
        kubevip=_kubevip(checked),
        k3s=_k3s("k3s", checked),
        k3s_agent=_k3s("k3s-agent", checked),
        overlay=uses_overlay(checked),
        ranges=cluster_ranges(checked),
        findings=findings,
        **{"log_level": checked.get(Settings.LOGLEVEL) or "info"}
        | checked.fields_of(Settings, "p2p"),
    )
    _check_overlay_size(settings, checked)
    discovery = settings.discovery
    if checked.get(Settings.DISABLE_DHT):
        discovery = tuple(method for method in discovery if method != "dht")
    return replace(
        settings,
        discovery=discovery,
        seeds=tuple(dict.fromkeys((*network.seeds, *settings.seeds))),
        findings=(*findings, *_no_effect_warnings(settings, checked)),
    )


def inconsistencies(checked: CheckedConfig) -> tuple[Flaw, ...]:
    """Return an error for each value that contradicts another or is unsupported."""
    return (
        *(*_unsupported_errors(checked), *_kubevip_errors(checked), *_reserved_errors(checked)),
        *(*unusable_args(checked), *ip_family_errors(checked), *cluster_dns_errors(checked)),
        *_discovery_errors(checked),
    )


def _subnetwork(network: Network, checked: CheckedConfig) -> Network:
    """Derive the network for `p2p.network_id`, which splits one token into isolated networks."""
    name = checked.get(Settings.NETWORK_ID)
    is_named = bool(name) and name not in {KAIROS_NETWORK_ID, network.network_id}
    mark = sha256(str(name).encode()).digest()[:SUBNETWORK_BYTES] if is_named else b""
    if network.is_of_member:
        if mark != network.subnetwork and name != network.network_id:
            text = "the token is for machines with another p2p.network_id"
            raise Misconfigured(checked.flaw_at("p2p.network_id", "MESH-1075", text))
        return network
    if not is_named:
        return network
    secret = derive(network.secret, f"meshd network_id v1 {name}")
    identifier = network_id_from(derive(secret, "meshd subnetwork id v1"))
    return replace(network, network_id=identifier, secret=secret, subnetwork=mark)


def _check_overlay_size(settings: Settings, checked: CheckedConfig) -> None:
    needed = max(settings.bounds.nodes_max, settings.bounds.control_plane)
    room = max(0, settings.overlay_range.num_addresses - 2)  # Minus network and broadcast.
    if settings.overlay and room < needed:
        path = "p2p.meshd.overlay_cidr"
        text = f"{path} {settings.overlay_range} has room for {room} machines, but up to {needed}"
        raise Misconfigured(checked.flaw_at(path, "MESH-1052", f"{text} may join"))


def _kubevip(checked: CheckedConfig) -> KubeVip | None:
    """Return the kube-vip settings, or None if there is no VIP."""
    address = checked.get(KubeVip.EIP)
    if address is None or checked.get(KubeVip.ENABLE) is False:
        return None
    given = ((variable, checked.get(key)) for variable, key in kubevip.PASSED.items())
    variables = {
        variable: kubevip.to_env_value(value)
        for variable, value in given
        if value is not None and value != ""
    }
    if _conflicts_with_servicelb(checked):
        variables["svc_enable"] = "false"
    return KubeVip(
        address=address,
        variables=tuple(sorted(variables.items())),
        **checked.fields_of(KubeVip, "kubevip"),
    )


def _conflicts_with_servicelb(checked: CheckedConfig) -> bool:
    """Return whether kube-vip and k3s' ServiceLB would both serve the same Services.

    ServiceLB publishes node IPs as Service IPs, which kube-vip then moves (kube-vip issue 1288).
    """
    asked, limited = KEYS["kubevip.enableServices"], KEYS["kubevip.lbClassOnly"]
    off = disabled_components(checked.get(KEYS["k3s.args"]) or ())
    return bool(checked.get(asked)) and not checked.get(limited) and "servicelb" not in off


def _k3s(section: str, checked: CheckedConfig) -> K3sArguments:
    """Return the user's k3s arguments and environment from `section`.

    Kairos reads an agent's `args` and `env` only with `enabled: true`. meshd reads them unless
    `enabled` is false.
    """
    given = checked.fields_of(K3sArguments, section) | {"env": _variables(section, checked)}
    if section == "k3s-agent" and checked.get(KEYS["k3s-agent.enabled"]) is False:
        given |= {"args": (), "env": ()}
    return K3sArguments(**given)


def _variables(section: str, checked: CheckedConfig) -> tuple[tuple[str, str], ...]:
    """Return the environment variables for k3s, dropping reserved ones that are empty.

    Kairos' examples contain such empty variables (kairos.io, "Configuration reference").
    """
    return tuple(
        (name, value)
        for name, value in checked.get(KEYS[f"{section}.env"]) or ()
        if value or name not in RESERVED_VARIABLES
    )


def _no_effect_warnings(settings: Settings, checked: CheckedConfig) -> Iterator[Flaw]:
    """Yield a warning for each setting that has no effect given the other settings."""
    yield from _discovery_warnings(settings, checked)
    if settings.kubevip is not None:
        yield from _kubevip_warnings(settings.kubevip, checked)
        return
    idle = [path for path in checked.values if path.startswith("kubevip.")]
    if idle and checked.get(KubeVip.ENABLE) is None and checked.get(KubeVip.EIP) is None:
        yield from _missing_vip_warnings(idle, checked)
    asked = [checked.get(key) for key in (Settings.VPN_CREATE, Settings.VPN_USE)]
    if False not in asked and not settings.overlay:  # EdgeVPN would create an overlay here.
        yield Flaw(
            code="MESH-1031",
            origin=None,
            text="the file does not say whether k3s uses the overlay network (p2p.vpn), so "
            "the cluster forms on the LAN",
        )


def _missing_vip_warnings(paths: list[str], checked: CheckedConfig) -> Iterator[Flaw]:
    for path in paths:
        if KEYS[path].no_effect is None:
            text = f"{path} has no effect: kubevip.eip is not set, so kube-vip does not run"
            fix = "remove it, or set kubevip.eip to a free address on the machines' LAN"
            yield checked.flaw_at(path, "MESH-1028", text, fix)


def _discovery_warnings(settings: Settings, checked: CheckedConfig) -> Iterator[Flaw]:
    is_disabled = checked.get(Settings.DISABLE_DHT)
    if is_disabled and "dht" in settings.discovery:
        text = "dht in p2p.meshd.discovery has no effect: p2p.disable_dht is true"
        yield checked.flaw_at("p2p.meshd.discovery", "MESH-1028", text, "remove one of the two")
    for path, is_asked, methods in (
        ("p2p.disable_dht", is_disabled is False, ("dht",)),
        ("p2p.meshd.seeds", "p2p.meshd.seeds" in checked.values, ("seeds",)),
        ("p2p.meshd.dht_nodes", "p2p.meshd.dht_nodes" in checked.values, ("dht",)),
        ("p2p.meshd.meeting_url", settings.meeting_url is not None, ("https",)),
        ("p2p.meshd.open_port", settings.open_port, ("dht", "https")),
    ):
        if is_asked and not set(methods) & set(settings.discovery):
            text = f"{path} has no effect: p2p.meshd.discovery does not have {' or '.join(methods)}"
            wanted = ", ".join(dict.fromkeys(("lan", "seeds", methods[0])))
            fix = f"remove it, or write p2p.meshd.discovery: [{wanted}]"
            yield checked.flaw_at(path, "MESH-1028", text, fix)


def _discovery_errors(checked: CheckedConfig) -> Iterator[Flaw]:
    """Yield an error if `https` discovery is enabled without `p2p.meshd.meeting_url`."""
    methods = checked.get(KEYS["p2p.meshd.discovery"]) or ()
    if "https" in methods and checked.get(KEYS["p2p.meshd.meeting_url"]) is None:
        text = "p2p.meshd.discovery has https, but p2p.meshd.meeting_url is not set"
        yield checked.flaw_at("p2p.meshd.discovery", "MESH-1080", text)


def _kubevip_warnings(vip: KubeVip, checked: CheckedConfig) -> Iterator[Flaw]:
    if checked.get(KEYS["p2p.meshd.sites"]) == "spread":
        yield checked.flaw_at(
            "p2p.meshd.sites",
            "MESH-1028",
            "p2p.meshd.sites: spread has no effect: all servers must be on the LAN that has "
            "kubevip.eip",
            "remove it; servers can only be spread without a VIP",
        )
    if _conflicts_with_servicelb(checked):
        yield checked.flaw_at(
            "kubevip.enableServices",
            "MESH-6020",
            "kubevip.enableServices has no effect: k3s' servicelb gives Services the "
            "machines' addresses, and kube-vip would remove these from the machines",
        )
    if "kubevip.version" in checked.values and vip.image_says_version:
        yield checked.flaw_at(
            "kubevip.version",
            "MESH-6021",
            f"kubevip.version has no effect: kubevip.image is {vip.image}, which already includes "
            "one",
            "remove it, or the version in kubevip.image",
        )
    if dict(parse_args(checked.get(KEYS["k3s.args"]) or ())).get("disable-agent") == "true":
        yield checked.flaw_at(
            "kubevip.eip",
            "MESH-6022",
            "nothing will serve kubevip.eip: with --disable-agent in k3s.args, servers run no "
            "pods, and kube-vip runs in one",
        )


def _unsupported_errors(checked: CheckedConfig) -> Iterator[Flaw]:
    """Yield an error for each value that requests a feature that meshd does not support."""
    if checked.get(Settings.AUTO_ENABLE) is False:
        yield checked.flaw_at(
            "p2p.auto.enable",
            "MESH-1035",
            "p2p.auto.enable is false, which disables meshd",
            "set it to true, or do not start meshd on this machine",
        )
    if checked.get(Settings.ADMISSION) in {"allowlist", "approve"}:
        yield checked.flaw_at(
            "p2p.meshd.admission",
            "MESH-1037",
            "p2p.meshd.admission: this version admits every machine that has the token",
            "remove it; meshd refuses a file that asks for a restriction that it cannot enforce",
        )
    if checked.get(Settings.EXTERNAL_DB) is not None:
        yield checked.flaw_at(
            "p2p.auto.ha.external_db",
            "MESH-1049",
            "p2p.auto.ha.external_db: an external datastore is not supported",
            NO_DATASTORE,
        )


def _kubevip_errors(checked: CheckedConfig) -> Iterator[Flaw]:
    """Yield an error for each `kubevip` setting that contradicts another."""
    enabled = checked.get(KubeVip.ENABLE)
    if checked.get(KubeVip.EIP) is None and enabled is not False:
        # kube-vip's own names for the VIP.
        elsewhere = ("kubevip.address", "kubevip.vip")
        other = next((path for path in elsewhere if checked.values.get(path)), None)
        if other is not None:
            yield checked.flaw_at(
                other,
                "MESH-1050",
                f"{other} is ignored: the VIP must be set in kubevip.eip",
                "rename it to eip",
            )
        elif enabled:
            yield checked.flaw_at(
                "kubevip.enable",
                "MESH-1036",
                "kubevip.enable is true, but no VIP is set",
                "set kubevip.eip to a free address on the machines' LAN",
            )
    vip = KubeVip(address="", **checked.fields_of(KubeVip, "kubevip"))
    lease, renew, retry = vip.lease_duration_s, vip.renew_deadline_s, vip.retry_period_s
    if not lease > renew > retry:
        given = ("kubevip.leaseDuration", "kubevip.renewDeadline", "kubevip.retryPeriod")
        yield checked.flaw_at(
            next(path for path in given if path in checked.values),
            "MESH-1036",
            f"kubevip: the lease ({lease} s) must be longer than the renewal ({renew} s), and "
            f"that longer than the retry ({retry} s)",
            "make leaseDuration > renewDeadline > retryPeriod",
        )


def _reserved_errors(checked: CheckedConfig) -> Iterator[Flaw]:
    """Yield an error for each k3s argument or variable that only meshd may set."""
    for section in ("k3s", "k3s-agent"):
        for flag, _, origin in located_args(section, checked):
            if is_reserved(flag):
                yield _reserved_error(f"{section}.args: --{flag}", flag, origin)
        for name, _ in _variables(section, checked):
            if name in RESERVED_VARIABLES:
                tree = checked.trees[f"{section}.env"]
                origin = tree.origins[name] if isinstance(tree, Table) else tree.origin
                flag = name.removeprefix("K3S_").lower().replace("_", "-")
                yield _reserved_error(f"{section}.env: {name}", flag, origin)


def _reserved_error(word: str, flag: str, origin: Origin) -> Flaw:
    return Flaw(
        code="MESH-1033",
        origin=origin,
        text=f"{word} is reserved for meshd: it determines the cluster or the Node's identity",
        fix=f"remove it; {_RESERVED_ADVICE[flag]}" if flag in _RESERVED_ADVICE else "",
    )


def decide_bounds(token: Token, checked: CheckedConfig) -> tuple[Bounds, tuple[Flaw, ...]]:
    """Return the voter limit, quorum and control-plane size, and any warnings about them.

    Every machine must compute the same numbers (genesis.md). So a file that contradicts its token
    is an error that names both values, never a compromise.

    Raises:
        Misconfigured: the token and the file disagree, or the quorum's signatures would not fit
            in a ledger entry.
    """
    if token.bounds is None:
        bounds, findings = _bounds_from_file(checked)
    else:
        bounds, findings = _tighten_bounds(token.bounds, checked), ()
    _check_quorum_size(bounds, checked)
    return bounds, findings


def quorum_warnings(settings: Settings, checked: CheckedConfig) -> Iterator[Flaw]:
    """Yield a warning if roles are set explicitly and the servers alone cannot reach quorum.

    Explicit workers never vote: the token's limit does not count them, so their votes could start a
    second cluster. This is not an error, as one file cannot show how many machines have no role.
    """
    bounds = settings.bounds
    is_set = settings.role in {"control-plane", "worker"} and settings.network.capability == "vote"
    if is_set and not bounds.is_open and bounds.quorum > bounds.control_plane:
        servers = "one server" if bounds.control_plane == 1 else f"{bounds.control_plane} servers"
        yield checked.flaw_at(
            "p2p.role",
            "MESH-1084",
            f"{servers} and machines with `p2p.role: worker` alone cannot bootstrap a cluster: "
            f"{bounds.quorum} machines must vote, and such workers do not",
            f"leave p2p.role out on {bounds.quorum - bounds.control_plane} of the workers: they "
            "then vote, and machines with `p2p.role: master` are still chosen first as servers",
        )


def _control_plane_in_file(checked: CheckedConfig) -> int | None:
    """Return the control-plane size that the file sets, or None.

    `master_nodes` excludes the first server, and implies high availability unless `ha.enable` is
    false (provider-kairos, internal/provider/config/config.go).
    """
    masters = checked.get(Settings.MASTER_NODES)
    enabled = checked.get(Settings.HA_ENABLE)
    if enabled is False:
        return 1
    return None if masters is None else 1 + masters


def _bounds_from_file(checked: CheckedConfig) -> tuple[Bounds, tuple[Flaw, ...]]:
    control_plane = _control_plane_in_file(checked) or 1
    nodes_max = checked.get(Settings.NODES_MAX)
    least = checked.get(Settings.MINIMUM_NODES) or 0
    findings = []
    if control_plane % 2 == 0:
        findings.append(
            checked.flaw_at(
                "p2p.auto.ha.master_nodes",
                "MESH-1032",
                f"a control plane of {control_plane} survives no more failures than one of "
                f"{control_plane - 1}",
                f"set p2p.auto.ha.master_nodes to {control_plane - 2} or {control_plane} (it does "
                "not count the first server)",
            )
        )
    if nodes_max is not None:
        _check_enough_voters(nodes_max, "p2p.meshd.nodes_max", control_plane, 0, checked)
        bounds = Bounds.bounded(control_plane=control_plane, nodes_max=nodes_max)
        return replace(bounds, quorum=max(bounds.quorum, least)), tuple(findings)
    bounds = Bounds.unbounded(control_plane=control_plane, minimum_nodes=least)
    findings.append(
        checked.flaw_at(
            "p2p.network_token",
            "MESH-1029",
            "the token does not limit the number of machines: a majority of those present, at "
            f"least {bounds.quorum}, bootstraps the cluster once no other has appeared for 10 s. "
            "Machines that are unreachable at that time could bootstrap a second one",
        )
    )
    return bounds, tuple(findings)


def _tighten_bounds(bounds: Bounds, checked: CheckedConfig) -> Bounds:
    """Return the token's size limits, tightened by the file. The quorum is never lowered."""
    control_plane = _control_plane_in_file(checked)
    if control_plane is not None and control_plane != bounds.control_plane:
        path, fix = "p2p.auto.ha.enable", "remove p2p.auto.ha"
        if checked.get(Settings.HA_ENABLE) is not False:
            path = "p2p.auto.ha.master_nodes"
            fix = f"set {path} to {bounds.control_plane - 1}, or remove it"
        raise _config_error(
            checked,
            path,
            "MESH-1027",
            f"the file asks for a control plane of {control_plane} (the first and "
            f"{control_plane - 1} more), but the token is for {bounds.control_plane}",
            f"{fix}: the token decides, and further machines become workers. Once the cluster has "
            "formed, `meshd roles set` changes the number of servers",
        )
    nodes_max = checked.get(Settings.NODES_MAX)
    if bounds.is_open:
        # A join token made from a file without a voter limit. This file may set a limit.
        return _bounds_from_file(checked)[0]
    if nodes_max is not None and nodes_max > bounds.nodes_max:
        raise _config_error(
            checked,
            "p2p.meshd.nodes_max",
            "MESH-1027",
            f"the file allows {nodes_max} machines, but the token allows only {bounds.nodes_max}",
            f"set it to {bounds.nodes_max} or less, and give further machines a token from `meshd "
            "token join`: they become workers",
        )
    quorum = max(bounds.quorum, checked.get(Settings.MINIMUM_NODES) or 0)
    narrowed = bounds.nodes_max if nodes_max is None else nodes_max
    where = "the token" if nodes_max is None else "p2p.meshd.nodes_max"
    _check_enough_voters(narrowed, where, bounds.control_plane, bounds.quorum, checked)
    return replace(bounds, nodes_max=narrowed, quorum=quorum)


def _check_enough_voters(
    nodes_max: int, where: str, control_plane: int, quorum: int, checked: CheckedConfig
) -> None:
    """Reject a voter limit that is too low for any cluster to form.

    `quorum` is the number of votes needed without `p2p.minimum_nodes`.
    """
    least = checked.get(Settings.MINIMUM_NODES) or 0
    needed = max(control_plane, quorum)
    if nodes_max >= max(needed, least):
        return
    path, fitting = "p2p.minimum_nodes", f"{nodes_max} or less"
    if nodes_max < needed:
        path, fitting = "p2p.meshd.nodes_max", f"{max(needed, least)} or more"
    raise _config_error(
        checked,
        path,
        "MESH-1014",
        f"{where} allows {nodes_max} machines, but {max(needed, least)} must agree to start a "
        f"control plane of {control_plane}",
        f"set {path} to {fitting}",
    )


def _check_quorum_size(bounds: Bounds, checked: CheckedConfig) -> None:
    """Refuse a quorum whose signatures do not fit into one ledger entry."""
    if bounds.quorum <= VOTES_MAX:
        return
    most = ((Settings.MINIMUM_NODES, VOTES_MAX), (Settings.NODES_MAX, NODES_MAX))
    asked = (key.path for key, limit in most if (checked.get(key) or 0) > limit)
    raise _config_error(
        checked,
        next(asked, "p2p.network_token"),
        "MESH-1017",
        f"a quorum of {bounds.quorum} is too large: a decision carries that many signatures, but "
        f"a ledger entry only has room for {VOTES_MAX}",
        f"allow at most {NODES_MAX} machines to vote (p2p.meshd.nodes_max, or a token from `meshd "
        f"token new --nodes {NODES_MAX}`), and let p2p.minimum_nodes be {VOTES_MAX} at most",
    )


def _config_error(
    checked: CheckedConfig, path: str, code: str, message: str, fix: str
) -> Misconfigured:
    return Misconfigured(checked.flaw_at(path, code, message, fix))
