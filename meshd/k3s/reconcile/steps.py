"""The reconcile steps for k3s on this machine, as pure values; `apply.executor` runs them.

Each step is durable once it returns, and is safe to repeat after a crash.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Literal

from ledger import Instant
from meshd.domain.events import DesiredState
from meshd.domain.reset import Reset
from meshd.k3s.reconcile.state import Mark
from roles import Wait

ResetAction = Literal["", "release address", "copy", "remove flag", "mark", "put back", "move back"]
"""The action to run before a reset's next stage is recorded; see `NoteReset`."""


@dataclass(frozen=True, slots=True)
class Extend:
    """Step: extend the cluster's forming lease to `until`; None lifts the limit."""

    cluster: str
    until: Instant | None


@dataclass(frozen=True, slots=True)
class Stop:
    """Step: revoke the cluster's start permit, kill its k3s, and keep it down."""

    cluster: str


@dataclass(frozen=True, slots=True)
class EndContainers:
    """Step: kill the containers that the cluster's stopped k3s left running."""

    cluster: str


@dataclass(frozen=True, slots=True)
class SetAside:
    """Step: move the cluster's k3s directories to the named directory below `set-aside/`."""

    cluster: str
    directory: str


@dataclass(frozen=True, slots=True)
class SetDatabaseAside:
    """Step: move only the etcd database aside, and write the server directory's new marker."""

    directory: str
    mark: Mark


@dataclass(frozen=True, slots=True)
class NoteDatabase:
    """Step: record that the cluster has a database here, so its absence later counts as loss."""

    mark: Mark


@dataclass(frozen=True, slots=True)
class TakeOver:
    """Step: mark the data of a k3s that another service runs. From then on only meshd starts it."""

    mark: Mark
    is_server: bool


@dataclass(frozen=True, slots=True)
class RetireService:
    """Step: stop the service that ran k3s before, and put its configuration files away."""


@dataclass(frozen=True, slots=True)
class RejectAdoption:
    """Step: end the standby, because the cloud-config is that of another cluster."""


@dataclass(frozen=True, slots=True)
class Configure:
    """Step: write all files that k3s needs for the desired state.

    Args:
        node_ip: the address that k3s starts with.
        agent_mark: the agent directory's new marker, if its address has changed.
        has_database: whether an etcd database exists here.
    """

    desired: DesiredState
    node_ip: str
    agent_mark: Mark | None
    has_database: bool


@dataclass(frozen=True, slots=True)
class Run:
    """Step: keep k3s running as configured. `replaces` is the pid of a k3s to stop first."""

    replaces: int | None = None


@dataclass(frozen=True, slots=True)
class ConfigureReset:
    """Step: write k3s' files for an etcd reset. `marked` is the address expected in the markers."""

    reset: Reset
    desired: DesiredState
    marked: str | None


@dataclass(frozen=True, slots=True)
class RunReset:
    """Step: run `k3s server --cluster-reset` once."""

    reset: Reset


@dataclass(frozen=True, slots=True)
class TellReset:
    """Step: notify the other nodes that etcd's membership was reset here."""

    reset: Reset


@dataclass(frozen=True, slots=True)
class NoteReset:
    """Step: run an action of an etcd membership reset, then record the reset's new stage.

    Args:
        reset: the new record; with an outcome the reset is finished.
        first: the action: release the VIP; copy the database aside; remove k3s' reset flag; write
            the new epoch to the marker; restore the copy; or, before any attempt, move back the
            database that was moved away for a snapshot.
    """

    reset: Reset
    first: ResetAction = ""


Step = (
    Extend
    | Stop
    | EndContainers
    | SetAside
    | SetDatabaseAside
    | NoteDatabase
    | TakeOver
    | RetireService
    | RejectAdoption
    | Configure
    | Run
    | ConfigureReset
    | RunReset
    | TellReset
    | NoteReset
)
Actions = Iterator[Step | Wait]
Refused = Mapping[Step, Wait]
"""The steps that failed in this pass, with their errors."""
