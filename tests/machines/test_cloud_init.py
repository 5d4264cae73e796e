"""Debian's cloud-init, with only NoCloud and a seed disk, makes a VM a cluster."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from meshd.config.template import render_user_data
from simulations.lab.node import cloudconfig
from simulations.machines.images.factory import VIP
from tests.machines.conftest import LONG_S, VmHarness
from tests.project.pages import ROOT
from tests.services.remote.test_recipes import recipe

pytestmark = [pytest.mark.machines, pytest.mark.timeout(7200)]

PUBLISH = """set -e
gpg --batch --quiet --passphrase '' --quick-generate-key test ed25519
trap 'gpgconf --kill all' EXIT
touch SHA256SUMS
"$0" -c 'import pathlib, debian.repository as r
r.write_repository(pathlib.Path(), 1700000000, "test")'
"""


def signed_repository(package: Path, tmp_path: Path) -> Path:
    """Return an apt repository with the package, signed with a new key."""
    (dist := tmp_path / "dist").mkdir()
    shutil.copy(package, dist)
    variables = {"GNUPGHOME": tmp_path, "PYTHONPATH": ROOT / "packaging", "PATH": "/usr/bin"}
    subprocess.run(["sh", "-c", PUBLISH, sys.executable], cwd=dist, env=variables, check=True)
    return dist


@pytest.mark.parametrize("form", ["pasted", "converted", "installed"])
def test_user_data_forms_a_cluster(
    hall: VmHarness, package: Path, tmp_path: Path, form: str
) -> None:
    text = cloudconfig.generate(nodes=1, control_plane=1, k3s="stand-in", vip=VIP)
    text = text if form == "pasted" else render_user_data(text)
    repository = signed_repository(package, tmp_path) if form == "installed" else None
    if repository:
        text += recipe("cloud-init")["yaml"].replace("https://packages.example", "file:///srv/dist")
    (machine,) = hall.machines(1, recipe={"cloud_init": True, "repository": repository})
    machine.insert_seed(f"{text}\nhostname: seeded\n")
    machine.start()
    hall.wait_until_ready(machine)
    assert "done" in machine.wait_for("cloud-init status --wait", LONG_S)
    assert "seeded" in machine.check_output("meshd node list")
    assert machine.check_output("stat --format %a /etc/meshd/config.d/meshd.yaml") == "600"
    if form != "pasted":
        assert "Valid" in machine.check_output("cloud-init schema --system")
        assert not machine.run("grep 'schema.*WARNING' /var/log/cloud-init.log").out
