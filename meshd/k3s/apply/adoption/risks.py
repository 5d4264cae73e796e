"""The notes of `meshd adopt`: what would not survive a dead machine, and what stays as it is."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlsplit

from meshd.domain.text import join_names
from meshd.k3s.apply.adoption.flags import RunningNode
from meshd.k3s.apply.adoption.survey import Json, Survey, request_object
from meshd.k3s.client.kubernetes import local_api, read_password
from meshd.k3s.datadir.paths import K3sPaths

NAMED_MAX = 8
_PACKAGED = (
    *("ccm.", "coredns.", "local-storage.", "meshd-", "metrics-server/"),
    *("rolebindings.", "runtimes.", "traefik."),
)
"""The manifests that every server gets anyway (k3s manifests/)."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Contents:
    """The running pods, and the PersistentVolumes."""

    pods: tuple[Json, ...] = ()
    volumes: tuple[Json, ...] = ()

    def with_image(self, name: str) -> list[str]:
        """Return the workloads that have a container with this name in its image."""
        uses = (p for p in self.pods if any(name in c["image"] for c in p["spec"]["containers"]))
        return sorted({_workload(pod)[1] for pod in uses})

    @property
    def api_clients(self) -> list[str]:
        """The workloads with a service account of their own, and its token."""
        return sorted(
            {
                _workload(pod)[1]
                for pod in self.pods
                if pod["spec"].get("serviceAccountName", "default") != "default"
                if pod["spec"].get("automountServiceAccountToken", True)
            }
        )


async def read_contents(paths: K3sPaths) -> Contents:
    """Read the workloads from this server."""
    async with local_api(paths) as api:
        pods = (await request_object(api, "/api/v1/pods")).get("items", ())
        volumes = (await request_object(api, "/api/v1/persistentvolumes")).get("items", ())
    running = (pod for pod in pods if pod.get("status", {}).get("phase") == "Running")
    return Contents(pods=tuple(running), volumes=tuple(volumes))


def join_url(node: RunningNode) -> str:
    """Return the URL that a Node joined, or ""."""
    return dict(node.flags).get("server") or node.variables.get("K3S_URL", "")


def cluster_risks(survey: Survey, contents: Contents) -> Iterator[str]:
    """Yield what the death of one machine would stop or lose today."""
    servers = survey.live(servers=True)
    if len(servers) < 3:
        names = " or ".join(one.name for one in servers)
        yield f"the API stops if {names} dies: only three servers survive the loss of one"
    if not contents.with_image("kube-vip"):
        yield "no kube-vip runs: a kubeconfig that names one server fails when that server dies"
    for server in servers:
        own = (*server.addresses, server.name)
        if joined := [n.name for n in survey.nodes if urlsplit(join_url(n)).hostname in own]:
            yield f"{server.name} is the only server that {_some(joined)} can join; meshd ends that"
    places: dict[str, set[str]] = {}
    for pod in contents.pods:
        kind, name = _workload(pod)
        if kind not in ("DaemonSet", "Job", "Node"):
            places.setdefault(name, set()).add(pod["spec"]["nodeName"])
    for node in survey.nodes:
        if alone := [name for name, nodes in places.items() if nodes == {node.name}]:
            yield f"only {node.name} runs {_some(alone)}"
        if local := [_claim(one) for one in contents.volumes if _bound_to(one) == {node.name}]:
            yield f"only {node.name} has the data of {_some(local)}"


def cluster_notes(survey: Survey, contents: Contents) -> Iterator[str]:
    """Yield what the operator should know about the cluster before its adoption."""
    servers = survey.live(servers=True)
    if gone := [one.name for one in survey.nodes if not one.is_ready]:
        yield f"not Ready, and left alone: {_some(gone)}"
    if len(servers) % 2 == 0:
        pause = "the API pauses while each of the two servers restarts; " * (len(servers) == 2)
        yield f"{pause}meshd will make a worker a server, so that there are {len(servers) + 1}"
    if own := [*contents.with_image("kube-vip"), *contents.with_image("metallb")]:
        yield f"these stay yours: {_some(own)}"
    if any("tls-san" in dict(one.flags) for one in servers):
        yield "only a DaemonSet follows replaced servers; keepalived or a load balancer does not"
    if any("node-taint" in dict(one.flags) for one in servers):
        yield "a worker that becomes a server gets no --node-taint"
    yield "failover of pods stays off; to turn it on, delete `failover_after: off` from the file"


def server_notes(paths: K3sPaths, node: RunningNode) -> Iterator[str]:
    """Yield what the operator should know about this server's files."""
    if read_password(paths.server / "token") == read_password(paths.server / "agent-token"):
        yield "workers have the servers' token, as they do today; so will new ones"
    values = (value.rpartition("=")[2] for _, value in node.user_flags)
    files = [paths.config_dir / "registries.yaml", *(Path(v) for v in values if v.startswith("/"))]
    own = (name for name in paths.users_manifests() if not name.startswith(_PACKAGED))
    files += [paths.manifests / name for name in own]
    if lacking := [str(file) for file in files if file.is_file()]:
        yield f"a new machine will lack {_some(lacking)}"


def _some(names: Iterable[str]) -> str:
    listed = sorted(names)
    more = [f"{len(listed) - NAMED_MAX} more"] * (len(listed) > NAMED_MAX)
    return join_names([*listed[:NAMED_MAX], *more])


def _workload(pod: Json) -> tuple[str, str]:
    """Return the kind of a pod's owner, and `NAMESPACE/NAME` of its workload."""
    meta = pod["metadata"]
    owner = (meta.get("ownerReferences") or [{"kind": "Pod"}])[0]
    name = meta["name"] if owner["kind"] in ("Node", "Pod") else owner["name"]
    suffix = (meta.get("labels") or {}).get("pod-template-hash", "")
    return owner["kind"], f"{meta['namespace']}/{name.removesuffix(f'-{suffix}')}"


def _bound_to(volume: Json) -> set[str]:
    terms = volume["spec"].get("nodeAffinity", {}).get("required", {}).get("nodeSelectorTerms", ())
    rules = (rule for term in terms for rules in term.values() for rule in rules)
    return {name for rule in rules if rule["operator"] == "In" for name in rule["values"]}


def _claim(volume: Json) -> str:
    claim = volume["spec"].get("claimRef")
    return f"{claim['namespace']}/{claim['name']}" if claim else str(volume["metadata"]["name"])
