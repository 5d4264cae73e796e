"""A firewall that allows meshd but blocks k3s is reported, and the suggested command fixes it."""

from __future__ import annotations

import re
import shutil
import subprocess
from typing import Any

import pytest

from meshd.domain.net.ports import REQUIRED_PORTS
from simulations.lab.base.paths import NodePaths
from simulations.lab.lifecycle import Lab
from simulations.lab.observe import overview
from tests.lab.conftest import LabHarness
from tests.lab.harness.listening import ports_of

pytestmark = pytest.mark.lab

RULES = """
table inet filter {
 chain input {
  type filter hook input priority 0; policy drop;
  iif lo accept
  ct state established,related accept
  tcp dport 7946 accept
  udp dport 7946 accept
 }
}
"""


def install_firewall(node: NodePaths, rules: str) -> None:
    """Install firewall rules on a node that is powered off."""
    if shutil.which("nft") is None:
        pytest.skip("needs nftables")
    command = ["ip", "netns", "exec", node.namespace, "nft", "-f", "-"]
    subprocess.run(command, input=rules, text=True, check=True)


def statuses(built: Lab) -> list[dict[str, Any]]:
    return [one.status for one in overview.poll(built) if one.status is not None]


def fixes(built: Lab, code: str) -> dict[str, str]:
    """Return the suggested fix for a finding, keyed by the node that reports it."""
    return {
        status["node"]["name"]: item["fix"]
        for status in statuses(built)
        for item in status["health"]
        if item["code"] == code
    }


@pytest.mark.lab_long
def test_a_firewall_that_blocks_k3s_is_reported_and_the_suggested_command_opens_it(
    bench: LabHarness,
) -> None:
    built = bench.up(nodes=3, control_plane=3, boots=False)
    for node in built.nodes():
        install_firewall(node, RULES)
    for name in built.record.names():
        built.start(name)
    bench.wait_until("the first server to say it", lambda: bool(fixes(built, "MESH-3321")))
    (first,) = fixes(built, "MESH-3321")
    bench.wait_until(
        "another to say it", lambda: f"run this on {first}, add" in str(fixes(built, "MESH-3320"))
    )
    closed = re.compile(rf"of {first} (is|are) closed to")  # One port or several.

    def waits() -> str:
        return str([status["node"]["waiting_for"] for status in statuses(built)])

    bench.wait_until("another to wait for it", lambda: bool(closed.search(waits())))
    explain = ("exec", next(iter(fixes(built, "MESH-3320"))), "--", "meshd", "explain", "join")
    bench.wait_until("an explanation", lambda: bool(closed.search(bench.demo(*explain).out)))

    # Running the suggested command on every node that shows one lets the cluster form.
    def follow() -> None:
        for name, fix in fixes(built, "MESH-3321").items():
            before, _, command = fix.partition(": ")
            if before.startswith("run this here"):
                bench.demo("exec", name, "--", "sh", "-c", command)

    def formed() -> bool:
        follow()
        return [one["cluster"]["control_plane_ready"] for one in statuses(built)] == [3, 3, 3]

    def open_to_all() -> bool:
        follow()  # For a port that has only now got a listener.
        return not fixes(built, "MESH-3320")

    bench.wait_until("a cluster", formed, limit_s=180.0)
    bench.wait_until("nothing to be closed", open_to_all, limit_s=90.0)
    assert len(bench.clusters()) == 1

    # The documented ports are those that a server listens on. Fake k3s has no kubelet or flannel.
    listed = {one.key for one in REQUIRED_PORTS if not one.only} - {"tcp/10250"}
    assert [ports_of(node) for node in built.nodes()] == [listed] * 3


@pytest.mark.lab_long
def test_a_node_that_blocks_all_inbound_traffic_is_reported_and_shows_the_ports_to_open(
    bench: LabHarness,
) -> None:
    built = bench.up(nodes=3, control_plane=3, boots=False)
    install_firewall(built.node("n3"), RULES.replace("dport 7946 accept", "dport 7946 drop"))
    for name in built.record.names():
        built.start(name)
    bench.wait_until("n1 and n2 to say it", lambda: {*fixes(built, "MESH-3323")} == {"n1", "n2"})
    bench.wait_until("n3 to say it", lambda: {*fixes(built, "MESH-3324")} == {"n3"}, limit_s=120.0)
    (fix,) = fixes(built, "MESH-3324").values()
    command = fix.partition("this also opens k3s' ports: ")[2]
    assert command
    assert bench.demo("exec", "n3", "--", "sh", "-c", command).code == 0
    bench.wait_until_complete(built)
    assert not fixes(built, "MESH-3323")
