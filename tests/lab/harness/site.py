"""A lab whose machines have no k3s, with a release server on the LAN and a power switch."""

from __future__ import annotations

import json
import os
import shlex
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import yaml

from simulations.lab.base import kernel
from simulations.lab.base.paths import NAMESPACES
from simulations.lab.failover.cluster import Cluster
from simulations.lab.node import cloudconfig
from simulations.lab.observe import overview
from simulations.lab.observe.api_client import RequestError, server_on
from tests.k3s.harness.release_server import ReleaseServer, fake_binary, serving
from tests.lab.conftest import CommandRun, LabHarness, lab_harness
from tests.project.pages import DOCS

LIMIT_S = 2400.0


class Site:
    """`shutdowns` lists each (machine, verb) that a daemon has asked its init system for."""

    def __init__(self, bench: LabHarness, directory: Path, **spec) -> None:
        self.bench, self.directory = bench, directory
        self.lab = lab = bench.up(boots=False, **spec)
        self.cluster = Cluster(lab)
        self._fake = (lab.paths.binaries / "k3s").read_text()
        for one in lab.paths.binaries.iterdir():
            one.unlink()
        with kernel.inside_network(NAMESPACES / lab.paths.lan):
            self.releases = ReleaseServer(directory, lab.paths.gateway)
        switch = directory / "switch"
        switch.write_text(f'#!/bin/sh\ntouch "{directory}/$(uname -n).$1.wanted"\n')
        switch.chmod(0o755)
        lab.record.environment |= {
            "MESHD_POWER_COMMAND": str(switch),
            "SSL_CERT_FILE": str(self.releases.ca),
        }
        self.shutdowns: list[tuple[str, str]] = []
        self.stopped = threading.Event()

    def fake_k3s(self, version: str) -> bytes:
        return fake_binary(version, f"export STANDIN_VERSION={version}\n{self._fake}", 3 << 20)

    def configure(self, *, k3s_args=(), **settings) -> None:
        for node in self.lab.nodes():
            text = node.cloud_config.read_text()
            for key, value in settings.items():
                text = cloudconfig.with_setting(text, key, value)
            more = yaml.safe_dump({"k3s": {"args": list(k3s_args)}}) if k3s_args else ""
            node.cloud_config.write_text(text + more)

    def boot(self, *names: str) -> None:
        for name in names or self.lab.record.names():
            self.lab.start(name)
        self.bench.wait_until_complete(self.lab)

    @property
    def servers(self) -> list[str]:
        return [one.name for one in self.cluster.servers()]

    def run(self, name: str, line: str) -> CommandRun:
        """Type a command on a machine, and print it with its output."""
        variables = [f"MESHD_K3S_CHANNELS={self.releases.channels}"]
        variables += [f"SSL_CERT_FILE={self.releases.ca}"]
        words = ["exec", name, "--", "env", *variables, *shlex.split(line)]
        done = subprocess.run(
            [sys.executable, "-m", "simulations.lab", *words],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
            timeout=LIMIT_S,
            env=os.environ | {"MESHD_LAB": self.lab.paths.lab},
        )
        sys.stdout.write(f"{name}# {line}\n{done.stdout}{done.stderr}")
        return CommandRun(code=done.returncode, out=done.stdout, err=done.stderr)

    def type(self, name: str, page: str, line: str, **places: Path) -> CommandRun:
        """Type a command that a how-to page shows. `usb` replaces the stick's directory."""
        shown = (DOCS / "how-to" / page).read_text().splitlines()
        assert line in [one.partition("#")[0].strip() for one in shown], f"not in {page}"
        return self.run(name, line.replace("/media/usb", str(places.get("usb"))))

    def statuses(self) -> dict[str, dict]:
        return {one.name: one.status for one in overview.poll(self.lab) if one.status}

    def versions(self) -> dict[str, str]:
        """Return the version of each Node's kubelet, as Kubernetes has it."""
        with suppress(RequestError):
            nodes = self.cluster.get("/api/v1/nodes")["items"]
            return {n["metadata"]["name"]: n["status"]["nodeInfo"]["kubeletVersion"] for n in nodes}
        return {}

    def wait_for_version(self, version: str) -> None:
        wanted = [version] * len(self.lab.nodes())
        self.wait(f"k3s {version} everywhere", lambda: [*self.versions().values()] == wanted)

    def cordoned(self) -> list[str]:
        nodes = self.cluster.get("/api/v1/nodes")["items"]
        names = (one["metadata"]["name"] for one in nodes if one["spec"].get("unschedulable"))
        return [overview.machine_of(name) for name in names]

    def stored(self) -> dict | None:
        """Return the stored maintenance state, or None if no server responds."""
        with suppress(RequestError):
            found = self.cluster.get("/api/v1/namespaces/kube-system/configmaps/meshd")
            return json.loads(found["data"]["charter"]).get("maintenance", {})
        return None

    def wait_for_turns(self) -> dict:
        """Wait until no turn is open or requested, and return the stored state."""
        seen = []

        def is_idle() -> bool:
            seen.append(self.stored())
            return seen[-1] is not None and {*seen[-1]} <= {"results"}

        self.wait("the last turn", is_idle)
        return seen[-1]

    def wait(self, what: str, find) -> None:
        self.bench.wait_until(what, find, limit_s=LIMIT_S)

    def serve_switch(self) -> None:
        while not self.stopped.wait(0.2):
            for file in sorted(self.directory.glob("*.wanted"), key=lambda f: f.stat().st_mtime):
                name, verb, _ = file.name.split(".")
                self.shutdowns.append((name, verb))
                self.lab.shut_down(name)
                file.unlink()
                if verb == "reboot":
                    self.lab.start(name)

    @contextmanager
    def one_server_at_a_time(self) -> Iterator[None]:
        """Fail if the API servers of two machines refuse connections at the same time."""
        servers, ended, seen = self.cluster.servers(), threading.Event(), set()

        def is_down(node) -> bool:
            with suppress(RequestError, OSError), closing(server_on(node)) as api:
                return not api.get("/version")
            return True

        def watch() -> None:
            while not ended.wait(0.5):
                down = [one for one in servers if is_down(one)]
                seen.add(tuple(one.name for one in down if is_down(one)))

        thread = threading.Thread(target=watch)
        thread.start()
        try:
            yield
        finally:
            ended.set()
            thread.join()
        assert max(map(len, seen)) == 1, seen


@contextmanager
def open_site(directory: Path, **spec) -> Iterator[Site]:
    with lab_harness() as bench:
        site = Site(bench, directory, **spec)
        thread = threading.Thread(target=site.serve_switch)
        thread.start()
        try:
            with serving(site.releases):
                yield site
        finally:
            site.stopped.set()
            thread.join()
