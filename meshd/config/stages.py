"""`stages` of a Kairos file, as far as provider-kairos ran them, which meshd stands for.

Other stages are run by Kairos itself, and where its agent is, these too: with all that yip knows.
What a step may hold is yip's (mudler/yip, pkg/schema).
Invariant: a step that cannot be understood whole where that decides whether it runs is not run.
"""

from __future__ import annotations

import base64
import binascii
import gzip
import re
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

from meshd.config.findings import Flaw, Origin
from meshd.config.schema import Stage, StageFile, StageStep
from meshd.config.tree import Scalar, Sequence, Table, Tree, says_nothing
from meshd.config.values import did_you_mean

KAIROS_AGENT = Path("/usr/bin/kairos-agent")
"""Where Kairos has it. Where it is, it reads its files itself when a stage is due."""

BOOTSTRAP = "kairos-agent.bootstrap"
BEFORE = "provider-kairos.bootstrap.before"
AFTER = "provider-kairos.bootstrap.after"
READY = f"{AFTER}.k3s-ready"
ROLES = ("master", "master/clusterinit", "master/ha", "worker")

_MOMENTS = (
    BOOTSTRAP,
    *(f"{BEFORE}.{role}" for role in ROLES),
    READY,
    *(f"{AFTER}.{role}" for role in ROLES),
)
NAMES = tuple(f"{moment}{part}" for moment in _MOMENTS for part in (".before", "", ".after"))
"""Every stage that is run, each moment's in their order (kairos-agent, pkg/utils/runstage.go)."""

_OURS = ("provider-kairos.", "kairos-agent.")
_CONDITIONS = ("if", "only_os", "only_os_version", "only_arch", "only_service_manager")
_READ = frozenset([*_CONDITIONS, "if_files", "name", "commands", "files", "directories"])
_DECIDING = frozenset(["node"])  # A condition of yip's that nobody looks at here.
_ENCODINGS: Mapping[str, Callable[[bytes], bytes]] = {
    "": bytes,
    **dict.fromkeys(("b64", "base64"), base64.b64decode),
    **dict.fromkeys(("gz", "gzip"), gzip.decompress),
    **dict.fromkeys(
        ("gz+base64", "gzip+base64", "gz+b64", "gzip+b64"),
        lambda content: gzip.decompress(base64.b64decode(content)),
    ),
}
_NAMED = r"[\w-]*(?:token|passw(?:or)?d|secret|(?:api|access|private)[_-]?key)"
_BEGIN = r"(?i)(?<![\w-])"  # Of a word: else each of its letters would be tried.
_SECRETS = (
    re.compile(_BEGIN + _NAMED + r"[\"']?[=:]\s*[\"']?([^\s\"',;$/][^\s\"',;]*)"),
    re.compile(_BEGIN + r"--?" + _NAMED + r"\s+[\"']?([^\s\"',;$/-][^\s\"',;]*)"),
    re.compile(r"(?i)\b(?:bearer|basic)\s+([^\s\"',;$]+)"),
    re.compile(r"(?<![\w-])(?:-u|--user)[= ]?\s*[\"']?[^\s:\"']{1,256}:([^\s\"'$]+)"),
)


class _Odd(Exception):
    """A part of a step does not do; where, and why."""

    def __init__(self, origin: Origin, why: str) -> None:
        super().__init__(why)
        self.origin = origin
        self.why = why


def read_stages(content: Table) -> tuple[tuple[Stage, ...], tuple[Flaw, ...]]:
    """Return the stages that meshd runs, in their order, and a warning for all that it cannot.

    Where Kairos' agent runs them they have no steps.
    """
    by_agent = KAIROS_AGENT.exists()
    given = content.entries.get("stages")
    found: dict[str, Stage] = {}
    findings: list[Flaw] = []
    entries = given.entries if isinstance(given, Table) else {}
    for name, tree in entries.items():
        if not name.startswith(_OURS) or says_nothing(tree):
            continue
        if name not in NAMES:
            near = did_you_mean(name, _MOMENTS)
            findings.append(
                Flaw(
                    code="MESH-1061",
                    origin=given.origins[name] if isinstance(given, Table) else tree.origin,
                    text=f"stages.{name} is never run: there is no such stage{near}",
                )
            )
            continue
        steps = () if by_agent else tuple(_steps(name, tree, findings))
        if steps or by_agent:
            found[name] = Stage(name=name, steps=steps)
    return tuple(found[name] for name in NAMES if name in found), tuple(findings)


def secrets_in(stage: Stage) -> Iterator[str]:
    """Yield what looks like a secret in commands, for they may print it."""
    for step in stage.steps:
        for text in (step.condition, *step.commands):
            for pattern in _SECRETS:
                yield from pattern.findall(text)


def _steps(stage: str, tree: Tree, findings: list[Flaw]) -> Iterator[StageStep]:
    try:
        items = _items(tree, "the steps")
    except _Odd as odd:
        findings.append(_not_run(f"stages.{stage}", odd))
        return
    for number, item in enumerate(items, 1):
        where = f"step {number} of stages.{stage}"
        try:
            step = _step(item, number)
        except _Odd as odd:
            findings.append(_not_run(where, odd))
            continue
        assert isinstance(item, Table)
        for key, value in item.entries.items():
            if key not in _READ and not says_nothing(value):
                other = _Odd(item.origins[key], "only commands, files and directories are")
                findings.append(_not_run(f"{key} in {where}", other))
        if step.commands or step.files or step.directories:
            yield step


def _not_run(what: str, odd: _Odd) -> Flaw:
    return Flaw(code="MESH-1060", origin=odd.origin, text=f"{what} is not run: {odd.why}")


def _step(tree: Tree, number: int) -> StageStep:
    """Return a step.

    Raises:
        _Odd: it cannot be run.
    """
    if not isinstance(tree, Table):
        raise _Odd(tree.origin, "it is not a mapping")
    for key in sorted(_DECIDING & tree.entries.keys()):
        if not says_nothing(tree.entries[key]):
            raise _Odd(tree.origins[key], f"meshd does not check whether {key} matches")
    conditions = {key: _text(tree, key) for key in _CONDITIONS}
    for key in ("only_os", "only_os_version", "only_arch"):
        try:
            re.compile(conditions[key])
        except re.error as error:
            raise _Odd(tree.entries[key].origin, f"{key} is not a regular expression") from error
    return StageStep(
        name=_text(tree, "name") or str(number),
        commands=tuple(_line(item) for item in _list(tree, "commands")),
        files=tuple(_file(item) for item in _list(tree, "files")),
        directories=tuple(_file(item) for item in _list(tree, "directories")),
        condition=conditions["if"],
        only=tuple((key, conditions[key]) for key in _CONDITIONS[1:] if conditions[key]),
        if_files=tuple(_if_files(tree.entries.get("if_files"))),
    )


def _if_files(tree: Tree | None) -> Iterator[tuple[str, tuple[str, ...]]]:
    if tree is None or says_nothing(tree):
        return
    if not isinstance(tree, Table) or not tree.entries.keys() <= {"any", "all", "none"}:
        raise _Odd(tree.origin, "if_files has a key other than any, all and none")
    for kind in tree.entries:
        yield kind, tuple(_line(item) for item in _list(tree, kind))


def _file(tree: Tree) -> StageFile:
    if not isinstance(tree, Table):
        raise _Odd(tree.origin, "a file or folder in it is not a mapping")
    path, mode, encoding = (_text(tree, key) for key in ("path", "permissions", "encoding"))
    owner = _text(tree, "ownerstring") or f"{_text(tree, 'owner')}:{_text(tree, 'group')}"
    if not path.startswith("/"):
        raise _Odd(tree.origin, "a file or folder in it has no absolute path")
    try:
        # 0644 is octal to Go's reader, 420 is the same number.
        permissions = int(mode, 8 if mode.startswith("0") else 10) if mode else None
        content = _ENCODINGS[encoding](_text(tree, "content").encode())
    except (ValueError, KeyError, OSError, EOFError, binascii.Error) as error:
        raise _Odd(tree.origin, f"permissions or encoding of {path} cannot be read") from error
    return StageFile(path=path, content=content, mode=permissions, owner=owner)


def _list(tree: Table, key: str) -> tuple[Tree, ...]:
    below = tree.entries.get(key)
    return () if below is None or says_nothing(below) else _items(below, key)


def _items(tree: Tree, what: str) -> tuple[Tree, ...]:
    if not isinstance(tree, Sequence):
        raise _Odd(tree.origin, f"{what} must be a list, one item per line after `- `")
    return tuple(item for item in tree.items if not says_nothing(item))


def _text(tree: Table, key: str) -> str:
    below = tree.entries.get(key)
    return "" if below is None or says_nothing(below) else _line(below)


def _line(tree: Tree) -> str:
    if not isinstance(tree, Scalar):
        raise _Odd(tree.origin, "text is needed here")
    if "{{" in tree.text:
        raise _Odd(tree.origin, "templates are not filled in")
    return tree.text
