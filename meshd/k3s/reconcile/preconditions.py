"""Pure checks for whether k3s may start on this disk.

`reconcile` runs them before k3s' files are written, and the start gate before every start.
Invariants: server files without meshd's ownership marker, or with another cluster's, are never
started and never deleted; this node initialises a cluster only if that cluster certainly never had
a database here. The marker is written before k3s' first start, in the database's parent directory,
so one rename moves both. That directory can be lost (unmounted, wiped), so meshd's state directory
also records the first start.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal

from meshd.domain.k3s_versions import minor_of
from meshd.k3s.reconcile.node_address import other_servers
from meshd.k3s.reconcile.state import (
    MARK_NAME,
    DiskState,
    FirstStart,
    Mark,
    Permit,
    PreflightFacts,
    failed,
    waiting,
)

if TYPE_CHECKING:
    from meshd.domain.events import DesiredState
    from roles import Wait


def start_blocker(
    desired: DesiredState,
    disk: DiskState,
    preflight: PreflightFacts,
    node_ip: str | None,
    *,
    restores: bool = False,
) -> Wait | None:
    """Return the reason why k3s must not start in the desired state, or None.

    Args:
        desired: must have a seat and a plan.
        node_ip: the address that k3s would start with; None skips comparing it with the markers.
        restores: the database comes from a snapshot, so a missing one is no data loss.
    """
    assert desired.plan is not None
    assert desired.seat != "none"
    against = disk_error(
        disk,
        cluster_id=desired.plan.cluster_id,
        alone=len(desired.plan.seats) == 1 and not restores,
        seat=desired.seat,
        formed=desired.formed,
        node_name=preflight.node_name,
        node_ip=node_ip,
        first_start=preflight.first_start,
        epoch=desired.epoch,
    )
    if against is not None or preflight.conflict is not None:
        return failed(against or preflight.conflict or "")
    if not (desired.seat == "initialiser" or desired.is_alone or other_servers(desired, node_ip)):
        return waiting("no other server's address is known")
    if desired.hold is not None:
        return waiting(desired.hold)
    if not preflight.is_installed:
        return waiting("k3s is not installed: put it at /usr/local/bin/k3s, or a link to it")
    is_first = not (disk.has_agent_files if desired.seat == "worker" else disk.has_etcd)
    skew = version_skew(preflight.version, desired.servers_version, desired.seat)
    return waiting(skew) if is_first and skew is not None else None


def disk_error(
    disk: DiskState,
    *,
    cluster_id: str,
    alone: bool,
    seat: Literal["initialiser", "server", "worker"],
    formed: bool,
    node_name: str,
    node_ip: str | None,
    first_start: FirstStart,
    epoch: int = 0,
) -> str | None:
    """Return the reason, with a fix, why k3s must not start on this disk, or None.

    Args:
        cluster_id: the cluster that k3s should belong to.
        alone: that cluster has one server, so a lost database cannot be recovered by rejoining.
        first_start: this node's recorded progress in initialising that cluster.
        epoch: the reset epoch that an existing database must have.
    """
    for mark, present in (
        (disk.server_mark, disk.has_server_files),
        (disk.agent_mark, disk.has_unknown_agent),
    ):
        reason = _foreign(mark, present) or _mark_mismatch(mark, cluster_id, node_name, node_ip)
        if reason is not None:
            return reason
    if (reason := _sqlite_error(disk)) is not None:
        return reason
    mark = disk.server_mark
    if isinstance(mark, Mark) and disk.has_etcd and mark.epoch < epoch:
        return (
            f"the database on this disk predates the last etcd reset (epoch {epoch}) and will not "
            "be used again: meshd sets it aside once a server of the cluster responds"
        )
    if seat == "worker" and disk.has_etcd:
        return (
            "this machine should be a worker, but its disk holds an etcd database of the "
            "cluster. If `meshd status` on another machine shows a majority of the servers "
            "ready, move k3s' server directory away on this one"
        )
    if (seat == "initialiser" and not formed) or (seat != "worker" and alone):
        return _data_loss(disk, first_start)
    return None


def _sqlite_error(disk: DiskState) -> str | None:
    if disk.is_half_converted:
        return (
            "the copy of the database from SQLite into etcd was interrupted: meshd sets that part "
            "aside, and k3s copies it again"
        )
    if disk.has_sqlite and not (disk.has_etcd or disk.converts):
        return (
            "k3s' server directory holds the SQLite database of a single-server cluster that "
            "meshd did not create and will not touch: if you do not need that cluster, back up "
            "the directory and move it away"
        )
    return None


def _data_loss(disk: DiskState, first_start: FirstStart) -> str | None:
    """Return an error if this node would re-initialise a cluster whose data it lost, else None."""
    mark = disk.server_mark
    if disk.has_etcd or disk.converts:
        return None
    if mark is None and first_start != "never":
        # The marker was written before that record, so k3s' data was lost along with the marker.
        return (
            "the cluster was created here, but k3s' server directory is missing: mount its disk, "
            "or restore it from a backup; an empty one would create a second cluster"
        )
    if first_start == "begun" or (isinstance(mark, Mark) and (mark.begun or mark.from_sqlite)):
        return (
            "the cluster was created on this machine, but its database is missing: restore it "
            "from a backup, or with `meshd bootstrap reset --from-snapshot FILE`; an empty one "
            "would create a second cluster"
        )
    return None


def _foreign(mark: Mark | Literal["damaged"] | None, present: bool) -> str | None:  # noqa: FBT001
    if mark == "damaged":
        return f"{MARK_NAME} in k3s' data directory cannot be read: restore it from a backup"
    if mark is None and present:
        return (
            "k3s' data directory on this machine belongs to a cluster that meshd did not create "
            "and will not touch: if you do not need that cluster, back up the directory and "
            "uninstall that k3s; this machine then joins"
        )
    return None


def _mark_mismatch(
    mark: Mark | Literal["damaged"] | None, cluster_id: str, node_name: str, node_ip: str | None
) -> str | None:
    if not isinstance(mark, Mark):
        return None
    if mark.cluster_id != cluster_id:
        return (
            f"k3s' data on this machine belongs to cluster {mark.cluster_id[:8]}, not to "
            f"{cluster_id[:8]}, so meshd will not touch it: if `meshd status` shows "
            f"{cluster_id[:8]} on all machines with this token, back up the directory and move it "
            "away"
        )
    if mark.node_name != node_name:
        return (
            f"k3s ran on this machine as Node {mark.node_name}, but meshd has lost that identity: "
            "restore meshd's previous state directory (`meshd explain MESH-2013`). If `meshd "
            "status` on another server shows its k3s ready, this machine can join as a new one "
            "instead: move k3s' data directory away"
        )
    if None not in (node_ip, mark.node_ip) and mark.node_ip != node_ip:
        return (
            f"this machine's address was {mark.node_ip} when k3s first started and is now "
            f"{node_ip}: change it back to {mark.node_ip}"
        )
    return None


def version_skew(
    own: str, servers: str, seat: Literal["initialiser", "server", "worker"]
) -> str | None:
    """Return the reason why k3s version `own` must not join servers of version `servers`, or None.

    All servers need the same minor version, and a worker must not be newer (Kubernetes, "Version
    Skew Policy"; k3s servers check more than the API does at a join). Only a first start is
    blocked: versions differ during an upgrade, and an existing member must always be able to start.
    """
    ours, theirs = minor_of(own), minor_of(servers)
    if ours is None or theirs is None or ours == theirs:
        return None
    if seat == "worker" and ours < theirs:
        return None
    rule = "not be newer" if seat == "worker" else "have the same minor version"
    return (
        f"this machine has k3s {own} and the servers run {servers}: it must {rule}; install theirs"
    )


def stale_generation(permit: Permit, newest: int | None) -> str | None:
    """Return an error if the permit belongs to an abandoned bootstrap attempt, else None."""
    if newest is None or newest <= permit.generation:
        return None
    return (
        f"k3s here belongs to bootstrap attempt {permit.generation}, but other machines are at "
        f"attempt {newest}: no action is needed, meshd sets its data aside and joins them"
    )


def stale_epoch(epoch: int, seat: str, newest: int | None) -> str | None:
    """Return an error if this server's database predates the last etcd membership reset."""
    if newest is None or newest <= epoch or seat == "worker":
        return None  # A worker has no database.
    return (
        f"this database predates the last etcd membership reset (epoch {epoch}, now {newest}) and "
        "will not be used again: see `meshd explain genesis`"
    )
