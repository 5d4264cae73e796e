"""The cluster's pod, service and overlay CIDRs, and the checks for overlapping addresses."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from ipaddress import ip_address, ip_network
from pathlib import Path

from meshd.config.parse.diagnostics import BUILT_IN, Flaw, Origin
from meshd.config.parse.tree import Scalar, Sequence, Table, is_empty_value, parse_yaml
from meshd.config.schema.keys import KEYS, KubeVip, Settings
from meshd.config.sources.files import read_small_text
from meshd.config.validate.check import CheckedConfig
from meshd.config.validate.k3s_arguments import located_args
from meshd.domain.k3s_flags import DEFAULTS, disabled_components
from meshd.domain.net.cidr import OVERLAY, OVERLAY_RANGE, Range, overlapping
from meshd.domain.net.multiaddr import parse_tcp_address

K3S_CONFIG_DIR = Path("/etc/rancher/k3s")
_WRITTEN_BY_MESHD = "50-meshd.yaml"

_FLAGS = {"cluster-cidr": "the pods' range", "service-cidr": "the services' range"}
"""The k3s flags that set CIDRs, with their names in messages."""

_DEFAULTS_BY_IP_VERSION = {
    4: {"cluster-cidr": "10.42.0.0/16", "service-cidr": "10.43.0.0/16"},
    6: {"cluster-cidr": "fd00:42::/56", "service-cidr": "fd00:43::/112"},
}
"""Default CIDRs of k3s, by the IP version of the node address (k3s pkg/util/net.go)."""

_SourcedRange = tuple[Range, Origin]


def uses_overlay(checked: CheckedConfig) -> bool:
    """Return whether k3s uses the overlay network, which the file must enable explicitly."""
    return all(checked.get(key) is True for key in (Settings.VPN_CREATE, Settings.VPN_USE))


def cluster_ranges(checked: CheckedConfig) -> tuple[Range, ...]:
    """Return the cluster-internal CIDRs: pods, services and overlay."""
    return tuple(one for one, _ in _internal_ranges(checked))


def overlap_errors(checked: CheckedConfig, token_seeds: tuple[str, ...] = ()) -> Iterator[Flaw]:
    """Yield an error for each cluster CIDR that overlaps another, the VIP or a node address."""
    own, others = list(_internal_ranges(checked)), list(_node_addresses(checked, token_seeds))
    origins = dict((*own, *others))
    for one, other in overlapping([one for one, _ in own], [one for one, _ in others]):
        # Point at a value that the user wrote, not at a built-in default.
        reported, rest = (one, other) if origins[other] == BUILT_IN else (other, one)
        names = (one.name, other.name)
        flags = [f"--{flag}" for flag, name in _FLAGS.items() if name in names]
        where = f" ({' and '.join(flags)} in k3s.args)" if flags else ""
        yield Flaw(
            code="MESH-1047",
            origin=origins[reported],
            text=f"{reported} overlaps with {rest.placed}",
            fix=f"change one of them{where}",
        )


def cluster_dns_errors(checked: CheckedConfig) -> Iterator[Flaw]:
    """Yield an error if `--cluster-dns` is outside the service CIDR."""
    given = {flag: (value, origin) for flag, value, origin in located_args("k3s", checked)}
    disabled = disabled_components(checked.get(KEYS["k3s.args"]) or ())
    if "cluster-dns" not in given or "coredns" in disabled:
        return
    value, origin = given["cluster-dns"]
    services = [one for one in cluster_ranges(checked) if one.name == _FLAGS["service-cidr"]]
    for one, _ in _parse_ranges("--cluster-dns", value, origin):
        if not overlapping([one], services):
            yield Flaw(
                code="MESH-1047",
                origin=origin,
                text=f"{one} is outside {' and '.join(range_.placed for range_ in services)}",
                fix="choose an address in that range, or remove it: k3s then uses its tenth",
            )


def ip_family_errors(checked: CheckedConfig) -> Iterator[Flaw]:
    """Yield an error for each CIDR setting that does not match the nodes' IP family.

    meshd gives each node a single address, so k3s exits if given both IPv4 and IPv6 CIDRs (k3s
    pkg/agent/run.go).
    """
    vip = checked.get(KubeVip.EIP)
    kind = None if vip is None else ip_address(vip).version
    for flag, given in _configured_ranges(checked).items():
        if not given:
            continue
        kind = kind or given[0][0].network.version
        matching = next((one.network for one, _ in given if one.network.version == kind), None)
        if matching is None:
            usual = _DEFAULTS_BY_IP_VERSION[kind][flag]
            fix = f"write --{flag}={usual}, or another range of IPv{kind} addresses"
        elif len(given) > 1:
            others = [str(one.network) for one, _ in given if one.network != matching]
            fix = f"write --{flag}={matching} alone, without {', '.join(others)}"
        else:
            continue
        listed = " and ".join(str(one.network) for one, _ in given)
        yield Flaw(
            code="MESH-1051",
            origin=given[0][1],
            text=f"k3s does not start with {listed} as {_FLAGS[flag]}: each Node has one "
            f"address, {'IPv4 or IPv6' if vip is None else f'of the same IP family as {vip}'}",
            fix=fix,
        )


def _configured_ranges(checked: CheckedConfig) -> dict[str, list[_SourcedRange]]:
    """Return the CIDRs by flag, from `k3s.args` or else from k3s' own configuration files."""
    given: dict[str, list[_SourcedRange]] = {flag: [] for flag in _FLAGS}
    for flag, value, origin in located_args("k3s", checked):
        if flag in _FLAGS:
            given[flag] += _parse_ranges(_FLAGS[flag], value, origin)
    for flag, name in _FLAGS.items():
        if not given[flag]:  # Arguments take precedence over k3s' own files.
            for value, origin in checked.k3s_ranges.get(flag, ()):
                given[flag] += _parse_ranges(name, value, origin)
    return given


def _internal_ranges(checked: CheckedConfig) -> Iterator[_SourcedRange]:
    given = _configured_ranges(checked)
    for flag, name in _FLAGS.items():
        built_in = Range(name=name, network=ip_network(DEFAULTS[flag]), place="k3s' default")
        yield from given[flag] or [(built_in, BUILT_IN)]
    overlay = KEYS["p2p.meshd.overlay_cidr"]
    if overlay.path in checked.values:
        yield from _parse_ranges(OVERLAY, str(checked.get(overlay)), checked.origins[overlay.path])
    elif uses_overlay(checked):
        yield Range(name=OVERLAY, network=OVERLAY_RANGE, place="meshd's default"), BUILT_IN


def _node_addresses(
    checked: CheckedConfig, token_seeds: tuple[str, ...]
) -> Iterator[_SourcedRange]:
    """Yield the VIP and the configured seed and listen addresses."""
    vip = checked.get(KubeVip.EIP)
    if vip is not None:
        yield from _parse_ranges("kubevip.eip", vip, checked.origins["kubevip.eip"])
    for seed in token_seeds:
        yield from _host_range("the token's seed", seed, checked.origins["p2p.network_token"])
    for name, path in (("the seed", "p2p.meshd.seeds"), ("the listen address", "p2p.meshd.listen")):
        tree = checked.trees.get(path)
        if isinstance(tree, Sequence):
            items = [item for item in tree.items if not is_empty_value(item)]
            for item, text in zip(items, checked.get(KEYS[path]) or (), strict=True):
                yield from _host_range(name, text, item.origin)


def _host_range(name: str, text: str, origin: Origin) -> Iterator[_SourcedRange]:
    """Yield the IP address of a multiaddr, or nothing if it has a host name."""
    address = parse_tcp_address(text)
    if address.kind in ("ip4", "ip6"):
        yield from _parse_ranges(name, address.host, origin)


def _parse_ranges(name: str, value: str, origin: Origin) -> Iterator[_SourcedRange]:
    """Yield the CIDRs in a comma-separated value such as `10.42.0.0/16,fd00:42::/56`."""
    for part in value.split(","):
        try:
            network = ip_network(part.strip(), strict=False)
        except ValueError:
            continue
        yield (Range(name=name, network=network, place=str(origin)), origin)


def read_ranges() -> Mapping[str, list[tuple[str, Origin]]]:
    """Return `cluster-cidr` and `service-cidr` from k3s' own files, with source positions.

    The last file that sets a key wins, and `key+` appends (docs.k3s.io, "Configuration File"). An
    unreadable file is skipped here, because it is reported when k3s is started.
    """
    found: dict[str, list[tuple[str, Origin]]] = {}
    drop_ins = sorted((K3S_CONFIG_DIR / "config.yaml.d").glob("*.y*ml"))
    for path in (K3S_CONFIG_DIR / "config.yaml", *drop_ins):
        if path.name == _WRITTEN_BY_MESHD or not path.is_file():
            continue
        try:
            tree = parse_yaml(read_small_text(path), path).tree
        except (OSError, UnicodeDecodeError):
            continue
        for key, value in tree.entries.items() if isinstance(tree, Table) else ():
            flag = key.removesuffix("+")
            if flag in _FLAGS:
                items = value.items if isinstance(value, Sequence) else (value,)
                texts = [(item.text, item.origin) for item in items if isinstance(item, Scalar)]
                found[flag] = [*(found.get(flag, []) if key != flag else []), *texts]
    return found
