"""The backup file: it unpacks to what was written, or is refused as a whole."""

from __future__ import annotations

import sqlite3
from contextlib import closing, suppress
from pathlib import Path

import msgspec
import pytest

from meshd.errors import MeshdError
from meshd.storage import backup

FILES = {backup.IDENTITY: b"key", "server/tls/a b.crt": b"ca", backup.SNAPSHOT: b"etcd" * 100}
MANIFEST = backup.BackupManifest(
    cluster_id="c",
    written_ms=0,
    k3s_version="v1",
    server="n1",
    machines=(),
    addresses=(),
    config="",
)


def written(directory: Path, files=FILES, manifest=MANIFEST) -> Path:
    with (directory / "backup.zip").open("wb") as out:
        backup.write_backup(out, manifest, files)
    return directory / "backup.zip"


def test_the_files_come_back_private(tmp_path: Path) -> None:
    file, roots = written(tmp_path), {one: tmp_path / one for one in backup.ROOTS}
    backup.unpack_backup(file, backup.read_manifest(file), roots)
    assert {name: (tmp_path / name).read_bytes() for name in FILES} == FILES
    assert {(tmp_path / name).stat().st_mode & 0o777 for name in FILES} == {0o600}


def test_damage_at_any_byte_is_refused_or_harmless(tmp_path: Path) -> None:
    file = written(tmp_path)
    whole, expected = file.read_bytes(), backup.read_manifest(file)
    for at in range(len(whole)):
        file.write_bytes(whole[:at])
        with pytest.raises(MeshdError):
            backup.read_manifest(file)
        file.write_bytes(whole[:at] + bytes([whole[at] ^ 0x41]) + whole[at + 1 :])
        with suppress(MeshdError):
            assert backup.read_manifest(file) == expected


@pytest.mark.parametrize("name", ["state/../x", "/etc/passwd", "state//etc", "usr/x", "state"])
def test_a_path_that_leads_elsewhere_is_refused(tmp_path: Path, name: str) -> None:
    with pytest.raises(MeshdError, match="path"):
        backup.read_manifest(written(tmp_path, FILES | {name: b""}))


def test_a_newer_format_is_refused(tmp_path: Path) -> None:
    with pytest.raises(MeshdError, match="newer"):
        backup.read_manifest(
            written(tmp_path, FILES, msgspec.structs.replace(MANIFEST, meshd_backup=2))
        )


def test_the_copy_of_an_open_database_has_what_is_only_in_its_log(tmp_path: Path) -> None:
    with closing(sqlite3.connect(tmp_path / "a?.db", isolation_level=None)) as live:
        live.executescript("PRAGMA journal_mode = WAL; CREATE TABLE t AS SELECT 7")
        (tmp_path / "copy").write_bytes(backup.copy_database(tmp_path / "a?.db"))
    with closing(sqlite3.connect(tmp_path / "copy")) as copy:
        assert copy.execute("SELECT * FROM t").fetchall() == [(7,)]
