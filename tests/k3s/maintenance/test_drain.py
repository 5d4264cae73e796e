"""Cordons, evictions, and what the health gate reads from Kubernetes."""

from __future__ import annotations

import pytest

from meshd.k3s.failover.client import KubeClient
from meshd.k3s.maintenance.drain import CORDONED, drain, reconcile_cordons
from meshd.k3s.maintenance.workloads import find_removed_api, read_degraded, read_missing_image

BUDGET = "The disruption budget db needs 1 healthy pods and has 1 currently"


def pod(name: str, kind="ReplicaSet", node="n1", **status):
    owners = [{"kind": kind, "name": name.partition("-")[0], "controller": True}] * bool(kind)
    return {
        "metadata": {"name": name, "namespace": "app", "uid": name, "ownerReferences": owners},
        "spec": {"nodeName": node},
        "status": {"conditions": [{"type": "Ready", "status": "True"}]} | status,
    }


class Api:
    def __init__(self, *items) -> None:
        self.items, self.writes = [*items], {}

    async def __call__(self, method, path, body=None):
        if method == "GET":
            node = path.partition("nodeName%3D")[2]
            return 200, {
                "items": [o for o in self.items if node in ("", o["spec"].get("nodeName"))]
            }
        name = path.removesuffix("/eviction").rpartition("/")[2]
        if name == "db-0":
            return 429, {"details": {"causes": [{"message": BUDGET}]}}
        self.writes[name] = body
        for one in (one for one in self.items if one["metadata"]["name"] == name):
            one["metadata"]["deletionTimestamp"] = "now"
        return 201, {}


async def test_only_pods_that_something_recreates_elsewhere_are_evicted() -> None:
    staying = pod("a", "DaemonSet"), pod("b", "Node"), pod("c", ""), pod("d", phase="Succeeded")
    api = Api(*staying, pod("web-1"), pod("web-2", node="n2"))
    assert "app/web-1" in await drain(api, "n1", lasted_s=0, force=False)
    assert [*api.writes] == ["web-1"]
    assert await drain(Api(*staying), "n1", lasted_s=0, force=False) == ""


@pytest.mark.parametrize(("lasted_s", "is_replaced"), [(0, True), (120, False)])
async def test_the_last_ready_replica_waits_for_a_replacement(lasted_s, is_replaced) -> None:
    api = Api(pod("web-1"), pod("web-2"))
    await drain(api, "n1", lasted_s=0, force=False)
    assert [*api.writes] == ["web-1"]
    api.items += [pod("web-3", node="n2")] * is_replaced
    await drain(api, "n1", lasted_s=lasted_s, force=False)
    assert [*api.writes] == ["web-1", "web-2"]


@pytest.mark.parametrize("others", [0, 1])
async def test_coredns_stays_until_the_shutdown_if_another_machine_has_one(others) -> None:
    api = Api(pod("dns-1"), *[pod("dns-2", node="n2")] * others)
    await drain(api, "n1", lasted_s=0, force=False, keeps_dns=True)
    assert [*api.writes] == ([] if others else ["dns-1"])


async def test_a_budget_is_quoted_and_force_leaves_its_pod_in_place() -> None:
    api = Api(pod("db-0", "StatefulSet"))
    left = await drain(api, "n1", lasted_s=0, force=False)
    assert ("app/db-0" in left, BUDGET in left) == (True, True)
    assert (await drain(api, "n1", lasted_s=0, force=True), api.writes) == ("", {})


@pytest.mark.parametrize("wanted", ["free", "by-operator", None])
async def test_an_operators_cordon_is_never_taken_over_or_lifted(wanted) -> None:
    marks = {"free": {}, "by-operator": {}, "by-meshd": {CORDONED: "true"}}
    nodes = [
        {
            "metadata": {"name": name, "resourceVersion": "1", "annotations": mark},
            "spec": {"unschedulable": name != "free"},
        }
        for name, mark in marks.items()
    ]
    await reconcile_cordons(KubeClient(api := Api()), nodes, wanted)
    written = {name: body["spec"]["unschedulable"] for name, body in api.writes.items()}
    assert written == {"by-meshd": None} | ({"free": True} if wanted == "free" else {})


async def test_each_kind_of_workload_is_counted_by_its_own_fields() -> None:
    meta = {"namespace": "app", "creationTimestamp": "1970-01-01T00:00:01Z"}
    api = Api(
        {"metadata": meta | {"name": "a"}, "spec": {"replicas": 2}, "status": {"readyReplicas": 1}},
        {
            "metadata": meta | {"name": "b"},
            "spec": {"replicas": 0},
            "status": {"desiredNumberScheduled": 1},
        },
    )
    names = "Deployment app/a", "StatefulSet app/a", "DaemonSet app/b"
    assert await read_degraded(KubeClient(api)) == dict.fromkeys(names, 1000)


async def test_a_missing_image_counts_on_reachable_machines() -> None:
    waiting = {"image": "coredns:2", "state": {"waiting": {"reason": "ImagePullBackOff"}}}
    api = KubeClient(Api(pod("dns", containerStatuses=[waiting])))
    assert "coredns:2" in await read_missing_image(api, {"n1": "n1"})
    assert await read_missing_image(api, {"n2": "n2"}) == ""


def test_a_deprecated_api_counts_from_the_release_that_removes_it() -> None:
    line = 'apiserver_requested_deprecated_apis{group="%s",removed_release="%s",resource="%s",'
    line += 'subresource="",version="v1"} 1\n'
    metrics = line % ("", "", "endpoints") + line % ("old.k8s.io", "1.36", "things")
    assert find_removed_api(metrics, "v1.35.9+k3s1") == ""
    assert "old.k8s.io/v1/things" in find_removed_api(metrics, "v1.36.0+k3s1")
