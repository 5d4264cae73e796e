"""Atomic, durable file writes: after a crash a file has its old or its new content, never a part.

The steps are temporary file, fsync, rename, fsync of the directory (LWN 457667, "Ensuring data
reaches disk"). A file whose content and mode are already correct is not touched, so its mtime shows
the last real change.
"""

from __future__ import annotations

import errno
import hashlib
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO


def write_atomic(
    path: Path, content: bytes, *, mode: int = 0o600, owner: tuple[int, int] | None = None
) -> bool:
    """Atomically write `content` to `path`, and return whether the file had to be changed.

    The directory must exist. The temporary file is hidden and has another suffix than `path`, so
    that k3s, which reads every `*.yaml` in some directories, never reads a partial file.

    Args:
        mode: the file's permissions, regardless of the umask.
        owner: the file's uid and gid; None keeps those of this process.

    Raises:
        OSError: the file cannot be read or written.
    """
    if _is_up_to_date(path, content, mode):
        return False
    with atomic_writer(path, mode, owner) as file:
        file.write(content)
    return True


def copy_atomic(source: Path, path: Path, *, mode: int, sha256: str) -> None:
    """Atomically copy a file of any size to `path`, verifying its SHA-256.

    Raises:
        OSError: a file cannot be read or written, or the source does not match `sha256`.
    """
    with source.open("rb") as given, atomic_writer(path, mode, None) as file:
        digest = hashlib.sha256()
        while block := given.read(1 << 20):
            digest.update(block)
            file.write(block)
        if digest.hexdigest() != sha256:
            raise OSError(errno.EIO, "it changed while it was copied", str(source))


@contextmanager
def atomic_writer(path: Path, mode: int, owner: tuple[int, int] | None) -> Iterator[BinaryIO]:
    """Yield a temporary file that atomically replaces `path` unless an exception is raised."""
    temporary = path.with_name(f".{path.name}.new")
    temporary.unlink(missing_ok=True)
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, mode)
    try:
        with os.fdopen(descriptor, "wb") as file:
            made = os.fstat(descriptor)
            if owner not in (None, (made.st_uid, made.st_gid)):  # The service lacks CAP_CHOWN.
                os.fchown(descriptor, *owner)
            os.fchmod(descriptor, mode)
            yield file
            file.flush()
            os.fsync(descriptor)
    except BaseException:  # For example a full disk or Ctrl-C: free the space again.
        temporary.unlink(missing_ok=True)
        raise
    temporary.rename(path)
    sync_directory(path.parent)


def sha256_of(path: Path) -> str:
    """Return the SHA-256 of a file, in hex."""
    with path.open("rb") as content:
        return hashlib.file_digest(content, "sha256").hexdigest()


def time_write(directory: Path) -> float:
    """Return the seconds that the disk takes to write and fsync a small anonymous file.

    Raises:
        OSError: the directory cannot be written to.
    """
    import tempfile  # noqa: PLC0415  # Slow, and k3s' start gate imports this module.

    with tempfile.TemporaryFile(dir=directory) as file:
        started = time.monotonic()
        file.write(bytes(4096))
        file.flush()
        os.fsync(file.fileno())
        return time.monotonic() - started


def make_directory(path: Path, *, mode: int = 0o755) -> None:
    """Durably create `path` and its missing parents. `mode` applies only to new directories.

    Raises:
        OSError: a directory cannot be created.
    """
    if path.is_dir():
        return
    make_directory(path.parent, mode=mode)
    path.mkdir(exist_ok=True)
    path.chmod(mode)
    sync_directory(path.parent)


def remove_file(path: Path) -> None:
    """Durably remove a file, if it exists."""
    if path.exists():
        path.unlink()
        sync_directory(path.parent)


def sync_tree(directory: Path) -> None:
    """Fsync a directory and everything below it."""
    for path in (*directory.rglob("*"), directory):
        if not path.is_symlink():
            sync_directory(path)


def sync_directory(path: Path) -> None:
    """Fsync a directory's entries, or a file's content."""
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def unused_path(path: Path) -> Path:
    """Return `path` if it does not exist, else the first unused name with a numeric suffix."""
    number = 2
    found = path
    while found.exists():
        found, number = path.with_name(f"{path.name}-{number}"), number + 1
    return found


def _is_up_to_date(path: Path, content: bytes, mode: int) -> bool:
    try:
        return path.read_bytes() == content and path.stat().st_mode & 0o777 == mode
    except FileNotFoundError:
        return False
