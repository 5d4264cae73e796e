"""The k3s releases on this machine, in `files/` of the state directory.

    <sha256>                        a verified file
    <version>.<architecture>.json   a manifest that this machine trusts
    k3s                             a link to the selected binary, which counts as installed

Invariant: a file is executable only after this machine has compared it with a trusted sum.
"""

from __future__ import annotations

import os
import re
import time
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

import msgspec

from meshd.domain.k3s_versions import RELEASE_PATTERN, version_numbers
from meshd.errors import MeshdError
from meshd.host.files import copy_atomic, make_directory, sha256_of, sync_directory, write_atomic
from meshd.k3s.install.locate import selected_binary
from meshd.k3s.install.release.manifest import File, Manifest, manifest_name, parse_manifest

_SHARED = re.compile(rf"[0-9a-f]{{64}}|{RELEASE_PATTERN}\.(?:amd64|arm64)\.json")
_CONTENT = re.compile(r"([0-9a-f]{64})(?:\.part)?")
_OWN_ARCHIVE = re.compile(r"meshd-([0-9a-f]{12})-.*")
_SELINUX_LABEL = b"system_u:object_r:container_runtime_exec_t:s0"  # As k3s' install.sh sets it.
_UNLISTED_S = 3600.0
"""Age at which a file without a manifest is deleted. Before that, `meshd up` may be adding it."""


class FileStore:
    """Content-addressed store of k3s' files. All methods block, and may raise OSError."""

    def __init__(self, state_dir: Path) -> None:
        self.selected = selected_binary(state_dir)
        self.directory = self.selected.parent

    def path_of(self, file: File) -> Path:
        """Return the path that a file has once it is verified."""
        return self.directory / file.sha256

    def shared_path(self, name: str) -> Path | None:
        """Return the path of a file or manifest that a peer requests; None for any other name."""
        return self.directory / name if _SHARED.fullmatch(name) else None

    def manifest(self, version: str, architecture: str) -> Manifest | None:
        """Return the trusted manifest of a release, or None."""
        return _read(self.directory / manifest_name(version, architecture))

    def manifests(self) -> list[Manifest]:
        """Return all trusted manifests, the newest version first."""
        found = filter(None, map(_read, sorted(self.directory.glob("v*.json"))))
        return sorted(found, key=lambda one: version_numbers(one.version), reverse=True)

    def missing(self, manifest: Manifest) -> list[File]:
        """Return the files of a release that are not here yet."""
        return [one for one in manifest.files if not self.path_of(one).exists()]

    def trust(self, manifest: Manifest) -> None:
        """Store a manifest that came from root, from k3s' releases or from a signer."""
        make_directory(self.directory, mode=0o700)
        write_atomic(self.directory / manifest.name, msgspec.json.encode(manifest))

    def forget(self, manifest: Manifest) -> None:
        """Remove a manifest."""
        (self.directory / manifest.name).unlink(missing_ok=True)

    def add(self, source: Path, file: File) -> None:
        """Copy a local file into the store, verifying it on the way."""
        make_directory(self.directory, mode=0o700)
        if not self.path_of(file).exists():
            copy_atomic(source, self.path_of(file), mode=0o600, sha256=file.sha256)

    def verify(self, binary: File) -> Path:
        """Check a stored binary again, make it executable, and return its path.

        Raises:
            MeshdError: it has changed on the disk, and was deleted.
        """
        path = self.path_of(binary)
        if sha256_of(path) != binary.sha256:
            path.unlink()
            raise MeshdError("MESH-5042", f"{path} changed on the disk", fix="check this disk")
        path.chmod(0o700)
        with suppress(OSError):  # No SELinux, or not its policy for k3s.
            os.getxattr(path, "security.selinux")
            os.setxattr(path, "security.selinux", _SELINUX_LABEL)
        sync_directory(path)
        return path

    def is_selected(self, binary: File) -> bool:
        """Return whether this binary is the selected one."""
        return self.selected.exists() and self.selected.resolve().name == binary.sha256

    def select(self, binary: File) -> None:
        """Atomically make a stored binary the installed k3s. Raises MeshdError as `verify` does."""
        new = self.selected.with_name(".k3s.new")
        new.unlink(missing_ok=True)
        new.symlink_to(self.verify(binary).name)
        new.rename(self.selected)
        sync_directory(self.directory)

    def select_copy(self, source: Path, sha256: str = "") -> None:
        """Select a binary that root has put on this machine, or that has run here before."""
        binary = File("k3s", sha256 or sha256_of(source))
        self.add(source, binary)
        self.select(binary)

    def install_images(self, manifest: Manifest, images: Path) -> None:
        """Put a release's archives into k3s' image directory, from which k3s imports them.

        The name has the sum, because k3s skips a known name unless the size has changed too
        (k3s pkg/agent/containerd/watcher.go).
        """
        for file in manifest.images:
            target = images / f"meshd-{file.sha256[:12]}-{file.name}"
            if not target.exists():
                make_directory(images)
                copy_atomic(self.path_of(file), target, mode=0o644, sha256=file.sha256)

    def prune(self, running: str, images: Path) -> None:
        """Delete the releases that are older than the one before the running version."""
        manifests, now = self.manifests(), version_numbers(running)
        older = [one for one in manifests if version_numbers(one.version) < now]
        for manifest in older:
            if manifest.version != older[0].version:
                self.forget(manifest)
        listed = {file.sha256 for one in self.manifests() for file in one.files}
        self._delete_files(keep={*listed, self.selected.resolve().name})
        # k3s imports every archive at each start, so only the newest that has run stays there.
        ran = [one for one in manifests if one.images and version_numbers(one.version) <= now]
        kept = [one for one in manifests if one not in ran or one.version == ran[0].version]
        sums = {file.sha256[:12] for one in kept for file in one.images}
        for archive in images.glob("meshd-*") if ran else ():
            if (own := _OWN_ARCHIVE.fullmatch(archive.name)) and own[1] not in sums:
                archive.unlink()

    def _delete_files(self, keep: Collection[str]) -> None:
        now = time.clock_gettime(time.CLOCK_REALTIME)  # The clock of file timestamps.
        for path in self.directory.glob("*"):
            found = _CONTENT.fullmatch(path.name)
            if found and found[1] not in keep and now - path.stat().st_mtime > _UNLISTED_S:
                path.unlink()


def _read(path: Path) -> Manifest | None:
    try:
        return parse_manifest(path.read_bytes(), path.name, str(path), ())
    except (FileNotFoundError, MeshdError):
        return None
