"""`meshd reset`: remove this machine from its cluster, unless that would break etcd's quorum."""

from __future__ import annotations

import socket
import time
from collections.abc import Callable, Collection
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING

import click

from meshd.cli import init_system
from meshd.cli.client import Client
from meshd.cli.cluster.status import server_count
from meshd.cli.options import confirm, state_dir_option, yes_option
from meshd.cli.output import run_dir_option
from meshd.domain.net.ports import API_PORT
from meshd.errors import MeshdError, NotPermitted, UsageError

if TYPE_CHECKING:
    from meshd.k3s.apply.leave import LeaveRecord
    from meshd.k3s.datadir.paths import K3sPaths
    from meshd.status.responses import Status

PROBE_TIMEOUT_S = 3.0


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeMembership:
    """The facts that decide whether this machine may leave its cluster.

    Args:
        needed: the reason why the cluster depends on this server; None if it does not.
        formed: the cluster has completed bootstrap.
        may_have_voted: the disk suggests that this machine may have voted on bootstrap.
        has_other_servers: this machine is one of several servers.
    """

    needed: str | None
    formed: bool
    may_have_voted: bool = True
    has_other_servers: bool = False


@click.command()
@click.option("--erase", is_flag=True, help="Also delete k3s' data and this machine's identity.")
@click.option(
    "--cluster-id", metavar="ID",
    help="Confirm the cluster id, to remove this machine even if that takes the cluster down.",
)  # fmt: skip
@yes_option
@state_dir_option
@run_dir_option
def reset(
    state_dir: Path, run_dir: Path, cluster_id: str | None, *, erase: bool, yes: bool
) -> None:
    """Remove this machine from its cluster: stop k3s, and move its data aside.

    It refuses on a server that the cluster needs for quorum. `meshd up` rejoins the machine, after
    --erase with a new identity. On a terminal it asks first, unless --yes or --cluster-id is given.
    """
    import trio

    from meshd.host.state_dir import locked_state_dir
    from meshd.k3s.apply import leave as shell
    from meshd.k3s.datadir.paths import K3sPaths
    from meshd.k3s.install.foreign_cluster import refuse_foreign

    init_system.require_root()
    init_system.require_installed()
    paths = K3sPaths()
    with init_system.disk_errors():
        refuse_foreign(paths, datetime.now(UTC))
        membership, leaving = _inspect(state_dir, run_dir, paths)
        why = refusal(membership, leaving.clusters, confirmed=cluster_id, erase=erase)
        if why is not None:
            raise why
        confirm(_describe_reset(leaving, erase=erase), yes=yes or cluster_id is not None)
        shell.write_leave_record(state_dir, leaving)
        init_system.stop()
        init_system.stop_supervisor()
        with locked_state_dir(state_dir):  # A daemon may have been started by hand.
            trio.run(shell.leave, state_dir, paths, leaving)
            print("k3s and its containers are stopped, and its addresses are removed")
            if erase:
                shell.erase(state_dir, paths, leaving)
                print("k3s' data and this machine's identity are deleted")
    _print_next_steps(paths, leaving)


def _describe_reset(leaving: LeaveRecord, *, erase: bool) -> str:
    """Return the confirmation prompt's description of the reset's effects."""
    clusters = f"its cluster ({', '.join(leaving.clusters)})" if leaving.clusters else "its cluster"
    data = "k3s' data and this machine's identity are deleted" if erase else "k3s' data is kept"
    return (
        f"This removes {leaving.node_name or socket.gethostname()} from {clusters}.\n"
        f"k3s and all containers on this machine stop now; {data}."
    )


def _print_next_steps(paths: K3sPaths, leaving: LeaveRecord) -> None:
    for cluster in leaving.clusters:
        directory = paths.data_dir / "set-aside" / leaving.aside_name(cluster)
        if directory.exists():
            print(f"k3s' data is in {directory}")
            if not leaving.node_name:
                print("no other machine has this cluster's data; to restore it, run:")
                back = f"mv --backup=numbered {directory / paths.server.name} {paths.data_dir}"
                print(f"{back} && meshd up")
    if (paths.data_dir / "storage").exists():
        print(f"pod volumes remain in {paths.data_dir / 'storage'}")
    if leaving.node_name:
        print(
            "once `meshd status` on another server no longer shows this machine as alive, delete "
            f"its Node there: kubectl delete node {leaving.node_name}"
        )


def _inspect(state_dir: Path, run_dir: Path, paths: K3sPaths) -> tuple[NodeMembership, LeaveRecord]:
    """Return this node's membership from the daemon, else an interrupted reset, else the disk."""
    from meshd.k3s.apply.leave import LeaveRecord, local_clusters, read_leave_record
    from meshd.k3s.datadir.markers import in_formed_cluster, read_disk

    known = local_clusters(state_dir, paths)
    is_alone = False
    try:
        status = Client(run_dir).status()
    except MeshdError:
        decided = read_leave_record(state_dir)
        if decided is not None:
            return NodeMembership(needed=None, formed=decided.formed), decided
        is_server = read_disk(paths).has_etcd
        membership = NodeMembership(
            needed="meshd is not running here, so quorum cannot be checked" if is_server else None,
            formed=in_formed_cluster(state_dir),
            may_have_voted=(state_dir / "meshd.db").exists(),
        )
    else:
        formed = status["genesis"]["phase"] == "formed"
        membership = NodeMembership(
            needed=needed_by_others(status, _probe_api),
            formed=formed,
            has_other_servers=status["node"]["role"] == "control-plane"
            and server_count(status) > 1,
        )
        is_alone = len(status["nodes"]) == 1
    leaving = LeaveRecord(
        clusters=tuple(known),
        node_name="" if is_alone else next(iter(known.values()), ""),
        vip=init_system.read_vip(run_dir) if known else None,
        formed=membership.formed,
        at_ms=time.time_ns() // 1_000_000,
    )
    return membership, leaving


def _probe_api(address: str) -> bool:
    """Probe a server's API port, since status may still count a server that has just left."""
    try:
        socket.create_connection((address, API_PORT), timeout=PROBE_TIMEOUT_S).close()
    except OSError:
        return False
    return True


def needed_by_others(status: Status, is_reachable: Callable[[str], bool]) -> str | None:
    """Return the reason why the other nodes depend on this server, or None if they do not.

    Unreachable and stopped nodes count as other nodes, because they may come back.

    Args:
        status: the local daemon's status.
        is_reachable: probes the API server at an address.
    """
    others = [one for one in status["nodes"] if one["path"] != "self" and not one["replaced_by"]]
    if status["node"]["role"] != "control-plane" or not others:
        return None
    seats = server_count(status)
    if seats == 1:
        return "it is the only server"
    ready = [
        one
        for one in others
        if (one["role"], one["state"], one["k3s"]) == ("control-plane", "alive", "ready")
        if one["node_ip"] and is_reachable(one["node_ip"])
    ]
    majority = seats // 2 + 1
    if len(ready) >= majority:
        return None
    return f"{len(ready)} of {seats} servers would be ready without it, and {majority} are needed"


def refusal(
    membership: NodeMembership, clusters: Collection[str], *, confirmed: str | None, erase: bool
) -> MeshdError | None:
    """Return the error that prevents this machine from leaving its cluster, or None.

    Args:
        membership: this machine's part in the cluster.
        clusters: the ids of the clusters that it may belong to.
        confirmed: the cluster id that the user gave to confirm that the cluster may end.
        erase: the machine's identity is to be deleted too.
    """
    if confirmed is not None and confirmed not in clusters:
        return UsageError(
            "MESH-4024",
            f"this machine is not in cluster {confirmed}",
            fix=f"it is in {', '.join(clusters) or 'none'}; nothing was done",
        )
    if membership.needed is not None and confirmed is None:
        return NotPermitted(
            "MESH-7066",
            f"the cluster needs this server: {membership.needed}",
            fix="start meshd and bring the other servers back first; `meshd status` shows them. To "
            "remove the whole cluster, run this on each machine: `meshd reset --cluster-id "
            f"{next(iter(clusters), 'ID')}`",
        )
    if erase and membership.has_other_servers and confirmed is None:
        return NotPermitted(
            "MESH-7068",
            "erasing a server needs --cluster-id: if all servers were erased at once, the cluster "
            "would be lost",
            fix="without --erase the database is moved aside. If `meshd status` on another server "
            "shows that the others are ready, and none of them is being removed, run "
            f"`meshd reset --erase --cluster-id {next(iter(clusters), 'ID')}`",
        )
    if erase and membership.may_have_voted and not membership.formed:
        return NotPermitted(
            "MESH-7067",
            "this machine's identity cannot be deleted before the cluster has formed: it may have "
            "voted, and with a new one it would vote twice",
        )
    return None
