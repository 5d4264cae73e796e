"""Hatch build hook: put libp2p, the systemd units, the manual and the version into the wheel.

As a dependency, libp2p would bring packages that need a C compiler (docs/adr/0004-no-fastecdsa.md).
"""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class BundleHook(BuildHookInterface):
    """Builder of the wheel's `meshd/_bundled`. An editable install reads the checkout instead."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        self._work = work = Path(tempfile.mkdtemp(prefix="meshd-wheel-"))
        if version == "editable":
            return
        root = Path(self.root)
        blocks = re.split(r"\n(?=[a-z])", (root / "requirements.lock").read_text("utf-8"))
        (pinned,) = (block for block in blocks if block.startswith("libp2p=="))
        (work / "libp2p.lock").write_text(f"{pinned}\n", "utf-8")
        pip = [sys.executable, "-m", "pip", "download", "--quiet", "--disable-pip-version-check"]
        pip += ["--no-deps", "--only-binary=:all:", "--require-hashes", "-r", "libp2p.lock"]
        subprocess.run(pip, cwd=work, check=True)
        shutil.unpack_archive(next(work.glob("*.whl")), work, "zip")
        (work / "version").write_text(self.metadata.version, "utf-8")
        bundled = {
            work / "libp2p": "python/libp2p",
            **{one: f"python/{one.name}" for one in work.glob("*.dist-info")},  # With its licences.
            work / "version": "version",
            root / "docs": "docs",
            root / "packaging/systemd": "packaging/systemd",
        }
        for source, name in bundled.items():
            build_data["force_include"][str(source)] = f"meshd/_bundled/{name}"

    def finalize(self, *_: object) -> None:
        shutil.rmtree(self._work)
