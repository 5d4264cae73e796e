"""Encoding of age X25519 keys: public keys as `age1…`, private keys as `age-keygen` writes them.

Both are 32 bytes in bech32 (BIP-173; C2SP, age.md, "The X25519 recipient type"). Only the key
format is age's: encryption to these keys uses HPKE (`meshd.domain.crypto.sealing`).
"""

from __future__ import annotations

from collections.abc import Sequence

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from meshd.domain.crypto.codex32 import (
    ALPHABET,
    expand_prefix,
    from_5bit_groups,
    polymod,
    to_5bit_groups,
)

PUBLIC = "age"
PRIVATE = "AGE-SECRET-KEY-"

_GENERATOR = (0x3B6A57B2, 0x26508E6D, 0x1EA119FA, 0x3D4233DD, 0x2A1462B3)
_CHECKSUM_CHARACTERS = 6
_KEY_BYTES = 32


def read_public_key(text: str, prefix: str = PUBLIC) -> bytes:
    """Decode an `age1…` public key to its 32 bytes.

    Raises:
        ValueError: the key is invalid. The message contains no secret.
    """
    if looks_private(text):
        raise ValueError("it is a private key, and is now exposed: create a new one")
    return _decode(text, prefix)


def read_private_keys(text: str) -> list[X25519PrivateKey]:
    """Parse the private keys in an age identity file: one per line, comments begin with `#`.

    Raises:
        ValueError: a line is invalid, or there is no key. The message contains no secret.
    """
    keys = []
    for number, line in enumerate(text.splitlines(), start=1):
        stripped = line.strip()
        if not stripped or stripped.startswith("#"):
            continue
        if stripped.lower().startswith("age1"):
            raise ValueError(f"line {number} is a public key")
        try:
            raw = _decode(stripped, PRIVATE)
        except ValueError as error:
            raise ValueError(f"line {number}: {error}") from None
        keys.append(X25519PrivateKey.from_private_bytes(raw))
    if not keys:
        raise ValueError("it contains no key")
    return keys


def write_private_key(key: X25519PrivateKey) -> str:
    """Encode a private key as `AGE-SECRET-KEY-1…`."""
    return encode_key(PRIVATE, key.private_bytes_raw()).upper()


def write_public_key(key: X25519PrivateKey) -> str:
    """Return the `age1…` public key of a private key."""
    return encode_key(PUBLIC, key.public_key().public_bytes_raw())


def looks_private(text: str) -> bool:
    """Return whether the text begins like an age private key."""
    return text.strip().upper().startswith("AGE-SECRET")


def encode_key(prefix: str, content: bytes) -> str:
    """Encode a key in Bech32, with this prefix."""
    values = to_5bit_groups(content)
    low = prefix.lower()
    rest = _polymod(low, [*values, *[0] * _CHECKSUM_CHARACTERS]) ^ 1
    count = _CHECKSUM_CHARACTERS
    checksum = [rest >> 5 * (count - 1 - n) & 31 for n in range(count)]
    return f"{low}1" + "".join(ALPHABET[value] for value in (*values, *checksum))


def _decode(text: str, prefix: str) -> bytes:
    low, head = text.lower(), f"{prefix.lower()}1"
    if text not in {low, text.upper()}:
        raise ValueError("it mixes lower and upper case")
    if not low.startswith(head):
        raise ValueError(f"it does not begin with {prefix}1")
    values = [ALPHABET.find(letter) for letter in low[len(head) :]]
    if -1 in values:
        place = len(head) + values.index(-1) + 1
        raise ValueError(f"its character {place} is not used in keys")
    if _polymod(prefix.lower(), values) != 1:
        raise ValueError("it is mistyped or truncated: its checksum is wrong")
    content = from_5bit_groups(values[:-_CHECKSUM_CHARACTERS])
    if content is None or len(content) != _KEY_BYTES:
        raise ValueError(f"it does not hold {_KEY_BYTES} bytes")
    return content


def _polymod(prefix: str, values: Sequence[int]) -> int:
    """Return BIP-173's `bech32_polymod` of a whole text."""
    return polymod([*expand_prefix(prefix), *values], code=_GENERATOR, bits=30)
