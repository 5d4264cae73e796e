"""Find the installed k3s binary, and put `k3s` and `kubectl` on the operator's PATH."""

from __future__ import annotations

import os
import shutil
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from meshd.host.files import make_directory
from meshd.k3s.datadir.paths import K3sPaths

BIN_DIRS = (Path("/usr/local/bin"), Path("/opt/bin"))
"""Directories for the links. As in k3s' install.sh, the second is for a read-only /usr."""

BIN_DIR_VARIABLE = "MESHD_BIN_DIR"


def selected_binary(state_dir: Path) -> Path:
    """Return the path of the link to the k3s that meshd has fetched and selected."""
    return state_dir / "files" / "k3s"


def find_binary(
    paths: K3sPaths, environment: Mapping[str, str], state_dir: Path | None = None
) -> Path | None:
    """Return the k3s that is selected in `state_dir`, or else the system's, or None."""
    if state_dir is not None and os.access(selected_binary(state_dir), os.X_OK):
        return selected_binary(state_dir).absolute()
    if paths.binary is not None:
        return paths.binary
    named = environment.get("MESHD_K3S_BIN")
    found = named or shutil.which("k3s", path=environment.get("PATH")) or "/usr/local/bin/k3s"
    return Path(found).absolute() if os.access(found, os.X_OK) else None


def link_commands(binary: Path, environment: Mapping[str, str]) -> None:
    """Link `k3s` and `kubectl` to a binary, unless they exist or no directory is writable."""
    named = environment.get(BIN_DIR_VARIABLE)
    for name in ("k3s", "kubectl"):
        links = [one / name for one in ([Path(named)] if named else BIN_DIRS)]
        if shutil.which(name, path=environment.get("PATH")) or any(map(os.path.lexists, links)):
            continue
        for link in links:
            with suppress(OSError):
                make_directory(link.parent)
                link.symlink_to(binary.absolute())
                break
