"""Every command has help under -h, with a summary and with examples that work as written."""

from __future__ import annotations

import io
import shlex
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

import click
import pytest

from meshd.cli import client, main, meshd
from meshd.cli.help.examples import examples_of
from simulations.lab import cli as laboratory
from simulations.lab.base import paths as places
from tests.cli.conftest import Meshd
from tests.cli.fake_daemon import RESIZING, FakeDaemon


def tree(
    command: click.Command = meshd, path: str = "meshd"
) -> Iterator[tuple[str, click.Command]]:
    """Yield every command with its path, including those of the lab, a separate program."""
    if path == "meshd demo":
        command = laboratory.demo
    yield path, command
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            below = command.get_command(context, name)
            assert below is not None
            yield from tree(below, f"{path} {name}")


COMMANDS = dict(tree())


def parse_example(example: str) -> tuple[list[str], str | None]:
    """Return an example's arguments after `meshd`, and the file redirected to its stdin."""
    words = shlex.split(example, comments=True)
    source = words[words.index("<") + 1] if "<" in words else None
    ends = [words.index(sign) for sign in "<>" if sign in words]
    return words[1 : min(ends, default=len(words))], source


def run(words: Sequence[str], monkeypatch: pytest.MonkeyPatch) -> int:
    if words[:1] != ["demo"]:
        return main(words)
    monkeypatch.setattr(sys, "argv", list(words))
    return laboratory.main()


@pytest.fixture(autouse=True)
def _signals_stay(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the lab from installing its signal handlers in the test process."""
    monkeypatch.setattr("signal.signal", lambda *_: None)


@pytest.mark.parametrize("path", COMMANDS)
def test_every_command_has_help_that_ends_with_three_examples(
    path: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    command = COMMANDS[path]
    assert command.help, f"{path} does not say what it is for"
    shown = []
    for option in ("-h", "--help"):
        assert run([*path.split()[1:], option], monkeypatch) == 0
        shown.append(capsys.readouterr().out)
    assert shown[0] == shown[1]
    _, _, end = shown[0].partition("\nExamples:\n")
    lines = end.splitlines()
    assert len(lines) == 3, f"{path}: give it three lines in meshd/cli/help/examples.py"
    assert len(set(lines)) == 3
    assert any(line.strip().startswith(path) for line in lines)
    assert all(len(line) <= 100 for line in lines)


@pytest.mark.parametrize("path", COMMANDS)
def test_the_examples_are_right_command_lines(path: str, monkeypatch: pytest.MonkeyPatch) -> None:
    run_to_the_end: list[str] = []
    monkeypatch.setattr(
        click.Command, "invoke", lambda _self, context: run_to_the_end.append(context.command_path)
    )
    for example in examples_of(path):
        words, _ = parse_example(example)
        assert run(words, monkeypatch) == 0, example
    assert path in run_to_the_end


ENDLESS = {"-f", "--watch"}
NEEDS_NO_CLUSTER = [
    example
    for verb in (
        *("admin-key", "completion", "config", "events", "explain", "ledger", "node"),
        *("plan", "status", "token", "version", "wait"),
    )
    for path in COMMANDS
    if path.split()[1:2] == [verb]
    for example in examples_of(path)
    if example.split()[1] == verb and not ENDLESS & set(example.split())
]


@pytest.mark.parametrize("example", sorted(set(NEEDS_NO_CLUSTER)))
def test_an_example_runs_as_written(
    example: str, tmp_path: Path, meshd: Meshd, daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    daemon.status = RESIZING
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("MESHD_CMDLINE_FILE", "/dev/null")
    monkeypatch.setattr("meshd.config.sources.files.DEFAULT_DIRS", (tmp_path / "oem",))
    Path("oem").mkdir()
    words, source = parse_example(example)
    makes = words[:2] in (["config", "init"], ["admin-key", "new"])
    if not makes:
        assert meshd("config", "init", "meshd.yaml").code == 0
        assert meshd("admin-key", "new", "admin.key").code == 0
        Path("oem/meshd.yaml").write_bytes(Path("meshd.yaml").read_bytes())
    if source is not None:
        given = io.TextIOWrapper(io.BytesIO(Path(source).read_bytes()))
        monkeypatch.setattr(sys, "stdin", given)
    ran = meshd(*words)
    assert ran.code == 0, ran.err


@pytest.mark.parametrize(
    ("words", "meant"),
    [
        (["stauts"], "no such command 'stauts'; did you mean 'status'?"),
        (["config", "validat"], "did you mean 'validate'?"),
        (["status", "--wach"], "no such option '--wach'; did you mean '--watch'?"),
        (["status", "-o", "tabel"], "did you mean 'table'?"),
        (["wait", "--for", "form"], "did you mean 'formed'?"),
        (["explain", "rol"], "did you mean 'role'?"),
        (["demo", "stat"], "did you mean 'start'?"),
        (["demo", "up", "--nods", "3"], "did you mean '--nodes'?"),
    ],
)
def test_a_typo_gets_the_closest_match_as_a_suggestion(
    words: list[str],
    meant: str,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert run(words, monkeypatch) == 2
    told = capsys.readouterr().err
    assert meant in told.splitlines()[0]
    assert told.count("id you mean") == 1


def test_a_missing_argument_is_answered_with_an_example(meshd: Meshd) -> None:
    assert "run `meshd wait --for formed`; see `meshd wait --help`" in meshd("wait").err
    assert "see `meshd status --help`" in meshd("status", "--run-dir").err


def test_the_no_daemon_error_suggests_demo_exec_while_a_lab_runs(
    meshd: Meshd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert tmp_path / "no-laboratory" == client.LAB_DIR
    assert "demo exec" not in meshd("status").err
    monkeypatch.setattr(client, "LAB_DIR", tmp_path)
    assert "`meshd demo exec n1 -- meshd status`" in meshd("status").err


def test_the_cli_and_the_lab_agree_on_the_lab_directory() -> None:
    assert client.LAB_DIR == places.ROOT


def test_reading_stdin_from_a_terminal_prints_a_prompt(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    typed_in = io.TextIOWrapper(io.BytesIO(b"nothing of use"))
    monkeypatch.setattr(typed_in, "isatty", lambda: True, raising=False)
    monkeypatch.setattr(sys, "stdin", typed_in)
    monkeypatch.delenv("MESHD_TOKEN_FILE", raising=False)
    assert main(["token", "inspect"]) == 6
    assert "paste the token here" in capsys.readouterr().err
