"""`meshd deploy` and `--via` from a laptop, through a real sshd, onto machines with systemd."""

from __future__ import annotations

import re
import tarfile
from pathlib import Path

import pytest

from tests.services.remote.site import VIP, Site, newer_build, site_of
from tests.services.test_package import package
from tests.services.test_services import K3S

__all__ = ["package"]

pytestmark = pytest.mark.lab_long

DAEMON = "systemctl show --property MainPID --value meshd"


def on_all(site: Site, command: str) -> list[str]:
    return [one.run(command).stdout for one in site.hosts]


@pytest.mark.parametrize("user", ["root", "operator2"])
def test_a_cluster_is_created_changed_extended_and_upgraded(package: Path, user: str) -> None:
    with site_of(4, package) as site:
        home, three = site.laptop.root / "root", f"meshd deploy {user}@n1 {user}@n2 {user}@n3"
        site.type("printf 'Host n3\\nProxyJump n1\\n' >>.ssh/config")
        assert "meshd up" not in site.type("meshd status", 3)
        site.type(f"{three} --vip {VIP} --dry-run")
        assert not (home / "meshd.yaml").exists()
        assert not any(on_all(site, "ls -d /usr/lib/meshd /var/lib/meshd-deploy"))

        said = site.type(f"{three} --vip {VIP}")
        assert site.status()["cluster"]["control_plane_ready"] == 3
        assert f"server: https://{VIP}:6443" in (home / ".kube/config").read_text().replace('"', "")
        daemons = on_all(site, DAEMON)
        site.type(f"{three} --vip {VIP}")
        assert on_all(site, DAEMON) == daemons

        site.edit("kubevip:", "k3s: {args: [--etcd-snapshot-retention=9]}\nkubevip:")
        said += site.type(three)
        assert all("retention=9" in one for one in on_all(site, f"{K3S} --list-full")[:3])

        daemons = on_all(site, DAEMON)
        said += site.type(f"{three} {user}@n4")
        assert on_all(site, DAEMON)[:3] == daemons[:3]
        site.type(f"meshd wait --for nodes=4 --via {user}@n1")

        k3s, version = on_all(site, K3S), newer_build(package, home)
        site.type(f"{three} {user}@n4")
        assert on_all(site, "meshd version") == [f"meshd {version}\n"] * 4
        assert on_all(site, K3S) == k3s
        assert not re.search(r"meshd1\w{80}", said + "".join(on_all(site, "journalctl --all")))
        assert not any(on_all(site, "ls -d /var/lib/meshd-deploy"))
        check_via(site, user)


def check_via(site: Site, user: str) -> None:
    via = f"MESHD_VIA={user}@n3 meshd"
    for line in (
        *("events -o yaml", "explain role", "node list", "plan --lose m1", "logs -n 3"),
        *("logs --k3s -n 3", "config show", "up --config meshd.yaml --dry-run", "ledger list"),
        *("reboot --all --dry-run", "roles set --control-plane 3 --dry-run", "bootstrap status"),
    ):
        assert "talks" not in site.type(f"{via} {line}")
    site.type(f"{via} support 'my bundle.tar.gz'")
    with tarfile.open(site.laptop.root / "root/my bundle.tar.gz") as bundle:
        assert any(name.endswith("/status.json") for name in bundle.getnames())
    assert "MESH-7014" in site.type(f'{via} explain role "a b\'; touch /root/run"', 2)
    site.type(f"(sleep 15; echo n) | script -qec '{via} down --k3s' /dev/null", 1)
    assert site.hosts[2].run(K3S).stdout


def test_all_obstacles_are_named_and_an_interrupted_run_is_finished(package: Path) -> None:
    with site_of(4, package) as site:
        site.hosts[3].check_output("install -D /dev/null /var/lib/rancher/k3s/server/token")
        site.type("printf 'Host new\\nHostName 10.88.0.11\\nHostKeyAlias x\\n' >>.ssh/config")
        faulty = ("10.88.0.99", "new", "nobody@n2", "guest@n3", "10.88.0.11", "n4")
        said = site.type(f"meshd deploy n1 {' '.join(faulty)}", 1)
        assert tuple(re.findall(r"^    (\S+): ", said, re.MULTILINE)) == faulty
        assert not any(on_all(site, "ls -d /usr/lib/meshd /var/lib/meshd-deploy"))

        deploy = f"meshd deploy n1 n2 n3 --vip {VIP}"
        start = f"systemd-run --unit=deploy --same-dir --setenv=HOME --remain-after-exit {deploy}"
        ended = "systemctl show --property ExecMainStatus --value deploy | grep -x {}"
        site.type(f"{start} --k3s none")
        site.hosts[0].wait_for("test -e /usr/lib/meshd -o -e /usr/lib/meshd.dpkg-new")
        site.hosts[0].cut_power()
        site.laptop.wait_for(ended.format(1))
        site.hosts[0].boot()
        site.type(f"systemctl reset-failed; {start}")
        site.hosts[1].wait_for("test -e /etc/meshd/config.d/meshd.yaml")
        site.type("systemctl kill --kill-whom=main --signal=INT deploy")
        site.laptop.wait_for(ended.format(130))
        site.type(deploy)
        assert site.status()["cluster"]["control_plane_ready"] == 3

        site.type("meshd config init other.yaml")
        for file in ("other.yaml", "missing.yaml"):
            assert "MESH-7131" in site.type(f"meshd deploy n1 n2 n3 --config {file}", 1)
