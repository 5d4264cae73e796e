"""Load and validate the configuration: cloud-config files, overrides and the network token.

Entry point: `load_settings`. May import `meshd.domain`, `meshd.errors`, `roles` and `ledger`.
"""

from typing import TYPE_CHECKING

from meshd.config.load import load_settings
from meshd.config.parse.diagnostics import Flaw, Origin
from meshd.config.redact import secrets_of
from meshd.config.schema.keys import Capability, K3sArguments, KubeVip, Network, Settings
from meshd.config.token import (
    Token,
    day_of,
    decode_token,
    encode_token,
    join_token,
    judge_expiry,
    last_day_of,
    limits_text,
    new_token,
    parse_token,
    read_expiry,
    read_limits,
)
from meshd.domain.crypto.kdf import derive
from meshd.domain.net.cidr import Range, overlapping

__all__ = [
    "Capability",
    "Flaw",
    "K3sArguments",
    "KubeVip",
    "Network",
    "Origin",
    "Range",
    "Settings",
    "Token",
    "day_of",
    "decode_token",
    "derive",
    "encode_token",
    "join_token",
    "judge_expiry",
    "last_day_of",
    "limits_text",
    "load_settings",
    "new_token",
    "overlapping",
    "parse_token",
    "read_expiry",
    "read_limits",
    "secrets_of",
]

_DEPRECATED = ["Finding"]
__all__ += _DEPRECATED  # noqa: PLE0605 - It is a list of names.

if not TYPE_CHECKING:  # Otherwise mypy would accept any name as an export.

    def __getattr__(name: str) -> object:
        if name not in _DEPRECATED:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from ledger.deprecated import resolve_alias  # noqa: PLC0415
        from meshd.config.deprecated import ALIASES  # noqa: PLC0415

        return resolve_alias(__name__, name, ALIASES)
