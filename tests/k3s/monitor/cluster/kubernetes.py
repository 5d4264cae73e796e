"""A fake Kubernetes API with k3s' packaged components, and a fake DNS server on loopback."""

from __future__ import annotations

import socket
from typing import Any
from urllib.parse import parse_qsl

import trio

from meshd.domain.records import ChecksRecord
from meshd.k3s.monitor.cluster.probe_selection import ProbeScope
from meshd.k3s.monitor.cluster.probes import ClusterProbes
from tests.k3s.harness.fakes.pods import NOW_S, Json, pod

EVERYTHING = ProbeScope(
    dns=True, ingress=True, scheduler=True, kube_vip=True, reaches_services=True
)
LABELS = {"coredns": {"k8s-app": "kube-dns"}, "traefik": {"app.kubernetes.io/name": "traefik"}}


def system_pod(name: str, number: int = 0, **given: Any) -> Json:
    """Return a pod of a packaged component; the arguments are those of `pod`."""
    made = pod(name, number, namespace="kube-system", **given)
    made["metadata"]["labels"] |= LABELS.get(name, {})
    made["spec"]["containers"][0]["name"] = name
    return made


class FakeCluster:
    """A healthy fake cluster, with the probes of its server n1.

    Attributes:
        response_code: the code that the DNS server returns.
        objects: the API objects, by the last two parts of their path.
    """

    def __init__(self) -> None:
        self.pods = [
            system_pod(name, number)
            for name in ("coredns", "traefik", "kube-vip")
            for number in range(2)
        ]
        self.objects: dict[str, Json] = {
            "services/kube-dns": {"spec": {"clusterIP": "127.0.0.1"}},
            "configmaps/cluster-dns": {"data": {"clusterDomain": "shop.internal"}},
            "leases/kube-scheduler": {"spec": {"renewTime": "0"}},
            "deployments/traefik": {"spec": {"replicas": 2}},
            "kube-system/networkpolicies": {"items": []},
            "kube-system/events": {"items": []},
        }
        self.response_code, self.dns_port = 0, 0
        self.is_scheduling = self.api_answers = True
        self.queries: list[bytes] = []
        self.requests: list[tuple[str, str]] = []
        self.now, self.nodes = 0.0, 3

    def start(self, scope: ProbeScope = EVERYTHING, held: ChecksRecord | None = None) -> None:
        """Create fresh probes, as after a start of k3s or of meshd."""
        self.probes = ClusterProbes(
            self,
            scope,
            node_name="n1-aaaa",
            published=held or ChecksRecord(),
            dns_port=self.dns_port,
        )

    async def after(self, seconds: float) -> ChecksRecord:
        """Probe every five simulated seconds; return the last record."""
        end = self.now + seconds
        while True:
            record = await self.probes.probe(self.now, NOW_S, nodes=self.nodes)
            if self.now >= end:
                return record
            self.now += 5

    def replace(self, name: str, *pods: Json) -> None:
        """Replace a component's pods with these."""
        self.pods = [one for one in self.pods if not one["metadata"]["name"].startswith(name)]
        self.pods += pods

    def select(self, selector: str) -> list[Json]:
        """Return the pods that match a label selector."""
        key, _, value = selector.partition("=")
        return [one for one in self.pods if one["metadata"]["labels"].get(key) == value]

    async def request(self, method: str, path: str) -> tuple[int, Json]:
        self.requests.append((method, path))
        if not self.api_answers:
            return 0, {}
        path, _, query = path.partition("?")
        if path.endswith("/pods"):
            selector = dict(parse_qsl(query)).get("labelSelector")
            return 200, {"items": self.select(selector) if selector else self.pods}
        found = self.objects.get("/".join(path.split("/")[-2:]))
        if found is not None and path.endswith("/kube-scheduler") and self.is_scheduling:
            found["spec"]["renewTime"] = str(self.now)
        return (404, {"kind": "Status"}) if found is None else (200, found)

    async def serve_dns(self, task_status: trio.TaskStatus[None]) -> None:
        with trio.socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
            await sock.bind(("127.0.0.1", 0))
            self.dns_port = sock.getsockname()[1]
            task_status.started()
            while True:
                asked, sender = await sock.recvfrom(512)
                self.queries.append(asked)
                await sock.sendto(b"?", sender)  # Clients must ignore malformed responses.
                await sock.sendto(asked[:2] + bytes([0x81, self.response_code]) + asked[4:], sender)
