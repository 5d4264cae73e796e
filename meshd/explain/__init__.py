"""`meshd explain`: the numbered causes of a node's current state. Pure; entry point `explain`.

Each cause cites its evidence: a setting with file and line, a ledger entry, or a signed decision.
May import `meshd.status`, `node`, `domain` and `errors`, and `roles` and `ledger`.
"""

from meshd.domain.net.contacts import Contact, SeenAt, TriedWay
from meshd.explain.model import Cause, Explanation, Given, Refused, Setting, Topic
from meshd.explain.topics import TOPICS, NoSuchNode, explain, named

__all__ = [
    "TOPICS",
    "Cause",
    "Contact",
    "Explanation",
    "Given",
    "NoSuchNode",
    "Refused",
    "SeenAt",
    "Setting",
    "Topic",
    "TriedWay",
    "explain",
    "named",
]
