"""`cluster/adoption.json`: how k3s ran before meshd, and the progress of an adoption or release."""

from __future__ import annotations

from pathlib import Path
from typing import Literal

import msgspec

from meshd.errors import MeshdError
from meshd.host.files import make_directory, write_atomic
from meshd.k3s.reconcile.state import AdoptedNode

Stage = Literal["standby", "rejected", "adopted", "releasing", "released"]


class FileContent(msgspec.Struct, frozen=True):
    """The bytes and permissions of a file."""

    content: bytes
    mode: int = 0o600


Files = dict[str, FileContent | None]
"""Files by absolute path. None means that the file must not exist."""


class Adoption(msgspec.Struct, frozen=True, kw_only=True):
    """The two ways to run k3s on this machine: under meshd, and under its own service.

    Args:
        unit: its own service, which a release starts.
        helpers: the other services that a release starts, such as Kairos' agent.
        leftovers: units of k3s that must not run either way.
        for_meshd: the files that the takeover writes and removes.
        for_service: the files that the release writes and removes.
        settings: a digest of the k3s settings at the adoption.
        joins: the URL that `unit` joins; "" if it has none.
    """

    stage: Stage
    node: AdoptedNode
    unit: str
    helpers: tuple[str, ...] = ()
    leftovers: tuple[str, ...] = ()
    for_meshd: Files = {}
    for_service: Files = {}
    settings: str = ""
    joins: str = ""

    def __repr__(self) -> str:
        return f"Adoption({self.stage})"  # Its files have tokens.


def read_adoption(state_dir: Path) -> Adoption | None:
    """Return the record, or None if this machine was never adopted or released."""
    file = state_dir / "cluster" / "adoption.json"
    try:
        return msgspec.json.decode(file.read_bytes(), type=Adoption)
    except (FileNotFoundError, NotADirectoryError):
        return None
    except msgspec.DecodeError as error:
        raise MeshdError("MESH-5002", f"{file} is damaged: {error}") from None


def read_adopted_node(state_dir: Path) -> tuple[AdoptedNode | None, AdoptedNode | None]:
    """Return the Node that was adopted here; and that Node again, if the takeover is still due."""
    record = read_adoption(state_dir)
    if record is None:
        return None, None
    return record.node, record.node if record.stage == "standby" else None


def write_adoption(state_dir: Path, record: Adoption, stage: Stage) -> None:
    """Durably store the record at a stage. Raises `OSError`."""
    make_directory(state_dir / "cluster", mode=0o700)
    content = msgspec.json.encode(msgspec.structs.replace(record, stage=stage))
    write_atomic(state_dir / "cluster" / "adoption.json", content + b"\n")


def read_file(path: Path) -> FileContent | None:
    """Return a file as it is now, or None if there is none."""
    return FileContent(path.read_bytes(), path.stat().st_mode & 0o777) if path.is_file() else None
