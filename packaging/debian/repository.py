"""Make a directory of Debian packages a flat apt repository, for any static web server.

The format is that of wiki.debian.org/DebianRepository/Format, "Flat Repository Format".
"""

from __future__ import annotations

import gzip
from email.utils import formatdate
from pathlib import Path

from commands import run

from meshd.host.files import sha256_of

FILES = ("Packages", "Packages.gz", "Release", "InRelease", "meshd.gpg", "SHA256SUMS.asc")


def write_repository(directory: Path, timestamp: int, key: str | None) -> None:
    """Write apt's index files. With a GnuPG key, sign them and `SHA256SUMS`, and export the key."""
    debs = sorted(directory.glob("*.deb"))
    index = "\n".join(
        f"{run('dpkg-deb', '--field', deb)}Filename: ./{deb.name}\n"
        f"Size: {deb.stat().st_size}\nSHA256: {sha256_of(deb)}\n"
        for deb in debs
    ).encode()
    architectures = sorted({deb.stem.rpartition("_")[2] for deb in debs})
    lines = ["Origin: meshd", "Label: meshd", f"Date: {formatdate(timestamp, usegmt=True)}"]
    lines += [f"Architectures: {' '.join(architectures)}", "SHA256:"]
    for name, content in {"Packages": index, "Packages.gz": gzip.compress(index, mtime=0)}.items():
        (directory / name).write_bytes(content)
        lines.append(f" {sha256_of(directory / name)} {len(content)} {name}")
    (directory / "Release").write_text("\n".join(lines) + "\n", encoding="utf-8")
    if key:
        gpg = ("gpg", "--yes", f"--local-user={key}", "--digest-algo=SHA512", "--output")
        run(*gpg, directory / "InRelease", "--clearsign", directory / "Release")
        sums = directory / "SHA256SUMS"
        run(*gpg, sums.with_suffix(".asc"), "--armor", "--detach-sign", sums)
        run(*gpg, directory / "meshd.gpg", "--export", "--", key)
