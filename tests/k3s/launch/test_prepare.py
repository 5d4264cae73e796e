from __future__ import annotations

import json
import os
from dataclasses import replace
from itertools import count
from pathlib import Path

import pytest
from syrupy.assertion import SnapshotAssertion

from ledger import NodeId
from meshd.config.schema.keys import K3sArguments
from meshd.domain.events import DesiredState
from meshd.k3s.datadir.markers import read_disk
from meshd.k3s.datadir.paths import K3sPaths
from meshd.k3s.launch.command import Launch
from meshd.k3s.launch.host_facts import HostFacts
from meshd.k3s.launch.prepare import K3sTokens, Preparer
from meshd.k3s.reconcile.state import MARK_NAME
from meshd.k3s.reconcile.steps import Configure
from roles import Wait
from tests.k3s.harness.bench import (
    ADDRESSES,
    AUTHORITIES,
    N1,
    N2,
    N4,
    NAMES,
    SECRETS,
    SETTINGS,
    initialiser,
    make_host_facts,
    make_interface,
    make_preparer,
    plan,
    sealed,
    server,
    tree,
    worker,
)
from tests.k3s.harness.disk import configure, create_database, drop_in, obstacle, prepare_k3s
from tests.k3s.harness.fakes.power_cut import power_cut_before


def test_an_initialiser_is_prepared_with_marker_cas_and_token(tmp_path: Path) -> None:
    assert isinstance(prepare_k3s(tmp_path, N1, initialiser()), Launch)
    mark = json.loads((tmp_path / "data/server" / MARK_NAME).read_bytes())
    assert (mark["cluster_id"], mark["generation"]) == (plan().cluster_id, 1)
    assert mark["node_name"] == NAMES[N1]
    for name, content in AUTHORITIES:
        assert (tmp_path / "data/server/tls" / name).read_bytes() == content
    token = (tmp_path / "state/cluster/token").read_text(encoding="ascii")
    assert token == f"K10{SECRETS.ca_hash}::server:{SECRETS.server_token}"
    assert drop_in(tmp_path)["cluster-init"] is True


def test_secrets_that_differ_from_the_plan_start_no_cluster(
    tmp_path: Path, golden: SnapshotAssertion
) -> None:
    held = [SECRETS]
    work = replace(make_preparer(N1, tmp_path), secrets=lambda: held[0])
    tokens = work.tokens(initialiser())
    assert isinstance(tokens, K3sTokens)
    held[0] = replace(SECRETS, server_token="0e" * 32)  # Renewed meanwhile.
    assert obstacle(prepare_with(work, N1), "failed") == golden
    step = Configure(initialiser(), ADDRESSES[N1], None, has_database=False)
    with pytest.raises(OSError, match="state was lost"):
        work.configure(step, tokens, make_host_facts(N1))
    assert tree(tmp_path) == {}
    held[0] = SECRETS
    assert isinstance(prepare_with(work, N1), Launch)


def test_a_power_cut_during_preparation_is_harmless(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    whole = tmp_path / "whole"
    prepare_k3s(whole, N1, initialiser())
    expected = tree(whole / "data")
    monkeypatch.setattr(os, "fsync", lambda _: None)
    for call in count():
        folder = tmp_path / str(call)
        folder.mkdir()
        with power_cut_before(call, monkeypatch, folder) as made:
            prepare_k3s(folder, N1, initialiser())
        cut = "cut" in made
        mark = folder / "data/server" / MARK_NAME
        note = folder / "state/cluster/started" / plan().cluster_id
        if (folder / "etc/config.yaml.d/50-meshd.yaml").exists():
            assert note.exists(), "the drop-in came before the note of a first start"
        assert mark.exists() or not note.exists(), "the note came before the mark"
        assert cut or note.exists(), "what was prepared is durable"
        # The next start of the daemon resumes.
        assert isinstance(prepare_k3s(folder, N1, initialiser()), Launch)
        after = {n: c for n, c in tree(folder / "data").items() if not n.endswith(".new")}
        assert after == expected
        if not cut:
            break
    assert call > 60


def test_preparing_again_changes_no_file(tmp_path: Path) -> None:
    prepare_k3s(tmp_path, N1, initialiser())
    before = {path: path.stat().st_mtime_ns for path in tmp_path.rglob("*") if path.is_file()}
    prepare_k3s(tmp_path, N1, initialiser())
    assert before == {p: p.stat().st_mtime_ns for p in tmp_path.rglob("*") if p.is_file()}


def test_a_worker_never_gets_the_server_token(tmp_path: Path) -> None:
    assert isinstance(prepare_k3s(tmp_path, N4, worker()), Launch)
    token = (tmp_path / "state/cluster/token").read_text(encoding="ascii")
    assert token == f"K10{SECRETS.ca_hash}::node:{SECRETS.agent_token}"
    assert not any(SECRETS.server_token.encode() in text for text in tree(tmp_path).values())


def test_no_cas_are_written_for_a_joining_server(tmp_path: Path) -> None:
    assert isinstance(prepare_k3s(tmp_path, N2, server()), Launch)
    assert not (tmp_path / "data/server/tls").exists()
    assert drop_in(tmp_path)["server"] == f"https://{ADDRESSES[N1]}:6443"


def test_no_vip_and_no_manifest_before_the_cluster_is_formed(tmp_path: Path) -> None:
    users = tmp_path / "data/server/manifests/mine/app.yaml"
    users.parent.mkdir(parents=True)
    users.write_text("kind: Namespace\n")
    prepare_k3s(tmp_path, N1, initialiser())
    manifests = tmp_path / "data/server/manifests"
    assert set(tree(manifests)) == {"mine/app.yaml", "mine/app.yaml.skip"}
    create_database(tmp_path)
    (manifests / "coredns.yaml").write_text("of k3s itself\n")
    prepare_k3s(tmp_path, N1, initialiser())
    assert not (manifests / "coredns.yaml.skip").exists(), "only the users' are held back"
    prepare_k3s(tmp_path, N1, initialiser(formed=True))
    assert set(tree(manifests)) == {
        "coredns.yaml", "meshd-cluster.yaml", "meshd-kube-vip.yaml", "mine/app.yaml",
    }  # fmt: skip
    assert "vip_interface" in (manifests / "meshd-kube-vip.yaml").read_text()


def test_a_manifest_that_the_user_skips_stays_skipped(tmp_path: Path) -> None:
    manifests = tmp_path / "data/server/manifests"
    manifests.mkdir(parents=True)
    for name in ("app.yaml", "app.yaml.skip"):
        (manifests / name).write_text("")
    prepare_k3s(tmp_path, N1, initialiser())
    prepare_k3s(tmp_path, N1, initialiser(formed=True))
    assert (manifests / "app.yaml.skip").exists()


@pytest.mark.parametrize(
    "foreign",
    ["db/etcd/member/wal/0.wal", "db/state.db", "tls/server-ca.crt", "token", "cred/passwd"],
)
@pytest.mark.parametrize("order", [initialiser(), server(), worker()])
def test_a_cluster_that_meshd_did_not_make_is_left_alone(
    tmp_path: Path, foreign: str, order: DesiredState, golden: SnapshotAssertion
) -> None:
    file = tmp_path / "data/server" / foreign
    file.parent.mkdir(parents=True)
    file.write_text("theirs")
    before = tree(tmp_path)
    node = {"initialiser": N1, "server": N2}.get(order.seat, N4)
    assert obstacle(prepare_k3s(tmp_path, node, order), "failed") == golden
    assert tree(tmp_path) == before


def test_an_agent_that_meshd_did_not_start_is_left_alone(
    tmp_path: Path, golden: SnapshotAssertion
) -> None:
    file = tmp_path / "data/agent/client-kubelet.crt"
    file.parent.mkdir(parents=True)
    file.write_text("theirs")
    assert obstacle(prepare_k3s(tmp_path, N4, worker()), "failed") == golden


def test_an_agent_directory_that_k3s_recreated_on_a_server_is_not_foreign(tmp_path: Path) -> None:
    prepare_k3s(tmp_path, N1, initialiser())
    (tmp_path / "data/agent" / MARK_NAME).unlink()
    (tmp_path / "data/agent/client-kubelet.crt").write_text("made anew")
    assert not read_disk(K3sPaths(data_dir=tmp_path / "data")).is_foreign
    assert isinstance(prepare_k3s(tmp_path, N1, initialiser()), Launch)
    assert (tmp_path / "data/agent" / MARK_NAME).exists()


def test_the_files_of_another_cluster_are_not_started(
    tmp_path: Path, golden: SnapshotAssertion
) -> None:
    prepare_k3s(tmp_path, N1, initialiser())
    other = replace(initialiser(), plan=replace(plan(), cluster_id="d2" * 16))
    before = tree(tmp_path)
    refused = prepare_k3s(tmp_path, N1, other)
    assert "c1c1c1c1" in obstacle(refused, "failed")
    assert obstacle(refused, "failed") == golden
    assert tree(tmp_path) == before
    assert obstacle(refused, "failed") == golden
    (tmp_path / "data").rename(tmp_path / "backup")
    assert isinstance(prepare_k3s(tmp_path, N1, other), Launch)


def test_an_sqlite_database_is_not_turned_into_a_cluster(tmp_path: Path) -> None:
    prepare_k3s(tmp_path, N1, initialiser())
    sqlite = tmp_path / "data/server/db/state.db"
    sqlite.parent.mkdir()
    sqlite.write_text("")
    assert "SQLite" in obstacle(prepare_k3s(tmp_path, N1, initialiser()), "failed")


def test_a_member_of_etcd_is_not_started_as_a_worker(
    tmp_path: Path, golden: SnapshotAssertion
) -> None:
    prepare_k3s(tmp_path, N2, server())
    create_database(tmp_path)
    order = replace(worker(), sealed=sealed(N2, "agent-token"), plan=plan(seats=(N1,)))
    assert obstacle(prepare_k3s(tmp_path, N2, order), "failed") == golden


def test_a_damaged_mark_stops_everything(tmp_path: Path, golden: SnapshotAssertion) -> None:
    prepare_k3s(tmp_path, N1, initialiser())
    (tmp_path / "data/server" / MARK_NAME).write_text('{"cluster_id": "c1')
    assert obstacle(prepare_k3s(tmp_path, N1, initialiser()), "failed") == golden


def test_k3s_is_not_started_with_another_identity(tmp_path: Path) -> None:
    prepare_k3s(tmp_path, N1, initialiser())
    other = replace(make_preparer(N1, tmp_path), node_name=lambda _: "n1-ffffffff")
    assert NAMES[N1] in obstacle(prepare_with(other, N1), "failed")


def test_a_server_keeps_its_address_for_life(tmp_path: Path) -> None:
    prepare_k3s(tmp_path, N1, initialiser())
    first, *others = plan().seats
    moved = replace(plan(), seats=(replace(first, node_ip="10.0.0.99"), *others))
    result = prepare_k3s(tmp_path, N1, replace(initialiser(), plan=moved))
    assert "10.0.0.11" in obstacle(result, "failed")


def test_a_worker_keeps_the_address_of_its_first_start(tmp_path: Path) -> None:
    prepare_k3s(tmp_path, N4, worker())
    moved = replace(make_host_facts(N4), node_ip="10.0.0.77")
    assert isinstance(configure(make_preparer(N4, tmp_path), worker(), moved), Launch)
    assert drop_in(tmp_path)["node-ip"] == ADDRESSES[N4]


def test_each_wait_has_a_reason(tmp_path: Path, golden: SnapshotAssertion) -> None:
    ground = make_preparer(N1, tmp_path)
    no_k3s = replace(ground, paths=replace(ground.paths, binary=None))
    nowhere = replace(make_host_facts(N1), environment={"MESHD_K3S_BIN": "/nonexistent/k3s"})
    assert obstacle(prepare_with(no_k3s, N1, nowhere), "waiting") == golden
    held = prepare_k3s(tmp_path, N1, replace(initialiser(), hold="this machine's clock is wrong"))
    assert "this machine's clock is wrong" in obstacle(held, "waiting")
    assert tree(tmp_path) == {}


@pytest.mark.parametrize(
    ("own", "servers", "fits_server", "fits_worker"),
    [
        ("v1.34.1+k3s1", "v1.34.7+k3s2", True, True),
        ("v1.33.4+k3s1", "v1.34.1+k3s1", False, True),
        ("v1.35.0+k3s1", "v1.34.1+k3s1", False, False),
        ("v2.0.0", "v1.34.1+k3s1", False, False),
        ("", "v1.34.1+k3s1", True, True),
        ("v1.34.1+k3s1", "", True, True),
    ],
)
def test_the_first_start_waits_for_a_version_that_fits_the_servers(
    tmp_path: Path, own: str, servers: str, *, fits_server: bool, fits_worker: bool
) -> None:
    for node, order, fits in ((N2, server(), fits_server), (N4, worker(), fits_worker)):
        ground = make_preparer(node, tmp_path / node)
        told = replace(order, servers_version=servers)
        found = configure(ground, told, replace(make_host_facts(node), version=own))
        if fits:
            assert isinstance(found, Launch)
        else:
            assert f"k3s {own} and the servers run {servers}" in obstacle(found, "waiting")


def test_a_member_is_never_kept_from_starting_by_its_version(tmp_path: Path) -> None:
    assert isinstance(prepare_k3s(tmp_path, N2, server()), Launch)
    create_database(tmp_path)
    ground = make_preparer(N2, tmp_path)
    upgrading = replace(server(), servers_version="v1.34.1+k3s1")
    newer = replace(make_host_facts(N2), version="v1.35.0+k3s1")
    assert isinstance(configure(ground, upgrading, newer), Launch)


def test_the_binary_is_found_at_the_configured_path_then_on_path(tmp_path: Path) -> None:
    ground = make_preparer(N1, tmp_path)
    ground = replace(ground, paths=replace(ground.paths, binary=None))
    named = replace(make_host_facts(N1), environment={"MESHD_K3S_BIN": "/bin/true", "PATH": "/x"})
    launched = prepare_with(ground, N1, named)
    assert isinstance(launched, Launch)
    assert launched.argv[0] == "/bin/true"
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin/k3s").symlink_to("/bin/true")
    found = replace(make_host_facts(N1), environment={"PATH": str(tmp_path / "bin")})
    launched = prepare_with(ground, N1, found)
    assert isinstance(launched, Launch)
    assert launched.argv[0] == str(tmp_path / "bin/k3s")


def test_settings_that_contradict_the_desired_state_are_reported(tmp_path: Path) -> None:
    settings = replace(SETTINGS, k3s=K3sArguments(args=("--cluster-init",)))
    assert "--cluster-init" in obstacle(
        prepare_k3s(tmp_path, N1, initialiser(), settings), "failed"
    )
    other = tmp_path / "etc/config.yaml.d/99-mine.yaml"
    other.parent.mkdir(parents=True)
    other.write_text("server: https://10.9.9.9:6443\n")
    assert "99-mine.yaml has server" in obstacle(prepare_k3s(tmp_path, N1, initialiser()), "failed")


@pytest.mark.parametrize(
    ("content", "words"),
    [
        ("server: https://10.9.9.9:6443\n---\n{}\n", "has server"),
        ("{}\n---\nserver: https://10.9.9.9:6443\n", "has server"),
        ("cluster-init: true\nx: !site 1\n", "is not YAML"),
        ("cluster-init: true\nx: 2026-99-99\n", "is not YAML"),
        ("x: [\n", "is not YAML"),
        ("x: \0\n", "is not YAML"),
    ],
)
@pytest.mark.parametrize("name", ["config.yaml", "config.yaml.d/99-site.yml"])
def test_an_unparsable_k3s_config_file_blocks_the_start(
    tmp_path: Path, name: str, content: str, words: str
) -> None:
    other = tmp_path / "etc" / name
    other.parent.mkdir(parents=True)
    other.write_text(content)
    assert f"{other} {words}" in obstacle(prepare_k3s(tmp_path, N1, initialiser()), "failed")
    other.write_text("# Nothing.\n")
    assert isinstance(prepare_k3s(tmp_path, N1, initialiser()), Launch)


def test_tokens_must_be_those_of_the_plan(tmp_path: Path, golden: SnapshotAssertion) -> None:
    ground = make_preparer(N2, tmp_path)
    assert obstacle(ground.tokens(replace(server(), sealed=())), "waiting") == golden
    forged = replace(plan(), token_commitment="00" * 32)
    assert obstacle(ground.tokens(replace(server(), plan=forged)), "failed") == golden
    theirs = sealed(N4, "server-token", "agent-token")
    assert obstacle(ground.tokens(replace(server(), sealed=theirs)), "failed") == golden
    lost = replace(plan(), ca_hash="00" * 32)
    assert (
        obstacle(make_preparer(N1, tmp_path).tokens(replace(initialiser(), plan=lost)), "failed")
        == golden
    )


def test_flannel_iface_is_set_only_if_flannel_would_pick_the_node_address() -> None:
    vip_first = make_interface("eth0", "fd00::1/64", "10.0.0.50/32", "10.0.0.11/24")
    around = replace(make_host_facts(N1), interfaces=(vip_first,))
    assert around.flannel_interface("10.0.0.11") is None
    assert around.flannel_interface("fd00::1") == "eth0"
    assert around.flannel_interface(None) is None


def prepare_with(ground: Preparer, node: NodeId, around: HostFacts | None = None) -> Launch | Wait:
    return configure(ground, initialiser(), around or make_host_facts(node))


def test_every_user_may_read_the_drop_in_which_has_no_secret(tmp_path: Path) -> None:
    own = K3sArguments(
        args=("--etcd-s3", "--etcd-s3-secret-key=hunter2", "--etcd-s3-access-key", "hunter3"),
        env=(("AWS_SECRET_ACCESS_KEY", "hunter4"),),
    )
    assert isinstance(prepare_k3s(tmp_path, N2, server(), replace(SETTINGS, k3s=own)), Launch)
    file = tmp_path / "etc/config.yaml.d/50-meshd.yaml"
    assert file.stat().st_mode & 0o777 == 0o644
    for secret in ("hunter", SECRETS.server_token, SECRETS.agent_token):
        assert secret not in file.read_text()
