"""The recipes of provisioning.md and the README's install line, typed as the pages show them."""

from __future__ import annotations

import gzip
import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from urllib.request import urlopen

import pytest

from meshd.cli import main
from meshd.host.files import sha256_of
from tests.project.pages import DOCS, ROOT, blocks
from tests.services.machine import machines
from tests.services.remote.site import VIP, FakeMachine, site_of
from tests.services.test_package import package

__all__ = ["package"]

pytestmark = pytest.mark.lab_long

ALONE = ("--control-plane", "1", "--nodes", "1")


def recipe(heading: str) -> dict[str, str]:
    """Return the blocks below a heading, by language."""
    found = blocks(DOCS / "how-to/provisioning.md")
    return {one.language: one.text.strip() for one in found if one.heading == heading}


def test_the_playbook_forms_a_cluster_and_then_changes_nothing(package: Path) -> None:
    with site_of(3, package) as site:
        site.laptop.cut_power()
        site.laptop.run_offline("apt-get -qq install --no-install-recommends ansible-core")
        site.laptop.boot()
        for one in site.hosts:  # Ansible would fetch this itself, but the LAN has no way out.
            one.cut_power()
            one.run_offline("apt-get -qq install --no-install-recommends python3-apt")
            one.boot()
        (site.laptop.root / "root/playbook.yaml").write_text(recipe("Ansible")["yaml"])
        site.type(f"meshd config init meshd.yaml --vip {VIP}")
        site.type(recipe("Ansible")["sh"])
        assert site.status()["cluster"]["control_plane_ready"] == 3
        assert site.type(recipe("Ansible")["sh"]).count("changed=0") == 3


@pytest.mark.skipif(
    shutil.which("butane") is None, reason="butane is not installed; Debian lacks it"
)
def test_the_files_that_butane_describes_form_a_cluster(package: Path, tmp_path: Path) -> None:
    extension = package.with_suffix(".sysext.raw")
    text = recipe("Butane")["yaml"].replace("NAME", extension.name)
    (tmp_path / "meshd.bu").write_text(text.replace("SUM", sha256_of(extension)))
    assert main(["config", "init", str(tmp_path / "meshd.yaml"), *ALONE]) == 0
    subprocess.run(recipe("Butane")["sh"].split(), cwd=tmp_path, check=True)
    storage = json.loads((tmp_path / "meshd.ign").read_text())["storage"]
    image, config = storage["files"]
    with machines(1, FakeMachine) as (machine,), urlopen(config["contents"]["source"]) as data:  # noqa: S310  # A data URL.
        content, file = data.read(), machine.root / config["path"][1:]
        file.parent.mkdir(parents=True)
        file.touch(config["mode"])
        file.write_bytes(gzip.decompress(content) if config["contents"]["compression"] else content)
        for link in storage["links"]:
            (machine.root / link["path"][1:]).parent.mkdir(exist_ok=True)
            (machine.root / link["path"][1:]).symlink_to(link["target"])
        # A container has no loop device, so the extension is a directory of the same name.
        merged = machine.root / image["path"][1:].removesuffix(".raw")
        merged.parent.mkdir(exist_ok=True)
        offset = str(extension.read_bytes().index(b"hsqs"))
        subprocess.run(
            ["unsquashfs", "-q", "-n", "-o", offset, "-d", merged, extension], check=True
        )
        machine.boot()
        machine.check_output("systemd-sysext merge && systemctl daemon-reload")
        machine.check_output("systemctl start multi-user.target && meshd wait --for ready")


def test_the_git_url_installs_without_a_compiler_and_forms_a_cluster() -> None:
    with machines(1, FakeMachine) as (machine,):
        tools = machine.root.parent / "tools"
        variables = {"CC": "false", "CXX": "false", "UV_NO_CACHE": "1"}
        variables |= {"UV_TOOL_DIR": str(tools), "UV_TOOL_BIN_DIR": str(tools / "bin")}
        install = [Path(sys.executable).with_name("uv"), "tool", "install", f"git+{ROOT.as_uri()}"]
        subprocess.run(install, env=os.environ | variables, cwd="/", check=True)
        machine.more = (f"--bind-ro={tools}",)
        machine.boot()
        meshd = f"cd /root; {tools}/bin/meshd"
        machine.check_output(f"{meshd} config init meshd.yaml {' '.join(ALONE)}")
        machine.check_output(f"{meshd} up --config meshd.yaml")
        assert "+" in machine.check_output(f"{meshd} version")
        assert machine.check_output(f"{meshd} manual install").startswith("# Install")
