"""LAN discovery: send and receive multicast beacons on every usable interface, IPv4 and IPv6.

Each node announces itself every 2 s after a change, slowing to every 30 s. An unlinked sender is
first probed to verify its address (`senders`), then dialled and sent a unicast reply. In a large
network only the nodes that want a link to the sender, or that its beacon solicits, do this. When
interfaces or addresses change, all sockets are reopened to rejoin the multicast groups.
"""

from __future__ import annotations

import errno
import socket
import struct
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import ExitStack, suppress
from functools import partial

import trio

from ledger import NodeId
from meshd.domain.net.multiaddr import TcpAddress
from meshd.host.cpu_speed import slowdown
from meshd.host.net.interfaces import Interface, interface_towards
from meshd.host.pacing import Backoff, Wakeup
from meshd.mesh.auth.keyring import Keyring
from meshd.mesh.auth.keys import NetworkKeys
from meshd.mesh.lan.beacon import CALLS_MAX, MAGIC, Beacon, dial_address, seal, short_id, unseal
from meshd.mesh.lan.senders import BeaconSenders
from meshd.mesh.mtu import probe
from meshd.mesh.transport.listen_addresses import ListenAddresses
from roles import Finding

GROUP_IPV4 = "239.255.77.72"  # Local scope, never routed (RFC 2365, section 6.1).
GROUP_IPV6 = "ff12::6d65:7368"  # Transient, link-local scope (RFC 4291, section 2.7).
FAST_INTERVAL_S = 2.0
SLOW_INTERVAL_S = 30.0
EAGER_BEACONS = 10
FAST_BEACONS = 2
"""Number of beacons sent at the fast interval after a change; the interval then doubles."""
ANSWER_INTERVAL_S = 1.0
ANSWERED_MAX = 1024
CALL_AGAIN_S = 10.0
REOPEN_AFTER_S = 10.0
RECV_RETRY_S = 0.1
SUBNETS_MAX = 4

_MREQN = struct.Struct("=4s4si")


class LanBeacon:
    """Discovers nodes with the same token on the local network.

    Args:
        keys: the first encrypts, all decrypt. Rotated keys are accepted only from members.
        port: the UDP port.
        addresses: this node's published addresses and usable interfaces.
        on_peer: called with each discovered node and its addresses; returns True if it is new.
        linked: returns whether a node is already connected.
        alone: returns whether this node has no link.
        wanted: returns whether this node has a reason to link to an unconnected node.
        foreign: called with the source IP of each beacon from another network.
        replaced: called when a member replies that this node's token was rotated.
    """

    def __init__(
        self,
        *,
        own: NodeId,
        keys: Keyring,
        port: int,
        addresses: ListenAddresses,
        on_peer: Callable[[NodeId, list[TcpAddress]], bool],
        linked: Callable[[NodeId], bool],
        alone: Callable[[], bool],
        wanted: Callable[[NodeId], bool],
        foreign: Callable[[str], None],
        replaced: Callable[[], Awaitable[None]],
    ) -> None:
        self._own = own
        self._keys = keys
        self._port = port
        self._addresses = addresses
        self._on_peer = on_peer
        self._linked = linked
        self._alone = alone
        self._wanted = wanted
        self._foreign = foreign
        self._replaced = replaced
        self._solicited: dict[NodeId, float] = {}  # Start of each solicitation, oldest first.
        self._sent = 0  # Beacons sent since the last change.
        self._answered: dict[str, float] = {}
        self._senders = BeaconSenders()
        self._sockets: dict[socket.AddressFamily, trio.socket.SocketType] = {}
        self._probe_sockets: dict[socket.AddressFamily, trio.socket.SocketType] = {}
        """Bound to their own ports: a unicast to the shared port reaches only one node per host."""
        self._wakeup = Wakeup()
        self._bind_errors: dict[socket.AddressFamily, str] = {}
        self._mtus: dict[str, int] = {}  # MTU per host, cached until the interfaces change.

    @property
    def error(self) -> str | None:
        """The error that prevents receiving beacons over IPv4 or IPv6, or None."""
        return "; ".join(self._bind_errors.values()) or None

    @property
    def health(self) -> Iterator[Finding]:
        """A warning for the operator if beacons cannot be received."""
        if self.error is not None:
            message = f"this machine cannot receive LAN discovery beacons: {self.error}"
            yield Finding(code="MESH-3103", severity="warning", text=message)

    def unlinked_peers(self) -> dict[NodeId, tuple[TcpAddress, ...]]:
        """Return the nodes that have sent beacons for 10 s without a link, with addresses."""
        found: dict[NodeId, tuple[TcpAddress, ...]] = {}
        for node, address, answers in self._senders.unlinked(trio.current_time()):
            if answers and not self._linked(node):
                found[node] = (*found.get(node, ()), address)
        return found

    def one_way_peers(self) -> Iterator[tuple[NodeId, str]]:
        """Yield each on-link node, with its IP, whose beacons arrive but which answers no probe."""
        for node, address, answers in self._senders.unlinked(trio.current_time()):
            if not (answers or self._linked(node)) and self._addresses.share_subnet(address):
                yield node, address.host

    def speed_up(self) -> None:
        """Restart the beacon schedule at the fast interval, after a change."""
        self._sent = 0
        self._wakeup.set()

    def solicit(self, node: NodeId) -> None:
        """Request a reply from `node`, in an immediate beacon and in those of the next 10 s."""
        if node not in self._solicitations():
            self._solicited[node] = trio.current_time()
            self._wakeup.set()

    def _solicitations(self) -> list[NodeId]:
        oldest = trio.current_time() - CALL_AGAIN_S
        self._solicited = {node: at for node, at in self._solicited.items() if at > oldest}
        return list(self._solicited)

    async def run(self) -> None:
        """Send, receive and reply to beacons until cancelled."""
        before: tuple[Interface, ...] | None = None
        while True:
            interfaces = self._addresses.interfaces
            if interfaces != before:
                self._mtus.clear()
                self.speed_up()
            before = interfaces
            with ExitStack() as stack:
                sockets = [
                    sock
                    for family in (socket.AF_INET, socket.AF_INET6)
                    if (sock := await self._open(family, interfaces)) is not None
                ]
                self._sockets = {sock.family: stack.enter_context(sock) for sock in sockets}
                self._probe_sockets = {
                    family: stack.enter_context(trio.socket.socket(family, socket.SOCK_DGRAM))
                    for family in self._sockets
                }
                for family, prober in self._probe_sockets.items():
                    await prober.bind(("::" if family == socket.AF_INET6 else "0.0.0.0", 0))  # noqa: S104
                timeout_s = float("inf") if sockets and not self._bind_errors else REOPEN_AFTER_S
                with trio.move_on_after(timeout_s):
                    async with trio.open_nursery() as nursery:
                        for sock in (*sockets, *self._probe_sockets.values()):
                            nursery.start_soon(self._receive_forever, sock)
                        nursery.start_soon(self._send_forever, sockets, interfaces)
                        await self._addresses.wait_interfaces(interfaces)
                        nursery.cancel_scope.cancel()

    async def _open(
        self, family: socket.AddressFamily, interfaces: Sequence[Interface]
    ) -> trio.socket.SocketType | None:
        try:
            sock = trio.socket.socket(family, socket.SOCK_DGRAM)
        except OSError:
            return None  # The kernel lacks this address family.
        try:
            # Several nodes may share a machine; each gets a copy of every multicast.
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if family == socket.AF_INET6:
                sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            await sock.bind(("::" if family == socket.AF_INET6 else "0.0.0.0", self._port))  # noqa: S104
        except trio.Cancelled:
            sock.close()
            raise
        except OSError as error:
            sock.close()
            if error.errno != errno.EADDRNOTAVAIL:  # Means that IPv6 is disabled on this host.
                name = "IPv6" if family == socket.AF_INET6 else "IPv4"
                self._bind_errors[family] = f"UDP port {self._port} ({name}): {error.strerror}"
            return None
        self._bind_errors.pop(family, None)
        for interface in interfaces:
            with suppress(OSError):  # No address of this family, or the interface is going away.
                _join_group(sock, interface.index)
        return sock

    async def _receive_forever(self, sock: trio.socket.SocketType) -> None:
        while True:
            try:
                datagram, source = await sock.recvfrom(2048)
            except OSError:
                await trio.sleep(RECV_RETRY_S)  # An ICMP error for an earlier answer, for example.
                continue
            host = str(source[0])
            if len(source) == 4 and source[3] and "%" not in host:
                with suppress(OSError):
                    host = f"{host}%{socket.if_indextoname(source[3])}"
            if datagram.startswith(probe.MAGIC):
                await self._handle_probe(datagram, host, sock, source)
                continue
            opened = ((unseal(datagram, [keys]), keys) for keys in self._keys)
            beacon, keys = next((one for one in opened if one[0] is not None), (None, None))
            if beacon is None or keys is None:
                if datagram.startswith(MAGIC):
                    self._foreign(host)
            elif beacon.node != self._own:
                await self._handle_beacon(beacon, keys, host, sock.family, source)

    async def _handle_beacon(
        self,
        beacon: Beacon,
        keys: NetworkKeys,
        host: str,
        family: socket.AddressFamily,
        source: tuple[object, ...],
    ) -> None:
        """Act on a peer's LAN announcement; first probe an unverified source, with its keys."""
        node, now = NodeId(beacon.node), trio.current_time()
        if beacon.replaced:  # Earlier than any handshake, so before old-token nodes can vote.
            await self._replaced()
        if beacon.dials or not self._keys.admits(node, keys):
            if self._addresses.share_subnet(dial_address(beacon, host)) and not beacon.answer:
                await self._answer(beacon, keys, family, source)
        elif self._linked(node) or not (self._is_solicited(beacon) or self._wanted(node)):
            self._senders.forget(node, host)
        elif self._senders.note_beacon(beacon, host, now, keys):
            await self._accept_peer(beacon, host, family, source)
        elif self._addresses.share_subnet(dial_address(beacon, host)):  # The source may be spoofed.
            question = self._senders.next_probe(host, now)
            if question is not None:
                with suppress(OSError):
                    await self._probe_sockets[family].sendto(question, source)

    def _is_solicited(self, beacon: Beacon) -> bool:
        return short_id(self._own) in beacon.calls

    async def _accept_peer(
        self, beacon: Beacon, host: str, family: socket.AddressFamily, source: tuple[object, ...]
    ) -> None:
        """Report a verified sender for dialling, and send it a unicast reply if it needs one."""
        is_new = self._on_peer(NodeId(beacon.node), [dial_address(beacon, host)])
        if not beacon.answer and (is_new or beacon.seeking or self._is_solicited(beacon)):
            keys = self._senders.keys(host) or self._keys[0]
            await self._answer(beacon, keys, family, source)

    async def _answer(
        self,
        beacon: Beacon,
        keys: NetworkKeys,
        family: socket.AddressFamily,
        source: tuple[object, ...],
    ) -> None:
        """Send this node's beacon as a unicast reply, at most once a second per node.

        Nodes with a rotated token also get a reply, so they dial and learn why they are refused.
        Otherwise machines from an old image would see only each other and form their own cluster.
        """
        now = trio.current_time()
        if now - self._answered.get(beacon.node, float("-inf")) < ANSWER_INTERVAL_S:
            return
        self._answered[beacon.node] = now
        while len(self._answered) > ANSWERED_MAX:
            del self._answered[next(iter(self._answered))]
        replaced = self._keys.refusal_reason(NodeId(beacon.node), keys) == "replaced"
        datagram = self._datagram(keys, answer=True, replaced=replaced)
        with suppress(OSError):
            await self._sockets[family].sendto(datagram, source)

    async def _handle_probe(
        self, datagram: bytes, host: str, sock: trio.socket.SocketType, source: tuple[object, ...]
    ) -> None:
        for beacon in self._senders.handle_reply(datagram, host, trio.current_time()):
            await self._accept_peer(beacon, host, sock.family, source)
        with suppress(OSError):
            answer = probe.reply_to(datagram, self._keys, partial(self._mtu_towards, host))
            if answer is not None:
                await sock.sendto(answer, source)

    def _mtu_towards(self, host: str) -> int:
        if host not in self._mtus:
            interface = self._addresses.on_link_interface(host) or interface_towards(host)
            self._mtus[host] = probe.LARGE if interface is None else min(interface.mtu, probe.LARGE)
        return self._mtus[host]

    def _datagram(self, keys: NetworkKeys, *, answer: bool, replaced: bool = False) -> bytes:
        calls = [short_id(node) for node in self._solicitations() if not self._linked(node)]
        beacon = Beacon(
            node=self._own,
            port=self._addresses.port,
            addresses=self._addresses.published,
            answer=answer,
            seeking=self._alone(),
            dials=self._keys.is_guest,
            calls=tuple(calls[-CALLS_MAX:]),
            replaced=replaced,
        )
        return seal(beacon, keys)

    async def _send_forever(
        self, sockets: Sequence[trio.socket.SocketType], interfaces: Sequence[Interface]
    ) -> None:
        while True:
            self._wakeup.clear()
            interval_s = beacon_interval(self._sent, alone=self._alone(), times=slowdown())
            # Once linked, alternate between IPv4 and IPv6: either reaches every neighbour.
            calm = self._sent > 0 and not self._alone() and len(sockets) == 2
            now = [sockets[self._sent % 2]] if calm else sockets
            self._sent += 1
            for sock in now:
                for interface in interfaces:
                    await self._send_on(sock, interface)
            await self._wakeup.wait(interval_s)

    async def _send_on(self, sock: trio.socket.SocketType, interface: Interface) -> None:
        sources = _sources_on(interface, self._addresses.published)
        for source in sources if sock.family == socket.AF_INET else sources[:1]:
            with suppress(OSError):  # No route for this family, or a firewall.
                datagram = self._datagram(self._keys[0], answer=False)
                await _send(sock, datagram, self._port, interface, source)


def beacon_interval(sent: int, *, alone: bool, times: int = 1) -> float:
    """Return the seconds until the next beacon, given the `sent` beacons since the last change.

    A slow machine that stays alone waits `times` as long, and finally uses the 30 s interval. That
    is safe because a new machine sends its own beacons.
    """
    if alone and times > 1 and sent >= 2 * EAGER_BEACONS:
        return SLOW_INTERVAL_S
    if alone:
        return FAST_INTERVAL_S * (1 if sent < EAGER_BEACONS else times)
    return Backoff(FAST_INTERVAL_S, SLOW_INTERVAL_S).delay_s(max(0, sent - FAST_BEACONS))


def _join_group(sock: trio.socket.SocketType, index: int) -> None:
    if sock.family == socket.AF_INET:
        request = _MREQN.pack(socket.inet_aton(GROUP_IPV4), bytes(4), index)
        sock.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, request)
    else:
        request = socket.inet_pton(socket.AF_INET6, GROUP_IPV6) + struct.pack("=i", index)
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP, request)


def _sources_on(interface: Interface, published: Sequence[str]) -> list[bytes]:
    """Return one published IPv4 source address per subnet of the interface, or 0.0.0.0 if none.

    The kernel might pick an address on which nothing listens. One subnet is not enough: other
    machines may lack that subnet, or have the same address in it.
    """
    own = [address for address in interface.addresses if address.version == 4]
    named = [one for one in own if any(text.startswith(f"/ip4/{one.ip}/") for text in published)]
    by_subnet: dict[object, bytes] = {}
    for address in named or own[:1]:
        by_subnet.setdefault(address.network, address.ip.packed)
    return list(by_subnet.values())[:SUBNETS_MAX] or [bytes(4)]


async def _send(
    sock: trio.socket.SocketType, datagram: bytes, port: int, interface: Interface, source: bytes
) -> None:
    if sock.family == socket.AF_INET:
        request = _MREQN.pack(bytes(4), source, interface.index)
        sock.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, request)
        await sock.sendto(datagram, (GROUP_IPV4, port))
    else:
        await sock.sendto(datagram, (GROUP_IPV6, port, 0, interface.index))
