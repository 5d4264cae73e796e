"""Tells the LAN at once that an address has moved to this machine.

A host that talked to the address a moment ago keeps sending to the machine that had it, for some 40
s. Every ARP request names its sender, and a host that knows that address updates its entry (kernel
net/ipv4/arp.c, arp_process). So it is enough to ask for a machine from there, with no right to send
packets of one's own making. IPv6 asks by multicast, which the others do not hear.
"""

from __future__ import annotations

import socket
import struct
from contextlib import suppress

NOBODY = "192.0.2.1"
"""No machine has it (RFC 5737)."""

_IP_UNICAST_IF = 50  # linux/in.h; Python has no name for it.


def announce(address: str, interface: str) -> None:
    """Ask for nobody from an IPv4 address of this machine; what fails is made up for by time."""
    if ":" in address:
        return
    with suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        index = struct.pack("!I", socket.if_nametoindex(interface))
        sock.setsockopt(socket.IPPROTO_IP, _IP_UNICAST_IF, index)
        sock.bind((address, 0))
        sock.sendto(b"", socket.MSG_DONTROUTE, (NOBODY, 9))
