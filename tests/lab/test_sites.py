"""Machines at several sites form one cluster, and programs on them talk on when a way changes."""

from __future__ import annotations

import os
import signal
import socket
import threading
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
import yaml

from simulations.lab import kernel, network, witness
from simulations.lab.laboratory import Laboratory
from simulations.lab.places import NodePlaces
from tests.lab.conftest import Bench
from tests.lab.real_k3s import RealK3s, needs_k3s, real_k3s
from tests.lab.test_overlay import up
from tests.lab.test_real_overlay import SPEAKS, run_pods
from tests.lab.test_relays import lost, way_to_r2
from tests.lab.test_troubles import status_of
from tests.patience import PATIENCE_S

pytestmark = pytest.mark.lab


@pytest.fixture(
    params=[
        "stand-in",
        pytest.param("real", marks=[needs_k3s, pytest.mark.k3s, pytest.mark.timeout(1800)]),
    ]
)
def k3s(request: pytest.FixtureRequest) -> RealK3s | None:
    """Return the real k3s, or None for the stand-in."""
    return real_k3s() if request.param == "real" else None


def test_a_server_and_a_worker_of_two_homes_meet_at_a_machine_that_runs_no_k3s(
    bench: Bench, tmp_path: Path, k3s: RealK3s | None
) -> None:
    built = up(bench, tmp_path, nodes=1, nat=2, control_plane=1, real=k3s, boots=False)
    built.change_box("r1", kind="double")
    start(built, {"n1": {"role": "none"}})
    wait_until_ready(bench, built, "r1", {"r1", "r2"})
    bench.wait_until("the way", lambda: way_to_r2(built) == ("relay", "n1"))
    roles = {node["name"]: node["role"] for node in status_of(built, "r1")["nodes"]}
    assert sorted(roles.values()) == ["control-plane", "none", "worker"]
    assert roles["n1"] == "none"


def test_a_worker_is_reached_over_three_relays_and_not_over_four(
    bench: Bench, tmp_path: Path, k3s: RealK3s | None
) -> None:
    built = up(bench, tmp_path, nodes=6, nat=0, control_plane=1, nodes_max=1, real=k3s, boots=False)
    for number, ends in enumerate(pairwise(built.nodes()), 1):  # Each is on a LAN with the next.
        for host, node in enumerate(ends, 1):
            network.add_card(node, f"eth{number}", f"172.16.{number}.{host}/24")
    for node in built.nodes():
        built.cut([node.name])
    start(built, {f"n{number}": {"role": "worker"} for number in range(2, 7)})
    near = {f"n{number}" for number in range(1, 6)}
    wait_until_ready(bench, built, "n1", near)
    far = "n2 > n3 > n4"
    bench.wait_until(
        "the way", lambda: (node_at(built, "n1", "n5") or {"relay": ""})["relay"] == far
    )
    said = "there is no path to n1, which is part of the control plane"
    status = ("exec", "n6", "--", "meshd", "status")
    bench.wait_until("the reason", lambda: said in bench.demo(*status).out)
    bench.wait_until("k3s on no more than these", lambda: ready(built, "n1") == near)
    assert "n6" not in ready(built, "n1")


def test_a_connection_lives_on_when_relays_are_lost(
    bench: Bench, tmp_path: Path, k3s: RealK3s | None
) -> None:
    built = up(bench, tmp_path, nodes=4, nat=2, control_plane=1, nodes_max=3, real=k3s, boots=False)
    left = {"n2", "n3", "n4"}
    start(built, {name: {"role": "none"} for name in left}, relays=sorted(left))
    wait_until_ready(bench, built, "r1", {"n1", "r1", "r2"})
    with conversation(bench, built, k3s) as talk:
        for end in (built.kill, lambda name: network.unplug(built.node(name))):
            relay = way_to_r2(built)[1]
            left.remove(relay)
            end(relay)
            bench.wait_until("another relay", lambda: way_to_r2(built)[1] in left)
            wait_for_answers(bench, talk)
    assert lost(bench) == []


def test_a_connection_lives_on_when_a_direct_way_is_found(
    bench: Bench, tmp_path: Path, k3s: RealK3s | None
) -> None:
    built = up(bench, tmp_path, nodes=1, nat=2, control_plane=1, real=k3s)
    wait_until_ready(bench, built, "r1", {"n1", "r1", "r2"})
    bench.wait_until("the way", lambda: way_to_r2(built) == ("relay", "n1"))
    with conversation(bench, built, k3s) as talk:
        for name in ("r1", "r2"):
            built.change_box(name, kind="port-preserving")
        # A box keeps the ports of connections that it knows; with the relay's daemon they end.
        end_daemon(bench, built, "n1")
        bench.wait_until("a direct path", lambda: way_to_r2(built)[0] == "direct")
        wait_for_answers(bench, talk)
    explained = bench.demo("exec", "r1", "--", "meshd", "explain", "path", "r2")
    assert "is reached from r1: direct" in explained.out


def end_daemon(bench: Bench, built: Laboratory, name: str) -> None:
    """Have a node's daemon end without warning; it is started again."""
    pid = witness.daemon_of(built.node(name))
    assert pid is not None
    bench.may_exit.add(name)
    os.kill(pid, signal.SIGKILL)


def start(
    built: Laboratory, settings: dict[str, dict[str, str]], relays: Sequence[str] = ()
) -> None:
    """Boot all machines without a virtual address.

    Args:
        built: whose machines are down.
        settings: what some machines have of their own at `p2p`.
        relays: `p2p.meshd.relays` of all.
    """
    for node in built.nodes():
        content = yaml.safe_load(node.cloud_config.read_text(encoding="utf-8"))
        del content["kubevip"]
        content["p2p"] |= settings.get(node.name, {})
        if relays:
            content["p2p"]["meshd"]["relays"] = list(relays)
        text = "#cloud-config\n" + yaml.safe_dump(content)
        node.cloud_config.write_text(text, encoding="utf-8")
        built.start(node.name)


def wait_until_ready(bench: Bench, built: Laboratory, name: str, machines: set[str]) -> None:
    """Wait until a machine says that k3s is ready on all of these."""
    found = partial(ready, built, name)
    bench.wait_until("k3s on all", lambda: found() >= machines, limit_s=900)


def node_at(built: Laboratory, name: str, other: str) -> dict[str, Any] | None:
    """Return what a machine says of another one."""
    return next((node for node in status_of(built, name)["nodes"] if node["name"] == other), None)


def ready(built: Laboratory, name: str) -> set[str]:
    """Return where k3s is ready, as a machine says."""
    return {node["name"] for node in status_of(built, name)["nodes"] if node["k3s"] == "ready"}


class Conversation:
    """One side says a byte after the other, and the other side repeats it."""

    def __init__(self) -> None:
        self.answers = 0

    def ask(self, near: socket.socket, ended: threading.Event) -> None:
        """Ask until it has ended; an answer that does not come ends it, too."""
        while not ended.is_set():
            near.sendall(b"?")
            if not near.recv(1):
                return
            self.answers += 1
            time.sleep(0.02)  # So much is said in a second.


def wait_for_answers(bench: Bench, talk: Conversation) -> None:
    """Wait for two more: the first may have been on its way already."""
    before = talk.answers
    bench.wait_until("answers", lambda: talk.answers > before + 1)


@contextmanager
def conversation(bench: Bench, built: Laboratory, k3s: RealK3s | None) -> Iterator[Conversation]:
    """Keep a TCP connection from r1 to r2 in use: between pods, if k3s is real."""
    if k3s is None:
        caller, called = (built.node(name).namespace_file for name in ("r1", "r2"))
        address = (node_at(built, "r1", "r2") or {})["node_ip"]
    else:
        address = run_pods(bench, built, ("r1", "r2"))["r2"]
        caller, called = (namespace_of_pod(built.node(name)) for name in ("r1", "r2"))
    far, near = connect(caller, called, address)
    talk, ended = Conversation(), threading.Event()
    threads = [
        threading.Thread(target=repeat, args=(far,), daemon=True),
        threading.Thread(target=talk.ask, args=(near, ended), daemon=True),
    ]
    with far, near:
        for thread in threads:
            thread.start()
        try:
            wait_for_answers(bench, talk)
            yield talk
        finally:
            ended.set()
            threads[1].join()
            far.shutdown(socket.SHUT_RDWR)  # Its end of the way may never hear of the other's.
            threads[0].join()


def namespace_of_pod(node: NodePlaces) -> Path:
    """Return the network namespace of the pod on a machine, as a file."""
    processes = (Path(f"/proc/{pid}") for pid in network.pids(node.namespace))
    (pod,) = (one for one in processes if SPEAKS.encode() in (one / "cmdline").read_bytes())
    return pod / "ns" / "net"


def connect(caller: Path, called: Path, address: str) -> Iterable[socket.socket]:
    """Return both ends of a connection between two network namespaces, the called one first."""
    with kernel.inside_network(called):
        server = socket.create_server((address, 0))
    with kernel.inside_network(caller):
        near = socket.socket()
    near.settimeout(PATIENCE_S)
    with server:
        near.connect(server.getsockname())
        far, _ = server.accept()
    far.settimeout(None)
    return far, near


def repeat(far: socket.socket) -> None:
    """Answer with what was said."""
    while said := far.recv(100):
        far.sendall(said)
