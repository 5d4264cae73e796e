"""A power cut before each disk change while a database is moved aside or restored."""

from __future__ import annotations

from dataclasses import replace
from itertools import count
from pathlib import Path

import msgspec
import pytest

from meshd.domain.reset import Reset
from meshd.k3s.datadir.set_aside import copy_database, move_database
from tests.k3s.harness.bench import N1
from tests.k3s.harness.fakes.power_cut import power_cut_before
from tests.k3s.harness.resetting import BEFORE, INTENT, OLD, Daemon, Disk

BACK = replace(BEFORE, reachable=(N1,))
"""A server declared dead is reachable, which aborts every reset that can still be aborted."""
RESTORING = msgspec.structs.replace(INTENT, snapshot="/kept/snapshot")


def failed(disk: Disk) -> Reset:
    """Set up the disk as the last failed reset attempt leaves it."""
    copy_database(disk.paths, INTENT.copy)
    disk.database.write_bytes(b"half")
    return msgspec.structs.replace(INTENT, stage="undoing", attempt=3)


def moved(disk: Disk) -> Reset:
    """Set up the disk with the database moved aside for a snapshot."""
    move_database(disk.paths, RESTORING.copy)
    return msgspec.structs.replace(RESTORING, stage="copied")


@pytest.mark.parametrize("names_hurry", [True, False])
@pytest.mark.parametrize("prepare", [failed, moved])
async def test_the_old_database_is_back_whenever_the_power_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, prepare: object, *, names_hurry: bool
) -> None:
    for call in count():
        folder = tmp_path / str(call)
        folder.mkdir()
        disk = Disk(folder)
        disk.held = replace(disk.held, pid=None, down=True, stopping=True)
        assert callable(prepare)
        Daemon(disk).begin(prepare(disk))
        with power_cut_before(call, monkeypatch, folder, names_hurry=names_hurry) as made:
            await Daemon(disk).advance(BACK)
        again = Daemon(disk)
        await again.advance(BACK)
        assert (disk.database.read_bytes(), again.reset) == (OLD, None), made
        if "cut" not in made:
            break
    assert call > 10
