"""Leaving a cluster removes everything of it from the machine, even across power cuts."""

from __future__ import annotations

import shutil
from itertools import count
from pathlib import Path

import pytest
import trio

from meshd.k3s.apply.leave import (
    LeaveRecord,
    erase,
    leave,
    local_clusters,
    read_leave_record,
    remove_leave_record,
    write_leave_record,
)
from meshd.k3s.datadir.markers import read_disk, read_permit
from tests.k3s.harness.bench import N1, NAMES, k3s_paths, plan
from tests.k3s.harness.disk import formed
from tests.k3s.harness.fakes.power_cut import power_cut_before

CLUSTER = plan().cluster_id


@pytest.fixture(autouse=True)
def no_processes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Protect the processes on the machine that runs the tests."""

    async def nothing(*_: object) -> None:
        return

    monkeypatch.setattr("meshd.k3s.apply.leave.end_k3s", nothing)
    monkeypatch.setattr("meshd.k3s.apply.leave.read_interfaces", tuple)
    monkeypatch.setattr("meshd.k3s.apply.leave.write_names", lambda _: False)
    monkeypatch.setattr("meshd.k3s.datadir.set_aside.end_containers", do_nothing)


def do_nothing(_: object) -> None:
    return


def leaving(folder: Path) -> LeaveRecord:
    known = local_clusters(folder / "state", k3s_paths(folder))
    assert known == {CLUSTER: NAMES[N1]}
    return LeaveRecord(
        clusters=tuple(known), node_name=known[CLUSTER], vip=None, formed=True, at_ms=1
    )


@pytest.mark.parametrize(("names_hurry", "erases"), [(False, False), (True, True)])
def test_leaving_resumes_after_a_power_cut_at_any_point(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, names_hurry: bool, erases: bool
) -> None:
    formed(tmp_path / "before")
    (tmp_path / "before/state/k3s").mkdir(exist_ok=True)
    (tmp_path / "before/state/k3s/order.json").write_text("{}")
    (tmp_path / "before/state/identity.key").write_text("key")
    for call in count():
        folder = tmp_path / str(call)
        state, paths = folder / "state", k3s_paths(folder)
        shutil.copytree(tmp_path / "before", folder)
        first = leaving(folder)

        def take_out(decided: LeaveRecord, state: Path = state, folder: Path = folder) -> None:
            write_leave_record(state, decided)
            trio.run(leave, state, k3s_paths(folder), decided)
            if erases:
                erase(state, k3s_paths(folder), decided)

        with power_cut_before(call, monkeypatch, folder, names_hurry=names_hurry) as changes:
            take_out(first)
        decided = read_leave_record(state)
        if decided is not None:
            take_out(decided)
        elif changes[-1] == "cut" and (state / "identity.key").exists():
            assert read_disk(paths).has_etcd, "it went away without a record"
            continue
        disk, aside = read_disk(paths), paths.data_dir / "set-aside" / first.aside_name(CLUSTER)
        assert (disk.has_server_files, disk.has_agent_files) == (False, False), changes
        assert read_permit(state) is None
        assert not (state / "k3s/order.json").exists()
        assert not paths.drop_in.exists()
        assert (aside / "server/db/etcd/member/wal").exists() is not erases
        assert (state / "identity.key").exists() is not erases
        if changes[-1] != "cut":
            return


def test_a_daemon_start_discards_the_approval_to_leave(tmp_path: Path) -> None:
    formed(tmp_path)
    write_leave_record(tmp_path / "state", leaving(tmp_path))
    assert read_leave_record(tmp_path / "state") is not None
    for _ in range(2):
        remove_leave_record(tmp_path / "state")
        assert read_leave_record(tmp_path / "state") is None
