"""TCP socket setup: listeners that detect a port conflict, and keepalives that detect a dead peer.

libp2p's own listener sets SO_REUSEPORT, so a second daemon on the same port would start without an
error and receive some of the connections (transport/tcp/tcp.py, `_set_reuse_flags`).
"""

from __future__ import annotations

import errno
import socket
from collections.abc import Sequence
from ipaddress import ip_address

import trio

from meshd.domain.net.multiaddr import TcpAddress, parse_tcp_address
from meshd.errors import MeshdError
from meshd.host.net.ports import port_holder, taken_ports

KEEPALIVE_IDLE_S = 10
KEEPALIVE_INTERVAL_S = 2
KEEPALIVE_COUNT = 3
USER_TIMEOUT_MS = 10_000
BACKLOG = 128
UNSENT_MAX_BYTES = 16 * 1024
"""Limit on unsent data in the kernel (TCP_NOTSENT_LOWAT). Without it, heartbeats wait behind
seconds of data on a slow line. A much lower value costs event loop turns on a fast one.
"""
SEGMENT_MAX_BYTES = 1220
"""TCP MSS that keeps packets within 1280 bytes, which pass on any path (RFC 8200, section 5)
whatever the interface MTU. Links carry little data, so the smaller segments cost nothing.
"""


def tune(sock: trio.socket.SocketType) -> None:
    """Set TCP keepalives, a user timeout and a small send backlog on a socket (tcp(7)).

    None of these causes extra packets while heartbeats are flowing.
    """
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_IDLE_S)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, KEEPALIVE_INTERVAL_S)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, KEEPALIVE_COUNT)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, USER_TIMEOUT_MS)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, UNSENT_MAX_BYTES)


async def open_listeners(addresses: Sequence[str]) -> list[trio.SocketListener]:
    """Bind and listen on every address, each a multiaddr with an IP address.

    On a machine without IPv6, the IPv6 wildcard is skipped if another address can be bound.

    Raises:
        MeshdError: an address is invalid, in use, or not local to this machine.
    """
    listeners: list[trio.SocketListener] = []
    skipped: MeshdError | None = None
    try:
        for text in addresses:
            address = _parse(text)
            try:
                listeners.append(await _listen(address))
            except OSError as error:
                skipped = _explain(error, address)
                if not _may_be_skipped(error, address):
                    raise skipped from error
        if not listeners:
            raise skipped or MeshdError("MESH-3003", "there is no address to listen on")
    except BaseException:
        for listener in listeners:
            listener.socket.close()
        raise
    return listeners


def check_ports_free(addresses: Sequence[str]) -> None:
    """Preflight for `open_listeners`: raise MeshdError for an invalid address or a port in use."""
    for address in map(_parse, addresses):
        if taken_ports((address.port,)):
            raise _taken(address)


def _parse(text: str) -> TcpAddress:
    try:
        address = parse_tcp_address(text)
        if address.kind not in {"ip4", "ip6"}:
            raise ValueError("a listen address needs an IP address, not a DNS name")
    except ValueError as error:
        raise MeshdError(
            "MESH-3003", f"{text!r} is not a valid listen address", cause=str(error)
        ) from error
    return address


async def _listen(address: TcpAddress) -> trio.SocketListener:
    family = socket.AF_INET6 if address.kind == "ip6" else socket.AF_INET
    sock = trio.socket.socket(family, socket.SOCK_STREAM)
    try:
        # On Linux this skips TIME_WAIT but never admits a second listener (socket(7)).
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        # The MSS binds both ends: it is advertised, and accepted sockets inherit it (tcp(7)).
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, SEGMENT_MAX_BYTES)
        await sock.bind((address.host, address.port))
        sock.listen(BACKLOG)
    except BaseException:
        sock.close()
        raise
    return trio.SocketListener(sock)


def _may_be_skipped(error: OSError, address: TcpAddress) -> bool:
    missing = error.errno in {errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL}
    return missing and address.kind == "ip6" and ip_address(address.host).is_unspecified


def _explain(error: OSError, address: TcpAddress) -> MeshdError:
    if error.errno == errno.EADDRINUSE:
        return _taken(address)
    return MeshdError("MESH-3002", f"cannot listen on {address}", cause=error.strerror)


def _taken(address: TcpAddress) -> MeshdError:
    holder = port_holder(address.port)
    return MeshdError(
        "MESH-3001",
        f"TCP port {address.port} is in use: cannot listen on {address}",
        cause=None if holder is None else f"{holder} listens on it",
    )
