"""Project style rules that no linter enforces. Only rules that are checked here count.

Each rule is a function from a module to its violations. The tests at the end give every rule a
module that breaks it, to show that it can fail.
"""

from __future__ import annotations

import ast
import importlib
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PACKAGES = ("ledger", "roles", "meshd", "simulations")
PUBLIC_MODULES = {
    "ledger": {"ledger", "ledger.deprecated"},
    "roles": {
        "roles",
        "roles.membership.repair_state",
        "roles.membership.repair",
        "roles.membership.maintenance",
        "roles.membership.token_limits",
        "roles.membership.allow_list",
        "roles.membership.seats",
        "roles.lease",
        "roles.ranking",
        "roles.plan",
        "roles.sites",
    },
}
"""The modules of each core package that other packages may import."""

MODULE_LINES_MAX = 800
FUNCTION_LINES_MAX = 70  # Fits on one screen.
NESTING_MAX = 4  # Of loops, conditions and tries; a `with` does not count.
FOLDER_ENTRIES_MAX = 15
LOOSE_MODULES = {"__init__.py", "api.py", "errors.py"}
PUBLIC_NAMES_MAX = {"ledger": 26, "roles": 30}
BANNED_WORDS = frozenset(
    {"util", "utils", "misc"}
    | {"carer", "tending", "charter", "deeds", "keeper", "stranger", "strangers", "ration"}
    | {"glance", "knock", "patience", "laboratory", "standin", "shop", "shops", "somebody"}
)
"""Vague words, and retired ones that have no other meaning (docs/style.md)."""

RELEASED_NAMES = {"strangers", "carer_of"}
QUESTION_WORDS = ("What ", "Which ", "Whether ", "How ", "Who ", "Why ", "Where ")

FunctionNode = ast.FunctionDef | ast.AsyncFunctionDef


@dataclass(frozen=True, slots=True)
class Module:
    """A module's path, source text and syntax tree."""

    path: Path
    source: str
    tree: ast.Module

    @classmethod
    def parse(cls, path: Path, source: str) -> Module:
        return cls(path, source, ast.parse(source))

    @property
    def package(self) -> str:
        return self.path.parts[0]

    def functions(self) -> Iterator[FunctionNode]:
        return (n for n in ast.walk(self.tree) if isinstance(n, FunctionNode))


Rule = Callable[[Module], Iterator[str]]


def has_module_docstring(module: Module) -> Iterator[str]:
    if module.package != "tests" and module.source and not ast.get_docstring(module.tree):
        yield "has no docstring"


def is_short(module: Module) -> Iterator[str]:
    lines = module.source.count("\n")
    if lines > MODULE_LINES_MAX:
        yield f"has {lines} lines, limit {MODULE_LINES_MAX}"
    for function in module.functions():
        assert function.end_lineno is not None
        length = function.end_lineno - function.lineno + 1
        if length > FUNCTION_LINES_MAX:
            yield f"{function.name} has {length} lines, limit {FUNCTION_LINES_MAX}"


def is_flat(module: Module) -> Iterator[str]:
    for function in module.functions():
        depth = _depth(function)
        if depth > NESTING_MAX:
            yield f"{function.name} nests {depth} deep, limit {NESTING_MAX}"


def documents_public_names(module: Module) -> Iterator[str]:
    if module.package == "tests":
        return
    for node in module.tree.body:
        if not isinstance(node, FunctionNode | ast.ClassDef) or node.name.startswith("_"):
            continue
        if not ast.get_docstring(node):
            yield f"{node.name} is public and has no docstring"


def imports_only_public_api(module: Module) -> Iterator[str]:
    """Other packages must use the public API of `ledger` and `roles`, not their internals."""
    for node in ast.walk(module.tree):
        if not isinstance(node, ast.ImportFrom) or node.module is None:
            continue
        root = node.module.partition(".")[0]
        faces = PUBLIC_MODULES.get(root, {node.module})
        if node.module not in faces and module.package not in {root, "tests"}:
            yield f"imports {node.module}, which is no face of {root}"


def names_things_plainly(module: Module) -> Iterator[str]:
    named = (one for one in ast.walk(module.tree) if isinstance(one, ast.ClassDef | FunctionNode))
    for name in {module.path.stem, *(one.name for one in named)} - RELEASED_NAMES:
        words = "".join(f" {c.lower()}" if c.isupper() else c for c in name).replace("_", " ")
        for word in sorted(BANNED_WORDS & set(words.split())):
            yield f"{name} uses the word {word!r}"


def begins_docstrings_plainly(module: Module) -> Iterator[str]:
    for node in ast.walk(module.tree):
        match node:
            case ast.Expr(value=ast.Constant(value=str(text))) if text.startswith(QUESTION_WORDS):
                yield f"the docstring in line {node.lineno} begins with a question word"


def asserts_something(module: Module) -> Iterator[str]:
    if module.package != "tests":
        return
    for function in module.functions():
        if function.name.startswith("test_") and not _checks(function):
            yield f"{function.name} asserts nothing"


def uses_shared_timeout(module: Module) -> Iterator[str]:
    """Tests must use the shared timeout: one that suits an idle machine fails on a busy one."""
    if module.package != "tests":
        return
    calls = [node for node in ast.walk(module.tree) if isinstance(node, ast.Call)]
    for call in calls:
        name = call.func.attr if isinstance(call.func, ast.Attribute) else ""
        if name == "fail_after" and isinstance(call.args[0], ast.Constant):
            yield "gives fail_after a number, not tests.timeouts.WAIT_MAX_S"


def loses_no_text(module: Module) -> Iterator[str]:
    """Without parentheses, the second line of a two-line string is silently dropped."""
    for node in ast.walk(module.tree):
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.JoinedStr):
            yield f"the text in line {node.lineno} goes nowhere"


RULES: tuple[Rule, ...] = (
    has_module_docstring,
    is_short,
    is_flat,
    documents_public_names,
    imports_only_public_api,
    names_things_plainly,
    begins_docstrings_plainly,
    asserts_something,
    uses_shared_timeout,
    loses_no_text,
)


def _depth(node: ast.AST) -> int:
    nests = isinstance(node, ast.For | ast.AsyncFor | ast.While | ast.If | ast.Try | ast.Match)
    inner = [
        child
        for child in ast.iter_child_nodes(node)
        if not isinstance(child, FunctionNode | ast.Lambda | ast.ClassDef)
    ]
    deepest = max((_depth(child) for child in inner), default=0)
    # `elif` is an `if` inside `orelse`, but does not count as deeper nesting.
    if isinstance(node, ast.If) and len(node.orelse) == 1 and isinstance(node.orelse[0], ast.If):
        chained = _depth(node.orelse[0])
        others = max((_depth(child) for child in inner if child is not node.orelse[0]), default=0)
        return max(chained, others + 1)
    return deepest + nests


def _checks(function: FunctionNode) -> bool:
    for node in ast.walk(function):
        if isinstance(node, ast.Assert):
            return True
        if isinstance(node, ast.Attribute | ast.Name):
            name = node.attr if isinstance(node, ast.Attribute) else node.id
            if name in {"raises", "RaisesGroup"} or name.startswith(("check", "expect", "assert")):
                return True
    return False


PATHS = [
    path.relative_to(ROOT)
    for package in (*PACKAGES, "tests")
    for path in sorted((ROOT / package).rglob("*.py"))
]


@pytest.mark.parametrize("path", PATHS, ids=str)
def test_a_module_follows_the_house_rules(path: Path) -> None:
    # Parse here: syntax trees kept in memory would slow down every other test in the process.
    module = Module.parse(path, (ROOT / path).read_text(encoding="utf-8"))
    assert [complaint for rule in RULES for complaint in rule(module)] == []


def crowded_directories(files: Iterable[Path]) -> list[Path]:
    """Return the directories with too many entries, except `meshd` and `tests` themselves."""
    entries = defaultdict(set)
    for file in files:
        for entry in (file, *file.parents[:-2]):
            entries[entry.parent].add(entry.name)
    crowded = {folder for folder, names in entries.items() if len(names) > FOLDER_ENTRIES_MAX}
    return sorted(crowded - {Path("meshd"), Path("tests")})


def test_no_directory_has_too_many_entries() -> None:
    found = (path for package in (*PACKAGES, "tests") for path in (ROOT / package).rglob("*"))
    written = (one for one in found if one.is_file() and one.suffix not in {".pyc", ".ambr"})
    files = [one.relative_to(ROOT) for one in written]
    assert crowded_directories(files) == []
    assert {path.name for path in (ROOT / "meshd").glob("*.py")} == LOOSE_MODULES


def test_a_crowded_directory_is_found() -> None:
    files = [Path(f"meshd/k3s/{number}/x.py") for number in range(FOLDER_ENTRIES_MAX + 1)]
    assert crowded_directories(files) == [Path("meshd/k3s")]
    assert crowded_directories(files[1:]) == []


@pytest.mark.parametrize(("package", "limit"), PUBLIC_NAMES_MAX.items())
def test_the_core_packages_export_few_names(package: str, limit: int) -> None:
    module = importlib.import_module(package)
    assert len({*module.__all__} - {*module._DEPRECATED}) <= limit


BROKEN: tuple[tuple[Rule, str, str], ...] = (
    (has_module_docstring, "meshd/x.py", "import ast\n"),
    (is_short, "meshd/x.py", '"""x"""\n' + "\n" * MODULE_LINES_MAX),
    (is_short, "meshd/x.py", "def f():\n" + "    x = 1\n" * 70),
    (
        is_flat,
        "meshd/x.py",
        "def f():\n for a in b:\n  if a:\n   for c in a:\n    while a:\n     if a:\n      b\n",
    ),
    (documents_public_names, "meshd/x.py", '"""x"""\nclass C: ...\n'),
    (imports_only_public_api, "meshd/x.py", "from ledger.entry import Entry\n"),
    (names_things_plainly, "meshd/peer_utils.py", ""),
    (names_things_plainly, "meshd/x.py", "class DialRation: ...\n"),
    (begins_docstrings_plainly, "meshd/x.py", '"""Whether it stands."""\n'),
    (asserts_something, "tests/test_x.py", "def test_x():\n    print(1)\n"),
    (uses_shared_timeout, "tests/test_x.py", "with trio.fail_after(5):\n    pass\n"),
    (loses_no_text, "meshd/x.py", 'def f():\n    return "a "\n    f"{b}"\n'),
)


@pytest.mark.parametrize(("rule", "path", "source"), BROKEN)
def test_each_rule_fails_when_it_should(rule: Rule, path: str, source: str) -> None:
    assert list(rule(Module.parse(Path(path), source)))
