"""Air-gap installation of k3s and its images from a directory, such as a USB stick.

File names and checksums are those of k3s' releases. Invariant: each file is installed atomically,
with the content that was verified. The binary comes last, so its presence implies all the rest.
"""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from pathlib import Path

import trio

from meshd.domain.k3s_versions import is_newer
from meshd.errors import MeshdError
from meshd.host.files import copy_atomic, make_directory, sha256_of
from meshd.k3s.datadir.paths import K3sPaths
from meshd.k3s.install.versions import VersionCache

BINARY = Path("/usr/local/bin/k3s")
ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}
"""The architectures that meshd is packaged for: the kernel's name and that in k3s' releases."""

_ARCHIVES = (".tar", ".tar.gz", ".tar.zst", ".tgz", ".tzst")  # Formats that k3s imports.
_ARCH_IN_NAME = re.compile(r"-(amd64|arm64|arm|armhf|riscv64|s390x)\.")
_ELF_MACHINES = {"amd64": 62, "arm64": 183}  # elf.h, EM_X86_64 and EM_AARCH64.
_SUM = re.compile(r"([0-9a-f]{64}) [ *](?:.*/)?([^/]+)")


@dataclass(frozen=True, slots=True, kw_only=True)
class AirgapFile:
    """One file to install: its source, target, mode and verified SHA-256."""

    source: Path
    target: Path
    mode: int
    sha256: str

    def install(self) -> None:
        """Copy the file to its target.

        Raises:
            OSError: a file cannot be read or written.
        """
        make_directory(self.target.parent)
        copy_atomic(self.source, self.target, mode=self.mode, sha256=self.sha256)


def select_files(names: Collection[str], architecture: str) -> tuple[str | None, tuple[str, ...]]:
    """Pick the k3s binary and image archives for an architecture from a release's file names."""
    binary = next((name for name in (f"k3s-{architecture}", "k3s") if name in names), None)
    archives = [name for name in sorted(names) if name.endswith(_ARCHIVES)]
    others = {name: _ARCH_IN_NAME.search(name) for name in archives}
    return binary, tuple(n for n, of in others.items() if of is None or of[1] == architecture)


def fails_checksum(sums: Mapping[str, str], name: str, sha256: str) -> bool:
    """Return whether the checksum list shows that a file is corrupt.

    The list may omit images that the user added. It must contain k3s, possibly under another name.
    """
    is_listed = name in sums or name.startswith("k3s")
    return bool(sums) and is_listed and sha256 not in sums.values()


def parse_checksums(text: str) -> dict[str, str]:
    """Parse `sha256sum` output into a map from file name to checksum."""
    found = map(_SUM.fullmatch, text.splitlines())
    return {match[2]: match[1] for match in found if match is not None}


def files_to_install(
    directory: Path, architecture: str, paths: K3sPaths, *, has_k3s: bool
) -> tuple[AirgapFile, ...]:
    """Return the directory's files that are not installed yet, verified against its checksums.

    The directory holds k3s, image archives (also in `images/`) and optionally `sha256sum-….txt`.

    Args:
        has_k3s: k3s is already installed, and is not replaced.

    Raises:
        MeshdError: the k3s binary is missing, corrupt, or for another architecture.
        OSError: the directory cannot be read.
    """
    files = _files_of(directory)
    binary, images = select_files(files, architecture)
    if binary is None and not has_k3s:
        raise MeshdError(
            "MESH-5041",
            f"there is no k3s for {architecture} in {directory}",
            fix="download `k3s` (for arm64 `k3s-arm64`) and "
            f"`k3s-airgap-images-{architecture}.tar.zst` from "
            "https://github.com/k3s-io/k3s/releases into that directory",
        )
    sums: dict[str, str] = {}
    for name, file in files.items():
        if name.lower().startswith("sha256sum"):
            sums |= parse_checksums(file.read_text(encoding="utf-8", errors="replace"))
    wanted = [(files[name], paths.agent / "images" / name, 0o644) for name in images]
    if binary is not None and not has_k3s:
        _require_architecture(files[binary], architecture)
        wanted.append((files[binary], BINARY, 0o755))
    found = [
        AirgapFile(source=source, target=target, mode=mode, sha256=_verified_sum(source, sums))
        for source, target, mode in wanted
    ]
    return tuple(f for f in found if not f.target.is_file() or sha256_of(f.target) != f.sha256)


def differing_binary(directory: Path, architecture: str, installed: Path) -> Path | None:
    """Return the directory's k3s binary if it differs from the installed one.

    Raises:
        OSError: one of the two cannot be read.
    """
    files = _files_of(directory)
    name, _ = select_files(files, architecture)
    return None if name is None or sha256_of(files[name]) == sha256_of(installed) else files[name]


def is_newer_binary(binary: Path, installed: Path) -> bool:
    """Return whether a verified binary reports a newer version than the installed one.

    It runs from a copy in memory, because a USB stick has no executable files. Raises OSError.
    """
    with os.fdopen(os.memfd_create("k3s"), "wb") as copy, binary.open("rb") as original:
        shutil.copyfileobj(original, copy)
        copy.flush()
        in_memory = Path(f"/proc/{os.getpid()}/fd/{copy.fileno()}")
        return is_newer(*(trio.run(VersionCache().of, one) for one in (in_memory, installed)))


def _files_of(directory: Path) -> dict[str, Path]:
    places = filter(Path.is_dir, (directory / "images", directory))
    return {one.name: one for place in places for one in place.iterdir() if one.is_file()}


def _verified_sum(file: Path, sums: Mapping[str, str]) -> str:
    """Return a file's SHA-256; raise MeshdError if the checksum list contradicts it."""
    digest = sha256_of(file)
    if fails_checksum(sums, file.name, digest):
        raise MeshdError(
            "MESH-5042",
            f"{file} is damaged: its SHA-256 sum {digest[:12]}… is not in the checksum file",
        )
    return digest


def _require_architecture(binary: Path, architecture: str) -> None:
    with binary.open("rb") as file:
        head = file.read(20)
    machine = int.from_bytes(head[18:20], "little")
    if head.startswith(b"\x7fELF") and machine != _ELF_MACHINES[architecture]:
        raise MeshdError(
            "MESH-5041",
            f"{binary} is not built for this machine's CPU architecture ({architecture})",
            fix=f"replace it with the {architecture} binary",
        )
