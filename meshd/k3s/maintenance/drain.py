"""Cordon and drain a Node through the Eviction API, which honours PodDisruptionBudgets.

Invariants: meshd uncordons only a Node that it cordoned. It deletes no pod against a budget, and no
pod that nothing would recreate.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from http import HTTPStatus

from meshd.k3s.client.conditions import is_ready
from meshd.k3s.failover.client import KubeClient, Request
from meshd.k3s.failover.pods import Json, controller_of

CORDONED = "meshd.io/cordoned"
"""Annotation that is written with the cordon in one request, so no crash can leave one behind."""

REPLACEMENT_TIMEOUT_S = 120
"""Time for which a workload's last ready pod waits for a sibling, even without a budget."""

_DNS_PODS = "/api/v1/namespaces/kube-system/pods?labelSelector=k8s-app%3Dkube-dns"


async def reconcile_cordons(api: KubeClient, nodes: Iterable[Json], wanted: str | None) -> None:
    """Cordon the Node `wanted`, and uncordon the others that meshd cordoned. Raises ApiError."""
    for node in nodes:
        name = node["metadata"]["name"]
        is_marked = CORDONED in (node["metadata"].get("annotations") or {})
        cordons = name == wanted and not node.get("spec", {}).get("unschedulable")
        if cordons or (is_marked and name != wanted):
            changes = {
                "metadata": {"annotations": {CORDONED: "true" if cordons else None}},
                "spec": {"unschedulable": cordons or None},
            }
            await api.patch(f"/api/v1/nodes/{name}", node, changes)


def takes_pods(node: Json) -> bool:
    """Return whether ordinary pods can be scheduled on a Node."""
    spec = node.get("spec", {})
    repels = any(one["effect"] != "PreferNoSchedule" for one in spec.get("taints") or ())
    return is_ready(node) and not (spec.get("unschedulable") or repels)


async def drain(
    request: Request,
    node_name: str,
    *,
    lasted_s: float,
    force: bool,
    dry_run: bool = False,
    keeps_dns: bool = False,
) -> str:
    """Evict the pods that may go now; describe one that is left, or return "" if none is.

    Args:
        force: a pod whose eviction is refused does not count as left.
        dry_run: only find out which evictions are refused.
        keeps_dns: a CoreDNS pod stays if another machine has a ready one. k3s configures no
            `lameduck`, so an evicted one stops while it still gets queries. A shutdown takes it
            out of its Service first (`meshd.k3s.handover.shutdown`).

    Raises:
        ApiError: a request failed.
    """
    api = KubeClient(request)
    pods = await api.items(f"/api/v1/pods?fieldSelector=spec.nodeName%3D{node_name}")
    dns = await api.items(_DNS_PODS) if keeps_dns else []
    if any(_is_serving(one) and one["spec"]["nodeName"] != node_name for one in dns):
        kept = {one["metadata"]["uid"] for one in dns}
        pods = [one for one in pods if one["metadata"]["uid"] not in kept]
    refused, waiting = [], []
    for pod in filter(_must_leave, pods):
        meta = pod["metadata"]
        name, path = f"{meta['namespace']}/{meta['name']}", f"namespaces/{meta['namespace']}/pods"
        if "deletionTimestamp" in meta:
            waiting.append(f"the pod {name} is stopping")
        elif lasted_s < REPLACEMENT_TIMEOUT_S and _is_last(pod, await api.items(f"/api/v1/{path}")):
            waiting.append(f"the pod {name} waits for another replica to be ready")
        elif why := await _evict(request, pod, dry_run=dry_run):
            refused += [f"the pod {name} cannot be evicted: {why}"] * (not force)
        elif not dry_run:
            waiting.append(f"the pod {name} is stopping")
    return next(iter([*refused, *waiting]), "")


def _must_leave(pod: Json) -> bool:
    """Return whether to evict a pod. One without a controller stays, and starts again there."""
    owner = controller_of(pod)
    return owner is not None and owner["kind"] not in ("DaemonSet", "Node") and not _has_ended(pod)


def _has_ended(pod: Json) -> bool:
    return pod.get("status", {}).get("phase") in ("Succeeded", "Failed")


def _is_last(pod: Json, neighbours: Sequence[Json]) -> bool:
    """Return whether a pod is the only ready one among several of its controller."""
    siblings = [
        one
        for one in neighbours
        if controller_of(one) == controller_of(pod) and not _has_ended(one)
        if one["metadata"]["name"] != pod["metadata"]["name"]
    ]
    return is_ready(pod) and bool(siblings) and not any(map(_is_serving, siblings))


def _is_serving(pod: Json) -> bool:
    return is_ready(pod) and "deletionTimestamp" not in pod["metadata"]


async def _evict(request: Request, pod: Json, *, dry_run: bool) -> str:
    """Request an eviction; return Kubernetes' reason against it, or ""."""
    meta = pod["metadata"]
    eviction = {
        "apiVersion": "policy/v1",
        "kind": "Eviction",
        "metadata": {"name": meta["name"], "namespace": meta["namespace"]},
        # A StatefulSet's next pod has the same name.
        "deleteOptions": {"preconditions": {"uid": meta["uid"]}},
    }
    path = f"/api/v1/namespaces/{meta['namespace']}/pods/{meta['name']}/eviction"
    status, answer = await request("POST", path + "?dryRun=All" * dry_run, eviction)
    if status < HTTPStatus.BAD_REQUEST or status in (HTTPStatus.NOT_FOUND, HTTPStatus.CONFLICT):
        return ""  # Also without a response: the next round shows whether the pod is gone.
    causes = (answer.get("details") or {}).get("causes") or [answer]
    return str(causes[0].get("message") or f"HTTP {status}")
