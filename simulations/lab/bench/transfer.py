"""Benchmark of a file between two real daemons, beside curl on the same link.

Run it as root: `python -m simulations.lab.bench.transfer`.
"""

from __future__ import annotations

import hashlib
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import click
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from msgspec.structs import replace

from meshd.domain.crypto.signers import signer_of, signing_key
from meshd.k3s.install.release.manifest import File, Manifest
from meshd.k3s.install.release.store import FileStore
from simulations.lab.base.paths import LabPaths, NodePaths
from simulations.lab.base.shell import run
from simulations.lab.bench.mesh_lab import lab_without_k3s, status_of, wait_until
from simulations.lab.bench.results import Metric, merge_samples, table
from simulations.lab.net import bridges
from simulations.lab.observe.gauges import link_counts, memory_mib

VERSION = "v1.34.1+k3s1"
LINKS = {
    "1 Gbit/s": (200_000_000, "rate 1gbit burst 1mb latency 20ms"),
    "veth": (200_000_000, ""),
    "256 kbit/s": (1_500_000, "rate 256kbit burst 16kb latency 2s"),
}
"""The file's size, and the arguments of `tc tbf`, for each link."""

_TIMEOUT_S = 300


@click.command()
@click.option("--runs", default=3, show_default=True)
@click.option("--link", "links", type=click.Choice(list(LINKS)), multiple=True)
def main(runs: int, links: tuple[str, ...]) -> None:
    """Measure speed, memory and heartbeats while a daemon fetches a file from another."""
    found = [one for link in links or LINKS for _ in range(runs) for one in _measure(link)]
    print(f"{table(merge_samples(found))}\nload average {os.getloadavg()[0]:.1f}")


def _measure(link: str) -> Iterator[Metric]:
    (size, shaping), key = LINKS[link], X25519PrivateKey.generate()
    p2p = {"role": "worker", "meshd": {"signers": [signer_of(key)]}}
    with lab_without_k3s(LabPaths(lab="transfer"), 2, forks=False, p2p=p2p) as lab:
        (lab.paths.binaries / "k3s").unlink()
        sender, receiver = nodes = lab.nodes()
        for node in nodes:
            lab.start(node.name)
            if shaping:
                run(f"tc -n {node.namespace} qdisc add dev eth0 root tbf {shaping}".split())
        wait_until("the link", lambda: link_counts(receiver)[0] > 0)
        pids = [_daemon_pid(node) for node in nodes]
        before = {pid: memory_mib(pid, "Rss") for pid in pids}
        file = _offer(_store_of(sender), size, key)
        target = _store_of(receiver).path_of(file)
        wait_until("the first byte", target.with_suffix(".part").exists)
        began, grown, suspected = time.monotonic(), 0.0, 0
        while not target.exists():
            if time.monotonic() - began > _TIMEOUT_S:
                raise click.ClickException(f"the transfer over {link} did not end")
            grown = max(grown, *(memory_mib(pid, "Rss") - mib for pid, mib in before.items()))
            suspected += any(m["state"] != "alive" for n in nodes for m in status_of(n)["nodes"])
            time.sleep(0.1)
        mesh_s, curl_s = time.monotonic() - began, _time_curl(sender, receiver, file)
    yield Metric(f"{link}: mesh", 2, "Mbit/s", [size * 8e-6 / mesh_s])
    yield Metric(f"{link}: curl", 2, "Mbit/s", [size * 8e-6 / curl_s])
    yield Metric(f"{link}: mesh by curl", 2, "", [curl_s / mesh_s], target=0.5, at_least=True)
    yield Metric(f"{link}: more memory", 2, "MiB", [grown], "max", target=5)
    yield Metric(f"{link}: polls with a suspect", 2, "", [suspected], "max")


def _store_of(node: NodePaths) -> FileStore:
    return FileStore(node.disk / "var-lib-meshd")


def _daemon_pid(node: NodePaths) -> int:
    for pid in bridges.pids(node.namespace):
        with suppress(OSError):
            if b"\0daemon\0" in Path(f"/proc/{pid}/cmdline").read_bytes():
                return pid
    raise click.ClickException(f"no daemon runs on {node.name}")


def _offer(store: FileStore, size: int, key: X25519PrivateKey) -> File:
    """Put a signed release into a store. Its binary only reports its version."""
    content = f"#!/bin/sh\necho k3s version {VERSION}\nexit\n".encode().ljust(size, b"#")
    file = File("k3s", hashlib.sha256(content).hexdigest(), size)
    store.directory.mkdir(exist_ok=True)
    store.path_of(file).write_bytes(content)
    os.sync()
    for architecture in ("amd64", "arm64"):
        bare = Manifest(version=VERSION, architecture=architecture, binary=file)
        store.trust(replace(bare, signature=signing_key(key).sign(bare.signed_bytes)))
    return file


def _time_curl(sender: NodePaths, receiver: NodePaths, file: File) -> float:
    """Return the seconds for plain HTTP into a file, without a checksum or a flush."""
    serve = (
        "import http.server as h, socketserver as s;"
        "server = s.TCPServer(('', 80), h.SimpleHTTPRequestHandler);"
        "print(flush=True); server.handle_request()"
    )
    with subprocess.Popen(
        ["ip", "netns", "exec", sender.namespace, sys.executable, "-c", serve],
        cwd=_store_of(sender).directory,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
    ) as server:
        assert server.stdout is not None
        server.stdout.readline()
        curl = ["curl", "-sf", "--noproxy", "*", "-o", str(receiver.disk / "curl")]
        url = f"http://{sender.address}/{file.sha256}"
        try:
            return float(
                run(["ip", "netns", "exec", receiver.namespace, *curl, "-w%{time_total}", url])
            )
        finally:
            server.kill()


if __name__ == "__main__":
    main()
