"""Build the failure detector's view of the cluster from this node's peer directory. Pure."""

from __future__ import annotations

from meshd.k3s.failover.actions import Machine
from meshd.k3s.failover.detector import ClusterView, Peer
from meshd.node import Directory, Known, Node
from meshd.node.directory import FULL_MESH_MAX
from meshd.node.membership.adoption import name_owners


def build_view(node: Node) -> ClusterView:
    """Return the view of this node's cluster. It is empty until the cluster has formed."""
    plan, directory = node.standing.plan, node.directory
    if plan is None or not node.standing.formed or node.seat == "none":
        return ClusterView(me=node.me)
    present = directory.present()
    in_use = {directory[one].node_ip for one in present}
    owners = name_owners(directory, node.standing)
    members = [
        known
        for known in directory.others()
        if known.node_ip and known.k3s_in(plan) and not known.leaves
        if known.node in owners
        if known.node in present or known.node_ip not in in_use  # Else a probe hits a new owner.
    ]
    return ClusterView(
        me=node.me,
        servers=frozenset(seat.node for seat in plan.seats),
        peers=tuple(_peer_of(directory, known) for known in members),
        on_overlay=node.facts.overlay is not None,
        is_full_mesh=len(directory) <= FULL_MESH_MAX,
    )


def _peer_of(directory: Directory, known: Known) -> Peer:
    is_current = known.node not in directory.behind
    return Peer(
        node=known.node,
        is_alive=directory.state_of(known, directory.present()) == "alive",
        # A relayed link may be down because of the relay, so it is no evidence about the peer.
        is_neighbour=(known.connected or known.is_silent) and not known.is_relayed,
        may_restart=known.link == "left" or (known.link is None and directory.is_early),
        shuts_down=is_current and known.k3s is not None and known.k3s.shutdown is True,
        shares_hostname=known.has_namesake,
        reports=frozenset(known.unreachable if is_current else ()),
    )


def machine_of(known: Known, view: ClusterView) -> Machine:
    """Return the names and address of a peer in the cluster view."""
    assert known.facts is not None
    assert known.facts.node_ip is not None
    return Machine(
        name=known.name,
        node_name=known.facts.node_name,
        hostname=known.facts.hostname or known.facts.name,
        address=known.facts.node_ip,
        is_server=known.node in view.servers,
    )
