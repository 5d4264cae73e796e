"""The network probes against a real kernel, with each fault set up in isolated namespaces.

A scenario runs in its own process, as the machine 10.9.0.1 on `lan`. The other end of that link is
a second namespace with 10.9.0.2 on `far`.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from meshd.domain.net.multiaddr import TcpAddress
from meshd.domain.net.ports import REQUIRED_PORTS
from meshd.domain.records import PortsRecord
from meshd.errors import remedy
from meshd.health.network import mesh_ports, vip
from meshd.health.network.k3s_ports import InboundDiagnosis, PortState, check_inbound, diagnose_path
from meshd.health.network.mesh_ports import MeshPortCheck
from meshd.host.net import arp
from meshd.host.net.tcp_probe import probe_tcp
from meshd.node import Probe
from roles import Finding

pytestmark = pytest.mark.skipif(
    os.geteuid() != 0 or shutil.which("nft") is None, reason="needs root and nftables"
)

OWN, PEER, VIP = "10.9.0.1", "10.9.0.2", "10.9.0.50"
OWN_MAC, PEER_MAC, OTHER_MAC = "02:00:00:00:00:01", "02:00:00:00:00:02", "02:00:00:00:00:03"
API = next(one for one in REQUIRED_PORTS if one.key == "tcp/6443")

CABLE = f"""
set -e
mount -t tmpfs none /run
ip netns add far
ip link set lo up
ip link add lan address {OWN_MAC} type veth peer name far address {PEER_MAC} netns far
ip address add {OWN}/24 dev lan
ip link set lan up
ip -n far link set lo up
ip -n far address add {PEER}/24 dev far
ip -n far link set far up
exec "$@"
"""
RUN = """
import sys, trio
from meshd.host.net import arp
arp.RESOLVE_S = 0.2  # On this cable the kernel has the answer before the request returns.
from tests.health.network import test_network_probes as scenes
trio.run(scenes.SCENES[sys.argv[1]])
"""
SCENES: dict[str, Callable[[], Awaitable[None]]] = {}


def in_namespaces(play: Callable[[], Awaitable[None]]) -> Callable[[], None]:
    """Make a test that runs in namespaces of its own, which end with its process."""
    SCENES[play.__name__] = play

    def test() -> None:
        enter = ["unshare", "--net", "--mount", "sh", "-c", CABLE, "sh"]
        run = subprocess.run(
            [*enter, sys.executable, "-c", RUN, play.__name__],
            cwd=Path(__file__).parents[3],
            capture_output=True,
            text=True,
            check=False,
        )
        assert run.returncode == 0, run.stderr

    return test


def run_locally(script: str) -> None:
    subprocess.run(["sh", "-ec", script], check=True)


def run_on_peer(script: str) -> None:
    subprocess.run(["ip", "netns", "exec", "far", "sh", "-ec", script], check=True)


def drop(hook: str, rule: str, family: str = "inet") -> str:
    chain = f"chain c {{ type filter hook {hook} priority 0; {rule} drop; }};"
    return f"nft 'table {family} t {{ {chain} }}'"


def machine(*hardware: str) -> Any:
    """Return the peer's entry as the node directory would have it."""
    return SimpleNamespace(
        node="peer",
        name="n2",
        node_ip=PEER,
        facts=None,
        connected=True,
        path="direct",
        ports=PortsRecord(hardware=hardware),
    )


async def diagnosed(peer: Any) -> PortState:
    """Return the state of a peer's API port after it has failed for a while."""
    trial = PortState(0.0, "silence")
    await diagnose_path({Probe(node=peer.node, address=PEER, opening=API): trial}, peer, OWN)
    return trial


async def inbound(*hardware: str) -> InboundDiagnosis:
    """Return this machine's diagnosis when the peer gets no reply from it at all."""
    shut: Any = SimpleNamespace(to=machine(*hardware), openings=(API,), host_answers=False)
    return await check_inbound([shut], OWN, InboundDiagnosis())


async def lone_finding(*, silent: tuple[str, ...] = (), seeds: tuple[str, ...] = ()) -> Finding:
    """Return the only finding of a machine that has had no peers for a long time."""
    mesh_ports.ALONE_S = 0.0
    check = MeshPortCheck(
        undialable=list,
        one_way=lambda: silent,
        is_alone=lambda: True,
        read_ip=lambda: OWN,
        seeds=tuple(TcpAddress(kind="ip4", host=host, port=7946) for host in seeds),
    )
    (item,) = await check.run()
    return item


def command_in(item: Finding | None, start: str) -> str:
    assert item is not None
    (command,) = re.findall(f"`({start}[^`]*)`", remedy(item))
    return str(command)


@in_namespaces
async def test_a_lan_routed_into_a_vpn_is_reported_and_the_fix_works() -> None:
    run_locally("""
        ip link add tailscale0 type veth peer name nowhere
        ip address add 100.64.0.7/32 dev tailscale0
        ip link set tailscale0 arp off up
        ip link set nowhere arp off up
        ip route add 10.9.0.0/24 dev tailscale0 table 52
        ip rule add priority 5270 lookup 52
    """)
    trial = await diagnosed(machine(PEER_MAC))
    assert not trial.closed
    for item in (trial.cause, *(await inbound()).causes, await lone_finding(silent=(PEER,))):
        assert item is not None
        assert (item.code, "via tailscale0" in item.text) == ("MESH-3380", True), item
        assert item.observed[:2] == (
            f"ip route get {PEER}: dev tailscale0 table 52 src 100.64.0.7",
            "ip rule: 5270: from all lookup 52",
        ), item
    run_locally(command_in(trial.cause, "ip rule"))
    assert await probe_tcp(PEER, API.port) == "refused"


@in_namespaces
async def test_a_route_or_a_rule_that_refuses_is_quoted() -> None:
    run_locally(f"ip route add blackhole {PEER}")
    item = (await diagnosed(machine(PEER_MAC))).cause
    assert item is not None
    assert (item.code, item.observed) == ("MESH-3381", (f"ip route get {PEER}: blackhole {PEER}",))
    run_locally(f"{command_in(item, 'ip route del')} blackhole {PEER}")
    assert (await diagnosed(machine(PEER_MAC))).cause is None
    run_locally(drop("output", "tcp dport 6443"))
    item = (await diagnosed(machine(PEER_MAC))).cause
    assert item is not None
    assert item.code == "MESH-3384"
    assert item.observed == ("nftables here: table inet t, chain c: tcp dport 6443 drop",), item


@in_namespaces
async def test_a_filtered_port_has_evidence_and_only_its_own_machine_knows_the_rule() -> None:
    run_on_peer(drop("input", "tcp dport 6443"))
    trial = await diagnosed(machine(PEER_MAC))
    assert trial.path is not None
    assert (trial.closed, trial.cause, trial.path.answers) == (True, None, True)
    assert trial.path.observed == (
        f"ip route get {PEER}: dev lan src {OWN}",
        f"ARP for {PEER} on lan: {PEER_MAC}",
        f"probe of {PEER}: TCP 6443 timed out, TCP 7946 connection refused, ping answered",
    ), trial.path
    assert (await inbound()).dropped == ()
    run_locally(drop("input", "tcp dport { 6443, 7946 }"))
    assert [one.port for one in (await inbound()).dropped] == ["tcp/6443"]
    assert "a firewall rule on this machine drops TCP 7946" in (await lone_finding()).text


@in_namespaces
async def test_two_machines_with_one_mac_address_get_no_advice_to_open_a_port() -> None:
    run_on_peer(f"ip link set far address {OWN_MAC}")
    await probe_tcp(PEER, 7946)  # The mesh has tried.
    item = await lone_finding(silent=(PEER,))
    assert (item.code, OWN_MAC in item.text) == ("MESH-3382", True), item
    assert "port" not in item.text + remedy(item)
    run_locally(command_in(item, "ip link").replace("INTERFACE", "lan").replace("MAC", OTHER_MAC))
    await probe_tcp(PEER, 7946)
    assert (await lone_finding(silent=(PEER,))).code != "MESH-3382"


@in_namespaces
async def test_another_device_at_a_machines_address_is_named() -> None:
    item = (await diagnosed(machine(OTHER_MAC))).cause
    assert item is not None
    assert (item.code, PEER_MAC in item.text) == ("MESH-3383", True), item
    assert (await diagnosed(machine())).cause is None, "an older meshd publishes no MAC address"
    run_on_peer("ip address add 10.9.0.3/24 dev far")
    await probe_tcp("10.9.0.3", 7946)
    assert (await diagnosed(machine(OTHER_MAC))).cause is None, "a repeater answers for many"


@in_namespaces
async def test_a_static_arp_entry_is_not_another_device() -> None:
    run_locally(f"ip neigh replace {PEER} lladdr {OTHER_MAC} dev lan nud permanent")
    item = (await diagnosed(machine(PEER_MAC))).cause
    assert item is not None
    assert item.code == "MESH-3385", item
    assert [one.code for one in (await inbound(PEER_MAC)).causes] == ["MESH-3385"]
    run_locally(item.fix.split("`")[1])
    assert (await diagnosed(machine(PEER_MAC))).cause is None


@in_namespaces
async def test_seeds_that_answer_no_arp_are_reported_without_advice_to_add_seeds() -> None:
    run_on_peer("ip link set far arp off")
    item = await lone_finding(seeds=(OWN, PEER))
    assert item.code == "MESH-3324"
    assert f"these seeds do not respond: {PEER}." in item.text, item
    assert "client isolation" in item.fix
    assert "p2p.meshd.seeds" not in item.fix
    assert f"ARP for {PEER} on lan: no answer" in item.observed


@in_namespaces
async def test_a_neighbour_outside_the_subnet_points_to_the_netmask() -> None:
    assert "netmask" not in (await lone_finding()).fix
    run_locally(
        f"ip address flush dev lan; ip address add {OWN}/28 dev lan; ip route add default dev lan"
    )
    run_on_peer("ip address flush dev far; ip address add 10.9.0.200/24 dev far")
    run_on_peer(f"{sys.executable} -c 'import socket; socket.socket().connect_ex((\"{OWN}\", 9))'")
    for item in (await lone_finding(), await lone_finding(silent=("fe80::2%lan",))):
        assert "netmask" in item.fix
        assert item.observed == (f"ARP table: 10.9.0.200 is on the link of lan, outside {OWN}/28",)


@in_namespaces
async def test_the_vip_is_compared_with_its_holders_own_address() -> None:
    holder = machine(PEER_MAC)
    assert (await vip.probe_vip(VIP, holder, OWN)).result == "holder unreachable"
    listen = "import socket; s = socket.create_server(('', 6443)); print(); open(0).read()"
    command = ["ip", "netns", "exec", "far", sys.executable, "-uc", listen]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as server:  # noqa: ASYNC220
        assert server.stdout is not None
        server.stdout.readline()
        run_on_peer(
            f"ip address add {VIP}/32 dev far; " + drop("output", f"arp saddr ip {VIP}", "arp")
        )
        path = await vip.probe_vip(VIP, holder, OWN)
        assert path.result == "no ARP", path
        assert f"probe of {PEER}: TCP 6443 connected, ping answered" in path.observed
        run_on_peer("nft flush ruleset; " + drop("input", f"ip daddr {VIP}"))
        assert (await vip.probe_vip(VIP, holder, OWN)).result == "dropped"
        run_on_peer(f"""
            nft flush ruleset
            ip address del {VIP}/32 dev far
            sysctl -qw net.ipv4.conf.all.arp_ignore=1
            ip link add phone link far address {OTHER_MAC} up type macvlan
            ip address add {VIP}/32 dev phone
        """)
        assert (await vip.probe_vip(VIP, holder, OWN)).result == "other device"


async def conflicts(check: vip.VipConflictCheck, probes: int, *members: Any) -> list[str]:
    """Return the findings after some probes."""
    vip.PROBE_S = 0.0
    for _ in range(probes):
        found = await check.probe(VIP, members)
    return [f"{one.code} {one.text}" for one in found]


@in_namespaces
async def test_the_holder_names_a_device_that_has_the_vip_until_it_is_gone() -> None:
    check = vip.VipConflictCheck()
    run_locally(f"ip address add {VIP}/32 dev lan")
    assert await conflicts(check, 2) == []
    run_on_peer(f"ip address add {VIP}/24 dev far")
    assert await conflicts(check, 1) == [], "one answer may be of a moment"
    (found,) = await conflicts(check, 1)
    assert found.startswith("MESH-6045")
    assert PEER_MAC in found
    run_on_peer(f"ip address del {VIP}/24 dev far")
    assert await conflicts(check, vip.MISSES_TO_CLEAR - 1) == [found], "a phone may sleep"
    assert await conflicts(check, 1) == []


@in_namespaces
async def test_a_member_router_or_proxy_is_not_reported_as_a_vip_conflict() -> None:
    async def is_reported(*members: Any) -> bool:
        return bool(await conflicts(vip.VipConflictCheck(), 2, *members))

    run_on_peer(f"ip address add {VIP}/32 dev far")
    assert not await is_reported(), "this machine does not hold it"
    run_locally(f"ip address add {VIP}/32 dev lan")
    assert await is_reported()
    assert not await is_reported(machine(PEER_MAC)), "a failover or a handover"
    await probe_tcp(PEER, 7946)
    assert not await is_reported(machine()), "the same with an older meshd"
    run_locally(f"ip route add default via {PEER}")
    assert not await is_reported(), "the router"
    run_locally("ip route del default")
    run_on_peer(f"""
        ip address del {VIP}/32 dev far
        sysctl -qw net.ipv4.ip_forward=1 net.ipv4.conf.far.proxy_arp=1
        sysctl -qw net.ipv4.conf.far.proxy_arp_pvlan=1 net.ipv4.neigh.far.proxy_delay=0
    """)
    assert not await is_reported(), "a proxy"
    assert (await arp.resolve([VIP], "lan", afresh=True))[VIP].hardware == PEER_MAC
