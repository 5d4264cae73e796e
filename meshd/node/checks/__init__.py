"""Cluster checks: the state of what applications need, from the probes that machines publish."""

from meshd.node.checks.findings import (
    APPLICATION_CODES,
    VXLAN_FIX,
    check_findings,
    single_replica_findings,
)
from meshd.node.checks.summary import (
    ClusterCheck,
    cluster_checks,
    single_replicas,
    without_kube_vip,
    worst_problem,
)

__all__ = [
    "APPLICATION_CODES",
    "VXLAN_FIX",
    "ClusterCheck",
    "check_findings",
    "cluster_checks",
    "single_replica_findings",
    "single_replicas",
    "without_kube_vip",
    "worst_problem",
]
