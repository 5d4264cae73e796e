"""A signed, replicated ledger of single-writer registers. Pure: values in, effects out.

`Replica` is the entry point; everything else is a value it takes or returns.
"""

from ledger.entry import BadEntry, Entry, decode_entry, encode_entry, sign_entry
from ledger.identity import (
    Instant,
    Moment,
    NodeId,
    Signer,
    is_node_id,
    node_id_of,
    public_key_of,
    verify,
)
from ledger.messages import UNREADABLE, Effect, KeepEntries, Reject, Transmit
from ledger.passing import ring_of
from ledger.policy import Authority, Policy, Verdict
from ledger.registers import Nearness
from ledger.replica import Replica

__all__ = [
    "UNREADABLE",
    "Authority",
    "BadEntry",
    "Effect",
    "Entry",
    "Instant",
    "KeepEntries",
    "Moment",
    "Nearness",
    "NodeId",
    "Policy",
    "Reject",
    "Replica",
    "Signer",
    "Transmit",
    "Verdict",
    "decode_entry",
    "encode_entry",
    "is_node_id",
    "node_id_of",
    "public_key_of",
    "ring_of",
    "sign_entry",
    "verify",
]
