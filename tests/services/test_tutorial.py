"""Three machines form a cluster with exactly the commands of the tutorial.

Only the VIP, the download server and the fake k3s differ. One /usr/local is read-only.
"""

from __future__ import annotations

import shutil
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from simulations.lab.base import kernel
from simulations.lab.base.paths import NAMESPACES
from tests.k3s.harness.release_server import ReleaseServer, fake_binary, serving
from tests.project.pages import DOCS, blocks, command_name
from tests.services.machine import Machine
from tests.services.remote.site import VIP, site_of
from tests.services.test_package import package

__all__ = ["package"]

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
def test_three_machines_form_a_cluster_by_the_tutorial_alone(package: Path, tmp_path: Path) -> None:
    k3s = fake_binary(VERSION, f'exec {sys.executable} -m simulations.fake_k3s "$@"')
    with site_of(3, package, Machine) as site, ExitStack() as stack:
        three = site.hosts
        with kernel.inside_network(NAMESPACES / site.laptop.network):
            mirror = ReleaseServer(tmp_path, "10.88.0.14")
        stack.enter_context(serving(mirror)).publish(VERSION, k3s)
        source = f"#cloud-config\np2p: {{meshd: {{k3s_source: '{mirror.source}'}}}}\n"
        for one in three:
            shutil.copy(mirror.ca, one.root / "etc/ssl/certs")
            (one.root / "root/mirror.yaml").write_text(source)
            one.check_output("rm -f $(which -a kubectl k3s)")
        three[1].check_output("mount --bind -o ro /usr/local /usr/local")
        for one in three:
            one.check_output("install -D -t /etc/meshd/config.d /root/mirror.yaml")
        site.type("mkdir -p .venv/bin; cp /usr/local/bin/meshd .venv/bin")
        (deploy,) = step(1)
        site.type(f"{deploy.replace('10.0.0.50', VIP)} --k3s {VERSION}")
        assert VERSION in three[0].check_output("kubectl --version")
        assert VERSION in three[1].check_output("/opt/bin/kubectl --version")
        assert "3/3 servers ready" in site.type(" && ".join(step(2)))

        three[2].cut_power()
        three[0].wait_for("meshd wait --for vip --timeout 10s")
        three[2].boot()
        three[2].wait_for("meshd wait --for ready --timeout 10s")
