from __future__ import annotations

import os
from itertools import count
from pathlib import Path

import pytest

from meshd.host.files import atomic_writer, make_directory, write_atomic
from tests.k3s.harness.fakes.power_cut import power_cut_before


@pytest.mark.parametrize("names_hurry", [False, True])
def test_after_a_power_cut_at_any_point_there_is_the_old_content_or_the_new(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, names_hurry: bool
) -> None:
    seen = []
    for call in count():
        folder = tmp_path / str(call)
        folder.mkdir()
        path = folder / "50-meshd.yaml"
        path.write_bytes(b"old")
        with power_cut_before(call, monkeypatch, folder, names_hurry=names_hurry) as made:
            write_atomic(path, b"new")
        seen.append(path.read_bytes())
        assert [p.name for p in folder.glob("*.yaml")] == [path.name]
        assert write_atomic(path, b"new") == (seen[-1] == b"old")
        assert path.read_bytes() == b"new"
        if "cut" not in made:
            break
    assert set(seen) == {b"old", b"new"}
    assert seen[-1] == b"new", "what was written is durable"
    assert seen == sorted(seen, reverse=True)


def test_a_file_that_keeps_its_owner_needs_no_chown(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(os, "fchown")
    write_atomic(tmp_path / "hosts", b"new", owner=(os.geteuid(), os.getegid()))
    assert (tmp_path / "hosts").read_bytes() == b"new"


def test_after_a_power_cut_at_any_point_there_is_no_directory_or_all_of_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for call in count():
        root = tmp_path / str(call)
        root.mkdir()
        with power_cut_before(call, monkeypatch, root) as made:
            make_directory(root / "a" / "b", mode=0o700)
        if "cut" not in made:
            assert (root / "a" / "b").is_dir(), "what was made is durable"
            break
        make_directory(root / "a" / "b", mode=0o700)
    assert call > 4


def test_unsynced_data_is_gone_after_the_simulated_power_cut(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("kept", "overwritten", "renamed", "removed"):
        (tmp_path / name).write_bytes(b"old")
    with power_cut_before(-1, monkeypatch, tmp_path):
        (tmp_path / "made").write_bytes(b"new")
        (tmp_path / "overwritten").write_bytes(b"new")
        (tmp_path / "renamed").rename(tmp_path / "other")
        (tmp_path / "removed").unlink()
    assert {p.name: p.read_bytes() for p in tmp_path.iterdir()} == dict.fromkeys(
        ("kept", "overwritten", "renamed", "removed"), b"old"
    )
    with power_cut_before(-1, monkeypatch, tmp_path, names_hurry=True):
        (tmp_path / "made").write_bytes(b"new")
        (tmp_path / "removed").unlink()
    assert (tmp_path / "made").read_bytes() == b""
    assert not (tmp_path / "removed").exists()


def test_equal_content_is_not_written_again(tmp_path: Path) -> None:
    path = tmp_path / "x"
    assert write_atomic(path, b"1", mode=0o640)
    before = path.stat()
    assert not write_atomic(path, b"1", mode=0o640)
    assert path.stat().st_ino == before.st_ino
    assert path.stat().st_mode & 0o777 == 0o640


def test_equal_content_with_another_mode_is_written_again(tmp_path: Path) -> None:
    path = tmp_path / "x"
    path.write_bytes(b"1")
    path.chmod(0o644)
    assert write_atomic(path, b"1")
    assert path.stat().st_mode & 0o777 == 0o600


def test_the_mode_of_an_existing_directory_is_unchanged(tmp_path: Path) -> None:
    (tmp_path / "a").mkdir(mode=0o755)
    make_directory(tmp_path / "a" / "b" / "c", mode=0o700)
    modes = [(tmp_path / p).stat().st_mode & 0o777 for p in ("a", "a/b", "a/b/c")]
    assert modes == [0o755, 0o700, 0o700]


@pytest.mark.parametrize("error", [OSError, ValueError, KeyboardInterrupt])
def test_an_interrupted_write_leaves_no_temporary_file(
    tmp_path: Path, error: type[BaseException]
) -> None:
    path = tmp_path / "bundle"
    path.write_bytes(b"old")
    with pytest.raises(error), atomic_writer(path, 0o600, None):
        raise error
    assert list(tmp_path.iterdir()) == [path]
    assert path.read_bytes() == b"old"
