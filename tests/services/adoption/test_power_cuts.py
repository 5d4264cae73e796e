"""After a power cut at any step of an adoption or a release, exactly one service starts k3s."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.services.adoption.old_cluster import install_k3s, services_of_k3s, wait_for_nodes
from tests.services.machine import Machine, machines
from tests.services.test_services import MESHD, install_services, write_wrapper

pytestmark = pytest.mark.lab_long

FROZEN = "test -e /root/frozen"
CONFIG = "cluster-init: true\nnode-label: [a=b]\n"


def with_cuts(machine: Machine, line: str) -> list[str]:
    """Run a command again after each power cut, until it succeeds; return the steps of the cuts."""
    home = machine.root / "root"
    (home / "steps").write_text("")
    while True:
        machine.check_output(
            f"systemd-run sh -c '{MESHD} {line} && touch /root/ok; touch /run/ended'"
        )
        machine.wait_for(f"{FROZEN} || test -e /run/ended")
        if not (home / "frozen").exists():
            assert machine.run("rm /root/ok /run/ended").returncode == 0, machine.log()
            return (home / "steps").read_text().splitlines()
        while (home / "frozen").exists():  # The daemon may reach the next step by itself.
            assert len(services_of_k3s(machine)) <= 1
            machine.cut_power()
            (home / "frozen").unlink()
            machine.boot()
            machine.wait_for(f"{FROZEN} || kubectl get nodes | grep -w Ready")
        assert len(services_of_k3s(machine)) <= 1


def test_exactly_one_service_starts_k3s_after_each_cut() -> None:
    with machines() as (machine,):
        install_services(machine)
        script = Path(__file__).with_name("cut_at_steps.py")
        write_wrapper(machine.root / MESHD[1:], f"{sys.executable} -P {script}")
        config = machine.root / "etc/rancher/k3s/config.yaml"
        config.parent.mkdir(parents=True, exist_ok=True)
        config.write_text(CONFIG)
        machine.is_up = "systemctl is-active basic.target"  # A frozen meshd holds the rest up.
        machine.boot()
        install_k3s(machine, "server", "k3s-home")
        wait_for_nodes(machine, 1)
        identity = "cd /var/lib/rancher/k3s/server; cat token db/etcd/name"
        before = machine.check_output(identity)
        for line, service in (
            ("adopt --new /root/meshd.yaml", "meshd-k3s"),
            ("release", "k3s-home"),
        ):
            steps = with_cuts(machine, line)
            print(len(steps), *steps, sep="\n")  # noqa: T201
            assert any("meshd-cluster.json" in step for step in steps)
            machine.run("systemctl start k3s-home")
            assert (services_of_k3s(machine), machine.check_output(identity)) == ([service], before)
        assert config.read_text() == CONFIG
