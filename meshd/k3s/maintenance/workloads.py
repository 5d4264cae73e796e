"""Read what the health gate needs: missing replicas, missing images, and removed APIs in use."""

from __future__ import annotations

import re
from collections.abc import Mapping
from datetime import datetime

from meshd.domain.k3s_versions import minor_of
from meshd.k3s.failover.client import KubeClient

_KINDS = {"deployments": "Deployment", "statefulsets": "StatefulSet", "daemonsets": "DaemonSet"}
_PULL_ERRORS = ("ErrImagePull", "ImagePullBackOff", "ErrImageNeverPull")
_DEPRECATED = re.compile(r"^apiserver_requested_deprecated_apis\{(.*)\} 1$", re.MULTILINE)


async def read_degraded(api: KubeClient) -> dict[str, int]:
    """Return each workload that lacks ready replicas, with its creation time. Raises ApiError."""
    found = {}
    for plural, kind in _KINDS.items():
        for one in await api.items(f"/apis/apps/v1/{plural}"):
            meta, status = one["metadata"], one.get("status", {})
            wanted, ready = one["spec"].get("replicas", 1), status.get("readyReplicas", 0)
            if kind == "DaemonSet":
                wanted, ready = (
                    status.get("desiredNumberScheduled", 0),
                    status.get("numberReady", 0),
                )
            if ready < wanted:
                created = datetime.fromisoformat(meta["creationTimestamp"]).timestamp()
                found[f"{kind} {meta['namespace']}/{meta['name']}"] = round(created * 1000)
    return found


async def read_missing_image(api: KubeClient, names: Mapping[str, str]) -> str:
    """Describe a pod of kube-system whose image cannot be pulled, or return "". Raises ApiError.

    `names` maps the Nodes that count to their machines' names.
    """
    for pod in await api.items("/api/v1/namespaces/kube-system/pods"):
        status, machine = pod.get("status", {}), names.get(pod["spec"].get("nodeName"))
        for one in (*status.get("initContainerStatuses", ()), *status.get("containerStatuses", ())):
            if machine and one.get("state", {}).get("waiting", {}).get("reason") in _PULL_ERRORS:
                name = pod["metadata"]["name"]
                return f"the pod kube-system/{name} on {machine} cannot pull {one['image']}"
    return ""


def find_removed_api(metrics: str, version: str) -> str:
    """Describe an API that clients have used and that `version` lacks, or return "".

    `metrics` is an API server's `/metrics` (k8s.io/apiserver, pkg/endpoints/metrics).
    """
    for line in _DEPRECATED.findall(metrics):
        labels = dict(re.findall(r'(\w+)="([^"]*)"', line))
        removed_in = minor_of(labels.get("removed_release", ""))
        if removed_in is not None and removed_in <= (minor_of(version) or ()):
            api = "/".join(filter(None, map(labels.get, ("group", "version", "resource"))))
            return f"{api}, which Kubernetes {labels['removed_release']} removes"
    return ""
