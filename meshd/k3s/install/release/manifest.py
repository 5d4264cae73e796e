"""The manifest of a k3s release for one architecture: its files, their sums, and a signature."""

from __future__ import annotations

from collections.abc import Collection
from typing import Annotated, Literal

import msgspec

from meshd.domain.crypto.signers import is_signed_by
from meshd.domain.k3s_versions import RELEASE_PATTERN
from meshd.errors import MeshdError

FILE_MAX_BYTES = 1 << 30
"""Size limit of a file. k3s keeps its binary below 75 MiB, and its images take about 200."""

MANIFEST_MAX_BYTES = 64 << 10
"""Size limit of a manifest or a checksum file. Real ones have less than 1 KiB."""

Architecture = Literal["amd64", "arm64"]


class File(msgspec.Struct, frozen=True):
    """A file of a release. `size` is 0 if unknown: k3s' checksum files have no sizes."""

    name: Annotated[str, msgspec.Meta(pattern=r"^[a-z0-9][-a-z0-9._]{0,99}\Z")]
    sha256: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{64}\Z")]
    size: Annotated[int, msgspec.Meta(ge=0, le=FILE_MAX_BYTES)] = 0


class Manifest(msgspec.Struct, frozen=True, kw_only=True):
    """The files that one machine needs to run one version of k3s."""

    version: Annotated[str, msgspec.Meta(pattern=rf"^{RELEASE_PATTERN}\Z")]
    architecture: Architecture
    binary: File
    images: Annotated[tuple[File, ...], msgspec.Meta(max_length=8)] = ()
    signature: bytes = b""

    @property
    def name(self) -> str:
        """The manifest's file name, in a bundle and in the store."""
        return manifest_name(self.version, self.architecture)

    @property
    def files(self) -> tuple[File, ...]:
        """All files, images first."""
        return (*self.images, self.binary)

    @property
    def signed_bytes(self) -> bytes:
        """The text that the signature covers. Never change it: bundles are kept for years."""
        lines = [f"{one.sha256} {one.size} {one.name}" for one in self.files]
        return "\n".join(["meshd release 1", self.version, self.architecture, *lines]).encode()


def manifest_name(version: str, architecture: str) -> str:
    """Return the file name of a release's manifest."""
    return f"{version}.{architecture}.json"


def parse_manifest(content: bytes, name: str, place: str, signers: Collection[str]) -> Manifest:
    """Parse the manifest `name`, read from `place`. If there are signers, one must have signed it.

    Raises:
        MeshdError: it is damaged, is of another release, or lacks such a signature.
    """
    if len(content) > MANIFEST_MAX_BYTES:
        raise MeshdError("MESH-5042", f"{place} is larger than {MANIFEST_MAX_BYTES >> 10} KiB")
    try:
        found = msgspec.json.decode(content.removeprefix(b"\xef\xbb\xbf"), type=Manifest)
    except (ValueError, RecursionError) as error:
        raise MeshdError("MESH-5042", f"{place} is damaged: {error}") from None
    if found.name != name:
        what = f"{place} describes k3s {found.version} for {found.architecture}"
        raise MeshdError("MESH-5042", what)
    if signers and not is_signed_by(signers, found.signed_bytes, found.signature):
        raise MeshdError("MESH-5082", f"{place} is not signed by a key in p2p.meshd.signers")
    return found
