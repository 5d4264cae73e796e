"""Manifests that meshd applies to a formed cluster: kube-vip and the cluster id ConfigMap.

Invariant: equal settings give equal bytes on every server, so that k3s, which applies every
server's files, has nothing to change. The shape follows `kube-vip manifest daemonset` and `kube-vip
manifest rbac` of kube-vip 1.2.
"""

from __future__ import annotations

from collections.abc import Collection
from copy import deepcopy
from datetime import UTC, datetime
from typing import Any

import yaml

from meshd.config.schema.keys import KubeVip
from meshd.domain.net.ports import API_PORT
from roles import ClusterPlan

LEASE_NAMESPACE = "kube-system"
LEASE_NAME = "plndr-cp-lock"
CONTROL_PLANE = "node-role.kubernetes.io/control-plane"
"""The label that k3s gives the Nodes of servers."""

Manifest = dict[str, Any]
"""One Kubernetes object, as parsed YAML."""


def cluster_mark(plan: ClusterPlan) -> bytes:
    """Return the ConfigMap that identifies this cluster by its id and generation."""
    data = {"cluster_id": plan.cluster_id, "generation": str(plan.generation)}
    return _render(_system_object("ConfigMap", "meshd-cluster") | {"data": data})


def kube_vip_daemon_set(
    settings: KubeVip, interface: str | None, *, except_on: Collection[str] = ()
) -> bytes:
    """Return kube-vip's ServiceAccount, RBAC objects and DaemonSet for all control-plane nodes.

    Args:
        settings: `kubevip.*`.
        interface: the VIP's interface, the same on all nodes; None lets kube-vip use the one with
            the default route.
        except_on: the Nodes that run a static pod instead.
    """
    labels = {"app.kubernetes.io/name": "kube-vip", "app.kubernetes.io/managed-by": "meshd"}
    pod = _pod_spec(settings, interface) | {
        "serviceAccountName": "kube-vip",
        "tolerations": [
            {"effect": "NoSchedule", "operator": "Exists"},
            {"effect": "NoExecute", "operator": "Exists"},
        ],
        "affinity": {"nodeAffinity": _control_plane_only(except_on)},
    }
    # Use the local API server, not the Service address, which may lead to any server. A connection
    # to a partitioned server is detected as dead only after 45 s (observed), and until then no
    # healthy server's kube-vip can take the VIP.
    pod["containers"][0]["env"] += [
        {"name": "KUBERNETES_SERVICE_HOST", "value": "127.0.0.1"},
        {"name": "KUBERNETES_SERVICE_PORT", "value": str(API_PORT)},
    ]
    daemon_set = {
        "apiVersion": "apps/v1",
        "kind": "DaemonSet",
        "metadata": {"name": "kube-vip", "namespace": LEASE_NAMESPACE, "labels": labels},
        "spec": {
            "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": pod},
        },
    }
    return _render(_SERVICE_ACCOUNT, _CLUSTER_ROLE, _BINDING, daemon_set)


def object_ref(version: str, kind: str, name: str, *, namespace: str | None = None) -> Manifest:
    """Return the apiVersion, kind and name of an object; no namespace means cluster-scoped."""
    metadata = {"name": name} | ({} if namespace is None else {"namespace": namespace})
    return {"apiVersion": version, "kind": kind, "metadata": metadata}


def lease_spec(holder: str, duration_s: int, wall_ms: int) -> Manifest:
    """Return the spec that renews a Lease, as Kubernetes' leader election writes it."""
    renewed = datetime.fromtimestamp(wall_ms / 1000, UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
    return {"holderIdentity": holder, "leaseDurationSeconds": duration_s, "renewTime": renewed}


def root_ca_config_map(certificate: str) -> Manifest:
    """Return kube-system's `kube-root-ca.crt` ConfigMap, as Kubernetes' controller creates it.

    Args:
        certificate: the CA that signs the API server's certificates, as PEM.
    """
    return _system_object("ConfigMap", "kube-root-ca.crt") | {"data": {"ca.crt": certificate}}


def pod_of(daemon_set: Manifest, node: Manifest) -> Manifest | None:
    """Return the Pod that the DaemonSet controller would create on a Node, and will adopt.

    Returns None if the DaemonSet has no generation yet or the Node no control-plane label. Both
    arguments are objects as the API returns them.
    """
    made, name = daemon_set["metadata"], node["metadata"]["name"]
    generation = made.get("annotations", {}).get("deprecated.daemonset.template.generation")
    if generation is None or CONTROL_PLANE not in node["metadata"].get("labels", {}):
        return None  # The kubelet rejects the pod until its Node has the label.
    template = daemon_set["spec"]["template"]
    owner = {"apiVersion": "apps/v1", "kind": "DaemonSet", "name": made["name"], "uid": made["uid"]}
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {
            "name": f"{made['name']}-{name}",
            "namespace": made["namespace"],
            "labels": template["metadata"]["labels"] | {"pod-template-generation": generation},
            "ownerReferences": [owner | {"controller": True, "blockOwnerDeletion": True}],
        },
        "spec": template["spec"] | {"nodeName": name},
    }


def kube_vip_static_pod(settings: KubeVip, interface: str | None, kubeconfig: str) -> bytes:
    """Return kube-vip as a static pod for one node, for servers whose interface names differ.

    Args:
        settings: `kubevip.*`.
        interface: the VIP's interface on this node.
        kubeconfig: path of the administrator's kubeconfig on this node; a static pod has no
            service account.
    """
    pod = _pod_spec(settings, interface)
    container = pod["containers"][0]
    container["volumeMounts"] = [
        {"name": "kubeconfig", "mountPath": "/etc/kubernetes/admin.conf", "readOnly": True}
    ]
    # With that kubeconfig mounted, kube-vip reaches the API server by this host name.
    pod["hostAliases"] = [{"hostnames": ["kubernetes"], "ip": "127.0.0.1"}]
    pod["volumes"] = [{"name": "kubeconfig", "hostPath": {"path": kubeconfig, "type": "File"}}]
    return _render(_system_object("Pod", "kube-vip") | {"spec": pod})


def _system_object(kind: str, name: str) -> Manifest:
    return object_ref("v1", kind, name, namespace=LEASE_NAMESPACE)


def _pod_spec(settings: KubeVip, interface: str | None) -> Manifest:
    users = dict(settings.variables)
    variables = {
        # With services on, kube-vip takes over the node addresses that k3s' ServiceLB publishes
        # (kube-vip issue 1288). Off unless requested and not in conflict with ServiceLB.
        "svc_enable": "false",
        "lb_enable": "false",
    }
    variables |= users
    variables |= {
        "address": settings.address,
        "port": str(API_PORT),
        "vip_arp": "true",
        "vip_subnet": "128" if ":" in settings.address else "32",
        "cp_enable": "true",
        "cp_namespace": LEASE_NAMESPACE,
        "vip_leaderelection": "true",
        "vip_leasename": LEASE_NAME,
        "vip_leaseduration": str(settings.lease_duration_s),
        "vip_renewdeadline": str(settings.renew_deadline_s),
        "vip_retryperiod": str(settings.retry_period_s),
    }
    if interface is not None:
        variables["vip_interface"] = interface
    environment: list[Manifest] = [
        {"name": name, "value": value} for name, value in sorted(variables.items())
    ]
    environment.append(
        {"name": "vip_nodename", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}
    )
    container = {
        "name": "kube-vip",
        "image": settings.reference,
        "imagePullPolicy": "IfNotPresent",
        "args": ["manager"],
        "env": environment,
        "securityContext": {"privileged": True}
        if users.get("lb_fwdmethod") == "masquerade"
        else {"capabilities": {"add": ["NET_ADMIN", "NET_RAW"], "drop": ["ALL"]}},
    }
    return {
        "hostNetwork": True,
        "priorityClassName": "system-node-critical",
        "containers": [container],
    }


def _render(*objects: Manifest) -> bytes:
    return yaml.safe_dump_all(objects, sort_keys=True, explicit_start=True).encode()


def _control_plane_only(except_on: Collection[str]) -> Manifest:
    """Return the node affinity; Kubernetes allows only one name per field requirement."""
    fields = [
        {"key": "metadata.name", "operator": "NotIn", "values": [name]}
        for name in sorted(except_on)
    ]
    terms = [
        {"matchExpressions": [{"key": f"node-role.kubernetes.io/{role}", "operator": "Exists"}]}
        | ({"matchFields": deepcopy(fields)} if fields else {})  # Copy to avoid a YAML alias.
        for role in ("control-plane", "master")
    ]
    return {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}


_RBAC = "rbac.authorization.k8s.io/v1"
_SERVICE_ACCOUNT = _system_object("ServiceAccount", "kube-vip")
_CLUSTER_ROLE = object_ref(_RBAC, "ClusterRole", "system:kube-vip-role") | {
    "rules": [
        {"apiGroups": [""], "resources": ["services/status"], "verbs": ["update"]},
        {"apiGroups": [""], "resources": ["services", "endpoints"],
         "verbs": ["list", "get", "watch", "update"]},
        {"apiGroups": [""], "resources": ["nodes"],
         "verbs": ["list", "get", "watch", "update", "patch"]},
        {"apiGroups": [""], "resources": ["pods"], "verbs": ["list"]},
        {"apiGroups": ["coordination.k8s.io"], "resources": ["leases"],
         "verbs": ["list", "get", "watch", "update", "create"]},
        {"apiGroups": ["discovery.k8s.io"], "resources": ["endpointslices"],
         "verbs": ["list", "get", "watch", "update"]},
    ],
}  # fmt: skip
_BINDING = object_ref(_RBAC, "ClusterRoleBinding", "system:kube-vip-binding") | {
    "roleRef": {
        "apiGroup": "rbac.authorization.k8s.io",
        "kind": "ClusterRole",
        "name": "system:kube-vip-role",
    },
    "subjects": [{"kind": "ServiceAccount", "name": "kube-vip", "namespace": LEASE_NAMESPACE}],
}
