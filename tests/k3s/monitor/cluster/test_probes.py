"""A server's probes: each failure is reported after its grace period, and nothing else is."""

from __future__ import annotations

import re
import socket
from dataclasses import replace
from pathlib import Path

import pytest
import trio
import trio.testing

from meshd.cli.cluster.explain import load_catalogue
from meshd.domain.records import ChecksRecord, validate_record
from meshd.k3s.datadir.paths import K3sPaths
from meshd.k3s.monitor.cluster import dns, probes
from meshd.k3s.monitor.cluster.grace import FAILOVER_S, OK, START_S
from meshd.k3s.monitor.cluster.probe_selection import ProbeScope, scope_of
from meshd.k3s.monitor.cluster.reasons import reason_in_events, reason_in_status
from tests.k3s.harness.fakes.pods import SECRET, Json, waiting
from tests.k3s.monitor.cluster.kubernetes import EVERYTHING, FakeCluster, system_pod
from tests.timeouts import WAIT_MAX_S

SERVFAIL = 2
NO_IMAGE = {"state": {"waiting": {"reason": "ImagePullBackOff", "message": "no\nsuch host"}}}
ALL_OK = ChecksRecord(dns=OK, ingress=OK, scheduler=OK, kube_vip=OK)
LASTING_S = probes.READ_S + probes.LEASE_S + FAILOVER_S + 2 * probes.READ_RETRY_S


@pytest.fixture
async def cluster(nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch) -> FakeCluster:
    monkeypatch.setattr(probes, "QUERY_S", WAIT_MAX_S)
    made = FakeCluster()
    await nursery.start(made.serve_dns)
    made.start()
    return made


def states(record: ChecksRecord) -> dict[str, str]:
    """Return the state of each probe that is not ok."""
    names = ("dns", "ingress", "scheduler", "kube_vip")
    found = {name: getattr(validate_record(record), name) for name in names}
    return {name: one.state for name, one in found.items() if one not in (None, OK)}


async def test_a_working_cluster_costs_four_reads_in_half_a_minute(cluster: FakeCluster) -> None:
    assert await cluster.after(15) == ALL_OK
    assert b"\x0akubernetes\x07default\x03svc\x04shop\x08internal\x00" in cluster.queries[0]
    cluster.requests.clear()
    assert await cluster.after(300) == ALL_OK
    assert [method for method, _ in cluster.requests] == ["GET"] * 40


async def test_dns_is_pending_at_once_and_fails_with_the_kubelets_reason(
    cluster: FakeCluster,
) -> None:
    await cluster.after(15)
    cluster.response_code = SERVFAIL
    cluster.replace("coredns", system_pod("coredns", container=NO_IMAGE))
    assert states(await cluster.after(0)) == {"dns": "pending"}
    record = await cluster.after(FAILOVER_S)
    assert states(record) == {"dns": "failing"}
    assert "SERVFAIL" in record.dns.detail
    assert "ImagePullBackOff: no such host" in record.dns.detail
    cluster.start(held=record)
    assert states(await cluster.after(0)) == {"dns": "failing"}, "meshd's restart hides nothing"
    cluster.response_code = 0
    assert states(await cluster.after(0)) == {}


async def test_a_starting_cluster_has_a_grace_period_of_minutes(cluster: FakeCluster) -> None:
    cluster.pods.clear()
    for name in ("services/kube-dns", "leases/kube-scheduler", "deployments/traefik"):
        del cluster.objects[name]
    assert [*states(await cluster.after(START_S - 5)).values()] == ["pending"] * 4
    assert [*states(await cluster.after(probes.INSTALL_S)).values()] == ["failing"] * 4
    assert cluster.queries == []


async def test_a_network_policy_makes_a_failed_dns_probe_inconclusive(cluster: FakeCluster) -> None:
    cluster.response_code = SERVFAIL
    cluster.objects["kube-system/networkpolicies"] = {"items": [{}]}
    assert states(await cluster.after(2 * START_S)) == {"dns": "unknown"}
    cluster.replace("coredns")
    assert states(await cluster.after(START_S)) == {"dns": "failing"}


async def test_with_another_cni_dns_is_judged_by_its_pods(cluster: FakeCluster) -> None:
    cluster.start(replace(EVERYTHING, reaches_services=False))
    assert states(await cluster.after(60)) == {"dns": "unknown"}
    cluster.replace("coredns")
    assert states(await cluster.after(2 * START_S)) == {"dns": "failing"}
    assert cluster.queries == []


async def test_a_lease_that_is_not_renewed_fails_but_a_takeover_does_not(
    cluster: FakeCluster,
) -> None:
    await cluster.after(15)
    cluster.is_scheduling = False
    cluster.objects["leases/kube-scheduler"]["spec"]["renewTime"] = str(cluster.now)
    assert states(await cluster.after(25)) == {}
    assert states(await cluster.after(LASTING_S)) == {"scheduler": "failing"}
    cluster.is_scheduling = True
    assert states(await cluster.after(probes.READ_RETRY_S)) == {}


@pytest.mark.parametrize(("component", "probe"), [("traefik", "ingress"), ("kube-vip", "kube_vip")])
@pytest.mark.parametrize(
    ("container", "quoted"),
    [
        (NO_IMAGE, "ImagePullBackOff"),
        (waiting("CrashLoopBackOff", exitCode=3, reason="Error"), "exit code 3"),
        ({"state": {"waiting": {"reason": "ContainerCreating"}}}, "FailedMount: no volume"),
    ],
)
async def test_a_pod_that_is_not_ready_is_reported_in_kubernetes_words(
    cluster: FakeCluster, component: str, probe: str, container: Json, quoted: str
) -> None:
    await cluster.after(15)
    cluster.objects["kube-system/events"]["items"] = [
        {"reason": "FailedMount", "message": "no volume"}
    ]
    cluster.replace(component, system_pod(component, container=container))
    record = await cluster.after(LASTING_S)
    assert states(record) == {probe: "failing"}
    assert quoted in getattr(record, probe).detail
    assert SECRET not in repr(record)


async def test_a_traefik_scaled_to_zero_is_not_a_failure(cluster: FakeCluster) -> None:
    cluster.replace("traefik")
    cluster.objects["deployments/traefik"]["spec"]["replicas"] = 0
    assert (await cluster.after(2 * probes.INSTALL_S)).ingress is None


async def test_an_unresponsive_api_changes_no_result(cluster: FakeCluster) -> None:
    await cluster.after(15)
    cluster.api_answers = False
    assert await cluster.after(2 * START_S) == ALL_OK


async def test_a_lasting_single_replica_is_reported_if_there_are_several_nodes(
    cluster: FakeCluster,
) -> None:
    cluster.replace("traefik", system_pod("traefik"))
    cluster.nodes = 1
    assert (await cluster.after(START_S)).single_replicas == ()
    cluster.nodes = 2
    assert (await cluster.after(probes.SINGLE_REPLICA_S - 5)).single_replicas == ()
    assert (await cluster.after(2 * probes.READ_S)).single_replicas == ("Traefik",)


@pytest.mark.parametrize(
    ("code", "component"), [("MESH-5050", "coredns"), ("MESH-5052", "traefik")]
)
async def test_the_command_of_a_fix_finds_the_pod_to_repair(
    cluster: FakeCluster, code: str, component: str
) -> None:
    broken = system_pod(component, container=NO_IMAGE)
    cluster.replace(component, broken)
    cluster.start(replace(EVERYTHING, reaches_services=False))
    assert "failing" in states(await cluster.after(2 * probes.INSTALL_S)).values()
    (selector,) = re.findall(r"-n kube-system describe pods -l (\S+)`", load_catalogue()[code].fix)
    assert cluster.select(selector) == [broken]
    cluster.replace(component, system_pod(component))
    assert "failing" not in states(await cluster.after(probes.READ_S)).values()


async def test_an_unresponsive_dns_server_is_queried_from_several_ports(
    autojump_clock: trio.testing.MockClock,
) -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as silent:
        silent.bind(("127.0.0.1", 0))
        assert await dns.query("127.0.0.1", "a.b", within_s=1, port=silent.getsockname()[1])
    assert autojump_clock.current_time() == dns.ATTEMPTS


@pytest.mark.parametrize(
    ("arguments", "files", "left_out"),
    [
        ((), "coredns.yaml traefik.yaml", ""),
        ((), "", "dns ingress"),
        ((), "coredns.yaml coredns.yaml.skip traefik.yaml", "dns"),
        (("--kubelet-arg", "cluster-dns=169.254.20.10"), "coredns.yaml", "dns ingress"),
        (("--disable-helm-controller",), "coredns.yaml traefik.yaml", "ingress"),
        (("--disable-scheduler",), "coredns.yaml traefik.yaml", "scheduler"),
        (("--kube-scheduler-arg=leader-elect=false",), "coredns.yaml traefik.yaml", "scheduler"),
        (("--flannel-backend=none",), "coredns.yaml traefik.yaml", "reaches_services"),
        (("--disable-kube-proxy",), "coredns.yaml traefik.yaml", "reaches_services"),
        (("--disable-agent",), "coredns.yaml traefik.yaml", "kube_vip reaches_services"),
    ],
)
def test_disabled_or_replaced_components_are_not_probed(
    tmp_path: Path, arguments: tuple[str, ...], files: str, left_out: str
) -> None:
    paths = K3sPaths(data_dir=tmp_path)
    paths.manifests.mkdir(parents=True)
    for name in files.split():
        (paths.manifests / name).touch()
    expected: ProbeScope = replace(EVERYTHING, **dict.fromkeys(left_out.split(), False))
    assert scope_of(arguments, paths, has_vip=True) == expected


def test_old_scheduling_failures_are_ignored_for_a_scheduled_pod() -> None:
    starting = system_pod("coredns", container={"state": {"waiting": {"reason": "Creating"}}})
    assert (
        reason_in_events(starting, [{"reason": "FailedScheduling", "message": "m"}]) == "Creating"
    )


def test_a_retried_image_pull_has_a_stable_reason() -> None:
    failed = {"reason": "ErrImagePull", "message": "no such host"}
    waits = {"reason": "ImagePullBackOff", "message": 'Back-off "x": ErrImagePull: no such host'}
    pods = [system_pod("coredns", container={"state": {"waiting": one}}) for one in (failed, waits)]
    assert len({reason_in_status(one) for one in pods}) == 1
