"""Air-gap installation picks the right files, verifies them and installs them atomically."""

from __future__ import annotations

import hashlib
from itertools import count
from pathlib import Path

import pytest

from meshd.errors import MeshdError
from meshd.k3s.install.airgap import fails_checksum, files_to_install, parse_checksums, select_files
from tests.k3s.harness.bench import k3s_paths
from tests.k3s.harness.fakes.power_cut import power_cut_before

K3S = "k3s-airgap-images-{}.tar.zst"


@pytest.mark.parametrize(
    ("names", "program", "images"),
    [
        (["README", "k3s"], "k3s", ()),
        (["k3s", "k3s-arm64", K3S.format("arm64"), K3S.format("amd64")], "k3s-arm64", ("arm64",)),
        (["k3s-armhf", K3S.format("arm")], None, ()),
    ],
)
def test_the_release_files_for_this_architecture_are_selected(
    names: list[str], program: str | None, images: tuple[str, ...]
) -> None:
    assert select_files(names, "arm64") == (program, tuple(K3S.format(one) for one in images))


def test_image_archives_of_any_name_are_selected() -> None:
    assert select_files(["kube-vip.tar", "notes.txt"], "amd64") == (None, ("kube-vip.tar",))


GOOD, BAD = "aa" * 32, "bb" * 32


@pytest.mark.parametrize(
    ("sums", "name", "digest", "verdict"),
    [
        ({}, "k3s", BAD, "fine"),
        ({"k3s": GOOD}, "k3s", GOOD, "fine"),
        ({"k3s": GOOD}, "k3s", BAD, "damaged"),
        ({"k3s-arm64": GOOD}, "k3s", GOOD, "fine"),
        ({"k3s-arm64": GOOD}, "k3s", BAD, "damaged"),
        ({"k3s": GOOD}, "kube-vip.tar", BAD, "fine"),
        ({"k3s": GOOD, "kube-vip.tar": GOOD}, "kube-vip.tar", BAD, "damaged"),
    ],
)
def test_checksums_apply_to_listed_files_and_always_to_k3s(
    sums: dict[str, str], name: str, digest: str, verdict: str
) -> None:
    assert ("damaged" if fails_checksum(sums, name, digest) else "fine") == verdict


def test_sums_are_read_as_sha256sum_writes_them() -> None:
    text = f"{GOOD}  k3s\n{BAD} *./images/pause.tar\nsomething else\n"
    assert parse_checksums(text) == {"k3s": GOOD, "pause.tar": BAD}


def usb_stick(folder: Path, program: bytes) -> Path:
    made = folder / "stick"
    made.mkdir()
    (made / "k3s").write_bytes(program)
    (made / "pause.tar").write_bytes(b"pause")
    return made


def test_a_corrupt_binary_is_refused(tmp_path: Path) -> None:
    made = usb_stick(tmp_path, b"k3s, cut sh")
    (made / "sha256sum-amd64.txt").write_text(f"{hashlib.sha256(b'k3s').hexdigest()}  k3s\n")
    with pytest.raises(MeshdError, match="is damaged"):
        files_to_install(made, "amd64", k3s_paths(tmp_path), has_k3s=False)


def test_a_binary_for_another_architecture_is_refused(tmp_path: Path) -> None:
    made = usb_stick(tmp_path, b"\x7fELF".ljust(18, b"\0") + b"\xb7\0")
    assert files_to_install(made, "arm64", k3s_paths(tmp_path), has_k3s=False)
    with pytest.raises(MeshdError, match="CPU architecture"):
        files_to_install(made, "amd64", k3s_paths(tmp_path), has_k3s=False)


def test_after_a_power_cut_at_any_line_each_file_is_whole_or_missing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    made = usb_stick(tmp_path, b"k3s")
    for call in count():
        machine = tmp_path / f"machine-{call}"
        machine.mkdir()
        paths, program = k3s_paths(machine), machine / "bin/k3s"
        monkeypatch.setattr("meshd.k3s.install.airgap.BINARY", program)
        with power_cut_before(call, monkeypatch, machine) as changes:
            for one in files_to_install(made, "amd64", paths, has_k3s=False):
                one.install()
        image = paths.agent / "images/pause.tar"
        assert not program.exists() or program.read_bytes() == b"k3s"
        assert not image.exists() or image.read_bytes() == b"pause"
        assert image.exists() or not program.exists()
        for one in files_to_install(made, "amd64", paths, has_k3s=program.exists()):
            one.install()
        assert (program.read_bytes(), image.read_bytes()) == (b"k3s", b"pause")
        if changes[-1] != "cut":
            return
