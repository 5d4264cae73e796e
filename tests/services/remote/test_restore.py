"""All machines are lost, and the file of `meshd backup` alone restores the cluster on others."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

import pytest

from tests.lab.harness.real_k3s import needs_k3s
from tests.project.pages import DOCS
from tests.services.machine import Machine
from tests.services.remote.site import VIP, FakeMachine, Site, StockMachine, site_of
from tests.services.test_package import package

__all__ = ["package"]

pytestmark = pytest.mark.lab_long

HELLO = f"curl --silent --fail --max-time 2 http://{VIP}/ | grep hello-"
KUBECTL = "kubectl --kubeconfig /root/old-kubeconfig"


def lose_all_and_restore(site: Site, old: list[Machine], new: str, *, wiped=False) -> None:
    before = site.status()
    restore = f"meshd deploy {new} --restore backup.zip"
    site.type("meshd backup backup.zip --via operator2@n1 && rm meshd.yaml")
    site.type("mv .kube/config old-kubeconfig")
    assert "MESH-4032" in site.type(restore, 2)
    restore += f" --cluster-id {before['genesis']['cluster_id']}"
    assert "MESH-7134" in site.type(restore, 1), "the cluster is alive"
    for one in old:
        one.cut_power()
        subprocess.run(["ip", "-netns", one.network, "link", "set", "lan", "down"], check=True)
    for number, one in enumerate(site.hosts[len(old) :] * wiped, 1):
        # The empty machines become the old ones: their names, hardware and addresses.
        hardware = "/etc/systemd/system/meshd.service.d/hardware.conf"
        one.check_output(f"hostname m{number}; sed -i s/=m.$/=m{number}/ {hardware}")
        one.check_output(f"ip -4 address flush lan; ip address add 10.88.0.1{number}/24 dev lan")
        one.check_output("ip route add default via 10.88.0.1; systemctl daemon-reload")
        site.type(f"sed -i s/0.1{number + len(old)}/0.1{number}/ .ssh/config; ip neigh flush all")
    site.type(restore)
    after = site.status(new.split(maxsplit=1)[0])
    assert (after["genesis"]["root"], after["genesis"]["epoch"]) == (before["genesis"]["root"], 1)
    assert "MESH-7134" in site.type(restore, 1), "it would overwrite newer data"


def wait_for_three_servers(site: Site) -> None:
    site.laptop.wait_for("meshd status --via n4 -o json | grep '\"control_plane_ready\": 3'")
    site.type("meshd wait --via n4 --for ready; meshd status --via n4")


def test_the_only_server_is_restored(package: Path) -> None:
    with site_of(2, package, FakeMachine) as site:
        site.type(f"meshd deploy n1 --vip {VIP}")
        lose_all_and_restore(site, site.hosts[:1], "n2")
        assert VIP in site.hosts[1].check_output("ip address")


def test_three_servers_are_restored_after_a_token_rotation(package: Path) -> None:
    with site_of(6, package, FakeMachine) as site:
        site.type(f"meshd config init meshd.yaml --vip {VIP}")
        site.edit("p2p:\n", "p2p:\n  meshd: {repair_after: 10s}\n")
        site.type("meshd deploy n1 n2 n3")
        site.laptop.wait_for("meshd token rotate --via n1")
        lose_all_and_restore(site, site.hosts[:3], "n4 n5 n6")
        wait_for_three_servers(site)
        assert site.status("n6")["genesis"]["epoch"] == 1


@needs_k3s
@pytest.mark.k3s
def test_a_real_k3s_has_the_same_objects_and_serves_the_application(package: Path) -> None:
    def objects() -> dict[str, object]:
        kinds = "namespaces,configmaps,secrets,deployments,services,ingresses,crds"
        found = json.loads(site.laptop.check_output(f"{KUBECTL} get {kinds} -o json"))["items"]
        return {one["metadata"]["uid"]: (one.get("spec"), one.get("data")) for one in found}

    with site_of(6, package, StockMachine) as site:
        site.type(f"meshd config init meshd.yaml --vip {VIP}")
        site.edit(
            "p2p:\n", "k3s: {args: [--secrets-encryption]}\np2p:\n  meshd: {repair_after: 1m}\n"
        )
        site.type("meshd deploy n1 n2 n3 --timeout 20m && cp .kube/config old-kubeconfig")
        site.type(f"{KUBECTL} apply -f {DOCS}/tutorials/hello.yaml")
        site.type(f"{KUBECTL} create secret generic kept --from-literal=a=b")
        site.type(f"{KUBECTL} -n kube-system rollout status deployment/coredns")
        site.laptop.wait_for(HELLO)
        before = objects()
        lose_all_and_restore(site, site.hosts[:3], "n4 n5 n6 --timeout 20m", wiped=True)
        site.laptop.wait_for(HELLO)
        assert objects() == before
        wait_for_three_servers(site)
