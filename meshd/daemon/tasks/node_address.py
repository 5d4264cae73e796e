"""Selection of the node IP for k3s: the local address at which the other machines reach this one.

The default route may lead to no other machine: VirtualBox and Vagrant put each machine behind its
own NAT there, all with the same address. So each interface's address is probed: a connection from
it succeeds only if the other machine can send to it.

If several work, the one towards the cluster's servers wins, or else the one towards the seeds. On
rented machines the default route is the public network, and flannel does not encrypt.

Invariant: an address that a plan names, or that the local k3s was started with, is kept for as long
as this machine has it.
"""

from __future__ import annotations

import socket
from collections.abc import Callable, Mapping, Sequence

import trio

from ledger import NodeId
from meshd.config import Settings
from meshd.domain.net.multiaddr import TcpAddress
from meshd.health.machine import seed_addresses
from meshd.host.machine import NodeAddress, find_local_address, local_addresses, read_node_addresses
from meshd.mesh.dial.address_book import parse_addresses
from meshd.node import Node

TIMEOUT_S = 1.5
"""Probe timeout: ample within one site, and covers a SYN resent after one second (RFC 6298)."""

RETRY_S = 10.0
"""Delay before a failed probe from a local address to a peer is repeated."""

OTHERS_MAX = 16


class AddressSelector:
    """Selector of this machine's node IP for k3s, which probes peers from each interface.

    Args:
        planned: returns the address that the plan or the local k3s already uses, if any.
    """

    def __init__(self, settings: Settings, planned: Callable[[], str | None]) -> None:
        self._settings = settings
        self._planned = planned
        self._seeds = seed_addresses(settings)
        self._servers: Sequence[str] = ()
        self._answers: dict[tuple[str, NodeId], bool] = {}
        self._others: frozenset[NodeId] = frozenset()
        self._tried: frozenset[str] = frozenset()
        self._missing = 1
        self._retry_at = 0.0

    def current(self) -> NodeAddress | None:
        """Return the best address according to the probes so far. The first wins a tie."""
        return max(self._candidates(), key=self._peers_reached, default=None)

    def settled(self) -> str | None:
        """Return the selected address, or None while the selection may still change."""
        found = self.current()
        return None if found is None or self.pending_reason() is not None else found.ip

    def pending_reason(self) -> str | None:
        """Return why the selected address may still change, as a clause; None if it is final."""
        choice = self._candidates()
        is_tried = self._tried.issuperset(one.ip for one in choice)
        if len(choice) < 2 or (is_tried and self._missing <= 0):
            return None
        names = ", ".join(one.interface for one in choice)
        more = "one more machine" if self._missing == 1 else f"{self._missing} more machines"
        state = "is testing" if self._missing <= 0 else f"needs {more} to test"
        return (
            f"it has several network interfaces ({names}) and {state} which one reaches the others"
        )

    async def probe(
        self,
        others: Mapping[NodeId, Sequence[TcpAddress]],
        *,
        joins: bool,
        servers: Sequence[str] = (),
    ) -> str | None:
        """Probe new peers from each interface. Return a log message if the selection changed.

        Args:
            others: the reachable peers, as returned by `peer_addresses`.
            joins: a cluster already exists.
            servers: the addresses of that cluster's servers.
        """
        self._servers = servers
        choice = self._candidates()
        if len(choice) < 2:
            return None
        before = self.current()
        if trio.current_time() >= self._retry_at:
            self._answers = {key: answer for key, answer in self._answers.items() if answer}
            self._retry_at = trio.current_time() + RETRY_S
        self._others = frozenset(others)
        for one in choice:
            await self._probe_from(one.ip, others)
            if self._peers_reached(one) == len(others):
                break  # No other interface could do better.
        self._tried = frozenset(one.ip for one in choice)
        # A plan needs at least this many peers; joining a cluster needs only one server.
        bounds = self._settings.bounds
        needed = 1 if joins else max(bounds.control_plane, bounds.quorum) - 1
        self._missing = min(needed, OTHERS_MAX) - len(others)
        now = self.current()
        if now is None or now in (before, choice[0]):
            return None
        return (
            f"k3s uses {now.ip} on {now.interface}, because other machines are unreachable from "
            f"{choice[0].ip} on {choice[0].interface}"
        )

    def _candidates(self) -> Sequence[NodeAddress]:
        planned = self._planned()
        fixed = find_local_address(planned) if planned is not None else None
        if fixed is not None:
            return (fixed,)
        # A machine that lost its address may have moved together with the servers.
        peers = self._servers if self._servers and planned is None else self._seeds
        settings = self._settings
        return read_node_addresses(wanted=settings.interface, vip=settings.vip, peers=peers)

    def _peers_reached(self, one: NodeAddress) -> int:
        return sum(self._answers.get((one.ip, other), False) for other in self._others)

    async def _probe_from(self, own: str, others: Mapping[NodeId, Sequence[TcpAddress]]) -> None:
        async def ask(other: NodeId, targets: Sequence[TcpAddress]) -> None:
            # If the peer has this address too, its replies never leave the peer.
            is_shared = own in [target.host for target in targets]
            self._answers[own, other] = not is_shared and await _can_connect(own, targets)

        async with trio.open_nursery() as nursery:
            for other, targets in others.items():
                if (own, other) not in self._answers:
                    nursery.start_soon(ask, other, targets)


def peer_addresses(node: Node) -> dict[NodeId, list[TcpAddress]]:
    """Return the reachable peers, each with the addresses at which its mesh listens.

    A peer without k3s gets no addresses: it is counted, but is not used to probe an interface.
    """
    present = node.directory.present()
    found = {
        known.node: parse_addresses(
            known.facts.addresses if known.facts.role_wish != "none" else ()
        )
        for known in node.directory.others()
        if known.node in present and known.facts is not None
    }
    return dict(sorted(found.items())[:OTHERS_MAX])


async def _can_connect(own: str, targets: Sequence[TcpAddress]) -> bool:
    """Return whether a TCP connection from the local address `own` to any target succeeds."""
    kind, family = ("ip6", socket.AF_INET6) if ":" in own else ("ip4", socket.AF_INET)
    here = local_addresses()
    answered = False

    async def connect(target: TcpAddress, rest: trio.CancelScope) -> None:
        nonlocal answered
        try:
            with trio.socket.socket(family) as sock:
                await sock.bind((own, 0))
                await sock.connect((target.host, target.port))
        except OSError:
            return
        answered = True
        rest.cancel()

    with trio.move_on_after(TIMEOUT_S) as scope:
        async with trio.open_nursery() as nursery:
            for target in targets:
                if target.kind == kind and target.host not in here:
                    nursery.start_soon(connect, target, scope)
    return answered
