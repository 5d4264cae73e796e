"""`--via`, with an `ssh` that hands its command to a local shell, as sshd does."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from meshd.cli import GROUPS, INTERNAL, VERBS

SSH = 'for last; do :; done; echo "a profile that talks"; exec sh -c "$last"'
HOSTILE = "-a b'\"; $(exit 9) \\"


@pytest.fixture
def program(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    def write(name: str, script: str) -> None:
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)

    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.chdir(tmp_path)
    write("ssh", SSH)
    write("sudo", "exit 1")
    write("meshd", 'printf "%s\\n" $MESHD_VIA "$@"; exit 5')
    return write


@pytest.mark.parametrize(
    ("words", "remote"),
    [
        (["status", "--via", "n1", "-ojson", "-w"], ["status", "--output=json", "-w"]),
        (["--via", "n1", "node", "remove", "--", HOSTILE], ["node", "remove", "--", HOSTILE]),
        (["--via=n1", "plan", "--lose", "a", "--lose=-b"], ["plan", "--lose=a", "--lose=-b"]),
    ],
)
def test_words_and_the_exit_code_pass_unchanged(meshd, program, words, remote) -> None:
    done = meshd(*words)
    assert (done.code, done.out.splitlines()) == (5, remote)


def test_the_variable_leaves_local_commands_local(meshd, program, monkeypatch) -> None:
    monkeypatch.setenv("MESHD_VIA", "n1")
    assert meshd("events").out == "events\n"
    for line in ("config init a", "config validate a", "version", "token new", "status --help"):
        assert meshd(*line.split()).code == 0, line


def test_an_input_file_is_copied_privately_and_removed(meshd, program) -> None:
    Path(HOSTILE).write_text("secret\n")
    program("meshd", 'f=${2#*=}; cat "$f"; stat -c %a "$f"; printf %s "$f"')
    content, mode, copy = meshd("up", f"--config={HOSTILE}", "--via", "n1").out.splitlines()
    assert (content, mode, Path(copy).parents[1].exists()) == ("secret", "600", False)


@pytest.mark.parametrize(("remote", "local"), [(0, 0), (4, 4), (255, 3), (127, 3)])
def test_an_output_file_appears_only_if_it_is_complete(meshd, program, remote, local) -> None:
    program("meshd", f"printf 'a\\r\\n\\0b'; exit {remote}")
    assert meshd("backup", "out.zip", "--via", "n1").code == local
    found = [(one.read_bytes(), one.stat().st_mode & 0o777) for one in Path().glob("*out.zip*")]
    assert found == [(b"a\r\n\0b", 0o600)] * (not remote)


@pytest.mark.parametrize("host", ["-oProxyCommand=x", "a b", "a'b", "root@-x", "$(x)", "root@"])
def test_a_host_that_is_no_name_never_reaches_ssh(meshd, program, host) -> None:
    program("ssh", "touch reached")
    assert meshd("status", f"--via={host}").code == 2
    assert meshd("deploy", "--k3s=none", "--", host).code == 2
    assert not Path("reached").exists()


def test_deploy_quotes_ssh_for_each_host_and_writes_nothing(meshd, program) -> None:
    program("ssh", "echo 'Host key verification failed.' >&2; exit 255")
    done = meshd("deploy", "--k3s=none", *(f"n{number}" for number in range(20)))
    assert (done.code, done.err.count("Host key verification failed.")) == (1, 20)
    assert not Path("meshd.yaml").exists()


@pytest.mark.parametrize("line", ["status", "logs", "ui", "kubeconfig", "backup", "doctor"])
def test_a_laptop_is_never_told_to_join(meshd, monkeypatch, tmp_path, line) -> None:
    monkeypatch.setattr("meshd.cli.client.RUN_DIR", tmp_path)
    monkeypatch.setattr("meshd.cli.client.MACHINE_TRACES", ())
    done = meshd(line)
    assert "--via" in done.out + done.err
    assert "meshd up" not in done.out + done.err


def test_help_lists_each_command_once_unless_it_is_internal() -> None:
    assert sorted(sum(GROUPS.values(), INTERNAL)) == sorted(VERBS)
