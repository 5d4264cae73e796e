"""A real k3s from its own install.sh is adopted and released, under a client and a writer."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from simulations.lab.base.paths import NAMESPACES
from simulations.lab.failover.client import Client
from tests.lab.harness.real_k3s import needs_k3s
from tests.project.pages import DOCS
from tests.services.adoption.old_cluster import (
    get,
    install_cluster,
    install_k3s,
    services_of_k3s,
    wait_for_nodes,
)
from tests.services.adoption.test_adopt import install_meshd
from tests.services.machine import Machine
from tests.services.remote.site import VIP, Site, StockMachine, site_of
from tests.services.test_package import package
from tests.services.test_real_k3s import LONG_S

__all__ = ["package"]

pytestmark = [pytest.mark.k3s, pytest.mark.lab_long, needs_k3s, pytest.mark.timeout(5400)]

WRITER = """cd /var/lib/rancher/k3s/server/tls
for n in $(seq 100000); do
  curl -sf -m 3 -o /run/out --cacert server-ca.crt --cert client-admin.crt --key client-admin.key \\
    --json "{\\"metadata\\": {\\"name\\": \\"count-$n\\"}}" \\
    https://10.88.0.1$((n % $1 + 1)):6443/api/v1/namespaces/default/configmaps &&
    echo count-$n >>/root/confirmed
  sleep 0.5
done
"""
CONTAINERS = "pgrep --list-name --exact 'httpd|coredns|traefik'"


def start_workloads(site: Site, server: Machine, servers: int) -> None:
    server.check_output(f"kubectl apply -f {DOCS}/tutorials/hello.yaml")
    for name in ("hello", "coredns -n kube-system", "traefik -n kube-system"):
        server.wait_for(f"kubectl rollout status --timeout 1m deployment/{name}")
    site.laptop.wait_for("curl -sf -m 2 http://10.88.0.12/")
    (server.root / "root/writer").write_text(WRITER)
    server.check_output(f"systemd-run --unit writer sh /root/writer {servers}")


def check_writes(server: Machine) -> None:
    server.check_output("systemctl stop writer")
    confirmed = {*(server.root / "root/confirmed").read_text().split()}
    assert len(confirmed) > 10
    assert confirmed <= {one["metadata"]["name"] for one in get(server, "configmaps")["items"]}
    print(f"MEASURED {len(confirmed)} confirmed writes, none lost")  # noqa: T201


@contextmanager
def undisturbed(site: Site, label: str) -> Iterator[None]:
    """Print how long something takes and what the application loses. No container may restart."""

    def containers() -> list[str]:
        return [one.run(CONTAINERS).stdout for one in site.hosts if one.is_on()]

    before = containers()
    with Client(NAMESPACES / site.laptop.network, "10.88.0.12", {"hello": "/"}) as client:
        began = time.monotonic()
        yield
        took_s = time.monotonic() - began
        time.sleep(20)  # A kubelet may act a while after its start.
    print(f"MEASURED {label}: {took_s:.0f} s, {client.outages(began)}")  # noqa: T201
    assert "".join(before).count("httpd") >= 2
    assert containers() == before


def test_three_servers_are_adopted_lose_one_and_are_released(package: Path) -> None:
    with site_of(5, package, StockMachine) as site:
        first, second, third, worker, new = site.hosts
        install_cluster([first, second, third], [worker])
        start_workloads(site, second, 3)
        install_meshd(site, package)
        uid = get(second, "namespace kube-system")["metadata"]["uid"]
        with undisturbed(site, "a restart of k3s on each"):
            for one in site.hosts[:4]:
                one.check_output(f"systemctl restart {services_of_k3s(one)[0]}", LONG_S)
        with undisturbed(site, "the adoption"):
            site.type("meshd deploy --adopt n1 n2 n3 n4")
        assert [*map(services_of_k3s, site.hosts[:4])] == [["meshd-k3s"]] * 4
        site.type("meshd status --via n2; meshd node remove m4 --via n2")

        site.edit("failover_after: off", "repair_after: 40s")
        site.type("meshd deploy n1 n2 n3 n4 n5 --timeout 15m")
        first.cut_power()
        second.wait_for("kubectl get events | grep 'PodsEvicted.*node/m1'")
        second.wait_for("meshd status | grep -E '^m5 +server +alive.*ready'")
        site.type("meshd wait --for ready --via n2; meshd events --via n2 | tail -n 25")
        second.wait_for("kubectl rollout status --timeout 1m deployment/hello")
        with undisturbed(site, "the release"):
            for name in ("n4", "n5", "n3", "n2"):
                site.type(f"meshd release --via {name}")
        assert [*map(services_of_k3s, site.hosts[1:])] == [["k3s"], ["k3s"], ["k3s-agent"], ["k3s"]]
        assert get(new, "namespace kube-system")["metadata"]["uid"] == uid
        assert "/meshd" not in new.check_output("kubectl get cm,lease -n kube-system -o name")
        check_writes(second)


def test_sqlite_becomes_three_servers_although_its_conversion_is_cut_off(package: Path) -> None:
    with site_of(3, package, StockMachine) as site:
        server, worker, _ = site.hosts
        install_k3s(server, "server --write-kubeconfig-mode 644")
        install_k3s(worker, "agent --server https://10.88.0.11:6443")
        wait_for_nodes(server, 2)
        start_workloads(site, server, 1)
        uid = get(server, "namespace kube-system")["metadata"]["uid"]
        assert "MESH-5044" in site.type(f"meshd deploy --adopt n1 n2 --vip {VIP}", 1)
        (server.root / "root/cut").write_text(
            "until cd /var/lib/meshd/k3s 2>/dev/null; do sleep 0.1; done\n"
            "until grep -qs 'Migrating etcd key' k3s.log; do sleep 0.02; done\n"
            "kill -KILL $(grep -o '\"pid\": [0-9]*' running.json | cut -d ' ' -f 2)\n"
        )
        server.check_output("systemd-run sh /root/cut")
        with undisturbed(site, "the conversion"):
            site.type(f"meshd deploy --adopt n1 n2 --vip {VIP} --yes")
        aside = "cd /var/lib/rancher/k3s/set-aside"
        server.check_output(f"{aside}; ls unfinished-conversion/etcd before-adoption/state.db")
        site.edit("  meshd:\n", "  meshd:\n    repair_after: 30s\n")
        with undisturbed(site, "growing to three servers"):
            site.type("meshd deploy n1 n2 n3 && meshd roles set --control-plane 3 --via n1")
            server.wait_for("meshd status | grep '3/3 servers ready'")
        site.type(f"meshd status --via n1; curl -sf http://{VIP}/")
        assert get(worker, "namespace kube-system")["metadata"]["uid"] == uid
        check_writes(server)
