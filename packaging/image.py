"""`make image`: the fleet server as a container image, and its manifest for Kubernetes.

The image has one layer: the package's archive, a few packages of Debian, checked by apt, and
apprise's wheels, checked by their hashes. No base image, daemon or root is needed, and the same
input gives the same bytes. The file is an OCI image layout which `docker load`, podman, skopeo and
k3s' folder of images all read.
"""

from __future__ import annotations

import argparse
import gzip
import hashlib
import io
import json
import shutil
import sys
import tarfile
from datetime import UTC, datetime
from pathlib import Path

from build import HOME, PYTHON, ROOT, fetch_debs, loader, native_tree, source_date_epoch
from commands import run
from formats import MACHINES

from meshd import __version__

NAME = f"localhost/meshd:{__version__}"
"""The image name. With `localhost/`, no container runtime pulls it from a public registry."""

USER = 65532
STATE_DIR = "var/lib/meshd-fleet"

DEBS = ("busybox-static", "ca-certificates", "tzdata")
APPRISE_LOCK = ROOT / "packaging/fleet/apprise.lock"
MODULES = "usr/lib/apprise"
CA_BUNDLE = "etc/ssl/certs/ca-certificates.crt"

TEXTS = {
    "etc/passwd": f"root:x:0:0::/:/bin/sh\nmeshd:x:{USER}:{USER}::/{STATE_DIR}:/bin/sh\n",
    "etc/group": f"root:x:0:\nmeshd:x:{USER}:\n",
    "etc/nsswitch.conf": "hosts: files dns\n",
}
LAUNCHER = """#!/bin/sh
exec {python} -I -S -c 'import sys; sys.path.append("/{modules}")
from apprise.cli import main; main(prog_name="apprise")' "$@"
"""
TOOLS = ("cat", "ls", "sh", "tar")
"""busybox applets in the image: a shell for the launchers, and the tools for `kubectl cp`."""

SETTINGS = {
    "User": f"{USER}:{USER}",
    "Entrypoint": ["meshd"],
    "Cmd": ["fleet", "serve"],
    "Env": [
        "PATH=/usr/bin:/bin",
        "LANG=C.UTF-8",
        f"SSL_CERT_FILE=/{CA_BUNDLE}",
        f"MESHD_FLEET_DIR=/{STATE_DIR}",
        "MESHD_FLEET_LISTEN=[::]:7960",
    ],
    "ExposedPorts": {"7960/tcp": {}},
    "Volumes": {f"/{STATE_DIR}": {}},
    "WorkingDir": f"/{STATE_DIR}",
    "Labels": {
        "org.opencontainers.image.title": "meshd",
        "org.opencontainers.image.version": __version__,
    },
}


def assemble_root(arch: str, package: Path, work: Path) -> Path:
    """Assemble the image's root filesystem, and return its directory."""
    root, debian = work / "root", work / "debian"
    for folder in (root, debian):
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(parents=True)
    run("tar", "-I", "zstd", "-xf", package, "-C", root)
    for deb in fetch_debs(arch, work, DEBS):
        run("dpkg-deb", "--extract", deb, debian)
    for folder in ("bin", "etc/ssl/certs", "tmp", STATE_DIR):
        (root / folder).mkdir(parents=True)
    shutil.copy(debian / "bin/busybox", root / "bin")
    for tool in TOOLS:
        (root / "bin" / tool).symlink_to("busybox")
    authorities = sorted(debian.glob("usr/share/ca-certificates/mozilla/*.crt"))
    (root / CA_BUNDLE).write_bytes(b"".join(one.read_bytes() for one in authorities))
    shutil.move(debian / "usr/share/zoneinfo", root / "usr/share")
    for licence in debian.glob("usr/share/doc/*/copyright"):
        (root / licence.parent.relative_to(debian)).mkdir(exist_ok=True)
        shutil.copy(licence, root / licence.relative_to(debian))
    for name, text in TEXTS.items():
        (root / name).write_text(text, encoding="utf-8")
    _install_apprise(arch, root)
    return root


def _install_apprise(arch: str, root: Path) -> None:
    """Install apprise for the package's interpreter, with its modules separate from meshd's."""
    (python,) = (root / HOME.relative_to("/")).glob("*/bin/python3")
    uv = [Path(sys.executable).parent / "uv", "pip", "install", "--quiet", "--no-deps"]
    uv += ["--python-platform", f"{MACHINES[arch]}-manylinux_2_28", "--python-version", PYTHON]
    uv += ["--require-hashes", "--link-mode", "copy", "--only-binary", ":all:"]
    run(*uv, "--target", root / MODULES, "-r", APPRISE_LOCK)
    shutil.rmtree(root / MODULES / "bin")  # These scripts refer to the build machine's Python.
    for record in (root / MODULES).glob("*.dist-info/RECORD"):
        record.unlink()
    native = native_tree(arch, python.parents[1])
    compiled = ("-m", "compileall", "-q", "--invalidation-mode", "unchecked-hash", "-s", root)
    run(loader(native), native / "bin/python3", "-ISB", *compiled, "-p", "/", root / MODULES)
    launcher = root / "usr/bin/apprise"
    text = LAUNCHER.format(python=f"/{python.relative_to(root)}", modules=MODULES)
    launcher.write_text(text, encoding="utf-8")
    launcher.chmod(0o755)


def layer_of(root: Path, timestamp: int) -> bytes:
    """Return the image layer as a tar archive. Root owns all but the fleet server's directory."""

    def settled(entry: tarfile.TarInfo) -> tarfile.TarInfo:
        entry.uid = entry.gid = USER if entry.name == STATE_DIR else 0
        entry.uname, entry.gname, entry.mtime = "", "", timestamp
        usual = 0o755 if entry.isdir() or entry.mode & 0o100 else 0o644
        entry.mode = {"tmp": 0o1777, STATE_DIR: 0o700}.get(entry.name, usual)
        return entry

    layer = io.BytesIO()
    with tarfile.open(fileobj=layer, mode="w", format=tarfile.GNU_FORMAT) as archive:
        for path in sorted(root.iterdir()):
            archive.add(path, path.name, filter=settled)
    return layer.getvalue()


def write_image(layer: bytes, arch: str, timestamp: int, out: Path) -> None:
    """Write a single-layer image (OCI Image Format 1.1, "Image Layout")."""
    files: dict[str, bytes] = {}

    def blob(kind: str, content: bytes) -> dict[str, object]:
        digest = hashlib.sha256(content).hexdigest()
        files[f"blobs/sha256/{digest}"] = content
        media = f"application/vnd.oci.image.{kind}"
        return {"mediaType": media, "digest": f"sha256:{digest}", "size": len(content)}

    platform = {"architecture": arch, "os": "linux"}
    config = {
        **platform,
        "created": datetime.fromtimestamp(timestamp, UTC).strftime("%Y-%m-%dT%H:%M:%SZ"),
        "config": SETTINGS,
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]},
    }
    manifest = {
        "schemaVersion": 2,
        "mediaType": "application/vnd.oci.image.manifest.v1+json",
        "config": blob("config.v1+json", json.dumps(config).encode()),
        "layers": [blob("layer.v1.tar+gzip", gzip.compress(layer, 6, mtime=0))],
    }
    config_path, layer_path = files
    names = {"io.containerd.image.name": NAME, "org.opencontainers.image.ref.name": __version__}
    listed = blob("manifest.v1+json", json.dumps(manifest).encode())
    tables = {
        "oci-layout": {"imageLayoutVersion": "1.0.0"},
        "index.json": {
            "schemaVersion": 2,
            "manifests": [{**listed, "platform": platform, "annotations": names}],
        },
        # For Docker before version 25.
        "manifest.json": [{"Config": config_path, "RepoTags": [NAME], "Layers": [layer_path]}],
    }
    files |= {name: json.dumps(table).encode() for name, table in tables.items()}
    unfinished = out.with_name(f".{out.name}.new")
    with tarfile.open(unfinished, "w", format=tarfile.USTAR_FORMAT) as archive:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size, entry.mtime = len(content), timestamp
            archive.addfile(entry, io.BytesIO(content))
    unfinished.rename(out)


def manifest_text() -> str:
    """Return the fleet server's Kubernetes manifest, with this version's image."""
    text = (ROOT / "packaging/fleet/kubernetes.yaml").read_text(encoding="utf-8")
    return text.replace("localhost/meshd:VERSION", NAME)


def main() -> None:
    """Build images for the architectures on the command line, from their packages in dist/."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("arch", nargs="+", choices=list(MACHINES))
    dist, timestamp = ROOT / "dist", source_date_epoch(ROOT)
    for arch in parser.parse_args().arch:
        (package,) = dist.glob(f"meshd_*_{arch}.tar.zst")
        root = assemble_root(arch, package, ROOT / "build/image" / arch)
        out = dist / f"fleet-image_{__version__}_{arch}.tar"
        write_image(layer_of(root, timestamp), arch, timestamp, out)
        print(f"{out.stat().st_size / 1e6:6.1f} MB  dist/{out.name}")
    (dist / "fleet.yaml").write_text(manifest_text(), encoding="utf-8")


if __name__ == "__main__":
    main()
