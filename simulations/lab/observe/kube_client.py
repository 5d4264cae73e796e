"""Access a cluster as users do: official Kubernetes client, `meshd kubeconfig` and the VIP.

None of our client code is involved, so this exposes a mistake that meshd and the lab share. The
client is a test-only dependency, so import this module only at its point of use.
"""

from __future__ import annotations

import os
import subprocess
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, TypeVar

import kubernetes
import urllib3
import yaml

from meshd.errors import MeshdError
from meshd.host.launcher import module_command
from simulations.lab.base.kernel import inside_network
from simulations.lab.base.paths import NAMESPACES
from simulations.lab.lifecycle import Lab
from simulations.lab.node.cluster_history import Sighting
from simulations.lab.observe.api_client import TIMEOUT_S, RequestError, has_credentials

RETRY_S = 120.0
"""Time for which a failed request is retried, because the VIP may be moving."""

_WRITES_EVERY_S = 0.5
_NAMESPACE = "default"
_T = TypeVar("_T")


class KubeClient:
    """Official Kubernetes client, built from the text of a kubeconfig.

    `inside` is the network namespace that it connects from.
    """

    def __init__(self, kubeconfig: str, inside: Path) -> None:
        settings = kubernetes.client.Configuration()
        settings.retries, settings.proxy = False, None
        kubernetes.config.load_kube_config_from_dict(
            yaml.safe_load(kubeconfig), client_configuration=settings, persist_config=False
        )
        self._api = kubernetes.client.CoreV1Api(kubernetes.client.ApiClient(settings))
        self._inside = inside

    def close(self) -> None:
        """Close the open connections."""
        self._api.api_client.rest_client.pool_manager.clear()

    def cluster_uid(self) -> str:
        """Return the UID of the kube-system namespace. Raises RequestError."""
        return str(self._call(self._api.read_namespace, "kube-system").metadata.uid)

    def write(self, name: str) -> None:
        """Create a ConfigMap. After a RequestError, it may or may not exist."""
        content = {"metadata": {"name": name}, "data": {"says": name}}
        self._call(self._api.create_namespaced_config_map, _NAMESPACE, content)

    def written(self) -> frozenset[str]:
        """Return the names of the ConfigMaps from `write` that are intact. Raises RequestError."""
        found = self._call(self._api.list_namespaced_config_map, _NAMESPACE).items
        return frozenset(
            one.metadata.name for one in found if one.data == {"says": one.metadata.name}
        )

    def _call(self, call: Callable[..., Any], *arguments: Any) -> Any:
        try:
            with inside_network(self._inside):
                return call(*arguments, _request_timeout=TIMEOUT_S)
        except (
            kubernetes.client.exceptions.OpenApiException,
            urllib3.exceptions.HTTPError,
            OSError,
        ) as error:
            raise RequestError(str(error)) from None


def kube_client_of(lab: Lab) -> KubeClient:
    """Return a client on a LAN host outside the cluster; raise MeshdError without a kubeconfig."""
    problem = "no server has run"
    for node in filter(has_credentials, lab.nodes()):
        result = subprocess.run(
            module_command("simulations.lab", "exec", node.name, "--", "meshd", "kubeconfig"),
            env=dict(os.environ) | {"MESHD_LAB": lab.paths.lab},
            capture_output=True,
            text=True,
            check=False,
        )
        if result.returncode == 0:
            return KubeClient(result.stdout, NAMESPACES / lab.paths.lan)
        problem = result.stderr.strip()
    raise MeshdError("MESH-8009", "no machine returned a kubeconfig", cause=problem)


class Writer:
    """Background thread that keeps creating ConfigMaps, and records the acknowledged writes."""

    def __init__(self, client: KubeClient, prefix: str = "written") -> None:
        self._client, self._prefix = client, prefix
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self.acked: list[str] = []
        self.clusters: list[str] = []
        """The UID of every cluster that answered, in order of first appearance."""

    def start(self) -> None:
        """Start writing in the background."""
        self._thread.start()

    def stop(self) -> None:
        """Stop writing, and wait for the write in flight."""
        self._stopped.set()
        self._thread.join()

    def _run(self) -> None:
        number = 0
        while not self._stopped.wait(_WRITES_EVERY_S):
            number += 1
            try:
                self.write(f"{self._prefix}-{number}")
            except RequestError:
                continue  # Unacknowledged writes are not counted.

    def write(self, name: str) -> None:
        """Create a ConfigMap, and record which cluster answered. Raises RequestError."""
        self._client.write(name)
        self.acked.append(name)
        uid = self._client.cluster_uid()
        if uid not in self.clusters:
            self.clusters.append(uid)

    def violations(self, seen: Sequence[Sighting]) -> list[str]:
        """Check for lost writes and for a second cluster; return a message per violation.

        `seen` lists every cluster that the lab's recorder observed. Raises RequestError if the
        cluster does not answer within RETRY_S.
        """
        uid = _retry(self._client.cluster_uid)
        written = _retry(self._client.written)
        lost = [name for name in self.acked if name not in written]
        found = [] if self.acked else ["the cluster accepted no writes"]
        if {uid, *self.clusters} != {uid}:
            found.append(f"more than one cluster answered: {', '.join(self.clusters)}, {uid}")
        if lost:
            found.append(f"{len(lost)} of {len(self.acked)} objects are lost: {', '.join(lost)}")
        return found + check_latest(uid, seen)


def cross_check(lab: Lab, seen: Sequence[Sighting]) -> list[str]:
    """Cross-check a healthy cluster with the official client; return a message per problem.

    Raises:
        MeshdError: no server provides a kubeconfig.
    """
    try:
        uid = _retry(kube_client_of(lab).cluster_uid)
    except RequestError as error:
        return [f"the official Kubernetes client got no response: {error}"]
    return check_latest(uid, seen)


def check_latest(uid: str, seen: Sequence[Sighting]) -> list[str]:
    """Return a message if the cluster `uid` is not the newest generation that the recorder saw."""
    last = max(seen, key=lambda one: one.generation or 0, default=None)
    if last is not None and last.uid == uid:
        return []
    return [f"a user sees the cluster {uid}, the recorder saw last {last or 'none'}"]


def _retry(request: Callable[[], _T]) -> _T:
    limit = time.monotonic() + RETRY_S
    while True:
        try:
            return request()
        except RequestError:
            if time.monotonic() > limit:
                raise
            time.sleep(_WRITES_EVERY_S)
