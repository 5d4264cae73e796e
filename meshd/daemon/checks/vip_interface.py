"""The network interface that the virtual address is on: which it is to be, and whether it is there.

kube-vip's DaemonSet has one interface for all servers, so it is used only if the plan's members all
would take the same one (meshd.k3s.preparation); what holds is the plan's, for good.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator

from meshd.config import KubeVip
from meshd.host.machine import NodeAddress
from roles import ClusterPlan, Finding


def interface_for_vip(kubevip: KubeVip | None, address: NodeAddress | None) -> str:
    """Return the interface that would carry the address here; nothing if a static pod is set."""
    if kubevip is None or kubevip.static_pod:
        return ""
    return kubevip.interface or (address.interface if address is not None else "")


def vip_items(
    kubevip: KubeVip | None, plan: ClusterPlan, names: Collection[str], *, own: str | None = None
) -> Iterator[Finding]:
    """Yield what keeps a server from carrying the address, or differs from the plan.

    Args:
        kubevip: this machine's setting.
        plan: the decided one; this machine has a seat in it.
        names: of this machine's interfaces.
        own: the one that has this machine's node address now, if any.
    """
    if kubevip is None or plan.vip is None:
        return
    planned = plan.vip_interface
    wanted = planned or kubevip.interface
    if wanted and wanted not in names:
        whose = "on all servers" if planned else "here (kubevip.interface)"
        fix = f"give the interface the name {wanted} (systemd.link(5), or a rule of udev)"
        yield Finding(
            code="MESH-6023",
            text=f"this machine cannot hold the virtual address {plan.vip}: kube-vip puts "
            f"it on {wanted} {whose}, and there is no {wanted} (there are: "
            f"{', '.join(sorted(names)) or 'none'})",
            fix=fix if planned else f"correct kubevip.interface, or {fix}",
        )
    elif planned and kubevip.interface is None and own not in (None, planned):
        yield Finding(
            code="MESH-6023",
            text=f"this machine would hold the virtual address {plan.vip} in another "
            f"network: kube-vip puts it on {planned}, and this machine's own address is on "
            f"{own} now",
            fix=f"give the interface {own} its name {planned} back (systemd.link(5), or a rule "
            "of udev)",
        )
    if planned and kubevip.static_pod:
        yield _differs("kubevip.static_pod is true", "with a DaemonSet")
    elif planned and kubevip.interface not in (None, planned):
        yield _differs(f"kubevip.interface is {kubevip.interface}", f"on {planned}")


def stranded_item(vip: str, subnets: str) -> Finding:
    """Say that the cluster's virtual address lies in no subnet of this server's."""
    return Finding(
        code="MESH-6035",
        text=f"no subnet of this server ({subnets}) holds the virtual address {vip}: nobody "
        "reaches it there",
    )


def _differs(setting: str, planned: str) -> Finding:
    return Finding(
        code="MESH-6024",
        severity="warning",
        text=f"{setting} in this machine's file, but the cluster was formed with kube-vip "
        f"{planned}, and that counts",
    )
