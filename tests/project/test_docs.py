"""The docs match the code: error codes, links, and the commands that pages show.

`MESHD_REWRITE=1 pytest tests/project/test_docs.py` rewrites errors.md and commands.md in
docs/reference; read the diff first.
"""

from __future__ import annotations

import ast
import os
import re
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import get_args

import click
import pytest
import yaml

from meshd.cli import main, meshd
from meshd.cli.cluster.explain import CodeEntry, load_catalogue
from meshd.domain.records import K3sShown, LinkState, PathKind
from meshd.node.waiting import NodePhase
from meshd.status.model import Role
from tests.cli.test_examples import COMMANDS, run
from tests.project.pages import (
    COPIED_FROM,
    DOCS,
    NOT_TYPED,
    OTHER_PROGRAMS,
    Block,
    blocks,
    command_name,
)

ROOT = Path(__file__).parents[2]
ERRORS = ROOT / "docs" / "reference" / "errors.md"
PAGES = sorted([ROOT / "README.md", *(ROOT / "docs").rglob("*.md")])
CODE = re.compile(r"MESH-\d{4}")
HEADING = """# Error codes

These codes appear in command errors, in `meshd status` and in the log. `meshd explain MESH-1022`
prints one entry, and needs no daemon.

<!-- Generated from meshd/codes/ by `make golden`. Do not edit. -->
"""
CHAPTERS = {
    "1": "Token and configuration",
    "2": "State and identity",
    "3": "Mesh",
    "4": "Cluster bootstrap and membership",
    "5": "k3s",
    "6": "Virtual IP (VIP)",
    "7": "Command line and local API",
    "8": "Lab",
    "9": "Fleet",
}
ENTRY = """

[{code}]
title = "What it means: a short sentence without the values of one case, and without a full stop"
cause = "What usually causes it."
fix = "What to do."
"""


REWRITE = "Regenerate the pages: MESHD_REWRITE=1 .venv/bin/pytest tests/project/test_docs.py"


def used_codes() -> dict[str, str]:
    """Return each error code that is a string literal in the source, with its first location."""
    found: dict[str, str] = {}
    for package in ("ledger", "roles", "meshd", "simulations"):
        for path in sorted((ROOT / package).rglob("*.py")):
            for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
                text = node.value if isinstance(node, ast.Constant) else None
                if isinstance(text, str) and CODE.fullmatch(text):
                    assert isinstance(node, ast.Constant)
                    found.setdefault(text, f"{path.relative_to(ROOT)}:{node.lineno}")
    return found


def error_page(known: dict[str, CodeEntry]) -> str:
    lines = [HEADING]
    chapter = ""
    for code, meaning in known.items():
        if code[5] != chapter:
            chapter = code[5]
            lines.append(f"## {chapter}xxx: {CHAPTERS[chapter]}")
            lines += ["| code | meaning | typical cause | fix |", "|---|---|---|---|"]
        lines.append(f"| {code} | {meaning.title} | {meaning.cause} | {meaning.fix} |")
    return "\n".join(lines).replace("\n## ", "\n\n## ").replace("\n\n\n", "\n\n") + "\n"


def test_every_error_code_of_the_source_is_explained_once_and_no_other() -> None:
    known, used = load_catalogue(), used_codes()
    missing = sorted(used.keys() - known.keys())
    assert not missing, (
        f"{used[missing[0]]} uses {missing[0]}, which meshd/codes/{missing[0][5]}xxx.toml does not "
        f"explain. Add, in the order of the codes:{ENTRY.format(code=missing[0])}\n{REWRITE}"
    )
    spare = sorted(known.keys() - used.keys())
    assert not spare, (
        f"meshd/codes/ explains {spare[0]}, which nothing in the source uses. Remove it there "
        f"(its number stays taken).\n{REWRITE}"
    )


def test_explanations_of_codes_are_sentences_in_the_order_of_the_codes() -> None:
    known = load_catalogue()
    codes = [code for code in known if CODE.fullmatch(code)]
    assert list(known) == codes == sorted(codes), "meshd/codes/: sort by code"
    titles = [meaning.title for meaning in known.values()]
    assert len(set(titles)) == len(titles), "meshd/codes/: two codes have one title"
    for code, meaning in known.items():
        assert not meaning.title.endswith("."), f"{code}: a title has no full stop"
        for text in (meaning.title, meaning.cause, meaning.fix):
            assert len(text.split()) > 1, f"{code}: {text!r} says nothing"
            assert text.isprintable(), f"{code}: {text!r} is not one line"
            assert "|" not in text, f"{code}: a | breaks the table of docs/reference/errors.md"
        for text in (meaning.cause, meaning.fix):
            assert text.endswith("."), f"{code}: {text!r} is no sentence"


def test_the_page_of_error_codes_is_up_to_date() -> None:
    page = error_page(load_catalogue())
    if "MESHD_REWRITE" in os.environ:
        ERRORS.write_text(page, encoding="utf-8")
    assert ERRORS.read_text(encoding="utf-8") == page, (
        f"docs/reference/errors.md is not what meshd/codes/ says. {REWRITE}"
    )


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_links_between_pages_lead_somewhere(page: Path) -> None:
    text = page.read_text(encoding="utf-8")
    for target in re.findall(r"\]\(([^)#:]+)(?:#[^)]*)?\)", text):
        assert (page.parent / target).exists(), f"{target} does not exist"


def test_pages_that_messages_and_code_name_exist() -> None:
    for package in ("ledger", "roles", "meshd", "simulations", "tests"):
        for path in (ROOT / package).rglob("*.[pt][yo]*"):
            if path.suffix in {".py", ".toml"}:
                for name in re.findall(r"docs/[\w/-]+\.md", path.read_text(encoding="utf-8")):
                    assert (ROOT / name).exists(), f"{path.relative_to(ROOT)} names {name}"


def shown_commands(text: str) -> Iterator[list[str]]:
    """The `meshd …` commands in a page's code blocks and inline code."""
    blocks = re.findall(r"```(?:sh|console)?\n(.*?)```", text, flags=re.DOTALL)
    lines = [line.removeprefix("$ ").strip() for block in blocks for line in block.splitlines()]
    inline = re.findall(r"`(meshd [^`]+)`", text)
    for line in [*lines, *inline]:
        words = re.split("[#|]", line.removeprefix(".venv/bin/").removeprefix("sudo "))[0].split()
        if words and words[0] == "meshd":
            yield words[1:]


def flaw_of(words: list[str]) -> str | None:
    """Return a message if a meshd command line has an unknown command or option, else None."""
    context = click.Context(meshd)
    command: click.Command = meshd
    ours = words[: words.index("--")] if "--" in words else words
    for word in ours:
        known = command.get_command(context, word) if isinstance(command, click.Group) else None
        if known is not None:
            command = known
        elif word.startswith("--") and command.name != "demo":
            options = {"--help"} | {one for param in command.params for one in param.opts}
            if word.partition("=")[0] not in options:
                return f"{words}: no option {word}"
    return f"there is no command {words}" if command is meshd else None


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_commands_that_a_page_shows_exist(page: Path) -> None:
    for words in shown_commands(page.read_text(encoding="utf-8")):
        assert flaw_of(words) is None


def test_make_targets_that_pages_show_exist() -> None:
    makefile = (ROOT / "Makefile").read_text(encoding="utf-8")
    targets = set(re.findall(r"^([a-z-]+):", makefile, flags=re.MULTILINE))
    for page in PAGES:
        shown = re.findall(r"(?:`|^|\n)make ([a-z-]+)", page.read_text(encoding="utf-8"))
        assert set(shown) <= targets, page


def rows_of(text: str) -> Iterator[list[str]]:
    """The cells of each row of a page's tables, headings left out."""
    for line in text.splitlines():
        cells = [cell.strip() for cell in line.strip("| ").split(" | ")]
        if line.startswith("| ") and cells[0] not in {"fault", "who"}:
            yield cells


SHOWN = tomllib.loads((ROOT / "tests/project/shown.toml").read_text(encoding="utf-8"))


@pytest.mark.parametrize(("page", "named_by"), [("faults.md", 0), ("security.md", 1)])
def test_each_fault_and_threat_has_tests_and_codes_that_exist(page: str, named_by: int) -> None:
    codes = set(CODE.findall(ERRORS.read_text(encoding="utf-8")))
    rows = list(rows_of((ROOT / "docs" / "explanation" / page).read_text(encoding="utf-8")))
    for row in rows:
        assert len(row) == 3, row
        assert set(CODE.findall(" ".join(row))) <= codes, row
    shown = SHOWN[page]
    assert [row[named_by] for row in rows] == list(shown), "tests/project/shown.toml: the same rows"
    for row, tests in shown.items():
        assert tests, row
        for test in tests:
            path, _, name = test.partition("::")
            source = (ROOT / path).read_text(encoding="utf-8")
            assert re.search(rf"def {name}\(", source), f"{path} has no {name}"


COMMANDS_PAGE = DOCS / "reference" / "commands.md"
FOR_MACHINES = {"k3s-gate", "k3s-supervisor", "kairos-provider", "pre-shutdown"}


def commands_page() -> str:
    lines = [
        "# Commands",
        "",
        "The `--help` output of every command.",
        "",
        "<!-- Generated by `make golden`. Do not edit. -->",
    ]
    for path, command in COMMANDS.items():
        # click caches the first help option that it is asked for, across all tests in a process.
        names = meshd.context_settings["help_option_names"]
        context = click.Context(
            command, info_name=path, terminal_width=100, help_option_names=names
        )
        lines += ["", f"## {path}", "```text", command.get_help(context), "```"]
    return "\n".join(lines) + "\n"


def test_the_page_of_commands_is_up_to_date() -> None:
    if "MESHD_REWRITE" in os.environ:
        COMMANDS_PAGE.write_text(commands_page(), encoding="utf-8")
    assert COMMANDS_PAGE.read_text(encoding="utf-8") == commands_page(), REWRITE


def test_each_word_of_status_is_explained() -> None:
    page = (DOCS / "reference" / "status.md").read_text(encoding="utf-8")
    for kind in (NodePhase, Role, LinkState, PathKind, K3sShown):
        assert [word for word in get_args(kind) if f"| `{word}` |" not in page] == []


BLOCKS = [block for page in COPIED_FROM for block in blocks(page)]
SHELL = [block for block in BLOCKS if block.language == "sh"]
COPIED = [(block, words) for block in SHELL for pipe in block.pipes() for words in pipe]


def test_each_page_that_users_copy_from_is_read() -> None:
    assert {page.name for page in (DOCS / "tutorials").glob("*.md")} < {
        one.name for one in COPIED_FROM
    }
    assert {block.language for block in BLOCKS} <= {"dockerfile", "sh", "yaml"}
    programs = {Path(command_name(words)).name for _, words in COPIED}
    assert programs == {"meshd", *OTHER_PROGRAMS}, (
        "tests/project/pages.py says why one is not typed"
    )
    typed = [" ".join(words) for _, words in COPIED]
    assert [one for one in NOT_TYPED if not any(f"meshd {one}" in line for line in typed)] == []


@pytest.mark.parametrize(("block", "words"), COPIED, ids=str)
def test_commands_that_users_copy_are_valid(
    block: Block, words: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    reached: list[str] = []
    monkeypatch.setattr(click.Command, "invoke", lambda _, context: reached.append(context.command))
    monkeypatch.setattr("signal.signal", lambda *_: None)
    if Path(words[0]).name == "meshd":
        assert run(words[1:], monkeypatch) == 0, f"{block}: {words}"
        assert reached


# The files of provisioning.md are for other programs: test_recipes.py and test_cloud_init.py.
CONFIGS = [one for one in BLOCKS if one.language == "yaml" and one.page.stem != "provisioning"]


@pytest.mark.parametrize("block", CONFIGS, ids=str)
def test_files_that_users_copy_are_valid(
    block: Block, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "meshd.yaml"
    main(["token", "new"])
    main(["admin-key", "new", str(tmp_path / "admin.key")])
    token, key = capsys.readouterr().out.split()
    shown = yaml.safe_load(block.text.replace("meshd1…", token).replace("age1…", key))
    shown["p2p"].setdefault("network_token", token)
    file.write_text(f"#cloud-config\n{yaml.safe_dump(shown)}", encoding="utf-8")
    assert main(["config", "validate", str(file)]) == 0


HOW_TO = sorted((DOCS / "how-to").glob("*.md"))
HOW_TO_WORDS_MAX = 750
README_WORDS_MAX = 350
MANUAL_WORDS_MAX = 40_000
GENERATED = {ERRORS, COMMANDS_PAGE, DOCS / "reference" / "configuration.md"}


def count_words(page: Path) -> int:
    """Count a page's words as `wc -w` does."""
    return len(page.read_text(encoding="utf-8").split())


@pytest.mark.parametrize("page", HOW_TO, ids=lambda page: page.stem)
def test_a_how_to_page_is_short_and_listed_in_the_index(page: Path) -> None:
    assert count_words(page) <= HOW_TO_WORDS_MAX
    assert f"how-to/{page.name}" in (DOCS / "README.md").read_text(encoding="utf-8")


def test_the_readme_is_short() -> None:
    assert count_words(ROOT / "README.md") <= README_WORDS_MAX


def test_the_manual_is_short() -> None:
    manual = [page for page in PAGES if page not in GENERATED and page.parent != DOCS / "adr"]
    words = {str(page.relative_to(ROOT)): count_words(page) for page in manual}
    assert sum(words.values()) <= MANUAL_WORDS_MAX, words


SENTENCE_WORDS_MAX = 30
NOT_FOR_USERS = {"adr", "architecture.md", "hacking.md", "style.md", "genesis.md", "durability.md"}
FOR_USERS = [page for page in PAGES if not NOT_FOR_USERS & set(page.relative_to(ROOT).parts)]


def sentences(text: str) -> Iterator[str]:
    """Yield the sentences of a page. Inline code counts as one word."""
    text = re.sub(r"```.*?```|<!--.*?-->", "\n\n", text, flags=re.DOTALL)
    text = re.sub(r"`[^`]+`", "code", text)
    text = re.sub(r"\]\([^)]*\)", "]", text)
    for part in re.split(r"\n\s*\n|\n(?=\s*(?:[-*|#]|\d+\.)\s?)| \| ", text):
        yield from re.split(r"(?<=[.!?])[)*\"]*\s+", " ".join(part.split()))


@pytest.mark.parametrize("page", FOR_USERS, ids=lambda page: str(page.relative_to(ROOT)))
def test_sentences_are_short(page: Path) -> None:
    for sentence in sentences(page.read_text(encoding="utf-8")):
        words = [word for word in sentence.split() if re.search(r"\w", word)]
        assert len(words) <= SENTENCE_WORDS_MAX, sentence


@pytest.mark.parametrize("word", ["air gap", "offline", "Raspberry Pi", "multi-site", "VLAN"])
def test_a_users_search_term_leads_to_a_page_that_contains_it(word: str) -> None:
    rows = (DOCS / "README.md").read_text(encoding="utf-8").splitlines()
    (link,) = re.findall(r"\]\(([^)]*)\)", next(row for row in rows if word in row))
    assert word in (DOCS / link).read_text(encoding="utf-8")
