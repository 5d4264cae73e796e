"""Node names. meshd's own end with a suffix from the machine's key; adopted ones need not."""

from __future__ import annotations

import hashlib
import re
from functools import lru_cache

from ledger import NodeId, public_key_of


@lru_cache(maxsize=1024)
def name_suffix(node: NodeId) -> str:
    """Return the key-derived suffix of a peer's Node name, which prevents impersonation."""
    return f"-{hashlib.sha256(public_key_of(node)).hexdigest()[:8]}"


def without_suffix(node_name: str) -> str:
    """Return the hostname that a Node was named after."""
    return re.sub(r"-[0-9a-f]{8}\Z", "", node_name)
