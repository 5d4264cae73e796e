"""Inspect this machine's firewall: detect its kind, and find the rule that drops a given packet.

A k3s machine also forwards packets between its pods and those of other machines. A firewall that
admits all input may still block that forwarding.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from fnmatch import fnmatchcase
from ipaddress import ip_address, ip_network
from pathlib import Path
from typing import Literal, NamedTuple

import msgspec

from meshd.host.machine import find_local_address
from meshd.host.net.iproute import output_of

UFW = Path("/etc/ufw/ufw.conf")
BRIDGE, TUNNEL = "cni0", "flannel.1"
"""The interfaces of k3s' default CNI: the local pod bridge, and the VXLAN to other machines."""

_REFUSAL = re.compile(r"(counter packets \d+ bytes \d+ )?(drop|reject\b.*)")
_NETWORK = re.compile(r"ip6? [sd]addr (?:\{ )?([0-9a-f.:/]+)")

_CHAIN = re.compile(r"^\tchain (\S+) \{\n(.*?)^\t\}", re.MULTILINE | re.DOTALL)
_NO_CONDITION = re.compile(r'\bcounter\b|\bcomment "[^"]*"|\blog\b( prefix "[^"]*")?( level \w+)?')
_VERDICT = re.compile(r"(?:^| )(accept|drop|reject|return|jump|goto|queue|vmap|xt target)\b ?(\S*)")
_CONDITION = re.compile(
    r"(?P<key>(?:tcp|udp|th) dport|ip6? [sd]addr|[io]if(?:name)?|ct state|meta l4proto|ip protocol"
    r"|ip6 nexthdr|fib daddr type) (?P<is_not>!= )?(?P<values>\{[^}]*\}|[^ {]+)"
)
_OTHER_TRAFFIC = re.compile(r"\bicmp(v6)? type|ct status dnat|meta mark & \w+ == 0x0*[1-9a-f]")
"""Matches rules that do not apply to host-to-host TCP or UDP. k3s marks the packets of pods."""
_JUMPS_MAX = 16  # The kernel's own limit.


class Packet(NamedTuple):
    """The first packet of a connection. None stands for an unknown value."""

    hook: Literal["input", "output"]
    protocol: str
    port: int
    source: str | None
    destination: str | None
    interface: str | None


class _Chain(msgspec.Struct):
    family: str
    table: str
    name: str
    type: str = ""
    hook: str = ""
    policy: str = ""

    @property
    def full_name(self) -> str:
        return f"{self.family} {self.table} {self.name}"

    @property
    def is_of_k3s(self) -> bool:
        """True for iptables' FORWARD chain, to which k3s adds its own rules for pods."""
        return self.family != "inet" and (self.table, self.name) == ("filter", "FORWARD")


class _Listed(msgspec.Struct):
    chain: _Chain | None = None


class _Ruleset(msgspec.Struct):
    nftables: tuple[_Listed, ...]


async def find_firewall(own: str | None = None, ufw: Path = UFW) -> str:
    """Return the active firewall as `meshd.domain.net.ports.firewall_command` takes it, or "".

    Args:
        own: this machine's node address, which selects the interface and the IP family.
        ufw: ufw's configuration file.
    """
    if _is_ufw_enabled(ufw):
        return "ufw"
    found = await _chains()
    if any(one.table == "firewalld" for one in found) or await _runs_firewalld():
        return f"firewalld {await _zone(own)}".rstrip()
    foreign = "ip" if own is not None and ":" in own else "ip6"
    chains = [one for one in found if one.family != foreign]
    enter = [
        one.full_name for one in chains if one.hook == "input" and await _denies(one, some=True)
    ]
    forward = [one.full_name for one in chains if one.hook == "forward" and await _denies(one)]
    names = [*enter[:1], *(f"forward {name}" for name in forward[:1])]
    return " ".join(["nftables", *names]) if names else ""


async def blocks_pod_traffic(firewall: str, pods: str) -> bool:
    """Return whether the firewall blocks traffic between local pods and pods on other machines.

    It does not if k3s' own rules suffice, as with ufw, or if it has a rule for the pods.

    Args:
        firewall: as returned by `find_firewall`.
        pods: the pod CIDR.
    """
    if firewall.startswith("firewalld"):
        if not await _runs_firewalld():
            return False  # firewalld does not answer, so nothing is known.
        bound = await output_of("firewall-cmd", f"--get-zone-of-source={pods}")
        devices = [
            await output_of("firewall-cmd", f"--get-zone-of-interface={one}")
            for one in (BRIDGE, TUNNEL)
        ]
        trusts_all = (await output_of("firewall-cmd", "--get-default-zone")).strip() == "trusted"
        return not (bound.strip() or all(one.strip() for one in devices) or trusts_all)
    if not firewall.startswith("nftables"):
        return False
    foreign = "ip" if ":" in pods else "ip6"
    for chain in await _chains():
        if chain.hook == "forward" and chain.family != foreign and not chain.is_of_k3s:
            table = await output_of("nft", "list", "table", chain.family, chain.table)
            if await _denies(chain) and not _mentions_pods(table, pods):
                return True
    return False


def _is_ufw_enabled(ufw: Path) -> bool:
    try:
        return "ENABLED=yes" in ufw.read_text(encoding="utf-8").splitlines()
    except (OSError, ValueError):
        return False  # ufw is not installed.


async def _runs_firewalld() -> bool:
    return (await output_of("firewall-cmd", "--state")).startswith("running")


async def _zone(own: str | None) -> str:
    """Return firewalld's zone for the interface with the address `own`; empty for the default."""
    here = find_local_address(own) if own is not None else None
    if here is None:
        return ""
    output = await output_of("firewall-cmd", f"--get-zone-of-interface={here.interface}")
    return output.strip()


async def _chains() -> tuple[_Chain, ...]:
    """Return all nftables chains, including those that iptables created."""
    try:
        ruleset = msgspec.json.decode(await output_of("nft", "-j", "list", "chains"), type=_Ruleset)
    except msgspec.DecodeError:
        return ()  # nft is missing, or this user may not run it.
    return tuple(one.chain for one in ruleset.nftables if one.chain is not None)


async def _denies(chain: _Chain, *, some: bool = False) -> bool:
    """Return whether a chain denies by default or, with `some`, denies any packet at all."""
    if chain.policy == "drop":
        return True
    output = await output_of("nft", "list", "chain", *chain.full_name.split())
    rules = [line.strip() for line in output.splitlines() if line.strip().strip("}")]
    if some:
        return not {"drop", "reject"}.isdisjoint(output.split())
    return bool(rules) and _REFUSAL.fullmatch(rules[-1]) is not None


def _mentions_pods(table: str, pods: str) -> bool:
    """Return whether any rule in `table` mentions the pod CIDR or the pod network's devices."""
    if "cni" in table or "flannel" in table:
        return True
    wanted = ip_network(pods)
    for text in _NETWORK.findall(table):
        with suppress(ValueError):
            found = ip_network(text)
            if found.version == wanted.version and found.supernet_of(wanted):  # type: ignore[arg-type]
                return True
    return False


async def find_dropping_rules(packets: Collection[Packet]) -> dict[Packet, str]:
    """Return the nftables rule that drops or rejects each packet, if one certainly does.

    ufw, firewalld and iptables also keep their rules in nftables; iptables-legacy does not.
    """
    hooks = {packet.hook for packet in packets}
    found: dict[Packet, str] = {}
    tables: dict[tuple[str, str], str] = {}
    for chain in await _chains() if packets else ():
        if chain.type != "filter" or chain.hook not in hooks:
            continue
        if (key := (chain.family, chain.table)) not in tables:
            tables[key] = await output_of("nft", "--stateless", "list", "table", *key)
        for packet in packets:
            family = "ip6" if ":" in (packet.source or packet.destination or "") else "ip"
            is_seen = packet.hook == chain.hook and chain.family in ("inet", family)
            if is_seen and (rule := dropping_rule(tables[key], chain.name, packet)):
                found.setdefault(packet, f"table {chain.family} {chain.table}, {rule}")
    return found


def dropping_rule(table: str, chain: str, packet: Packet) -> str | None:
    """Return the rule or policy that drops a packet in a base chain; None if it may pass.

    Args:
        table: the output of `nft --stateless list table`.
        chain: the name of the base chain.
    """
    chains = {
        name: [" ".join(line.split()) for line in body.splitlines()]
        for name, body in _CHAIN.findall(table)
    }
    if "flags dormant" in table or chain not in chains:
        return None
    is_closed = any(line.endswith("policy drop;") for line in chains[chain])
    policy = f"chain {chain}: policy drop, and no rule accepts it" if is_closed else "accept"
    ends = [policy if end == "return" else end for end in _chain_outcomes(chains, chain, packet, 0)]
    return None if "accept" in ends else ends[-1]


def _chain_outcomes(
    chains: Mapping[str, Sequence[str]], name: str, packet: Packet, depth: int
) -> list[str]:
    """Return each possible outcome of a chain: `accept`, `return`, or the rule that drops."""
    if depth > _JUMPS_MAX or name not in chains:
        return ["accept"]
    ends: list[str] = []
    for line in chains[name]:
        rule = _NO_CONDITION.sub("", line)
        verdict = _VERDICT.search(rule)
        if verdict is None or line.startswith("type ") or verdict[2] == '"LOG"':
            continue
        matches = _matches(rule[: verdict.start()], packet)
        if matches is False or ("ct state vmap" in rule and "new" not in rule):
            continue
        taken = ["return" if verdict[1] == "return" else "accept"]
        if verdict[1] in ("drop", "reject"):
            taken = [f"chain {name}: {' '.join(rule.split())}"]
        elif verdict[1] in ("jump", "goto"):
            taken = _chain_outcomes(chains, verdict[2], packet, depth + 1)
        goes_on = verdict[1] == "jump" and "return" in taken
        ends += [end for end in taken if not (goes_on and end == "return")]
        if matches and not goes_on:
            return ends
    return [*ends, "return"]


def _matches(conditions: str, packet: Packet) -> bool | None:
    """Return whether all conditions of a rule hold; None if one is not understood."""
    if _OTHER_TRAFFIC.search(conditions):
        return False
    results: list[bool | None] = []
    for found in _CONDITION.finditer(conditions):
        key, values = found["key"], re.findall(r'[^{}, "]+', found["values"])
        if key.split()[0] in {"tcp", "udp"} - {packet.protocol}:
            return False
        try:
            holds = _field_matches(key, values, packet)
        except ValueError:  # An address range, or the packet's address is unknown.
            holds = None
        results.append(None if holds is None else holds != bool(found["is_not"]))
    if False in results:
        return False
    return None if None in results or _CONDITION.sub("", conditions).strip() else True


def _field_matches(key: str, values: Sequence[str], packet: Packet) -> bool | None:
    """Return whether the packet's field `key` has one of `values`; None if unknown."""
    if any(value.startswith("@") for value in values):
        return None
    if key.endswith("dport"):
        ranges = [[int(end) for end in value.split("-")] for value in values]
        return any(ends[0] <= packet.port <= ends[-1] for ends in ranges)
    if key.endswith("addr"):
        address = packet.source if key.endswith("saddr") else packet.destination
        host = ip_address((address or "").partition("%")[0])
        return any(host in ip_network(one) for one in values)
    if key.startswith(("iif", "oif")):
        if packet.interface is None:
            return False if list(values) == ["lo"] else None
        return any(fnmatchcase(packet.interface, value) for value in values)
    return {"ct state": "new", "fib daddr type": "local"}.get(key, packet.protocol) in values
