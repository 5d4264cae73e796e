"""The CLI as a whole: lazy imports, error handling, and handing over to other programs."""

import json
import os
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

import click
import pytest

import meshd as package
from meshd.cli import VERBS
from meshd.cli.options import state_dir_default
from meshd.k3s.launch.command import Launch
from simulations.lab.cli import demo
from tests.cli.conftest import Meshd
from tests.cli.fake_daemon import FakeDaemon
from tests.k3s.harness.bench import N4, worker
from tests.k3s.harness.disk import prepare_k3s

HEAVY = {
    "libp2p",
    "trio",
    "cryptography",
    "msgspec",
    "yaml",
    "segno",
    "ledger",
    "roles",
    "h11",
    "starlette",
}
SHOW_MODULES = """
import json, sys
from meshd.cli import main
code = main(sys.argv[1:])
print("\\n" + json.dumps([code, sorted(name.partition(".")[0] for name in sys.modules)]))
"""


def modules_after(arguments: Sequence[str]) -> tuple[int, set[str]]:
    """Run the command in a process of its own; return its exit code and the packages loaded."""
    done = subprocess.run(
        [sys.executable, "-c", SHOW_MODULES, *arguments],
        capture_output=True, text=True, check=True,
    )  # fmt: skip
    code, names = json.loads(done.stdout.splitlines()[-1])
    return code, set(names)


@pytest.mark.parametrize(
    "verb",
    [
        ["version"],
        ["status"],
        ["ledger", "list"],
        ["events"],
        ["explain", "role"],
        ["wait", "--for", "formed"],
    ],
)
def test_frequent_commands_import_nothing_heavy(
    tmp_path: Path, daemon: FakeDaemon, verb: list[str]
) -> None:
    where = [] if verb == ["version"] else ["--run-dir", str(tmp_path)]
    code, loaded = modules_after([*verb, *where])
    assert code == 0
    assert loaded & HEAVY == set()


def test_the_gate_imports_only_the_modules_it_needs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The gate runs before every start of k3s, on machines that are busy booting."""
    launch = prepare_k3s(tmp_path, N4, worker())
    assert isinstance(launch, Launch)
    monkeypatch.setenv("K3S_CONFIG_FILE", dict(launch.environment)["K3S_CONFIG_FILE"])
    where = ["--state-dir", str(tmp_path / "state"), "--run-dir", str(tmp_path)]
    code, loaded = modules_after(["k3s-gate", "--has-fuse", *where, "--", *launch.argv])
    assert code == 0
    assert loaded & HEAVY == {"msgspec"}


def test_to_give_k3s_its_address_on_the_overlay_the_gate_loads_nothing_more() -> None:
    show = "import sys, meshd.mesh.overlay.device; print(*(n.split('.')[0] for n in sys.modules))"
    done = subprocess.run([sys.executable, "-c", show], capture_output=True, text=True, check=True)
    assert set(done.stdout.split()) & (HEAVY | {"tempfile"}) == set()


def test_the_command_starts_fast(tmp_path: Path, daemon: FakeDaemon) -> None:
    """The target is 150 ms on an idle machine; only a tenfold regression fails here."""
    times_s = []
    for _ in range(5):
        started = time.monotonic()
        subprocess.run(
            [sys.executable, "-m", "meshd.cli", "status", "--run-dir", str(tmp_path)],
            capture_output=True, check=True,
        )  # fmt: skip
        times_s.append(time.monotonic() - started)
    sys.stdout.write(f"meshd status: {min(times_s) * 1000:.0f} ms at best of 5\n")
    assert min(times_s) < 1.5


def test_help_lists_every_command_but_the_internal_ones(meshd: Meshd) -> None:
    ran = meshd("--help")
    assert ran.code == 0
    hidden = {verb for verb in VERBS if f"\n  {verb} " not in ran.out}
    assert hidden == {"daemon", "k3s-gate", "k3s-supervisor", "kairos-provider", "pre-shutdown"}


@pytest.mark.parametrize("verb", sorted(set(VERBS) - {"demo"}))
def test_every_verb_has_help(meshd: Meshd, monkeypatch: pytest.MonkeyPatch, verb: str) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    ran = meshd(verb, "--help")
    assert ran.code == 0
    assert f"Usage: meshd {verb}" in ran.out
    _, _, commands = ran.out.partition("\nCommands:\n")
    assert "..." not in commands, "a summary is cut off"


def test_version_is_the_packages(meshd: Meshd) -> None:
    assert meshd("version").out == f"meshd {package.__version__}\n"


@pytest.mark.parametrize("arguments", [("frobnicate",), ("status", "--no-such"), ("ledger", "get")])
def test_a_wrong_command_line_is_exit_2_with_a_pointer_to_help(
    meshd: Meshd, arguments: tuple[str, ...]
) -> None:
    ran = meshd(*arguments)
    assert ran.code == 2
    assert ran.err.startswith("error[MESH-7010]: ")
    assert "--help`" in ran.err


def test_without_arguments_the_help_is_shown_as_a_usage_error(meshd: Meshd) -> None:
    ran = meshd()
    assert (ran.code, ran.out) == (2, "")
    assert "Usage: meshd" in ran.err


def test_the_daemon_gets_its_paths(meshd: Meshd, monkeypatch: pytest.MonkeyPatch) -> None:
    called: list[dict[str, object]] = []

    def run_daemon(**arguments: object) -> int:
        called.append(arguments)
        return 1

    monkeypatch.setattr("meshd.daemon.run_daemon", run_daemon)
    ran = meshd(
        "daemon", "--config", "/a", "--config", "/b", "--state-dir", "/s", "--run-dir", "/r"
    )
    assert ran.code == 1
    assert called == [
        {"config": (Path("/a"), Path("/b")), "state_dir": Path("/s"), "run_dir": Path("/r")}
    ]


def test_on_kairos_the_state_directory_is_persistent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshd.cli.options.KAIROS_MARK", tmp_path / "absent")
    assert state_dir_default() == Path("/var/lib/meshd")
    monkeypatch.setattr("meshd.cli.options.KAIROS_MARK", tmp_path)
    assert state_dir_default() == Path("/usr/local/.meshd")


def test_demo_passes_all_its_arguments_to_the_lab(
    meshd: Meshd, monkeypatch: pytest.MonkeyPatch
) -> None:
    handed: list[tuple[str, ...]] = []
    monkeypatch.setattr("os.execv", lambda _, arguments: handed.append(arguments))
    arguments = ["exec", "n2", "--", "meshd", "status", "-o", "json", "--help"]
    meshd("demo", *arguments)
    assert handed == [(sys.executable, "-P", "-m", "simulations.lab", *arguments)]


def test_a_broken_pipe_is_a_quiet_failure(tmp_path: Path, daemon: FakeDaemon) -> None:
    reader, writer = os.pipe()
    os.close(reader)
    with os.fdopen(writer) as stdout:
        done = subprocess.run(
            [sys.executable, "-m", "meshd.cli", "status", "--run-dir", str(tmp_path)],
            stdout=stdout, stderr=subprocess.PIPE, text=True, check=False,
        )  # fmt: skip
    assert (done.returncode, done.stderr) == (1, "")


def test_no_summary_of_a_lab_command_is_truncated(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    # click caches the help option of the first context, so this one must have `-h`, too.
    context = click.Context(demo, **demo.context_settings)
    _, _, commands = demo.get_help(context).partition("\nCommands:\n")
    assert "up" in commands
    assert "..." not in commands
