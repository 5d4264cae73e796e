"""The output of `make package` is reproducible and verifiable."""

from __future__ import annotations

import importlib
import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest

PACKAGING = Path(__file__).parents[2] / "packaging"
TOOLS = ("mksquashfs", "rpmbuild", "sfdisk", "veritysetup", "xz", "zstd")
GENERATED = (
    *("bash-completion/completions/meshd", "fish/vendor_completions.d/meshd.fish"),
    *("man/man1/meshd.1.gz", "zsh/site-functions/_meshd"),
)


pytestmark = pytest.mark.skipif(
    not all(map(shutil.which, TOOLS)), reason="`scripts/setup package` installs what packs"
)


def test_the_same_tree_gives_the_same_bytes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.syspath_prepend(PACKAGING)
    formats = importlib.import_module("formats")

    def packed(place: str, *, changed_at: int, mask: int) -> dict[str, bytes]:
        monkeypatch.setenv("HOME", str(tmp_path / place))
        old = os.umask(mask)
        root, out = tmp_path / place / "root", tmp_path / place / "out"
        launcher = root / "usr/lib/meshd/bin/meshd"
        for folder in (launcher.parent, root / "usr/bin", root / "usr/share/doc/meshd", out):
            folder.mkdir(parents=True)
        shutil.copy(PACKAGING / "meshd", launcher)
        (root / "usr/bin/meshd").symlink_to("../lib/meshd/bin/meshd")
        shutil.copytree(PACKAGING / "systemd", root / "usr/lib/systemd/system")
        shutil.copytree(PACKAGING / "sysusers.d", root / "usr/lib/sysusers.d")
        for file in (root / "usr/share" / name for name in GENERATED):
            file.parent.mkdir(parents=True)
            file.touch()
        os.utime(launcher, (changed_at, changed_at))
        work = tmp_path / place / "work"
        build = formats.Build(version="1.2.3", arch="arm64", root=root, work=work, timestamp=10**9)
        work.mkdir()
        formats.write_all(build, out)
        os.umask(old)
        return {file.name: file.read_bytes() for file in out.iterdir()}

    here = packed("here", changed_at=1, mask=0o022)
    assert {name.partition("arm64.")[2] for name in here} == {"deb", "rpm", "sysext.raw", "tar.zst"}
    assert packed("elsewhere", changed_at=2 * 10**9, mask=0o077) == here
    (package,) = (content for name, content in here.items() if name.endswith(".deb"))
    assert b"data.tar.xz" in package  # Debian 11's dpkg reads no zstd.


def test_an_extension_has_the_hashes_of_all_its_blocks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.syspath_prepend(PACKAGING)
    files, image = tmp_path / "files", tmp_path / "image"
    files.write_bytes(os.urandom(300 * 4096))
    importlib.import_module("verity").write_image(files, image, "arm64")
    assert capfd.readouterr() == ("", "")
    asked = ["sfdisk", "--json", image]
    table = json.loads(subprocess.run(asked, capture_output=True, check=True).stdout)
    parts = table["partitiontable"]["partitions"]
    for number, part in enumerate(parts):
        with image.open("rb") as disk:
            disk.seek(part["start"] * 512)
            (tmp_path / f"part{number}").write_bytes(disk.read(part["size"] * 512))
    assert (tmp_path / "part0").read_bytes() == files.read_bytes()

    root_hash = "".join(part["uuid"] for part in parts).replace("-", "").lower()
    check = ["veritysetup", "verify", tmp_path / "part0", tmp_path / "part1", root_hash]
    assert subprocess.run(check, check=False).returncode == 0
    with (tmp_path / "part0").open("r+b") as file:
        file.seek(200 * 4096)
        file.write(b"changed")
    assert subprocess.run(check, check=False).returncode != 0
