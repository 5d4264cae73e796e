"""`Node`: routes each event to the ledger, bootstrap and membership logic, then reconciles."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from random import Random

import msgspec

import ledger
import roles
from ledger import Entry, Instant, Moment, NodeId, Policy, Replica, Signer
from meshd.domain.events import (
    Apply,
    Channel,
    ClockObserved,
    Connected,
    DesiredState,
    Disconnected,
    Effect,
    Event,
    FactsObserved,
    FindingsReceived,
    HealthObserved,
    K3sObserved,
    LinkObserved,
    MembershipReset,
    Note,
    Persist,
    PublishRecord,
    Received,
    RotationStored,
    SecretSealed,
    Send,
    SetAllowList,
    TimeObserved,
    TokenRotated,
    Wakeup,
    durable_first,
)
from meshd.domain.records import Facts, FindingsRecord, describe_wait, pack
from meshd.node.checks.health import (
    LagMonitor,
    changed_settings,
    duplicate_addresses,
    health_items,
    peer_faults,
    unapplied_settings,
    vip_holders_of,
)
from meshd.node.checks.k3s import explained_codes
from meshd.node.checks.peer_errors import merge_shared, record_errors
from meshd.node.checks.vip import api_health
from meshd.node.clock_skew import RECHECK_S
from meshd.node.desired_state import (
    NO_K3S,
    SERVER_SECRETS,
    DecidedState,
    SeatKind,
    desired_state_for,
    seat_in,
)
from meshd.node.event_log import ServerLog, VipLog, genesis_notes, k3s_notes
from meshd.node.ingest import LedgerView
from meshd.node.membership.adoption import adoption_findings
from meshd.node.membership.allow_list import (
    NEW_TOKEN,
    REPLACED,
    REPLACED_FINDING,
    rotation_findings,
    unsecured_servers,
)
from meshd.node.membership.first_contact import (
    NO_QUERY,
    ClusterSelector,
    Newcomer,
    drop_own_vip_conflict,
)
from meshd.node.membership.maintenance import maintenance_findings
from meshd.node.membership.repair import RepairPlanner
from meshd.node.membership.reset import derive_decided_state, reset_entry, reset_health
from meshd.node.network.relay_paths import DEFAULT_RELAYING, PathFinder, RelayWishes
from meshd.node.network.scale import node_distances, reconcile_backoff_s
from meshd.node.network.sites import SiteFinder, site_health
from meshd.node.publish import RecordPublisher, k3s_record, reading_of
from meshd.node.secret_distribution import SecretDistributor
from meshd.node.waiting import NodePhase, phase_of, waiting_for
from roles import (
    SERVER_WISHES,
    Bounds,
    Candidate,
    ClusterPlan,
    Finding,
    Genesis,
    GenesisState,
    Wait,
    verify_record,
)
from roles.membership.allow_list import ALLOW_LIST_KEY, FOLLOWED, AllowList
from roles.membership.repair_state import ClusterObservation
from roles.membership.seats import BadRecord, read_seats, validate


class Node:
    """The pure state machine of one machine in the network.

    `entries` and `votes` are the persisted state. `bounds` must equal those in `facts`. `rng` is
    for jitter and for choices that need no agreement. `newcomer` sets how this node selects a
    cluster that formed without it. `k3s_runs` is false if no k3s process exists, as after a boot.
    """

    def __init__(
        self,
        *,
        network_id: str,
        signer: Signer,
        bounds: Bounds,
        facts: Facts,
        vip: str | None,
        rng: Random,
        now: Moment,
        entries: Iterable[Entry] = (),
        votes: Iterable[tuple[str, bytes]] = (),
        relaying: RelayWishes = DEFAULT_RELAYING,
        repair_after_s: float = 600.0,
        newcomer: Newcomer = NO_QUERY,
        cluster_name: str | None = None,
        fleet_url: str | None = None,
        k3s_runs: bool = True,
    ) -> None:
        assert facts.bounds == bounds
        self.me, self.network_id, self.cluster_name = signer.node_id, network_id, cluster_name
        self.bounds, self.fleet_url = bounds, fleet_url
        self.facts = facts
        self.vip = vip
        self._view = LedgerView(self.me)
        self.directory = self._view.directory
        self._paths = PathFinder(self.directory, relaying)
        self._sites = SiteFinder(self.directory)
        self.order: DesiredState = NO_K3S
        self.observed: K3sObserved | None = None
        self._k3s_ran = k3s_runs
        self.shell_health: tuple[Finding, ...] = ()
        self._shares_errors = False  # False until the daemon has reported its own findings.
        self.genesis = Genesis(
            signer,
            network_id=network_id,
            bounds=bounds,
            may_vote=facts.may_vote and facts.role_wish in SERVER_WISHES and not newcomer.root,
            vip=vip,
            rng=rng,
            now=now.at,
            journal=votes,
            root=newcomer.root,
        )
        self._selector = ClusterSelector(newcomer, network_id=network_id, bounds=bounds)
        self.replica = Replica(
            signer,
            network=network_id,
            authority=Policy(is_proven=self._is_proven, held_seat=self._held_seat),
            rng=rng,
            now=now,
            entries=entries,
            places=lambda: node_distances(self.directory, self.genesis.plans, self.standing),
        )
        self.standing = DecidedState()
        self._state: GenesisState | None = None
        self._plans: tuple[ClusterPlan, ...] = ()
        self._records = 0  # Number of membership records known at the last check.
        self._signer = signer
        self._peers: tuple[tuple[Candidate, ...], frozenset[NodeId]] = (), frozenset()
        self._seals, self._vip_log, self._server_log = SecretDistributor(), VipLog(), ServerLog()
        self.care = RepairPlanner(signer, network_id, repair_after_s)
        self._follow, self._is_replaced = SetAllowList(), False
        self._publisher = RecordPublisher(self.me)
        self._out: list[Effect] = []
        self._started, self._unsettled = False, True
        self._reconciled_from: tuple[object, ...] = ()  # Inputs of the last `_reconcile`.
        self._deadline = self._backoff_until = now.at
        self._lag = LagMonitor(now.at)

    @property
    def deadline(self) -> Instant:
        """The time at which to call `handle` with `Wakeup`, unless another event comes first."""
        return min(self._deadline, self._lag.deadline)

    @property
    def seat(self) -> SeatKind:
        """This node's role under the decided plan; `none` before there is a plan."""
        return seat_in(self.standing.plan, self.me, self.facts.role_wish)

    @property
    def roll(self) -> AllowList | None:
        """The allow-list of member machines; None if the token was never rotated."""
        return self._follow.allow_list

    @property
    def unsecured(self) -> tuple[NodeId, ...]:
        """The stolen servers whose keys and passwords have not been rotated yet."""
        return unsecured_servers(self.directory, self.roll, self.served)

    @property
    def served(self) -> frozenset[NodeId]:
        """The nodes that are or ever were servers."""
        records = (one.record for one in self._view.records.values())
        return frozenset(s.node for one in (*self.genesis.plans, *records) for s in one.seats)

    @property
    def waiting_for(self) -> str | None:
        """A description of what blocks this node from running in its role; None if nothing does."""
        return describe_wait(wait.text) if (wait := self.wait) is not None else None

    @property
    def wait(self) -> Wait | None:
        """The condition that this node reports waiting for, and the machines that could meet it."""
        state, plan = self.genesis.state, self.standing.plan
        if self._needs_new_token:
            return NEW_TOKEN
        return self._selector.wait or waiting_for(
            self.directory,
            wish=self.facts.role_wish,
            genesis=state if state.plan is plan else msgspec.structs.replace(state, plan=plan),
            order=self.order,
            observed=self.observed,
            sealed=self._view.sealed_for(self.standing),
        )

    @property
    def _needs_new_token(self) -> bool:
        return self._is_replaced and not self.genesis.state.formed

    @property
    def phase(self) -> NodePhase:
        """This node's lifecycle phase, as status shows it."""
        waits, directory = self.waiting_for, self.directory
        has_booted = self.standing.formed and not (self._k3s_ran or directory.is_new)
        is_old = has_booted or directory[self.me].is_ready
        is_unseen = self.observed is None and directory.is_early and is_old
        started = self._started and not is_unseen  # Its k3s record is from an earlier run.
        return phase_of(self.genesis.state, seat=self.seat, waiting=waits, has_started=started)

    @property
    def rejected(self) -> Mapping[NodeId, int]:
        """The number of protocol violations per peer since this node started."""
        return Counter(self.replica.rejected) + self._view.malformed

    @property
    def health(self) -> tuple[Finding, ...]:
        """All findings of the daemon and the core, plus other machines' errors; errors first."""
        core = [*self._findings()]
        found = self._lag.filter_findings([*self._shell_findings(), *core])
        explained = explained_codes(found)
        merged = merge_shared(
            [one for one in found if one.code not in explained],
            self.directory,
            self._lag.now,
            derived=[one for one in core if one not in self._view.clocks.health],
            explained=explained,
        )
        return self._selector.filter_findings(merged)

    @property
    def own_errors(self) -> FindingsRecord:
        """This machine's own errors, in the form that is published to the other machines."""
        own = [*self._shell_findings(), *self.genesis.state.problems, *self._view.clocks.health]
        return record_errors(self._lag.filter_findings(own), self.facts.release)

    def _shell_findings(self) -> list[Finding]:
        is_planned = (plan := self.standing.plan) is not None and plan.vip == self.vip
        shell = list(
            drop_own_vip_conflict(self.shell_health, self.directory, is_planned=is_planned)
        )
        if self._needs_new_token and all(one.code != REPLACED_FINDING.code for one in shell):
            shell.insert(0, REPLACED_FINDING)
        return shell

    def _findings(self) -> Iterator[Finding]:
        directory, view, standing = self.directory, self._view, self.standing
        state, plan = self.genesis.state, standing.plan
        seated = [seat.node for seat in plan.seats] if plan is not None else []
        yield from state.problems
        contradictions = view.recent_equivocations(self.replica.equivocations, self.replica.entries)
        yield from peer_faults(directory, view.recent_faults(self.rejected), contradictions)
        servers = seated if standing.formed else ()
        yield from health_items(directory, state=state, vip=self.vip, servers=servers)
        if standing.formed and plan is not None and state.plan is not None:
            yield from changed_settings(self.me, self.facts, plan, state.plan)
            yield from unapplied_settings(directory, plan)
            yield from site_health(directory, plan)
        yield from duplicate_addresses(directory, seated)
        yield from adoption_findings(directory, standing)
        yield from reset_health(directory, standing)
        yield from maintenance_findings(directory, standing)
        yield from api_health(directory, standing, self.vip, self.observed)
        yield from view.clocks.health
        yield from self._paths.health
        yield from self._seals.health(directory)
        yield from rotation_findings(directory, view.allow_lists.rivals, self.unsecured)

    def handle(self, event: Event, now: Moment) -> list[Effect]:
        """Update this node's state for one event, and return the effects to execute in order.

        No input from a peer raises. Returned effects are never retracted: if persisting fails, the
        daemon discards this object and builds a new one from the disk.
        """
        assert not self._out
        if not self._started:
            self._restore(now)
        else:
            self._lag.record_lag(self._deadline, now.at)
            if isinstance(event, Wakeup) and now.at < self._deadline:
                return []  # This wake-up only measures scheduling lag.
        self._dispatch(event, now)
        self._settle(now)
        while self._deadline <= now.at:
            self._settle(now)
        effects, self._out = self._out, []
        return durable_first(effects) if effects else []

    def _restore(self, now: Moment) -> None:
        """Load the persisted ledger entries and publish this node's facts."""
        self._started = True
        for entry in sorted(self.replica.entries.values(), key=lambda one: (one.author, one.key)):
            self._on_entry(entry, now)
        self.directory.is_new = (held := self.directory[self.me].facts) is None
        if held is not None:  # Lookalikes seen in earlier runs stay listed.
            self.facts = msgspec.structs.replace(self.facts, met=held.met, beside=held.beside)
        self._write(f"node/{self.me}/facts", pack(self.facts), now)
        if self.directory[self.me].leaves:  # It has rejoined after `meshd reset`.
            self._write(f"node/{self.me}/leaves", msgspec.msgpack.encode(False), now)

    def _dispatch(self, event: Event, now: Moment) -> None:  # noqa: C901, PLR0912 - One case each.
        match event:
            case Received():
                self._received(event, now)
            case Connected() | Disconnected() | LinkObserved() | ClockObserved():
                self._link_changed(event, now)
            case TimeObserved():
                self._view.dates.observe(event)
                self._unsettled = True
            case FactsObserved(facts):
                assert facts.bounds == self.bounds
                self.facts = facts
                self._write(f"node/{self.me}/facts", pack(facts), now)
            case PublishRecord(name, record):
                self._write(f"node/{self.me}/{name}", msgspec.msgpack.encode(record), now)
            case K3sObserved():
                self._out += k3s_notes(self.observed, event)
                self._out += self._vip_log.notes(self.directory, event)
                self.observed = event
                self._unsettled = True
                self._from_genesis(self.genesis.observe(reading_of(event), now.at), now)
            case SecretSealed():
                given = self._view.allow_lists.given
                effects = self._seals.store_sealed(event, self.standing, self.replica, now, given)
                self._from_ledger(effects, now)
            case HealthObserved(items):
                self.shell_health = items
                self._shares_errors = self._unsettled = True
            case FindingsReceived(peer, value):
                self._view.apply_unstored(peer, value, now.at)
            case MembershipReset():
                self._write(*reset_entry(self._signer, self.network_id, event.reset), now)
            case RotationStored(records):
                self._write_all(records, now)
            case TokenRotated():
                self._stop_voting(now)
            case ClusterObservation():
                to_write, actions = self.care.plan_actions(event, self._view, self.standing, now)
                self._write_all(to_write, now)
                self._out += actions
            case Wakeup():
                pass

    def _stop_voting(self, now: Moment) -> None:
        """Record in the ledger that the token was rotated, and never vote with it again.

        A member of a formed cluster has nothing left to vote on. A node with a ticket has a newer
        token, which pins its cluster and gives no vote.
        """
        if self._is_replaced or self.facts.ticket or self.genesis.state.formed:
            return
        self._is_replaced = self._unsettled = True
        self._from_genesis(self.genesis.stop_voting(now.at), now)
        self._write(f"node/{self.me}/{REPLACED}", msgspec.msgpack.encode(True), now)

    def _link_changed(
        self, event: Connected | Disconnected | LinkObserved | ClockObserved, now: Moment
    ) -> None:
        self._unsettled = True
        self._out += self._view.apply_link_event(event)
        if isinstance(event, Connected):
            self._from_ledger(self.replica.connected(event.peer, now), now)
        elif isinstance(event, Disconnected):
            self.replica.disconnected(event.peer)

    def _received(self, event: Received, now: Moment) -> None:
        match event.channel:
            case Channel.LEDGER:
                self._from_ledger(self.replica.receive(event.peer, event.frame, now), now)
                if (lost := self.replica.unknown_own_entry) is not None:
                    self._from_genesis(self.genesis.contradicted(lost.key, now.at), now)
            case Channel.GENESIS:
                self._from_genesis(self.genesis.receive(event.peer, event.frame, now.at), now)

    def _settle(self, now: Moment) -> None:
        """Run expired timers, reconcile after the event, and set the next deadline."""
        due = self._deadline <= now.at
        if due:
            self._from_ledger(self.replica.tick(now), now)
        if now.at < self._backoff_until:
            if due:
                self._from_genesis(self.genesis.tick(now.at), now)
            rest = self._backoff_until
            self._deadline = min(self.replica.deadline, self.genesis.deadline, rest)
            return
        self._view.mark_synced(self.replica)
        judged = due or self._unsettled
        if judged:
            self._view.check_time(now, is_slow=self._lag.is_slow)
        if self._view.peers_changed:
            self._update_peers(now)
        self._out += self._paths.due_updates(now.at)
        if due:
            self._from_genesis(self.genesis.tick(now.at), now)
        entries, knows = self.replica.entries.values(), bool(self.genesis.plans)
        for record in self._selector.release(self.directory, entries, knows=knows, now=now.at):
            self._from_genesis(self.genesis.learn(record, now.at), now)
        self._apply_decisions(now)
        if due or self._unsettled:
            self._unsettled = False
            if not judged:  # The desired state must not rest on an earlier clock reading.
                self._view.check_time(now, is_slow=self._lag.is_slow)
            self._selector.track_rivals(self.directory, self.genesis.state, now.at)
            self._reconcile(now)
        self._deadline = min(
            self.replica.deadline,
            self.genesis.deadline,
            self._seals.deadline,
            self._publisher.deadline,
            self._paths.deadline,
            self._selector.deadline,
            *([Instant(now.at + RECHECK_S)] if self._view.clocks.hold is not None else []),
            *([now.at] if self._view.peers_changed else []),
        )
        self._backoff_until = Instant(now.at + reconcile_backoff_s(len(self.directory)))

    def _reconcile(self, now: Moment) -> None:
        """Update the desired state, seal secrets and publish records, if any input changed."""
        inputs = (
            self._view.version,
            self.genesis.state,
            self.standing,
            self.observed,
            self.facts,
            self._view.clocks.hold,
            self._selector.holds_back,
            now.wall_ms // 60_000,  # Limited tokens expire by date.
        )
        due = min(self._seals.deadline, self._publisher.deadline, self._selector.deadline)
        if inputs != self._reconciled_from or due <= now.at:
            self._reconciled_from = inputs
            self._lag.record_vip_holders(vip_holders_of(self.directory))
            self._apply_allow_list(now)
            self._update_desired_state(now)
            self._request_seals(now)
            self._publish(now)
            self._out += self._server_log.notes(self.directory, self.standing)
        self._write_all(self._publisher.due_links(self.directory, now.at), now)
        if self._shares_errors:
            errors = self._publisher.due_findings(self.directory, self.own_errors, now.at)
            self._write_all(errors, now)

    def _update_peers(self, now: Moment) -> None:
        """Pass the known and the reachable nodes to the bootstrap vote, if they changed."""
        present = self._view.update_liveness(now)
        self._out += self._view.reinstall_notes(present)
        self._out += self._paths.update_links(present, now.at)
        self._sites.update_sites(present)
        if (people := (self.directory.candidates(), present - {self.me})) != self._peers:
            self._peers = people
            self._from_genesis(self.genesis.update(*people, now.at), now)

    def _apply_decisions(self, now: Moment) -> None:
        """Apply new bootstrap and membership decisions, and recheck pending ledger entries."""
        state, records = self.genesis.state, len(self._view.records)
        before, self._state = self._state, state
        if (before, self._records) == (state, records):
            return
        self._unsettled = True
        if state.formed and before is not None and not before.formed:
            self._lag.record_formed()
        self.directory.name_seats(state.plan)
        wish, candidates = self.facts.role_wish, self.directory.candidates()
        self._out += genesis_notes(self.directory, before, state, wish=wish, candidates=candidates)
        self.standing, notes = derive_decided_state(
            self.directory, self.standing, state, self._view.records
        )
        self._out += notes
        if (self.genesis.plans, records) != (self._plans, self._records):
            self._plans, self._records = self.genesis.plans, records
            self._from_ledger(self.replica.reconsider(now), now)

    def _apply_allow_list(self, now: Moment) -> None:
        """Persist the newest allow-list, then have the mesh enforce it."""
        roll, rolls = self._view.update_allow_list(), self._view.allow_lists
        follow = SetAllowList(roll, rolls.copies(), rolls.given)
        if follow == self._follow:
            return
        self._follow = follow
        is_news = rolls.has_changed
        if roll is not None:
            own = f"node/{self.me}/{FOLLOWED}"
            self._from_ledger(self.replica.write(own, roll.digest, now, is_awaited=False), now)
        self._out.append(follow)
        if roll is not None and is_news:
            text = f"the token was rotated on {roll.by} (rotation {roll.number})"
            self._out.append(Note(kind="token_replaced", text=text, key=ALLOW_LIST_KEY))

    def _update_desired_state(self, now: Moment) -> None:
        wish, hold = self.facts.role_wish, self._view.clocks.hold
        known = self._selector.gate(self.directory, self.standing, self.genesis.state, now.at)
        sealed = self._view.sealed_for(self.standing)
        order = desired_state_for(
            self.directory,
            wish=wish,
            standing=known,
            sealed=sealed,
            hold=hold,
            was_rotated=self.roll is not None,
        )
        if order != self.order:
            self.order = order
            self._out.append(Apply(order))

    def _request_seals(self, now: Moment) -> None:
        sealed = self._view.sealed_for(self.standing)
        self._out += self._seals.due(
            self.directory,
            self.standing,
            written=self._view.sealed_secrets(self.standing.generation),
            holds_secrets=self.seat == "initialiser" or set(SERVER_SECRETS) <= sealed.keys(),
            now=now.at,
            access=self.observed.admin if self.observed is not None else None,
            copies=self._view.copies(self.standing.generation),
            given=self._view.allow_lists.given,
            wall_ms=now.wall_ms,
        )

    def _publish(self, now: Moment) -> None:
        record = k3s_record(
            seat=self.seat,
            standing=self.standing,
            order=self.order,
            observed=self.observed,
            stored=self.directory[self.me].k3s,
            wait=self.wait,
            now=now,
            k3s_ran=self._k3s_ran,
        )
        self._write_all(self._publisher.due_k3s(self.directory, record, now.at), now)

    def _write_all(self, records: Iterable[tuple[str, bytes]], now: Moment) -> None:
        for key, value in records:
            self._write(key, value, now)

    def _write(self, key: str, value: bytes, now: Moment) -> None:
        self._from_ledger(self.replica.write(key, value, now), now)

    def _from_ledger(self, effects: Iterable[ledger.Effect], now: Moment) -> None:
        for effect in effects:
            match effect:
                case ledger.KeepEntries(entries, forgotten):
                    self._out.append(Persist(entries=entries, forgotten=forgotten))
                    self._view.forget(forgotten)
                    for entry in entries:
                        self._on_entry(entry, now)
                case ledger.Transmit(peer, frame):
                    self._out.append(Send(peer, Channel.LEDGER, frame))
                case ledger.Reject():
                    self._out.append(effect)

    def _from_genesis(self, effects: Iterable[roles.Effect], now: Moment) -> None:
        for effect in effects:
            match effect:
                case roles.KeepVotes(rows):
                    self._out.append(Persist(votes=rows))
                case roles.SendTo(node, frame):
                    self._out.append(Send(node, Channel.GENESIS, frame))
                case roles.PublishDecision(key, value):
                    self._from_ledger(self.replica.offer(key, value, now), now)
                case ledger.Reject(peer):
                    self._view.malformed[peer] += 1
                    self._out.append(effect)

    def _on_entry(self, entry: Entry, now: Moment) -> None:
        self._unsettled = True
        self._out += self._view.apply_entry(entry)
        if entry.key == f"node/{entry.author}/{REPLACED}":
            self._stop_voting(now)
        record = entry.value if entry.key.startswith("genesis/") else None
        if record is not None and self._selector.may_apply(knows=bool(self.genesis.plans)):
            self._from_genesis(self.genesis.learn(record, now.at), now)

    # Callbacks with which the ledger authorises an entry. None means "not known yet". An answer
    # never changes from yes to no.

    def _is_proven(self, key: str, value: bytes) -> bool | None:
        network_id, quorum = self.network_id, self.bounds.quorum
        if key.startswith("genesis/"):
            return verify_record(value, key=key, network_id=network_id, quorum=quorum) is None
        try:
            record = read_seats(key, value, network_id=network_id).record
        except BadRecord:
            return False
        return validate(record, self.genesis.plans, self._view.records)[0]

    def _held_seat(self, node: NodeId) -> bool | None:
        return True if node in self.served else None  # A former server's entries stay valid.
