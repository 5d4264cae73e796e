"""Destructive commands prompt on a terminal but not in scripts, and are never suggested."""

from __future__ import annotations

import os
import pty
import subprocess
import sys
from pathlib import Path

import click
import pytest
from syrupy.assertion import SnapshotAssertion

from meshd.cli.help import usage
from tests.cli.conftest import Machine, Meshd
from tests.cli.fake_daemon import RESIZING, FakeDaemon
from tests.cli.test_examples import COMMANDS, run

PROMPTING = {
    "meshd adopt",
    "meshd deploy",
    "meshd release",
    "meshd reset",
    "meshd down",
    "meshd node remove",
    "meshd roles set",
    "meshd bootstrap exclude",
    "meshd fleet forget",
    "meshd poweroff",
    "meshd reboot",
    "meshd upgrade",
}
"""Commands that stop k3s, demote a server, or delete a cluster's history."""

TYPES_THE_ID = {"meshd bootstrap reset", "meshd restore"}

CHANGES_NOTHING_FOR_LONG = {
    "meshd admin-key new": "writes new files only",
    "meshd config init": "writes new files only",
    "meshd fleet init": "writes new files only",
    "meshd kubeconfig": "keeps a copy of what it changes",
    "meshd node pause": "honours disruption budgets, and ends by itself",
    "meshd support": "writes new files only",
    "meshd token rotate": "the machines that are there need nothing",
    "meshd up": "replaces no file of another network",
}


@pytest.fixture
def daemon(daemon: FakeDaemon) -> FakeDaemon:
    """Show each change in status at once, so that no command waits for its timeout."""
    daemon.status = RESIZING
    return daemon


def options(path: str) -> set[str]:
    return {name for param in COMMANDS[path].params for name in param.opts}


def test_each_destructive_command_asks_for_confirmation() -> None:
    """A new command with a dry-run or force option must be added to one of the lists."""
    asks = {path for path in COMMANDS if "--yes" in options(path)}
    assert asks == PROMPTING
    harmful = {"--dry-run", "--force", "--erase", "--dead", "--cluster-id"}
    serious = {path for path in COMMANDS if options(path) & harmful and "demo" not in path}
    assert serious <= PROMPTING | TYPES_THE_ID | CHANGES_NOTHING_FOR_LONG.keys()


def at_a_terminal(words: list[str], answer: str, run_dir: Path) -> tuple[int, str]:
    """Run a command on a real pseudo-terminal, and type the answer to its prompt."""
    ours, its = pty.openpty()
    with subprocess.Popen(
        [sys.executable, "-P", "-m", "meshd.cli", *words, "--run-dir", str(run_dir)],
        stdin=its, stdout=its, stderr=its,
    ) as command:  # fmt: skip
        os.close(its)
        os.write(ours, f"{answer}\n".encode())
        said = b""
        while True:
            try:
                said += os.read(ours, 4096)
            except OSError:  # On Linux, this means that the other end is closed.
                break
        os.close(ours)
    return command.returncode, said.decode()


@pytest.mark.parametrize(("answer", "code"), [("", 1), ("n", 1), ("y", 0)])
def test_a_person_at_a_terminal_is_asked(
    daemon: FakeDaemon, tmp_path: Path, answer: str, code: int, golden: SnapshotAssertion
) -> None:
    ended, said = at_a_terminal(["node", "remove", "n2"], answer, tmp_path)
    assert ended == code, said
    assert "Continue? [y/N]" in said
    assert said.partition("\r\nContinue?")[0].splitlines()[-1] == golden
    assert ("nothing was done" in said) == (code == 1)
    assert [one["dry_run"] for one in daemon.posted] == [True, False][: 2 - code]


def test_yes_and_dry_run_ask_nothing(daemon: FakeDaemon, tmp_path: Path) -> None:
    for option in ("--yes", "--dry-run", "--undo"):
        code, said = at_a_terminal(["node", "remove", "n2", option], "n", tmp_path)
        assert (code, "Continue?" in said) == (0, False), said


def test_only_shrinking_the_control_plane_needs_confirmation(
    daemon: FakeDaemon, tmp_path: Path, golden: SnapshotAssertion
) -> None:
    code, said = at_a_terminal(["roles", "set", "--control-plane", "1"], "n", tmp_path)
    assert (code, "1 of 2" in said) == (1, True), said
    assert said.partition("\r\nContinue?")[0].splitlines()[-1] == golden
    assert at_a_terminal(["roles", "set", "--control-plane", "3"], "n", tmp_path)[0] == 0


def test_a_script_is_not_asked(meshd: Meshd, daemon: FakeDaemon) -> None:
    ran = meshd("node", "remove", "n2")
    assert (ran.code, "Continue?" in ran.err) == (0, False)
    assert len(daemon.posted) == 1


@pytest.mark.parametrize("words", [["down", "--k3s"], ["reset"], ["reset", "--erase"]])
def test_declining_the_prompt_keeps_k3s_running(
    words: list[str], meshd: Meshd, machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshd.cli.options.at_terminal", lambda: True)
    asked: list[str] = []
    monkeypatch.setattr(click, "confirm", lambda text, **_: asked.append(text))
    ran = meshd(*words)
    assert (ran.code, ran.err) == (1, "nothing was done\n")
    assert machine.is_untouched()
    assert "all containers on this machine" in asked[0]
    assert ("deleted" in asked[0]) == ("--erase" in words)


FOREIGN_COMMANDS = {
    *("add", "clean", "clear", "create", "delete", "destroy", "disable", "enable", "erase", "exit"),
    *("halt", "init", "install", "join", "kill", "leave", "list", "logs", "nodes", "off", "purge"),
    *("reboot", "recover", "refresh", "reload", "remove", "repair", "replace", "rest", "restart"),
    *("restore", "resume", "revert", "rm", "run", "save", "set", "show", "start", "stop"),
    *("uninstall", "unset", "update", "upgrade", "wipe"),
}


def typos(word: str) -> set[str]:
    """Return the typos of a word: one letter dropped, doubled, or swapped with the next."""
    places = range(len(word))
    return (
        {word[:at] + word[at + 1 :] for at in places}
        | {word[:at] + word[at] + word[at:] for at in places}
        | {word[:at] + word[at : at + 2][::-1] + word[at + 2 :] for at in places}
    )


@pytest.mark.parametrize("path", COMMANDS)
def test_nothing_destructive_is_suggested(
    path: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    command = COMMANDS[path]
    below = list(command.commands) if isinstance(command, click.Group) else []
    if path == "meshd":
        below = command.list_commands(click.Context(command))
    harmful = {one.split()[-1] for one in PROMPTING | TYPES_THE_ID} - {"down", "set"}
    harmful |= {"--yes", "--erase", "--k3s", "--dead", "--force", "--cluster-id", "--confirm-dead"}
    known = {*below, *options(path)}
    typed = {near for word in known & harmful for near in typos(word)} - known - {"-", "--"}
    if below:
        typed |= FOREIGN_COMMANDS - known
    for word in sorted(typed):
        assert run([*path.split()[1:], word], monkeypatch) == 2, word
        told = capsys.readouterr().err
        suggested = set(usage._WORD.findall(told.partition("did you mean")[2]))
        assert not suggested & harmful, told


@pytest.mark.parametrize(
    ("word", "instead"),
    [
        ("restart", "run `systemctl restart meshd`; k3s keeps running"),
        ("uninstall", "`meshd manual replace-a-machine`"),
    ],
)
def test_a_subcommand_of_another_tool_gets_a_hint_on_the_equivalent(
    word: str, instead: str, meshd: Meshd
) -> None:
    ran = meshd(word)
    assert ran.code == 2
    assert instead in ran.err
    assert "reset" not in ran.err
