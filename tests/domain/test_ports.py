"""The required ports match the docs, and the firewall commands open them."""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
from pathlib import Path

import pytest

from meshd.config.schema.key_type import LISTEN_DEFAULT
from meshd.domain.net.ports import (
    API_PORT,
    REQUIRED_PORTS,
    SERVER_PORTS,
    common_network,
    firewall_command,
    format_ports,
    ports_to_open,
)

PAGE = Path(__file__).parent.parent.parent / "docs" / "reference" / "requirements.md"
SERVER = [one for one in REQUIRED_PORTS if one.port in SERVER_PORTS]
ALL = [one for one in REQUIRED_PORTS if one.port in (*SERVER_PORTS, 8472)]
MACHINES = ("10.0.0.11", "10.0.0.12")
INNER = {"pods": "10.42.0.0/16", "services": "10.43.0.0/16"}


def test_the_requirements_page_lists_exactly_the_required_ports() -> None:
    rows = [
        f"| {one.name} | {one.on} | {one.to} | {one.purpose} | {one.only} |"
        for one in REQUIRED_PORTS
    ]
    shown = PAGE.read_text(encoding="utf-8").splitlines()
    assert [line for line in shown if line.startswith(("| TCP ", "| UDP "))] == rows


def test_meshd_listens_where_the_list_says() -> None:
    assert {address.rpartition("/")[2] for address in LISTEN_DEFAULT} == {"7946"}
    assert [one.name for one in REQUIRED_PORTS if one.port == 7946] == ["UDP 7946", "TCP 7946"]
    assert {one.port for one in SERVER if one.protocol == "tcp"} == {*SERVER_PORTS}
    assert API_PORT in SERVER_PORTS


def test_ports_are_named_as_people_read_them() -> None:
    assert format_ports(ALL) == "TCP 2379, 2380, 6443 and 10250, UDP 8472"
    assert format_ports(ALL[:1]) == "TCP 6443"


def test_the_network_that_is_let_in_is_no_wider_than_needed_and_never_the_world() -> None:
    assert common_network(MACHINES) == "10.0.0.0/24"
    assert common_network(["10.0.0.11", "10.0.5.1"]) == "10.0.0.0/21"
    assert common_network(["10.0.0.11", "192.168.0.1"]) is None
    assert common_network(["10.0.0.11", "10.200.0.1"]) is None  # Half a company would be let in.
    assert common_network(["fd00::1", "fd00::2"]) == "fd00::/64"
    assert common_network(["fd00::1", "fd00:0:1::1"]) is None
    assert common_network(["fd00::1", "10.0.0.1"]) is None
    assert common_network([]) is None


def test_each_firewall_gets_its_own_command() -> None:
    assert firewall_command("ufw", ALL, MACHINES, **INNER) == (
        "ufw allow proto tcp from 10.0.0.0/24 to any port 2379,2380,6443,10250 && "
        "ufw allow proto udp from 10.0.0.0/24 to any port 8472 && "
        "ufw allow from 10.42.0.0/16 && ufw allow from 10.43.0.0/16 && "
        "ufw route allow from 10.42.0.0/16 && ufw route allow to 10.42.0.0/16"
    )
    # Not --runtime-to-permanent, which would overwrite the whole permanent configuration.
    for firewall, zone in (("firewalld", ""), ("firewalld public", " --zone=public")):
        assert firewall_command(firewall, SERVER[:1], MACHINES, **INNER) == (
            f"for keep in '' --permanent; do firewall-cmd $keep{zone} --add-rich-rule='rule "
            "family=ipv4 source address=10.0.0.0/24 port port=6443 protocol=tcp accept' && "
            "firewall-cmd $keep --zone=trusted --add-source=10.42.0.0/16 "
            "--add-source=10.43.0.0/16; done"
        )


def test_pod_traffic_is_forwarded_even_if_no_port_is_opened() -> None:
    chain = "inet f pass"
    assert firewall_command(f"nftables forward {chain}", (), (), **INNER) == (
        f"nft insert rule {chain} 'ip saddr 10.42.0.0/16 accept' && "
        f"nft insert rule {chain} 'ip daddr 10.42.0.0/16 accept'"
    )
    assert firewall_command("nftables inet f input", (), ()) is None


def test_nothing_is_opened_to_the_world() -> None:
    for firewall in ("ufw", "firewalld", "nftables inet f input"):
        assert firewall_command(firewall, SERVER, ["10.0.0.1", "fd00::1"]) is None
        assert firewall_command(firewall, SERVER, ["10.0.0.1", "203.0.113.1"]) is None
        assert firewall_command(firewall, SERVER, []) is None


def test_a_machine_gets_all_ports_that_its_role_needs() -> None:
    worker = ports_to_open(["tcp/10250"], "vxlan")
    assert format_ports(worker) == "TCP 7946 and 10250, UDP 7946 and 8472"
    server = ports_to_open(["tcp/2380", "udp/51820", "tcp/5001"], "wireguard-native")
    assert format_ports(server) == "TCP 2379, 2380, 5001, 6443, 7946 and 10250, UDP 7946 and 51820"


@pytest.mark.parametrize(
    "said", ["", "pf", "nftables inet filter", "nftables inet a b; reboot", "firewalld a;reboot"]
)
def test_a_peers_firewall_name_cannot_inject_a_command(said: str) -> None:
    assert firewall_command(said, SERVER, MACHINES) is None
    command = firewall_command("ufw", SERVER[:1], MACHINES, pods=f"10.42.0.0/16; {said}")
    assert command == "ufw allow proto tcp from 10.0.0.0/24 to any port 6443"


@pytest.mark.parametrize(
    ("chain", "machines"),
    [
        ("inet f input", MACHINES),
        ("inet f input", ("fd00::1", "fd00::2")),
        ("ip filter INPUT", MACHINES),
    ],
)
def test_nftables_and_iptables_take_their_commands(chain: str, machines: tuple[str, ...]) -> None:
    if os.geteuid() != 0 or shutil.which("nft") is None or shutil.which("iptables") is None:
        pytest.skip("needs root, nftables and iptables")
    command = firewall_command(f"nftables {chain}", ALL, machines, pods="10.42.0.0/16")
    assert command is not None
    family, table, name = chain.split()
    hook = "{ type filter hook input priority 0; policy drop; }"
    made = f"add table {family} {table}; add chain {family} {table} {name} {hook}"
    script = f"nft {shlex.quote(made)} && {command} && nft list ruleset"
    run = subprocess.run(
        ["unshare", "--net", "sh", "-c", script], capture_output=True, text=True, check=False
    )
    assert run.returncode == 0, run.stderr
    assert run.stdout.count(" accept\n") == 3
