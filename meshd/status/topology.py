"""The network topology as one node sees it: machines, links, sites, VIP and health. Pure.

The field names are the public contract of `GET /v1/picture`: fields are only ever added.
Collections are maps and unknown values are omitted, so a merge patch (RFC 7396) has only changes.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from itertools import islice
from typing import Any

import msgspec

from ledger import Entry, Moment, NodeId
from meshd.domain.history import TIME_MAX_MS
from meshd.domain.net.ports import common_network
from meshd.domain.records import Facts, LinkRecord
from meshd.node import Directory, Known, Node, current_links
from meshd.status.headline import headline_of, sites_in
from meshd.status.model import API_VERSION, PeerStatus, Status, build_status
from roles import Finding, read_record

Json = dict[str, Any]
Short = Callable[[NodeId], str]

_DECISIONS = ("genesis/", "cluster/seats/", "cluster/revision/")
_DECIDED = {
    "claim": "roles decided",
    "started": "bootstrap started",
    "done": "formed",
    "seats": "reset",
    "revision": "servers changed",
}
_ROLES = {"control-plane": "server", "worker": "worker", "none": "no role", None: "no role yet"}

SHORT_ID_LENGTH = 8
"""Length of the node id suffix used as a key. It is extended if two suffixes collide."""


def build_topology(node: Node, now: Moment) -> Json:
    """Return the topology document for `node`'s view at `now`."""
    began = node.directory[node.me].since
    status = build_status(node, now, uptime_s=now.at - began[1].at if began else 0.0)
    short = _shortener([one.id for one in status.nodes])
    plan = node.standing.plan
    first = plan.initialiser if plan is not None else None
    here = {one.id for one in status.nodes if one.state in ("alive", "suspect")}
    sites = _sites(node.directory, here)
    holder = next((one.id for one in status.nodes if one.name == status.vip.holder), None)
    vip, headline = status.vip, headline_of(status)
    topology = {
        "api_version": API_VERSION,
        "kind": "Picture",
        "at_ms": status.at_ms,
        "by": short(node.me),
        "headline": msgspec.to_builtins(headline),
        "next": {"text": headline.then, "at_ms": headline.until_ms} if headline.then else None,
        "network": msgspec.to_builtins(status.network),
        "genesis": _genesis(status),
        "endpoint": status.cluster.endpoint,
        "vip": {
            "address": vip.address,
            "holder": short(holder) if holder is not None else None,
            "problem": vip.problem,
        },
        "nodes": {
            short(one.id): _machine(node, one, short, site=sites[one.id], is_first=one.id == first)
            for one in status.nodes
        },
        "sites": _sites_of_servers(status, short) or None,
        "links": _links(node.directory, here, short),
        "checks": msgspec.to_builtins(status.checks) or None,
        "health": _health(status.health, short),
    }
    return _without_none(topology)


def decisions(node: Node) -> list[Json]:
    """Return the signed decisions, oldest first: the bootstrap, then each membership change."""
    first: dict[str, Entry] = {}
    for entry in node.replica.entries.values():
        is_one = entry.value is not None and entry.key.startswith(_DECISIONS)
        if is_one and (entry.key not in first or entry.stamp_ms < first[entry.key].stamp_ms):
            first[entry.key] = entry
    found = []
    for key, entry in first.items():
        proposer = entry.author
        signers: tuple[NodeId, ...] = (proposer,)
        if key.startswith("genesis/") and entry.value is not None:
            record = read_record(entry.value, network_id=node.network_id, quorum=node.bounds.quorum)
            proposer, signers = record.ballot.node, record.signers
        text = next(said for part, said in _DECIDED.items() if part in key.split("/"))
        about = {"key": key, "at_ms": entry.stamp_ms, "text": text}
        found.append({**about, "proposer": proposer, "signers": signers})
    return sorted(found, key=lambda one: (one["at_ms"], one["key"]))


def _shortener(ids: Collection[NodeId]) -> Short:
    """Return a function that shortens a node id to a suffix that is unique among `ids`."""
    length = SHORT_ID_LENGTH
    while len({one[-length:] for one in ids}) < len(ids):
        length += 1
    return lambda node: node[-length:]


def _genesis(status: Status) -> Json:
    genesis = status.genesis
    return {"phase": genesis.phase, "generation": genesis.generation, "epoch": genesis.epoch}


def _machine(node: Node, one: PeerStatus, short: Short, *, site: NodeId, is_first: bool) -> Json:
    facts = node.directory[one.id].facts
    waits = None
    if one.waiting_for is not None:
        waits = {"for": one.waiting_for, "on": [short(other) for other in one.waiting_on]}
    return {
        "id": one.id,
        "name": one.name,
        "role": one.role,
        "first": is_first,
        "state": one.state,
        "since_ms": None if one.since_before else one.since_ms,
        "says": _label(node.directory, one),
        "k3s": one.k3s,
        "k3s_since_ms": one.k3s_since_ms,
        "waits": waits,
        "site": short(site),
        "ip": one.node_ip,
        "removed": one.removed or None,
        "kubelet_alive": one.kubelet_alive or None,
        "replaced_by": short(one.replaced_by) if one.replaced_by is not None else None,
        "node_name": one.node_name,
        "k3s_version": one.k3s_version,
        **(_resources(facts) if facts is not None else {}),
    }


def _resources(facts: Facts) -> Json:
    return {
        "memory_mib": facts.memory_mib,
        "cpus": facts.cpus,
        "software": facts.software or None,
        "booted_ms": facts.booted_s * 1000 if 0 < facts.booted_s < TIME_MAX_MS // 1000 else None,
        "disk_gib": facts.disk_gib or None,
        "disk_used_percent": facts.disk_used_percent if facts.disk_gib else None,
    }


def _label(directory: Directory, one: PeerStatus) -> str:
    """Return a short label with the most important fact about a machine."""
    if one.removed:
        return "removed"
    if one.state in ("failed", "left"):
        silent = "meshd does not respond" if one.kubelet_alive else "unreachable"
        return silent if one.state == "failed" else "meshd stopped"
    if one.k3s in ("failed", "unready"):
        return "k3s failed" if one.k3s == "failed" else "k3s not ready"
    if one.k3s != "ready" and one.waiting_on:
        names = [directory.name(other) for other in one.waiting_on]
        return f"waiting for {names[0] if len(names) == 1 else f'{len(names)} others'}"
    if one.k3s == "starting":
        return "k3s starting"
    return _ROLES[one.role]


def _links(directory: Directory, here: Collection[NodeId], short: Short) -> Json:
    """Return the links between reachable nodes, except those that one end does not report.

    Round-trip times are the published ones, even this node's: live values keep changing under load.
    """
    published = {link.peer: link.rtt_class_ms for link in directory[directory.me].neighbours}
    reported: dict[NodeId, dict[NodeId, LinkRecord]] = {
        node: {link.peer: link for link in links}
        for node, links in current_links(directory).items()
        if node in here
    }
    reported[directory.me] = {
        peer: msgspec.structs.replace(link, rtt_class_ms=published.get(peer, 0))
        for peer, link in reported[directory.me].items()
    }
    found: Json = {}
    for node, links in sorted(reported.items()):
        for peer, link in sorted(links.items()):
            back = reported.get(peer, {}).get(node)
            is_denied = back is None and peer in reported and node != directory.me
            if peer not in here or is_denied:
                continue
            rtt_ms = max(link.rtt_class_ms, back.rtt_class_ms if back is not None else 0)
            relays = [short(one) for one in link.relays]
            path = {"path": link.path, "relays": relays, "rtt_ms": rtt_ms or None}
            found.setdefault(" ".join(sorted((short(node), short(peer)))), path)
    return found


def _sites(directory: Directory, here: Collection[NodeId]) -> Mapping[NodeId, NodeId]:
    """Map each node to its site, identified by the lowest node id on its LAN.

    With several sites, these are the ones used for server placement. Otherwise a machine is shown
    alone until a link shows that it shares a LAN. Peers drop the links that they dialled to an
    unreachable node, so its address selects among the networks that its own links led to.
    """
    if directory[directory.me].location.site:
        return {known.node: NodeId(known.location.site or known.node) for known in directory}
    site = {known.node: known.node for known in directory}

    def home(node: NodeId) -> NodeId:
        while site[node] != node:
            node = site[node]
        return node

    pairs = [(directory.me, known.node) for known in directory if known.lan]
    pairs += [(k.node, link.peer) for k in directory for link in k.neighbours if link.lan]
    placed = {node for pair in pairs for node in pair}
    for known in directory:
        if known.node not in here and known.node not in placed:
            near = (
                link.peer for link in known.neighbours if _is_same_subnet(directory, known, link)
            )
            pairs += [(known.node, peer) for peer in islice(near, 1)]
    for one, other in pairs:
        if one in site and other in site:
            low, high = sorted((home(one), home(other)))
            site[high] = low
    return {node: home(node) for node in site}


def _sites_of_servers(status: Status, short: Short) -> Json:
    """Return the sites that have servers, and whether the cluster would survive their loss."""
    return {
        short(NodeId(site)): {"name": one.name, "servers": one.servers, "needed": one.is_needed}
        for site, one in sites_in(status).items()
        if one.servers
    }


def _is_same_subnet(directory: Directory, known: Known, link: LinkRecord) -> bool:
    """Return whether a direct link appears to stay in one subnet, judging by its addresses."""
    peer = directory.find(link.peer)
    ends = [one.node_ip for one in (known, peer) if one is not None and one.node_ip]
    return link.path == "direct" and len(ends) == 2 and common_network(ends) is not None


def _health(items: Iterable[Finding], short: Short) -> Json:
    """Return the findings, keyed by code and affected nodes."""
    found: Json = {}
    for item in items:
        about = [short(node) for node in item.nodes]
        key = name = " ".join((item.code, *about))
        while key in found:
            key = f"{name} {len(found)}"
        found[key] = {**msgspec.to_builtins(item), "nodes": about}
    return found


def _without_none(value: Json) -> Json:
    """Return `value` without None values, recursively: in a merge patch, null means deletion."""
    return {
        key: _without_none(one) if isinstance(one, dict) else one
        for key, one in value.items()
        if one is not None
    }
