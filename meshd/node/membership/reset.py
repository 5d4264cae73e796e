"""etcd cluster reset (`meshd bootstrap reset`): preflight checks, signed record, reporting. Pure.

Invariants: a reset is refused while the cluster may still have quorum, except for a snapshot
rollback, for which all servers stop. It is refused while any server is neither reachable nor
confirmed dead. With `--readdress`, each server gets the address that it currently publishes.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from ipaddress import ip_address
from typing import NamedTuple

from ledger import NodeId, Signer
from meshd.domain.events import Note
from meshd.domain.names import without_suffix
from meshd.domain.reset import Reset
from meshd.domain.text import join_names
from meshd.domain.times import format_utc
from meshd.errors import MeshdError, NotPermitted, UsageError
from meshd.node.desired_state import (
    DecidedState,
    affected_seats,
    follows_same_reset,
    has_live_api,
    is_resetting,
)
from meshd.node.directory import Directory
from roles import ClusterPlan, Finding, GenesisState, Seat
from roles.membership.seats import (
    Records,
    SeatsRecord,
    SignedReset,
    Succession,
    follow,
    moved_seats,
    origin_of,
    sign_seats,
)


def conflicting_resets(directory: Directory, standing: DecidedState) -> tuple[SignedReset, ...]:
    """Return the etcd resets that conflict with the one this node follows; raise if it has none."""
    succession = standing.succession
    if succession.rivals and succession.chain[-1:] not in [(one,) for one in succession.rivals]:
        raise MeshdError(
            "MESH-4029",
            rivals_text(directory, succession),
            fix="run the reset on the one that you want to keep",
        )
    return tuple(reset for reset in succession.rivals if reset not in succession.chain)


def seat_named(seats: Sequence[Seat], wanted: str) -> Seat:
    """Return the seat that matches an id, Node name or hostname; raise unless exactly one does."""
    for seat in seats:
        if wanted in (seat.node, seat.node_name):
            return seat
    found = [seat for seat in seats if wanted == without_suffix(seat.node_name)]
    if len(found) == 1:
        return found[0]
    problem = "matches several servers" if found else "matches no server"
    shown = found or seats
    raise UsageError(
        "MESH-4027",
        f"--confirm-dead {wanted} {problem}",
        fix=f"name one of {', '.join(seat.node_name for seat in shown)}",
    )


def refuse_alive_declared_dead(
    directory: Directory, dead: Sequence[Seat], present: frozenset[NodeId]
) -> None:
    """Refuse if this node or a reachable node is declared dead."""
    for seat in dead:
        if seat.node == directory.me:
            raise MeshdError(
                "MESH-4022",
                f"{directory.name(seat.node)} is this machine, and a reset keeps this machine's "
                "database",
                fix="leave it out of --confirm-dead; to remove it, run the reset on another server",
            )
        if seat.node in present:
            raise MeshdError(
                "MESH-4022",
                f"{directory.name(seat.node)} is not dead: its meshd is running and reachable "
                "from here",
            )


def refuse_live_rivals(
    directory: Directory, standing: DecidedState, plan: ClusterPlan, rivals: Sequence[SignedReset]
) -> None:
    """Raise if a reachable server has the database of a conflicting etcd cluster reset."""
    survivors = {rival.record.survivor for rival in rivals}
    for known in directory.here():
        if known.node == directory.me:
            continue
        if known.node in survivors or (
            has_live_api(known, plan) and not follows_same_reset(known, standing)
        ):
            raise MeshdError(
                "MESH-4022",
                f"{known.name} is reachable and has the database of another reset: there would be "
                "two clusters",
                fix=f"power {known.name} off and name it with --confirm-dead, or choose its reset",
            )


def refuse_quorum_elsewhere(
    directory: Directory, standing: DecidedState, plan: ClusterPlan
) -> None:
    """Refuse while the other servers have quorum without this node, as they would keep running."""
    present = directory.present()
    serving = [
        seat
        for seat in plan.seats
        if seat.node != directory.me
        and seat.node in present
        and has_live_api(directory[seat.node], plan)
        and follows_same_reset(directory[seat.node], standing)
    ]
    if len(serving) > len(plan.seats) // 2:
        raise MeshdError(
            "MESH-4021",
            f"{directory.names(serving)} have quorum without this machine: a reset here would "
            "split the cluster",
            fix="power off enough of them that they lose quorum, and name those with "
            "--confirm-dead: they come back as workers",
        )


def refuse_live_api(
    directory: Directory, plan: ClusterPlan, *, api_answers: bool, restores: bool
) -> None:
    """Refuse while any API server of the cluster answers, which proves that etcd has quorum."""
    present = directory.present()
    others = [directory[seat.node] for seat in plan.seats if seat.node != directory.me]
    serving = ["this machine"] if api_answers else []
    serving += [one.name for one in others if one.node in present and has_live_api(one, plan)]
    fix = (
        "no reset is needed: a server that lost its database rejoins automatically; see `meshd "
        "status`"
    )
    if restores:
        fix = (
            "to roll back to the snapshot anyway, add --roll-back: everything written since is "
            "lost. It shows the snapshot's age and asks first"
        )
    if serving:
        raise MeshdError(
            "MESH-4021",
            f"the API server of {join_names(serving)} responds, so etcd has quorum",
            fix=fix,
        )


def refuse_unaccounted(directory: Directory, silent: Sequence[Seat]) -> None:
    """Refuse while a server is neither reachable nor confirmed dead."""
    if silent:
        raise MeshdError(
            "MESH-4023",
            f"{directory.names(silent)} is unreachable, but not confirmed dead: it may still be "
            "running behind a network partition",
            fix="bring it back; or, if it will never run with its old disk again, add "
            + " ".join(f"--confirm-dead {directory.name(seat.node)}" for seat in silent),
        )


def refuse_unadopted(directory: Directory, standing: DecidedState, dead: Sequence[str]) -> None:
    """Refuse while a server that meshd does not run may keep the old cluster alive."""
    alive = {name for one in directory.here() if one.k3s for name in one.k3s.voters}
    alive |= {one.facts.node_name for one in directory.here() if one.facts}
    names = [name for name in standing.unadopted if name in alive or name not in dead]
    waiting = {one.node for one in directory.here() if one.stands_by}
    if standing.plan is not None:  # A server gets its seat before its takeover.
        names += [seat.node_name for seat in standing.plan.seats if seat.node in waiting]
    if names:
        raise MeshdError(
            "MESH-4023",
            f"meshd has not adopted {join_names(names)}, so it cannot stop k3s there",
            fix="finish the adoption. Only if such a server will never run with its old disk "
            "again, name it with --confirm-dead",
        )


def refuse_quorum_possible(directory: Directory, plan: ClusterPlan, steady: Sequence[Seat]) -> None:
    """Refuse if the servers reachable at the addresses that etcd knows form a quorum."""
    if len(steady) <= len(plan.seats) // 2:
        return
    names = [directory.name(seat.node) for seat in steady if seat.node != directory.me]
    me = ["this machine"] if len(names) < len(steady) else []
    moved = [seat for seat in steady if directory[seat.node].node_ip not in (None, seat.node_ip)]
    fix = (
        "`meshd status` shows what k3s is waiting for there; to remove a server whose database "
        "is lost, power that machine off and name it with --confirm-dead"
    )
    if moved:
        fix = (
            f"{directory.names(moved)} has a new address: give it the old one back; or, "
            "if the old addresses are gone for good, add --readdress"
        )
    raise MeshdError(
        "MESH-4021",
        f"{join_names([*me, ', '.join(names) or 'no other'])} are {len(steady)} of "
        f"{len(plan.seats)} servers: etcd can regain quorum",
        fix=fix,
    )


def refuse_in_progress(directory: Directory, standing: DecidedState) -> None:
    """Raise if an etcd cluster reset is in progress on this or another reachable server."""
    present = directory.present()
    plan = standing.plan
    assert plan is not None
    for known in (directory[s.node] for s in affected_seats(plan, standing.succession)):
        if known.node in present and is_resetting(known, plan, standing.epoch):
            raise MeshdError("MESH-4026", f"a reset is in progress on {known.name}")


def rivals_text(directory: Directory, succession: Succession) -> str:
    """Return a message that names the servers on which etcd was reset independently."""
    survivors = [
        f"{directory.name(rival.record.survivor)} (by {rival.record.by})"
        for rival in succession.rivals
    ]
    return (
        f"etcd's membership was reset on {' and on '.join(survivors)} independently: their "
        "databases have diverged"
    )


class AddressChange(NamedTuple):
    """An address change of a cluster's only server."""

    cluster_id: str
    was: str
    now: str
    interface: str = ""
    """The interface that carried the VIP, and hence the server's address; empty if unknown."""


def sole_server_move(directory: Directory, standing: DecidedState) -> AddressChange | None:
    """Return this server's address change if it may be applied without an operator, or None.

    This must be the only server there ever was, so that none can continue at the old address. All
    workers must be reachable, so that they learn the new address at once.
    """
    plan, changes = standing.plan, standing.succession
    if plan is None or not standing.formed or [seat.node for seat in plan.seats] != [directory.me]:
        return None
    resets = [one.record for one in (*changes.chain, *changes.rivals)]
    ever = {node for one in resets for node in (*one.dead, *(seat.node for seat in one.seats))}
    if changes.revision != len(changes.chain) or ever - {directory.me} or standing.unadopted:
        return None
    present = directory.present()
    for known in directory.others():
        record = known.k3s
        is_server = record is not None and record.seat in ("initialiser", "server")
        if is_server or known.stands_by or (known.k3s_in(plan) and known.node not in present):
            return None
    try:
        (seat,) = readdress_seats(directory, plan, plan.seats)
    except MeshdError:
        return None  # Its address is unusable or unchanged.
    return AddressChange(plan.cluster_id, plan.seats[0].node_ip, seat.node_ip, plan.vip_interface)


def readdress_seats(
    directory: Directory, plan: ClusterPlan, seats: Sequence[Seat]
) -> tuple[Seat, ...]:
    """Return the seats with each server's current address.

    Raises:
        MeshdError: an address is missing, duplicated or unusable, or no address has changed.
    """
    now = tuple(_readdress_seat(directory, plan, seat) for seat in seats)
    at: dict[str, Seat] = {}
    for seat in now:
        other = at.setdefault(seat.node_ip, seat)
        if other is not seat:
            raise _refusal(
                f"{directory.name(other.node)} and {directory.name(seat.node)} both report the "
                f"address {seat.node_ip}",
                fix="give each machine its own address",
            )
    if not moved_seats(seats, now):
        raise _refusal(
            "none of the reachable servers has changed its address",
            fix="drop --readdress",
        )
    return now


def _readdress_seat(directory: Directory, plan: ClusterPlan, seat: Seat) -> Seat:
    name, address = directory.name(seat.node), directory[seat.node].node_ip
    if address is None:
        raise _refusal(
            f"{name} has no address that k3s can use",
            fix="connect its network; `meshd status` there says what is missing",
        )
    if address == plan.vip:
        raise _refusal(
            f"{name} reports the address {address}, which is the cluster's VIP",
            fix="give that machine another address",
        )
    if ip_address(address).version != ip_address(seat.node_ip).version:
        raise _refusal(
            f"{name} was at {seat.node_ip} and is at {address} now, which is another IP version: "
            "the cluster's pod and service ranges cannot change theirs",
            fix=f"give it an address of IP version {ip_address(seat.node_ip).version}",
        )
    return replace(seat, node_ip=address)


def _refusal(what: str, *, fix: str) -> MeshdError:
    return MeshdError("MESH-4035", what, fix=fix)


SNAPSHOT_NAME_MAX = 100


def _own_seat(directory: Directory, standing: DecidedState) -> tuple[ClusterPlan, Seat]:
    """Return the formed cluster's plan and this server's seat, or refuse the reset."""
    plan = standing.plan
    if plan is None or not standing.formed:
        raise NotPermitted(
            "MESH-4020",
            "the cluster has not formed yet, so there is nothing to reset",
            fix="`meshd explain genesis` shows what it is waiting for; it continues automatically",
        )
    own = plan.seat_of(directory.me)
    if own is None:
        raise NotPermitted(
            "MESH-4020",
            "this machine is not a server, so it has no database",
            fix=f"run it on one of {directory.names(plan.seats)}",
        )
    return plan, own


def propose_reset(
    directory: Directory,
    standing: DecidedState,
    *,
    api_answers: bool,
    confirm_dead: Sequence[str],
    readdress: bool = False,
    restores: bool = False,
    rolls_back: bool = False,
) -> Reset:
    """Return the plan for an etcd membership reset on this node.

    `api_answers` refers to this node's API server. `confirm_dead` names servers by hostname, Node
    name or id. With `readdress` the reachable servers continue at their current addresses. With
    `restores` the database comes from a snapshot, because no disk has a usable one, and the
    reachable servers join it. `rolls_back` also allows a restore while the cluster works.

    Raises:
        MeshdError: the reset is refused.
    """
    plan, own = _own_seat(directory, standing)
    rivals = conflicting_resets(directory, standing)
    nameable = affected_seats(plan, standing.succession)
    refuse_unadopted(directory, standing, confirm_dead)
    seated = (name for name in confirm_dead if name not in standing.unadopted)
    dead = tuple(dict.fromkeys(seat_named(nameable, name) for name in seated))
    present = directory.present()
    refuse_alive_declared_dead(directory, dead, present)
    others = [seat for seat in nameable if seat.node != directory.me]
    if rivals:
        refuse_live_rivals(directory, standing, plan, rivals)
        refuse_quorum_elsewhere(directory, standing, plan)
    rolls_back = rolls_back and restores and not rivals
    if (not rivals or restores) and not rolls_back:
        # A single server still answers locally after an address change, but no peer finds it.
        alone = readdress and len(plan.seats) == 1
        refuse_live_api(
            directory, plan, api_answers=api_answers and not alone, restores=restores and not rivals
        )
    refuse_in_progress(directory, standing)
    heard = [seat for seat in others if seat.node in present]
    refuse_unaccounted(directory, [s for s in others if s not in heard and s not in dead])
    kept = (own, *(seat for seat in heard if plan.seat_of(seat.node) is not None))
    seats = readdress_seats(directory, plan, kept) if readdress else kept
    if not (rivals or restores):
        refuse_quorum_possible(directory, plan, [seat for seat in kept if seat in seats])
    nodes = {seat.node for seat in kept}
    return Reset(
        cluster_id=plan.cluster_id,
        base=standing.epoch,
        epoch=max([standing.epoch, *(rival.record.epoch for rival in rivals)]) + 1,
        before=standing.succession.last or origin_of(plan),
        seats=seats,
        dead=tuple(seat for seat in plan.seats if seat.node not in nodes),
        ended=tuple(rival.digest for rival in rivals),
        rivals=tuple(rival.record.seats[0] for rival in rivals),
        was=own.node_ip,
        rolls_back=rolls_back,
    )


def reset_entry(signer: Signer, network_id: str, done: Reset) -> tuple[str, bytes]:
    """Sign the record of an etcd reset completed here, and return its ledger key and value."""
    record = SeatsRecord(
        network_id=network_id,
        cluster_id=done.cluster_id,
        epoch=done.epoch,
        before=done.before,
        survivor=signer.node_id,
        seats=done.seats,
        dead=tuple(seat.node for seat in done.dead),
        by=done.by,
        at_ms=done.at_ms,
        ended=done.ended,
        snapshot=done.snapshot.rpartition("/")[2][-SNAPSHOT_NAME_MAX:],
    )
    return record.key, sign_seats(signer, record)


def derive_decided_state(
    directory: Directory, before: DecidedState, state: GenesisState, records: Records
) -> tuple[DecidedState, list[Note]]:
    """Return the bootstrap decisions with later changes applied, and events for new changes."""
    record = directory[directory.me].k3s
    held = bytes.fromhex(record.seats) if record is not None else b""
    plan = state.plan if state.formed else None
    succession = follow(plan, records, held=held, me=directory.me)
    notes = reset_notes(directory, before.succession, succession, held=held)
    return DecidedState.of(state, succession), notes


def reset_notes(
    directory: Directory, before: Succession, after: Succession, *, held: bytes = b""
) -> list[Note]:
    """Return history events for new etcd resets, conflicts between them, and server changes.

    Resets up to the digest `held` are skipped, because an earlier run of this node logged them.
    """
    digests = [reset.digest for reset in after.chain]
    logged = digests.index(held) + 1 if held in digests else 0
    known = {reset.digest for reset in before.chain} | set(digests[:logged])
    notes = [
        Note(
            kind="cluster_reset",
            text=reset_text(directory, reset.record),
            nodes=(*(seat.node for seat in reset.record.seats), *reset.record.dead),
            key=reset.record.key,
        )
        for reset in after.chain
        if reset.digest not in known
    ]
    if after.revision > before.revision and after.epoch == before.epoch:
        notes += seats_notes(directory, before, after)
    if after.rivals and after.rivals != before.rivals:
        notes.append(Note(kind="resets_contradict", text=rivals_text(directory, after)))
    return notes


def seats_notes(directory: Directory, before: Succession, after: Succession) -> list[Note]:
    """Return a history event for servers that were added or removed without an etcd reset."""
    was = before.plan.seats if before.plan is not None else ()
    now = after.plan.seats if after.plan is not None else ()
    if not was:
        return []  # An earlier run of this node logged it.
    came = [f"{directory.name(seat.node)} is becoming a server" for seat in now if seat not in was]
    went = [f"{directory.name(seat.node)} is no longer a server" for seat in was if seat not in now]
    text = f"the servers changed (revision {after.revision}): "
    nodes = tuple(seat.node for seat in (*now, *was) if (seat in now) != (seat in was))
    text += ", ".join((*came, *went))
    key = f"cluster/revision/{after.revision}"
    return [Note(kind="seats_changed", text=text, nodes=nodes, key=key)]


def reset_text(directory: Directory, record: SeatsRecord) -> str:
    """Describe an etcd cluster reset. The timestamp comes from the surviving server's clock."""
    rest = record.seats[1:]
    verb = "joins" if len(rest) == 1 else "join"
    joins = f"; {directory.names(rest)} {verb} again with an empty database" if rest else ""
    dead = ", ".join(directory.name(node) for node in record.dead) or "nobody"
    restored = f", restored from {record.snapshot}" if record.snapshot else ""
    survivor = directory.name(record.survivor)
    if record.snapshot and not record.dead:
        did = f"rolled the cluster back to {record.snapshot} on {survivor}"
        return f"epoch {record.epoch}, {format_utc(record.at_ms)}: {record.by} {did}{joins}"
    return (
        f"epoch {record.epoch}, {format_utc(record.at_ms)}: {record.by} reset etcd's membership on "
        f"{survivor}; the cluster continues with the database of {survivor}{restored}; "
        f"confirmed dead: {dead}{joins}"
    )


def reset_health(directory: Directory, standing: DecidedState) -> Iterator[Finding]:
    """Report conflicting etcd resets or server changes, stale databases, and resets in progress."""
    succession, plan = standing.succession, standing.plan
    if plan is None or not standing.formed:
        return
    if succession.rivals:
        yield Finding(code="MESH-4029", text=rivals_text(directory, succession))
    if succession.conflicting:
        names = join_names(directory.name(one.record.signer) for one in succession.conflicting)
        yield Finding(
            code="MESH-4039",
            text=f"{names} changed the set of servers independently: neither change takes effect",
        )
    for known in directory.here():
        if (record := known.k3s_in(plan)) is None:
            continue
        if record.superseded:
            yield Finding(
                code="MESH-4034",
                text=f"{known.name} still runs with its database from before the last reset "
                f"(epoch {succession.newest}): there are two clusters",
                fix=f"choose one. To keep the cluster that was reset, restart {known.name}: its "
                "old database is set aside, and it joins. To keep the old one, power off "
                f"{_survivors(directory, succession)}",
            )
        if record.resetting > succession.newest:
            what = (
                "a snapshot is being restored"
                if record.calls
                else "etcd's membership is being reset"
            )
            message = f"{what} on {known.name}"
            yield Finding(code="MESH-4031", severity="warning", text=message)


def _survivors(directory: Directory, succession: Succession) -> str:
    found = succession.rivals or succession.chain[-1:]
    return join_names(directory.name(reset.record.survivor) for reset in found)
