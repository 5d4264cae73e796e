"""Abort this machine's TCP connections to a dead server, as `ss -K` does (sock_diag(7)).

k3s on a worker would otherwise wait up to 60 s before it tries another server, and kube-proxy there
would keep the old endpoints for as long.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterator
from ipaddress import IPv6Address, ip_address

# linux/netlink.h, linux/sock_diag.h, linux/inet_diag.h
_NETLINK_SOCK_DIAG, _SOCK_DIAG_BY_FAMILY, _SOCK_DESTROY = 4, 20, 21
_REQUEST, _ACK, _DUMP = 0x1, 0x4, 0x300
_ERROR, _DONE = 2, 3
_ESTABLISHED_OR_CONNECTING = 1 << 1 | 1 << 2
_HEADER = struct.Struct("=IHHII")
_QUERY = struct.Struct("=BBxxI48s")  # inet_diag_req_v2; the last field is an inet_diag_sockid.
_DESTINATION = struct.Struct("!2xH16x16s12x")  # Of an inet_diag_sockid.


def abort_connections(address: str, port: int) -> int:
    """Return how many connections to that address and port were aborted.

    Raises:
        OSError: this process lacks CAP_NET_ADMIN, or the kernel CONFIG_INET_DIAG_DESTROY.
    """
    target = ip_address(address)
    family = socket.AF_INET6 if isinstance(target, IPv6Address) else socket.AF_INET
    wanted = (port, target.packed.ljust(16, b"\0"))
    aborted = 0
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_SOCK_DIAG) as netlink:
        netlink.settimeout(1.0)
        # The kernel filters a dump by the destination port.
        query = _DESTINATION.pack(port, b"")
        found = [one[4:52] for one in _exchange(netlink, _SOCK_DIAG_BY_FAMILY, family, query)]
        for socket_id in found:
            if _DESTINATION.unpack(socket_id) != wanted:
                continue
            try:
                list(_exchange(netlink, _SOCK_DESTROY, family, socket_id))
            except FileNotFoundError:
                continue  # It was closed meanwhile.
            aborted += 1
    return aborted


def _exchange(netlink: socket.socket, kind: int, family: int, socket_id: bytes) -> Iterator[bytes]:
    """Send a request, and yield the messages of its answer."""
    body = _QUERY.pack(family, socket.IPPROTO_TCP, _ESTABLISHED_OR_CONNECTING, socket_id)
    flags = _REQUEST | (_ACK if kind == _SOCK_DESTROY else _DUMP)
    netlink.send(_HEADER.pack(_HEADER.size + len(body), kind, flags, 0, 0) + body)
    while True:
        received, offset = netlink.recv(1 << 16), 0
        while offset < len(received):
            length, answer, *_ = _HEADER.unpack_from(received, offset)
            payload = received[offset + _HEADER.size : offset + length]
            if answer in (_ERROR, _DONE):
                (number,) = struct.unpack_from("=i", payload)
                if number < 0:
                    raise OSError(-number, "the kernel refuses sock_diag")
                return
            yield payload
            offset += (length + 3) & ~3
