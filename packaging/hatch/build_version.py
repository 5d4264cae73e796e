"""The version of a build: the release, the time of its newest input, and a digest of its source.

So two different builds never share a version, and a later one sorts higher for dpkg, rpm and pip.
This file uses only the standard library: the wheel's build runs it before meshd is installed.
"""

from __future__ import annotations

import hashlib
import runpy
import shutil
import subprocess
from datetime import UTC, datetime
from pathlib import Path

INPUTS = ("docs", "ledger", "meshd", "packaging", "roles", "simulations")
SINGLE_INPUTS = ("LICENSE", "README.md", "pyproject.toml", "requirements.lock")


def build_version(root: Path | None = None, not_before: int = 0) -> str:
    """Return a version such as `0.3.0+20261227153827.h1a2b3c4d`. `not_before` is a Unix time."""
    root = root or Path(__file__).absolute().parents[2]
    digest = hashlib.sha256()
    for file in _source_files(root):
        digest.update(f"{file.relative_to(root)}\0{file.stat().st_size}\0".encode())
        digest.update(file.read_bytes())
    release = runpy.run_path(str(root / "meshd/__init__.py"))["__version__"]
    when = datetime.fromtimestamp(max(source_date_epoch(root), not_before), UTC)
    return f"{release}+{when:%Y%m%d%H%M%S}.h{digest.hexdigest()[:8]}"


def source_date_epoch(root: Path) -> int:
    """Return the Unix time of the last commit, or of the newest file if any is uncommitted."""
    committed = int(_git(root, "log", "-1", "--format=%ct") or 0)
    if is_committed(root):
        return committed
    return max(committed + 1, *(int(file.stat().st_mtime) for file in _source_files(root)))


def is_committed(root: Path) -> bool:
    """Return whether the source is exactly that of a commit."""
    return _git(root, "status", "--porcelain", "--", *INPUTS, *SINGLE_INPUTS) == ""


def _source_files(root: Path) -> list[Path]:
    found = [file for name in INPUTS for file in (root / name).rglob("*")]
    found += [root / name for name in SINGLE_INPUTS]
    return sorted(file for file in found if file.is_file() and file.parent.name != "__pycache__")


def _git(root: Path, *arguments: str) -> str | None:
    """Return the output of git; None without git, or outside a repository."""
    git = shutil.which("git")
    if git is None or not (root / ".git").exists():
        return None
    done = subprocess.run([git, *arguments], cwd=root, capture_output=True, text=True, check=False)
    return done.stdout.strip() if done.returncode == 0 else None
