"""Bootstrap and failover with the real k3s in MESHD_K3S_BIN, and real kube-vip pods."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from meshd.domain.net.ports import REQUIRED_PORTS
from simulations.lab.base.paths import NodePaths
from simulations.lab.lifecycle import Lab
from simulations.lab.node import pods
from simulations.lab.observe.api_client import RequestError, server_on, voters_on
from simulations.lab.tour import run as tour
from tests.lab.conftest import LabHarness
from tests.lab.harness.listening import ports_of
from tests.lab.harness.real_k3s import K3S, items, needs_k3s, real_k3s
from tests.lab.recovery.test_renamed import start_as

pytestmark = [
    pytest.mark.lab,
    pytest.mark.k3s,
    needs_k3s,
]


@pytest.fixture(scope="module")
def built(shared_bench: LabHarness) -> Iterator[Lab]:
    """A complete cluster of three servers and a worker, with a VIP. Tests must restore it."""
    real = real_k3s()
    options = ["--nodes", "4", "--repair-after", "10m", "--stripped", "--k3s", str(real["k3s"])]
    options += ["--images", str(real["images"])] if real["images"] is not None else []
    before = _machine_settings()
    run = shared_bench.demo("up", *options, "--wait")
    assert run.code == 0, run.err
    assert "stand-in" not in run.err
    yield Lab.load(shared_bench.paths)
    assert _machine_settings() == before, "a kubelet changed settings of the whole machine"


def _machine_settings() -> dict[str, str]:
    files = [Path("/proc/sys") / name for name in pods.SYSCTLS]
    return {str(file): file.read_text() for file in files if file.exists()}


def _conditions(built: Lab) -> dict[str, dict[str, str]]:
    """Return {lab node: {condition: status}}."""
    return {
        item["metadata"]["name"].rpartition("-")[0]: {
            one["type"]: one["status"] for one in item["status"]["conditions"]
        }
        for item in items(built, "/api/v1/nodes")
    }


def _node_names(built: Lab) -> list[str]:
    return sorted(item["metadata"]["name"] for item in items(built, "/api/v1/nodes"))


def _is_healthy(built: Lab) -> bool:
    """Return whether every Node is Ready, and every server and the VIP answer."""
    try:
        for node in _servers(built):
            _uid(node)
    except RequestError:
        return False
    ready = [found.get("Ready") == "True" for found in _conditions(built).values()]
    return len(ready) == 4 and all(ready) and tour.serving_vip_holder(built) is not None


def _wait_until_healthy(built: Lab, bench: LabHarness) -> None:
    bench.wait_until("all to be well again", lambda: _is_healthy(built), limit_s=240)


def _wait_for_vip_move(built: Lab, bench: LabHarness, holder: str) -> str:
    """Wait until the VIP has left `holder` and answers on exactly one other node."""
    bench.wait_until(
        "the VIP elsewhere",
        lambda: tour.serving_vip_holder(built, besides=holder) is not None,
    )
    return _holder(built)


def _servers(built: Lab) -> list[NodePaths]:
    return [node for node in built.nodes() if (node.k3s_dir / "server" / "db").is_dir()]


def _uid(node: NodePaths) -> str:
    with closing(server_on(node)) as server:
        return server.cluster_uid()


def _holder(built: Lab) -> str:
    found = tour.serving_vip_holder(built)
    assert found is not None
    return found


def test_three_real_servers_and_a_worker_are_ready_and_three_vote(
    built: Lab, shared_bench: LabHarness
) -> None:
    found = _conditions(built)
    assert sorted(found) == ["n1", "n2", "n3", "n4"]
    assert {one["Ready"] for one in found.values()} == {"True"}
    servers = [node.name for node in _servers(built)]
    assert len(servers) == 3
    assert all(len(voters_on(node)) == 3 for node in _servers(built))
    # k3s updates the Node with this only a few seconds after it becomes true.
    shared_bench.wait_until(
        "EtcdIsVoter on the servers",
        lambda: (
            [
                name
                for name, conditions in sorted(_conditions(built).items())
                if conditions.get("EtcdIsVoter") == "True"
            ]
            == servers
        ),
    )


def test_kube_vips_pods_run_on_servers_from_meshds_manifest_only(built: Lab) -> None:
    found = items(built, "/api/v1/namespaces/kube-system/pods")
    assert {pod["metadata"]["labels"]["app.kubernetes.io/managed-by"] for pod in found} == {"meshd"}
    assert {pod["status"]["phase"] for pod in found} == {"Running"}
    where = sorted(pod["spec"]["nodeName"].rpartition("-")[0] for pod in found)
    assert where == [node.name for node in _servers(built)]
    manifests = [node.k3s_dir / "server/manifests" for node in _servers(built)]
    assert len({(folder / "meshd-kube-vip.yaml").read_bytes() for folder in manifests}) == 1


def test_status_counts_the_nodes_and_names_the_holder(built: Lab, shared_bench: LabHarness) -> None:
    holder = _holder(built)
    shown = shared_bench.demo("exec", "n1", "--", "meshd", "status", "-o", "json")
    assert shown.code == 0, shown.out
    said = json.loads(shown.out)
    assert (said["vip"]["address"], said["vip"]["holder"]) == ("10.0.0.50", holder)
    assert (said["cluster"]["control_plane_ready"], said["cluster"]["nodes_ready"]) == (3, 4)
    for condition in ("ready", "vip", "nodes=4", "formed"):
        done = shared_bench.demo("exec", "n1", "--", "meshd", "wait", "--for", condition)
        assert done.code == 0, (condition, done.err)
    assert len(shared_bench.demo("audit").out.splitlines()) == 1


def test_kubectl_works_under_both_names(built: Lab, shared_bench: LabHarness) -> None:
    one, other, _ = (node.name for node in _servers(built))
    make = ("k3s", "kubectl", "create", "configmap", "made-here")
    made = shared_bench.demo("exec", one, "--", *make)
    assert made.code == 0, made.err
    read = shared_bench.demo("exec", other, "--", "kubectl", "get", "cm", "made-here", "-o", "name")
    assert read.out == "configmap/made-here\n"


def test_a_pod_reaches_a_pod_on_another_node(built: Lab, shared_bench: LabHarness) -> None:
    addresses = {}
    runtime = built.record.runtime
    assert runtime is not None
    for number, item in enumerate(items(built, "/api/v1/nodes")[:2]):
        content = {
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": f"waits-{number}"},
            "spec": {
                "nodeName": item["metadata"]["name"],
                "containers": [{"name": "c", "image": runtime.pause}],
                "tolerations": [{"operator": "Exists"}],
            },
        }
        with closing(server_on(_servers(built)[0])) as server:
            server.post("/api/v1/namespaces/default/pods", content)

    def running() -> bool:
        for pod in items(built, "/api/v1/namespaces/default/pods"):
            if pod["status"]["phase"] == "Running":
                addresses[pod["spec"]["nodeName"].rpartition("-")[0]] = pod["status"]["podIP"]
        return len(addresses) == 2

    shared_bench.wait_until("two pods to run", running)
    (here, _), (_, there) = sorted(addresses.items())
    # Connect from the pod's own node. The response proves the path in both directions.
    probe = f"import socket; socket.create_connection(('{there}', 9), 5)"
    asked = shared_bench.demo("exec", here, "--", "python3", "-c", probe)
    assert "ConnectionRefusedError" in asked.err  # Sent by the pod, which has no listener.


def test_the_vip_moves_when_its_holder_is_partitioned(built: Lab, shared_bench: LabHarness) -> None:
    holder = _holder(built)
    built.partition([holder])
    assert _wait_for_vip_move(built, shared_bench, holder) != holder
    built.heal()
    _wait_until_healthy(built, shared_bench)


def test_a_server_releases_the_vip_when_its_k3s_is_stopped(
    built: Lab, shared_bench: LabHarness
) -> None:
    holder = built.node(_holder(built))
    running = json.loads((holder.state / "k3s" / "running.json").read_text(encoding="utf-8"))
    os.kill(int(running["pid"]), 15)
    assert _wait_for_vip_move(built, shared_bench, holder.name) != holder.name
    _wait_until_healthy(built, shared_bench)


def test_a_killed_holder_loses_the_vip_and_reboots_as_a_ready_member(
    built: Lab, shared_bench: LabHarness
) -> None:
    holder = _holder(built)
    built.kill(holder)
    assert _wait_for_vip_move(built, shared_bench, holder) != holder
    built.start(holder)
    _wait_until_healthy(built, shared_bench)
    assert all(len(voters_on(node)) == 3 for node in _servers(built))


def test_power_loss_and_new_hostnames_of_all_end_in_the_same_cluster(
    built: Lab, shared_bench: LabHarness
) -> None:
    first = _servers(built)[0]
    before, nodes = _uid(first), _node_names(built)
    for name in built.record.names():
        built.kill(name)
    for name in built.record.names():
        start_as(built, name, f"Site-{name}.example.com")
    _wait_until_healthy(built, shared_bench)
    assert (_uid(first), _node_names(built)) == (before, nodes)
    assert all(len(voters_on(node)) == 3 for node in _servers(built))
    assert len(shared_bench.demo("audit").out.splitlines()) == 1


def test_real_servers_without_agents_need_no_containers(bench: LabHarness) -> None:
    assert K3S is not None
    shape = ("--nodes", "1", "--control-plane", "1", "--k3s", K3S, "--no-agents")
    run = bench.demo("up", *shape, "--wait")
    assert run.code == 0, run.err
    assert "servers without agents" in run.err
    alone = Lab.load(bench.paths)
    assert items(alone, "/api/v1/nodes") == []


def test_the_docs_list_every_listening_port(built: Lab) -> None:
    servers = [node.name for node in _servers(built)]
    for node in built.nodes():
        listed = {
            one.key
            for one in REQUIRED_PORTS
            if not one.only and (one.on == "all machines" or node.name in servers)
        }
        assert ports_of(node) - {"tcp/2112"} == listed, node.name  # kube-vip's, on its leader.
