"""Command lines that start meshd itself, or one of its Python modules."""

from __future__ import annotations

import sys
from datetime import UTC, datetime
from pathlib import Path

import meshd

PACKAGED = Path("/usr/lib/meshd/bin/meshd")
"""The packaged launcher. It starts the installed version; each version has its own directory."""

BUNDLED = Path(__file__).absolute().parents[1] / "_bundled"
"""The directory of the files that a build adds. A checkout has none."""


def shipped_directory(name: str) -> Path:
    """Return a directory such as `docs`, of the wheel, the checkout or the package."""
    places = (BUNDLED / name, BUNDLED.parents[1] / name)
    return next(filter(Path.is_dir, places), PACKAGED.parents[1] / name)


def full_version() -> str:
    """Return the version that no other build has; in a checkout, only the release."""
    file = BUNDLED / "version"
    return file.read_text(encoding="utf-8") if file.exists() else meshd.__version__


def module_command(name: str, *arguments: str) -> tuple[str, ...]:
    """Return the command line that runs a Python module of this installation.

    `-P` keeps Python from importing from the current directory, where anyone may have left a file.
    """
    return sys.executable, "-P", "-m", name, *arguments


def meshd_command() -> tuple[str, ...]:
    """Return the command that runs `meshd` on this machine, without arguments."""
    assert meshd.__file__ is not None
    script = Path(meshd.__file__).absolute().parent / "cli" / "__main__.py"
    if script.is_relative_to(PACKAGED.parents[1]):
        return (str(PACKAGED),)
    # A package has its own interpreter, which must not load the system's modules.
    alone = [("-I", sys.flags.isolated), ("-S", sys.flags.no_site)]
    return sys.executable, *(flag for flag, is_set in alone if is_set), str(script)


def build_time() -> str | None:
    """Return the UTC time of the last source change in this package; None if not packaged.

    Each build is installed in its own directory, `RELEASE-SECONDS`.
    """
    assert meshd.__file__ is not None
    tree = Path(meshd.__file__).absolute().parent.parent.parent
    seconds = tree.name.removeprefix(f"{meshd.__version__}-")
    if tree.parent != PACKAGED.parents[1] or not seconds.isdecimal():
        return None
    return f"{datetime.fromtimestamp(int(seconds), UTC):%Y-%m-%d %H:%M:%S}"
