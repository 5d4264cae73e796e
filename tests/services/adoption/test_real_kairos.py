"""A cluster that Kairos' real agent, provider and EdgeVPN have formed is adopted and released."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.lab.harness.real_k3s import needs_k3s
from tests.services.adoption.old_cluster import beside_k3s, services_of_k3s, wait_for_nodes
from tests.services.adoption.test_adopt import install_meshd, reboot
from tests.services.adoption.test_real_k3s import start_workloads, undisturbed
from tests.services.remote.site import VIP, Site, StockMachine, site_of
from tests.services.test_kairos import AGENT
from tests.services.test_package import package

__all__ = ["package"]

pytestmark = [pytest.mark.k3s, pytest.mark.lab_long, needs_k3s, pytest.mark.timeout(3600)]

PROGRAMS = ("usr/bin/kairos-agent", "usr/bin/edgevpn", "system/providers/agent-provider-kairos")
CONFIG = """#cloud-config
users: [{{name: kairos}}]
kubevip: {{eip: {vip}, interface: lan}}
p2p:
  network_token: {token}
  disable_dht: true
  minimum_nodes: 4
  vpn: {{create: false, use: false}}
  auto: {{enable: true, ha: {{enable: true, master_nodes: 2}}}}
"""
OLD_DAEMONS = "pgrep 'edgevpn|agent-provider'"


class StockKairos(StockMachine):
    """A machine whose disk also has meshd's state directory on Kairos."""

    disks = (*StockMachine.disks, "/usr/local/.meshd")


def form_with_kairos(site: Site) -> str:
    """Install what a Kairos image has, let it form the cluster, and return its token."""
    token = site.laptop.check_output(f"{beside_k3s('edgevpn')} -g -b")
    skip = "INSTALL_K3S_SKIP_DOWNLOAD=true INSTALL_K3S_SKIP_ENABLE=true"
    installer = f"{skip} sh {beside_k3s('install.sh')}"
    for one in site.hosts:
        one.check_output(
            "mkdir -p /oem /system/providers /etc/sysconfig; touch /etc/kairos-release"
        )
        for name in PROGRAMS:
            (one.root / name).symlink_to(beside_k3s(Path(name).name))
        one.check_output(f"{installer} && {installer} agent")
        (one.root / "oem/90_custom.yaml").write_text(CONFIG.format(vip=VIP, token=token))
        (one.root / "etc/systemd/system/kairos-agent.service").write_text(AGENT)
        one.check_output("systemctl enable --now kairos-agent")
    for one in site.hosts:
        one.wait_for("test -e /usr/local/.kairos/deployed")
    return token


def test_a_kairos_cluster_is_adopted_rebooted_and_released(package: Path) -> None:
    with site_of(4, package, StockKairos) as site:
        token = form_with_kairos(site)
        first, _, third, worker = hosts = sorted(site.hosts, key=services_of_k3s)
        wait_for_nodes(first, 4)
        start_workloads(site, first, 3)
        identity = "kubectl get nodes -o custom-columns=:.metadata.name,:.metadata.uid"
        nodes, config = first.check_output(identity), first.check_output("cat /oem/*")
        install_meshd(site, package)
        with undisturbed(site, "the adoption of Kairos"):
            site.type("meshd deploy --adopt n1 n2 n3 n4")
        reboot(third, worker)
        for one in site.hosts:
            one.wait_for("meshd wait --for ready --timeout 10s")
            assert services_of_k3s(one) == ["meshd-k3s"]
            assert not one.run(f"{OLD_DAEMONS}; grep -rlF {token} /oem").stdout
        site.type("meshd status --via n1; grep -v token meshd.yaml")
        site.laptop.wait_for(f"curl -sfk -m 2 https://{VIP}:6443/ping")

        for one in reversed(hosts):
            site.type(f"meshd release --via n{site.hosts.index(one) + 1}")
        reboot(third, worker)
        for one, service in zip(hosts, ("k3s", "k3s", "k3s", "k3s-agent"), strict=True):
            one.wait_for(f"systemctl is-active {service} && pgrep agent-provider")
            assert services_of_k3s(one) == [service]
        assert (first.check_output(identity), first.check_output("cat /oem/*")) == (nodes, config)
