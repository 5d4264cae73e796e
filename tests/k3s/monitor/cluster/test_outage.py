"""`meshd plan --lose`: the workloads that go down, and what ends each outage."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from meshd.k3s.monitor.cluster.outage import ESTIMATES_S, Loss, outages_of, with_outages
from meshd.status.forecast import Scenario, forecast
from tests.k3s.harness.fakes.pods import Json, pod, pod_set, summarise, waiting
from tests.status.test_model import node_in, seats, status_in, world_after

N1 = Loss(node_names={"n1-aaaa"})
ELSEWHERE = pod(number=1, node="n2-bbbb")
MOVED, EVICTED = ESTIMATES_S["only replica"], ESTIMATES_S["only replica, no failover"]
DEFAULT_TOLERATION = {
    "key": "node.kubernetes.io/unreachable",
    "operator": "Exists",
    "effect": "NoExecute",
    "tolerationSeconds": 300,
}


def having(**spec: Any) -> Json:
    made = pod()
    made["spec"] |= spec
    return made


def outage(loss: Loss, *pods: Json, **sets: Json) -> list[tuple[str, int | None]]:
    return [(one.recovery, one.seconds) for one in outages_of(summarise(*pods, **sets), loss)]


@pytest.mark.parametrize(
    ("pods", "expected"),
    [
        ([pod(), ELSEWHERE], [("replica", ESTIMATES_S["other replica"])]),
        ([pod(), pod(number=1)], [("failover", MOVED)]),
        (
            [pod(), pod(number=1, node="n2-bbbb", container=waiting("ErrImagePull"))],
            [("failover", MOVED)],
        ),
        ([having(tolerations=[DEFAULT_TOLERATION])], [("failover", MOVED)]),
        ([having(volumes=[{"configMap": {"name": "c"}}])], [("failover", MOVED)]),
        (
            [having(tolerations=[DEFAULT_TOLERATION | {"tolerationSeconds": 299}])],
            [("eviction", EVICTED)],
        ),
        ([having(volumes=[{"hostPath": {"path": "/srv"}}])], [("eviction", EVICTED)]),
        ([having(volumes=[{"persistentVolumeClaim": {"claimName": "c"}}])], [("volume", EVICTED)]),
        ([having(volumes=[{"name": "v", "nfs": {"server": "s"}}])], [("eviction", EVICTED)]),
        ([pod(kind="StatefulSet")], [("machine", None)]),
        ([pod(kind=None)], [("manual", None)]),
        ([pod(kind="DaemonSet"), pod("backup", kind="Job"), ELSEWHERE], []),
    ],
)
def test_the_outage_follows_from_the_pods(
    pods: list[Json], expected: list[tuple[str, int | None]]
) -> None:
    assert outage(N1, *pods) == expected


def test_a_deployment_that_never_runs_two_pods_is_left_to_kubernetes() -> None:
    recreated = pod_set(1)
    recreated["spec"]["strategy"] = {"type": "Recreate"}
    assert outage(N1, pod(), Deployment=recreated) == [("eviction", EVICTED)]


@pytest.mark.parametrize(
    ("loss", "expected"),
    [
        (replace(N1, has_vip=True), ("failover", ESTIMATES_S["only replica, VIP holder"])),
        (replace(N1, evict_after_s=70), ("failover", MOVED + 60)),
        (replace(N1, evict_after_s=3600), ("eviction", EVICTED)),
        (replace(N1, evict_after_s=None), ("eviction", EVICTED)),
        (replace(N1, fails_over=False), ("eviction", EVICTED)),
        (replace(N1, node_names={"n1-aaaa", "n3-cccc"}), ("eviction", EVICTED)),
        (replace(N1, has_quorum=False), ("quorum", None)),
    ],
)
def test_the_outage_follows_from_the_loss(loss: Loss, expected: tuple[str, int | None]) -> None:
    assert outage(loss, pod()) == [expected]


def test_the_plan_names_workloads_in_place_of_its_line_about_pods() -> None:
    world = world_after(120.0)
    (server, *_), (worker, _) = seats(world)
    status, lose = status_in(world, server), frozenset({world.machines[worker].node})
    plan = forecast(node_in(world, server), status, Scenario(lose=lose))
    assert (plan.outages, [one.subject for one in plan.changes]) == (None, ["pods"])
    workloads = summarise(pod(), ELSEWHERE, *(pod(f"web-{number}") for number in range(30)))
    named = with_outages(plan, status, workloads, N1)
    assert len(named.outages) == 31
    assert [one.subject for one in named.changes] == ["down", "degraded"]
    assert "shop/web-0" in named.changes[0].text
