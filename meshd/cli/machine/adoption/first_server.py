"""The beginning of an adoption: the cluster's file, its bootstrap decision, and the claim.

Invariant: the only token that is ever written is pinned to that decision. So no machine with the
file can vote, or form a cluster, even if all old machines are off.
"""

from __future__ import annotations

import os
import random
from collections.abc import Iterator
from http import HTTPStatus
from pathlib import Path

import msgspec
import trio
import yaml

from meshd.config.shared_file import SharedFile
from meshd.config.template import render_config
from meshd.domain.events import Persist
from meshd.domain.k3s_versions import is_release
from meshd.health.vip_interface import interface_for_vip
from meshd.host.files import write_atomic
from meshd.host.machine import find_local_address
from meshd.k3s.apply.adoption import flags, local, risks
from meshd.k3s.apply.adoption.flags import RunningNode
from meshd.k3s.apply.adoption.survey import CLAIM, CONFIG_MAPS, Refusal, Survey, request_object
from meshd.k3s.apply.adoption.units import K3sUnit
from meshd.k3s.client.kubernetes import local_api, read_password
from meshd.k3s.datadir.credentials import adopt_secrets
from meshd.k3s.datadir.paths import K3sPaths
from meshd.node.membership.adoption import BOUNDS, decide_adoption
from meshd.storage import SqliteStore
from meshd.storage.identity import new_identity, save_identity, set_state_aside
from roles import Candidate, K3sReading


class AdoptionDecision(msgspec.Struct, frozen=True):
    """The cluster id that this server has decided, and the file that is pinned to it."""

    cluster_id: str
    config: str


def read_decision(state_dir: Path) -> AdoptionDecision | None:
    """Return the decision, if an adoption began on this server."""
    file = decision_file(state_dir)
    return msgspec.json.decode(file.read_bytes(), type=AdoptionDecision) if file.exists() else None


def decision_file(state_dir: Path) -> Path:
    """Return the path of the decision."""
    return state_dir / "cluster" / "adoption-decision.json"


def draft_file(
    survey: Survey, unit: K3sUnit, paths: K3sPaths, path: Path, vip: str | None
) -> SharedFile:
    """Return the cluster's file, with a token that must be pinned before it is written."""
    version = survey.live(servers=True)[0].version
    text = render_config(
        token=None, control_plane=BOUNDS.control_plane, nodes_max=BOUNDS.nodes_max, vip=vip,
        random_bytes=os.urandom, k3s_version=version if is_release(version) else None,
        failover=False,
    )  # fmt: skip
    for section, servers in (("k3s", True), ("k3s-agent", False)):
        shared, variables = flags.shared_settings(survey.live(servers=servers))
        values = {"args": flags.as_words(local.unmask(shared, unit, paths)), "env": dict(variables)}
        if shared or variables:
            text += yaml.safe_dump({section: {key: one for key, one in values.items() if one}})
    return SharedFile.parse(text, path)


def describe_cluster(
    survey: Survey, contents: risks.Contents, node: RunningNode, paths: K3sPaths
) -> Iterator[str]:
    """Yield the lines about the cluster, its risks, and what an adoption leaves as it is."""
    database = f"etcd with {len(survey.members)} healthy members" if survey.members else "SQLite"
    yield f"k3s {node.version}, on {database.removesuffix('s' * (len(survey.members) == 1))}"
    width = max(len(one.name) for one in survey.nodes)
    for servers, role in ((True, "server"), (False, "worker")):
        shared = flags.shared_settings(survey.live(servers=servers))
        for one in survey.live(servers=servers):
            own = flags.shown(flags.own_flags(one, *shared))
            kept = f"keeps for itself: {own}" * bool(own)
            yield f"  {one.name:<{width}}  {role}  {one.addresses[0]:<15}  {kept}".rstrip()
        if shared[0]:
            yield f"  all {role}s: {flags.shown(shared[0])}"
    yield from (f"risk: {line}" for line in risks.cluster_risks(survey, contents))
    notes = (*risks.cluster_notes(survey, contents), *risks.server_notes(paths, node))
    yield from (f"note: {line}" for line in notes)


def decide(
    draft: SharedFile, survey: Survey, node: RunningNode, state_dir: Path, paths: K3sPaths
) -> AdoptionDecision:
    """Give this server an identity and the cluster's secrets, and store its decision last."""
    set_state_aside(state_dir)  # Of an attempt that nobody has heard of, or a released cluster.
    tokens = [read_password(paths.server / name) for name in ("token", "agent-token")]
    secrets, identity = adopt_secrets(state_dir, paths.tls, *tokens), new_identity()
    settings, network_id = draft.settings, draft.settings.network.network_id
    candidate = Candidate(
        node=identity.node_id,
        node_name=node.name,
        node_ip=node.addresses[0],
        wish="control-plane",
        may_vote=True,
        memory_mib=0,
        cpus=0,
        bounds=BOUNDS,
        settings_hash=settings.settings_hash(),
        ca_hash=secrets.ca_hash,
        token_commitment=secrets.token_commitment,
        fingerprint=(),
        vip_interface=interface_for_vip(settings.kubevip, find_local_address(node.addresses[0])),
    )
    voters = tuple(one.name for one in survey.members) or (node.name,)
    state, votes = decide_adoption(
        identity.signer, candidate, K3sReading(voters=voters, kube_system_uid=survey.uid),
        network_id=network_id, vip=settings.vip, rng=random.SystemRandom(),
    )  # fmt: skip
    store = SqliteStore.create(state_dir / "meshd.db", owner=identity.node_id, network=network_id)
    try:
        trio.run(store.persist, Persist(votes=votes))
    finally:
        store.close()
    save_identity(state_dir, identity)
    pinned = draft.pinned_to(state.root)
    assert state.plan is not None
    assert pinned.token.network.cluster
    decision = AdoptionDecision(state.plan.cluster_id, pinned.text)
    write_atomic(decision_file(state_dir), msgspec.json.encode(decision))
    return decision


async def claim_cluster(paths: K3sPaths, decision: AdoptionDecision, name: str) -> None:
    """Create meshd's ConfigMap. Of two servers that try, one succeeds."""
    data = {"cluster_id": decision.cluster_id, "generation": "1", "first": name}
    claim = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": CLAIM}, "data": data}
    async with local_api(paths) as api:
        status, _ = await api.request("POST", CONFIG_MAPS, claim)
        if status == HTTPStatus.CREATED:
            return
        if not (found := await request_object(api, f"{CONFIG_MAPS}/{CLAIM}")):
            raise Refusal("MESH-5046", f"the ConfigMap {CLAIM} was not created (status {status})")
    require_own_claim(found.get("data", {}), decision)


def require_own_claim(claim: dict[str, str] | None, decision: AdoptionDecision | None) -> None:
    """Refuse if the cluster is claimed, and not by this server's decision."""
    if claim is not None and (decision is None or claim.get("cluster_id") != decision.cluster_id):
        what = f"{claim.get('first', 'another server')} has already begun with this cluster"
        raise Refusal("MESH-5044", what, fix="use its file, with --config")
