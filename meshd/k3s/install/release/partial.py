"""A resumable download. Invariant: a file gets its name only after its sum was checked."""

from __future__ import annotations

import errno
import os
import shutil
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import trio

from meshd.errors import MeshdError
from meshd.host.files import sha256_of, sync_directory
from meshd.k3s.install.release.manifest import FILE_MAX_BYTES, File

_SYNC_BYTES = 32 << 20
"""Unflushed data is limited, because one large flush would hold up etcd's writes."""


class WrongContent(MeshdError):
    """A sender's bytes differ from the manifest. They have been deleted."""

    def __init__(self, what: str) -> None:
        super().__init__("MESH-5042", what, fix="check the file at its source")


@dataclass(slots=True)
class PartialFile:
    """The received start of `file`, which becomes `target`. Methods may raise OSError.

    Args:
        reserve_bytes: the disk space that must stay free.
        rate_bytes_per_s: the rate limit; 0 for none.
        on_progress: called with the bytes received so far, and the total or 0.
    """

    file: File
    target: Path
    reserve_bytes: int = 0
    rate_bytes_per_s: int = 0
    on_progress: Callable[[int, int], None] = lambda _received, _total: None
    _total: int = 0
    _due_at: float = 0.0

    @property
    def path(self) -> Path:
        """The file that holds the received bytes."""
        return self.target.with_name(f"{self.target.name}.part")

    @property
    def size(self) -> int:
        """The number of bytes received so far, also before a reboot."""
        return self.path.stat().st_size if self.path.exists() else 0

    def discard(self) -> None:
        """Delete the received bytes."""
        self.path.unlink(missing_ok=True)

    def expect(self, total: int) -> None:
        """Accept the size that a sender announces; raise WrongContent if it is over the limit."""
        self._require_within_limit(total)
        self._total = total
        needed = total - self.size + self.reserve_bytes
        if shutil.disk_usage(self.target.parent).free < needed:
            raise OSError(errno.ENOSPC, f"{needed >> 20} MiB must be free", str(self.target.parent))

    async def append(self, data: bytes) -> None:
        """Store more bytes, and keep to the rate limit. Raises WrongContent past the size limit."""
        size = self.size + len(data)
        self._require_within_limit(size)
        await trio.to_thread.run_sync(self._write, data, size)
        self.on_progress(size, self._total)
        if self.rate_bytes_per_s:
            since = max(self._due_at, trio.current_time() - 1)
            self._due_at = since + len(data) / self.rate_bytes_per_s
            await trio.sleep_until(self._due_at)

    def _write(self, data: bytes, size: int) -> None:
        with self.path.open("ab") as file:
            file.write(data)
            if size % _SYNC_BYTES < len(data):
                os.fdatasync(file.fileno())

    def _require_within_limit(self, size: int) -> None:
        if size > (limit := self.file.size or FILE_MAX_BYTES):
            self.discard()
            raise WrongContent(f"{self.file.name} has more than {limit:,} bytes")

    async def finish(self) -> None:
        """Verify the bytes on the disk, and durably rename them. Raises WrongContent."""
        await trio.to_thread.run_sync(self._finish)

    def _finish(self) -> None:
        self.path.touch()
        if (found := sha256_of(self.path)) != self.file.sha256:
            self.discard()
            sums = f"{found[:12]}…, not {self.file.sha256[:12]}…"
            raise WrongContent(f"{self.file.name} has the SHA-256 sum {sums}")
        sync_directory(self.path)
        self.path.rename(self.target)
        sync_directory(self.target.parent)
