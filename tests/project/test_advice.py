"""No advice loses data, even if it is followed literally on every machine.

An operator at 3 a.m. reads one sentence and applies it everywhere. So each sentence that says to
move, erase, replace or roll back data must also say how to check that it is not the last copy.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

from meshd.cli.cluster.explain import load_catalogue
from meshd.errors import rejoin_fix

ROOT = Path(__file__).parents[2]

_DOES = re.compile(
    r"\b(?:move|delete|erase|wipe|uninstall|restore|afresh|anew|start over|new token"
    r"|empty state|rolls? (?:\w+ ){0,3}back|moved)\b",
    re.IGNORECASE,
)
_DATA = re.compile(
    r"\b(?:director(?:y|ies)|databases?|state|disks?|snapshots?|all machines|nodes?)\b|\{}",
    re.IGNORECASE,
)
# Phrases that tell the operator how to check that nothing is lost.
_SAFETY_CHECK = re.compile(
    r"`meshd status` (?:on|shows the same on) (?:another|any machine|all machines)"
    r"|from a backup|back up|no machine (?:says|reports) that the cluster has formed"
    r"|they hold no data yet|first run `k3s etcd-snapshot save`|snapshot's age and asks first",
    re.IGNORECASE,
)
_HARMLESS = (
    # Cloud-config keys only move within their file, and peer addresses are learned again.
    "move it to {}",
    "move it to `{}:`",
    "move what follows line",
    "DELETE FROM peers ",
    # These are about an address, the marker of a boot stage and a first configuration.
    "restore {} (a static address",
    "{} has its output; fix the stage",
    "meshd config init meshd.yaml ",
    # The help of `meshd bootstrap reset`, which shows what would be lost and asks first.
    "Restore a k3s etcd snapshot on this machine, given",
    "With --from-snapshot: restore even",
    # A restore refuses a machine that has data, and a cluster that answers.
    "meshd deploy root@n1 ",
    "warning: a lost machine's Node remains",
    # These describe an operation, and advise nothing.
    "restore of cluster {} on {}:",
    "rejoining    {}: their databases are moved aside",
    "{} will be revoked. ",
    "a day to pass: servers were moved",
    "{} to roll the cluster back; ",
)


def texts() -> Iterator[tuple[str, str]]:
    """Yield (location, text) of every message in the source. `{}` marks an interpolated value."""
    for code, meaning in load_catalogue().items():
        yield f"codes {code}", meaning.fix
    for package in ("ledger", "roles", "meshd"):
        for path in sorted((ROOT / package).rglob("*.py")):
            tree = ast.parse(path.read_text(encoding="utf-8"))
            docs = {
                id(node.value)
                for node in ast.walk(tree)
                if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
            }
            inner = {
                id(part)
                for node in ast.walk(tree)
                if isinstance(node, ast.JoinedStr)
                for part in node.values
            }
            for node in ast.walk(tree):
                if id(node) in docs | inner:
                    continue
                text = _text(node)
                if text.count(" ") > 2:
                    yield f"{path.relative_to(ROOT)}:{getattr(node, 'lineno', 0)}", text


def _text(node: ast.AST) -> str:
    if isinstance(node, ast.Constant):
        return node.value if isinstance(node.value, str) else ""
    if isinstance(node, ast.FormattedValue) and ast.unparse(node.value).startswith("rejoin_fix("):
        return rejoin_fix("{}")
    if isinstance(node, ast.JoinedStr):
        return "".join(_text(part) or "{}" for part in node.values)
    return ""


def test_destructive_advice_says_how_to_check_for_another_copy() -> None:
    careless = [
        f"{place}: {text}"
        for place, text in texts()
        if _DOES.search(text) and _DATA.search(text) and not _SAFETY_CHECK.search(text)
        if not text.lstrip().startswith(_HARMLESS)
    ]
    assert not careless, "\n".join(careless)
