"""Pods are grouped by workload, with plain explanations for those that are not running."""

from __future__ import annotations

import msgspec
import pytest
from syrupy.assertion import SnapshotAssertion

from meshd.k3s.client.pods import TIMEOUT_S
from tests.k3s.harness.fakes.pods import (
    NOW_S,
    SECRET,
    Json,
    ago,
    pod,
    pod_set,
    summarise,
    unscheduled,
    waiting,
)

STARTS = {"container": waiting("ContainerCreating"), "phase": "Pending"}
FAILED = {"container": {"state": {"terminated": {"exitCode": 3}}}, "phase": "Failed"}
DONE = {"container": {"state": {"terminated": {"exitCode": 0}}}, "phase": "Succeeded"}
MINUTE = NOW_S // 60


def node_down(since_s: float) -> list[Json]:
    """Return the conditions of a pod whose Node is unreachable."""
    unready = {"type": "Ready", "status": "False", "lastTransitionTime": ago(since_s)}
    return [unready, {"type": "ContainersReady", "status": "True"}]


def restarted(*, lived_s: float, runs_s: float) -> Json:
    """Return a pod that Kubernetes reports as ready, and whose container has exited five times."""
    last = {"exitCode": 1, "startedAt": ago(500 + lived_s), "finishedAt": ago(500)}
    made = pod()
    made["status"]["containerStatuses"][0] |= {
        "restartCount": 5,
        "state": {"running": {"startedAt": ago(runs_s)}},
        "lastState": {"terminated": last},
    }
    return made


def terminating(one: Json) -> Json:
    return {**one, "metadata": {**one["metadata"], "deletionTimestamp": ago(3)}}


@pytest.mark.parametrize(
    ("given", "kind", "name"),
    [
        (pod("till-api"), "Deployment", "till-api"),
        (pod("db", kind="StatefulSet"), "StatefulSet", "db"),
        (pod("logs", kind="DaemonSet"), "DaemonSet", "logs"),
        (pod("old", kind="ReplicaSet"), "ReplicaSet", "old"),
        (pod("import-20261217", kind="Job"), "Job", "import-20261217"),
        (pod(f"report-{MINUTE}", kind="Job"), "CronJob", "report"),
        (pod("stock", kind="Cluster"), "Cluster", "stock"),
        (pod("by-hand", kind=None), "Pod", "by-hand"),
    ],
)
def test_a_pod_is_listed_under_its_top_level_owner(given: Json, kind: str, name: str) -> None:
    (found,) = summarise(given)
    assert (found.kind, found.name, found.tone, found.running) == (kind, name, "well", 1)


def test_a_static_pod_has_one_name_on_all_machines() -> None:
    pods = [pod(node, kind="Node", node=node) for node in ("n1-aaaa", "n2-bbbb")]
    for one in pods:
        one["metadata"]["name"] = f"kube-vip-{one['spec']['nodeName']}"
    (found,) = summarise(*pods)
    assert (found.name, found.pods, found.per_machine) == ("kube-vip", 2, True)


@pytest.mark.parametrize(
    ("given", "tone"),
    [
        (pod(container=waiting("ErrImagePull")), "bad"),
        (pod(container=waiting("CrashLoopBackOff", exitCode=2)), "bad"),
        (pod(container=waiting("CrashLoopBackOff", reason="OOMKilled")), "bad"),
        (pod(container=waiting("CrashLoopBackOff", exitCode=0)), "bad"),
        (pod(container=waiting("CreateContainerConfigError")), "bad"),
        (restarted(lived_s=2, runs_s=1), "bad"),
        (unscheduled("0/3 nodes are available: 3 Insufficient memory."), "bad"),
        (unscheduled("pod has unbound immediate PersistentVolumeClaims."), "bad"),
        (unscheduled("3 node(s) didn't match Pod's node affinity/selector."), "bad"),
        (pod(**STARTS), "wait"),
        (pod(**STARTS, age_s=TIMEOUT_S + 1), "bad"),
        (pod(container={"state": {"running": {}}}), "wait"),
        (pod(conditions=node_down(60)), "wait"),
        (terminating(pod(kind="StatefulSet")), "wait"),
        (pod(kind="Job", **FAILED), "bad"),
        (pod(container={"state": {"terminated": {"exitCode": 255, "reason": "Unknown"}}}), "wait"),
        (pod(**STARTS, initContainerStatuses=[waiting("CrashLoopBackOff", exitCode=9)]), "bad"),
    ],
)
def test_a_pod_problem_is_explained_plainly_and_without_quotes(
    given: Json, tone: str, golden: SnapshotAssertion
) -> None:
    (found,) = summarise(given)
    (reason,) = found.reasons
    assert (found.tone, found.running, found.pods) == (tone, 0, 1)
    assert reason.text == golden
    assert reason.command.startswith("kubectl -n shop ")
    assert SECRET not in msgspec.json.encode(found).decode()


@pytest.mark.parametrize(
    "pods",
    [
        [restarted(lived_s=2, runs_s=120)],
        [restarted(lived_s=86_400, runs_s=1)],
        [pod(), pod(number=1, **FAILED), terminating(pod(number=2, **STARTS))],
        [pod(kind="DaemonSet"), pod(number=1, kind="DaemonSet", conditions=node_down(86_400))],
        [pod(kind="Job", **FAILED, age_s=99), pod(number=1, kind="Job", **DONE)],
        [pod(f"a-{MINUTE - 9}", kind="Job", **FAILED, age_s=540), pod(f"a-{MINUTE}", kind="Job")],
        [pod(f"a-{MINUTE}", kind="Job", **STARTS)],
    ],
)
def test_pods_that_need_not_run_are_not_failures(pods: list[Json]) -> None:
    assert [one for one in summarise(*pods) if one.reasons or one.running != one.pods] == []


def test_pods_are_counted_for_each_machine_and_the_worst_comes_first() -> None:
    broken = [pod(number=n, node="n2-bbbb", container=waiting("ImagePullBackOff")) for n in (1, 2)]
    worst, other = summarise(pod("a-till"), pod(), *broken, Deployment=pod_set(3))
    assert (worst.name, worst.running, worst.pods, other.name) == ("till-api", 1, 3, "a-till")
    places = [(one.node_name, one.running, one.pods) for one in worst.places]
    assert places == [("n1-aaaa", 1, 1), ("n2-bbbb", 0, 2)]
    assert [one.pods for one in worst.reasons] == [2]


def test_pods_that_were_never_created_are_reported() -> None:
    refused = [{"type": "ReplicaFailure", "status": "True", "message": SECRET}]
    (found,) = summarise(Deployment=pod_set(2**31 - 1, conditions=refused))
    assert (found.tone, found.running, found.pods) == ("bad", 0, 2**31 - 1)
    assert found.reasons[0].command == "kubectl -n shop describe deployment till-api"
    (found,) = summarise(pod(kind="StatefulSet"), StatefulSet=pod_set(3))
    assert (found.tone, found.running, found.pods) == ("wait", 1, 3)
    (found,) = summarise(DaemonSet=pod_set(1, desiredNumberScheduled=4))
    assert (found.running, found.pods) == (0, 4)
    assert summarise(Deployment=pod_set(0)) == []


def test_names_are_truncated_and_shell_quoted() -> None:
    given = pod(f"\x1b[2J{'a' * 9000}", kind="Cluster", **STARTS)
    given["metadata"]["name"] = "a; reboot"
    (found,) = summarise(given)
    assert found.name.isprintable()
    assert len(found.name) < 1000
    assert found.reasons[0].command == "kubectl -n shop describe pod 'a; reboot'"
