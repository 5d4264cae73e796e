"""Signed records of control-plane changes after bootstrap, and the servers that result from them.

The plan is epoch 0, revision 0. A `SeatsRecord` is a reset of etcd's membership after quorum was
lost: it begins an epoch, and every database of an earlier epoch is stale. A `SeatsChange` adds or
removes one server of a healthy cluster: it begins a revision and makes no database stale. Each
record names its predecessor, so the records form chains that start at the plan.

Invariant: if two chains of resets diverge, neither wins, however long it is. The conflict ends when
a reset in one chain names the head of the other as ended, unless the other has grown meanwhile.
Until then a node follows the chain whose survivor it is, or that it followed before, and otherwise
neither. A reset wins over changes that its survivor did not know, because only a reset begins an
epoch. If two changes diverge, neither applies.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Annotated, TypeVar

import msgspec

from ledger import NodeId, Signer, verify
from roles.paxos.messages import NETWORK_ID_MAX, Hash, SoundId
from roles.plan import ClusterPlan, Seat

_RESET_DOMAIN = b"meshd/seats/v1\x00"
_CHANGE_DOMAIN = b"meshd/seats-change/v1\x00"
_VALUE_MAX_BYTES = 32 * 1024
_SEATS_MAX = 99
_TEXT_MAX = 200

EPOCH_MAX = 10**6

_Seats = Annotated[tuple[Seat, ...], msgspec.Meta(min_length=1, max_length=_SEATS_MAX)]
_Text = Annotated[str, msgspec.Meta(max_length=_TEXT_MAX)]


class BadRecord(ValueError):
    """The bytes are not an authentic seat record of this network."""


class SeatsRecord(
    msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True
):
    """The record of a cluster reset after lost etcd quorum, signed by the surviving server alone.

    Args:
        before: digest of the previous record, or `origin_of` the plan.
        seats: the servers from now on, the survivor first. The others' databases predate the
            reset, so each of them rejoins afresh.
        dead: the servers that are dropped, as the operator confirmed.
        by: who requested the reset, as the survivor's machine knows them.
        at_ms: the time on the survivor's wall clock; for display.
        ended: digests of the heads of conflicting chains, whose databases this reset supersedes.
            Its epoch is higher than theirs, so that they count as older.
        snapshot: the file that the survivor's database was restored from; "" if it kept its own.
    """

    network_id: Annotated[str, msgspec.Meta(max_length=NETWORK_ID_MAX)]
    cluster_id: Annotated[str, msgspec.Meta(max_length=32)]
    epoch: Annotated[int, msgspec.Meta(ge=1, le=EPOCH_MAX)]
    before: Hash
    survivor: SoundId
    seats: _Seats
    dead: Annotated[tuple[SoundId, ...], msgspec.Meta(max_length=_SEATS_MAX)]
    by: _Text
    at_ms: int
    ended: Annotated[tuple[Hash, ...], msgspec.Meta(max_length=_SEATS_MAX)] = ()
    snapshot: _Text = ""

    @property
    def signer(self) -> NodeId:
        """The node that signs this record."""
        return self.survivor

    @property
    def key(self) -> str:
        """The ledger key of this record."""
        return f"cluster/seats/{self.epoch}"


class SeatsChange(
    msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True
):
    """The signed record that one server, with its etcd member, was added or removed.

    It can instead record that the VIP was set, changed or removed: then it has a `settings_hash`,
    and the servers do not change.

    Args:
        epoch: that of the previous record; a change does not begin an epoch.
        revision: the number of records since the plan, including this one.
        before: digest of the previous record, or `origin_of` the plan.
        signer: a node that is a server both before and after the change.
        seats: the servers from now on; a remaining one keeps its position, name and address.
        why: the cause, as text.
        by: who requested the change; "meshd" if it was automatic.
        at_ms: the time on the signer's wall clock; for display.
        vip: the new VIP, "" for none.
        settings_hash: as in the plan, of the settings with that VIP; "" if the VIP is unchanged.
    """

    network_id: Annotated[str, msgspec.Meta(max_length=NETWORK_ID_MAX)]
    cluster_id: Annotated[str, msgspec.Meta(max_length=32)]
    epoch: Annotated[int, msgspec.Meta(ge=0, le=EPOCH_MAX)]
    revision: Annotated[int, msgspec.Meta(ge=1, le=EPOCH_MAX)]
    before: Hash
    signer: SoundId
    seats: _Seats
    why: _Text
    by: _Text
    at_ms: int
    vip: _Text = ""
    settings_hash: _Text = ""

    @property
    def key(self) -> str:
        """The ledger key of this record."""
        return f"cluster/revision/{self.revision}"


class _Signed(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    body: bytes
    signature: bytes


_Record = TypeVar("_Record", SeatsRecord, SeatsChange)
_signed = msgspec.msgpack.Decoder(_Signed)
_resets = msgspec.msgpack.Decoder(SeatsRecord)
_changes = msgspec.msgpack.Decoder(SeatsChange)


@dataclass(frozen=True, slots=True, kw_only=True)
class SignedReset:
    """The verified record of an etcd cluster reset; the next record refers to it by `digest`."""

    record: SeatsRecord
    digest: bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class SignedChange:
    """A change record with a verified signature; the next record refers to it by `digest`."""

    record: SeatsChange
    digest: bytes


def sign_seats(signer: Signer, record: SeatsRecord | SeatsChange) -> bytes:
    """Sign a record, and return the ledger value for `record.key`."""
    assert record.signer == signer.node_id
    domain = _RESET_DOMAIN if isinstance(record, SeatsRecord) else _CHANGE_DOMAIN
    body = msgspec.msgpack.encode(record)
    return msgspec.msgpack.encode(_Signed(body, signer.sign(domain + body)))


def read_reset(value: bytes, *, network_id: str) -> SignedReset:
    """Decode an etcd reset's record and verify its signature. `validate` checks its predecessors.

    Raises:
        BadRecord: it is malformed, of another network, or wrongly signed.
    """
    record, digest = _read(value, _resets, _RESET_DOMAIN, network_id)
    return SignedReset(record=record, digest=digest)


def read_change(value: bytes, *, network_id: str) -> SignedChange:
    """Decode the record of a membership change and verify its signature.

    Raises:
        BadRecord: it is malformed, of another network, or wrongly signed.
    """
    record, digest = _read(value, _changes, _CHANGE_DOMAIN, network_id)
    return SignedChange(record=record, digest=digest)


def read_seats(key: str, value: bytes, *, network_id: str) -> SignedReset | SignedChange:
    """Verify the record under `cluster/seats/<epoch>` or `cluster/revision/<revision>`.

    Raises:
        BadRecord: it is invalid, or belongs under another key.
    """
    read = read_reset if key.startswith("cluster/seats/") else read_change
    found = read(value, network_id=network_id)
    if key != found.record.key:
        raise BadRecord(f"it belongs under {found.record.key}")
    return found


def _read(
    value: bytes, records: msgspec.msgpack.Decoder[_Record], domain: bytes, network: str
) -> tuple[_Record, bytes]:
    """Decode a record, verify its signature, and return it with its digest."""
    if len(value) > _VALUE_MAX_BYTES:
        raise BadRecord(f"a record of {len(value)} bytes, at most {_VALUE_MAX_BYTES}")
    try:
        signed = _signed.decode(value)
        record = records.decode(signed.body)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise BadRecord("not a membership record") from error
    if record.network_id != network:
        raise BadRecord(f"of network {record.network_id}, not {network}")
    if not verify(record.signer, signed.signature, domain + signed.body):
        raise BadRecord("the signer that it names did not sign it")
    return record, hashlib.sha256(domain + signed.body).digest()


def origin_of(plan: ClusterPlan) -> bytes:
    """Return the digest that a cluster's first seat record names as its predecessor."""
    return hashlib.sha256(f"{plan.cluster_id}/{plan.generation}".encode()).digest()


def reset_objection(record: SeatsRecord, before: tuple[Seat, ...]) -> str | None:
    """Return why an etcd cluster reset's record is invalid given the previous servers, or None."""
    held = {seat.node: seat.node_name for seat in before}
    kept = {seat.node: seat.node_name for seat in record.seats}
    flaws = (
        (record.survivor not in held, "its survivor was not a server"),
        (record.seats[0].node != record.survivor, "its survivor is not listed first"),
        (any(held.get(node) != name for node, name in kept.items()), "it adds a server"),
        (
            sorted(record.dead) != sorted(set(held) - set(kept)),
            "it does not account for each server",
        ),
    )
    return _duplicate_reason(record.seats) or next((why for applies, why in flaws if applies), None)


def change_objection(record: SeatsChange, before: tuple[Seat, ...]) -> str | None:
    """Return why a change is invalid given the previous servers, or None.

    Only one server may change at a time, so that the old and the new majority always overlap
    (Ongaro, "Consensus: Bridging Theory and Practice", 4.1).
    """
    stay = [seat for seat in before if seat in record.seats]
    gone = [seat for seat in before if seat not in record.seats]
    new = [seat for seat in record.seats if seat not in before]
    flaws = (
        (record.signer not in {seat.node for seat in stay}, "its signer does not stay a server"),
        (len(gone) + len(new) != (not record.settings_hash), "it must change exactly one server"),
        (record.vip in {seat.node_ip for seat in before}, "its VIP is a server's own address"),
        (record.seats != (*stay, *new), "it changes the order of the servers"),
    )
    return _duplicate_reason(record.seats) or next((why for applies, why in flaws if applies), None)


def _duplicate_reason(seats: tuple[Seat, ...]) -> str | None:
    addresses = [seat.node_ip for seat in seats]
    if len({seat.node for seat in seats}) < len(seats):
        return "it lists a server twice"
    if not all(addresses) or len(set(addresses)) < len(addresses):
        return "two servers have the same address"
    return None


def moved_seats(before: Iterable[Seat], after: Iterable[Seat]) -> tuple[Seat, ...]:
    """Return the servers in `after` whose address differs from that in `before`."""
    was = {seat.node: seat.node_ip for seat in before}
    return tuple(seat for seat in after if was.get(seat.node, seat.node_ip) != seat.node_ip)


Records = Mapping[bytes, SignedReset | SignedChange]
"""Valid records by digest. Each record's predecessor is included too, or is the plan."""

_Chain = tuple[SignedReset, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Succession:
    """The current servers and epoch, as this node derives them from the cluster's seat records.

    Args:
        plan: the plan with the current servers; None without a formed cluster.
        chain: the resets that this node follows, oldest first.
        revision: the number of records from the plan to the current servers, including resets.
        last: the digest of the last of them, which the next one names; empty if there is none.
        newest: the epoch of the followed chain; if none of several is followed, the highest.
        rivals: the heads of all chains, if there are several; sorted by digest.
        conflicting: changes with the same predecessor, none of which applies.
        before_last: the servers just before the last reset of the chain.
        readdressed: the last epoch of the chain in which a server's address changed; 0 if none.
        ever_seated: the Node names of all who had a seat in those records, or in the plan.
    """

    plan: ClusterPlan | None = None
    chain: _Chain = ()
    revision: int = 0
    last: bytes = b""
    newest: int = 0
    rivals: tuple[SignedReset, ...] = ()
    conflicting: tuple[SignedChange, ...] = ()
    before_last: tuple[Seat, ...] = ()
    readdressed: int = 0
    ever_seated: frozenset[str] = frozenset()

    @property
    def epoch(self) -> int:
        """The epoch that this node follows; 0 is the plan's own."""
        return _epoch(self.chain)

    @property
    def survivor(self) -> NodeId | None:
        """The server that survived the last etcd cluster reset; None if there was no reset."""
        return self.chain[-1].record.survivor if self.chain else None

    @property
    def head(self) -> bytes:
        """The digest of the last etcd cluster reset that this node follows; empty if none."""
        return self.chain[-1].digest if self.chain else b""


def validate(
    record: SeatsRecord | SeatsChange, plans: Iterable[ClusterPlan], records: Records
) -> tuple[bool | None, str]:
    """Return whether a record is valid in its chain (None: not known yet), and if not, why."""
    plan = next((plan for plan in plans if plan.cluster_id == record.cluster_id), None)
    if plan is None:
        return None, "its cluster is not known here"
    if record.before != origin_of(plan) and record.before not in records:
        return None, "the record before it is not known here"
    earlier = tuple(_path(record.before, records))
    seats = earlier[0].record.seats if earlier else plan.seats
    epoch = earlier[0].record.epoch if earlier else 0
    if isinstance(record, SeatsChange):
        why = change_objection(record, seats)
        if why is None and (record.epoch, record.revision) != (epoch, len(earlier) + 1):
            found = f"revision {record.revision} of epoch {record.epoch}"
            why = f"{found} cannot follow revision {len(earlier)} of epoch {epoch}"
        return why is None, why or ""
    why = reset_objection(record, seats)
    skips = bool(record.ended) and record.epoch > epoch
    if why is None and record.epoch != epoch + 1 and not skips:
        why = f"epoch {record.epoch} cannot follow epoch {epoch}"
    return why is None, why or ""


def follow(plan: ClusterPlan | None, records: Records, *, held: bytes, me: NodeId) -> Succession:
    """Derive the current servers, as node `me` sees them. `plan` is None until DONE.

    `held` is the digest of the reset that this node last recorded as followed; empty for none.
    """
    if plan is None:
        return Succession()
    heads = _heads(_chains(plan, records))
    chosen = heads[0]
    if len(heads) > 1:
        ours = [c for c in heads if c[-1].record.survivor == me]
        ours = ours or [c for c in heads if held in _digests(c)]
        chosen = ours[0] if len(ours) == 1 else _common(heads)
    head = chosen[-1].digest if chosen else origin_of(plan)
    changes, parted = _changes_since(head, records)
    path = (*reversed(changes), *_path(head, records))
    seats = path[0].record.seats if path else plan.seats
    followed = chosen if chosen in heads else max(heads, key=_epoch)
    return Succession(
        plan=_with_vip(replace(plan, seats=seats), path) if path else plan,
        chain=chosen,
        revision=len(path),
        last=path[0].digest if path else b"",
        newest=_epoch(followed),
        rivals=tuple(chain[-1] for chain in heads) if len(heads) > 1 else (),
        conflicting=parted,
        before_last=_seats_before(chosen[-1], plan, records) if chosen else plan.seats,
        readdressed=_readdressed(plan, chosen, records),
        ever_seated=frozenset(
            s.node_name for one in (plan, *(o.record for o in path)) for s in one.seats
        ),
    )


def _with_vip(plan: ClusterPlan, path: Iterable[SignedReset | SignedChange]) -> ClusterPlan:
    """Return the plan with the VIP from the newest record that changes the VIP."""
    for one in path:
        if isinstance(one, SignedChange) and one.record.settings_hash:
            vip = one.record.vip or None
            return replace(plan, vip=vip, settings_hash=one.record.settings_hash)
    return plan


def _path(digest: bytes, records: Records) -> Iterator[SignedReset | SignedChange]:
    """Yield the records from `digest` back to the plan, the newest first."""
    while (found := records.get(digest)) is not None:
        yield found
        digest = found.record.before


def _seats_before(one: SignedReset, plan: ClusterPlan, records: Records) -> tuple[Seat, ...]:
    before = records.get(one.record.before)
    return before.record.seats if before is not None else plan.seats


def _changes_since(
    digest: bytes, records: Records
) -> tuple[tuple[SignedChange, ...], tuple[SignedChange, ...]]:
    """Return the linear run of changes after a record, and the conflicting ones that end it."""
    changes = sorted(
        (one for one in records.values() if isinstance(one, SignedChange)),
        key=lambda one: one.digest,
    )
    found: list[SignedChange] = []
    while True:
        following = tuple(one for one in changes if one.record.before == digest)
        if len(following) != 1:
            return tuple(found), following
        found.append(following[0])
        digest = following[0].digest


def _readdressed(plan: ClusterPlan, chain: _Chain, records: Records) -> int:
    """Return the last epoch in which a server's address changed, or 0.

    An epoch that ended another chain counts too: that chain's followers used its addresses.
    """
    last = 0
    for reset in chain:
        seats = _seats_before(reset, plan, records)
        if moved_seats(seats, reset.record.seats) or reset.record.ended:
            last = reset.record.epoch
    return last


def _chains(plan: ClusterPlan, records: Records) -> list[_Chain]:
    """Return every sequence of etcd cluster resets since bootstrap, the empty one included."""
    chains: dict[bytes, _Chain] = {origin_of(plan): ()}
    resets = [one for one in records.values() if isinstance(one, SignedReset)]
    for reset in sorted(resets, key=lambda one: (one.record.epoch, one.digest)):
        earlier = (
            one for one in _path(reset.record.before, records) if isinstance(one, SignedReset)
        )
        before = next(earlier, None)
        base = before.digest if before is not None else origin_of(plan)
        if reset.record.cluster_id == plan.cluster_id and base in chains:
            chains[reset.digest] = (*chains[base], reset)
    return list(chains.values())


def _heads(chains: list[_Chain]) -> list[_Chain]:
    """Return the chains that no record extends and no other chain ended; at least one."""
    known = {chain[:-1] for chain in chains if chain}
    whole = sorted((chain for chain in chains if chain not in known), key=_digests)
    # Two chains cannot end each other: each would have to contain the other's hash.
    ended = {digest for chain in whole for reset in chain for digest in reset.record.ended}
    return [chain for chain in whole if not chain or chain[-1].digest not in ended]


def _epoch(chain: _Chain) -> int:
    return chain[-1].record.epoch if chain else 0


def _digests(chain: _Chain) -> tuple[bytes, ...]:
    return tuple(reset.digest for reset in chain)


def _common(chains: list[_Chain]) -> _Chain:
    """Return the common prefix of the chains."""
    length = 0
    while len({chain[length].digest for chain in chains}) == 1:
        length += 1  # They differ at their last record at the latest.
    return chains[0][:length]
