"""Write and read bundles: signed k3s releases with their images, for machines without internet.

A bundle has one directory for each version, like k3s' releases, so a web server can serve it too.
Invariant: a manifest is written last, so an interrupted bundle lists only complete releases.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable, Collection, Iterable, Sequence
from functools import partial
from pathlib import Path

import msgspec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from meshd.domain.k3s_versions import is_release, version_numbers
from meshd.errors import MeshdError
from meshd.host.files import sha256_of, sync_directory
from meshd.k3s.install.release.manifest import MANIFEST_MAX_BYTES, File, Manifest, parse_manifest
from meshd.k3s.install.release.partial import PartialFile
from meshd.k3s.install.release.store import FileStore
from meshd.k3s.install.release.upstream import url_of
from meshd.k3s.install.release.web import Web


async def download_release(
    web: Web,
    source: str,
    manifest: Manifest,
    bundle: Path,
    on_progress: Callable[[str, int, int], None],
) -> None:
    """Download the files of a release that the bundle lacks. Raises MeshdError or OSError."""
    directory = bundle / manifest.version
    directory.mkdir(parents=True, exist_ok=True)
    for file in manifest.files:
        target = directory / file.name
        if not target.exists() or sha256_of(target) != file.sha256:
            part = PartialFile(file, target, on_progress=partial(on_progress, file.name))
            await web.download(url_of(source, manifest.version, file.name), part)
            await part.finish()


def sign_release(
    manifest: Manifest, bundle: Path, archives: Sequence[Path], key: Ed25519PrivateKey
) -> Manifest:
    """Add image archives to a downloaded release, and write its signed manifest.

    No file's mode is set, because a FAT file system refuses that. Raises OSError.
    """
    directory = bundle / manifest.version
    (directory / manifest.name).unlink(missing_ok=True)
    for archive in archives:
        sync_directory(shutil.copyfile(archive, directory / archive.name))
    added = (File(one.name, sha256_of(one)) for one in archives)
    binary, *images = (
        File(one.name, one.sha256, (directory / one.name).stat().st_size)
        for one in (manifest.binary, *manifest.images, *added)
    )
    whole = msgspec.structs.replace(manifest, binary=binary, images=tuple(images))
    signed = msgspec.structs.replace(whole, signature=key.sign(whole.signed_bytes))
    new = directory / f"{manifest.name}.part"
    new.write_bytes(msgspec.json.format(msgspec.json.encode(signed)) + b"\n")
    sync_directory(new)
    new.rename(directory / manifest.name)
    sync_directory(directory)
    sync_directory(bundle)
    return signed


def read_bundle(bundle: Path, signers: Collection[str] = ()) -> list[Manifest]:
    """Return a bundle's manifests, the oldest version first; empty for any other directory.

    Raises:
        MeshdError: a manifest is damaged, or none of the `signers` has signed it.
        OSError: a file cannot be read.
    """
    found = []
    for path in sorted(bundle.glob("v*/v*64.json")):
        if is_release(path.parent.name):
            with path.open("rb") as file:
                content = file.read(MANIFEST_MAX_BYTES + 1)
            found.append(parse_manifest(content, path.name, str(path), signers))
    return sorted(found, key=lambda one: version_numbers(one.version))


def verify_bundle(bundle: Path, manifests: Iterable[Manifest], store: FileStore) -> None:
    """Check the files that an import would copy. Raises MeshdError or OSError."""
    for manifest in manifests:
        for file in store.missing(manifest):
            path = bundle / manifest.version / file.name
            if path.stat().st_size != file.size or sha256_of(path) != file.sha256:
                fix = "run `meshd bundle DIR --key FILE` again: it replaces only the damaged files"
                raise MeshdError("MESH-5042", f"{path} does not match {manifest.name}", fix=fix)


def import_bundle(bundle: Path, manifests: Iterable[Manifest], store: FileStore) -> None:
    """Copy releases into the store, from which other machines get them. Raises OSError."""
    for manifest in manifests:
        for file in manifest.files:
            store.add(bundle / manifest.version / file.name, file)
        store.trust(manifest)
