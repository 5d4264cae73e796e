"""Clusters that run under k3s' own services, before meshd comes."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Sequence
from pathlib import Path

import pytest

from tests.lab.harness.real_k3s import real_k3s
from tests.services.machine import Machine
from tests.services.remote.site import StockMachine
from tests.services.test_real_k3s import LONG_S
from tests.services.test_services import write_wrapper

TOKEN = "an old:Password"  # noqa: S105
UNIT = """[Service]
Type=notify
KillMode=process
Restart=always
EnvironmentFile=-/etc/systemd/system/%n.env
ExecStart=/usr/local/bin/k3s {}
[Install]
WantedBy=multi-user.target
"""
_K3S = "pgrep --full '(^[^ ]*k3s|[s]imulations.fake_k3s) (server|agent)'"


def beside_k3s(name: str) -> Path:
    """Return a file in the real k3s' directory, or skip the test."""
    if not (file := real_k3s()["k3s"].with_name(name)).exists():
        pytest.skip(f"{name} is not beside MESHD_K3S_BIN")
    return file


def install_k3s(machine: Machine, words: str, name: str = "") -> None:
    """Install and start k3s: a real one with its install.sh, the fake one with a unit like it."""
    if isinstance(machine, StockMachine):
        variables = f"INSTALL_K3S_SKIP_DOWNLOAD=true K3S_TOKEN={shlex.quote(TOKEN)}"
        machine.check_output(f"{variables} sh {beside_k3s('install.sh')} {words}", LONG_S)
        return
    write_wrapper(machine.root / "usr/local/bin/kubectl", "k3s kubectl")
    name = name or ("k3s" if words.startswith("server") else "k3s-agent")
    unit = machine.root / f"etc/systemd/system/{name}.service"
    unit.write_text(UNIT.format(words))
    unit.with_suffix(".service.env").write_text(f"K3S_TOKEN={shlex.quote(TOKEN)}\n")
    machine.check_output(f"ip route replace default via 10.88.0.1; systemctl enable --now {name}")


def install_cluster(
    servers: Sequence[Machine], workers: Sequence[Machine], flags: str = ""
) -> None:
    """Install servers with etcd, and workers. All join the first server."""
    join = "--server https://10.88.0.11:6443"
    for count, one in enumerate((*servers, *workers), 1):
        how = "--cluster-init" if count == 1 else join
        install_k3s(one, f"server {how} {flags}" if one in servers else f"agent {join}")
        wait_for_nodes(servers[0], count)


def wait_for_nodes(server: Machine, count: int) -> None:
    server.wait_for(f"test $(kubectl get nodes | grep -cw Ready) = {count}")


def get(server: Machine, what: str) -> dict:
    return json.loads(server.check_output(f"kubectl get {what} -o json"))


def services_of_k3s(machine: Machine) -> list[str]:
    """Return the service of each running k3s."""
    groups = machine.run(f"for p in $({_K3S}); do grep -m1 service /proc/$p/cgroup; done").stdout
    return re.findall(r"([\w-]+)\.service$", groups, re.MULTILINE)
