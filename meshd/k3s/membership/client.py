"""Read and change control-plane membership, one step at a time, through Kubernetes and etcd.

Invariant: no action is based on a stale observation. A write names the ConfigMap version that it
was decided on, and an etcd member is removed only while that version is current, so a stalled
leader is rejected. etcd itself refuses a removal that would break its quorum.
"""

from __future__ import annotations

import base64
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from http import HTTPStatus
from typing import Any
from urllib.parse import urlsplit

import msgspec
import trio

from ledger import Instant, NodeId
from meshd.domain.events import AllowedNodes
from meshd.domain.net.ports import API_PORT, ETCD_PORT
from meshd.k3s.client.conditions import is_ready
from meshd.k3s.client.etcd import move_leader, remove_member
from meshd.k3s.client.kubernetes import ClusterApi
from meshd.k3s.client.server import NO_ANSWER, MemberList
from meshd.k3s.datadir.paths import K3sPaths
from meshd.k3s.launch.manifests import CONTROL_PLANE, lease_spec
from meshd.k3s.membership.admission import Admission
from meshd.k3s.membership.kube_events import EVENTS
from roles import Seat
from roles.membership.repair_state import (
    LEASE_S,
    ClusterObservation,
    CompareAndSwap,
    Member,
    MembershipState,
    Remove,
    Restart,
)

NAME = "meshd"
ROLES = (CONTROL_PLANE, "node-role.kubernetes.io/etcd", "node-role.kubernetes.io/master")
"""The role labels that k3s puts on a server's Node and never removes; `master` up to v1.33."""

EDITS_MAX = 5
"""The number of attempts to edit the membership state when other writers conflict."""

TCP_PROBE_S = 1.0

_LEASES = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases"
_MAPS = "/api/v1/namespaces/kube-system/configmaps"
_LEASE, _MAP = f"{_LEASES}/{NAME}", f"{_MAPS}/{NAME}"
_OK, _CREATED, _MISSING = HTTPStatus.OK, HTTPStatus.CREATED, HTTPStatus.NOT_FOUND
_CONFLICT = HTTPStatus.CONFLICT


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredMembership:
    """The stored membership state, as a no-op compare-and-swap, and each Node's creation time."""

    swap: CompareAndSwap
    nodes: Mapping[str, str]  # RFC 3339.


class MembershipClient:
    """Client through which a server wins the leader Lease, observes membership and changes it."""

    def __init__(self, paths: K3sPaths, password: str, holder: str) -> None:
        self._paths = paths
        self._api = ClusterApi(paths, password=password)
        self._others: dict[str, ClusterApi] = {}  # By address.
        self._admission = Admission(self._api)
        self._holder = holder
        self._lease: dict[str, Any] = {}  # As last written here; {} if it must be reread.
        self._rival: tuple[object, Instant] | None = None  # Another's Lease, and when it changed.
        self._observed: tuple[Instant, str] | None = None  # Last observation: time and version.
        self._members: tuple[Member, ...] = ()  # etcd's members at that time.
        self._nodes: tuple[Instant, dict[str, Any]] | None = None  # As last read, and when.
        self.excluded: Collection[NodeId] = ()  # Excluded servers: dead even if they respond.

    @property
    def nodes(self) -> list[dict[str, Any]]:
        """The Nodes of the last observation."""
        return self._nodes[1]["items"] if self._nodes is not None else []

    async def request(
        self, method: str, path: str, fields: Mapping[str, Any] | None = None
    ) -> tuple[int, dict[str, Any]]:
        """Send any other request to the local API; see `ServerApi.request`."""
        return await self._api.request(method, path, fields)

    async def close(self) -> None:
        """Close the connections."""
        for one in (self._api, *self._others.values()):
            await one.close()

    async def observe(
        self,
        seats: Sequence[Seat],
        now: Instant,
        wall_ms: int,
        members: MemberList | None = None,
        nodes_age_s: float = 0.0,
    ) -> ClusterObservation | None:
        """Renew the leader Lease and observe the cluster; None if not leader or if a read fails.

        `members` is etcd's member list, if the caller has just read it. The Node list is reused if
        it is younger than `nodes_age_s`.
        """
        if not await self._acquire_lease(now, wall_ms):
            return None
        status, written = await self._api.request("GET", _MAP)
        members = members or await self._api.members()
        if self._nodes is None or now - self._nodes[0] >= nodes_age_s:
            found, listed = await self._api.request("GET", "/api/v1/nodes")
            self._nodes = (now, listed) if found == _OK else None
        if status not in (_OK, _MISSING) or self._nodes is None or members is None:
            return None
        listed = self._nodes[1]
        answering: set[str] = set()
        unreachable: set[str] = set()
        async with trio.open_nursery() as nursery:
            for seat in seats:
                nursery.start_soon(self._probe_server, seat, answering, unreachable)
        nodes = {one["metadata"]["name"]: one for one in listed["items"]}
        out = {seat.node_name for seat in seats if seat.node in self.excluded}
        state, records = _decode_config_map(written.get("data") or {})
        version = written["metadata"]["resourceVersion"] if status == _OK else ""
        before, self._observed = self._observed, (now, version)
        self._members = tuple(map(parse_member, members))
        return ClusterObservation(
            version=version,
            state=state,
            records=records,
            members=self._members,
            nodes=frozenset(nodes),
            ready=frozenset(name for name, one in nodes.items() if is_ready(one)) - out,
            labelled=frozenset(name for name, one in nodes.items() if _is_labelled(one)),
            answering=frozenset(answering),
            unreachable=frozenset(unreachable),
            unbroken=before is not None and now - before[0] <= LEASE_S,
            at=now,
        )

    def has_other_leader(self, now: Instant) -> bool:
        """Return whether the observation at `now` found the Lease renewed by another server."""
        return self._rival is not None and self._rival[1] == now

    async def compare_and_swap(self, step: CompareAndSwap) -> bool:
        """Write the membership state unless another writer changed it first; return success."""
        data = {key.replace("/", "."): base64.b64encode(one).decode() for key, one in step.records}
        data["charter"] = msgspec.json.encode(step.state).decode()
        version = {"resourceVersion": step.version} if step.version else {}
        fields = {
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {"name": NAME, "namespace": "kube-system", **version},
            "data": data,
        }
        method, path = ("PUT", _MAP) if step.version else ("POST", _MAPS)
        status, _ = await self._api.request(method, path, fields)
        return status in (_OK, _CREATED)

    async def edit(
        self, change: Callable[[MembershipState], MembershipState]
    ) -> MembershipState | None:
        """Apply `change` to the stored membership state; return the result, or None on failure."""
        for _ in range(EDITS_MAX):
            if (stored := await self._read_stored()) is None:
                return None
            changed = replace(stored, state=change(stored.state))
            if changed == stored or await self.compare_and_swap(changed):
                return changed.state
        return None

    async def read_state(self) -> StoredMembership | None:
        """Return the stored membership state, or None if it is missing or cannot be read."""
        stored = await self._read_stored()
        status, listed = await self._api.request("GET", "/api/v1/nodes")
        if stored is None or status != _OK:
            return None
        nodes = (one["metadata"] for one in listed["items"])
        dates = {one["name"]: one.get("creationTimestamp") or "" for one in nodes}
        return StoredMembership(swap=stored, nodes=dates)

    async def _read_stored(self) -> CompareAndSwap | None:
        status, written = await self._api.request("GET", _MAP)
        state, records = _decode_config_map(written.get("data") or {})
        if status != _OK or state is None:
            return None
        version = written["metadata"]["resourceVersion"]
        return CompareAndSwap(version=version, state=state, records=records)

    async def remove(self, step: Remove, now: Instant) -> bool:
        """Remove an etcd member, unless the action is based on a stale observation."""
        stay = [one.id for one in self._members if one.id != step.member.id]
        tls = self._paths.tls
        if len(stay) == 1:
            # Make the remaining member the leader, which learns of the removal first. A follower
            # that lost power before learning of it would wait forever for the other's vote.
            await move_leader(tls, stay[0], leader=step.member.address)
            if not await move_leader(tls, stay[0]):  # It should be the leader by now.
                return False
        return await self.is_still_valid(step, now) and await remove_member(tls, step.member.id)

    async def is_still_valid(self, step: Remove | Restart, now: Instant) -> bool:
        """Return whether the action is from the latest observation and the ConfigMap unchanged."""
        last = self._observed
        if last is None or step.seen_at != last[0] or now - last[0] > LEASE_S:
            return False
        status, written = await self._api.request("GET", _MAP)
        return status == _OK and written["metadata"]["resourceVersion"] == last[1]

    async def unlabel(self, node_name: str) -> bool:
        """Remove the control-plane role labels from a Node."""
        patch = {"metadata": {"labels": dict.fromkeys(ROLES)}}
        status, _ = await self._api.request("PATCH", f"/api/v1/nodes/{node_name}", patch)
        return status == _OK

    async def admit(self, allowed: AllowedNodes, nodes: Collection[str]) -> bool:
        """Enforce the Node allow-list in Kubernetes; return whether all writes succeeded.

        `nodes` are the existing Nodes. An excluded server's Node stays until it has left etcd.
        """
        members = self._members or tuple(map(parse_member, await self._api.members() or ()))
        servers = {one.name for one in members}
        return bool(servers) and await self._admission.reconcile(allowed, nodes, servers)

    async def create_event(self, event: Mapping[str, Any]) -> None:
        """Create a Kubernetes Event."""
        await self._api.request("POST", EVENTS, event)

    async def hand_over(self, to: str = "") -> bool:
        """Release the leader Lease, or pass it to the server `to`; False if a request failed."""
        status, lease = await self._api.request("GET", _LEASE)
        if status == _OK and lease["spec"].get("holderIdentity") == self._holder:
            lease["spec"]["holderIdentity"] = to
            status, _ = await self._api.request("PUT", _LEASE, lease)
        self._observed, self._lease = None, {}
        return status == _OK

    async def _acquire_lease(self, now: Instant, wall_ms: int) -> bool:
        """Renew the leader Lease, or acquire an expired one; return whether this server holds it.

        A renewal takes one request unless another server wrote the Lease. Expiry is judged by the
        local clock alone.
        """
        spec = lease_spec(self._holder, round(LEASE_S), wall_ms)
        if self._lease:
            renewed = await self._write_lease("PUT", _LEASE, {**self._lease, "spec": spec})
            if renewed != _CONFLICT:
                return renewed == _OK
        status, lease = await self._api.request("GET", _LEASE)
        if status == _MISSING:
            metadata = {"name": NAME, "namespace": "kube-system"}
            fields = {"apiVersion": "coordination.k8s.io/v1", "kind": "Lease"}
            made = {**fields, "metadata": metadata, "spec": spec}
            return await self._write_lease("POST", _LEASES, made) == _CREATED
        if status != _OK:
            return False
        if lease["spec"].get("holderIdentity") not in ("", None, self._holder, *self.excluded):
            if self._rival is None or self._rival[0] != lease["spec"]:
                self._rival = lease["spec"], now
            if now - self._rival[1] <= LEASE_S:
                return False
        self._rival = None
        return await self._write_lease("PUT", _LEASE, {**lease, "spec": spec}) == _OK

    async def _write_lease(self, method: str, path: str, lease: dict[str, Any]) -> int:
        """Write the Lease and cache the stored result; return the HTTP status."""
        status, written = await self._api.request(method, path, lease)
        self._lease = written if status in (_OK, _CREATED) else {}
        return status

    async def _probe_server(self, seat: Seat, answering: set[str], unreachable: set[str]) -> None:
        """Probe a server's `/readyz`, and add it to the ready or the unreachable set, or neither.

        The local server counts as ready, because it has just written the Lease.
        """
        if seat.node == self._holder:
            answering.add(seat.node_name)
            return
        if seat.node in self.excluded:
            unreachable.add(seat.node_name)
            return
        address = seat.node_ip
        remote = self._others.setdefault(address, ClusterApi(self._paths, address=address))
        status, _ = await remote.request("GET", "/readyz")
        if status == _OK:
            answering.add(seat.node_name)
        elif status == NO_ANSWER and not await is_listening(address):
            unreachable.add(seat.node_name)


async def is_listening(address: str) -> bool:
    """Return whether the API server or etcd at this address accepts a TCP connection."""
    for port in (API_PORT, ETCD_PORT):
        with trio.move_on_after(TCP_PROBE_S):
            try:
                await (await trio.open_tcp_stream(address, port)).aclose()
            except OSError:
                continue
            return True
    return False


def _decode_config_map(
    data: Mapping[str, str],
) -> tuple[MembershipState | None, tuple[tuple[str, bytes], ...]]:
    """Decode the membership state and change records in the ConfigMap; treat damage as absence."""
    names = sorted(data.keys() - {"charter"}, key=lambda one: (len(one), one))
    try:
        state = msgspec.json.decode(data["charter"], type=MembershipState)
        records = [(one.replace(".", "/"), base64.b64decode(data[one])) for one in names]
    except (KeyError, ValueError, msgspec.MsgspecError):
        return None, ()
    return state, tuple(records)


def _is_labelled(node: Mapping[str, Any]) -> bool:
    return any(name in (node["metadata"].get("labels") or {}) for name in ROLES)


def parse_member(fields: Mapping[str, Any]) -> Member:
    """Convert an entry of the `/db/info` member list to a `Member`."""
    urls = fields.get("peerURLs") or [""]
    return Member(
        id=int(fields["ID"]),
        name=fields.get("name", "").rpartition("-")[0],
        address=urlsplit(urls[0]).hostname or "",
        is_voter=not fields.get("isLearner", False),
    )
