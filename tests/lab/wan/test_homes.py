"""Sites behind NAT find each other with only the token, using real libtorrent, miniupnpd and nginx.

`pytest -rP` shows the measurements.
"""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import time
from datetime import datetime
from pathlib import Path

import pytest
import trio

from meshd.mesh.nat.port_mapping import PortMapping, read_gateway
from meshd.mesh.wan.rendezvous import SETTLED_S
from simulations.lab.base import kernel
from simulations.lab.base.paths import NatKind
from simulations.lab.base.shell import run
from simulations.lab.lifecycle import Lab
from simulations.lab.net import bridges, dht, nat
from simulations.lab.net.latency import added_latency
from simulations.lab.observe import process_monitor
from tests.lab.conftest import LabHarness
from tests.lab.harness.homes import are_direct, finding, homes, paths, stored_peers
from tests.lab.machine.test_host_problems import status_of

pytestmark = [pytest.mark.lab, pytest.mark.lab_long]

KEEPS: NatKind = "port-preserving"
CHANGES: NatKind = "symmetric"


def start(built: Lab, *names: str) -> None:
    for name in names:
        built.start(name)


def times(built: Lab, name: str, event: str) -> list[float]:
    lines = built.node(name).log.read_text().splitlines()
    said = [json.loads(line) for line in lines if line.startswith("{")]
    return [datetime.fromisoformat(one["ts"]).timestamp() for one in said if one["event"] == event]


def print_link_time(built: Lab, *names: str) -> None:
    """Print the time from when the last node began listening until the last link was up."""
    began = max(times(built, name, "listening")[-1] for name in names)
    linked = max(times(built, name, "peer_joined")[-1] for name in names)
    sys.stdout.write(f"{linked - began:6.1f} s from listening to links: {', '.join(names)}\n")


def restart(bench: LabHarness, built: Lab, name: str, how: int, *others: str) -> None:
    lives, daemon = (
        len(times(built, name, "listening")),
        process_monitor.daemon_of(built.node(name)),
    )
    assert daemon is not None
    bench.may_exit.add(name)
    os.kill(daemon, how)
    bench.wait_until("its start", lambda: len(times(built, name, "listening")) > lives)
    bench.wait_until("the links", lambda: are_direct(built, name, *others))
    print_link_time(built, name)


def test_two_homes_behind_port_preserving_nats_are_linked(
    bench: LabHarness, tmp_path: Path
) -> None:
    built = homes(bench, tmp_path, KEEPS, KEEPS)
    start(built, "r1", "r2")
    bench.wait_until("the link", lambda: are_direct(built, "r1", "r2"))
    print_link_time(built, "r1", "r2")
    assert status_of(built, "r1")["health"] == []


COUNTER = """
table ip counted {
  chain passed {
    type filter hook forward priority filter - 1
    udp dport 6881 counter
    udp sport 6881 counter
  }
}
"""


def test_a_home_that_is_linked_costs_the_dht_less_than_50_bytes_a_second(
    bench: LabHarness, tmp_path: Path
) -> None:
    built = homes(bench, tmp_path, KEEPS, KEEPS)
    boxes = [["ip", "netns", "exec", built.node(name).routers[0], "nft"] for name in ("r1", "r2")]
    for box in boxes:
        run([*box, "-f", "-"], stdin=COUNTER)

    def counted_after(seconds: float) -> list[int]:
        time.sleep(seconds)
        tables = [run([*box, "list", "table", "ip", "counted"]) for box in boxes]
        return [sum(map(int, re.findall(r"bytes (\d+)", table))) for table in tables]

    start(built, "r1", "r2")
    bench.wait_until("the link", lambda: are_direct(built, "r1", "r2"))
    settling_s = 10 * SETTLED_S  # The back-off grows until then.
    linked, settled, later = counted_after(0), counted_after(settling_s), counted_after(settling_s)
    rates = [(one - other) / settling_s for one, other in zip(later, settled, strict=True)]
    sys.stdout.write(f"bytes until linked: {linked}, until settled: {settled}; then {rates} B/s\n")
    assert all(0 < rate < 50 for rate in rates)


def test_three_homes_are_linked_and_need_no_dht_after_a_restart(
    bench: LabHarness, tmp_path: Path
) -> None:
    names = ("r1", "r2", "r3")
    built = homes(bench, tmp_path, KEEPS, KEEPS, KEEPS)
    with added_latency([built.node(name) for name in names], rtt_ms=50):
        start(built, *names)
        bench.wait_until("the links", lambda: are_direct(built, *names))
        print_link_time(built, *names)
        bench.wait_until("the disks", lambda: all(stored_peers(built, name) == 2 for name in names))
        bridges.kill_all(dht.namespace(built.paths))
        restart(bench, built, "r1", signal.SIGKILL, "r2", "r3")
        restart(bench, built, "r2", signal.SIGKILL, "r1", "r3")
        for name in names:
            built.kill(name)
        start(built, *names)
        bench.wait_until("the links after a power cut", lambda: are_direct(built, *names))
    bench.wait_until("the silence", lambda: bool(finding(built, "r1", "MESH-3360")))
    assert "no DHT node responds" in bench.demo("exec", "r1", "--", "meshd", "doctor").out


def two_homes_that_have_met(bench: LabHarness, tmp_path: Path) -> Lab:
    """Return a lab of two running sites, each with the other's peer record on disk."""
    built = homes(bench, tmp_path, KEEPS, KEEPS)
    start(built, "r1", "r2")
    bench.wait_until(
        "the disks", lambda: stored_peers(built, "r1") == stored_peers(built, "r2") == 1
    )
    return built


def nat_has_state(built: Lab, name: str, state: str) -> bool:
    """Return whether a node's NAT has a conntrack entry in this state."""
    inside = ["ip", "netns", "exec", built.node(name).routers[0]]
    return bool(re.search(f" {state} ", run([*inside, "conntrack", "-L", "-p", "tcp"])))


def test_a_stale_nat_entry_for_the_usual_ports_does_not_delay_the_link(
    bench: LabHarness, tmp_path: Path
) -> None:
    built = two_homes_that_have_met(bench, tmp_path)
    for name in ("r1", "r2"):
        built.kill(name)
    for name in ("r1", "r2"):
        run(["ip", "netns", "exec", built.node(name).routers[0], "conntrack", "-F"])
    start(built, "r1")
    bench.wait_until("its dial", lambda: nat_has_state(built, "r1", r"SYN_SENT .* dport=6\d{4}"))
    built.kill("r1")  # Its NAT mapping stays open for r2.
    start(built, "r2")
    bench.wait_until("the damage", lambda: nat_has_state(built, "r1", "SYN_SENT2"))
    start(built, "r1")
    bench.wait_until("the link", lambda: are_direct(built, "r1", "r2"))
    assert nat_has_state(built, "r1", "SYN_SENT2")


def test_homes_reconnect_although_both_nats_still_track_the_old_connection(
    bench: LabHarness, tmp_path: Path
) -> None:
    built = two_homes_that_have_met(bench, tmp_path)
    built.partition(["r1"])

    def has_given_up(name: str) -> bool:
        inside = ["ip", "netns", "exec", built.node(name).namespace]
        return not run([*inside, "ss", "-Htn", "state", "synchronized", "dst", "10.0.0.0/24"])

    bench.wait_until("their sockets to end", lambda: has_given_up("r1") and has_given_up("r2"))
    assert all(nat_has_state(built, name, "ESTABLISHED") for name in ("r1", "r2"))
    built.heal()
    bench.wait_until("the link", lambda: are_direct(built, "r1", "r2"))


def test_all_machines_of_two_homes_get_direct_links(bench: LabHarness, tmp_path: Path) -> None:
    names = ("r1", "r2", "r3", "r4")
    built = homes(bench, tmp_path, KEEPS, KEEPS, per_box=2)
    start(built, *names)
    bench.wait_until("the links", lambda: are_direct(built, *names))
    bench.wait_until("the disks", lambda: all(stored_peers(built, name) == 2 for name in names))
    assert [paths(built, name).keys() | {name} for name in names] == [set(names)] * 4


@pytest.mark.parametrize("own", [CHANGES, KEEPS])
def test_symmetric_nats_need_one_publicly_reachable_node(
    bench: LabHarness, tmp_path: Path, own: NatKind
) -> None:
    built = homes(bench, tmp_path, own, CHANGES)
    start(built, "r1", "r2")
    bench.wait_until("the reason", lambda: bool(finding(built, "r1", "MESH-3361")))
    said = finding(built, "r1", "MESH-3361")
    where = "this site and its site" if own == CHANGES else "its site"
    assert said.endswith(f"10.0.0.102, but cannot connect to it: NAT rewrites ports at {where}")
    start(built, "n1")
    bench.wait_until("the relay", lambda: paths(built, "r1") == {"n1": "direct", "r2": "relay"})
    print_link_time(built, "n1", "r1", "r2")
    bench.wait_until("the next health check", lambda: not finding(built, "r1", "MESH-3361"))


@pytest.mark.parametrize(("other", "upnp"), [(KEEPS, True), (CHANGES, False)])
def test_one_router_that_opens_a_port_is_enough(
    bench: LabHarness, tmp_path: Path, other: NatKind, *, upnp: bool
) -> None:
    built = homes(bench, tmp_path, CHANGES, other, open_port=True)
    nat.enable_port_mapping(built.node("r1"), upnp=upnp, pcp=not upnp)
    start(built, "r1", "r2")
    bench.wait_until("the link", lambda: are_direct(built, "r1", "r2"))
    print_link_time(built, "r1", "r2")
    bench.wait_until("the disk", lambda: stored_peers(built, "r2") == 1)
    restart(bench, built, "r1", signal.SIGKILL, "r2")
    assert paths(built, "r2") == {"r1": "direct"}


def test_a_real_router_understands_each_protocol_and_a_renewal(
    bench: LabHarness, tmp_path: Path
) -> None:
    node = homes(bench, tmp_path, CHANGES, discovery=["lan"]).node("r1")
    public = nat.enable_port_mapping(node, upnp=True, pcp=True)
    bridges.power_on(node)
    ways = (PortMapping.by_pcp, PortMapping.by_nat_pmp, PortMapping.by_upnp)
    argv = [sys.executable, "-c", f"import {read_gateway.__module__} as m; print(m.read_gateway())"]
    assert run(["ip", "netns", "exec", node.namespace, *argv]).strip() == node.gateway

    def is_given(number: int) -> bool:
        mapping = PortMapping(61_001 + number, bytes(12))
        with kernel.inside_network(node.namespace_file):
            try:
                found = trio.run(ways[number], mapping, node.gateway, 7000 + number)
            except Exception:  # noqa: BLE001  (it does not listen yet)
                return False
        return str(found) == f"{public}:{61_001 + number}"

    for number in (0, 1, 2, 0, 1, 2):
        bench.wait_until(ways[number].__name__, lambda: is_given(number))  # noqa: B023


def test_machines_meet_over_ipv6(bench: LabHarness, tmp_path: Path) -> None:
    first = ["[fd10::60]:6881"]
    built = homes(bench, tmp_path, nodes=2, ipv6=True, discovery=["dht"], dht_nodes=first)
    start(built, "n1", "n2")
    bench.wait_until("the link", lambda: are_direct(built, "n1", "n2"))
    assert paths(built, "n1") == {"n2": "direct"}


NGINX = """
user root; pid {0}/nginx.pid; error_log {0}/error.log; events {{ }}
http {{
  access_log {0}/access.log; client_body_temp_path {0}/body;
  server {{
    listen 10.9.9.9:8443 ssl; ssl_certificate {0}/cert.pem; ssl_certificate_key {0}/key.pem;
    root {0}; dav_methods PUT; auth_basic meshd; auth_basic_user_file {0}/users;
  }}
}}
"""


def test_nodes_meet_at_an_nginx_rendezvous_store_through_a_proxy(
    bench: LabHarness, tmp_path: Path
) -> None:
    url = "https://me:hush%40hush@10.9.9.9:8443/folder/?sig=hushhush"
    built = homes(bench, tmp_path, CHANGES, discovery=["https"], meeting_url=url)
    lan, gateway = built.paths.lan, built.paths.gateway
    bridges.batch(lan, ["addr add 10.9.9.9/32 dev lo"])
    (tmp_path / "folder").mkdir()
    (tmp_path / "users").write_text("me:{PLAIN}hush@hush\n")
    (tmp_path / "nginx.conf").write_text(NGINX.format(tmp_path))
    (tmp_path / "proxy.conf").write_text(f"Port 3128\nListen {gateway}\n")
    made = f"req -x509 -newkey ed25519 -nodes -subj /CN=dav -keyout {tmp_path}/key.pem -out"
    run(["openssl", *made.split(), f"{tmp_path}/cert.pem", "-addext", "subjectAltName=IP:10.9.9.9"])
    for argv in (
        ["ip", "netns", "exec", lan, "nginx", "-e", "stderr", "-c", f"{tmp_path}/nginx.conf"],
        ["ip", "netns", "exec", lan, "tinyproxy", "-c", f"{tmp_path}/proxy.conf"],
    ):
        subprocess.run(argv, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, check=True)
    for node in built.nodes():
        (node.state / "dav.pem").write_bytes((tmp_path / "cert.pem").read_bytes())
        variables = {"HTTPS_PROXY": f"{gateway}:3128", "SSL_CERT_FILE": "/var/lib/meshd/dav.pem"}
        with node.cloud_config.open("a") as file:
            file.write(f"k3s: {json.dumps({'env': variables})}\n")
    start(built, "n1", "r1")
    bench.wait_until("the link", lambda: are_direct(built, "n1", "r1"))
    print_link_time(built, "n1", "r1")
    assert len(list((tmp_path / "folder").iterdir())) == 1
    callers = {line.split()[0] for line in (tmp_path / "access.log").read_text().splitlines()}
    assert callers == {"10.9.9.9"}  # Only the proxy.
    (tmp_path / "users").write_text("")
    bench.wait_until("the refusal", lambda: "401" in finding(built, "r1", "MESH-3362"))
    for node in built.nodes():
        assert "hush" not in node.log.read_text() + json.dumps(status_of(built, node.name))


def test_a_home_that_was_off_while_the_token_was_replaced_comes_back_from_a_new_address(
    bench: LabHarness, tmp_path: Path
) -> None:
    built = homes(bench, tmp_path, KEEPS, KEEPS)
    start(built, "r1", "r2")

    def ready() -> list[dict[str, str]]:
        return [one for one in status_of(built, "r1")["nodes"] if one["k3s"] == "ready"]

    bench.wait_until("the cluster", lambda: len(ready()) == 2)
    server, worker = (one["name"] for one in sorted(ready(), key=lambda one: one["role"]))
    built.kill(worker)
    rotate = ("exec", server, "--", "meshd", "token", "rotate")
    bench.wait_until("a new token", lambda: bench.demo(*rotate).code == 0)
    for name in (server, worker):
        node = built.node(name)
        old, new = (built.paths.on_lan(number + node.site) for number in (100, 110))
        moved = [f"addr del {old}/24 dev outside", f"addr add {new}/24 dev outside"]
        bridges.batch(node.routers[0], [*moved, f"route replace default via {built.paths.gateway}"])
    start(built, worker)
    bench.wait_until("the link", lambda: are_direct(built, "r1", "r2"))
    shown = [bench.demo("exec", name, "--", "meshd", "token", "show") for name in (server, worker)]
    assert shown[0].out == shown[1].out != ""
