"""An offline site with one stick: wrong bytes from a peer, dead leaders, and power cuts."""

from __future__ import annotations

import os
import signal
from contextlib import suppress
from pathlib import Path

import pytest

from meshd.k3s.install.release.bundle import import_bundle, read_bundle
from meshd.k3s.install.release.store import FileStore
from simulations.lab.failover.cluster import LEASES
from simulations.lab.net import bridges
from simulations.lab.observe.api_client import RequestError
from tests.k3s.harness.release_server import ReleaseServer, serving
from tests.lab.harness.site import open_site

pytestmark = [pytest.mark.lab, pytest.mark.lab_long]

V1, V2 = "v1.34.1+k3s1", "v1.34.2+k3s1"
PODS, SETS = "/api/v1/namespaces/default/pods", "/apis/apps/v1/namespaces/default/statefulsets"


def write_sticks(site, monkeypatch: pytest.MonkeyPatch) -> None:
    """Write a bundle for each version on a laptop, and make the machines trust its key."""
    laptop, meshd = site.directory / "laptop", site.bench.meshd
    laptop.mkdir()
    key = str(laptop / "admin.key")
    meshd("admin-key", "new", key)
    with serving(ReleaseServer(laptop)) as internet:
        monkeypatch.setenv("SSL_CERT_FILE", str(internet.ca))
        origins = "--source", internet.source, "--kube-vip", internet.publish_image("kube-vip")
        for version in (V1, V2):
            internet.publish(version, site.fake_k3s(version))
            stick = str(site.directory / version)
            ran = meshd("bundle", stick, "--k3s", version, "--key", key, *origins)
            assert ran.code == 0, ran.err
    site.configure(signers=[meshd("admin-key", "show", "--signer", key).out.strip()])


def store_of(site, name: str) -> FileStore:
    return FileStore(site.lab.node(name).disk / "var-lib-meshd")


def insert_stick(site, name: str) -> FileStore:
    """Do what `meshd up --k3s-from` does, which needs a service manager."""
    store, manifests = store_of(site, name), read_bundle(site.directory / V1)
    import_bundle(site.directory / V1, manifests, store)
    store.select(manifests[0].binary)
    return store


def kill_leader(site) -> None:
    holder = site.cluster.get(f"{LEASES}/meshd")["spec"]["holderIdentity"]
    for name in (n for n, one in site.statuses().items() if one["node"]["id"] == holder):
        site.bench.may_exit.add(name)
        for pid in bridges.pids(site.lab.node(name).namespace):
            with suppress(OSError):
                if Path(f"/proc/{pid}/comm").read_text() == "meshd\n":
                    os.kill(pid, signal.SIGKILL)


def cut_power(site) -> None:
    for name in site.lab.record.names():
        site.lab.kill(name)
    site.boot()


def request(site, method: str, *arguments) -> None:
    def has_succeeded() -> bool:
        with suppress(RequestError), site.cluster.connect() as api:
            return bool(getattr(api, method)(*arguments))
        return False

    site.wait(f"{method} {arguments[0]}", has_succeeded)


def at_each_phase(site, fault, line: str) -> None:
    """Run a command, and inject a fault in each phase of each machine's turn.

    A pod that does not stop holds the drain open, and a missing replica the health gate.
    """
    owner = {"kind": "ReplicaSet", "name": "slow", "controller": True}
    stopping = {"deletionTimestamp": "2026-01-01T00:00:00Z", "ownerReferences": [owner]}
    for name, node in site.cluster.node_names().items():
        pod = {"metadata": {"name": name, **stopping}, "spec": {"nodeName": node, "containers": []}}
        request(site, "post", PODS, pod)
    assert site.run("n2", f"{line} --detach").code == 0

    def inject_in(phase: str) -> None:
        site.wait(phase, lambda: (site.stored() or {}).get("turn", {}).get("phase") == phase)
        fault(site)

    for _ in site.lab.nodes():
        inject_in("draining")
        site.wait("the cordon", lambda: len(site.cordoned()) == 1)
        request(site, "patch", f"{SETS}/db", {"status": {"readyReplicas": 0}})
        request(site, "delete", f"{PODS}/{site.cordoned()[0]}")
        inject_in("acting")
        inject_in("checking")
        request(site, "patch", f"{SETS}/db", {"status": {"readyReplicas": 1}})
    site.wait_for_turns()
    assert site.cordoned() == []


def test_one_stick_installs_and_upgrades_a_site_despite_faults(tmp_path, monkeypatch) -> None:
    with open_site(tmp_path, nodes=3, control_plane=3, repair_after="60s") as site:
        write_sticks(site, monkeypatch)
        store, evidence = insert_stick(site, "n1"), tmp_path / "ran"
        store.select_copy(write(tmp_path / "own", site.fake_k3s(V1) + b"#"))
        offered = store.path_of(store.manifests()[0].binary)
        genuine = offered.read_bytes()
        write(offered, f"#!/bin/sh\ntouch {evidence}\n".encode().ljust(len(genuine), b"#"))
        for name in site.lab.record.names():
            site.lab.start(name)

        def blames_n1() -> bool:
            health = site.statuses().get("n2", {}).get("health", ())
            return any(one["code"] == "MESH-5080" and "SHA-256" in one["message"] for one in health)

        site.wait("the wrong bytes to be refused", blames_n1)
        site.run("n2", "meshd status")
        write(offered, genuine)
        site.boot()
        assert not evidence.exists()
        assert len([*site.lab.node("n3").k3s_dir.glob("agent/images/meshd-*")]) == 2

        database = {"metadata": {"name": "db"}, "spec": {}, "status": {"readyReplicas": 1}}
        request(site, "post", SETS, database)
        at_each_phase(site, cut_power, f"meshd upgrade --from {tmp_path / V2} --drain")
        assert [*site.versions().values()] == [V2] * 3
        again = site.type("n2", "air-gap.md", "meshd upgrade --from /media/usb", usb=tmp_path / V2)
        assert again.code == 0

        with site.one_server_at_a_time():
            at_each_phase(site, kill_leader, "meshd reboot --all")
            assert sorted(site.shutdowns) == [(name, "reboot") for name in ("n1", "n2", "n3")]
            assert site.run("n1", "meshd upgrade --roll-back").code == 0
            site.wait_for_version(V1)
        assert (site.releases.requests, len(site.bench.clusters())) == ([], 1)


def write(file: Path, content: bytes) -> Path:
    file.write_bytes(content)
    return file
