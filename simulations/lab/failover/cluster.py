"""A lab's cluster as the Kubernetes API shows it: pods, leaders and Node readiness."""

from __future__ import annotations

from contextlib import closing, suppress

from simulations.lab.base.paths import NodePaths
from simulations.lab.lifecycle import Lab
from simulations.lab.net import bridges
from simulations.lab.node.enter import init_pid
from simulations.lab.observe.api_client import (
    ApiClient,
    Json,
    RequestError,
    is_etcd_leader,
    server_on,
)
from simulations.lab.observe.overview import machine_of

LEASES = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases"


class Cluster:
    """Client for any API server that answers. Requests raise RequestError if none does."""

    def __init__(self, lab: Lab) -> None:
        self.lab = lab

    def servers(self) -> list[NodePaths]:
        """Return the nodes that have an etcd database on disk."""
        return [one for one in self.lab.nodes() if (one.k3s_dir / "server/db/etcd").exists()]

    def connect(self) -> closing[ApiClient]:
        """Return a client of a responding API server, as a context manager that closes it."""
        for node in filter(init_pid, self.servers()):
            server = server_on(node)
            with suppress(RequestError):
                server.cluster_uid()
                return closing(server)
            server.close()
        raise RequestError("no API server responds")

    def get(self, path: str) -> Json:
        """Return the Kubernetes object at an API path."""
        with self.connect() as server:
            return server.get(path)

    def pods(self) -> list[Json]:
        """Return all pods that are not terminating."""
        found = self.get("/api/v1/pods")["items"]
        return [pod for pod in found if "deletionTimestamp" not in pod["metadata"]]

    def node_names(self) -> dict[str, str]:
        """Return the Kubernetes Node name of each lab node."""
        names = (node["metadata"]["name"] for node in self.get("/api/v1/nodes")["items"])
        return {machine_of(name): name for name in names}

    def leaders(self) -> dict[str, str]:
        """Return the node that holds each leader role. Omit a role with no holder, or with two."""
        servers, vip = self.servers(), self.lab.record.vip
        lease = self.get(f"{LEASES}/kube-controller-manager")
        found = {
            "vip": [node.name for node in servers if vip in bridges.addresses(node)],
            "etcd": [node.name for node in servers if is_etcd_leader(node)],
            # The controller manager's holder identity starts with the hostname.
            "controller-manager": [
                machine_of(lease["spec"].get("holderIdentity", "").split("_")[0])
            ],
        }
        return {role: names[0] for role, names in found.items() if len(names) == 1 and names[0]}

    def are_nodes_ready(self) -> bool:
        """Return whether every machine has a Node that is Ready and has no taints."""
        nodes = self.get("/api/v1/nodes")["items"]
        usable = [node for node in nodes if is_ready(node) and not node["spec"].get("taints")]
        return len(usable) == len(self.lab.nodes())


def is_ready(resource: Json) -> bool:
    """Return whether a pod or Node is Ready. Importing meshd's version would slow every command."""
    conditions = resource["status"].get("conditions", ())
    return any((one["type"], one["status"]) == ("Ready", "True") for one in conditions)


def machine_of_pod(pod: Json) -> str:
    """Return the lab node that a pod is bound to; "" if the pod is unscheduled."""
    return machine_of(pod["spec"].get("nodeName", ""))


def path_of_pod(pod: Json) -> str:
    """Return a pod's path in the API."""
    return f"/api/v1/namespaces/{pod['metadata']['namespace']}/pods/{pod['metadata']['name']}"
