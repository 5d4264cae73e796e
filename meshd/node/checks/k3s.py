"""Findings that quote etcd and k3s, from the records of all reachable machines. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator

from ledger import NodeId
from meshd.node.directory import Directory, Known
from roles import Finding

ETCD_ALARM_CODES = frozenset({"MESH-5072", "MESH-5073"})

GIB = 1 << 30
QUOTA_DEFAULT_GIB, QUOTA_ADVISED_MAX_GIB = 2, 8
"""etcd's default quota and its advised maximum (etcd.io, "System limits")."""

_ALARM_SYMPTOMS = frozenset(
    f"MESH-{number}" for number in (3318, 4045, 5051, 5070, 5074, 6031, 6032, 6034)
)
"""Codes that an etcd alarm causes: without writes, Leases expire, Nodes go stale and k3s exits."""

_LOST_QUORUM = ("MESH-3305", "MESH-3316", "MESH-3319")


def k3s_findings(directory: Directory, servers: Collection[NodeId]) -> Iterator[Finding]:
    """Report etcd alarms, a crash-looping k3s, and machines where k3s runs but meshd is down.

    A crash loop on one of `servers` is reported as MESH-3318 instead.
    """
    here = sorted(directory.here(), key=lambda one: one.name)
    yield from _etcd_alarms([one for one in here if one.node in servers])
    for known in here:
        if known.node not in servers and (observed := quote_last_error(known)):
            yield Finding(
                code="MESH-5075",
                text=f"k3s on {known.name} keeps exiting",
                nodes=(known.node,),
                observed=observed,
            )
    for node, witness in sorted(living_kubelets(directory, servers).items()):
        name = directory.name(node)
        yield Finding(
            code="MESH-4071",
            severity="warning",
            text=f"meshd on {name} does not respond; the machine is up, and its k3s is running",
            fix=f"run `meshd doctor` on {name}: it shows whether meshd hangs, has exited or "
            "cannot reach the other machines",
            nodes=(node,),
            observed=(f"Kubernetes, queried on {witness.name}: {name} renews its Node's Lease",),
        )


def living_kubelets(directory: Directory, servers: Collection[NodeId]) -> dict[NodeId, Known]:
    """Map each machine with an unreachable meshd but a live kubelet to a server that saw it."""
    present = directory.present()
    return {
        node: witness
        for witness in (directory[one] for one in servers if one in present)
        if witness.facts is not None and witness.facts.release == witness.kubelets.software
        for node in witness.kubelets.alive
        if (known := directory.find(node)) and directory.state_of(known, present) == "failed"
    }


def quote_last_error(known: Known) -> tuple[str, ...]:
    """Return the last error of a crash-looping k3s on that machine; empty if there is none."""
    error = known.k3s.last_error if known.k3s is not None else ""
    return (f"k3s on {known.name}: {error}",) if error else ()


def explained_codes(findings: Iterable[Finding]) -> frozenset[str]:
    """Return the codes to suppress: symptoms of these findings, whose advice would mislead."""
    errors = {one.code for one in findings if one.severity == "error"}
    if errors & ETCD_ALARM_CODES:
        return _ALARM_SYMPTOMS
    return frozenset() if errors.isdisjoint(_LOST_QUORUM) else frozenset({"MESH-5074"})


def _etcd_alarms(servers: Collection[Known]) -> Iterator[Finding]:
    """Yield one finding for all etcd alarms, since every member lists every member's alarms."""
    records = [(one, one.k3s) for one in servers if one.k3s is not None and one.k3s.etcd_alarms]
    if not records:
        return
    witnesses = {alarm: one for one, record in reversed(records) for alarm in record.etcd_alarms}
    observed = tuple(f"etcd on {witnesses[alarm].name}: {alarm}" for alarm in sorted(witnesses))
    size = max(record.etcd_full_bytes for _, record in records)
    if not size:
        text = "etcd has raised an alarm and rejects writes"
        yield Finding(code="MESH-5073", text=text, observed=observed)
        return
    gib = round(size / GIB)
    quota = max(min(2 * gib, QUOTA_ADVISED_MAX_GIB), gib + QUOTA_DEFAULT_GIB) * GIB
    yield Finding(
        code="MESH-5072",
        text=f"etcd's database is full: it has reached its quota at {size / 2**20:.0f} MiB",
        fix=f"put --etcd-arg=quota-backend-bytes={quota} into k3s.args on all servers, in place of "
        "a smaller one, and restart meshd on all. Then restart k3s on each, with `meshd down "
        "--k3s` and `meshd up`: k3s clears the alarm when it starts. `meshd manual troubleshoot`",
        observed=observed,
    )
