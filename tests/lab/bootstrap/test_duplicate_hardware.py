"""Nodes with duplicate identifiers: one hardware id for all, or one IP address for two."""

from __future__ import annotations

import re
import sys
from collections.abc import Sequence

import pytest
import yaml

from simulations.lab.lifecycle import Lab
from simulations.lab.net import bridges
from tests.config.edgevpn_tokens import edgevpn_token
from tests.lab.conftest import LabHarness
from tests.lab.machine.test_host_problems import health_codes, status_of

pytestmark = pytest.mark.lab


def start_clones(built: Lab, *names: str) -> None:
    """Boot nodes that all have the same hardware id."""
    for name in names:
        daemon = f"exec {sys.executable} -m meshd.cli daemon --config "
        config = built.node(name).cloud_config
        clone = f"export MESHD_FINGERPRINT=of-all; {daemon}{config}"
        built.start(name, command=("/bin/sh", "-c", clone))


def waits_for(built: Lab, name: str) -> str:
    return str(status_of(built, name).get("node", {}).get("waiting_for"))


def fix_of(built: Lab, name: str, code: str) -> str:
    found = (item["fix"] for item in status_of(built, name)["health"] if item["code"] == code)
    return str(next(found, ""))


def test_nodes_with_the_same_hardware_id_form_a_cluster(bench: LabHarness) -> None:
    built = bench.up(nodes=3, boots=False)
    start_clones(built, "n1", "n2", "n3")
    bench.wait_until_complete(built)
    assert len(bench.clusters()) == 1
    built.kill("n3")
    bench.wait_until("n3 to be missed", lambda: "MESH-3305" in health_codes(built, "n1"))
    assert "MESH-3316" not in health_codes(built, "n1"), "another one is taken for n3"


@pytest.mark.lab_long
def test_the_advice_to_exclude_a_clone_lost_before_bootstrap_works_verbatim(
    bench: LabHarness,
) -> None:
    built = bench.up(nodes=4, boots=False)
    start_clones(built, "n1", "n3")
    bench.wait_until("the two to vote", lambda: "2 of 3 voting" in waits_for(built, "n1"))
    built.kill("n3")
    start_clones(built, "n2", "n4")
    for name in ("n2", "n4"):
        bench.wait_until(
            f"{name} to doubt", lambda name=name: "ID is not unique" in waits_for(built, name)
        )
    (command,) = re.findall(r"`(meshd bootstrap exclude [^`]+)`", fix_of(built, "n2", "MESH-4004"))
    for name in ("n1", "n2", "n4"):
        done = bench.demo("exec", name, "--", *command.split())
        assert done.code == 0, done.err
    bench.wait_until("the three to form", lambda: are_steady(built, ("n1", "n2", "n4")))


@pytest.mark.lab_long
def test_one_server_and_workers_with_an_edgevpn_token_form_as_configured(bench: LabHarness) -> None:
    built = bench.up(nodes=3, boots=False)
    names = built.record.names()
    for name in names:
        write(built, name, {"role": "master" if name == "n1" else "worker"})
        built.start(name)
    way_out = "set `p2p.meshd.nodes_max: 1` in the configuration of each machine, and restart meshd"
    bench.wait_until("the way out", lambda: way_out in waits_for(built, "n1"))
    for name in names:
        write(built, name, {"meshd": {"nodes_max": 1}})
        built.kill(name)
        built.start(name)
    bench.wait_until("all to be in place", lambda: are_steady(built, names))
    assert len(bench.clusters()) == 1


def write(built: Lab, name: str, changes: dict[str, object]) -> None:
    """Change the `p2p` section of a node's config, and give it an EdgeVPN token."""
    file = built.node(name).cloud_config
    content = yaml.safe_load(file.read_text())
    content["p2p"] = {**content["p2p"], "network_token": edgevpn_token(), **changes}
    content["p2p"].pop("auto", None)
    file.write_text(f"#cloud-config\n{yaml.safe_dump(content)}")


def are_steady(built: Lab, names: Sequence[str]) -> bool:
    return all(status_of(built, name).get("node", {}).get("phase") == "steady" for name in names)


@pytest.mark.lab_long
def test_a_new_node_with_the_address_of_a_server_is_reported_as_a_conflict(
    bench: LabHarness,
) -> None:
    built = bench.up(nodes=4, control_plane=3, boots=False)
    for name in ("n1", "n2", "n3"):
        built.start(name)
    bench.wait_until("three servers", lambda: are_steady(built, ("n1", "n2", "n3")))
    built.start("n4")
    bridges.readdress(built.node("n4"), built.node("n2").address)
    bench.wait_until("both to be named", lambda: "MESH-4050" in health_codes(built, "n1"))
    assert fix_of(built, "n1", "MESH-4050").startswith("on n4: `rm -f /etc/machine-id")
