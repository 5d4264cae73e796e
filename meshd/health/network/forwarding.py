"""Check that this machine forwards pod-to-pod traffic and has a route to the service CIDR.

A firewall may admit all k3s ports and still block forwarding. Nodes are then Ready, but pods reach
neither each other nor cluster DNS. And without a gateway, processes on the host reach no Service
until a route is added.
"""

from __future__ import annotations

from collections.abc import Mapping

import trio

from meshd.domain.net.ports import (
    PODS_DEFAULT,
    SERVICES_DEFAULT,
    firewall_command,
    persistence_advice,
)
from meshd.host.firewall import BRIDGE, blocks_pod_traffic, find_firewall
from meshd.host.machine import find_local_address
from meshd.host.net.interfaces import read_interfaces
from meshd.host.net.ipv6_ra import loses_router
from meshd.host.net.routes import ensure_route
from meshd.k3s.launch.command import ipv6_ranges
from meshd.node import Node
from roles import ClusterPlan, Finding

INTERVAL_S = 900.0  # Querying firewalld costs a small board a second of CPU time.
BLOCKED_INTERVAL_S = 60.0


class ForwardingCheck:
    """Infrequent check of pod forwarding in the firewall, and of the route to Services."""

    def __init__(self) -> None:
        self._due = float("-inf")
        self._findings: tuple[Finding, ...] = ()

    async def run(self, node: Node) -> tuple[Finding, ...]:
        """Check forwarding and the route to Services, once this node has a plan and runs k3s."""
        plan, settings = node.standing.plan, dict(node.facts.settings)
        if plan is None or node.facts.role_wish == "none":
            return ()
        found = await self.check_firewall(plan, settings, trio.current_time())
        return found + await ensure_service_route(plan, settings, node.facts.node_ip)

    async def check_firewall(
        self, plan: ClusterPlan, settings: Mapping[str, str], now: float
    ) -> tuple[Finding, ...]:
        """Return a finding if the firewall blocks pod traffic. The result is cached.

        Args:
            plan: the decided plan.
            settings: the k3s flags shared by all servers, by name.
            now: the time in seconds.
        """
        if BRIDGE not in [one.name for one in read_interfaces()]:
            return ()  # No pod has run here yet, or the CNI is not k3s' default.
        if now >= self._due:
            pods, services = _ranges(plan, settings)
            firewall = await find_firewall(plan.seats[0].node_ip)  # Only its IP family matters.
            is_blocked = await blocks_pod_traffic(firewall, pods)
            self._findings = (pods_blocked_finding(firewall, pods, services),) if is_blocked else ()
            self._due = now + (BLOCKED_INTERVAL_S if is_blocked else INTERVAL_S)
        return self._findings


async def ensure_service_route(
    plan: ClusterPlan, settings: Mapping[str, str], own: str | None
) -> tuple[Finding, ...]:
    """Ensure that this machine has a route to the service CIDR from its address `own`.

    Returns:
        A finding if the route cannot be added, or if k3s will break the IPv6 default route.
    """
    here = find_local_address(own) if own is not None else None
    if here is None:
        return ()  # Another check reports the missing address.
    _, services = _ranges(plan, settings)
    try:
        await ensure_route(services, interface=here.interface, source=here.ip)
    except OSError as error:
        text = f"there is no route to the service CIDR {services}, and adding one failed"
        command = f"`ip route add {services} dev {here.interface}`"
        fix = f"give this machine a default route, or run {command} at each boot"
        return (Finding(code="MESH-3352", severity="warning", text=f"{text} ({error})", fix=fix),)
    is_at_risk = ":" in here.ip and loses_router(here.interface)
    return (accept_ra_finding(here.interface),) if is_at_risk else ()


def accept_ra_finding(interface: str) -> Finding:
    """Return the finding that running k3s makes the kernel ignore router advertisements."""
    setting = f"net/ipv6/conf/{interface}/accept_ra=2"  # Dots would split a VLAN's name.
    file = "/etc/sysctl.d/90-accept-ra.conf"
    return Finding(
        code="MESH-3353",
        severity="warning",
        text=f"{interface} gets its address and default route from router advertisements, "
        "which the kernel ignores while k3s runs: the machine will lose both",
        fix=f"run this here: echo {setting} > {file} && sysctl --load={file}",
    )


def _ranges(plan: ClusterPlan, settings: Mapping[str, str]) -> tuple[str, str]:
    """Return the pod CIDR and the service CIDR that k3s is configured with."""
    pods = settings.get("cluster-cidr", PODS_DEFAULT)
    services = settings.get("service-cidr", SERVICES_DEFAULT)
    if ":" not in pods and (made := ipv6_ranges(plan)):
        return str(made["cluster-cidr"]), str(made["service-cidr"])
    return pods.partition(",")[0], services.partition(",")[0]


def pods_blocked_finding(firewall: str, pods: str, services: str) -> Finding:
    """Return the finding that the firewall blocks pod traffic, with the command to allow it."""
    name = firewall.partition(" ")[0]
    command = firewall_command(firewall, (), (), pods=pods, services=services)
    return Finding(
        code="MESH-3327",
        severity="warning",
        text=f"this machine's firewall ({name}) does not forward pod traffic between machines: "
        "Service names may not resolve",
        fix=f"run this here{persistence_advice(firewall)}, and do the same on the other machines "
        f"if they have the same setup: {command}",
    )
