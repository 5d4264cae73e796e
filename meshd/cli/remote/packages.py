"""Find meshd's packages on the operator's computer, and compare their versions."""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path

from meshd.errors import MeshdError
from meshd.host.files import sha256_of
from meshd.host.launcher import shipped_directory

_NAME = re.compile(r"meshd_([^_]+)_(amd64|arm64)\.(deb|rpm|tar\.zst)")


@dataclass(frozen=True, slots=True)
class Package:
    """One file of `make package`."""

    file: Path
    version: str
    architecture: str
    format: str

    def verify(self) -> None:
        """Raise `MeshdError` if the file differs from its line in a `SHA256SUMS` beside it."""
        sums = self.file.with_name("SHA256SUMS")
        lines = sums.read_text("utf-8", "replace").splitlines() if sums.exists() else ()
        for line in lines:
            if line.endswith(self.file.name) and not line.startswith(sha256_of(self.file)):
                what = f"{self.file} does not match its checksum in {sums}; nothing was changed"
                raise MeshdError("MESH-7131", what, fix="download or build it again")


def version_key(version: str) -> tuple[int, ...]:
    """Return the sort key of a version: its release, then its build time."""
    return tuple(map(int, re.findall(r"\d{1,20}", version.partition(".h")[0])))


def find_packages(directory: Path | None) -> list[Package]:
    """Return the packages in a directory, newest first. The default is `.` and `dist`."""
    places = [directory] if directory else [Path(), Path("dist"), shipped_directory("dist")]
    files = (file for place in places for file in sorted(place.glob("meshd_*")))
    found = [Package(file, *m.groups()) for file in files if (m := _NAME.fullmatch(file.name))]
    return sorted(found, key=lambda one: version_key(one.version), reverse=True)
