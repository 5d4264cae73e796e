"""Subprocess runner for the package build."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

SBIN_PATH = "/usr/sbin:/sbin"
"""Directories of the disk image tools, which Debian puts only on root's PATH."""

TOOLS = Path(__file__).absolute().parents[1] / "build/tools"
"""The Debian packages that this machine lacks, as `scripts/setup build` has unpacked them."""


def system_file(name: str) -> Path:
    """Return the path of a file of an unpacked or an installed Debian package."""
    return TOOLS / name if (TOOLS / name).exists() else Path("/", name)


def _tools_environment() -> dict[str, str]:
    """Return the variables with which unpacked tools find each other and their files."""
    binaries = (str(TOOLS / name) for name in ("usr/bin", "usr/sbin", "bin", "sbin"))
    found = {"PATH": ":".join((os.environ["PATH"], SBIN_PATH, *binaries))}
    if libraries := [*TOOLS.glob("lib/*-linux-gnu"), *TOOLS.glob("usr/lib/*-linux-gnu")]:
        found["LD_LIBRARY_PATH"] = ":".join(map(str, libraries))
    files = {"RPM_CONFIGDIR": TOOLS / "usr/lib/rpm", "MAGIC": TOOLS / "usr/lib/file/magic.mgc"}
    return found | {name: str(path) for name, path in files.items() if path.exists()}


def run(*command: str | Path, stdin: str = "", **environment: str) -> str:
    """Run a command and return its output. Exit the build if the command fails.

    Args:
        command: the binary and its arguments.
        stdin: the text for its standard input.
        environment: variables to add to this process's environment.
    """
    variables = os.environ | _tools_environment() | environment
    done = subprocess.run(
        command, env=variables, input=stdin, stdout=subprocess.PIPE, text=True, check=False
    )
    if done.returncode != 0:
        sys.exit(f"package: {' '.join(map(str, command))[:200]} ended with {done.returncode}")
    return done.stdout
