from __future__ import annotations

import errno
import os
import socket
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.testing
import yaml
from structlog.testing import capture_logs
from syrupy.assertion import SnapshotAssertion

from meshd.config.schema.keys import KubeVip
from meshd.k3s.client.agent import AgentApi
from meshd.k3s.client.logs import NO_SERVER, KnownError
from meshd.k3s.client.member_list_parser import learners_of, members_of, voters_of
from meshd.k3s.client.server import (
    ETCD_FINALIZER,
    ServerApi,
    ServerReading,
    VipLease,
)
from meshd.k3s.client.transport import Startup
from meshd.k3s.datadir.credentials import CandidateSecrets, prepare_secrets
from meshd.k3s.datadir.paths import K3sPaths
from meshd.k3s.launch.manifests import kube_vip_daemon_set
from meshd.k3s.monitor import probes
from meshd.k3s.monitor.probes import K3sProber
from meshd.k3s.reconcile.state import ProcessState
from meshd.k3s.vip import bootstrap
from meshd.k3s.vip.bootstrap import KubeVipBootstrap
from meshd.k3s.vip.fence import FencePolicy
from meshd.k3s.vip.probe import VipProbe
from tests.k3s.harness.bench import initialiser, worker
from tests.k3s.harness.fakes.api import FakeApi, serving, write_credentials
from tests.timeouts import WAIT_MAX_S

MEMBERS: list[dict[str, Any]] = [
    {"name": "n1-aaaaaaaa-36777e23", "clientURLs": ["https://10.0.0.11:2379"]},
    {"ID": 17_838_422_117_431_291_009, "name": "n2-bbbbbbbb-0badcafe", "isLearner": True},
    {"name": "n3-cccccccc-00000001"},
    {"ID": 4, "peerURLs": ["https://10.0.0.14:2380"], "isLearner": True},
]


@pytest.fixture(scope="module")
def secrets(tmp_path_factory: pytest.TempPathFactory) -> CandidateSecrets:
    return prepare_secrets(tmp_path_factory.mktemp("secrets"))


@pytest.fixture
def paths(tmp_path: Path, secrets: CandidateSecrets) -> K3sPaths:
    paths = K3sPaths(config_dir=tmp_path / "etc", data_dir=tmp_path / "data")
    write_credentials(paths.tls, secrets)
    write_credentials(paths.agent, secrets, client="client-kubelet")
    return paths


@pytest.fixture
def api(tmp_path: Path, secrets: CandidateSecrets) -> Iterator[FakeApi]:
    passwords = {"server": secrets.server_token, "node": secrets.agent_token}
    fake = FakeApi(passwords, members=MEMBERS, nodes={"n1-aaaaaaaa": True, "n4-dddddddd": False})
    with serving(fake, secrets, tmp_path / "serving"):
        yield fake


@asynccontextmanager
async def reader(paths: K3sPaths, api: FakeApi) -> AsyncIterator[ServerApi]:
    server = ServerApi(paths, api.passwords, port=api.port)
    try:
        yield server
    finally:
        await server.close()


async def test_a_server_is_followed_from_closed_port_to_ready(
    paths: K3sPaths, api: FakeApi
) -> None:
    voters = ("n1-aaaaaaaa", "n3-cccccccc")
    expected = {
        "starting": (Startup.STARTING, None, False),
        "supervisor": (Startup.ETCD, None, False),
        "etcd": (Startup.ETCD, voters, False),
        "checks": (Startup.API, voters, False),
        "api": (Startup.CONTROLLERS, voters, True),
        "ready": (None, voters, True),
    }
    async with reader(paths, api) as server:
        for stage, seen in expected.items():
            api.stage = stage
            reading = await server.read(thorough=False)
            assert (reading.obstacle, reading.voters, reading.api_answers) == seen, stage
            failed = ("[-]poststarthook/rbac failed",) if stage == "checks" else ()
            assert reading.failed_checks == failed
        reading = await server.read(thorough=False)
    assert reading.uid == "uid-1"
    assert reading.nodes == (("n1-aaaaaaaa", True), ("n4-dddddddd", False))
    assert [*reading.conditions] == ["n4-dddddddd"]
    assert reading.lease is None


async def test_a_light_poll_reads_readiness_members_and_lease_with_keep_alive(
    paths: K3sPaths, api: FakeApi
) -> None:
    api.lease = VipLease(holder="n3-cccccccc", renewed="1")
    async with reader(paths, api) as server:
        first = await server.read(thorough=True)
        connections = api.connections
        api.asked.clear()
        for _ in range(5):
            assert await server.read(thorough=False) == first
        assert api.connections == connections
    assert set(api.asked) == {
        "/db/info", "/readyz",
        "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/plndr-cp-lock",
    }  # fmt: skip
    assert first.lease == api.lease


async def test_a_quick_probe_is_cheap_and_detects_a_failure_or_a_new_holder(
    paths: K3sPaths, api: FakeApi
) -> None:
    api.lease = VipLease(holder="n3-cccccccc", renewed="1")
    async with reader(paths, api) as server:
        assert not await server.is_unchanged(with_lease=False), "nobody has looked yet"
        await server.read(thorough=True)
        api.asked.clear()
        assert await server.is_unchanged(with_lease=False)
        assert api.asked == ["/readyz"]
        api.lease = VipLease(holder="n3-cccccccc", renewed="2")
        assert await server.is_unchanged(with_lease=True)
        api.lease = VipLease(holder="n1-aaaaaaaa", renewed="3")
        assert not await server.is_unchanged(with_lease=True)
        api.stage = "checks"
        assert not await server.is_unchanged(with_lease=False)


async def test_k3s_own_readiness_is_requested_once_per_start(paths: K3sPaths, api: FakeApi) -> None:
    async with reader(paths, api) as server:
        for _ in range(3):
            await server.read(thorough=True)
        assert api.asked.count("/v1-k3s/readyz") == 1
        api.stage = "checks"  # k3s was restarted.
        await server.read(thorough=False)
        api.stage = "api"
        assert (await server.read(thorough=False)).obstacle == Startup.CONTROLLERS


async def test_k3s_hashes_no_password_where_the_kubelet_has_a_certificate(
    paths: K3sPaths, api: FakeApi
) -> None:
    async def came_with() -> str:
        async with reader(paths, api) as server:
            assert (await server.read(thorough=True)).obstacle is None
        return dict(api.credentials)["/v1-k3s/readyz"]

    assert await came_with() == "kubelet"
    (paths.agent / "client-kubelet.crt").unlink()  # A server without an agent has none.
    assert await came_with() == "node"


async def test_a_starting_k3s_gets_one_request_per_poll(paths: K3sPaths, api: FakeApi) -> None:
    async with reader(paths, api) as server:
        for stage, asked in (("supervisor", 1), ("etcd", 3), ("etcd", 2)):
            api.stage = stage
            api.asked.clear()
            await server.read(thorough=True)
            assert len(api.asked) == asked, stage


async def test_the_poll_after_a_failure_is_thorough(paths: K3sPaths, api: FakeApi) -> None:
    async with reader(paths, api) as server:
        await server.read(thorough=True)
        api.stage = "supervisor"
        assert (await server.read(thorough=False)).voters is None
        api.stage, api.members = "ready", MEMBERS[2:3]
        assert (await server.read(thorough=False)).voters == ("n3-cccccccc",)


async def test_missing_certificates_are_reported_as_a_startup_stage(
    tmp_path: Path, api: FakeApi
) -> None:
    empty = K3sPaths(data_dir=tmp_path / "empty")
    async with reader(empty, api) as server:
        reading = await server.read(thorough=True)
    assert reading.obstacle == Startup.CERTIFICATES
    assert api.connections == 0


async def test_certificates_that_k3s_renewed_are_used(
    paths: K3sPaths, api: FakeApi, secrets: CandidateSecrets
) -> None:
    async with reader(paths, api) as server:
        await server.read(thorough=True)
        before = api.connections
        write_credentials(paths.tls, secrets)
        assert (await server.read(thorough=True)).obstacle is None
        assert api.connections > before


async def test_another_clusters_server_on_the_port_is_named(
    tmp_path: Path, paths: K3sPaths, secrets: CandidateSecrets, golden: SnapshotAssertion
) -> None:
    other = prepare_secrets(tmp_path / "other")
    with serving(FakeApi({}), other, tmp_path / "other") as api:
        async with reader(paths, api) as server:
            reading = await server.read(thorough=True)
    assert reading.obstacle is not None
    assert reading.obstacle.replace(str(api.port), "PORT") == golden
    assert reading.voters is None


def test_the_wording_of_startup_stages_and_known_errors(golden: SnapshotAssertion) -> None:
    assert [str(one) for one in (*Startup, *KnownError, NO_SERVER)] == golden


async def test_a_closed_port_is_reported_as_not_listening(paths: K3sPaths) -> None:
    server = ServerApi(paths, {"server": "x", "node": "y"}, port=1)
    reading = await server.read(thorough=True)
    await server.close()
    assert reading.obstacle == Startup.NOT_LISTENING


async def test_a_damaged_certificate_is_not_reported_as_a_startup_stage(
    paths: K3sPaths, api: FakeApi
) -> None:
    for file in (paths.tls / "client-admin.crt", paths.agent / "client-kubelet.crt"):
        file.write_bytes(file.read_bytes()[:200])
    async with reader(paths, api) as server:
        reading = await server.read(thorough=True)
    assert reading.obstacle.startswith(f"meshd cannot read k3s' certificates in {paths.tls}: ")
    said = await AgentApi(paths, port=api.port).check_ready("n4-dddddddd")
    assert said.startswith(f"meshd cannot read k3s' certificates in {paths.agent}: ")


@pytest.mark.parametrize("number", [errno.EADDRNOTAVAIL, errno.EMFILE, errno.ENETUNREACH])
async def test_a_local_connection_error_is_quoted(
    paths: K3sPaths, api: FakeApi, monkeypatch: pytest.MonkeyPatch, number: int
) -> None:
    async def fail(*_: object) -> None:
        causes = ExceptionGroup("", [OSError(number, os.strerror(number))])
        raise OSError("all attempts to connect failed") from causes

    monkeypatch.setattr(trio, "open_tcp_stream", fail)
    async with reader(paths, api) as server:
        reading = await server.read(thorough=True)
    assert reading.obstacle.endswith(f":{api.port}: {os.strerror(number)}")


async def test_a_wrong_password_reads_no_members(paths: K3sPaths, api: FakeApi) -> None:
    (paths.agent / "client-kubelet.crt").unlink()
    server = ServerApi(paths, {"server": "wrong", "node": "wrong"}, port=api.port)
    reading = await server.read(thorough=True)
    await server.close()
    assert reading.voters is None
    assert reading.obstacle is not None
    assert "401" in reading.obstacle


async def test_a_worker_is_ready_when_its_own_node_is(
    paths: K3sPaths, api: FakeApi, golden: SnapshotAssertion
) -> None:
    agent = AgentApi(paths, port=api.port)
    assert await agent.check_ready("n4-dddddddd") == golden
    assert [one.reason for one in agent.conditions] == ["NodeStatusUnknown"]
    api.nodes["n4-dddddddd"] = True
    assert await agent.check_ready("n4-dddddddd") is None
    del api.nodes["n4-dddddddd"]
    assert await agent.check_ready("n4-dddddddd") == KnownError.NO_NODE
    api.stage = "supervisor"
    assert await agent.check_ready("n4-dddddddd") == golden
    await agent.close()


async def test_a_worker_without_certificate_waits_for_a_server(
    tmp_path: Path, golden: SnapshotAssertion
) -> None:
    agent = AgentApi(K3sPaths(data_dir=tmp_path))
    assert await agent.check_ready("n4-dddddddd") == golden


async def test_a_worker_with_an_unresponsive_balancer_reaches_no_server(
    paths: K3sPaths, api: FakeApi
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as closed:
        port = closed.getsockname()[1]
    assert await AgentApi(paths, port=port).check_ready("w1") == NO_SERVER


async def test_the_vip_answers_only_as_a_server_of_this_cluster(
    tmp_path: Path, paths: K3sPaths, api: FakeApi
) -> None:
    other = prepare_secrets(tmp_path / "other")
    write_credentials(tmp_path / "foreign", other)
    ours = VipProbe("127.0.0.1", paths.tls / "server-ca.crt", port=api.port)
    theirs = VipProbe("127.0.0.1", tmp_path / "foreign/server-ca.crt", port=api.port)
    early = VipProbe("127.0.0.1", tmp_path / "none/server-ca.crt", port=api.port)
    with socket.create_server(("127.0.0.1", 0)) as closed:
        port = closed.getsockname()[1]
    nobody = VipProbe("127.0.0.1", paths.tls / "server-ca.crt", port=port)
    found = [await probe.check(within_s=WAIT_MAX_S) for probe in (ours, theirs, early, nobody)]
    assert found == ["", "foreign", None, "refused"]
    api.stage = "starting"
    assert await ours.check() == "silent"
    for probe in (ours, theirs, early, nobody):
        await probe.close()


@pytest.mark.parametrize("name", ["HTTPS_PROXY", "https_proxy", "ALL_PROXY"])
async def test_requests_to_k3s_use_no_proxy(
    paths: K3sPaths, api: FakeApi, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    monkeypatch.setenv(name, "http://127.0.0.1:9")
    probe = VipProbe("127.0.0.1", paths.tls / "server-ca.crt", port=api.port)
    async with reader(paths, api) as server:
        assert (await server.read(thorough=True)).api_answers
    assert await probe.check(within_s=WAIT_MAX_S) == ""
    await probe.close()


def test_voters_are_members_with_a_name_that_are_no_learners() -> None:
    assert voters_of({"members": MEMBERS}) == ("n1-aaaaaaaa", "n3-cccccccc")
    assert voters_of({"members": []}) == ()


def test_a_member_that_is_still_joining_is_known_by_its_address() -> None:
    members = [
        {"name": "n1-aaaaaaaa-36777e23", "peerURLs": ["https://10.0.0.11:2380"]},
        {"peerURLs": ["https://[fd00::12]:2380"], "isLearner": True},
    ]
    assert members_of({"members": members}) == (("", "fd00::12"), ("n1-aaaaaaaa", "10.0.0.11"))


def test_learners_are_members_that_run_and_do_not_vote() -> None:
    assert learners_of({"members": MEMBERS}) == (("n2-bbbbbbbb", 17_838_422_117_431_291_009),)


async def test_a_voter_promotes_learners_and_tolerates_refusals(
    paths: K3sPaths, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked: list[int] = []

    async def promote(_: Path, member: int) -> bool:
        asked.append(member)
        return member == 7

    monkeypatch.setattr(probes, "promote_member", promote)
    watch = K3sProber(paths, "n1", vip_lease_s=5)
    learners = (("n2", 6), ("n3", 7))
    seen = ServerReading(obstacle=Startup.ETCD, learners=learners)
    with capture_logs() as lines:
        await watch.promote_learners(seen)
        await watch.promote_learners(replace(seen, voters=("n2",)))
        assert asked == [], "who does not vote itself asks for nobody"
        await watch.promote_learners(replace(seen, voters=("n1",)))
    assert asked == [6, 7], "once each look"
    assert [(line["event"], line["node"]) for line in lines] == [("member_votes", "n3")]


async def test_no_vip_failure_is_reported_before_the_api_is_up(
    paths: K3sPaths, api: FakeApi, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A slow machine takes minutes to start its API, and kube-vip starts only after that."""

    async def silent(_: VipProbe, **__: float) -> str:
        return "silent"

    monkeypatch.setattr(probes, "ServerApi", partial(ServerApi, port=api.port))
    monkeypatch.setattr(VipProbe, "check", silent)
    watch = K3sProber(paths, "n1-aaaaaaaa", vip_lease_s=5)
    await watch.use_passwords(server=api.passwords["server"], node=api.passwords["node"])
    found = []
    for stage, now in (("checks", 0.0), ("checks", 90.0), ("ready", 91.0), ("ready", 117.0)):
        api.stage = stage
        seen = await watch.poll(initialiser(formed=True), ProcessState(pid=1), now, thorough=False)
        found.append(seen.vip.trouble)
    await watch.close()
    assert found == ["", "", "", "silent"]


async def test_a_worker_reports_vip_failures_only_once_it_reaches_the_cluster(
    paths: K3sPaths, api: FakeApi, monkeypatch: pytest.MonkeyPatch
) -> None:
    """When a whole site boots, the servers and kube-vip may come up minutes after a worker."""

    async def silent(_: VipProbe, **__: float) -> str:
        return "silent"

    monkeypatch.setattr(probes, "AgentApi", partial(AgentApi, port=api.port))
    monkeypatch.setattr(VipProbe, "check", silent)
    watch = K3sProber(paths, "w1", vip_lease_s=5)
    api.nodes["w1"], found = True, []
    for stage, now in (("starting", 0.0), ("starting", 90.0), ("ready", 91.0), ("ready", 117.0)):
        api.stage = stage
        seen = await watch.poll(worker(), ProcessState(pid=1), now, thorough=False)
        found.append(seen.vip.trouble)
    await watch.close()
    assert found == ["", "", "", "silent"]


async def test_an_upgraded_worker_is_not_ready_until_its_new_kubelet_reports(
    paths: K3sPaths, api: FakeApi, monkeypatch: pytest.MonkeyPatch, golden: SnapshotAssertion
) -> None:
    monkeypatch.setattr(probes, "AgentApi", partial(AgentApi, port=api.port))
    watch = K3sProber(paths, "w1", vip_lease_s=5)
    api.nodes["w1"], order = True, replace(worker(), plan=None)

    async def obstacle(pid: int, version: str | None, now: float) -> str | None:
        held = ProcessState(pid=pid, version=version)
        return (await watch.poll(order, held, now, thorough=False)).worker

    assert await obstacle(1, "v1.34.1+k3s1 (a1b2)", 0.0) is None
    assert await obstacle(2, "v1.34.2+k3s1", 500.0) == golden
    assert await obstacle(2, "v1.34.2+k3s1", 700.0) is None, "a build may name two versions"
    assert await obstacle(3, None, 701.0) is None
    api.kubelet = "v0.0.0-master"  # A k3s built without a version.
    assert await obstacle(4, "v1.34.2+k3s1", 702.0) is None
    await watch.close()


async def test_a_server_that_accepts_a_connection_is_late_and_not_behind_a_firewall(
    autojump_clock: trio.testing.MockClock, paths: K3sPaths, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def dropped(*_: object) -> None:
        await trio.sleep_forever()

    with socket.create_server(("127.0.0.1", 0)) as busy:  # Accepts, but never reads.
        probe = VipProbe("127.0.0.1", paths.tls / "server-ca.crt", port=busy.getsockname()[1])
        assert await probe.check() == "late"
        monkeypatch.setattr(trio, "open_tcp_stream", dropped)
        assert await probe.check() == "silent"


async def test_kube_vips_objects_are_created_and_nothing_is_overwritten(
    paths: K3sPaths, api: FakeApi
) -> None:
    manifest = kube_vip_daemon_set(KubeVip(address="10.0.0.50"), None)
    objects = list(yaml.safe_load_all(manifest))
    async with reader(paths, api) as server:
        api.stage = "checks"
        assert not await server.create(objects)
        api.stage = "ready"
        daemon_set = "/apis/apps/v1/namespaces/kube-system/daemonsets/kube-vip"
        api.created[daemon_set] = "the administrator's"
        assert await server.create(objects)
    assert api.created.pop(daemon_set) == "the administrator's"
    rbac = "/apis/rbac.authorization.k8s.io/v1"
    assert list(api.created) == [
        "/api/v1/namespaces/kube-system/serviceaccounts/kube-vip",
        f"{rbac}/clusterroles/system:kube-vip-role",
        f"{rbac}/clusterrolebindings/system:kube-vip-binding",
    ]
    assert list(api.created.values()) == objects[:3]


async def test_kube_vip_starts_here_before_the_controllers_of_kubernetes_do(
    paths: K3sPaths, api: FakeApi, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(bootstrap, "ServerApi", partial(ServerApi, port=api.port))
    guardian = FencePolicy(node_name="n1-aaaaaaaa", lease_duration_s=5)
    start = KubeVipBootstrap(paths, guardian, has_node=True)
    manifest = tmp_path / "kube-vip.yaml"
    manifest.write_bytes(kube_vip_daemon_set(KubeVip(address="10.0.0.50"), None))
    namespace = "/api/v1/namespaces/kube-system"
    pod = f"{namespace}/pods/kube-vip-n1-aaaaaaaa"

    assert await start.create_objects(manifest)
    daemon_set = api.created["/apis/apps/v1/namespaces/kube-system/daemonsets/kube-vip"]
    daemon_set["metadata"] |= {"uid": "uid-7"}
    assert not await start.create_local_pods(manifest), (
        "Kubernetes has not numbered its template yet"
    )
    daemon_set["metadata"] |= {"annotations": {"deprecated.daemonset.template.generation": "3"}}
    assert not await start.create_local_pods(manifest), "k3s has not labelled the Node yet"
    assert pod not in api.created
    api.labels = {"node-role.kubernetes.io/control-plane": "true"}
    assert await start.create_local_pods(manifest)

    made = api.created.pop(pod)
    assert made["spec"].pop("nodeName") == "n1-aaaaaaaa"
    assert made["spec"] == daemon_set["spec"]["template"]["spec"]
    selected = daemon_set["spec"]["selector"]["matchLabels"]
    assert made["metadata"]["labels"] == selected | {"pod-template-generation": "3"}
    (owner,) = made["metadata"]["ownerReferences"]
    assert (owner["kind"], owner["uid"], owner["controller"]) == ("DaemonSet", "uid-7", True)
    authority = api.created[f"{namespace}/configmaps/kube-root-ca.crt"]["data"]["ca.crt"]
    assert authority == (paths.tls / "server-ca.crt").read_text()

    api.pods = {"n1-aaaaaaaa": ["kube-vip-x"]}
    assert await start.create_local_pods(manifest), "the controllers were faster"
    api.pods = {}
    del api.created["/apis/apps/v1/namespaces/kube-system/daemonsets/kube-vip"]
    assert await start.create_local_pods(manifest), "an administrator has removed it"
    assert pod not in api.created
    await start._api.close()


async def test_the_clusters_uid_is_read_before_all_of_the_api_is_ready(
    paths: K3sPaths, api: FakeApi
) -> None:
    api.stage = "checks"
    async with reader(paths, api) as server:
        reading = await server.read(thorough=False)
    assert (reading.api_answers, reading.uid) == (False, "uid-1")


async def test_a_nodes_pods_are_read_as_an_administrator(paths: K3sPaths, api: FakeApi) -> None:
    api.pods = {"n1-aaaaaaaa": ["kube-vip-x"], "n4-dddddddd": ["other"]}
    async with reader(paths, api) as server:
        pods = await server.pods_on("n1-aaaaaaaa")
        api.stage = "supervisor"
        assert await server.pods_on("n1-aaaaaaaa") is None
    assert pods == [{"metadata": {"name": "kube-vip-x"}}]


async def test_only_a_node_that_is_not_ready_is_removed(paths: K3sPaths, api: FakeApi) -> None:
    async with reader(paths, api) as server:
        assert not await server.remove_node("n1-aaaaaaaa"), "it is Ready: it lives"
        assert not await server.remove_node("nobody")
        assert await server.remove_node("n4-dddddddd")
    assert api.deleted == ["n4-dddddddd"]


async def test_the_last_voters_deleted_node_loses_its_finalizer(
    paths: K3sPaths, api: FakeApi
) -> None:
    api.finalizers = {"n1-aaaaaaaa": ["another.example/own", ETCD_FINALIZER]}
    async with reader(paths, api) as server:
        assert (await server.read(thorough=True)).deleted == ("n1-aaaaaaaa",)
        assert not await server.remove_finalizer("n4-dddddddd"), "nobody deleted that one"
        assert await server.remove_finalizer("n1-aaaaaaaa")
        assert api.finalizers == {"n1-aaaaaaaa": ["another.example/own"]}, (
            "it is not ours to remove"
        )
        assert not await server.remove_finalizer("n1-aaaaaaaa"), "another program still holds it"
        api.finalizers = {"n1-aaaaaaaa": [ETCD_FINALIZER]}
        assert await server.remove_finalizer("n1-aaaaaaaa")
        assert (await server.read(thorough=True)).deleted == ()
    assert "n1-aaaaaaaa" not in api.nodes


async def test_only_the_last_voter_removes_its_own_finalizer(paths: K3sPaths, api: FakeApi) -> None:
    """For any other server, k3s removes the etcd member and then releases the Node."""
    own, other = "n1-aaaaaaaa", "n4-dddddddd"
    watch = K3sProber(paths, own, vip_lease_s=5)
    async with reader(paths, api) as watch._server:
        for deleted, voters in ((own, (own, other)), (other, (own,)), (own, None)):
            api.finalizers = {deleted: [ETCD_FINALIZER]}
            await watch.remove_own_finalizer(
                ServerReading(obstacle=None, voters=voters, deleted=(deleted,))
            )
            assert deleted in api.finalizers
        await watch.remove_own_finalizer(
            ServerReading(obstacle=None, voters=(own,), deleted=(own,))
        )
    assert own not in api.nodes
    await watch.close()
