"""The file of `meshd backup`: a zip archive with `manifest.json` and the files that it lists.

Invariant: a backup is verified as a whole before any of it is used, and no name in it leads out of
the directories that it is unpacked into.
"""

from __future__ import annotations

import hashlib
import sqlite3
import struct
import zipfile
import zlib
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from pathlib import Path
from typing import BinaryIO

import msgspec

from meshd.config.shared_file import SharedFile
from meshd.domain.text import join_names
from meshd.domain.times import format_utc
from meshd.errors import MeshdError, UsageError, error_text, printable
from meshd.host.files import atomic_writer, make_directory
from meshd.storage.database import DATABASE_ERRORS, storage_error

FORMAT = 1
ROOTS = ("etc", "server", "state")
"""The top directories: k3s' configuration, k3s' `server` directory, and meshd's state."""
SNAPSHOT = "state/restore/snapshot"
IDENTITY = "state/identity.key"

UNPACKED_MAX_BYTES = 20 << 30
_MANIFEST, _MANIFEST_MAX_BYTES = "manifest.json", 16 << 20
_BLOCK_BYTES = 1 << 20
_DAMAGE = (
    *(zipfile.BadZipFile, zlib.error, struct.error, msgspec.MsgspecError),
    *(EOFError, KeyError, OverflowError, RuntimeError, ValueError),
)


class _BackupFormat(msgspec.Struct, frozen=True, kw_only=True):
    meshd_backup: int = FORMAT


class BackupManifest(_BackupFormat, frozen=True, kw_only=True):
    """The description of a backup.

    Args:
        server: the name of the machine that wrote it, whose identity it has.
        machines: the names of all machines at that time.
        addresses: those of the servers, and the VIP.
        config: the cloud-config, with the cluster's current token.
        files: the SHA-256 of each other file in the archive.
    """

    cluster_id: str
    written_ms: int
    k3s_version: str
    server: str
    machines: tuple[str, ...]
    addresses: tuple[str, ...]
    config: str
    files: dict[str, str] = {}

    def __repr__(self) -> str:
        return f"BackupManifest({self.cluster_id})"  # Its configuration has the token.

    def describe(self, host: str) -> str:
        """Return the consequences of a restore on a host, for the operator to confirm."""
        lines = (
            f"restore of cluster {self.cluster_id} on {host}:",
            f"  backup       of {format_utc(self.written_ms)}, with k3s {self.k3s_version}",
            "  lost         everything written since, and the data in volumes",
            f"  afterwards   {host} is the server {self.server}; other machines join as new ones",
            f"  WARNING      the old disks of {join_names(self.machines)} must never run again",
        )
        return "\n".join(map(printable, lines))

    def confirm(self, typed: str) -> str:
        """Return the cluster id if the operator has typed it. Raises `UsageError` otherwise."""
        if typed != self.cluster_id:
            what = f"{typed!r} is not the id of this cluster; nothing was changed"
            raise UsageError("MESH-4024", what, fix=f"enter {self.cluster_id} if you mean it")
        return typed

    def shared_file(self, path: Path) -> SharedFile:
        """Return this cluster's file at `path`; if there is none, the one in the backup."""
        own = SharedFile.parse(self.config, path)
        given = SharedFile.read(path) if path.exists() else own
        if given.settings.network.network_id != own.settings.network.network_id:
            what = f"{path} is the file of another cluster than the backup's"
            raise MeshdError("MESH-7134", what, fix="name a new file with --config")
        return given.pinned_to(own.token.network.cluster)


def copy_database(path: Path) -> bytes:
    """Return a consistent copy of `meshd.db`, which the daemon may be writing."""
    try:
        with closing(sqlite3.connect(f"{path.absolute().as_uri()}?mode=ro", uri=True)) as database:
            return database.serialize()
    except DATABASE_ERRORS as error:
        raise storage_error(path, error) from error


def write_backup(
    out: BinaryIO, manifest: BackupManifest, files: Mapping[str, Path | bytes]
) -> None:
    """Write a backup to a file or a pipe. Raises `OSError`."""
    sums = {}
    with zipfile.ZipFile(out, "w", zipfile.ZIP_DEFLATED) as archive:
        for name, source in files.items():
            digest = hashlib.sha256()
            with archive.open(name, "w", force_zip64=True) as entry:
                for block in _blocks(source):
                    digest.update(block)
                    entry.write(block)
            sums[name] = digest.hexdigest()
        whole = msgspec.structs.replace(manifest, files=sums)
        archive.writestr(zipfile.ZipInfo(_MANIFEST), msgspec.json.encode(whole))


def read_manifest(path: Path) -> BackupManifest:
    """Verify a whole backup, and return its manifest. Raises `MeshdError`."""
    with _opened(path) as archive:
        entries = archive.infolist()
        if sum(one.file_size for one in entries) > UNPACKED_MAX_BYTES:
            raise ValueError(f"it unpacks to more than {UNPACKED_MAX_BYTES >> 30} GiB")
        if {one.compress_type for one in entries} - {zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED}:
            raise ValueError("it is not compressed with deflate")
        with archive.open(_MANIFEST) as entry:
            content = entry.read(_MANIFEST_MAX_BYTES)
        if msgspec.json.decode(content, type=_BackupFormat).meshd_backup != FORMAT:
            raise ValueError("a newer meshd wrote it")
        manifest = msgspec.json.decode(content, type=BackupManifest)
        for name in sorted({*manifest.files, SNAPSHOT, IDENTITY}):
            root, *below = name.split("/")
            if root not in ROOTS or not below or {"", ".", ".."} & {*below}:
                raise ValueError(f"it has the path {name!r}")
            for _ in _verified(archive, name, manifest):
                """Reading is the check."""
    return manifest


def unpack_backup(path: Path, manifest: BackupManifest, roots: Mapping[str, Path]) -> None:
    """Write the files durably: the snapshot first, the identity last. Raises `OSError`.

    meshd's marker precedes k3s' files, which would otherwise look like a foreign cluster's.
    """
    order = {SNAPSHOT: -2, "server/meshd-cluster.json": -1, IDENTITY: 1}
    with zipfile.ZipFile(path) as archive:
        for name in sorted(manifest.files, key=lambda one: order.get(one, 0)):
            root, _, below = name.partition("/")
            make_directory(roots[root].parent)
            make_directory((roots[root] / below).parent, mode=0o755 if root == "etc" else 0o700)
            with atomic_writer(roots[root] / below, 0o600, None) as out:
                out.writelines(_verified(archive, name, manifest))


def _blocks(source: Path | bytes) -> Iterator[bytes]:
    if isinstance(source, bytes):
        yield source
        return
    with source.open("rb") as file:
        while block := file.read(_BLOCK_BYTES):
            yield block


def _verified(archive: zipfile.ZipFile, name: str, manifest: BackupManifest) -> Iterator[bytes]:
    digest = hashlib.sha256()
    with archive.open(name) as entry:
        while block := entry.read(_BLOCK_BYTES):
            digest.update(block)
            yield block
    if digest.hexdigest() != manifest.files.get(name):
        raise ValueError(f"{name} does not match its checksum")


@contextmanager
def _opened(path: Path) -> Iterator[zipfile.ZipFile]:
    try:
        with zipfile.ZipFile(path) as archive:
            yield archive
    except OSError as error:
        raise MeshdError("MESH-7133", f"the backup cannot be read: {error_text(error)}") from error
    except _DAMAGE as error:
        what = f"{path} is not a complete file of `meshd backup`: {error}"
        raise MeshdError("MESH-7133", what) from error
