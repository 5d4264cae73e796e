"""Keep this node's published facts up to date: hardware, addresses and candidate cluster secrets.

Invariant: new secrets are on disk, redacted from the log and usable by k3s before being published.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache

import msgspec
import trio

from ledger import NodeId
from meshd import __version__
from meshd.config import Settings, derive
from meshd.daemon.driver import Driver, Log
from meshd.daemon.overlay import Overlay
from meshd.daemon.tasks.node_address import AddressSelector, peer_addresses
from meshd.daemon.tasks.resource_usage import ResourceUsage
from meshd.domain.contracts import EventSink, Mesh
from meshd.domain.events import FactsObserved
from meshd.domain.k3s_flags import Pairs
from meshd.domain.records import PROTOCOL_MAX, Facts
from meshd.errors import MeshdError
from meshd.health.stale_vip import StaleVipCheck
from meshd.health.vip_interface import interface_for_vip
from meshd.host.clock import read_moment
from meshd.host.cpu_speed import slowdown
from meshd.host.launcher import build_time
from meshd.host.machine import cpu_count, memory_mib, read_hostname
from meshd.host.pacing import next_poll
from meshd.k3s.datadir.credentials import SecretStore
from meshd.mesh.auth.keyring import Keyring
from meshd.node import Node, marks_of
from meshd.node.machine_identity import with_lookalikes
from meshd.storage.identity import Identity, display_names, hardware_keys, machine_id_digest
from roles import Finding
from roles.membership.token_limits import limits_in

FACTS_INTERVAL_S = 5.0  # Poll interval of the node address; mesh changes also trigger a poll.
FAST_POLL_S = 0.5
"""Poll interval for nodes with this machine's hardware id, which all must know before the bootstrap
vote, and for network changes while the node's interface is undecided.
"""

RELAY_MEMORY_MIN_MIB = 512
"""k3s' minimum for a worker (docs.k3s.io). A relay uses up to 40 MiB more than other nodes."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FactsCollector:
    """Collector of the facts that this node publishes about itself."""

    settings: Settings
    identity: Identity
    candidacy: SecretStore
    address: AddressSelector
    stale_vip: StaleVipCheck
    keyring: Keyring
    identifiers: tuple[str, ...]  # Hardware identifiers.
    may_vote: bool
    node_name: Callable[[], str]  # Returns the name of this machine's Kubernetes Node.
    overlay: Overlay
    applied: Callable[[], Pairs] = tuple  # Returns the k3s server's applied changeable settings.
    stands_by: Callable[[], bool] = bool
    usage: ResourceUsage = field(default_factory=ResourceUsage)

    def read(self, addresses: Sequence[str], blocked: str | None) -> Facts:
        """Return this machine's current facts."""
        settings, bounds = self.overlay.settings, self.settings.bounds
        secrets = self.candidacy.secrets()
        shared = self.keyring.oldest_secret
        marks = _fingerprints(shared, self.identifiers, self.identity.node_id)
        found = self.address.current()
        own_ip = None if found is None else found.ip
        node_name = self.node_name()
        name, hostname = display_names(read_hostname(), node_name)
        self.usage.update(read_moment())
        return Facts(
            name=name,
            hostname=hostname,
            node_name=node_name,
            node_ip=self.overlay.ip if self.overlay.is_used else own_ip,
            overlay=self.overlay.ip,
            addresses=tuple(addresses),
            sealing_key=self.identity.sealing_key.public_key().public_bytes_raw(),
            memory_mib=memory_mib(),
            cpus=cpu_count(),
            role_wish=settings.role,
            may_vote=self.may_vote,
            bound=bounds.bound,
            nodes_max=bounds.nodes_max,
            quorum=bounds.quorum,
            control_plane=bounds.control_plane,
            settings_hash=settings.settings_hash(),
            settings=settings.unusual_settings(),
            applied=self.applied(),
            ca_hash=secrets.ca_hash,
            token_commitment=secrets.token_commitment,
            fingerprint=tuple(marks),
            proofs=tuple(marks.values()),
            machine_id=machine_id_digest(shared),
            ticket=self.keyring.ticket,
            vip=settings.vip,
            vip_interface=interface_for_vip(settings.kubevip, found),
            vip_on=self.stale_vip.interface,
            software=f"meshd {__version__}",
            build=build_time() or msgspec.UNSET,
            protocol_max=PROTOCOL_MAX,
            fuse=True,  # meshd.supervisor runs a lease watchdog beside every k3s that it starts.
            blocked=blocked,
            standby=self.stands_by() or msgspec.UNSET,
            relays=acts_as_relay(settings, {name, hostname, node_name}),
            booted_s=self.usage.booted_s,
            disk_gib=self.usage.disk_gib,
            disk_used_percent=self.usage.disk_used_percent,
        )


@cache
def _fingerprints(secret: bytes, identifiers: tuple[str, ...], node: NodeId) -> Mapping[str, bytes]:
    """Return the hardware fingerprints, each with its proof of possession."""
    return marks_of(hardware_keys(derive(secret, "meshd hardware v1"), identifiers), node)


def acts_as_relay(settings: Settings, names: Collection[str]) -> bool:
    """Return whether this machine, known by `names`, acts as a relay for other members."""
    if settings.relay_service != "auto":
        return settings.relay_service == "always"
    named = not settings.relays or not set(settings.relays).isdisjoint(names)
    return named and memory_mib() >= RELAY_MEMORY_MIN_MIB


async def watch_facts(
    source: FactsCollector,
    blocked: Callable[[], str | None],
    driver: Driver[Node],
    mesh: Mesh,
    events: EventSink,
    *,
    log: Log,
    hide: Callable[[str], None],
) -> None:
    """Send this node's facts to the core when they change, on a netlink event or a periodic poll.

    Each poll also replaces candidate secrets that an abandoned bootstrap plan has used.
    """
    published = driver.cache.facts
    addresses = published.addresses
    while True:
        refused = await _renew_secrets(source.candidacy, driver.node, log=log, hide=hide)
        await driver.cache.report("secrets", refused, events)
        plan = driver.node.standing.plan
        joins = plan is not None
        servers = [one.node_ip for one in plan.seats] if plan and plan.network == "lan" else []
        peers = peer_addresses(driver.node)
        message = await source.address.probe(peers, joins=joins, servers=servers)
        if message is not None:
            log.info("node_address", text=message)
        await source.overlay.reconcile()
        facts = source.read(addresses, blocked())
        facts = msgspec.structs.replace(facts, met=published.met, beside=published.beside)
        facts = with_lookalikes(driver.node.directory, facts)
        if facts != published:
            await events.send(FactsObserved(facts))
            published = facts
        due = next_poll(FACTS_INTERVAL_S) if joins else trio.current_time() + FACTS_INTERVAL_S
        with trio.move_on_at(due):
            addresses = await _wait_for_change(source, mesh, driver.node, published) or addresses


async def _wait_for_change(
    source: FactsCollector, mesh: Mesh, node: Node, published: Facts
) -> tuple[str, ...] | None:
    """Wait for a change that affects the facts. Return the mesh's addresses if they changed.

    Return None for any other change: a node with this machine's hardware id appears, a node with a
    limited token receives the current secret, or a plan is decided that may unblock this node.
    While the node address is undecided, any change of the ledger or the peers counts.
    """
    undecided = source.address.pending_reason() is not None or source.overlay.is_provisional
    known, is_guest = _network_view(node), limits_in(published.ticket) is not None
    awaits_plan = published.blocked is not None and node.standing.plan is None
    if node.standing.formed and not (undecided or is_guest):
        return await mesh.addresses_changed()
    while with_lookalikes(node.directory, published) == published and (
        not undecided or _network_view(node) == known
    ):
        if is_guest and not source.keyring.is_guest:
            return None  # This node now has a regular ticket.
        if awaits_plan and node.standing.plan is not None:
            return None
        with trio.move_on_after(FAST_POLL_S * (1 if node.standing.plan is None else slowdown())):
            return await mesh.addresses_changed()
    return None


def _network_view(node: Node) -> tuple[object, ...]:
    return node.replica.root, node.replica.caught_up, frozenset(node.directory.present())


async def _renew_secrets(
    candidacy: SecretStore, node: Node, *, log: Log, hide: Callable[[str], None]
) -> tuple[Finding, ...]:
    """Replace the candidate secrets if an abandoned plan used them. Return errors as findings."""
    spent = node.genesis.state.spent
    if candidacy.secrets().ca_hash not in spent:
        return ()
    try:
        await trio.to_thread.run_sync(candidacy.renew, spent)
    except MeshdError as error:
        return (error.finding,)
    for token in candidacy.secrets().tokens:
        hide(token)
    log.info("secrets_renewed", reason="an abandoned cluster bootstrap used the old secrets")
    return ()
