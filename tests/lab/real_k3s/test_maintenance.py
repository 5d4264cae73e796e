"""A real k3s as it comes is fetched, upgraded and rebooted, under an application and a writer.

MESHD_K3S_RELEASES names a directory with `<version>/k3s` for two patch releases of one minor
version. `pytest -s` prints what the application lost.
"""

from __future__ import annotations

import os
import sys
import time
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from meshd.domain.k3s_versions import version_numbers
from simulations.lab.failover import sample_app
from simulations.lab.failover.cluster import machine_of_pod
from simulations.lab.observe.api_client import RequestError
from simulations.lab.observe.kube_client import Writer, kube_client_of
from tests.k3s.harness.release_server import broken_binary
from tests.lab.harness.real_k3s import real_k3s
from tests.lab.harness.site import open_site

RELEASES = Path(os.environ.get("MESHD_K3S_RELEASES") or os.devnull)
VERSIONS = sorted((one.parent.name for one in RELEASES.glob("v*/k3s")), key=version_numbers)
BUDGET = "/apis/policy/v1/namespaces/default/poddisruptionbudgets/shop-database"

pytestmark = [
    *(pytest.mark.lab, pytest.mark.lab_long, pytest.mark.k3s, pytest.mark.timeout(5400)),
    pytest.mark.skipif(len(VERSIONS) < 2, reason="MESHD_K3S_RELEASES names no two releases"),
]


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory):
    shape = {"nodes": 4, "control_plane": 3, "stock": True, **real_k3s()}
    with open_site(tmp_path_factory.mktemp("site"), **shape) as found:
        for version in VERSIONS[:2]:
            found.releases.publish(version, (RELEASES / version / "k3s").read_bytes())
        found.configure(
            k3s_version=VERSIONS[0],
            k3s_source=found.releases.source,
            k3s_args=["--disable=local-storage,metrics-server"],  # The lab may lack their images.
        )
        found.boot()
        sample_app.deploy(found.cluster)
        settle(found)
        yield found


def settle(site) -> None:
    def has_settled() -> bool:
        with suppress(RequestError):
            is_scaled = sample_app.replicas(site.cluster, sample_app.TRAEFIK) == 2
            return is_scaled and sample_app.has_settled(site.cluster)
        return False

    site.wait("CoreDNS, Traefik and the application", has_settled)


@contextmanager
def in_use(site, what: str):
    """Run a customer and a writer; fail if a write is lost, or two servers are down."""
    writer = Writer(kube_client_of(site.lab), prefix=what.replace(" ", ""))
    with sample_app.client_for(site.lab) as customer, site.one_server_at_a_time():
        site.wait("the application to respond", lambda: customer.is_served(5))
        began = time.monotonic()
        writer.start()
        try:
            yield
            settle(site)
        finally:
            writer.stop()
            took = f"{time.monotonic() - began:.0f} s, {len(writer.acked)} writes"
            load = f"load {os.getloadavg()[1]:.1f}"
            sys.stdout.write(f"{what}: {took}, {load}, {customer.outages(began)}\n")
    assert writer.violations(site.bench.clusters()) == []


def containers(site) -> set[str]:
    pods = (one for one in site.cluster.pods() if one["metadata"]["namespace"] == "default")
    return {one["containerID"] for pod in pods for one in pod["status"]["containerStatuses"]}


def test_the_first_start_needs_one_download(site) -> None:
    assert site.releases.downloads(VERSIONS[0]) == [""]
    assert "coredns" in site.run(site.servers[0], "k3s kubectl -n kube-system get pods").out


def test_an_upgrade_restarts_no_container(site) -> None:
    before = containers(site)
    with in_use(site, "upgrade"):
        assert site.run(site.servers[0], f"meshd upgrade --k3s {VERSIONS[1]}").code == 0
    assert ({*site.versions().values()}, containers(site)) == ({VERSIONS[1]}, before)
    for server in site.cluster.servers():
        assert any(server.k3s_dir.glob("server/db/snapshots/meshd-before-*"))


def test_a_patch_that_does_not_start_is_rolled_back(site) -> None:
    version, before = f"{VERSIONS[1].rpartition('.')[0]}.99+k3s1", site.versions()
    site.releases.publish(version, broken_binary(version))
    with in_use(site, "rollback"):
        assert "MESH-5084" in site.run(site.servers[0], f"meshd upgrade --k3s {version}").err
        site.bench.wait_until_complete(site.lab)
    assert site.run(site.servers[0], "meshd upgrade --cancel").code == 0
    assert site.versions() == before


def test_all_machines_reboot_in_turn(site) -> None:
    with in_use(site, "reboot --all"):
        site.run(site.servers[0], "meshd reboot --all")  # It ends with its machine.
        assert [one.get("code") for one in site.wait_for_turns()["results"]] == [None] * 4
    assert (len({*site.shutdowns}), len(site.shutdowns), site.cordoned()) == (4, 4, [])


def test_a_disruption_budget_keeps_its_machine_from_rebooting(site) -> None:
    spec = {"minAvailable": 1, "selector": {"matchLabels": {"app": "shop-database"}}}
    budget = {"apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "spec": spec}
    with site.cluster.connect() as api:
        api.apply(BUDGET, budget | {"metadata": {"name": "shop-database"}})
    (pod,) = sample_app.DATABASE.select(site.cluster.pods())
    kept = machine_of_pod(pod)
    server = next(name for name in site.servers if name != kept)
    site.shutdowns.clear()
    with in_use(site, "reboot --all against a budget"):
        assert site.run(server, "meshd reboot --all --detach").code == 0
        site.wait_for_turns()
    ran = site.run(server, "meshd reboot")
    assert (ran.code, "MESH-5088" in ran.out, "budget shop-database" in ran.out) == (1, True, True)
    assert {name for name, _ in site.shutdowns} == {*site.lab.record.names()} - {kept}
    (still,) = sample_app.DATABASE.select(site.cluster.pods())
    assert (still["metadata"]["uid"], site.cordoned()) == (pod["metadata"]["uid"], [])
    assert site.run(server, f"meshd reboot {kept} --force").code == 0
    assert site.shutdowns[-1] == (kept, "reboot")
