"""Save a public container image as an archive that k3s imports, without a container engine.

The requests follow the OCI distribution specification, and the archive the OCI image layout.
"""

from __future__ import annotations

import hashlib
import io
import re
import tarfile
from collections.abc import Iterable, Mapping
from http import HTTPStatus
from pathlib import Path
from typing import Annotated, TypeVar
from urllib.parse import urlencode

import msgspec

from meshd.host.files import atomic_writer
from meshd.k3s.install.release.manifest import FILE_MAX_BYTES, File
from meshd.k3s.install.release.partial import PartialFile
from meshd.k3s.install.release.web import DownloadError, Web

T = TypeVar("T")

_DOCUMENT_MAX_BYTES = 4 << 20  # The specification's limit for manifests.
_OCI_MANIFEST = "application/vnd.oci.image.manifest.v1+json"
_ACCEPTED = (
    _OCI_MANIFEST,
    "application/vnd.oci.image.index.v1+json",
    "application/vnd.docker.distribution.manifest.v2+json",
    "application/vnd.docker.distribution.manifest.list.v2+json",
)
_IMAGE = re.compile(r"([-\w]+[.:][-\w.:]+)/([-\w./]+):([-\w.]+)", re.ASCII)


class _Platform(msgspec.Struct, frozen=True):
    os: str = ""
    architecture: str = ""


class _Descriptor(msgspec.Struct, frozen=True):
    digest: Annotated[str, msgspec.Meta(pattern=r"^sha256:[0-9a-f]{64}\Z")]
    size: Annotated[int, msgspec.Meta(ge=0, le=FILE_MAX_BYTES)]
    platform: _Platform = _Platform()


class _Index(msgspec.Struct, frozen=True):
    manifests: tuple[_Descriptor, ...] = ()


class _Image(msgspec.Struct, frozen=True, rename="camel"):
    config: _Descriptor
    layers: tuple[_Descriptor, ...]
    media_type: str = _OCI_MANIFEST


class _Token(msgspec.Struct, frozen=True):
    token: str = ""
    access_token: str = ""


async def save_image(web: Web, image: str, architecture: str, target: Path, scratch: Path) -> None:
    """Write the image `REGISTRY/NAME:TAG` to the archive `target`. Layers pass through `scratch`.

    Raises:
        MeshdError: a request failed, or the content does not match its digest.
        OSError: a file cannot be written.
    """
    if (parts := _IMAGE.fullmatch(image)) is None:
        raise DownloadError(image, "write the image as REGISTRY/NAME:TAG")
    host = "registry-1.docker.io" if parts[1] == "docker.io" else parts[1]
    base = f"https://{host}/v2/{parts[2]}"
    url = f"{base}/manifests/{parts[3]}"
    headers = await _authorize(web, url)
    content = await web.read(url, _DOCUMENT_MAX_BYTES, headers)
    platform = _Platform("linux", architecture)
    listed = _decode(url, content, _Index).manifests
    if own := next((one for one in listed if one.platform == platform), None):
        content = await web.read(f"{base}/manifests/{own.digest}", _DOCUMENT_MAX_BYTES, headers)
        if _digest_of(content) != own.digest:
            raise DownloadError(url, "its manifest does not match its digest")
    elif listed:
        raise DownloadError(url, f"it has no image for {architecture}")
    manifest, blobs = _decode(url, content, _Image), []
    for blob in (manifest.config, *manifest.layers):
        sha256 = blob.digest.removeprefix("sha256:")
        part = PartialFile(File(f"a layer of {image}", sha256, blob.size), scratch / sha256)
        await web.download(f"{base}/blobs/{blob.digest}", part, headers)
        await part.finish()
        blobs.append(part.target)
    if _decode(url, blobs[0].read_bytes(), _Platform) != platform:
        raise DownloadError(url, f"it has no image for {architecture}")
    _write_archive(target, _layout(image, content, manifest.media_type), blobs)


async def _authorize(web: Web, url: str) -> dict[str, str]:
    """Return the headers for a repository, with an anonymous token if the registry wants one."""
    headers = {"Accept": ", ".join(_ACCEPTED)}
    async with web.get(url, headers) as response:
        challenge = response.headers.get("www-authenticate", "")
    if response.status_code != HTTPStatus.UNAUTHORIZED:
        return headers
    fields = dict(re.findall(r'(realm|service|scope)="([^"]*)"', challenge))
    if not challenge.lower().startswith("bearer ") or "realm" not in fields:
        raise DownloadError(url, "the registry requires a password")
    realm = f"{fields.pop('realm')}?{urlencode(fields)}"
    found = _decode(realm, await web.read(realm, _DOCUMENT_MAX_BYTES), _Token)
    return headers | {"Authorization": f"Bearer {found.token or found.access_token}"}


def _decode(url: str, content: bytes, kind: type[T]) -> T:
    try:
        return msgspec.json.decode(content, type=kind)
    except (ValueError, RecursionError) as error:
        raise DownloadError(url, f"the response cannot be read: {error}") from None


def _digest_of(content: bytes) -> str:
    return f"sha256:{hashlib.sha256(content).hexdigest()}"


def _layout(image: str, manifest: bytes, media_type: str) -> dict[str, bytes]:
    """Return the archive's small files. containerd takes the image's name from the annotation."""
    digest = _digest_of(manifest)
    entry = {
        "mediaType": media_type,
        "digest": digest,
        "size": len(manifest),
        "annotations": {"io.containerd.image.name": image},
    }
    return {
        "oci-layout": b'{"imageLayoutVersion":"1.0.0"}',
        "index.json": msgspec.json.encode({"schemaVersion": 2, "manifests": [entry]}),
        f"blobs/{digest.replace(':', '/')}": manifest,
    }


def _write_archive(target: Path, documents: Mapping[str, bytes], blobs: Iterable[Path]) -> None:
    """Write the archive. It has no dates or owners, so one image always gives one sum."""
    with atomic_writer(target, 0o644, None) as file, tarfile.open(fileobj=file, mode="w") as tar:
        for name, content in documents.items():
            member = tarfile.TarInfo(name)
            member.size = len(content)
            tar.addfile(member, io.BytesIO(content))
        for blob in dict.fromkeys(blobs):
            member = tarfile.TarInfo(f"blobs/sha256/{blob.name}")
            member.size = blob.stat().st_size
            with blob.open("rb") as layer:
                tar.addfile(member, layer)
