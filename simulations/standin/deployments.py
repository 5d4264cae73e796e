"""Pods of Deployments: how many there are, and on which Nodes. Nothing runs in them.

Every server plays this at once, so each write is a compare-and-swap, and names follow from the
Deployment: two servers that make the same pod make one. A pod whose Node is lost goes to another
one as soon as the Node counts as lost, whatever its tolerations say.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterator, Sequence
from hashlib import sha256

from simulations.standin.etcd import EtcdError
from simulations.standin.kube import (
    DEPLOYMENT,
    NODE,
    POD,
    READY,
    Fields,
    Objects,
    Refused,
    owned_by,
)
from simulations.standin.log import log

_LOOK_INTERVAL_S = 2.0
_TEMPLATE = "5d8f7c9b64"  # The hash of every template: none is ever replaced.


async def play_deployments(objects: Objects) -> None:
    """Give each Deployment its pods, for ever."""
    while True:
        try:
            deployments = (await objects.find(DEPLOYMENT, local=True))["items"]
            if deployments:
                await _look(objects, deployments)
        except (EtcdError, Refused) as error:
            log("debug", f"deployments: {error}")
        await asyncio.sleep(_LOOK_INTERVAL_S)


async def _look(objects: Objects, deployments: Sequence[Fields]) -> None:
    nodes = ready_nodes((await objects.find(NODE))["items"])
    pods = (await objects.find(POD))["items"]
    for pod in misplaced(deployments, pods, nodes):
        namespace, name = pod["metadata"]["namespace"], pod["metadata"]["name"]
        if "resourceVersion" in pod["metadata"]:
            await objects.update(POD, namespace, name, pod)
        else:
            await objects.create(POD, namespace, pod)


def ready_nodes(nodes: Sequence[Fields]) -> list[str]:
    """Return the names of the Nodes that take pods."""
    return [
        node["metadata"]["name"]
        for node in nodes
        if not node.get("spec", {}).get("unschedulable")
        for condition in node.get("status", {}).get("conditions", ())
        if (condition["type"], condition["status"]) == ("Ready", "True")
    ]


def misplaced(
    deployments: Sequence[Fields], pods: Sequence[Fields], nodes: Sequence[str]
) -> Iterator[Fields]:
    """Yield the pods that are missing or on a lost Node, each with the Node that it goes to."""
    if not nodes:
        return
    known = {(pod["metadata"]["namespace"], pod["metadata"]["name"]): pod for pod in pods}
    for deployment in deployments:
        own = [_pod(deployment, number) for number in range(deployment["spec"].get("replicas", 1))]
        held = [known.get((one["metadata"]["namespace"], one["metadata"]["name"])) for one in own]
        # As Kubernetes does, it spreads the pods of one Deployment, whatever else runs.
        load = Counter(one["spec"]["nodeName"] for one in held if one is not None)
        for wanted, found in zip(own, held, strict=True):
            if found is None or found["spec"]["nodeName"] not in nodes:
                target = min(nodes, key=lambda node: (load[node], node))
                load[target] += 1
                pod = wanted if found is None else found
                yield {**pod, "spec": {**pod["spec"], "nodeName": target}}


def _pod(deployment: Fields, number: int) -> Fields:
    own, template = deployment["metadata"], deployment["spec"]["template"]
    mark = sha256(f"{own['uid']} {number}".encode()).hexdigest()[:5]
    running = [
        {"name": one["name"], "image": one["image"], "state": {"running": {}}}
        for one in template["spec"]["containers"]
    ]
    labels = template.get("metadata", {}).get("labels") or {}
    owner = owned_by("ReplicaSet", f"{own['name']}-{_TEMPLATE}")
    return {
        "metadata": {
            "name": f"{own['name']}-{mark}",
            "namespace": own["namespace"],
            "labels": {**labels, "pod-template-hash": _TEMPLATE},
            "ownerReferences": [owner],
        },
        "spec": template["spec"],
        "status": {"phase": "Running", "conditions": [READY], "containerStatuses": running},
    }
