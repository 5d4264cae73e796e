"""`meshd status`: output and exit codes."""

import json
import re
import socket
import threading
from pathlib import Path

import msgspec
import pytest
import yaml
from syrupy.assertion import SnapshotAssertion

from meshd.cli.client import Client
from meshd.errors import DaemonUnreachable
from meshd.status.headline import headline_of
from meshd.status.model import Status
from tests.cli.conftest import Meshd
from tests.cli.fake_daemon import FORMED, WAITING, FakeDaemon, Json, running


@pytest.fixture(autouse=True)
def _as_root(monkeypatch: pytest.MonkeyPatch) -> None:
    """Other users are also told to use sudo."""
    monkeypatch.setattr("os.geteuid", lambda: 0)


@pytest.mark.parametrize("recorded", [FORMED, WAITING])
def test_the_recorded_responses_match_the_daemons(recorded: Json) -> None:
    decoded = msgspec.convert(recorded, Status)
    assert json.loads(msgspec.json.encode(decoded)) == recorded
    assert headline_of(decoded) == decoded.headline


def test_the_status_table_of_a_formed_cluster(
    meshd: Meshd, daemon: FakeDaemon, golden: SnapshotAssertion
) -> None:
    ran = meshd("status")
    assert ran.out == golden
    assert (ran.code, ran.err) == (0, "")


def test_reports_have_a_line(meshd: Meshd, daemon: FakeDaemon) -> None:
    network = {**FORMED["network"], "fleet_url": "https://fleet.example.com/"}
    for reports, said in (
        ({"taken_ms": FORMED["at_ms"] - 12_000, "problem": None}, "12s ago"),
        ({"taken_ms": None, "problem": "it answers 502"}, "none yet: it answers 502"),
    ):
        daemon.status = {**FORMED, "network": network, "reports": reports}
        assert f"\nreports  to fleet.example.com, {said}\n" in meshd("status").out


def test_waiting_names_what_it_waits_for_and_is_not_healthy(
    meshd: Meshd, daemon: FakeDaemon, golden: SnapshotAssertion
) -> None:
    daemon.status = WAITING
    ran = meshd("status")
    assert ran.out == golden
    assert ran.code == 1


def test_a_single_node_network_shows_no_quorum_requirement(
    meshd: Meshd, daemon: FakeDaemon, golden: SnapshotAssertion
) -> None:
    daemon.status = {**WAITING, "network": {**WAITING["network"], "quorum": 1, "nodes_max": 1}}
    network = next(one for one in meshd("status").out.splitlines() if one.startswith("cluster"))
    assert network == golden


def test_a_new_hostname_is_shown_and_a_replaced_identity_is_hidden(
    meshd: Meshd, daemon: FakeDaemon
) -> None:
    renamed, this, former = FORMED["nodes"]
    daemon.status = {
        **FORMED,
        "nodes": [
            {**renamed, "hostname": "site-7"},
            this,
            {**former, "state": "left", "replaced_by": this["id"]},
        ],
        "headline": None,
    }
    ran = meshd("status")
    assert "n2 (hostname site-7)  server" in ran.out
    assert "cell-1" not in ran.out
    assert re.search(r"cell-1 +worker +replaced", meshd("status", "-o", "wide").out)


def test_the_configured_cluster_name_is_shown(meshd: Meshd, daemon: FakeDaemon) -> None:
    daemon.status = {**FORMED, "network": {**FORMED["network"], "name": "Shop 117,\x1b[31m Leeds"}}
    network = next(one for one in meshd("status").out.splitlines() if one.startswith("cluster"))
    assert network.startswith("cluster  Shop 117,")
    assert network.endswith(" Leeds (oak-7f3a9c12)")
    assert "\x1b" not in network


def test_a_removed_node_is_not_reported_as_missing(meshd: Meshd, daemon: FakeDaemon) -> None:
    former = {**FORMED["nodes"][2], "state": "left", "removed": True}
    daemon.status = {**FORMED, "nodes": [*FORMED["nodes"][:2], former]}
    assert "cell-1" not in meshd("status").out.partition("\nNODE")[2]
    assert re.search(r"cell-1 +worker +removed", meshd("status", "-o", "wide").out)


def test_the_next_control_plane_repair_is_shown(meshd: Meshd, daemon: FakeDaemon) -> None:
    repair = {"by": "n2", "doing": None, "waiting_for": "another machine", "then": None}
    daemon.status = {**FORMED, "repair": repair}
    assert "\nservers  waiting for another machine\n" in meshd("status").out
    daemon.status = {**FORMED, "repair": {**repair, "doing": "n5 becomes a server"}}
    assert "\nservers  n5 becomes a server\n" in meshd("status").out


@pytest.mark.parametrize(("severity", "code"), [("warning", 0), ("error", 1)])
def test_only_an_error_makes_a_formed_cluster_unhealthy(
    meshd: Meshd, daemon: FakeDaemon, severity: str, code: int
) -> None:
    item = {"code": "MESH-4001", "severity": severity, "message": "two clusters", "fix": "choose"}
    daemon.status = {**FORMED, "health": [item]}
    ran = meshd("status")
    assert ran.code == code
    assert ran.out.endswith(f"\n# {severity}[MESH-4001]: two clusters\n#   fix: choose\n")


def test_lost_nodes_that_kubernetes_still_counts_are_not_shown_as_ready(
    meshd: Meshd, daemon: FakeDaemon
) -> None:
    lost = {**FORMED["nodes"][0], "state": "failed", "path": None}
    daemon.status = {**FORMED, "nodes": [lost, *FORMED["nodes"][1:]]}
    assert ", 2 Nodes Ready   k3s" in meshd("status").out


def test_a_steady_node_whose_users_are_not_served_is_not_shown_as_steady(
    meshd: Meshd, daemon: FakeDaemon, golden: SnapshotAssertion
) -> None:
    problem = "does not answer: no server has taken it yet"
    vip = {"address": "10.0.0.50", "holder": None, "answers": False, "problem": problem}
    item = {"code": "MESH-6034", "severity": "error", "message": "m", "fix": "f"}
    daemon.status = {**FORMED, "vip": vip, "health": [item]}
    ran = meshd("status")
    assert ran.code == 1
    assert ran.out == golden
    assert f"vip      10.0.0.50 {problem}\n" in ran.out


@pytest.mark.parametrize("phase", ["claimed", "started", "formed"])
def test_the_initialiser_is_not_shown_as_started_before_the_cluster_forms(
    meshd: Meshd, daemon: FakeDaemon, phase: str, golden: SnapshotAssertion
) -> None:
    genesis = {**FORMED["genesis"], "phase": phase, "generation": 2 if phase == "formed" else 1}
    daemon.status = {**FORMED, "genesis": genesis}
    lines = meshd("status").out.splitlines()
    assert lines[4:6] == golden


def test_a_member_of_a_formed_cluster_is_not_shown_as_joining(
    meshd: Meshd, daemon: FakeDaemon, golden: SnapshotAssertion
) -> None:
    daemon.status = {**FORMED, "node": {**FORMED["node"], "phase": "joining"}}
    assert meshd("status").out == golden


def test_json_is_the_daemons_own_object(meshd: Meshd, daemon: FakeDaemon) -> None:
    assert json.loads(meshd("status", "-o", "json").out) == FORMED


def test_yaml_output_matches_json(meshd: Meshd, daemon: FakeDaemon) -> None:
    assert yaml.safe_load(meshd("status", "-o", "yaml").out) == FORMED


def test_versions_are_listed_while_they_differ_and_on_request(
    meshd: Meshd, daemon: FakeDaemon
) -> None:
    def running(*versions: str) -> Json:
        said = ({"state": "alive", "software": "meshd 0.2.0", "k3s_version": v} for v in versions)
        return {**FORMED, "nodes": [a | b for a, b in zip(FORMED["nodes"], said, strict=True)]}

    daemon.status = running("v1", "v1", "v1")
    assert "versions" not in meshd("status").out
    assert "versions meshd 0.2.0, k3s v1 on cell-1, n1, n2\n" in meshd("status", "-o", "wide").out
    daemon.status = running("v1", "v2", "v1")
    lines = "versions meshd 0.2.0, k3s v1 on cell-1, n2\n         meshd 0.2.0, k3s v2 on n1\n"
    assert lines in meshd("status").out
    assert line_of(meshd, "api").endswith(" Ready"), "the cluster has no one version"


def test_wide_adds_ids_and_reasons(meshd: Meshd, daemon: FakeDaemon) -> None:
    lines = meshd("status", "-o", "wide").out.splitlines()
    assert lines[10].endswith("K3S             ID                WAITING FOR")
    assert lines[11].endswith("starting 1m05s  12D3KooWCCCC3333  a server's answer")


def test_with_ledger_the_entries_follow(meshd: Meshd, daemon: FakeDaemon) -> None:
    assert "genesis/1/claim" in meshd("status", "--ledger").out
    content = json.loads(meshd("status", "--ledger", "-o", "json").out)
    assert [entry["seq"] for entry in content["ledger_entries"]] == [7, 1]


def test_control_characters_of_others_are_not_printed(meshd: Meshd, daemon: FakeDaemon) -> None:
    evil = {**FORMED["nodes"][0], "name": "n\x1b[2J\nx"}
    daemon.status = {**FORMED, "nodes": [evil]}
    ran = meshd("status")
    assert "\x1b" not in ran.out
    assert "n?[2J?x" in ran.out


def test_colour_is_for_terminals_without_no_color(
    meshd: Meshd, daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.delenv("NO_COLOR", raising=False)
    assert "\x1b[32msteady\x1b[0m" in meshd("status").out
    monkeypatch.setenv("NO_COLOR", "1")
    assert "\x1b" not in meshd("status").out


def test_no_daemon_is_exit_3_with_a_fix(
    meshd: Meshd, tmp_path: Path, golden: SnapshotAssertion
) -> None:
    ran = meshd("status")
    assert ran.code == 3
    assert ran.out == ""
    assert "MESH-7011" in ran.err
    assert ran.err == golden


def test_a_socket_that_a_dead_daemon_left_is_exit_3(meshd: Meshd, tmp_path: Path) -> None:
    with running(tmp_path):
        pass
    assert "Connection refused" in meshd("status").err


def test_the_read_only_socket_is_the_fallback(meshd: Meshd, tmp_path: Path) -> None:
    with running(tmp_path, "ro.sock"):
        assert meshd("status").code == 0


def test_a_user_who_may_use_neither_socket_is_exit_4(
    meshd: Meshd, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise PermissionError(13, "Permission denied")

    monkeypatch.setattr("socket.socket.connect", refuse)
    ran = meshd("status")
    assert ran.code == 4
    assert "join the group meshd" in ran.err


@pytest.mark.parametrize("said", [b"", b'HTTP/1.1 200 OK\r\n\r\n{"ki'], ids=["nothing", "a part"])
def test_a_daemon_that_ends_while_it_answers_is_exit_3(
    meshd: Meshd, tmp_path: Path, said: bytes, golden: SnapshotAssertion
) -> None:
    def answer() -> None:
        connection, _ = listener.accept()
        with connection:
            connection.recv(4096)
            connection.sendall(said)

    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(tmp_path / "meshd.sock"))
        listener.listen()
        thread = threading.Thread(target=answer)
        thread.start()
        ran = meshd("status")
        thread.join()
    assert ran.code == 3
    assert "MESH-7011" in ran.err
    assert ran.err == golden


def test_a_daemon_error_is_exit_1_with_its_message(
    meshd: Meshd, daemon: FakeDaemon, golden: SnapshotAssertion
) -> None:
    daemon.broken = 500
    ran = meshd("status")
    assert ran.code == 1
    assert "MESH-7013" in ran.err
    assert ran.err == golden


def line_of(meshd: Meshd, label: str) -> str:
    return next(line for line in meshd("status").out.splitlines() if line.startswith(label))


def test_it_counts_the_machines_that_have_used_the_token(
    meshd: Meshd, daemon: FakeDaemon, golden: SnapshotAssertion
) -> None:
    gone = {**FORMED["nodes"][0], "id": "12D3KooWDDDD4444", "state": "failed", "removed": True}
    daemon.status = {**FORMED, "nodes": [*FORMED["nodes"], gone]}
    assert line_of(meshd, "cluster") == golden
    daemon.status = {**FORMED, "network": {**FORMED["network"], "nodes_max": None}}
    assert line_of(meshd, "cluster") == "cluster  oak-7f3a9c12"
    old = [{k: v for k, v in one.items() if k != "may_vote"} for one in FORMED["nodes"]]
    daemon.status = {**FORMED, "nodes": old}
    assert line_of(meshd, "cluster") == "cluster  oak-7f3a9c12"


def test_fewer_servers_than_wanted_are_not_shown_as_complete(
    meshd: Meshd, daemon: FakeDaemon, golden: SnapshotAssertion
) -> None:
    counts = {"control_plane_ready": 2, "control_plane_seats": 2, "control_plane_wanted": 3}
    daemon.status = {**FORMED, "cluster": {**FORMED["cluster"], **counts, "nodes_ready": 1}}
    daemon.status["nodes"] = FORMED["nodes"][1:]
    assert line_of(meshd, "api") == golden


def test_a_duration_that_is_a_lower_bound_is_marked(meshd: Meshd, daemon: FakeDaemon) -> None:
    lost = {**FORMED["nodes"][0], "state": "failed", "since_before": True}
    daemon.status = {**FORMED, "nodes": [lost, *FORMED["nodes"][1:]]}
    assert "unreachable 5m00s+ " in line_of(meshd, "n2")


def test_no_fewer_nodes_are_ready_than_the_table_shows(meshd: Meshd, daemon: FakeDaemon) -> None:
    """A machine knows that it is Ready some seconds before a server has counted it."""
    daemon.status = {**FORMED, "cluster": {**FORMED["cluster"], "nodes_ready": 1}}
    assert ", 2 Nodes Ready" in line_of(meshd, "api")


def test_a_machine_whose_k3s_is_down_is_not_counted(meshd: Meshd, daemon: FakeDaemon) -> None:
    daemon.status = {**FORMED, "cluster": {**FORMED["cluster"], "nodes_ready": 3}}
    assert ", 2 Nodes Ready" in line_of(meshd, "api")


def test_a_server_whose_meshd_is_stopped_is_not_called_unready(
    meshd: Meshd, daemon: FakeDaemon, golden: SnapshotAssertion
) -> None:
    nodes = [{**FORMED["nodes"][0], "state": "left"}, *FORMED["nodes"][1:]]
    cluster = {**FORMED["cluster"], "control_plane_ready": 2}
    daemon.status = {**FORMED, "nodes": nodes, "cluster": cluster}
    assert line_of(meshd, "api") == golden


def test_builds_of_one_version_are_distinguished(
    meshd: Meshd, daemon: FakeDaemon, golden: SnapshotAssertion
) -> None:
    same = {"state": "alive", "software": "meshd 0.2.0", "k3s_version": "v1"}
    new, *old = ({**one, **same} for one in FORMED["nodes"])
    daemon.status = {**FORMED, "nodes": [new | {"build": "2026-12-26 08:25:04"}, *old]}
    text = meshd("status").out
    assert "n2" in text
    assert text == golden


def test_nodes_unobserved_since_a_meshd_restart_are_not_shown_as_down(
    meshd: Meshd, daemon: FakeDaemon, golden: SnapshotAssertion
) -> None:
    other, me, _ = FORMED["nodes"]
    unheard = {"state": "suspect", "path": None, "since_before": True}
    daemon.status = {
        **FORMED,
        "node": {**FORMED["node"], "phase": "starting"},
        "cluster": {**FORMED["cluster"], "control_plane_ready": 0, "control_plane_seats": 2},
        "nodes": [other | unheard, me | {"k3s": "waiting", "k3s_unseen": True}],
    }
    shown = meshd("status").out
    assert shown == golden
    assert shown.count("was ready\n") == 2
    assert "10.0.0.50 was held by n1\n" in shown


def test_a_worker_excluded_from_the_control_plane_is_marked(
    meshd: Meshd, daemon: FakeDaemon
) -> None:
    daemon.status = {**FORMED, "nodes": [FORMED["nodes"][2] | {"barred": True}]}
    assert "\ncell-1  worker only  " in meshd("status").out


def test_a_node_stays_counted_while_meshd_starts_there(meshd: Meshd, daemon: FakeDaemon) -> None:
    daemon.status = FORMED
    before = line_of(meshd, "api").split(", ")[1]
    back = {**FORMED["nodes"][0], "k3s": "waiting", "k3s_unseen": True}
    daemon.status = {**daemon.status, "nodes": [back, *daemon.status["nodes"][1:]]}
    assert line_of(meshd, "api").split(", ")[1] == before


def test_a_check_that_does_not_pass_has_a_line_of_its_own(meshd: Meshd, daemon: FakeDaemon) -> None:
    daemon.status = {
        **FORMED,
        "checks": {
            "pod_network": {"state": "ok", "message": "m", "detail": ""},
            "scheduler": {"state": "ok", "message": "m", "detail": ""},
            "dns": {"state": "pending", "message": "no answer", "detail": "ErrImagePull"},
        },
    }
    shown = "checks   ok: pod network, scheduler\n         pending: no answer: ErrImagePull\n"
    assert shown in meshd("status").out


def test_evidence_is_printed_as_text_between_message_and_fix(
    meshd: Meshd, daemon: FakeDaemon
) -> None:
    error = {"code": "MESH-5070", "severity": "error", "message": "m", "fix": "f"}
    daemon.status = {**FORMED, "health": [{**error, "observed": ["kubelet on n1: \x1b[2J"]}]}
    assert meshd("status").out.endswith(": m\n#   observed: kubelet on n1: ?[2J\n#   fix: f\n")


def test_a_replaced_server_is_no_worker_and_can_be_removed(
    meshd: Meshd, daemon: FakeDaemon
) -> None:
    *others, last = FORMED["nodes"]
    replaced = {**last, "role": "worker", "state": "failed", "was_server": True}
    daemon.status = {**FORMED, "nodes": [*others, replaced]}
    out = meshd("status").out
    assert re.search(rf"^{last['name']} +was server +unreachable", out, re.MULTILINE)
    assert f"`meshd node remove {last['name']} --dead`" in out
    daemon.status = {**FORMED, "nodes": [*others, {**replaced, "removed": True}]}
    assert "--dead" not in meshd("status").out


def test_the_fix_for_a_hung_daemon_is_a_restart(tmp_path: Path) -> None:
    with socket.socket(socket.AF_UNIX) as frozen:
        frozen.bind(str(tmp_path / "meshd.sock"))
        frozen.listen()
        with pytest.raises(DaemonUnreachable) as caught:
            Client(tmp_path, timeout_s=0.01).get("/v1/status")
    assert "restart it" in caught.value.fix
