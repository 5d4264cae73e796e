"""Source address verification for the senders of LAN beacons. No I/O, no clock.

Invariant: a beacon alone never causes a dial. Its source host must first answer a probe, which a
spoofed source cannot do. The probe is that of `meshd.mesh.mtu.probe`. Any node of the network can
answer it, so several nodes may share a host and its port.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from dataclasses import dataclass, field
from hashlib import blake2b

from ledger import NodeId
from meshd.domain.net.multiaddr import TcpAddress
from meshd.host.pacing import Backoff
from meshd.mesh.auth.keys import NetworkKeys
from meshd.mesh.lan.beacon import Beacon, dial_address
from meshd.mesh.mtu.probe import encode_request, parse_reply

VERIFIED_FOR_S = 60.0
"""Time for which a host that answered a probe is not probed again."""
PROBE_BACKOFF = Backoff(first_s=1.0, max_s=30.0)  # After an unanswered probe.
UNREACHABLE_FROM_S = 8.0
"""The back-off that a host reaches after three consecutive unanswered probes."""
MACHINES_MAX = 1024
NODES_PER_HOST_MAX = 4
"""Most unlinked nodes tracked per host. Only test setups have more than one, and a sender that
forges node ids must not be able to fill the address book.
"""
BEACON_TTL_S = 35.0  # The slowest beacons come every 30 s.
REPORT_AFTER_S = 10.0
"""A sender is reported as unlinked only after this long; until then it is being dialled."""


@dataclass(slots=True)
class SenderNode:
    """A node's latest beacon, with the arrival times of its first and last beacons."""

    beacon: Beacon
    since: float
    last: float


@dataclass(slots=True)
class SenderHost:
    """The nodes that send beacons from one IP address, and that address's probe state."""

    nodes: dict[NodeId, SenderNode] = field(default_factory=dict)
    keys: NetworkKeys | None = None  # The keys of the last beacon; probes use the same ones.
    answered_at: float = float("-inf")
    probe_at: float = float("-inf")
    backoff_s: float = PROBE_BACKOFF.first_s


class BeaconSenders:
    """Tracks the hosts that recently sent beacons, and verifies their addresses by probe."""

    def __init__(self) -> None:
        self._secret = os.urandom(16)
        self._machines: dict[str, SenderHost] = {}

    def note_beacon(self, beacon: Beacon, host: str, now: float, keys: NetworkKeys) -> bool:
        """Record a beacon from `host`; return whether its node may be dialled at that address."""
        machine = self._machines.pop(host, None) or SenderHost()
        self._machines[host] = machine  # Move to the end, so the oldest is evicted first.
        machine.keys = keys
        while len(self._machines) > MACHINES_MAX:
            del self._machines[next(iter(self._machines))]
        node, callers = NodeId(beacon.node), machine.nodes
        for one in [one for one, caller in callers.items() if now - caller.last > BEACON_TTL_S]:
            del callers[one]
        if node not in callers and len(callers) >= NODES_PER_HOST_MAX:
            return False
        since = callers[node].since if node in callers else now
        callers[node] = SenderNode(beacon, since, now)
        return now - machine.answered_at <= VERIFIED_FOR_S

    def keys(self, host: str) -> NetworkKeys | None:
        """Return the keys that decrypted the last beacon from `host`."""
        machine = self._machines.get(host)
        return machine.keys if machine is not None else None

    def forget(self, node: NodeId, host: str) -> None:
        """Stop tracking a node that is now linked, or to which no link is wanted."""
        if host in self._machines:
            self._machines[host].nodes.pop(node, None)

    def next_probe(self, host: str, now: float) -> bytes | None:
        """Return the probe to send to `host`, or None while it is in back-off."""
        machine = self._machines.get(host)
        if machine is None or machine.keys is None or now < machine.probe_at:
            return None
        machine.probe_at = now + machine.backoff_s
        machine.backoff_s = PROBE_BACKOFF.after(machine.backoff_s)
        return encode_request(self._probe_id(host, now), 0, machine.keys, version=4)

    def handle_reply(self, datagram: bytes, host: str, now: float) -> list[Beacon]:
        """Verify a probe reply; return the beacons from `host` that were waiting for it."""
        machine = self._machines.get(host)
        numbers = (self._probe_id(host, now), self._probe_id(host, now - VERIFIED_FOR_S))
        if machine is None or machine.keys is None:
            return []
        if all(parse_reply(datagram, one, machine.keys) is None for one in numbers):
            return []
        machine.answered_at, machine.backoff_s = now, PROBE_BACKOFF.first_s
        return [caller.beacon for caller in machine.nodes.values()]

    def _probe_id(self, host: str, now: float) -> int:
        """Return the probe id for `host`: a keyed hash that only the probe's receiver learns."""
        asked = f"{host} {now // VERIFIED_FOR_S}".encode()
        return int.from_bytes(blake2b(asked, key=self._secret, digest_size=8).digest())

    def unlinked(self, now: float) -> Iterator[tuple[NodeId, TcpAddress, bool]]:
        """Yield (node, address, answers probes) for each node that has sent beacons for 10 s."""
        for host, machine in self._machines.items():
            answers = machine.backoff_s < UNREACHABLE_FROM_S
            for node, caller in machine.nodes.items():
                lasts = caller.last - caller.since >= REPORT_AFTER_S
                if lasts and now - caller.last <= BEACON_TTL_S:
                    yield node, dial_address(caller.beacon, host), answers
