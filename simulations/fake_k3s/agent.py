"""Fake `k3s agent`: wait for a server, register the Node and send a heartbeat every 10 s.

It runs no pods.
"""

from __future__ import annotations

import asyncio
import json
import os
import platform
import secrets
import socket
import ssl
import time
from collections.abc import Mapping
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from simulations.fake_k3s.base.addresses import node_address
from simulations.fake_k3s.base.http import Client, Response, Unreachable
from simulations.fake_k3s.base.log import fatal, log, note
from simulations.fake_k3s.base.options import VERSION, Options
from simulations.fake_k3s.base.paths import Layout, write
from simulations.fake_k3s.base.tokens import Token, parse_token
from simulations.fake_k3s.kubernetes.objects import stamp, with_condition
from simulations.fake_k3s.load_balancer import PORT, Balancer
from simulations.fake_k3s.supervisor import SupervisorClient, Untrusted, error_message

HEARTBEAT_INTERVAL_S = 10.0
_REFRESH_INTERVAL_S = 5.0  # k3s watches the server list and sees changes at once.
_RETRY_INTERVAL_S = 2.0
_REQUEST_TIMEOUT_S = 5.0
_NODES = "/api/v1/nodes"
_LEASES = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeFacts:
    """The machine's details for its Node object."""

    name: str
    address: str
    labels: tuple[str, ...]
    taints: tuple[str, ...]
    server: bool
    annotations: tuple[tuple[str, str], ...] = ()


async def run_agent(options: Options) -> None:
    """Run as an agent until cancelled."""
    if options.token is None:
        raise fatal("Error: --token is required")
    if options.server is None:
        raise fatal("Error: --server is required")
    target = urlsplit(options.server)
    first = f"{target.netloc}" if target.port else f"{target.netloc}:6443"
    state = options.layout.agent / "etc" / "k3s-agent-load-balancer.json"
    balancer = Balancer(first, state)
    facts = node_facts(options, server=False)
    with closing(await balancer.listen()):  # As in server.py: waits for no client.
        agent = Agent(
            layout=options.layout,
            facts=facts,
            token=parse_token(options.token),
            balancer=balancer,
            shown_url=options.server,
        )
        await agent.run(f"https://127.0.0.1:{PORT}")


def node_facts(options: Options, *, server: bool) -> NodeFacts:
    """Collect the details for this machine's Node object."""
    return NodeFacts(
        name=options.node_name,
        address=node_address(options.node_ips, options.flannel_iface),
        labels=options.node_labels,
        taints=options.node_taints,
        server=server,
        annotations=tuple(options.annotations.items()),
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class Agent:
    """Registers one Node and sends its heartbeats to any server that the load balancer reaches."""

    layout: Layout
    facts: NodeFacts
    token: Token
    balancer: Balancer | None
    shown_url: str

    async def run(self, url: str) -> None:
        """Register through the server at `url`, then send heartbeats until cancelled."""
        supervisor = await self._connect(url)
        await self._wait_for_config(supervisor)
        await self._fetch_certificate(supervisor, "client-kubelet")
        await self._fetch_certificate(supervisor, "client-k3s-controller")
        kubelet = _Kubelet(self.layout, url)
        while not await kubelet.register(self.facts):
            self._fail_over()
            await asyncio.sleep(_RETRY_INTERVAL_S)
        note(f"node {self.facts.name} is registered")
        report_at = time.monotonic()
        while True:
            # Connect anew each time, to detect an unresponsive server and fail over.
            served = await self._refresh_servers(supervisor)
            if served and time.monotonic() >= report_at:
                served = await _Kubelet(self.layout, url).renew_lease(self.facts)
                report_at = time.monotonic() + HEARTBEAT_INTERVAL_S
            if not served:
                self._fail_over()
                report_at = time.monotonic()
            await asyncio.sleep(_REFRESH_INTERVAL_S if served else _RETRY_INTERVAL_S)

    async def _connect(self, url: str) -> SupervisorClient:
        while True:
            try:
                return await SupervisorClient.trust(url, self.token)
            except Untrusted as error:
                where = self.shown_url
                log("error", f"Failed to validate connection to cluster at {where}: {error}")
                self._fail_over()
            await asyncio.sleep(_RETRY_INTERVAL_S)

    async def _wait_for_config(self, supervisor: SupervisorClient) -> None:
        waiting = "Waiting to retrieve agent configuration; server is not ready"
        while True:
            problem = await _request_error(supervisor, "/v1-k3s/config")
            if problem is None:
                return
            log("info", f"{waiting}: failed to retrieve configuration from server: {problem}")
            self._fail_over()
            await asyncio.sleep(_RETRY_INTERVAL_S)

    async def _fetch_certificate(self, supervisor: SupervisorClient, name: str) -> None:
        """Fetch a certificate and its key with this node's own password."""
        headers = {
            "K3s-Node-Name": self.facts.name,
            "K3s-Node-Password": _node_password(self.layout.node_password),
        }
        agent = self.layout.agent
        waiting = "Waiting to retrieve agent configuration; server is not ready"
        while True:
            try:
                answer = await supervisor.request(
                    f"/v1-k3s/{name}.crt", user="node", method="POST", headers=headers
                )
                if answer.status == 200:
                    write(agent / "server-ca.crt", supervisor.ca)
                    end = b"-----END CERTIFICATE-----\n"
                    certificate, _, key = answer.body.rpartition(end)
                    write(agent / f"{name}.key", key)
                    write(agent / f"{name}.crt", certificate + end)
                    return
                problem = _certificate_problem(answer)
            except Unreachable as error:
                problem = str(error)
            log("info", f"{waiting}: {problem}")
            self._fail_over()
            await asyncio.sleep(_RETRY_INTERVAL_S)

    async def _refresh_servers(self, supervisor: SupervisorClient) -> bool:
        """Refresh the server list. Return whether the current server is healthy."""
        if self.balancer is None:
            return True
        supervisor.close()
        try:
            answer = await supervisor.request(
                "/v1-k3s/apiservers", user="node", timeout_s=_REQUEST_TIMEOUT_S
            )
        except Unreachable as error:
            log("warning", f"Failed to list servers: {error}")
            return False
        if answer.status == 200:
            self.balancer.set_servers(answer.json())
        return answer.status == 200

    def _fail_over(self) -> None:
        if self.balancer is not None:
            self.balancer.fail_over()


class _Kubelet:
    """The kubelet's requests to the API server, authenticated by its client certificate."""

    def __init__(self, layout: Layout, url: str) -> None:
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.load_verify_locations(layout.agent / "server-ca.crt")
        agent = layout.agent
        tls.load_cert_chain(agent / "client-kubelet.crt", agent / "client-kubelet.key")
        self._client = Client(tls)
        self._url = url

    async def register(self, facts: NodeFacts) -> bool:
        """Create or update the Node. Return whether that succeeded."""
        if not await self.renew_lease(facts):
            return False
        node = _node(facts)
        answer = await self._request("POST", _NODES, node)
        if answer is not None and answer.status == 409:
            patch = {"metadata": node["metadata"], "spec": node["spec"]}
            patch["status"] = {"nodeInfo": node["status"]["nodeInfo"]}
            answer = await self._request("PATCH", f"{_NODES}/{facts.name}", patch)
        is_registered = answer is not None and answer.status in {200, 201}
        if is_registered and (address := os.environ.get("NOTIFY_SOCKET")):  # sd_notify(3).
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
                systemd.sendto(b"READY=1", address)
        return is_registered

    async def renew_lease(self, facts: NodeFacts) -> bool:
        """Renew the Node's Lease. Return whether that succeeded."""
        spec = {"holderIdentity": facts.name, "leaseDurationSeconds": 40}
        fields = {
            "metadata": {"name": facts.name},
            "spec": {**spec, "renewTime": stamp(micro=True)},
        }
        answer = await self._request("PUT", f"{_LEASES}/{facts.name}", fields)
        if answer is not None and answer.status == 404:
            answer = await self._request("POST", _LEASES, fields)
        is_renewed = answer is not None and answer.status in {200, 201}
        if is_renewed:
            await self._restore_ready(facts.name)
        self._client.close()
        return is_renewed

    async def _restore_ready(self, name: str) -> None:
        """Set Ready and drop the unreachable taint, as the kubelet and node controller do."""
        answer = await self._request("GET", f"{_NODES}/{name}", {})
        if answer is None or answer.status != 200:
            return
        node = ready = answer.json()
        reasons = [one.get("reason") for one in node.get("status", {}).get("conditions", ())]
        if "KubeletNotReady" not in reasons:  # A test has made this kubelet unhealthy.
            ready = with_condition(node, "Ready", "True", "KubeletReady", "the fake k3s reports")
        taints = node.get("spec", {}).get("taints") or []
        kept = [one for one in taints if one["key"] != "node.kubernetes.io/unreachable"]
        if ready is not node or kept != taints:
            patch = {"spec": {"taints": kept}, "status": ready["status"]}
            await self._request("PATCH", f"{_NODES}/{name}", patch)

    async def _request(self, method: str, path: str, fields: Mapping[str, Any]) -> Response | None:
        try:
            answer = await self._client.request(
                method,
                self._url + path,
                headers={"Content-Type": "application/json"},
                body=json.dumps(fields).encode(),
                timeout_s=_REQUEST_TIMEOUT_S,
            )
        except Unreachable as error:
            log("warning", f"Failed to report to the API server: {error}")
            return None
        if answer.status >= 500 or answer.status == 403:
            log("warning", f"Failed to report to the API server: {error_message(answer)}")
        return answer


async def _request_error(supervisor: SupervisorClient, path: str) -> str | None:
    """Request `path` as the user `node`. Return None on HTTP 200, or else the error text."""
    try:
        answer = await supervisor.request(path, user="node", timeout_s=_REQUEST_TIMEOUT_S)
    except Unreachable as error:
        return str(error)
    return None if answer.status == 200 else error_message(answer)


def _certificate_problem(answer: Response) -> str:
    if answer.status == 403:
        return (
            "Node password rejected, duplicate hostname or contents of"
            " '/etc/rancher/node/password' may not match server node-passwd entry, try enabling"
            " a unique node name with the --with-node-id flag"
        )
    return error_message(answer)


def _node_password(path: Path) -> str:
    if not path.is_file():
        write(path, secrets.token_hex(16) + "\n")
    return path.read_text(encoding="utf-8").strip()


def _node(facts: NodeFacts) -> dict[str, Any]:
    labels = {
        "kubernetes.io/hostname": facts.name,
        "kubernetes.io/os": "linux",
        "kubernetes.io/arch": _architecture(),
        "node.kubernetes.io/instance-type": "k3s-stand-in",
    }
    if facts.server:
        labels["node-role.kubernetes.io/control-plane"] = "true"
        labels["node-role.kubernetes.io/etcd"] = "true"
    labels |= dict(label.split("=", 1) for label in facts.labels if "=" in label)
    node: dict[str, Any] = {
        "metadata": {"name": facts.name, "labels": labels, "annotations": dict(facts.annotations)},
        "spec": {"taints": [_taint(text) for text in facts.taints]},
        "status": {
            "addresses": [
                {"type": "InternalIP", "address": facts.address},
                {"type": "Hostname", "address": socket.gethostname()},
            ],
            "nodeInfo": _node_system(),
        },
    }
    return with_condition(node, "Ready", "True", "KubeletReady", "the fake k3s reports")


def _node_system() -> dict[str, str]:
    """Return every field of NodeSystemInfo, because the Kubernetes clients require them all."""
    return {
        "architecture": _architecture(),
        "bootID": Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip(),
        "containerRuntimeVersion": "none://stand-in",
        "kernelVersion": platform.release(),
        "kubeProxyVersion": "",
        "kubeletVersion": VERSION,
        "machineID": "",
        "operatingSystem": "linux",
        "osImage": "stand-in, not k3s",
        "systemUUID": "",
    }


def _architecture() -> str:
    """Return Go's name of this machine's architecture."""
    machine = platform.machine()
    return {"x86_64": "amd64", "aarch64": "arm64"}.get(machine, machine)


def _taint(text: str) -> dict[str, str]:
    pair, _, effect = text.rpartition(":")
    key, _, value = pair.partition("=")
    return {"key": key, "value": value, "effect": effect}
