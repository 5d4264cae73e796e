"""The format of LAN discovery beacons, encrypted so that only token holders can use them. No I/O.

An outsider sees only a magic number and ciphertext, so two networks on one LAN stay separate.
"""

from __future__ import annotations

import secrets
from collections.abc import Sequence

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305

from ledger import UNREADABLE, NodeId, public_key_of
from meshd.domain.net.multiaddr import TcpAddress
from meshd.mesh.auth.keys import NetworkKeys

MAGIC = b"msh\x01"
NONCE_SIZE = 12
DATAGRAM_MAX_BYTES = 1200  # Below every link's MTU, so never fragmented.
CALLS_MAX = 64  # Half a datagram.


class Beacon(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A node's multicast announcement of its identity and port. Add new fields only at the end."""

    node: str
    port: int  # TCP port; the receiver combines it with the datagram's source address.
    addresses: tuple[str, ...]  # Multiaddrs without /p2p, for older versions.
    answer: bool = False  # True in a reply to another beacon; replies get no reply.
    seeking: bool = False  # True if the sender has no link yet, so every receiver should reply.
    dials: bool = False  # True if the sender only dials out and must not be dialled.
    calls: tuple[str, ...] = ()  # The `short_id` of each node that is asked to reply now.
    replaced: bool = False  # In a reply: the token that encrypts this beacon was rotated.


def short_id(node: str) -> str:
    """Return the last 6 characters of a node id. A collision only causes a needless reply."""
    return node[-6:]


_decoder = msgspec.msgpack.Decoder(Beacon)


def seal(beacon: Beacon, keys: NetworkKeys) -> bytes:
    """Encrypt a beacon into a datagram: magic, nonce, ChaCha20-Poly1305 ciphertext (RFC 8439)."""
    nonce = secrets.token_bytes(NONCE_SIZE)
    text = msgspec.msgpack.encode(beacon)
    while len(text) > DATAGRAM_MAX_BYTES - 32:
        beacon = msgspec.structs.replace(beacon, addresses=beacon.addresses[:-1])
        text = msgspec.msgpack.encode(beacon)
    return MAGIC + nonce + ChaCha20Poly1305(keys.beacon).encrypt(nonce, text, MAGIC)


def unseal(datagram: bytes, epochs: Sequence[NetworkKeys]) -> Beacon | None:
    """Decrypt a beacon; return None if the datagram is invalid or from another network."""
    if not datagram.startswith(MAGIC):
        return None
    nonce, sealed = datagram[4 : 4 + NONCE_SIZE], datagram[4 + NONCE_SIZE :]
    for keys in epochs:
        try:
            text = ChaCha20Poly1305(keys.beacon).decrypt(nonce, sealed, MAGIC)
            beacon = _decoder.decode(text)
            public_key_of(NodeId(beacon.node))
        except (InvalidTag, ValueError, *UNREADABLE):
            continue
        return beacon
    return None


def dial_address(beacon: Beacon, source: str) -> TcpAddress:
    """Return the address at which to dial a beacon's sender: the source IP and announced port.

    The addresses listed in the beacon are ignored, since they could point at unrelated hosts. A
    node publishes all its addresses in the ledger once it is linked.
    """
    return TcpAddress(kind="ip6" if ":" in source else "ip4", host=source, port=beacon.port)
