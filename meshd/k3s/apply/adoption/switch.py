"""Move k3s from its own service to meshd, and back. No container is stopped.

Invariant: at every step exactly one of the two would start k3s at the next boot. Each function may
be repeated, and the daemon finishes an interrupted one. They raise `OSError`.
"""

from __future__ import annotations

import errno
import os
import sqlite3
from contextlib import closing
from pathlib import Path

from meshd.config.sources import files as sources
from meshd.config.sources import kairos_agent
from meshd.host.files import make_directory, remove_file, sync_tree, unused_path, write_atomic
from meshd.k3s.apply.adoption import units
from meshd.k3s.apply.adoption.kairos import AGENT
from meshd.k3s.apply.stop import stop_k3s_process
from meshd.k3s.datadir.adoption import Adoption, FileContent, Files, read_adoption, write_adoption
from meshd.k3s.datadir.markers import permit_file, read_disk, write_mark
from meshd.k3s.datadir.paths import K3sPaths
from meshd.k3s.datadir.set_aside import aside_dir, set_database_aside
from meshd.k3s.reconcile.state import MARK_NAME
from meshd.k3s.reconcile.steps import RejectAdoption, RetireService, TakeOver

SQLITE_COPY = "before-adoption"


def stand_by(state_dir: Path, paths: K3sPaths, record: Adoption) -> None:
    """Prepare the takeover. The old service still runs k3s, also after a reboot."""
    _fence(paths, record)
    write_adoption(state_dir, record, "standby")


def run_step(
    state_dir: Path, paths: K3sPaths, step: TakeOver | RetireService | RejectAdoption
) -> None:
    """Execute a step of the takeover."""
    record = read_adoption(state_dir)
    assert record is not None
    match step:
        case RejectAdoption():
            write_adoption(state_dir, record, "rejected")
        case TakeOver():
            sync_tree(units.DIRECTORY)  # meshd must be enabled before the old service is fenced.
            write_mark(paths.server if step.is_server else paths.agent, step.mark)
        case RetireService():
            names = (*record.helpers, *record.leftovers, record.unit)
            units.systemctl("stop", "--", *names)
            units.systemctl("disable", "--", *(name for name in names if name != AGENT))
            if read_disk(paths).converts:
                _copy_sqlite(paths)
            _write_files(record.for_meshd)
            write_adoption(state_dir, record, "adopted")


def finish_release(state_dir: Path, paths: K3sPaths) -> None:
    """Give k3s to its own service, if a release was recorded.

    The caller holds the lock of the state directory. meshd stays enabled until the end.
    """
    record = read_adoption(state_dir)
    if record is None or record.stage != "releasing":
        return
    remove_file(permit_file(state_dir))
    units.systemctl("stop", "meshd-k3s.service")
    stop_k3s_process(state_dir)
    remove_file(state_dir / "k3s" / "order.json")
    if read_disk(paths).is_half_converted:
        set_database_aside(paths, "unfinished-conversion")
    _write_files(record.for_service)
    _fence(paths, record)
    if record.leftovers and not read_disk(paths).is_foreign:
        units.systemctl("disable", "--", *record.leftovers)
    units.systemctl("enable", "--", record.unit, *record.helpers)
    sync_tree(units.DIRECTORY)
    for file in (
        *(paths.manifests / "meshd-cluster.yaml", paths.drop_in),
        *(paths.agent / MARK_NAME, paths.server / MARK_NAME),
    ):
        remove_file(file)
    units.systemctl("start", "--no-block", "--", record.unit)
    _retire_meshd(state_dir, record)


def _retire_meshd(state_dir: Path, record: Adoption) -> None:
    units.systemctl("disable", "meshd.service")
    sync_tree(units.DIRECTORY)
    for file in filter(
        Path.exists, (sources.MESHD_CONFIG_DIR / "meshd.yaml", kairos_agent.STORED_CONFIG)
    ):
        write_atomic(state_dir / "released.yaml", file.read_bytes())
        remove_file(file)
    _write_files(
        dict.fromkeys(str(units.fence_file(one)) for one in (record.unit, *record.leftovers))
    )
    units.systemctl("daemon-reload")
    write_adoption(state_dir, record, "released")
    if record.helpers:
        units.systemctl("restart", "--no-block", "--", *record.helpers)


def _fence(paths: K3sPaths, record: Adoption) -> None:
    names = (str(units.fence_file(one)) for one in (record.unit, *record.leftovers))
    _write_files(dict.fromkeys(names, FileContent(units.fence(paths), 0o644)))
    units.systemctl("daemon-reload")


def _write_files(files: Files) -> None:
    for name, file in files.items():
        if file is None:
            remove_file(Path(name))
        else:
            make_directory(Path(name).parent)
            write_atomic(Path(name), file.content, mode=file.mode)


def _copy_sqlite(paths: K3sPaths) -> None:
    """Keep a copy that k3s never opens, with SQLite's log folded in."""
    directory = aside_dir(paths, SQLITE_COPY)
    make_directory(directory, mode=0o700)
    remove_file(new := directory / "state.db.new")
    try:
        with closing(sqlite3.connect(paths.sqlite)) as old, closing(sqlite3.connect(new)) as copy:
            old.backup(copy)
    except sqlite3.Error as error:
        remove_file(new)
        raise OSError(errno.EIO, f"SQLite: {error}", os.fspath(new)) from error
    sync_tree(directory)
    new.rename(unused_path(directory / "state.db"))
    sync_tree(directory)
