"""Commands run without root, on a machine where root runs meshd, suggest sudo."""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from meshd.cli.help.examples import first_example
from tests.cli.fake_daemon import running
from tests.cli.test_examples import COMMANDS
from tests.timeouts import WAIT_MAX_S

NOBODY = 65534
DOCUMENTED = range(7)
"""The exit codes that `meshd --help` documents."""

COMMANDS_OF_ALL = [
    first_example(path) or path
    for path, command in COMMANDS.items()
    if not isinstance(command, click.Group)
    and "demo" not in path
    and path != "meshd deploy"  # It acts on other machines.
    and path not in {"meshd k3s-gate", "meshd kairos-provider", "meshd fleet serve"}
]
"""Omits the lab (a separate program), service-only commands and the long-running fleet server."""

FOR_EVERYBODY = {
    *("meshd admin-key new", "meshd admin-key show", "meshd bundle", "meshd completion"),
    *("meshd config", "meshd explain MESH", "meshd token"),
    *("meshd version", "meshd daemon", "meshd fleet", "meshd manual"),
    "meshd restore backup.zip --dry-run",
}
"""Commands that need no root access. The daemon can run in any user's directories, too."""


@pytest.fixture(scope="module")
def machine() -> Iterator[Path]:
    """Fake a machine whose daemon, state and configuration belong to root."""
    if os.geteuid() != 0:
        pytest.skip("needs root, to be somebody else")
    here = Path(__file__).resolve()
    if not all(one.stat().st_mode & 0o5 == 0o5 for one in here.parents):
        pytest.skip(f"others may not read {here}")
    with tempfile.TemporaryDirectory(prefix="meshd-") as name:
        folder = Path(name)
        folder.chmod(0o755)
        for private in ("state", "config"):
            (folder / private).mkdir(mode=0o700)
        for public in ("run", "own"):
            (folder / public).mkdir(mode=0o755)
        (folder / "state/identity.key").write_text("secret")
        (folder / "meshd.yaml").write_text("#cloud-config\n")
        (folder / "meshd.yaml").chmod(0o600)
        os.chown(folder / "own", NOBODY, NOBODY)
        with running(folder / "run"), running(folder / "run", "ro.sock"):
            for socket in (folder / "run").iterdir():
                socket.chmod(0o600)
            yield folder


def run_as_nobody(command: str, machine: Path) -> subprocess.CompletedProcess[str]:
    variables = {"MESHD_STATE_DIR": "state", "MESHD_RUN_DIR": "run", "HOME": "own"}
    return subprocess.run(
        [sys.executable, "-P", "-m", "meshd.cli", *shlex.split(command)[1:]],
        cwd=machine / "own", user=NOBODY, group=NOBODY, extra_groups=[], timeout=WAIT_MAX_S,
        env=os.environ | {name: str(machine / where) for name, where in variables.items()},
        stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False,
    )  # fmt: skip


@pytest.mark.parametrize("command", sorted(set(COMMANDS_OF_ALL)))
def test_without_root_each_command_says_sudo(command: str, machine: Path) -> None:
    ran = run_as_nobody(command, machine)
    assert "Traceback" not in ran.stderr
    assert ran.returncode in DOCUMENTED
    if not command.startswith(tuple(FOR_EVERYBODY)):
        assert ran.returncode == (1 if command == "meshd doctor" else 4), ran.stderr
        assert "sudo" in ran.stdout + ran.stderr


@pytest.mark.parametrize(
    "command",
    [
        "meshd config validate ../meshd.yaml",
        "meshd config show ../meshd.yaml",
        "meshd token inspect ../meshd.yaml",
        "meshd kubeconfig --key ../meshd.yaml",
        "meshd admin-key show ../meshd.yaml",
        "meshd admin-key new ../config/key",
        "meshd support ../config/report.tar.gz",
    ],
)
def test_an_unreadable_root_file_suggests_sudo(command: str, machine: Path) -> None:
    for socket in (machine / "run").iterdir():
        socket.chmod(0o666)  # As for a member of the group meshd.
    ran = run_as_nobody(command, machine)
    assert "Traceback" not in ran.stderr
    assert ran.returncode in DOCUMENTED[1:]
    assert "sudo" in ran.stderr


def test_a_member_of_the_group_reads_and_changes_nothing(machine: Path) -> None:
    (machine / "run/meshd.sock").chmod(0o600)
    (machine / "run/ro.sock").chmod(0o666)
    assert run_as_nobody("meshd status", machine).returncode == 0
    ran = run_as_nobody("meshd node remove n2", machine)
    assert (ran.returncode, "run it with sudo" in ran.stderr) == (4, True)
