"""Three machines form a cluster with exactly the commands of the tutorial.

Only the VIP and the download server differ. k3s is the fake k3s, and one /usr is read-only.
"""

from __future__ import annotations

import shutil
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from meshd.cli import main
from simulations.lab.base import kernel
from simulations.lab.base.paths import NAMESPACES
from simulations.lab.node.cloudconfig import with_setting
from tests.k3s.harness.release_server import ReleaseServer, fake_binary, releases, serving
from tests.project.pages import DOCS, blocks, command_name
from tests.services.machine import machines
from tests.services.test_package import package

__all__ = ["package", "releases"]

VERSION = "v1.34.1+k3s1"
PAGE = DOCS / "tutorials" / "three-machines.md"
FROM_ELSEWHERE = {"kubectl", "make"}
"""Commands that are not run: kubectl, and the build that a fixture does."""


def step(number: int) -> list[str]:
    """Return the commands of a tutorial step that work without internet and without k3s."""
    (block,) = (one for one in blocks(PAGE) if one.heading.startswith(f"{number}. "))
    lines = [line for line in block.text.splitlines() if line]
    own = [command_name(line.split()) not in FROM_ELSEWHERE for line in lines]
    return [line for line, is_own in zip(lines, own, strict=True) if is_own]


@pytest.mark.lab_long
def test_three_machines_form_a_cluster_by_the_tutorial_alone(
    package: Path, tmp_path: Path, releases: ReleaseServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    (first,) = step(1)
    words = first.replace("10.0.0.50", "10.88.0.50").split()
    assert words[0] == ".venv/bin/meshd"
    monkeypatch.chdir(tmp_path)
    k3s = fake_binary(VERSION, f'exec {sys.executable} -m simulations.fake_k3s "$@"')
    releases.publish(VERSION, k3s)
    assert main(words[1:]) == 0
    with machines(3) as three, ExitStack() as stack:
        with kernel.inside_network(NAMESPACES / three[0].network):
            mirror = ReleaseServer(tmp_path, "10.88.0.11")
        stack.enter_context(serving(mirror)).publish(VERSION, k3s)
        config = with_setting(Path("meshd.yaml").read_text(), "k3s_source", mirror.source)
        install, up = (f"cd /root && {line}" for line in step(2))
        for one in three:
            shutil.copy(package, one.root / "root")
            shutil.copy(mirror.ca, one.root / "etc/ssl/certs")
            (one.root / "root/meshd.yaml").write_text(config)
            one.boot()
            one.check_output(f"rm -f $(which -a kubectl k3s) && {install}")
        three[1].check_output("mount --bind -o ro /usr /usr")
        with ThreadPoolExecutor() as people:
            said = list(people.map(lambda one: one.check_output(up), three))
        assert VERSION in three[0].check_output("kubectl --version")
        assert VERSION in three[1].check_output("/opt/bin/kubectl --version")
        assert all(text.splitlines()[-1].startswith("ready") for text in said)
        assert "3/3 servers ready" in three[0].check_output(" && ".join(step(3)))
        assert (three[0].root / "root/.kube/config").exists()

        three[2].cut_power()
        three[0].wait_for("meshd wait --for vip --timeout 10s")
        three[2].boot()
        three[2].wait_for("meshd wait --for ready --timeout 10s")
