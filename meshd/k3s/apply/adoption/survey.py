"""Read a running cluster through the local k3s, and refuse what meshd cannot adopt."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import aclosing
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any

from cryptography import x509

from meshd.domain.net.ports import API_PORT, api_url
from meshd.errors import MeshdError, error_text
from meshd.k3s.apply.adoption.flags import (
    RunningNode,
    differences,
    shared_settings,
    shown,
    unsupported,
)
from meshd.k3s.client.kubernetes import ClusterApi, local_api
from meshd.k3s.client.polling import Latency
from meshd.k3s.client.transport import Client, describe_failure, get, tls_context
from meshd.k3s.datadir.paths import AGENT_PORT, K3sPaths
from meshd.k3s.membership.client import parse_member
from roles.membership.repair_state import Member

CONFIG_MAPS = "/api/v1/namespaces/kube-system/configmaps"
CLAIM = "meshd-cluster"

Json = dict[str, Any]


class Refusal(MeshdError):
    """An error that was found before anything was changed."""

    @property
    def fix(self) -> str:
        return f"{super().fix}; nothing was changed"


class Unhealthy(Refusal):
    """A refusal that may pass by itself, as while another server restarts."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Survey:
    """A cluster as one of its servers sees it.

    Args:
        uid: of the namespace kube-system.
        members: of etcd; none with SQLite.
        responding: the addresses of the members whose API server is ready.
        claim: the data of meshd's ConfigMap, if an adoption has begun.
    """

    uid: str
    nodes: tuple[RunningNode, ...]
    members: tuple[Member, ...]
    responding: frozenset[str]
    claim: dict[str, str] | None = None

    def live(self, *, servers: bool) -> list[RunningNode]:
        """Return the Ready Nodes of a role. Any other may be a leftover of a lost machine."""
        return [one for one in self.nodes if one.is_ready and one.is_server == servers]


async def read_own_node(paths: K3sPaths, *, is_server: bool) -> RunningNode:
    """Read this machine's Node as its kubelet, which works on servers and workers alike."""
    try:
        subject = x509.load_pem_x509_certificate(paths.agent_certificate.read_bytes()).subject
        context = tls_context(paths.agent / "server-ca.crt", paths.agent_certificate)
    except OSError as error:
        what = f"k3s has no kubelet certificate in its default directory: {error_text(error)}"
        raise Refusal("MESH-5045", what) from None
    user = str(subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)[0].value)
    url = api_url("127.0.0.1", API_PORT if is_server else AGENT_PORT)
    async with aclosing(Client(url, context)) as client:
        answer = await get(client, f"/api/v1/nodes/{user.rpartition(':')[2]}", latency=Latency())
    if isinstance(answer, str) or answer.status != HTTPStatus.OK:
        why = answer if isinstance(answer, str) else describe_failure(answer)
        fix = "wait until k3s is ready; it must use its default ports"
        raise Unhealthy("MESH-5046", f"this machine's Node cannot be read at {url}: {why}", fix=fix)
    return RunningNode.parse(answer.json())


async def request_object(api: ClusterApi, path: str, method: str = "GET") -> Json:
    """Return an object or a list of the API; {} if it does not exist."""
    status, found = await api.request(method, path)
    if status not in (HTTPStatus.OK, HTTPStatus.NOT_FOUND):
        raise Unhealthy("MESH-5046", f"{method} {path} failed (status {status})")
    return found if status == HTTPStatus.OK else {}


async def read_survey(paths: K3sPaths) -> Survey:
    """Read the cluster from this server."""
    async with local_api(paths) as api:
        nodes = (await request_object(api, "/api/v1/nodes"))["items"]
        system = await request_object(api, "/api/v1/namespaces/kube-system")
        claim = await request_object(api, f"{CONFIG_MAPS}/{CLAIM}")
        listed = await api.members() if paths.etcd_log.is_dir() else []
    if listed is None:
        raise Unhealthy("MESH-5046", "etcd's member list cannot be read")
    members, responding = tuple(map(parse_member, listed)), set()
    for member in members:
        other = ClusterApi(paths, address=member.address)
        if (await other.request("GET", "/readyz"))[0] == HTTPStatus.OK:
            responding.add(member.address)
        await other.close()
    return Survey(
        uid=system["metadata"]["uid"],
        nodes=tuple(map(RunningNode.parse, nodes)),
        members=members,
        responding=frozenset(responding),
        claim=claim.get("data"),
    )


def require_supported(nodes: Iterable[RunningNode]) -> None:
    """Refuse Nodes that meshd cannot run."""
    if found := [
        f"{one.name} cannot be adopted: {why}" for one in nodes if (why := unsupported(one))
    ]:
        raise Refusal("MESH-5045", "\n".join(found))


def require_same_settings(survey: Survey) -> None:
    """Refuse servers that differ in a flag for the whole cluster."""
    servers = survey.live(servers=True)
    shared = shared_settings(servers)
    if found := [f"{n.name} has {own}" for n in servers if (own := shown(differences(n, *shared)))]:
        fix = "give all servers these flags, or none, and restart their k3s one at a time"
        raise Refusal("MESH-5047", f"the servers differ: {'; '.join(found)}", fix=fix)


def require_healthy(survey: Survey) -> None:
    """Refuse if the restart of one server could stop the API for longer than that restart."""
    if found := [*_member_faults(survey)]:
        raise Unhealthy("MESH-5046", "\n".join(found))


def _member_faults(survey: Survey) -> Iterator[str]:
    nodes = {one.name: one for one in survey.nodes}
    for member in survey.members:
        node, who = nodes.get(member.name), f"the etcd member {member.name} at {member.address}"
        if not member.is_voter:
            yield f"{who} is a learner"
        elif node is None:
            yield f"{who} has no Node; its id is {member.id:x}"
        elif member.address not in survey.responding or not node.is_ready:
            yield f"{who} is not ready"
        elif member.address not in node.addresses:
            yield f"{who} has a Node with another address, {', '.join(node.addresses)}"
