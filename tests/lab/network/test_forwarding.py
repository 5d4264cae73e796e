"""Following meshd's firewall advice lets pods on different hosts reach each other."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator

import pytest

from meshd.domain.net.ports import firewall_command, ports_to_open
from meshd.host.net.arp import announce
from tests.fake_k3s.machines import in_namespace, wait_for
from tests.lab.harness.pod_network import (
    PODS,
    PORT,
    SERVICES,
    Host,
    PodNetwork,
    connects,
    needs,
    pod_network,
)

pytestmark = pytest.mark.lab

OPENINGS = ports_to_open(["tcp/2380"], "vxlan")
LAN = ("10.0.0.11", "10.0.0.12")

NFTABLES = """
nft -f - <<'EOF'
table inet filter {
 chain enter {
  type filter hook input priority 0; policy drop;
  iif lo accept
  ct state established,related accept
 }
 chain pass {
  type filter hook forward priority 0; %s
 }
}
EOF
"""
IPTABLES = """
iptables -A INPUT -i lo -j ACCEPT
iptables -A INPUT -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT
iptables -P INPUT DROP
iptables -P FORWARD DROP
"""
FIREWALLD = """
dbus-daemon --system --nofork --nopidfile >/dev/null 2>&1 &
firewalld --nofork --nopid >/dev/null 2>&1 &
until firewall-cmd --state >/dev/null 2>&1; do sleep 0.2; done
firewall-cmd --permanent --zone=internal --add-service=http
firewall-cmd --zone=internal --add-interface=eth0
"""
UFW = "ufw --force enable"


@pytest.fixture
def network() -> Iterator[PodNetwork]:
    with pod_network() as made:
        assert made.is_connected
        yield made


def call_firewall(host: Host, call: str) -> str:
    """Call a function of `meshd.host.firewall` on the host."""
    code = f"import trio; from meshd.host.firewall import *; print(trio.run(lambda: {call}))"
    return host.run(f'{sys.executable} -P -c "{code}"').strip()


def blocks_pods(host: Host, firewall: str) -> bool:
    return call_firewall(host, f"blocks_pod_traffic('{firewall}', '{PODS}')") == "True"


@pytest.mark.parametrize(
    ("programs", "rules", "named", "is_seen"),
    [
        pytest.param(
            *(("nft",), NFTABLES % "policy drop;"),
            *("nftables inet filter enter forward inet filter pass", True),
            id="nftables",
        ),
        pytest.param(
            *(("nft",), NFTABLES % "reject with icmpx admin-prohibited"),
            *("nftables inet filter enter forward inet filter pass", True),
            id="nftables-reject",
        ),
        # k3s adds its own rules for pods to this chain.
        pytest.param(
            *(("iptables",), IPTABLES, "nftables ip filter INPUT forward ip filter FORWARD", False),
            id="iptables",
        ),
        pytest.param(("ufw",), UFW, "ufw", False, id="ufw"),
    ],
)
def test_pods_on_two_hosts_connect_after_the_suggested_command(
    network: PodNetwork, programs: tuple[str, ...], rules: str, named: str, *, is_seen: bool
) -> None:
    needs(*programs)
    for host in network.hosts:
        host.run(rules)
    assert apply_advice(network) == (named, is_seen)


def apply_advice(network: PodNetwork) -> tuple[str, bool]:
    """Run meshd's advice on both hosts; return the firewall found and whether it blocked pods."""
    first, second = network.hosts
    assert not network.reaches(first, second)
    assert not network.reaches_own_host(first)
    firewall = call_firewall(first, f"find_firewall('{first.address}')")
    was_held_back = blocks_pods(first, firewall)
    command = firewall_command(firewall, OPENINGS, LAN, pods=PODS, services=SERVICES)
    assert command is not None
    for host in network.hosts:
        host.run(command)
    assert network.is_connected
    assert not blocks_pods(first, firewall)
    return firewall, was_held_back


def host_firewalld_rules() -> bytes:
    """Return the firewalld rules of the real host that runs the test, which may have its own."""
    table = ["nft", "list", "table", "inet", "firewalld"]
    return subprocess.run(table, capture_output=True, check=False).stdout


def test_firewalld_forwards_pod_traffic_and_keeps_its_stored_rules(network: PodNetwork) -> None:
    needs("firewalld", "dbus-daemon")
    before = host_firewalld_rules()
    for host in network.hosts:
        host.run(FIREWALLD)
    assert apply_advice(network) == ("firewalld internal", True)
    first, _ = network.hosts
    first.run("firewall-cmd --reload && firewall-cmd --zone=internal --change-interface=eth0")
    assert network.is_connected, "the rules outlast a new start"
    assert "http" in first.run("firewall-cmd --zone=internal --list-services").split()
    assert host_firewalld_rules() == before


def add_service_route(host: Host) -> str:
    """Have meshd add its route to the Service CIDR on a host; return the routes that meshd owns."""
    call = f"ensure_route('{SERVICES}', interface='eth0', source='{host.address}')"
    code = f"import trio; from meshd.host.net.routes import *; trio.run(lambda: {call})"
    host.run(f'{sys.executable} -P -c "{code}"')
    return host.run("ip route show proto 77")


def test_a_host_process_reaches_services_without_a_default_route(network: PodNetwork) -> None:
    """kube-proxy's rule exists, but applies only if the host has some route to the address."""
    needs("iptables")
    first, second = network.hosts
    rule = "OUTPUT -d 10.43.0.1 -p tcp --dport 443 -j DNAT"
    first.run(f"iptables -t nat -A {rule} --to-destination {second.address}:{PORT}")

    def serves() -> bool:
        return connects(
            of=second.name, address=second.address, to=first.name, at=("10.43.0.1", 443)
        )

    assert not serves()
    assert SERVICES in add_service_route(first)
    assert serves()
    assert add_service_route(first).count(SERVICES) == 1
    first.run(f"ip route add default via {second.address}")
    assert add_service_route(first) == "", "it is not needed beside a default route"
    assert serves()


def test_a_neighbour_learns_the_new_mac_of_a_moved_address_at_once(
    network: PodNetwork,
) -> None:
    """The second host gets a new MAC address, as if a third host had taken over its IP."""
    client, holder = network.hosts
    holder.run("ip address add 10.0.0.50/32 dev eth0 preferred_lft 0")
    assert connects(of=holder.name, address="10.0.0.50", to=client.name)
    holder.run("ip link set eth0 address 02:00:00:00:00:99")
    assert "02:00:00:00:00:99" not in client.run("ip neighbour show 10.0.0.50")

    def knows() -> bool:
        with in_namespace(holder.name):
            announce("10.0.0.50", "eth0")
        return "02:00:00:00:00:99" in client.run("ip neighbour show 10.0.0.50")

    wait_for("the client to know its new place", knows)


def test_nothing_of_k3s_is_left_in_iptables(network: PodNetwork) -> None:
    needs("iptables")
    host, _ = network.hosts
    host.run(
        "iptables -t nat -N KUBE-SERVICES && iptables -t nat -A PREROUTING -j KUBE-SERVICES && "
        "iptables -N FLANNEL-FWD && iptables -A FORWARD -j FLANNEL-FWD && "
        "iptables -A INPUT -s 10.9.9.9 -j DROP"
    )
    code = "import trio; from meshd.host.net.iptables import *; "
    code += "trio.run(lambda: remove_k3s_rules(also_in='/nowhere'))"
    host.run(f'{sys.executable} -P -c "{code}"')
    left = host.run("iptables-save")
    assert "KUBE" not in left
    assert "FLANNEL" not in left
    assert "-A INPUT -s 10.9.9.9/32 -j DROP" in left
