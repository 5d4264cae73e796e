"""The addresses at which peers can reach this node, updated when its interfaces change."""

from __future__ import annotations

from collections.abc import Sequence
from ipaddress import IPv4Address, IPv6Address, ip_address

import trio

from meshd.domain.net.multiaddr import HostKind, TcpAddress
from meshd.host.net.interfaces import (
    Interface,
    change_socket,
    own_interfaces,
    read_interfaces,
    wait_for_change,
)
from meshd.host.pacing import Wakeup

IpAddress = IPv4Address | IPv6Address

SETTLE_S = 0.2
"""Debounce delay before rereading interfaces, which change in bursts (link, address, route)."""


class ListenAddresses:
    """This node's listen addresses and usable interfaces.

    Args:
        interface: the only interface to use, or None for all that lead to other machines.
        not_ours: IP addresses never to publish.
    """

    def __init__(self, *, interface: str | None, not_ours: Sequence[str]) -> None:
        self._interface = interface
        self._not_ours = frozenset(ip_address(text) for text in not_ours)
        self._bound: list[tuple[str, int]] = []
        self.interfaces: tuple[Interface, ...] = ()
        self.published: tuple[str, ...] = ()  # Multiaddrs.
        self._reported: tuple[str, ...] = ()
        self._changed = Wakeup()

    def listen(self, bound: Sequence[tuple[str, int]]) -> None:
        """Record the bound sockets, as (IP address, port), and compute the published addresses."""
        self._bound = list(bound)
        self._read()

    @property
    def port(self) -> int:
        """The first listener's TCP port, used for inferred addresses such as link-local ones."""
        return self._bound[0][1]

    def publish(self) -> tuple[str, ...]:
        """Return the current multiaddrs, and make them the baseline for `changed`."""
        self._reported = self.published
        return self.published

    async def changed(self) -> tuple[str, ...]:
        """Wait until the addresses differ from those last returned, and return the new ones."""
        while self.published == self._reported:
            await self._changed.wait()
        return self.publish()

    async def wait_interfaces(self, known: tuple[Interface, ...]) -> tuple[Interface, ...]:
        """Wait until the usable interfaces differ from `known`, and return them."""
        while self.interfaces == known:
            await self._changed.wait()
        return self.interfaces

    def share_subnet(self, address: TcpAddress) -> bool:
        """Return whether `address` is on-link. A DNS name never is: resolving it needs a router."""
        if address.kind.startswith("dns"):
            return False
        host = ip_address(address.host.partition("%")[0])
        return host.is_link_local or self.on_link_interface(address.host) is not None

    def on_link_interface(self, host: str) -> Interface | None:
        """Return the interface that has `host` in one of its subnets, or None."""
        address, _, name = host.partition("%")
        ip = ip_address(address)
        for interface in self.interfaces:
            if interface.name == name or any(ip in own.network for own in interface.usable):
                return interface
        return None

    async def watch(self) -> None:
        """Reread the addresses whenever the kernel reports a change, until cancelled."""
        with change_socket() as sock:
            while True:
                await wait_for_change(sock)
                await trio.sleep(SETTLE_S)
                self._read()
                self._changed.set()
                self._changed.clear()

    def _read(self) -> None:
        everything = [each for each in read_interfaces() if each.running]
        self.interfaces = own_interfaces(everything, only=self._interface)
        if self._bound and all(ip_address(host).is_loopback for host, _ in self._bound):
            self.interfaces = tuple(each for each in everything if each.loopback)
        reachable = [
            address.ip
            for interface in self.interfaces
            for address in interface.addresses
            if address.ip not in self._not_ours
            and not (address.version == 6 and address.is_link_local)
        ]
        self.published = tuple(listen_addresses(self._bound, reachable))


def listen_addresses(bound: Sequence[tuple[str, int]], reachable: Sequence[IpAddress]) -> list[str]:
    """Return the distinct multiaddrs at which the sockets in `bound` can be reached.

    A wildcard expands to every reachable address of its family. Other addresses are kept as is.
    """
    found: dict[str, None] = {}
    for host, port in bound:
        address = ip_address(host)
        if address.is_unspecified:
            of_family = [each for each in reachable if each.version == address.version]
        else:
            of_family = [address]
        for each in of_family:
            kind: HostKind = "ip6" if each.version == 6 else "ip4"
            found[str(TcpAddress(kind=kind, host=str(each), port=port))] = None
    return list(found)
