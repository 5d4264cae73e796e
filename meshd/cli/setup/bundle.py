"""`meshd bundle`: write signed k3s releases and their images to a directory or a USB stick."""

from __future__ import annotations

import tempfile
from pathlib import Path
from typing import TYPE_CHECKING

import click

from meshd.cli.cluster.releases import channel_resolver, channels_option, local_web, plan_steps
from meshd.cli.init_system import disk_errors
from meshd.cli.output import ProgressBar, hint
from meshd.domain.k3s_versions import RELEASES_URL

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

    from meshd.k3s.install.release.manifest import Architecture


@click.command()
@click.argument("directory", metavar="DIR", type=click.Path(path_type=Path, file_okay=False))
@click.option("--k3s", metavar="VERSION", default="stable", show_default=True,
    help="A release, a minor version, or a range such as v1.34..v1.36.",
)  # fmt: skip
@click.option("--key", metavar="FILE", required=True, help="Sign with this administrator key.")
@click.option("--arch", type=click.Choice(["amd64", "arm64"]), multiple=True,
    help="Only this CPU architecture.  [default: both]",
)  # fmt: skip
@click.option("--kube-vip", metavar="IMAGE",
    help="kube-vip's image, if your cloud-config names another; `none` leaves it out.",
)  # fmt: skip
@click.option("--source", metavar="URL", default=RELEASES_URL, envvar="MESHD_K3S_SOURCE",
    help="A mirror of k3s' releases.  [default: github.com]",
)  # fmt: skip
@channels_option
def bundle(
    directory: Path,
    *,
    k3s: str,
    key: str,
    arch: tuple[Architecture, ...],
    kube_vip: str | None,
    source: str,
    channels: str,
) -> None:
    """Download k3s, its images and kube-vip into DIR, and sign them.

    One machine of a cluster without internet reads the bundle, and the others fetch it from there.
    If the download is interrupted, run the command again.
    """
    import trio

    from meshd.cli.access.kubeconfig import private_keys
    from meshd.config.schema.keys import KubeVip
    from meshd.domain.crypto.signers import signer_of, signing_key

    admin, defaults = private_keys(key)[0], KubeVip(address="")
    image = kube_vip or f"{defaults.image}:{defaults.version}"
    versions = plan_steps(k3s, "", channel_resolver(channels))
    with disk_errors():
        for one in arch or ("amd64", "arm64"):
            trio.run(_write, directory, (source, image), versions, one, signing_key(admin))
    hint(f"The machines must have {signer_of(admin)} in p2p.meshd.signers.")
    hint("On one of them, run `meshd up --k3s-from DIR` or `meshd upgrade --from DIR`.")


async def _write(
    directory: Path,
    origins: tuple[str, str],
    versions: list[str],
    architecture: Architecture,
    key: Ed25519PrivateKey,
) -> None:
    """Write the releases for one architecture. `origins`: k3s' source, and kube-vip's image."""
    from meshd.k3s.install.release.bundle import download_release, sign_release
    from meshd.k3s.install.release.registry import save_image
    from meshd.k3s.install.release.upstream import read_checksums

    (source, image), web = origins, local_web()
    manifests = [await read_checksums(web, source, v, architecture, images=True) for v in versions]
    with tempfile.TemporaryDirectory() as scratch:
        archives = [Path(scratch, f"kube-vip-{architecture}.tar")] * (image != "none")
        for archive in archives:
            await save_image(web, image, architecture, archive, Path(scratch))
        for manifest in manifests:
            await download_release(web, source, manifest, directory, ProgressBar().show)
            size = sum(one.size for one in sign_release(manifest, directory, archives, key).files)
            hint(f"k3s {manifest.version} for {architecture}: {size / 1e6:.0f} MB, signed")
