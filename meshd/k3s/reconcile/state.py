"""Pure data types for the stored and observed state of k3s on this machine.

`datadir.markers` reads and writes the stored ones. `rules` and `preconditions` decide from them.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

import msgspec

from meshd.errors import error_text

if TYPE_CHECKING:  # The start gate loads this module before every start: keep its imports few.
    from collections.abc import Mapping

    from ledger import Instant, NodeId
    from meshd.domain.reset import Reset
    from roles import Wait

MARK_NAME = "meshd-cluster.json"

UNKNOWN = "?"
"""Placeholder for the cluster id of a start permit that cannot be read."""

FirstStart = Literal["never", "prepared", "begun"]
"""Progress of cluster init on this node: none; marker written, k3s may have run; had a database."""


def waiting(text: str, *, fails: bool = False) -> Wait:
    """Return a `Wait` with the reason why k3s cannot proceed yet."""
    from roles import Wait  # noqa: PLC0415 (the start gate seldom needs it, and must be fast)

    return Wait(text, fails=fails)


def failed(text: str) -> Wait:
    """Return a `Wait` for a failure that the operator must fix."""
    return waiting(text, fails=True)


def refused(error: OSError) -> Wait:
    """Return a failed `Wait` that describes a disk error."""
    return failed(error_text(error))


class Mark(msgspec.Struct, frozen=True, kw_only=True):
    """The ownership marker in a k3s directory: the cluster that the data belongs to.

    `begun`: a database was seen, so its absence now means data loss. `held`: the users' manifests
    that are deferred until the cluster has formed. `epoch`: the number of etcd membership resets
    that a server's database has been through; on an agent, the last reset that changed addresses,
    which `node_ip` has followed. `revision`: the number of seat changes that a server had seen when
    k3s was last configured; older versions did not write it.
    """

    cluster_id: str
    generation: int
    node_name: str
    node_ip: str | None  # etcd identifies a server by its address for as long as it is a member.
    begun: bool = False
    held: tuple[str, ...] = ()
    epoch: int = 0
    revision: int = 0
    from_sqlite: bool = False  # It was adopted with SQLite; until `begun`, that is the database.


class AdoptedNode(msgspec.Struct, frozen=True, kw_only=True):
    """The identity that k3s had on this machine before meshd, which an adoption keeps."""

    node_name: str
    node_ip: str
    is_server: bool
    ca_hash: str


@dataclass(frozen=True, slots=True, kw_only=True)
class DiskState:
    """The contents of k3s' data directories. A missing marker is None, a corrupt one "damaged"."""

    server_mark: Mark | Literal["damaged"] | None = None
    agent_mark: Mark | Literal["damaged"] | None = None
    has_etcd: bool = False
    is_removed: bool = False  # k3s saw that its etcd member was removed.
    has_sqlite: bool = False
    has_server_files: bool = False  # A CA, token or database exists: k3s was a server here.
    has_agent_files: bool = False

    @property
    def is_foreign(self) -> bool:
        """True if the data belongs to a cluster that meshd did not create."""
        server = self.has_server_files and self.server_mark is None
        return server or (self.has_unknown_agent and self.agent_mark is None)

    @property
    def converts(self) -> bool:
        """True while k3s has yet to copy an adopted SQLite database, which it then renames."""
        mark = self.server_mark
        return isinstance(mark, Mark) and mark.from_sqlite and not mark.begun and self.has_sqlite

    @property
    def is_half_converted(self) -> bool:
        """True if etcd has only a part of the SQLite database."""
        return self.converts and self.has_etcd

    @property
    def has_unknown_agent(self) -> bool:
        """True if agent files exist without a server marker, so they may be another cluster's.

        On a server, k3s recreates deleted agent files without a marker.
        """
        return self.has_agent_files and self.server_mark is None


class Permit(msgspec.Struct, frozen=True, kw_only=True):
    """The role and configuration that k3s may start with; stored, and checked before each start."""

    cluster_id: str
    generation: int
    seat: Literal["initialiser", "server", "worker"]
    formed: bool
    leased: bool
    alone: bool  # The plan has a single server, so there is no other to join.
    node_name: str
    node_ip: str | None
    config_dir: str
    data_dir: str
    drop_ins: tuple[str, ...]  # SHA-256 of meshd's drop-in; two while it is being replaced.
    epoch: int = 0  # The reset epoch that the database must have.
    revision: int = 0  # The number of seat changes when the permit was written.
    reset: bool = False  # k3s may start only to reset etcd's membership, for the next epoch.
    snapshot: str = ""  # The snapshot file that the reset may restore.


@dataclass(frozen=True, slots=True, kw_only=True)
class Exit:
    """The exit status and last log lines of k3s. No code and no signal: the exit was missed."""

    code: int | None
    signal: int | None
    lines: tuple[str, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class ProcessState:
    """The state of the k3s process, as the supervisor reports it.

    Args:
        pid: the running k3s, or None.
        exits: how often this k3s instance exited on its own in this boot.
        blocked: a missing path that must exist before k3s starts.
        cluster: the id of the cluster whose k3s is running or waiting to start.
        incarnation: the desired instance id (see `Launch`).
        unleased: too little of the forming lease is left to start k3s.
        refused: the reason why the pre-start check refused to let k3s start.
        lease_until: the lease's expiry on CLOCK_BOOTTIME: infinite without a limit, 0 if no lease
            was granted in this boot; None without a cluster.
        stopping: a stop of that cluster was requested; it lasts unless the cluster forms.
        down: the requested stop is complete.
        server: URL of the server that the running k3s was configured to join, if known.
        version: the running k3s' version. This and the next two are as known at its start.
        settings: digest of the user's settings.
        binary: fingerprint of the binary.
        read: digests of the files that k3s read at startup.
        awaits: URL of a server that must respond before the process `pid` execs k3s.
    """

    pid: int | None = None
    exits: int = 0
    last_exit: Exit | None = None
    blocked: str | None = None
    cluster: str | None = None
    incarnation: str = ""
    unleased: bool = False
    refused: str | None = None
    lease_until: Instant | None = None
    stopping: bool = False
    down: bool = False
    server: str | None = None
    version: str | None = None
    settings: str | None = None
    binary: str | None = None
    read: Mapping[str, str] | None = None
    awaits: str | None = None

    def runs(self, cluster: str) -> bool:
        """Return whether this cluster's k3s may still be running here."""
        return self.cluster == cluster and not self.down


@dataclass(frozen=True, slots=True, kw_only=True)
class PreflightFacts:
    """Facts checked before k3s' files are written, other than the data directory's state.

    Args:
        me: this node's id.
        node_name: the Node name that k3s uses or will use.
        node_ip: the address that would be chosen now.
        addresses: all of this machine's addresses.
        first_start: this node's recorded progress in initialising the desired cluster.
        conflict: describes a user's k3s setting that conflicts with meshd's.
        is_installed: whether a k3s binary exists.
        version: that binary's version, if known.
    """

    me: NodeId
    node_name: str
    node_ip: str | None
    addresses: frozenset[str] = frozenset()
    first_start: FirstStart = "never"
    conflict: str | None = None
    is_installed: bool = True
    version: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class ObservedState:
    """One observation of this machine, which `reconcile` compares with the desired state.

    Args:
        disk: k3s' data directories, with meshd's markers.
        unreadable: the error, if the disk could not be read.
        process: the k3s process, as the supervisor reports it.
        permitted: the cluster id in the start permit; "" if there is none; `UNKNOWN` if it is
            unreadable, in which case the k3s of a formed cluster may still start.
        answered_at: the last time that a local API server responded, as far as this daemon knows.
        is_ready: whether k3s was ready at the last poll.
        epoch: the reset epoch of the database that k3s served then.
        emptied: clusters with no containers left here.
        aside: clusters whose data was set aside.
        reset: the etcd membership reset in progress here.
        reset_error: the error, if the reset's record could not be read.
        listen_until: an interrupted reset listens for peers until then before it resumes.
        others_stop_by: a rollback is aborted if the other servers have not stopped by then.
        attempt_ends_at: the current reset attempt's deadline; None: no attempt is prepared.
        stage: the cloud-config stage that must finish before k3s starts.
        no_tokens: the reason why the cluster's tokens are unknown.
        preflight: None if k3s' files already match the desired state.
        stuck_pid: a k3s to restart, such as an agent waiting for a server that it cannot join.
        others_answer: whether another server responds; probed only after removal from etcd.
        standby: the k3s to take over, until its old service is retired.
    """

    disk: DiskState
    process: ProcessState
    unreadable: Wait | None = None
    permitted: str = ""
    answered_at: float = 0.0
    is_ready: bool = False
    epoch: int = 0
    emptied: frozenset[str] = frozenset()
    aside: frozenset[str] = frozenset()
    reset: Reset | None = None
    reset_error: str | None = None
    listen_until: float = 0.0
    others_stop_by: float = 0.0
    attempt_ends_at: float | None = None
    stage: str | None = None
    no_tokens: Wait | None = None
    preflight: PreflightFacts | None = None
    stuck_pid: int | None = None
    others_answer: bool = False
    standby: AdoptedNode | None = None

    def may_start(self, cluster: str) -> bool:
        """Return whether the stored permission to start k3s is for this cluster, or unknown."""
        return self.permitted in (cluster, UNKNOWN)
