"""`make setup` installs every tool that the tests call; the product package has none of them."""

from __future__ import annotations

import ast
import json
import re
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from meshd.cli import meshd

ROOT = Path(__file__).parents[2]
SETUP = (ROOT / "scripts" / "setup").read_text(encoding="utf-8")
INSTALLED = set(" ".join(re.findall(r'apt_install "[^"]*" ([^|\n]*)', SETUP)).split())
REAL_K3S = {"runc", "containerd", "containernetworking-plugins", "iptables", "ipset", "conntrack"}
"""Debian packages that only the tests with a real k3s need (docs/hacking.md)."""


def first_words(tree: ast.Module) -> Iterator[str]:
    """Yield possible command names: the first word of each list, and what `ip netns exec` runs."""
    for node in ast.walk(tree):
        if not isinstance(node, ast.List) or not node.elts:
            continue
        words = [one.value if isinstance(one, ast.Constant) else None for one in node.elts]
        places = [0, *(at + 2 for at, word in enumerate(words) if word == "exec")]
        yield from (str(words[at]) for at in places if at < len(words) and words[at])


def package_of(program: str) -> str | None:
    """Return the Debian package of an installed binary, unless every system has that package."""
    found = shutil.which(program, path="/usr/sbin:/usr/bin")
    if found is None:
        return None
    for place in (found, found.removeprefix("/usr")):  # With and without merged /usr.
        said = subprocess.run(["dpkg", "-S", place], capture_output=True, text=True, check=False)
        owned = re.search(r"^([a-z0-9.+-]+)[:,]", said.stdout, re.MULTILINE)
        if owned is not None:
            package = owned[1]
            form = "${Essential} ${Priority}"
            asked = ["dpkg-query", "-W", "-f", form, package]
            kind = subprocess.run(asked, capture_output=True, text=True, check=True).stdout
            return None if "yes" in kind or "required" in kind else package
    return None


@pytest.mark.skipif(shutil.which("dpkg") is None, reason="knows Debian's packages only")
def test_every_tool_that_is_called_is_installed() -> None:
    called = {
        word
        for folder in ("simulations", "tests")
        for path in (ROOT / folder).rglob("*.py")
        for word in first_words(ast.parse(path.read_text(encoding="utf-8")))
        if re.fullmatch(r"[a-z][a-z0-9._-]+", word)
    } - {
        *meshd.list_commands(click.Context(meshd))
    }  # Such as `node`, which is also the name of an unrelated binary.
    assert {"ip", "mkfs.ext4", "nft"} <= called
    needed = {program: package_of(program) for program in sorted(called)}
    lacking = {
        program: package
        for program, package in needed.items()
        if package is not None
        and package not in INSTALLED | REAL_K3S | {"apt"}  # apt is what installs the others.
    }
    assert not lacking, "scripts/setup does not install these (program: package)"


NEEDED = "import build, json; print(json.dumps([*build.runtime_dependencies('amd64')]))"


LAID = """import build, pathlib, sys
root = pathlib.Path(sys.argv[1])
(tree := root / "usr/lib/meshd/0").mkdir(parents=True)
build.install_system_files(tree, root)"""


def test_the_package_has_the_manual(tmp_path: Path) -> None:
    subprocess.run([sys.executable, "-c", LAID, tmp_path], cwd=ROOT / "packaging", check=True)
    assert (tmp_path / "usr/lib/meshd/docs/how-to/upgrade.md").is_file()


def test_the_package_has_nothing_that_only_tests_need() -> None:
    run = subprocess.run(
        [sys.executable, "-c", NEEDED],
        cwd=ROOT / "packaging",
        capture_output=True,
        text=True,
        check=True,
    )
    packed = {*json.loads(run.stdout)}
    assert {"libp2p", "msgspec", "trio"} <= packed
    asked = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    for_tests = {re.split("[<>=]", one)[0] for one in asked["dependency-groups"]["test"]}
    assert {"kubernetes", "msgpack"} <= for_tests
    assert not for_tests & packed


@pytest.mark.parametrize(("required", "outcome"), [("", "2 skipped"), ("1", "1 failed, 1 error")])
def test_a_missing_browser_or_promtool_fails_only_where_they_are_required(
    tmp_path: Path, required: str, outcome: str
) -> None:
    files = ["tests/ui/test_reconnect.py", "tests/fleet/server/test_metrics.py"]
    command = [sys.executable, "-m", "pytest", "-q", "-k", "prometheus or lost_connection", *files]
    variables = {"PATH": str(tmp_path), "MESHD_REQUIRE_TOOLS": required}
    ran = subprocess.run(
        [*command, "-p", "no:cacheprovider"],
        cwd=ROOT,
        env=variables,
        capture_output=True,
        text=True,
        check=False,
    )
    assert re.sub(r", \d+ deselected", "", ran.stdout.splitlines()[-1]).startswith(outcome)
