"""Pods and workloads as Kubernetes v1.34 returns them, with secrets that must never be shown."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any

import msgspec

from meshd.k3s.client.pods import Pod
from meshd.k3s.monitor.cluster.workloads import PodSet, Workload, workloads_of

Json = dict[str, Any]
NOW_S = 1_797_500_040
SECRET = "hunter2-of-the-till"  # noqa: S105 - Not a real secret.
TEMPLATE = "5d8f7c9b64"


def ago(seconds: float) -> str:
    """Return a past time in Kubernetes' format."""
    return f"{datetime.fromtimestamp(NOW_S - seconds, UTC):%Y-%m-%dT%H:%M:%SZ}"


def waiting(reason: str, /, **last: Any) -> Json:
    """Return the status of a waiting container; `last` describes its previous termination."""
    before = {"terminated": {**last, "message": SECRET}} if last else {}
    return {"state": {"waiting": {"reason": reason, "message": SECRET}}, "lastState": before}


def pod(
    name: str = "till-api",
    number: int = 0,
    *,
    kind: str | None = "Deployment",
    namespace: str = "shop",
    node: str = "n1-aaaa",
    container: Json | None = None,
    age_s: float = 5,
    **status: Any,
) -> Json:
    """Return a pod of a workload: it runs, unless `container` or `status` say otherwise."""
    owner = {"kind": kind, "name": name, "controller": True}
    labels = {"app": name}
    if kind == "Deployment":
        owner |= {"kind": "ReplicaSet", "name": f"{name}-{TEMPLATE}"}
        labels["pod-template-hash"] = TEMPLATE
    ready = {"type": "Ready", "status": str(container is None), "lastTransitionTime": ago(age_s)}
    ready |= {"reason": "ContainersNotReady"} if container is not None else {}
    own = {"name": "main", "image": f"registry.example/{name}:1.4"}
    given = {**own, "env": [{"name": "PASSWORD", "value": SECRET}], "args": [SECRET]}
    return {
        "metadata": {
            "name": f"{owner['name']}-x{number}" if kind else name,
            "namespace": namespace,
            "resourceVersion": "7",
            "creationTimestamp": ago(age_s),
            "labels": labels,
            "annotations": {"last-applied": SECRET},
            "ownerReferences": [owner] if kind else [],
        },
        "spec": {"containers": [given]} | ({"nodeName": node} if node else {}),
        "status": {
            "phase": "Running",
            "message": SECRET,
            "conditions": [ready],
            "containerStatuses": [{**own, **(container or {"state": {"running": {}}})}],
            **status,
        },
    }


def unscheduled(message: str, name: str = "till-api", number: int = 0) -> Json:
    """Return an unscheduled pod with this message from the scheduler."""
    said = {"type": "PodScheduled", "status": "False", "reason": "Unschedulable"}
    conditions = [{**said, "message": f"{message} {SECRET}"}]
    return pod(name, number, node="", phase="Pending", conditions=conditions, containerStatuses=[])


def pod_set(replicas: int, name: str = "till-api", **status: Any) -> Json:
    """Return a Deployment or a similar workload object."""
    metadata = {"name": name, "namespace": "shop", "resourceVersion": "7"}
    return {"metadata": metadata, "spec": {"replicas": replicas}, "status": status}


def summarise(*pods: Json, **sets: Json) -> list[Workload]:
    """Return the workload summaries for these pods and for one object of each given kind."""
    asking = {kind: [msgspec.convert(one, PodSet)] for kind, one in sets.items()}
    return workloads_of([msgspec.convert(one, Pod) for one in pods], asking, NOW_S)
