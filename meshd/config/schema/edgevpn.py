"""Parser for the EdgeVPN tokens that Kairos uses: base64-encoded YAML.

meshd uses the token only as a secret, and ignores EdgeVPN's MD5-based key rotation. Tokens with
equal content give the same network, however they are formatted (mudler/edgevpn,
pkg/node/options.go: YAMLConnectionConfig).
"""

from __future__ import annotations

import base64
import hashlib
import json
from collections.abc import Iterator
from pathlib import Path

from meshd.config.parse.tree import Scalar, Sequence, Table, Tree, parse_yaml, value_at
from meshd.config.schema.keys import Network
from meshd.domain.crypto.kdf import derive, network_id_from
from meshd.errors import ConfigError

KEY_CHARACTERS_MIN = 22
"""Minimum length of a key in the token: 22 characters of [A-Za-z0-9] hold 131 bits."""

_KEYS = (("otp", "dht", "key"), ("otp", "crypto", "key"))


def read_edgevpn_token(text: str) -> Network:
    """Return the `Network` of an EdgeVPN token, with voting rights but no size limits or seeds.

    The secret is the SHA-256 of the content as canonical JSON. The token has no network id, so the
    id is derived under a separate KDF label and reveals nothing about the secret.

    Raises:
        ConfigError: the text is not an EdgeVPN token, or its keys are too short to be secure.
    """
    content = _decode_content(text)
    for path in _KEYS:
        found = value_at(content, *path)
        key = found.text if isinstance(found, Scalar) else ""
        if not key:
            raise _invalid_token(f"{'.'.join(path)} is missing")
        if len(key) < KEY_CHARACTERS_MIN:
            raise ConfigError(
                "MESH-1004",
                f"the EdgeVPN token's {'.'.join(path)} has {len(key)} characters",
                cause="anyone who guesses it owns the cluster, so it needs at least "
                f"{KEY_CHARACTERS_MIN}",
            )
    secret = hashlib.sha256(json.dumps(_canonical(content), sort_keys=True).encode()).digest()
    return Network(
        network_id=network_id_from(derive(secret, "meshd edgevpn network id v1")),
        epoch=0,
        secret=secret,
        capability="vote",
        seeds=(),
        hidden=(text, secret, *_long_texts(content)),
    )


def _decode_content(text: str) -> Table:
    try:
        decoded = base64.b64decode("".join(text.split()), validate=True).decode()
    except ValueError:  # Invalid base64, or invalid UTF-8.
        raise _invalid_token("it does not begin with meshd1, and it is not base64") from None
    document = parse_yaml(decoded, Path("token"))
    if document.errors:
        raise _invalid_token("it is base64, but what it encodes is not YAML")
    tree = document.tree
    if not isinstance(tree, Table):
        raise _invalid_token("it is base64, but what it encodes is not a YAML mapping")
    return tree


def _canonical(tree: Tree) -> object:
    """Return the tree with each scalar as its literal text, ignoring YAML types."""
    if isinstance(tree, Table):
        return {key: _canonical(value) for key, value in tree.entries.items()}
    if isinstance(tree, Sequence):
        return [_canonical(item) for item in tree.items]
    return tree.text


def _long_texts(tree: Tree) -> Iterator[str]:
    """Yield the scalars long enough to be secrets: keys, room and rendezvous strings."""
    if isinstance(tree, Table):
        for below in tree.entries.values():
            yield from _long_texts(below)
    elif isinstance(tree, Scalar) and len(tree.text) >= KEY_CHARACTERS_MIN:
        yield tree.text


def _invalid_token(why: str) -> ConfigError:
    return ConfigError("MESH-1003", f"this is not a token: {why}")
