"""Every command, configuration key and path that a meshd message mentions exists."""

from __future__ import annotations

import ast
import json
import re
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click
import pytest

from meshd.cli import main
from meshd.k3s.datadir.paths import K3sPaths
from tests.project.test_advice import ROOT, texts

NAMED_ONLY = {
    "meshd admin-key new": "says which command made a file",
    "meshd bootstrap exclude": "the machines are known to the reader alone",
    "meshd bootstrap exclude --disks-kept": "the machines are known to the reader alone",
    "meshd bootstrap exclude --undo": "the machines are known to the reader alone",
    "meshd config init --overlay": "the reader chooses the file's name",
    "meshd node remove": "says which command gives an order",
    "meshd roles set": "says which command gives an order",
    "meshd ui --save": "says which command made a file",
}
"""Commands that messages mention without a required argument. Running one shows an example."""

FILLED_IN = {"NODE": "n1", "N": "3", "FILE": "file", "DIR": "folder", "ID": "id", "{}": "3"}


def test_each_command_in_a_message_is_a_valid_command_line(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(click.Command, "invoke", lambda *_: None)
    named = {
        line: place for place, text in texts() for line in re.findall(r"`(meshd [^`]+)`", text)
    }
    assert len(named) > 60
    wrong = []
    for line, place in named.items():
        words = [FILLED_IN.get(word, word) for word in shlex.split(line)[1:]]
        code = 0 if words[0] == "demo" else main(words)
        said = capsys.readouterr().err
        if code and line not in NAMED_ONLY:
            wrong.append(f"{place}: `{line}`: {said}")
    assert not wrong, "\n".join(wrong)


def keys_below(schema: dict[str, Any], above: str = "") -> Iterator[str]:
    for name, one in schema.get("properties", {}).items():
        yield f"{above}{name}"
        yield from keys_below(one, f"{above}{name}.")


def test_each_key_in_a_message_is_a_configuration_key(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert main(["config", "schema"]) == 0
    known = set(keys_below(json.loads(capsys.readouterr().out)))
    key = re.compile(r"(?<![\w/.-])(?:p2p|k3s-agent|k3s|kubevip)(?:\.[A-Za-z_]\w*)+")
    named = {name: place for place, text in texts() for name in key.findall(text)}
    assert len(named) > 30
    assert {name: place for name, place in named.items() if name not in known} == {}


NOT_OURS = {
    "/boot/firmware/cmdline.txt": "Raspberry Pi OS",
    "/dev/net/tun": "the kernel",
    "/etc/conf.d/meshd": "OpenRC, with packaging/openrc",
    "/etc/resolv.conf": "resolv.conf(5)",
    "/var/lib/dbus/machine-id": "D-Bus",
    "/etc/hosts": "hosts(5)",
    "/proc/cmdline": "the kernel",
    "/var/lib/rancher/k3s/server/db/snapshots": "k3s: --etcd-snapshot-dir",
    "/var/lib/rancher/k3s/server/token": "k3s: pkg/server/server.go, printTokens",
}
"""Paths that belong to neither meshd nor k3s, with their owners."""


def test_each_path_in_a_message_is_really_used() -> None:
    path = re.compile(r"(?<![\w.:/}>])/(?:boot|dev|etc|oem|opt|proc|run|sys|usr|var)(?:/[\w.@-]+)*")
    named = {
        name.rstrip("."): place
        for place, text in texts()
        if "cli/help/examples.py" not in place
        for name in path.findall(text)
    }
    assert len(named) > 10
    used = {str(value) for value in paths_of(K3sPaths())} | set(constants())
    unknown = {
        name: place
        for name, place in named.items()
        if name not in NOT_OURS and not any(one.startswith(name) for one in used)
    }
    assert unknown == {}


def paths_of(paths: K3sPaths) -> Iterator[Path]:
    for name in dir(paths):
        if not name.startswith("_") and isinstance(value := getattr(paths, name), Path):
            yield value


def constants() -> Iterator[str]:
    """Yield the paths that the source code uses, as opposed to those in messages."""
    for package in ("meshd", "packaging"):
        for file in (ROOT / package).rglob("*"):
            if file.suffix == ".py":
                tree = ast.parse(file.read_text(encoding="utf-8"))
                yield from (
                    node.value
                    for node in ast.walk(tree)
                    if isinstance(node, ast.Constant) and isinstance(node.value, str)
                    if node.value.startswith("/") and " " not in node.value
                )
