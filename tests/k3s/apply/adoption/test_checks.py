"""The settings that an adoption reads from a cluster, keeps, or refuses."""

from __future__ import annotations

import json
import os
from dataclasses import replace
from pathlib import Path

import pytest
import yaml
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding

from meshd.cli.machine.adoption import first_server
from meshd.domain.names import without_suffix
from meshd.errors import MeshdError
from meshd.k3s.apply.adoption import flags, kairos, local, risks, survey
from meshd.k3s.apply.adoption.flags import MASKED, RunningNode
from meshd.k3s.apply.adoption.units import K3sUnit
from meshd.k3s.datadir import credentials
from meshd.k3s.datadir.paths import K3sPaths
from roles.membership.repair_state import Member

UNIT = K3sUnit(
    name="k3s.service", pid=0, argv=("/bin/sh", "server"), ends_containers=False, environment={}
)


def node(
    number: int, line: str, *more_addresses: str, ready: bool = True, **variables
) -> RunningNode:
    notes = {"k3s.io/node-args": json.dumps(line.split()), "k3s.io/node-env": json.dumps(variables)}
    addresses = (f"192.0.2.{number}", *more_addresses)
    status = {"addresses": [{"type": "InternalIP", "address": one} for one in addresses]}
    status["conditions"] = [{"type": "Ready", "status": str(ready)}]
    return RunningNode.parse(
        {"metadata": {"name": f"pi-{number}", "annotations": notes}, "status": status}
    )


def cluster(*nodes: RunningNode) -> survey.Survey:
    servers = [one for one in nodes if one.is_server and one.is_ready]
    members = tuple(
        Member(id=10, name=n.name, address=n.addresses[0], is_voter=True) for n in servers
    )
    responding = frozenset(one.address for one in members)
    return survey.Survey(uid="u", nodes=nodes, members=members, responding=responding)


def refusal(check, *arguments) -> str:
    with pytest.raises(MeshdError) as caught:
        check(*arguments)
    assert caught.value.render().endswith("nothing was changed")
    return caught.value.render()


@pytest.fixture
def paths(tmp_path: Path) -> K3sPaths:
    made = K3sPaths(config_dir=tmp_path, data_dir=tmp_path)
    made.agent.mkdir()
    (made.agent / "server-ca.crt").touch()
    return made


def adopted(paths: K3sPaths, *nodes: RunningNode):
    """Return the cluster's settings, and each machine's own."""
    survey.require_same_settings(cluster(*nodes))
    settings = first_server.draft_file(cluster(*nodes), UNIT, paths, Path("f"), None).settings
    records = (
        local.plan_adoption(one, UNIT, [UNIT], settings, paths) for one in nodes if one.is_ready
    )
    files = (one.for_meshd.get(str(local.own_flags_file(paths))) for one in records)
    return settings, [file and yaml.safe_load(file.content) for file in files]


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("--secrets-encryption false --debug", "--debug=true"),
        ("--secrets-encryption --secrets-encryption false", ""),
        ("--kubelet-arg --max-pods 200 -v 2", "--kubelet-arg=--max-pods=200 --v=2"),
        ("--disable a,b --disable b -t ******** --with-node-id", "--disable=a --disable=b"),
        ("--tls-san-security false", "--tls-san-security=false"),
    ],
)
def test_the_annotation_is_read_as_k3s_wrote_it(line: str, words: str) -> None:
    assert flags.as_words(node(1, f"server {line}").user_flags) == words.split()


def test_shared_settings_go_into_the_file_and_the_rest_stays_on_its_machine(paths) -> None:
    settings, own = adopted(
        paths,
        node(1, "server --cluster-init --disable traefik --tls-san a", K3S_KUBECONFIG_MODE="644"),
        node(2, "server --server https://a --disable traefik", K3S_TOKEN=MASKED),
        node(3, "server --disable servicelb", ready=False),
        node(4, "agent --node-label gpu=yes --node-external-ip 192.0.2.99"),
    )
    assert (settings.k3s.args, settings.k3s_agent.args) == (("--disable=traefik",), ())
    assert not settings.failover.is_on
    assert own == [
        {"tls-san+": ["a"], "write-kubeconfig-mode": "644"},
        None,
        {"node-label+": ["gpu=yes"], "node-external-ip": "192.0.2.99"},
    ]


def test_a_masked_value_comes_from_the_file_of_k3s(paths, golden) -> None:
    server = node(1, f"server --etcd-s3-secret-key {MASKED}")
    assert refusal(adopted, paths, server).replace(str(paths.config), "FILE") == golden
    paths.config.write_text("etcd-s3-secret-key: hunter22\n")
    settings, own = adopted(paths, server)
    assert (settings.k3s.args, own) == (("--etcd-s3-secret-key=hunter22",), [None])
    assert "hunter22" not in refusal(
        local.plan_adoption, node(2, "server"), UNIT, [], settings, paths
    )


def test_servers_that_differ_are_refused(paths, golden) -> None:
    assert refusal(adopted, paths, node(1, "server --disable traefik"), node(2, "server")) == golden


def test_each_shape_that_meshd_cannot_run_is_named(golden) -> None:
    lines = (
        *(f"--datastore-endpoint {MASKED}", "--disable-etcd", "--rootless", "-d /mnt/data/k3s"),
        *("--https-listen-port 7443", f"--vpn-auth {MASKED}", "--flannel-iface edgevpn0"),
    )
    nodes = [node(number, f"server {line}") for number, line in enumerate(lines)]
    nodes += [node(8, "agent", "2001:db8::1"), node(9, "server", K3S_DATASTORE_ENDPOINT=MASKED)]
    assert all(map(flags.unsupported, nodes))
    assert refusal(survey.require_supported, nodes) == golden
    older = node(1, "server --rootless false", K3S_DATA_DIR=f"{flags.DATA_DIR}/data/abc")
    assert flags.unsupported(older) is None


def test_a_member_that_is_down_a_learner_or_without_a_node_is_named(golden) -> None:
    whole = cluster(*(node(number, "server") for number in range(1, 5)))
    survey.require_healthy(whole)
    members = (*whole.members[:3], replace(whole.members[3], is_voter=False))
    broken = replace(whole, nodes=whole.nodes[1:], members=members, responding={"192.0.2.2"})
    assert refusal(survey.require_healthy, broken) == golden


def test_a_service_is_refused_unless_its_restart_changes_nothing_else(paths) -> None:
    def code(unit: K3sUnit, binary: Path = Path("/bin/sh")) -> str:
        return refusal(local.running_unit, [unit], paths, binary)[6:15]

    running = replace(UNIT, pid=os.getpid())
    assert local.running_unit([UNIT, running], paths, Path("/bin/sh")) is running
    assert code(UNIT) == "MESH-5044"
    assert code(replace(running, ends_containers=True)) == "MESH-5045"
    assert code(running, Path("/bin/true")) == "MESH-5045"
    (link := paths.data_dir / "link").symlink_to("/bin/sh")
    assert local.running_unit([running], paths, link) is running
    (new := paths.data_dir / "k3s").touch()
    assert code(replace(running, argv=(str(new), "server")), new) == "MESH-5047"
    paths.config.write_text("debug: true\n")
    assert code(running) == "MESH-5047"


def test_the_dry_run_names_what_a_dead_machine_would_take_with_it(golden) -> None:
    def pod(name: str, number: int, kind: str = "ReplicaSet") -> dict:
        meta = {"name": "p", "namespace": "home", "labels": {"pod-template-hash": "abc"}}
        meta["ownerReferences"] = [{"kind": kind, "name": f"{name}-abc"}]
        return {
            "metadata": meta,
            "spec": {"nodeName": f"pi-{number}", "containers": [{"image": name}]},
        }

    terms = [{"matchExpressions": [{"operator": "In", "values": ["pi-2"]}]}]
    spec = {"nodeAffinity": {"required": {"nodeSelectorTerms": terms}}}
    contents = risks.Contents(
        pods=(pod("web", 1), pod("web", 2), pod("wiki", 2), pod("kube-vip", 1, "DaemonSet")),
        volumes=({"spec": spec | {"claimRef": {"namespace": "home", "name": "photos"}}},),
    )
    second = node(2, "server --node-taint a:NoSchedule", K3S_URL="https://pi-1:6443")
    found = cluster(node(1, "server --tls-san a"), second, node(3, "agent", ready=False))
    assert (
        "\n".join((*risks.cluster_risks(found, contents), *risks.cluster_notes(found, contents)))
        == golden
    )


def test_a_chain_is_hashed_by_its_root() -> None:
    key = ec.generate_private_key(ec.SECP256R1())

    def issue(subject: str, issuer: str) -> x509.Certificate:
        names = (x509.Name.from_rfc4514_string(f"CN={one}") for one in (issuer, subject))
        dates = (
            one.replace(tzinfo=None) for one in (credentials.NOT_BEFORE, credentials.NOT_AFTER)
        )
        return x509.CertificateBuilder(*names, key.public_key(), 1, *dates).sign(key, SHA256())

    chain = issue("server", "middle"), issue("root", "root"), issue("middle", "root")
    bundle = b"".join(one.public_bytes(Encoding.PEM) for one in chain)
    assert credentials.hash_ca(bundle) == chain[1].fingerprint(SHA256()).hex()


def test_adopted_names_stay_apart() -> None:
    assert [*map(without_suffix, ("pi-1", "pi-2", "pi-1-0123abcd"))] == ["pi-1", "pi-2", "pi-1"]


def test_a_file_of_kairos_loses_only_the_clusters_sections() -> None:
    rest = "users:\n- name: kairos\nstages: {boot: [{files: [{permissions: 0644}]}]}\n"
    text = f"#cloud-config\np2p: {{network_token: old}}\n{rest}kubevip: {{eip: 192.0.2.50}}\n"
    assert kairos.without_sections(text) == f"#cloud-config\n{rest}"
