"""`meshd upgrade` with real daemons, the fake k3s, and a release server on the LAN."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.k3s.harness.release_server import broken_binary
from tests.lab.harness.site import open_site

pytestmark = [pytest.mark.lab, pytest.mark.lab_long]

V1, PATCH, NEXT, LAST = "v1.34.1+k3s1", "v1.34.2+k3s1", "v1.35.3+k3s1", "v1.36.1+k3s1"


def allow_cgroup_v1(site) -> None:
    for node in site.lab.nodes():
        directory = node.k3s_dir / "agent/etc/kubelet.conf.d"
        directory.mkdir(parents=True, exist_ok=True)
        (directory / "50-lab.conf").write_text("failCgroupV1: false\n")


def test_one_command_upgrades_two_minor_versions_and_one_rolls_back(tmp_path: Path) -> None:
    with open_site(tmp_path, nodes=2, control_plane=1, nodes_max=2, repair_after="20s") as site:
        for version in (V1, PATCH, NEXT, LAST):
            site.releases.publish(version, site.fake_k3s(version))
        site.configure(k3s_version=V1, k3s_source=site.releases.source)
        allow_cgroup_v1(site)
        site.boot()
        (server,) = site.servers
        for wrong in ("v1.34.9+k3s1", "v1.33.1+k3s1", "v1.99", f"{PATCH},{LAST}"):
            assert "MESH-508" in site.run(server, f"meshd upgrade --k3s {wrong}").err
        plan = site.type(server, "upgrade.md", "meshd upgrade --k3s v1.36 --dry-run")
        assert f"{V1} → {PATCH} → {NEXT} → {LAST}" in plan.out
        assert site.releases.downloads(PATCH) == []
        assert site.type(server, "upgrade.md", "meshd upgrade --k3s v1.36").code == 0
        assert [*site.versions().values()] == [LAST, LAST]
        assert [site.releases.downloads(one) for one in (PATCH, NEXT, LAST)] == [[""]] * 3

        assert "MESH-4032" in site.run(server, "meshd upgrade --roll-back").err
        cluster_id = site.statuses()[server]["genesis"]["cluster_id"]
        assert site.run(server, f"meshd upgrade --roll-back --cluster-id {cluster_id}").code == 0
        site.wait_for_version(NEXT)
        site.wait("no upgrade", lambda: site.statuses()[server]["maintenance"] is None)


def test_a_patch_that_does_not_start_is_rolled_back(tmp_path: Path) -> None:
    with open_site(tmp_path, nodes=3, control_plane=3, repair_after="60s") as site:
        site.releases.publish(V1, site.fake_k3s(V1))
        site.releases.publish(PATCH, broken_binary(PATCH))
        site.configure(k3s_version=V1, k3s_source=site.releases.source)
        site.boot()
        with site.one_server_at_a_time():
            for line in ("meshd upgrade --k3s v1.34", "meshd upgrade --retry"):
                ran = site.run("n1", line)
                assert (ran.code, "MESH-5084" in ran.err) == (1, True)
                assert "broken on purpose" in ran.err
                site.bench.wait_until_complete(site.lab)
        site.run("n2", "meshd status")
        assert sum(one.log.read_text().count("k3s_rolled_back") for one in site.lab.nodes()) == 2
        assert [*site.versions().values()] == [V1] * 3
        assert site.run("n1", "meshd upgrade --cancel").code == 0
        site.wait("calm", lambda: site.statuses()["n1"]["headline"]["tone"] == "well")
