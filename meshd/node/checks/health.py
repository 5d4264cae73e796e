"""Health findings that the core derives; the daemon adds its own findings to them. Pure.

Invariant: no finding is suppressed for longer than `SUPPRESS_MAX_S`, so a permanently slow machine
still reports problems. Codes: MESH-3302 to MESH-3306, MESH-3313 to MESH-3319, MESH-3354, MESH-4030,
MESH-4050. Clock findings are in `meshd.node.clock_skew`.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Literal

from msgspec import structs

from ledger import Instant, NodeId
from meshd.domain.k3s_flags import CHANGEABLE, fits_cluster
from meshd.domain.records import Facts, describe_wait
from meshd.domain.text import join_names
from meshd.node.checks import check_findings
from meshd.node.checks.k3s import k3s_findings, living_kubelets, quote_last_error
from meshd.node.checks.ports import closed_port_findings
from meshd.node.desired_state import other_vip_interfaces
from meshd.node.directory import Directory, Known
from meshd.node.event_log import EQUIVOCATION_WINDOW_S, EquivocationKind
from meshd.node.machine_identity import node_name_of, removal_of, successor_of
from meshd.node.membership.repair import was_taken_out
from roles import LONG_AGO, SERVER_WISHES, ClusterPlan, Finding, GenesisState

NEW_MACHINE_ID = (
    "`rm -f /etc/machine-id /var/lib/dbus/machine-id; systemd-machine-id-setup; reboot`"
)
"""Command to regenerate the machine id. It deletes both files, as each restores the other."""


def duplicate_addresses(directory: Directory, servers: Collection[NodeId]) -> Iterator[Finding]:
    """Report machines that share an IP address, with the cause if it is known."""
    at: defaultdict[str, list[Known]] = defaultdict(list)
    for known in directory.here():
        if known.node_ip is not None:
            at[known.node_ip].append(known)
    for address, having in sorted(at.items()):
        if len(having) > 1:
            # A server's address is permanent, so the other machine must change.
            having.sort(key=lambda one: (one.node not in servers, one.name))
            yield _duplicate_finding(address, having)


def _duplicate_finding(address: str, having: list[Known]) -> Finding:
    names = join_names(one.name for one in having)
    others = join_names(one.name for one in having[1:])
    what = f"{names} have the same address, {address}: neither can be reached reliably"
    ids = {one.facts.machine_id for one in having if one.facts is not None}
    if len(ids) == 1 and "" not in ids:
        what += (
            ". They also have the same /etc/machine-id, as cloned disks do, and DHCP assigns "
            "addresses by that id"
        )
        fix = f"on {others}: {NEW_MACHINE_ID}"
    else:
        fix = (
            f"give {others} another address: in its own network settings, or on the DHCP server "
            "if the address is reserved there"
        )
    return Finding(code="MESH-4050", text=what, fix=fix, nodes=tuple(one.node for one in having))


def peer_faults(
    directory: Directory,
    rejected: Mapping[NodeId, int],
    contradictions: Mapping[NodeId, EquivocationKind],
) -> Iterator[Finding]:
    """Report nodes that signed two values with one `seq`, and peers' protocol violations."""
    for author, how in sorted(contradictions.items()):
        what = f"{directory.name(author)} signed two different values"
        if how == "once":
            yield Finding(
                code="MESH-3303",
                severity="warning",
                text=f"{what}, as happens once after a machine's state is restored from a backup",
                fix=f"no action is needed: this clears within {EQUIVOCATION_WINDOW_S / 60:.0f} "
                "minutes. It becomes an error if the key is in use on two machines",
                nodes=(author,),
            )
        else:
            text = (
                f"{what}, and keeps overwriting its own entries: its key is in use on two machines"
            )
            yield Finding(code="MESH-3303", text=text, nodes=(author,))
    for peer, count in sorted(rejected.items()):
        yield Finding(
            code="MESH-3302",
            severity="warning",
            text=f"{count} frames or entries from {directory.name(peer)} violated the protocol "
            "and were rejected",
            nodes=(peer,),
        )


def health_items(
    directory: Directory, *, state: GenesisState, vip: str | None, servers: Collection[NodeId]
) -> Iterator[Finding]:
    """Yield findings about other machines. `servers` is empty until the cluster has formed."""
    yield from k3s_findings(directory, servers)
    yield from _vip_mismatches(directory, vip, servers)
    yield from _lost_servers(directory, servers)
    yield from [*_lost_databases(directory, servers)] or _broken_servers(directory, servers)
    yield from _vip_held_twice(directory, state, vip)
    yield from closed_port_findings(directory)
    yield from check_findings(directory, servers)
    uncounted = {} if state.formed else state.excluded
    for node, reason in uncounted.items():
        if node not in directory[directory.me].excludes:  # An operator's exclusion is no problem.
            yield Finding(
                code="MESH-3306",
                severity="warning",
                text=f"{directory.name(node)} is not counted as a voter: {reason}",
                nodes=(node,),
            )


def _vip_mismatches(
    directory: Directory, vip: str | None, servers: Collection[NodeId]
) -> Iterator[Finding]:
    """Report machines configured with a different VIP, or with the VIP wrongly on an interface."""
    present = directory.present()
    for known in directory.others():
        facts = known.facts
        if facts is None:
            continue
        # Before bootstrap, a machine with another VIP is already reported as a non-voter.
        if servers and facts.role_wish in SERVER_WISHES and facts.vip != vip:
            yield Finding(
                code="MESH-3304",
                severity="warning",
                text=f"{known.name} is configured with the VIP {facts.vip or 'none'}, this "
                f"machine with {vip or 'none'}",
                nodes=(known.node,),
            )
        if facts.vip_on and known.node in present:
            yield Finding(
                code="MESH-6026",
                text=f"{known.name} has the VIP {facts.vip} on {facts.vip_on}: only kube-vip may "
                "assign it to an interface",
                fix=f"`meshd status` on {known.name} says how to remove it",
                nodes=(known.node,),
            )


def _vip_held_twice(
    directory: Directory, state: GenesisState, vip: str | None
) -> Iterator[Finding]:
    """Report the VIP holders of two clusters that were created from the same token."""
    holders: dict[str, str] = {}
    for plan in (state.plan, *state.rivals) if vip and state.plan is not None else ():
        for record in (directory[seat.node].k3s_in(plan) for seat in plan.seats):
            if record is not None and record.vip_holder:
                holders[plan.cluster_id] = record.vip_holder
    if len(holders) > 1:
        found = ", ".join(f"{holder} in cluster {key[:8]}" for key, holder in holders.items())
        message = f"the VIP {vip} is held twice: by {found}"
        yield Finding(code="MESH-4030", severity="error", text=message)


def _lost_servers(directory: Directory, servers: Collection[NodeId]) -> Iterator[Finding]:
    """Report unreachable servers and their effect on etcd's quorum."""
    present = directory.present()
    states = {node: directory.state_of(directory[node], present) for node in servers}
    silent = (node for node in servers if states[node] in ("failed", "left"))
    working = living_kubelets(directory, servers)
    lost = [directory[node] for node in silent if node not in working]
    if not lost:
        return
    back = [(one, now) for one in lost if (now := successor_of(directory, one, present))]
    formers = [former for former, _ in back]
    missed = sorted((one for one in lost if one not in formers), key=lambda one: one.name)
    awaited = [one for one in missed if not was_taken_out(directory, servers, one)]
    are_out, missed = not awaited, awaited or missed
    voters = {name for one in directory.here() if one.k3s for name in one.k3s.voters}
    removed = [former for former, _ in back if voters and node_name_of(former) not in voters]
    left, majority = len(servers) - len(lost), (len(servers) - len(removed)) // 2 + 1
    spare = left - majority
    meaning = f"etcd can lose {spare} more" if spare else "etcd cannot lose another"
    fix = (
        "power the machine on, or repair its network. If it stays unreachable, a worker replaces "
        "it; `meshd plan` shows which, if there is one"
    )
    if all(states[one.node] == "left" for one in missed):
        fix = "meshd was stopped there: `meshd up` starts it again"
    if are_out:
        fix = "another machine replaces it automatically; if there is none, add one"
    if spare < 0:
        meaning = "no quorum: the cluster cannot be changed from here"
        fix = (
            "power them on; if they are on, repair this machine's network. The cluster then "
            "recovers automatically. Only if they will never run again, see "
            "`meshd manual disaster-recovery`"
        )
    severity: Literal["error", "warning"] = "error" if spare < 0 else "warning"
    state = f"{left} of {len(servers)} servers left, {meaning}"
    stopped = [one.name for one in awaited if states[one.node] == "left"]
    is_served = any(one.node in servers and one.is_ready for one in directory.here())
    if is_served and -len(stopped) <= spare < 0:  # A ready server proves that etcd has quorum.
        there, severity = join_names(stopped), "warning"
        state = f"meshd is stopped on {there}, and the cluster still responds"
        fix = f"run `meshd up` on {there}, and do not power off any server"
    elif stopped and len(stopped) == len(lost):
        state = f"if k3s is stopped there, too: {state}"
    rescue = _recovery_advice(directory, servers, lost, formers)
    for former, now in back:
        yield _reinstalled_server(
            former, now, state, severity, is_removed=former in removed, rescue=rescue
        )
    if missed:
        were = "was" if len(missed) == 1 else "were"
        are = "is" if len(missed) == 1 else "are"
        what = f"{were} removed on purpose" if are_out else f"{are} unreachable from this machine"
        yield Finding(
            code="MESH-3305",
            severity=severity,
            text=f"{', '.join(one.name for one in missed)} {what}; {state}",
            fix=(rescue if severity == "error" else "") or fix,
            nodes=tuple(one.node for one in missed),
        )


def _recovery_advice(
    directory: Directory, servers: Collection[NodeId], lost: list[Known], wiped: list[Known]
) -> str:
    """Return recovery advice if the servers with intact disks are no quorum; otherwise ""."""
    if 2 * (len(servers) - len(wiped)) > len(servers):
        return ""
    first = "if the old disks still exist, put them back. Otherwise"
    left = sorted(directory.name(node) for node in servers if directory[node] not in lost)
    away = sorted(one.name for one in lost if one not in wiped)
    if left:
        dead = " --confirm-dead ".join(sorted(map(node_name_of, wiped)))
        return (
            f"{first} continue with the database of {left[0]}: run `meshd bootstrap reset "
            f"--confirm-dead {dead} --dry-run` there, and see `meshd manual disaster-recovery`"
        )
    if away:
        return (
            f"{first} bring back {join_names(away, last='or')}: no other machine has a database "
            "to continue with"
        )
    return f"{first} no database is left: see `meshd manual disaster-recovery`"


def _lost_databases(directory: Directory, servers: Collection[NodeId]) -> Iterator[Finding]:
    """Report that a majority of servers lost their etcd database, so none of them can rejoin."""
    records = [(one, one.k3s) for one in directory.here() if one.node in servers and one.k3s]
    if len(servers) == 1 or any(record.endpoint or record.resetting for _, record in records):
        return
    lacking = sorted(
        (one for one, record in records if record.no_database), key=lambda one: one.name
    )
    having = {one.name: record.epoch for one, record in records if not record.no_database}
    # After a reset, servers have no database until they have joined the surviving server.
    newest = max(having.values(), default=0)
    lost = [one for one, record in records if record.no_database and record.epoch >= newest]
    if 2 * len(lost) <= len(servers):
        return
    names = ", ".join(one.name for one in lacking)
    unreachable = sorted(map(directory.name, {*servers} - {one.node for one, _ in records}))
    fix = "if a disk is not mounted, mount it. Otherwise "
    if having:
        fix += (
            f"continue with the database of {min(having)}: power off {names}, and run "
            f"`meshd bootstrap reset --dry-run` on {min(having)}"
        )
    elif unreachable:
        fix += (
            f"bring back {', '.join(unreachable)}, which may have the last database. If it is lost"
        )
    else:
        fix += (
            "take the newest snapshot of any server (/var/lib/rancher/k3s/server/db/snapshots) or "
            "of your backup, and run on one server `meshd bootstrap reset --from-snapshot FILE`"
        )
    yield Finding(
        code="MESH-3319",
        text=f"the k3s database is missing on {names}: etcd has lost quorum and cannot recover "
        "automatically",
        fix=f"{fix}: `meshd manual disaster-recovery`",
        nodes=tuple(one.node for one in lacking),
    )


def _broken_servers(directory: Directory, servers: Collection[NodeId]) -> Iterator[Finding]:
    """Report reachable servers whose k3s has failed and is not expected to recover unaided."""
    ready = sum(one.node in servers and one.is_ready for one in directory.here())
    for known in directory.here():
        if known.node in servers and known.k3s is not None and known.k3s.state == "failed":
            fix = (
                "if this lasts for two minutes, fix the error that k3s reports. To replace this "
                f"server with another machine: `meshd node remove {known.name}`"
            )
            if len(servers) == 1:
                fix = "fix that error: without its only server the cluster cannot be changed"
            elif 2 * ready <= len(servers):
                fix = (
                    "fix that error, and do not remove a server: too few are healthy. If most of "
                    "their databases are damaged, see `meshd manual disaster-recovery`"
                )
            why = describe_wait(known.k3s.waiting_for or "no reason was reported")
            if known.k3s.lost_database and len(servers) > 1:
                why = "its database is gone; it rejoins once its old etcd member is removed"
                if ready == len(servers) - 1:
                    fix = "no action is needed: the other servers do that within a minute or two"
                elif 2 * ready > len(servers):
                    fix = (
                        "bring the other servers back: once all are healthy, they remove the old "
                        "member"
                    )
            yield Finding(
                code="MESH-3318",
                severity="warning",
                text=f"k3s on server {known.name} has failed: {why}",
                fix=fix,
                nodes=(known.node,),
                observed=quote_last_error(known),
            )


def _reinstalled_server(
    former: Known,
    now: Known,
    state: str,
    severity: Literal["error", "warning"],
    *,
    is_removed: bool,
    rescue: str,
) -> Finding:
    """Report a server that came back with an empty disk, and how to remove its old Node."""
    old = node_name_of(former)
    then = ": the highest-ranked eligible worker replaces it as a server"
    if severity == "error":
        then = ""
        fix = rescue or "bring the other servers back first: without them nothing can be changed"
    elif is_removed:
        fix = "no action is needed: its old Node is gone, and the cluster works without it"
    else:
        fix = f"{removal_of(old)}; that also removes its etcd member"
    return Finding(
        code="MESH-3316",
        severity=severity,
        text=f"server {old} came back with an empty disk, as {node_name_of(now)}{then}; {state}",
        fix=fix,
        nodes=(former.node, now.node),
    )


def changed_settings(
    me: NodeId, facts: Facts, plan: ClusterPlan, first: ClusterPlan
) -> Iterator[Finding]:
    """Report the settings of this server that differ from the cluster's.

    `first` is the plan as decided at bootstrap, and `plan` includes all later changes.
    """
    if first.seat_of(me) is None:
        return
    changes = []
    if facts.control_plane != len(first.seats):
        changes.append(f"a control plane of {facts.control_plane}, formed with {len(first.seats)}")
    if facts.vip != plan.vip:
        changes.append(f"kubevip.eip {facts.vip or 'none'}, formed with {plan.vip or 'none'}")
    elif not fits_cluster(facts.settings, facts.settings_hash, plan.settings_hash):
        fixed = (f"{key}={value}" for key, value in facts.settings if key not in CHANGEABLE)
        now = ", ".join(fixed) or "all defaults"
        changes.append(f"shared k3s settings (now {now})")
    if changes:
        yield Finding(
            code="MESH-3313",
            severity="warning",
            text="this machine's settings differ from those that the cluster was formed with: "
            f"{'; '.join(changes)}",
        )


def unapplied_settings(directory: Directory, plan: ClusterPlan | None) -> Iterator[Finding]:
    """Report k3s settings that are not applied because k3s failed with them or servers disagree."""
    if plan is None or plan.seat_of(directory.me) is None:
        return
    for seat, facts in other_vip_interfaces(directory, plan):
        if facts.applied is None:
            yield Finding(
                code="MESH-6024",
                severity="warning",
                text=f"kube-vip on {directory.name(seat.node)} keeps {plan.vip_interface}: meshd "
                f"there is too old to change to {facts.vip_interface or 'a static pod'}",
                nodes=(seat.node,),
            )
    records = {seat.node: directory[seat.node].k3s for seat in plan.seats}
    refusing = [node for node, record in records.items() if record is not None and record.refused]
    if refusing:
        yield Finding(
            code="MESH-3317",
            severity="warning",
            text=f"k3s on {join_names(sorted(map(directory.name, refusing)))} failed with the new "
            "settings in its configuration file: it was rolled back, and no other server gets "
            "them",
            nodes=tuple(refusing),
        )
        return
    found: dict[str, list[NodeId]] = {}
    for node, record in records.items():
        if record is not None and record.settings and record.seat != "worker":  # Skip new servers.
            found.setdefault(str(record.settings), []).append(node)
    if len(found) < 2:
        return
    groups = sorted(found.values(), key=lambda nodes: (len(nodes), nodes))
    names = [join_names(sorted(map(directory.name, nodes))) for nodes in groups]
    yield Finding(
        code="MESH-3314",
        severity="warning",
        text=f"the configuration files of {', and of '.join(names)} have different k3s settings: "
        "k3s keeps the last settings that all servers shared",
        nodes=tuple(groups[0]),
    )


LAG_CHECK_INTERVAL_S = 5.0
"""Maximum interval between wake-ups of the node, which measure its scheduling lag."""

LAG_MAX_S = 1.0
"""Lag that counts as slow. A guess: timeouts are 2 s or more, and idle machines lag 0.01 s."""

SLOW_PERIOD_S = 30.0
"""Time after the last late wake-up during which the machine counts as slow and checks rerun."""

SUPPRESS_MAX_S = 120.0

VIP_MOVE_GRACE_S = 15.0
"""Time for all nodes to probe the VIP again after it moved, and to publish the result."""

API_START_GRACE_S = 60.0
"""Grace period for the API after bootstrap: it is ready some seconds after etcd has formed."""

TIMEOUT_CODES = frozenset(
    f"MESH-{number}"
    for number in (
        *(3305, 3320, 3321, 3322, 3323, 3324, 3330, 3341, 3346),
        *(4071, 5050, 6031, 6033, 6034),
    )
)
"""Codes of findings based on a missing or late answer, which local slowness also causes."""

LOCKED_OUT = ("MESH-3347", "MESH-3348")
"""Codes that mean that the other machines no longer accept this machine's token."""

LOCKOUT_SYMPTOMS = TIMEOUT_CODES | {"MESH-3102", "MESH-3114"}
"""Codes that are suppressed on a locked-out machine, as they only follow from the lockout."""


class LagMonitor:
    """Measures scheduling lag, to detect that this machine is too slow to judge its peers."""

    def __init__(self, now: Instant) -> None:
        self.deadline = Instant(now + LAG_CHECK_INTERVAL_S)
        self._began = self._last = LONG_AGO  # The first and the last late wake-up.
        self.now = now  # Time of the last event.
        self._holders: frozenset[NodeId] = frozenset()
        self._held_since = self._formed_at = LONG_AGO

    def record_formed(self) -> None:
        """Record that the cluster has just formed."""
        self._formed_at = self.now

    def record_vip_holders(self, holders: frozenset[NodeId]) -> None:
        """Record the VIP holders, so that a new holder is not blamed for earlier probe failures."""
        if holders - self._holders:
            self._held_since = self.now
        self._holders = holders

    def record_lag(self, due: Instant, now: Instant) -> None:
        """Record the lag of this event. `due` is the deadline of the node's other work."""
        late_s, self.now = now - min(due, self.deadline), now
        if now >= self.deadline:
            self.deadline = Instant(now + LAG_CHECK_INTERVAL_S)
        if late_s < LAG_MAX_S:
            return
        if (
            now - self._last >= SUPPRESS_MAX_S
        ):  # Or occasional lag would suppress findings for ever.
            self._began = now
        self._last = now

    @property
    def is_slow(self) -> bool:
        """True if recent local lag could be the reason that peers appear unreachable."""
        return self.now - self._last < SLOW_PERIOD_S and self.now - self._began < SUPPRESS_MAX_S

    def filter_findings(self, items: Iterable[Finding]) -> tuple[Finding, ...]:
        """Return the findings, minus those unreliable while this machine is slow or locked out."""
        is_new = self.now - self._held_since < VIP_MOVE_GRACE_S
        items = tuple(one for one in items if not (is_new and one.code == "MESH-6033"))
        if self.now - self._formed_at < API_START_GRACE_S:
            items = tuple(map(_while_first_api_starts, items))
        if any(one.code in LOCKED_OUT for one in items):  # The peers are up but reject us.
            return tuple(one for one in items if one.code not in LOCKOUT_SYMPTOMS)
        known = tuple(one for one in items if one.code not in TIMEOUT_CODES)
        if not self.is_slow or known == items:
            return items
        item = Finding(
            code="MESH-3354",
            severity="warning",
            text="this machine is overloaded: meshd runs seconds late, and cannot tell yet "
            "whether other machines are unreachable or it is too slow itself",
        )
        return (*known, item)


def _while_first_api_starts(finding: Finding) -> Finding:
    if finding.code != "MESH-6032":
        return finding
    fix = "no action is needed: the cluster has just formed, and its API is starting"
    return structs.replace(finding, severity="warning", fix=fix)


def vip_holders_of(directory: Directory) -> frozenset[NodeId]:
    """Return the servers that hold the VIP and whose API answers."""
    return frozenset(one.node for one in directory if one.k3s and one.k3s.vip_here and one.endpoint)
