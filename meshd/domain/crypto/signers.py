"""Keys that sign bundles. An administrator's X25519 key cannot sign, so one is derived from it."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from meshd.domain.crypto.age import encode_key, read_public_key
from meshd.domain.crypto.kdf import derive

PREFIX = "signer"


def signing_key(admin: X25519PrivateKey) -> Ed25519PrivateKey:
    """Derive an administrator's signing key."""
    seed = derive(admin.private_bytes_raw(), "meshd bundle signer 1")
    return Ed25519PrivateKey.from_private_bytes(seed)


def signer_of(admin: X25519PrivateKey) -> str:
    """Return an administrator's public signing key, `signer1…`, for `p2p.meshd.signers`."""
    return encode_key(PREFIX, signing_key(admin).public_key().public_bytes_raw())


def is_signed_by(signers: Iterable[str], content: bytes, signature: bytes) -> bool:
    """Return whether one of the public keys has made this signature."""
    for signer in signers:
        with suppress(InvalidSignature):
            key = Ed25519PublicKey.from_public_bytes(read_public_key(signer, PREFIX))
            key.verify(signature, content)
            return True
    return False
