"""`meshd manual`: read the manual that came with this meshd."""

from __future__ import annotations

import click

from meshd.errors import UsageError
from meshd.host.launcher import shipped_directory

_SECTIONS = ("tutorials", "how-to", "reference", "explanation")


def page_names() -> list[str]:
    """Return the manual's pages, such as `how-to/upgrade`, in reading order."""
    docs = shipped_directory("docs")
    return [f"{one}/{page.stem}" for one in _SECTIONS for page in sorted((docs / one).glob("*.md"))]


def _complete(_ctx: click.Context, _param: click.Parameter, incomplete: str) -> list[str]:
    names = {form for name in page_names() for form in (name, name.partition("/")[2])}
    return sorted(name for name in names if name.startswith(incomplete))


@click.command()
@click.argument("page", required=False, shell_complete=_complete)
def manual(page: str | None) -> None:
    """Show a page of the manual, or list the pages. It works offline.

    PAGE is a name such as `upgrade`, or the target of a link in another page.
    """
    docs, names = shipped_directory("docs"), page_names()
    if page is None:
        for name in names:
            title = (docs / f"{name}.md").read_text(encoding="utf-8").partition("\n")[0]
            click.echo(f"{name:<{max(map(len, names))}}  {title.lstrip('# ')}")
        return
    wanted = page.partition("#")[0].removesuffix(".md").lstrip("./").removeprefix("docs/")
    found = next((name for name in names if wanted in (name, name.partition("/")[2])), None)
    if found is None:
        from meshd.config.schema.values import did_you_mean

        near = did_you_mean(wanted, [name.partition("/")[2] for name in names])
        fix = "`meshd manual` lists the pages"
        raise UsageError("MESH-7010", f"the manual has no page {page!r}{near}", fix=fix)
    click.echo_via_pager((docs / f"{found}.md").read_text(encoding="utf-8").rstrip())
