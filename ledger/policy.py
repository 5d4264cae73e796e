"""Which node may write what: authority by key, judged before a signature is looked at.

| key | author |
|---|---|
| `node/<id>/<name>` | that node |
| `genesis/<generation>/<slot>` | any, if the value proves itself |
| `cluster/seats/<epoch>`, `cluster/revision/<n>` | any, if the value proves itself |
| `cluster/order/<node>`, `sealed/<recipient>/<name>` | a seat holder |
| `revoke/<id>`, `keyring/<n>` | a seat holder |

Nothing writes `cluster/order/<node>` and `revoke/<id>` yet. Everything else is refused.

Answers must never turn from accept to refuse (a node that once held a seat has always held one):
replicas pass on what they once accepted, and one that refuses it blames an honest peer.
What an entry is still good for *now* is its reader's question.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from enum import StrEnum
from typing import Protocol

from ledger.identity import NodeId


class Verdict(StrEnum):
    """`DEFER`: authority is not known yet; the entry is dropped and asked for again, no fault."""

    ACCEPT = "accepted"
    DEFER = "authority not known yet"
    WRONG_AUTHOR = "wrong author"
    UNKNOWN_KEY = "unknown key"
    BAD_VALUE = "the value does not prove itself"


class Authority(Protocol):
    """What a replica asks about every entry of another author."""

    def judge(self, author: NodeId, key: str, value: bytes | None) -> Verdict:
        """Return whether `author` may write `value` (None: a tombstone) under `key`."""


_NAME = r"[A-Za-z0-9][A-Za-z0-9._-]*"
_NUMBER = r"0|[1-9][0-9]{0,8}"
_NODE = re.compile(rf"node/(?P<id>[A-Za-z0-9]+)/{_NAME}")
_PROVEN = re.compile(
    rf"genesis/(?:{_NUMBER})/{_NAME}|cluster/seats/(?:{_NUMBER})|cluster/revision/(?:{_NUMBER})"
)
_SEAT_HOLDERS = re.compile(
    rf"cluster/order/{_NAME}|sealed/[A-Za-z0-9]+/{_NAME}|revoke/{_NAME}|keyring/(?:{_NUMBER})"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Policy:
    """The table above. Each question may be answered by None: not known yet.

    Args:
        is_proven: whether a value proves by itself that it belongs under that key.
        held_seat: whether a node holds or ever held a seat.
    """

    is_proven: Callable[[str, bytes], bool | None]
    held_seat: Callable[[NodeId], bool | None]

    def judge(self, author: NodeId, key: str, value: bytes | None) -> Verdict:
        """Return whether `author` may write `value` under `key`; see `Authority`."""
        if match := _NODE.fullmatch(key):
            return Verdict.ACCEPT if match["id"] == author else Verdict.WRONG_AUTHOR
        if _SEAT_HOLDERS.fullmatch(key):
            return _verdict(self.held_seat(author), Verdict.WRONG_AUTHOR)
        if _PROVEN.fullmatch(key):  # What was decided is not deleted.
            is_proven = self.is_proven(key, value) if value is not None else False
            return _verdict(is_proven, Verdict.BAD_VALUE)
        return Verdict.UNKNOWN_KEY


def _verdict(answer: bool | None, otherwise: Verdict) -> Verdict:  # noqa: FBT001 - not a switch.
    if answer is None:
        return Verdict.DEFER
    return Verdict.ACCEPT if answer else otherwise
