"""`meshd adopt` and `meshd release` under a real systemd, with the fake k3s and a real etcd."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from tests.services.adoption.old_cluster import (
    install_cluster,
    install_k3s,
    services_of_k3s,
    wait_for_nodes,
)
from tests.services.machine import Machine
from tests.services.remote.site import Site, site_of
from tests.services.test_package import package

__all__ = ["package"]

pytestmark = pytest.mark.lab_long


def install_meshd(site: Site, package: Path) -> None:
    for one in site.hosts:
        shutil.copy(package, one.root / "root/meshd.deb")
        one.check_output("dpkg --install /root/meshd.deb")


def refused(site: Site, line: str, code: str) -> None:
    said = site.type(line, 1)
    assert code in said
    assert said.rstrip().endswith("nothing was changed")


def reboot(*machines: Machine) -> None:
    for one in machines:
        one.cut_power()
        one.is_up = "systemctl is-active ssh"  # k3s holds the boot up until it has quorum.
    for one in machines:
        one.boot()


def test_a_cluster_is_adopted_by_hand_repaired_and_released(package: Path) -> None:
    with site_of(5, package) as site:
        first, second, third, worker, new = site.hosts
        config = third.root / "etc/rancher/k3s/config.yaml"
        config.parent.mkdir(parents=True, exist_ok=True)
        config.write_text("node-label: [disk=ssd]\nnode-name: m3\n")
        install_cluster([first, second, third], [], "--disable traefik")
        install_k3s(worker, "agent --server https://10.88.0.12:6443", "k3s-node")
        wait_for_nodes(first, 4)
        install_meshd(site, package)
        site.type("meshd adopt --via n1 --dry-run; meshd config init other.yaml")
        assert "meshd adopt" in site.type("meshd up --via n1 --config other.yaml", 4)
        refused(site, "meshd adopt --via n4 --new meshd.yaml", "MESH-5044")
        refused(site, "meshd adopt --via n5 --new meshd.yaml", "MESH-5044")
        refused(site, "meshd adopt --via n2 --config other.yaml", "MESH-5044")
        refused(site, "meshd adopt --via n1 --new meshd.yaml --vip 10.88.0.50", "MESH-5044")
        refused(site, "meshd adopt --via n1 --dry-run --state-dir /run/volatile", "MESH-5045")
        third.cut_power()
        refused(site, "meshd adopt --via n1 --new meshd.yaml", "MESH-5046")
        third.boot()
        first.wait_for("meshd adopt --dry-run")

        site.type("meshd adopt --via n1 --new meshd.yaml && scp n1:meshd.yaml .")
        refused(site, "meshd adopt --via n2 --new meshd.yaml", "MESH-5044")
        site.type("meshd adopt --via n1 --new meshd.yaml")
        site.edit("  meshd:\n", "  meshd:\n    repair_after: 10s\n")
        site.type("meshd adopt --via n2 --config meshd.yaml")
        reboot(first, second, third)
        first.wait_for("meshd status | grep 'adopt m3 and m4'")
        site.type("meshd wait --via n1 --for ready; meshd status --via n1")
        assert "MESH-5049" in site.type("meshd backup b.zip --via n1", 1)
        assert [*map(services_of_k3s, site.hosts)] == [
            *[["meshd-k3s"]] * 2,
            ["k3s"],
            ["k3s-node"],
            [],
        ]

        site.type("meshd deploy --adopt n1 n2 n3 n4 n5")
        assert [*map(services_of_k3s, site.hosts)] == [["meshd-k3s"]] * 5
        assert not config.exists()
        assert "MESH-7135" in site.type("meshd backup b.zip --via n4", 4)
        site.laptop.wait_for("meshd backup /root/b.zip --via n1")
        site.type("meshd node remove m4 --via n2; meshd status --via n2")
        first.cut_power()
        second.wait_for("meshd status | grep -E '^m5 +server +alive.*ready'")
        first.boot()
        second.wait_for("meshd status | grep -E '^m1 +worker +alive.*ready'")
        first.wait_for("meshd release --dry-run | grep k3s-agent")

        for name in ("n4", "n1", "n5", "n3", "n2"):
            site.type(f"meshd release --via {name}")
        reboot(*site.hosts)
        new.wait_for("test $(k3s kubectl get nodes | grep -cw Ready) = 5")
        names = ("k3s-agent", "k3s", "k3s", "k3s-node", "k3s")
        assert [*map(services_of_k3s, site.hosts)] == [[name] for name in names]
        site.type("rm meshd.yaml; meshd deploy --adopt n1 n2 n3 n4 n5")
        assert site.status()["cluster"]["control_plane_ready"] == 3


def test_a_failed_takeover_and_a_wrong_file_are_undone(package: Path) -> None:
    with site_of(3, package) as site:
        server, worker, _ = site.hosts
        k3s = server.root / "usr/local/bin/k3s"
        fails = "[ ! -e /root/broken ] || ! grep -q meshd-k3s /proc/self/cgroup || exit 1\nexec"
        k3s.write_text(k3s.read_text().replace("exec", fails))
        (server.root / "root/broken").touch()
        install_cluster([server], [worker])
        install_meshd(site, package)
        assert "MESH-5048" in site.type("meshd adopt --via n1 --new a.yaml --timeout 20s", 1)
        wait_for_nodes(server, 2)
        assert services_of_k3s(server) == ["k3s"]

        site.type("meshd deploy n3 --config other.yaml")
        before = worker.check_output("systemctl show --property MainPID k3s-agent")
        refused(site, "meshd adopt --via n2 --config other.yaml", "MESH-5044")
        assert worker.check_output("systemctl show --property MainPID k3s-agent") == before
        assert not worker.run("ls /etc/meshd/config.d; pgrep -x meshd").stdout

        (server.root / "root/broken").unlink()
        site.type("meshd deploy --adopt n2 n1")
        assert services_of_k3s(server) == services_of_k3s(worker) == ["meshd-k3s"]
