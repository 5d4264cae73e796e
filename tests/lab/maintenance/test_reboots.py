"""Machines fetch their first k3s, and take turns for pauses and reboots."""

from __future__ import annotations

from pathlib import Path

import pytest

from meshd.k3s.maintenance.spec import CONFIG_MAPS, NAME, config_map
from simulations.lab.node.enter import init_pid
from tests.lab.harness.site import open_site

pytestmark = pytest.mark.lab

V1 = "v1.34.1+k3s1"


def start(site) -> None:
    site.releases.publish(V1, site.fake_k3s(V1))
    site.configure(k3s_version=V1, k3s_source=site.releases.source)
    site.boot()


def check_a_mistake_is_reported_until_corrected(site, name: str) -> None:
    def is_reported() -> bool:
        return any(one["code"] == "MESH-5083" for one in site.statuses()[name]["health"])

    with site.cluster.connect() as api:
        api.post(CONFIG_MAPS, config_map({"window": "at night"}))
        site.wait("the finding", is_reported)
        api.patch(f"{CONFIG_MAPS}/{NAME}", {"data": {"window": "02:00-02:01"}})
        site.wait("its end", lambda: not is_reported())


def test_a_site_fetches_k3s_pauses_reboots_and_powers_off(tmp_path: Path) -> None:
    with open_site(tmp_path, nodes=2, control_plane=1, nodes_max=2, repair_after="10s") as site:
        start(site)
        (server,), (worker,) = site.servers, {"n1", "n2"} - {*site.servers}
        assert V1 in site.run(worker, "k3s --version").out
        assert "MESH-4042" in site.run(worker, f"meshd reboot {server}").err
        site.wait_for_turns()
        check_a_mistake_is_reported_until_corrected(site, worker)
        assert site.run(server, f"meshd node pause {worker}").code == 0
        assert site.cordoned() == [worker]
        assert "MESH-5091" in site.run(server, "meshd reboot --all").err
        assert site.run(server, f"meshd node resume {worker}").code == 0
        assert site.run(server, f"meshd reboot {worker}").code == 0
        assert (site.shutdowns, site.cordoned()) == ([(worker, "reboot")], [])
        assert site.type(server, "upgrade.md", "meshd poweroff --all").code == 0
        site.wait("both to be off", lambda: len(site.shutdowns) == 3)
        assert site.shutdowns[1:] == [(worker, "poweroff"), (server, "poweroff")]


@pytest.mark.lab_long
def test_ten_machines_download_once(tmp_path: Path) -> None:
    with open_site(tmp_path, nodes=10, control_plane=3) as site:
        start(site)
        assert site.releases.downloads(V1) == [""]


@pytest.mark.lab_long
def test_reboots_go_in_turn_and_a_paused_server_is_not_replaced(tmp_path: Path) -> None:
    with open_site(tmp_path, nodes=4, control_plane=3, repair_after="20s") as site:
        start(site)
        servers = site.servers
        site.wait_for_turns()
        with site.one_server_at_a_time():
            site.type(servers[0], "upgrade.md", "meshd reboot --all")  # Ends with its machine.
            results = site.wait_for_turns()["results"]
        assert sorted(site.shutdowns) == [(f"n{number}", "reboot") for number in (1, 2, 3, 4)]
        assert site.shutdowns[-1][0] == servers[0]
        assert [one.get("code") for one in results] == [None] * 4

        assert site.run(servers[0], f"meshd node pause {servers[1]} --for 4h").code == 0
        site.lab.shut_down(servers[1])
        site.stopped.wait(130)  # Kubernetes' 50 s, and more than the longest timeout of repair.
        site.run(servers[0], "meshd status")
        assert site.statuses()[servers[0]]["headline"]["tone"] == "wait"
        site.boot()
        assert site.run(servers[0], f"meshd node resume {servers[1]}").code == 0
        site.wait_for_turns()
        assert (site.servers, site.cordoned()) == (servers, [])


@pytest.mark.lab_long
def test_a_required_reboot_happens_only_when_asked_for(tmp_path: Path) -> None:
    with open_site(tmp_path, nodes=1, control_plane=1, repair_after="20s") as site:
        start(site)
        Path(f"/proc/{init_pid(site.lab.node('n1'))}/root/run/reboot-required").touch()
        site.wait(
            "the flag", lambda: ": n1" in site.run("n1", "meshd reboot --required --dry-run").out
        )
        assert site.shutdowns == []
        assert site.run("n1", "meshd upgrade --reboots when-required").code == 0
        site.wait("the reboot", lambda: bool(site.shutdowns))
        assert "code" not in site.wait_for_turns()["results"][0]
        assert site.shutdowns == [("n1", "reboot")]
