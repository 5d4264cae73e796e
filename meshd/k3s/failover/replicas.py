"""Two of k3s' CoreDNS and Traefik, on different machines: every request passes both.

Invariant: nothing that a user has set is overridden. Each part is changed once, and only while it
is as k3s deployed it. An annotation records that, so a later change or deletion by a user stays.
"""

from __future__ import annotations

import base64
import gzip
import json
import zlib

import yaml

from meshd.k3s.failover.client import KubeClient
from meshd.k3s.failover.pods import Json, is_ready

SCALED = "meshd.io/scaled"
_DEPLOYMENTS = "/apis/apps/v1/namespaces/kube-system/deployments"
_AUTOSCALERS = "/apis/autoscaling/v2/namespaces/kube-system/horizontalpodautoscalers"
_HELM = "/apis/helm.cattle.io/v1/namespaces/kube-system"
_APPLIED = "objectset.rio.cattle.io/applied"  # The manifest as k3s applied it (rancher/wrangler).
_BUNDLED_CHART = "https://%{KUBERNETES_API}%/static/charts/traefik-"
_CONTROL_PLANE = "node-role.kubernetes.io/control-plane"
_TOLERATED = frozenset({"CriticalAddonsOnly", _CONTROL_PLANE})  # By both manifests.
_MANAGED = {"app.kubernetes.io/managed-by": "meshd"}


async def has_two_nodes(api: KubeClient) -> bool:
    """Return whether two Nodes can take a pod now. Before that, both would land on one."""
    return sum(_takes_pods(node) for node in await api.items("/api/v1/nodes")) >= 2


async def scale_coredns(api: KubeClient) -> bool:
    """Give CoreDNS a second replica; return whether that was done now.

    k3s' manifest names no number, so k3s leaves ours alone, and it already spreads the pods.
    """
    path = f"{_DEPLOYMENTS}/coredns"
    deployment = await api.get(path)
    if deployment is None or SCALED in _annotations(deployment):
        return False
    applied = _applied_spec(deployment)
    if applied is None or "replicas" in applied or not await _has_default_scale(api, deployment):
        return False
    changes = {"metadata": {"annotations": {SCALED: "2"}}, "spec": {"replicas": 2}}
    return await api.patch(path, deployment, changes) is not None


async def scale_traefik(api: KubeClient, *, prefer_servers: bool) -> bool:
    """Give Traefik a second replica; return whether that was done now.

    There is one HelmChartConfig for a chart, so ours is created only if the user has none.

    Args:
        prefer_servers: keep it off workers, which may be at another site.
    """
    path = f"{_HELM}/helmcharts/traefik"
    chart = await api.get(path)
    if chart is None or SCALED in _annotations(chart) or not _is_bundled(chart):
        return False
    config = await api.get(f"{_HELM}/helmchartconfigs/traefik")
    if config is None:
        deployment = await api.get(f"{_DEPLOYMENTS}/traefik")
        if deployment is not None and not await _has_default_scale(api, deployment):
            return False
        await api.call(
            "POST", f"{_HELM}/helmchartconfigs", traefik_config(prefer_servers=prefer_servers)
        )
    elif not _MANAGED.items() <= config["metadata"].get("labels", {}).items():
        return False
    await api.call("PATCH", path, {"metadata": {"annotations": {SCALED: "2"}}})
    return config is None


def traefik_config(*, prefer_servers: bool) -> Json:
    """Return the HelmChartConfig for two Traefiks that notice a dead API server in seconds."""
    values: Json = {
        # Traefik's /ping answers before it has read any route, as after a boot, and all else is
        # 404 then. This path is itself a route. Charts without these values ignore them.
        "deployment": {"replicas": 2, "readinessPath": "/routes-loaded"},
        "ingressRoute": {"healthcheck": {"enabled": True, "matchRule": "Path(`/routes-loaded`)"}},
        # A dead Node still counts here, so two replicas never end up on the one survivor.
        "topologySpreadConstraints": [
            {
                "maxSkew": 1,
                "topologyKey": "kubernetes.io/hostname",
                "whenUnsatisfiable": "DoNotSchedule",
                "matchLabelKeys": ["pod-template-hash"],
                "labelSelector": {"matchLabels": {"app.kubernetes.io/name": "traefik"}},
            }
        ],
        "readinessProbe": {"periodSeconds": 2, "failureThreshold": 5},
        # client-go's health check of its connection; by default it takes 45 s.
        "env": [
            {"name": "HTTP2_READ_IDLE_TIMEOUT_SECONDS", "value": "2"},
            {"name": "HTTP2_PING_TIMEOUT_SECONDS", "value": "3"},
        ],
    }
    if prefer_servers:
        servers = {"matchExpressions": [{"key": _CONTROL_PLANE, "operator": "Exists"}]}
        preferred = [{"weight": 100, "preference": servers}]
        values["affinity"] = {
            "nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": preferred}
        }
    return {
        "apiVersion": "helm.cattle.io/v1",
        "kind": "HelmChartConfig",
        "metadata": {"name": "traefik", "namespace": "kube-system", "labels": _MANAGED},
        "spec": {"valuesContent": yaml.safe_dump(values, sort_keys=False)},
    }


def _annotations(thing: Json) -> dict[str, str]:
    return thing["metadata"].get("annotations") or {}


def _takes_pods(node: Json) -> bool:
    taints = node["spec"].get("taints") or ()
    repels = any(t["effect"] != "PreferNoSchedule" and t["key"] not in _TOLERATED for t in taints)
    return is_ready(node) and not repels and not node["spec"].get("unschedulable")


def _applied_spec(thing: Json) -> Json | None:
    """Return the spec in the manifest from which k3s made an object; None if k3s did not."""
    try:
        packed = base64.b64decode(_annotations(thing)[_APPLIED] + "==")  # It has no padding.
        return dict(json.loads(gzip.decompress(packed))["spec"])
    except (KeyError, TypeError, ValueError, OSError, EOFError, zlib.error):
        return None


async def _has_default_scale(api: KubeClient, deployment: Json) -> bool:
    """Return whether it has one replica, which neither a user nor an autoscaler has chosen."""
    writers = deployment["metadata"].get("managedFields") or ()
    if deployment["spec"]["replicas"] != 1 or any(_has_scaled(one) for one in writers):
        return False
    targets = (one["spec"]["scaleTargetRef"] for one in await api.items(_AUTOSCALERS))
    return not any(target["name"] == deployment["metadata"]["name"] for target in targets)


def _has_scaled(writer: Json) -> bool:
    """Return whether a field manager set the replicas, other than k3s or its Helm job."""
    owns = "f:replicas" in writer.get("fieldsV1", {}).get("f:spec", {})
    return owns and writer.get("manager", "").partition("@")[0] not in ("deploy", "helm")


def _is_bundled(chart: Json) -> bool:
    """Return whether it is k3s' own chart, with none of the values that ours would replace."""
    spec = chart["spec"]
    try:
        values = yaml.safe_load(spec.get("valuesContent") or "{}")
        keys = {*values, *(f"deployment.{key}" for key in values.get("deployment") or ())}
    except (yaml.YAMLError, TypeError, AttributeError):
        return False
    ours = {"affinity", "env", "ingressRoute", "readinessProbe", "topologySpreadConstraints"}
    ours |= {"deployment.replicas", "deployment.kind", "autoscaling", "persistence"}
    is_set = ours & (keys | set(spec.get("set") or ()))
    return str(spec.get("chart")).startswith(_BUNDLED_CHART) and not is_set
