"""k3s' release downloads and release channels, laid out as its install.sh expects them."""

from __future__ import annotations

from http import HTTPStatus
from urllib.parse import quote, unquote

from meshd.domain.k3s_versions import is_release, minor_of
from meshd.errors import MeshdError, UsageError
from meshd.k3s.install.airgap import parse_checksums
from meshd.k3s.install.release.manifest import MANIFEST_MAX_BYTES, Architecture, File, Manifest
from meshd.k3s.install.release.web import DownloadError, Web, require_success


def url_of(source: str, version: str, name: str) -> str:
    """Return the URL of a release's file."""
    return f"{source.rstrip('/')}/{quote(version)}/{quote(name)}"


async def read_checksums(
    web: Web, source: str, version: str, architecture: Architecture, *, images: bool = False
) -> Manifest:
    """Read a release's checksum file; with `images`, the result lists its image archive too.

    Raises:
        MeshdError: there is no such release, or the request failed.
    """
    url = url_of(source, version, f"sha256sum-{architecture}.txt")
    try:
        content = await web.read(url, MANIFEST_MAX_BYTES)
    except DownloadError as error:
        if error.status != HTTPStatus.NOT_FOUND:
            raise
        raise UsageError("MESH-5081", f"there is no k3s {version}", cause=error.what) from None
    sums = parse_checksums(content.decode("utf-8-sig", errors="replace"))
    names = ["k3s" if architecture == "amd64" else f"k3s-{architecture}"]
    names += [f"k3s-airgap-images-{architecture}.tar.zst"] * images
    if missing := [name for name in names if name not in sums]:
        raise DownloadError(url, f"it has no sum for {missing[0]}")
    binary, *archives = (File(name, sums[name]) for name in names)
    return Manifest(
        version=version, architecture=architecture, binary=binary, images=tuple(archives)
    )


async def resolve_channel(web: Web, channels: str, channel: str) -> str:
    """Return the release that a channel names, such as `stable` or `v1.35`. No daemon calls this.

    Raises:
        MeshdError: there is no such channel, its answer is wrong, or the request failed.
    """
    url = f"{channels.rstrip('/')}/{quote(channel)}"
    async with web.get(url, follow=False) as response:
        if not response.has_redirect_location:
            if response.status_code != HTTPStatus.NOT_FOUND:
                require_success(url, response)
            raise UsageError("MESH-5081", f"k3s has no release channel {channel}")
        version = unquote(response.headers["location"].rpartition("/")[2])
    if not is_release(version) or minor_of(channel) not in (None, minor_of(version)):
        what = f"the channel {channel} names {version[:40]!r}, which is not one of its releases"
        raise MeshdError("MESH-5081", what)
    return version
