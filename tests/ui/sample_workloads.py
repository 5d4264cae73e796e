"""Sample workloads and hardware data for dashboard archives; the simulator models neither."""

from __future__ import annotations

from typing import Any

import msgspec

from meshd.daemon.handlers.workloads import WorkloadList
from meshd.domain.history import apply_patch
from tests.k3s.harness.fakes.pods import pod, summarise, unscheduled, waiting

Json = dict[str, Any]


def workloads_of(*pods: Json) -> Json:
    """Return the response of `GET /v1/workloads` for these pods."""
    found = WorkloadList(state="known", workloads=summarise(*pods))
    return msgspec.json.decode(msgspec.json.encode(found))


def with_workloads(story: Json, *, is_broken: bool) -> Json:
    """Return the archive with point-of-sale workloads added to its nodes."""
    picture = story["past"]["start"]["picture"]
    for change in story["past"]["changes"]:
        picture = apply_patch(picture, change["patch"])
    nodes = sorted(one["node_name"] for one in picture["nodes"].values())
    pods = [pod("till", at, node=node) for at, node in enumerate([*nodes, nodes[0]])]
    pods += [pod("stock-db", kind="StatefulSet", node=nodes[-1]), pod("till-api", node=nodes[0])]
    pods += [pod("coredns", namespace="kube-system", node=nodes[0])]
    pods += [pod("kube-vip", kind="DaemonSet", namespace="kube-system", node=nodes[0])]
    pulls = waiting("ImagePullBackOff") if is_broken else None
    pods += [pod("till-api", at, node=nodes[-at], container=pulls) for at in (1, 3)]
    if is_broken:
        pods += [unscheduled("0/3 nodes are available: 3 Insufficient memory.", "reports")]
    return {**story, "workloads": workloads_of(*pods)}


def hardware(number: int, began_ms: int) -> Json:
    """Return the topology fields for a node's disk, boot time and k3s."""
    disk = {"disk_gib": 120, "disk_used_percent": (35, 20, 40, 25, 85)[number % 5]}
    booted_ms = began_ms - 86_400_000 * (43, 43, 12, 43, 3)[number % 5]
    return {**disk, "booted_ms": booted_ms, "k3s_version": "v1.34.1+k3s1"}
