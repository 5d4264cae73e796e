"""Files written whole: after a crash at any line there is the old content or the new, never a part.

The recipe is temporary file, fsync, rename, fsync of the folder (LWN 457667, "Ensuring data reaches
disk"). A file whose content and mode are already right is not touched, so its time of change tells
when something last changed.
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


def write_whole(
    path: Path, content: bytes, *, mode: int = 0o600, owner: tuple[int, int] | None = None
) -> bool:
    """Make `path` hold `content`; return whether it had to be written.

    The folder must exist. The temporary file is hidden and does not end like `path`, so that k3s,
    which reads every `*.yaml` of some folders, never reads one half written.

    Args:
        path: the file.
        content: what it shall hold.
        mode: its permissions, whatever the umask.
        owner: its user and group; None leaves those of this process.

    Raises:
        OSError: the file cannot be read or written.
    """
    if _holds(path, content, mode):
        return False
    with replacing(path, mode, owner) as file:
        file.write(content)
    return True


def copy_whole(source: Path, path: Path, *, mode: int, sha256: str) -> None:
    """Make `path` a copy of a file of any size, whose content is known by its SHA-256.

    Raises:
        OSError: a file cannot be read or written, or the source has other content now.
    """
    with source.open("rb") as given, replacing(path, mode, None) as file:
        digest = hashlib.sha256()
        while block := given.read(1 << 20):
            digest.update(block)
            file.write(block)
        if digest.hexdigest() != sha256:
            raise OSError(errno.EIO, "it changed while it was copied", str(source))


@contextmanager
def replacing(path: Path, mode: int, owner: tuple[int, int] | None) -> Iterator[BinaryIO]:
    """Give a file to write, which takes the place of `path` unless an OSError is raised."""
    temporary = path.with_name(f".{path.name}.new")
    temporary.unlink(missing_ok=True)
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, mode)
    try:
        with os.fdopen(descriptor, "wb") as file:
            made = os.fstat(descriptor)
            if owner not in (None, (made.st_uid, made.st_gid)):  # meshd's service has no right to.
                os.fchown(descriptor, *owner)
            os.fchmod(descriptor, mode)
            yield file
            file.flush()
            os.fsync(descriptor)
    except OSError:  # Such as a full disk, which is to get its room back.
        temporary.unlink(missing_ok=True)
        raise
    temporary.rename(path)
    sync_folder(path.parent)


def time_write(folder: Path) -> float:
    """Return how many seconds the disk takes to keep a small file, which never has a name.

    Raises:
        OSError: it cannot be written there.
    """
    import tempfile  # noqa: PLC0415  (k3s' gate reads files before every start, and needs none)

    with tempfile.TemporaryFile(dir=folder) as file:
        started = time.monotonic()
        file.write(bytes(4096))
        file.flush()
        os.fsync(file.fileno())
        return time.monotonic() - started


def make_folder(path: Path, *, mode: int = 0o755) -> None:
    """Make `path` and its missing parents, durably; `mode` is given to new ones only.

    Raises:
        OSError: a folder cannot be made.
    """
    if path.is_dir():
        return
    make_folder(path.parent, mode=mode)
    path.mkdir(exist_ok=True)
    path.chmod(mode)
    sync_folder(path.parent)


def remove_file(path: Path) -> None:
    """Remove a file durably, if it is there."""
    if path.exists():
        path.unlink()
        sync_folder(path.parent)


def sync_tree(folder: Path) -> None:
    """Make all that is in a folder durable."""
    for path in (*folder.rglob("*"), folder):
        if not path.is_symlink():
            sync_folder(path)


def sync_folder(path: Path) -> None:
    """Make the names in a folder durable, or the content of a file."""
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def free_name(path: Path) -> Path:
    """Return the path, or the first free one with a number, should the same come twice."""
    number = 2
    found = path
    while found.exists():
        found, number = path.with_name(f"{path.name}-{number}"), number + 1
    return found


def _holds(path: Path, content: bytes, mode: int) -> bool:
    try:
        return path.read_bytes() == content and path.stat().st_mode & 0o777 == mode
    except FileNotFoundError:
        return False
