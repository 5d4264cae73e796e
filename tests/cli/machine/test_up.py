"""`meshd up` with a fake service manager. `tests/services` covers it with a real one."""

from __future__ import annotations

import os
import shlex
from pathlib import Path
from types import SimpleNamespace

import pytest
from syrupy.assertion import SnapshotAssertion

from meshd.config.install import in_merge_order
from meshd.k3s.datadir.credentials import prepare_secrets
from meshd.k3s.install.preflight import DISK_MIN_BYTES, preflight_error
from tests.cli.conftest import Machine, Meshd
from tests.cli.fake_daemon import FORMED, FakeDaemon
from tests.k3s.harness.release_server import fake_binary

STARTED = ["daemon-reload", "enable meshd.service", "restart meshd.service"]


def test_the_second_time_there_is_nothing_to_do(
    meshd: Meshd, machine: Machine, daemon: FakeDaemon
) -> None:
    first = meshd("up", "--config", str(machine.given))
    assert first.code == 0, first.err
    assert machine.placed.read_bytes() == machine.given.read_bytes()
    assert machine.placed.stat().st_mode & 0o777 == 0o600
    assert machine.systemd.calls() == STARTED
    for again in (["up", "--config", str(machine.given)], ["up"]):
        ran = meshd(*again)
        assert ran.code == 0, ran.err
        assert "nothing to do" in ran.out
        assert machine.systemd.calls() == []


def test_a_dry_run_shows_all_steps_and_does_none(
    meshd: Meshd, machine: Machine, golden: SnapshotAssertion
) -> None:
    ran = meshd("up", "--dry-run", "--config", str(machine.given))
    assert ran.code == 0
    assert ran.out.splitlines() == golden
    assert machine.is_untouched()


def test_up_requires_root(meshd: Meshd, machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    ran = meshd("up", "--config", str(machine.given))
    assert (ran.code, "MESH-7060" in ran.err) == (4, True)
    assert machine.is_untouched()


@pytest.mark.parametrize(
    ("content", "says"),
    [
        (None, "meshd config init"),
        ("#cloud-config\np2p:\n  network_token: meshd1qq\n", "given.yaml:3:18"),
        ("p2p: {}\n", "make `#cloud-config` its first line"),
    ],
)
def test_up_requires_a_valid_configuration(
    meshd: Meshd, machine: Machine, content: str | None, says: str
) -> None:
    named = []
    if content is not None:
        machine.given.write_text(content)
        named = ["--config", str(machine.given)]
    ran = meshd("up", *named)
    assert (ran.code, ran.out) == (6, "")
    assert says in ran.err
    assert machine.is_untouched()


def test_errors_in_other_files_are_found_before_the_new_one_is_installed(
    meshd: Meshd, machine: Machine
) -> None:
    (machine.folder / "oem").mkdir()
    (machine.folder / "oem/old.yaml").write_text("#cloud-config\np2p: [\n")
    ran = meshd("up", "--config", str(machine.given))
    assert (ran.code, "oem/old.yaml:" in ran.err) == (6, True)
    assert machine.is_untouched()


def test_on_kairos_its_agent_hands_the_file_over(
    meshd: Meshd, machine: Machine, monkeypatch: pytest.MonkeyPatch, golden: SnapshotAssertion
) -> None:
    oem, agent = machine.folder / "oem", machine.folder / "kairos-agent"
    monkeypatch.setattr("meshd.config.sources.files.KAIROS_DIR", oem)
    monkeypatch.setattr("meshd.cli.machine.up.KAIROS_AGENT", agent)
    (machine.folder / "kairos").touch()
    agent.touch()
    ran = meshd("up", "--config", str(machine.given), "--dry-run")
    assert ran.code == 0
    written, told = ran.out.splitlines()[:2]
    assert written == f"to do: write {oem}/meshd.yaml"
    assert told == golden


@pytest.mark.parametrize(
    ("place", "trace"),
    [("server/tls", "server/db/etcd/member/wal/0.wal"), ("agent", "agent/client-kubelet.crt")],
)
def test_a_cluster_that_meshd_did_not_make_is_named_and_left_alone(
    meshd: Meshd, machine: Machine, place: str, trace: str
) -> None:
    secrets = prepare_secrets(machine.folder / "theirs")
    for file, content in (
        (f"{place}/server-ca.crt", dict(secrets.tls)["server-ca.crt"]),
        (trace, b""),
    ):
        path = machine.folder / "data" / file
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
    ran = meshd("up", "--config", str(machine.given))
    assert (ran.code, ran.out) == (4, "")
    assert f"K10{secrets.ca_hash[:12]}" in ran.err
    assert "h old (created 20" in ran.err
    assert machine.is_untouched()


def test_where_k3s_is_missing_the_command_is_named_that_installs_it(
    meshd: Meshd, machine: Machine
) -> None:
    (machine.folder / "k3s").unlink()
    ran = meshd("up", "--config", str(machine.given))
    assert ran.code == 1
    assert "INSTALL_K3S_SKIP_ENABLE=true INSTALL_K3S_SKIP_START=true sh -" in ran.err
    assert machine.is_untouched()


def test_a_missing_k3s_is_installed_from_a_directory(
    meshd: Meshd,
    machine: Machine,
    daemon: FakeDaemon,
    monkeypatch: pytest.MonkeyPatch,
    golden: SnapshotAssertion,
) -> None:
    program = machine.folder / "k3s"
    program.unlink()
    monkeypatch.setattr("meshd.k3s.install.airgap.BINARY", program)
    stick = machine.folder / "stick"
    (stick / "images").mkdir(parents=True)
    (stick / "k3s").write_text("k3s")
    (stick / "images/pause.tar").write_text("pause")
    ran = meshd("up", "--config", str(machine.given), "--k3s-from", str(stick))
    assert ran.code == 0, ran.err
    assert (program.read_text(), program.stat().st_mode & 0o777) == ("k3s", 0o755)
    assert (machine.folder / "data/agent/images/pause.tar").read_text() == "pause"
    again = meshd("up", "--k3s-from", str(stick))
    assert ("nothing to do" in again.out, again.err) == (True, "")

    newest = fake_binary("v1.34.2+k3s1")
    (stick / "k3s").write_bytes(newest)
    (stick / "images/pause.tar").write_text("a newer pause")
    newer = meshd("up", "--k3s-from", str(stick))
    assert (newer.code, program.read_bytes()) == (0, newest)
    assert newer.out.index("pause.tar") < newer.out.index(f"to {program}")

    (stick / "k3s").write_bytes(fake_binary("v1.34.1+k3s1"))
    older = meshd("up", "--k3s-from", str(stick))
    assert (older.code, program.read_bytes()) == (0, newest)
    assert older.err == golden


def test_a_config_is_replaced_only_by_one_for_the_same_network(
    meshd: Meshd, machine: Machine, daemon: FakeDaemon
) -> None:
    assert meshd("up", "--config", str(machine.given)).code == 0
    machine.systemd.calls()
    with machine.given.open("a") as file:
        file.write("# Another line.\n")
    assert meshd("up", "--config", str(machine.given)).code == 0
    assert machine.systemd.calls() == STARTED
    kept = machine.placed.read_bytes()
    assert kept == machine.given.read_bytes()

    other = machine.folder / "other.yaml"
    assert meshd("config", "init", str(other)).code == 0
    ran = meshd("up", "--config", str(other))
    assert (ran.code, "MESH-1044" in ran.err) == (6, True)
    assert machine.placed.read_bytes() == kept
    assert machine.systemd.calls() == []


def test_run_from_a_copy_of_the_repository_it_makes_the_services_itself(
    meshd: Meshd, machine: Machine, daemon: FakeDaemon
) -> None:
    machine.systemd.set_installed(known=False)
    ran = meshd("up", "--config", str(machine.given))
    assert ran.code == 0, ran.err
    unit = (machine.folder / "units/meshd.service").read_text()
    (start,) = (line for line in unit.splitlines() if line.startswith("ExecStart="))
    program, verb = shlex.split(start)[-2:]
    assert (program.endswith("/meshd/cli/__main__.py"), verb) == (True, "daemon")
    assert (machine.folder / "units/k3s.service.d/50-meshd.conf").exists()
    assert machine.systemd.calls() == STARTED


@pytest.mark.parametrize(
    ("architecture", "free", "says"),
    [
        ("x86_64", DISK_MIN_BYTES, None),
        ("aarch64", None, None),
        ("riscv64", None, "riscv64"),
        ("x86_64", DISK_MIN_BYTES - 1, "1023 MiB are free"),
    ],
)
def test_a_failed_preflight_check_names_the_missing_requirement(
    architecture: str, free: int | None, says: str | None
) -> None:
    why = preflight_error(architecture, free)
    assert (why and why.exit_code) == (None if says is None else 4)
    assert says is None or (why is not None and says in why.what)


@pytest.mark.parametrize(
    ("there", "expected"),
    [
        ([], ["given"]),
        (["/oem/z.yaml"], ["/oem/z.yaml", "given"]),
        (
            ["/oem/z.yaml", "/etc/meshd/config.d/a.yaml", "/etc/meshd/config.d/z.yaml"],
            ["/oem/z.yaml", "/etc/meshd/config.d/a.yaml", "given", "/etc/meshd/config.d/z.yaml"],
        ),
        (["/etc/meshd/config.d/meshd.yaml"], ["given"]),
    ],
)
def test_a_file_is_checked_among_the_others_in_their_order(
    there: list[str], expected: list[str]
) -> None:
    place = Path("/etc/meshd/config.d/meshd.yaml")
    found = in_merge_order([Path(one) for one in there], Path("given"), place)
    assert found == [Path(one) for one in expected]


NO_VIP = {**FORMED, "vip": {**FORMED["vip"], "problem": "does not answer: why"}}


def test_up_waits_for_the_vip_that_kubeconfig_needs(
    meshd: Meshd,
    machine: Machine,
    daemon: FakeDaemon,
    monkeypatch: pytest.MonkeyPatch,
    golden: SnapshotAssertion,
) -> None:
    monkeypatch.setattr("meshd.cli.cluster.wait.POLL_INTERVAL_S", 0.0)
    answers = [NO_VIP, NO_VIP, NO_VIP, FORMED, FORMED]
    daemon.status = lambda: answers.pop(0)
    ran = meshd("up", "--config", str(machine.given))
    assert (ran.code, answers) == (0, [])
    assert "`meshd status`" in ran.out
    assert ran.out == golden


def test_an_unassigned_vip_is_reported_but_is_not_a_failure(
    meshd: Meshd, machine: Machine, daemon: FakeDaemon, golden: SnapshotAssertion
) -> None:
    daemon.status = NO_VIP
    ran = meshd("up", "--config", str(machine.given), "--timeout", "0")
    assert ran.code == 0
    assert "`meshd status`" in ran.out
    assert ran.out == golden


def beside_a_dead_server(**dead: object) -> dict:
    server, own, _ = FORMED["nodes"]
    return {
        **FORMED,
        "node": {**FORMED["node"], "role": "worker"},
        "cluster": {**FORMED["cluster"], "control_plane_ready": 2},
        "nodes": [server, server, {**server, "state": "failed", **dead}, {**own, "role": "worker"}],
    }


def test_a_new_worker_does_not_wait_for_a_dead_server(
    meshd: Meshd, machine: Machine, daemon: FakeDaemon, golden: SnapshotAssertion
) -> None:
    daemon.status = beside_a_dead_server()
    ran = meshd("up", "--config", str(machine.given))
    assert ran.code == 0
    assert ran.out == golden
    assert "ready:" not in ran.out, "that word lets people take the next server down"
    assert ran.out.endswith(f"{FORMED['headline']['detail']}\n")


@pytest.mark.parametrize(
    ("is_new", "more", "dead"),
    [
        (False, [], {}),
        (True, ["--timeout", "20m"], {}),
        (True, [], {"replaced_by": "12D3KooWAAAA1111"}),
        (True, [], {"removed": True}),
        (True, [], {"state": "left"}),
    ],
)
def test_up_still_blocks_during_a_manual_rolling_update(
    meshd: Meshd,
    machine: Machine,
    daemon: FakeDaemon,
    *,
    is_new: bool,
    more: list,
    dead: dict,
    golden: SnapshotAssertion,
) -> None:
    if not is_new:
        assert meshd("up", "--config", str(machine.given)).code == 0
    answers = [beside_a_dead_server(**dead), FORMED, FORMED]
    daemon.status = lambda: answers.pop(0) if answers[1:] else answers[0]
    ran = meshd("up", "--config", str(machine.given), *more)
    assert "`meshd status`" in ran.out
    assert ran.out == golden


def test_it_says_that_it_replaces_a_file_and_restarts_meshd(
    meshd: Meshd, machine: Machine, daemon: FakeDaemon, golden: SnapshotAssertion
) -> None:
    assert meshd("up", "--config", str(machine.given)).code == 0
    machine.placed.write_text(f"{machine.placed.read_text()}# Edited here.\n")
    assert meshd("up", "--config", str(machine.given), "--dry-run").out.splitlines() == golden


def test_up_waits_until_the_peers_have_reconnected(
    meshd: Meshd, machine: Machine, daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshd.cli.cluster.wait.POLL_INTERVAL_S", 0.0)
    unlinked = {**FORMED, "nodes": [*FORMED["nodes"][:2], FORMED["nodes"][2] | {"path": None}]}
    answers = [*[unlinked] * 5, FORMED]
    daemon.status = lambda: answers.pop(0)
    ran = meshd("up", "--config", str(machine.given))
    assert (ran.code, answers) == (0, [])


@pytest.mark.parametrize("afterwards", ["absent", "ready"])
def test_the_timeout_error_names_a_crash_looping_k3s(
    meshd: Meshd,
    machine: Machine,
    daemon: FakeDaemon,
    monkeypatch: pytest.MonkeyPatch,
    *,
    afterwards: str,
    golden: SnapshotAssertion,
) -> None:
    said = "again and again: k3s ended with code 2, saying: line 3: syntax error"
    now = [0.0]
    clock = SimpleNamespace(monotonic=lambda: now[0], sleep=lambda _: now.__setitem__(0, 600.0))
    monkeypatch.setattr("meshd.cli.cluster.wait.time", clock)

    def status() -> dict:
        k3s = {"k3s": afterwards} if now[0] else {"k3s": "failed", "waiting_for": said}
        genesis = {**FORMED["genesis"], "phase": "gathering", "initialiser": None}
        return {
            **FORMED,
            "genesis": genesis,
            "cluster": {**FORMED["cluster"], "control_plane_ready": 0},
            "nodes": [{**FORMED["nodes"][0], **k3s}, FORMED["nodes"][1]],
        }

    daemon.status = status
    ran = meshd("up", "--config", str(machine.given))
    error = ran.err.partition("error[MESH-7016]")[2]
    assert (ran.code) == (5)
    assert error == golden
    is_named = afterwards != "ready"
    assert ("k3s failed on n2" in error, f"n2: {said}" in error) == (is_named, is_named)


def test_a_pipe_is_refused_and_no_empty_file_is_placed(meshd: Meshd, machine: Machine) -> None:
    reading, writing = os.pipe()
    os.write(writing, machine.given.read_bytes())
    os.close(writing)
    ran = meshd("up", "--config", f"/dev/fd/{reading}", "--timeout", "0s")
    os.close(reading)
    assert machine.is_untouched()
    assert "is not a regular file" in ran.err
