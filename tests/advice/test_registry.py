"""Each fix that names a command, option, key or file has a scenario, or a reason why not."""

from __future__ import annotations

import ast
import pkgutil
import re
from collections.abc import Iterator
from importlib import import_module

from meshd.cli import main
from meshd.cli.cluster.explain import load_catalogue
from tests.advice import scenes
from tests.advice.not_followed import AT_MOST, ELSEWHERE, NOT_FOLLOWED
from tests.advice.registry import FOLLOWED
from tests.project.test_advice import ROOT, _text, texts

NAMES = re.compile(
    r"`[^`]+`|(?<![\w-])--[a-z]|\b(?:p2p|k3s|k3s-agent|kubevip)\.[a-z]|MESHD_[A-Z]"
    r"|(?<![\w.:}])/(?:dev|etc|oem|proc|run|usr|var)\b"
)
PAGE = re.compile(r"`meshd manual ([\w/-]+)`")  # Further reading, not a step of the fix.
CODE = re.compile(r"MESH-\d{4}")


def fixes() -> Iterator[tuple[str, str]]:
    """Yield (code, fix) from the error catalogue and from calls in the source code."""
    for code, meaning in load_catalogue().items():
        yield code, meaning.fix
    for path in sorted((ROOT / "meshd").rglob("*.py")):
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            if isinstance(node, ast.Call):
                said = [_text(one) for one in node.args]
                said += [_text(one.value) for one in node.keywords if one.arg in {"code", "fix"}]
                codes = [one for one in said if CODE.fullmatch(one)]
                if codes and said[-1] != codes[0]:
                    yield codes[0], said[-1]


def test_each_fix_that_names_something_is_followed() -> None:
    for module in pkgutil.iter_modules(scenes.__path__):
        import_module(f"{scenes.__name__}.{module.name}")
    excused = {code: why for why, codes in NOT_FOLLOWED.items() for code in codes.split()}
    elsewhere = {code: file for file, codes in ELSEWHERE.items() for code in codes.split()}
    for code, file in elsewhere.items():
        assert code in (ROOT / file).read_text(encoding="utf-8"), f"{file} no longer names {code}"
    naming = {code for code, fix in fixes() if NAMES.search(PAGE.sub("", fix))}
    assert len(naming) > 140
    missing = sorted(naming - FOLLOWED.keys() - elsewhere.keys() - excused.keys())
    assert missing == [], (
        "Follow these fixes: a test in tests/advice/ with @follows(code) makes the problem, reads "
        "the fix out of what the product says, does it, and sees the problem gone."
    )
    both = sorted((FOLLOWED.keys() | elsewhere.keys()) & excused.keys())
    assert both == [], "they are followed: take them out of tests/advice/not_followed.py"
    assert len(excused) <= AT_MOST, "the list in tests/advice/not_followed.py may only shrink"
    assert excused.keys() <= load_catalogue().keys()


def test_each_page_that_a_message_names_is_printed(capsys) -> None:
    pages = {page for _, text in texts() for page in PAGE.findall(text)}
    assert len(pages) > 8
    for page in pages:
        assert main(["manual", page]) == 0, page
        assert "# " in capsys.readouterr().out
