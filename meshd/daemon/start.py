"""Daemon startup: open all resources in a safe order, then start the tasks.

The order is lock, state, network. So a second daemon, a damaged disk or a bad configuration aborts
the start before any peer is contacted.
"""

from __future__ import annotations

import os
import random
import socket
import sys
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import trio
from structlog.typing import FilteringBoundLogger

from ledger import BadEntry, Entry, decode_entry
from meshd import __version__
from meshd.api import open_sockets, serve_api
from meshd.config import Settings, load_settings, secrets_of
from meshd.daemon.driver import INBOX_EVENTS_MAX, Driver, NodeRef
from meshd.daemon.handlers.explain_context import read_explain_context
from meshd.daemon.handlers.operations import CommandHandler
from meshd.daemon.handlers.queries import QueryHandler
from meshd.daemon.handlers.tokens import TokenHandler
from meshd.daemon.maintenance import build_maintenance
from meshd.daemon.mesh import build_mesh, membership_of, watch_relay
from meshd.daemon.overlay import Overlay
from meshd.daemon.resources import Resources
from meshd.daemon.sd_notify import notify_service_manager
from meshd.daemon.shutdown import stop_on_signal
from meshd.daemon.tasks.cluster_checks import watch_cluster
from meshd.daemon.tasks.console import ConsoleBanner
from meshd.daemon.tasks.error_broadcast import ErrorSender
from meshd.daemon.tasks.facts import FactsCollector, watch_facts
from meshd.daemon.tasks.health_checks import run_health_checks
from meshd.daemon.tasks.history import record_history
from meshd.daemon.tasks.hosts_file import sync_hosts_file
from meshd.daemon.tasks.kubelet_heartbeats import watch_kubelets
from meshd.daemon.tasks.node_address import AddressSelector
from meshd.daemon.tasks.readdress import readdress_on_move
from meshd.daemon.tasks.time_sync import watch_own_clock
from meshd.domain.events import Event
from meshd.domain.records import Facts
from meshd.errors import MeshdError, error_text, rejoin_fix
from meshd.health.machine import MachineChecks
from meshd.health.network.flannel import FlannelAddressCheck
from meshd.health.network.forwarding import ForwardingCheck
from meshd.health.network.k3s_ports import PortCheck
from meshd.health.network.mesh_ports import mesh_port_check
from meshd.health.network.nat import NatCheck
from meshd.health.network.vip import VipConflictCheck
from meshd.health.registry import CheckContext, DaemonParts
from meshd.health.startup import config_findings, volatile_state_findings
from meshd.health.token_expiry import refuse_expired_token
from meshd.host.clock import read_instant, read_moment
from meshd.host.hardening import keep_memory_private
from meshd.host.machine import read_hostname
from meshd.host.state_dir import locked_state_dir
from meshd.k3s.apply.leave import remove_leave_record
from meshd.k3s.controller import K3sCluster
from meshd.k3s.datadir.adoption import read_adoption
from meshd.k3s.datadir.credentials import SecretStore
from meshd.k3s.datadir.markers import in_formed_cluster
from meshd.k3s.datadir.paths import K3sPaths
from meshd.k3s.failover.controller import run_failover
from meshd.k3s.install.release.store import FileStore
from meshd.k3s.launch.settings import AppliedSettings
from meshd.mesh.auth.keyring import Keyring
from meshd.mesh.file_transfer import FileTransfer
from meshd.node import Newcomer, Node, RelayWishes
from meshd.observe import DaemonLog, open_log, shown_at_the_end
from meshd.observe.metrics import Counters
from meshd.status.model import ReportStatus
from meshd.status.topology import build_topology
from meshd.storage import Saved, SqliteStore
from meshd.storage.identity import (
    RETURNING,
    Identity,
    clone_advice,
    hardware_identifiers,
    load_identity,
    new_identity,
    node_name_of,
    restore_set_aside,
    restrict_key_mode,
    save_identity,
    set_aside_if_cloned,
)
from roles import Finding
from roles.membership.allow_list import read_allow_list

if TYPE_CHECKING:
    from meshd.daemon.tasks.fleet_report import Reporter

Tasks = dict[str, Callable[[], Awaitable[object]]]


def run_daemon(*, config: Sequence[Path], state_dir: Path, run_dir: Path) -> int:
    """Run the daemon until SIGTERM or SIGINT. k3s keeps running afterwards.

    Args:
        config: cloud-config files or directories; empty for the default directories.
        state_dir: holds the identity, the votes and the database; must survive a power cut.
        run_dir: holds the local API's sockets.

    Returns:
        The exit code. Errors for the operator have been printed to stderr.
    """
    keep_memory_private()
    counters = Counters(started_at=read_moment().at)
    try:
        if _finish_release(state_dir):
            return 0
        formed = in_formed_cluster(state_dir)
        settings = load_settings(config or None, os.environ, formed=formed)
        log, daemon_log = open_log(settings.log_level, os.environ, clock=read_instant)
        daemon_log.hide(*secrets_of(settings))
        with locked_state_dir(state_dir):
            opened = _open_resources(settings, state_dir, log, daemon_log, counters)
            try:
                remove_leave_record(state_dir)
                trio.run(_serve, opened, run_dir, open_sockets(run_dir))
            finally:
                opened.store.close()
    except MeshdError as error:
        return _print_error(error)
    except ExceptionGroup as group:  # From a nursery.
        found, bugs = group.split(MeshdError)
        if found is None or bugs is not None:
            raise
        return max(_print_error(error) for error in _leaves(found))
    return 0


def _finish_release(state_dir: Path) -> bool:
    """Finish a `meshd release` that a power cut interrupted; return whether there was one."""
    if not os.access(state_dir, os.X_OK):
        return False
    if (record := read_adoption(state_dir)) is None or record.stage != "releasing":
        return False
    from meshd.k3s.apply.adoption import switch, units  # noqa: PLC0415  # Rarely used.

    try:
        with locked_state_dir(state_dir):
            switch.finish_release(state_dir, K3sPaths())
        units.systemctl("stop", "--no-block", "meshd.service")
    except OSError as error:
        raise MeshdError("MESH-7065", f"a system call failed: {error_text(error)}") from error
    return True


def _leaves(group: ExceptionGroup[MeshdError]) -> Iterator[MeshdError]:
    for error in group.exceptions:
        yield from _leaves(error) if isinstance(error, ExceptionGroup) else [error]


def _print_error(error: MeshdError) -> int:
    # Print directly: the log may not be open yet, and the user who started the daemon reads this.
    print(shown_at_the_end(error, os.environ), file=sys.stderr)  # noqa: T201
    return error.exit_code


def _open_resources(
    settings: Settings,
    state_dir: Path,
    log: FilteringBoundLogger,
    daemon_log: DaemonLog,
    counters: Counters,
) -> Resources:
    """Open and validate this machine's local state: identity, database and secrets."""
    health = [*config_findings(settings)]
    identifiers = hardware_identifiers(os.environ)
    if restore_set_aside(state_dir):
        log.info("state_taken_back", text=f"restored {state_dir / RETURNING}, as requested")
    if (cloned := set_aside_if_cloned(state_dir, identifiers)) is not None:
        health.append(_warning("MESH-2013", cloned, clone_advice(state_dir)))
    if (exposed := restrict_key_mode(state_dir)) is not None:
        fix = "no action is needed, unless an untrusted user had access to this machine. If so, "
        fix += rejoin_fix(state_dir)
        health.append(_warning("MESH-2031", exposed, fix))
    is_new = load_identity(state_dir) is None
    if is_new:
        refuse_expired_token(settings.network, wall_ms=read_moment().wall_ms)
    identity, store = _open_state(state_dir, settings.network.network_id)
    volatile = tuple(volatile_state_findings(state_dir))
    daemon_log.name_node(identity.node_id)
    candidacy = SecretStore(state_dir)
    daemon_log.hide(identity.private_key.private_bytes_raw(), *candidacy.secrets().tokens)
    return Resources(
        settings=settings,
        state_dir=state_dir,
        identity=identity,
        candidacy=candidacy,
        keyring=Keyring(
            settings.network, identity.node_id, identity.sealing_key, hide=daemon_log.hide
        ),
        identifiers=identifiers,
        health=(*health, *volatile),
        may_vote=not volatile and settings.network.capability == "vote",
        is_new=is_new,
        log=log,
        daemon_log=daemon_log,
        counters=counters,
        store=store,
    )


def _open_state(state_dir: Path, network: str) -> tuple[Identity, SqliteStore]:
    """Load or create the identity and its database, in an order that never loses a vote.

    The database is made durable before the key, since a key without a database has lost its votes.
    """
    path = state_dir / "meshd.db"
    if (identity := load_identity(state_dir)) is not None:
        return identity, SqliteStore.open(path, owner=identity.node_id, network=network)
    identity = new_identity()
    store = SqliteStore.create(path, owner=identity.node_id, network=network)
    save_identity(state_dir, identity)
    return identity, store


def _warning(code: str, message: str, fix: str) -> Finding:
    return Finding(code=code, severity="warning", text=message, fix=fix)


async def _serve(opened: Resources, run_dir: Path, sockets: Sequence[socket.socket]) -> None:
    """Run all tasks until a signal arrives or a task fails."""
    daemon = _Daemon(opened, run_dir)
    async with trio.open_nursery() as nursery:
        for name, task in daemon.early_tasks(nursery.cancel_scope).items():
            nursery.start_soon(task, name=name)
        addresses = await nursery.start(daemon.mesh.run, daemon.events, name="mesh")
        _log_listening(opened, addresses)
        for name, task in daemon.tasks(daemon.build_driver(addresses), sockets).items():
            nursery.start_soon(task, name=name)


class _Daemon:
    """The daemon's parts and their tasks.

    The node's first facts contain the mesh's addresses, so the driver is built last, once the mesh
    listens. The parts that are built before it reach the node through `ref`.
    """

    def __init__(self, opened: Resources, run_dir: Path) -> None:
        settings, identity, state_dir = opened.settings, opened.identity, opened.state_dir
        self.opened, self.run_dir, self.ref = opened, run_dir, NodeRef()
        self.events, self.inbox = trio.open_memory_channel[Event](INBOX_EVENTS_MAX)
        self.mesh = mesh = build_mesh(opened)
        # Load the stored allow-list before any peer can be admitted.
        entries = _decode_entries(opened, opened.store.load())
        mesh.follow(*read_allow_list(entries, identity.node_id, opened.keyring.ticket))
        self.transfer = FileTransfer(mesh, FileStore(state_dir).shared_path)
        self.address = AddressSelector(settings, self._planned_ip)
        self.overlay = Overlay(settings, mesh, state_dir, ref=self.ref, counters=opened.counters)
        self.nat = NatCheck(
            lambda: mesh.seen, lambda: settings.role != "none" and not self.overlay.is_used
        )
        self.cluster = K3sCluster(
            settings=settings,
            node_id=identity.node_id,
            node_name=lambda: node_name_of(read_hostname(), identity.signer.public_key),
            node_ip=self.address.settled,
            state_dir=state_dir,
            run_dir=run_dir,
            secrets=opened.candidacy.secrets,
            sealing_key=identity.sealing_key,
            clock=read_moment,
            hide=opened.daemon_log.hide,
        )
        self.machine = MachineChecks(
            settings=settings,
            cluster=self.cluster,
            node=identity.node_id,
            is_new=opened.is_new,
            on_overlay=lambda: self.overlay.is_used,
            state_dir=state_dir,
        )
        self.facts = FactsCollector(
            settings=settings,
            identity=identity,
            candidacy=opened.candidacy,
            address=self.address,
            stale_vip=self.machine.stale_vip,
            keyring=opened.keyring,
            identifiers=opened.identifiers,
            may_vote=opened.may_vote,
            node_name=lambda: self.cluster.node_name(self.ref.plan()),
            overlay=self.overlay,
            stands_by=self.cluster.stands_by,
            applied=AppliedSettings(state_dir).read,
        )

    def _planned_ip(self) -> str | None:
        return self.machine.planned_ip(self.ref.plan())

    def _blocked(self) -> str | None:
        """Return why this machine is ineligible as a server, or None."""
        found = self.machine.blocked(self.ref.plan()) or self.overlay.blocked
        return self.mesh.blocked or found or self.address.pending_reason() or self.nat.blocked

    def build_driver(self, addresses: Sequence[str]) -> Driver[Node]:
        """Build the driver and its node, and make them available to the other parts."""
        opened = self.opened
        self.ref.driver = driver = Driver(
            build=lambda facts: _build_node(opened, facts, k3s_runs=self.cluster.runs),
            facts=self.facts.read(addresses, self._blocked()),
            mesh=self.mesh,
            cluster=self.cluster,
            store=opened.store,
            log=opened.log,
            read_moment=read_moment,
            counters=opened.counters,
            inbox=self.inbox,
            events=self.events,
        )
        driver.cache.set_health("start", opened.health)  # For requests before the first check.
        self.mesh.sites.read_view = lambda: membership_of(driver.node)
        return driver

    def early_tasks(self, scope: trio.CancelScope) -> Tasks:
        """Return the tasks that start before the mesh listens. A signal cancels `scope`."""
        opened, ref = self.opened, self.ref
        return {
            "signals": partial(stop_on_signal, scope, opened.log, opened.state_dir, ref),
            "VIP probe": partial(self.machine.watch_vip, ref.plan),
            "error broadcast": partial(ErrorSender(self.mesh, self.events).run, ref),
        }

    def tasks(self, driver: Driver[Node], sockets: Sequence[socket.socket]) -> Tasks:
        """Return the tasks that need the driver, in start order."""
        opened, mesh, cluster, events = self.opened, self.mesh, self.cluster, self.events
        settings, log, hide = opened.settings, opened.log, opened.daemon_log.hide
        queries = QueryHandler(
            driver,
            opened.store,
            read_moment=read_moment,
            counters=opened.counters,
            read_context=partial(read_explain_context, settings, mesh),
            admin_kubeconfig=cluster.admin_kubeconfig.file,
            failover=settings.failover,
        )
        tokens = TokenHandler(
            driver, cluster.membership, opened.keyring, settings, hide=hide, read_moment=read_moment
        )
        agent = build_maintenance(opened, driver, events, cluster, self.transfer)
        commands = CommandHandler(driver, cluster, tokens, agent, read_moment=read_moment)
        banner, reporter = ConsoleBanner(self.run_dir), _new_reporter(opened, driver)
        checked = self._check_context(driver, reporter)
        return {
            "driver": driver.run,
            "history": partial(
                record_history, driver, opened.store, banner, read_moment=read_moment
            ),
            "relay": partial(watch_relay, mesh.relay, opened.counters, driver.log_event),
            "k3s": partial(cluster.run, events),
            "maintenance": agent.run,
            "kubelet Leases": partial(watch_kubelets, driver, events),
            "cloud-config stages": partial(cluster.stages.run, driver.log_event),
            "failover": partial(
                run_failover, settings.failover, driver, events, K3sPaths(), cluster.take_over_vip
            ),
            "facts": partial(
                watch_facts, self.facts, self._blocked, driver, mesh, events, log=log, hide=hide
            ),
            "overlay": self.overlay.run,
            "hosts file": partial(sync_hosts_file, settings, driver, events),
            "cluster probes": partial(watch_cluster, settings, driver, events),
            "clock": partial(watch_own_clock, events),
            **({} if reporter is None else {"fleet reports": reporter.run}),
            "health checks": partial(run_health_checks, checked, opened, driver, events),
            "readdress": partial(readdress_on_move, driver, commands.reset, log),
            "workloads": partial(queries.workloads.run, driver),
            "API": partial(serve_api, queries, commands, sockets),
            "sd_notify": partial(notify_service_manager, self.run_dir / "meshd.sock"),
        }

    def _check_context(self, driver: Driver[Node], reporter: Reporter | None) -> CheckContext:
        settings, paths = self.opened.settings, K3sPaths()
        parts = DaemonParts(
            read_node=lambda: driver.node,
            read_facts=lambda: driver.cache.facts,
            mesh=self.mesh,
            cluster=self.cluster,
            nat=self.nat,
            mesh_ports=mesh_port_check(lambda: driver.node, self.mesh, settings),
            ports=PortCheck(self.events),
            forwarding=ForwardingCheck(),
            vip_conflict=VipConflictCheck(),
            flannel=FlannelAddressCheck(settings, paths),
            startup_findings=self.opened.startup_findings,
            overlay_findings=self.overlay.health,
            report_findings=tuple if reporter is None else reporter.health,
        )
        state_dir = self.opened.state_dir
        return CheckContext(
            settings=settings, state_dir=state_dir, paths=paths, machine=self.machine, parts=parts
        )


def _new_reporter(opened: Resources, driver: Driver[Node]) -> Reporter | None:
    """Return the client of the fleet server, or None if no fleet server is configured."""
    if opened.settings.report_to is None:
        return None
    from meshd.daemon.tasks.fleet_report import Reporter, ReportSource  # noqa: PLC0415  # Rarely used.

    source = ReportSource(
        topology=lambda: build_topology(driver.node, read_moment()),
        changed=driver.history_grew,
        secrets=lambda: opened.keyring.lineage,
    )
    reporter = Reporter(opened.settings, source, read_moment=read_moment)
    opened.counters.reports = lambda: ReportStatus(
        taken_ms=reporter.accepted_ms, problem=reporter.problem
    )
    return reporter


def _build_node(opened: Resources, facts: Facts, *, k3s_runs: bool = True) -> Node:
    """Build the node from the state on disk."""
    saved = opened.store.load()
    network_id = opened.settings.network.network_id
    return Node(
        network_id=network_id,
        signer=opened.identity.signer,
        bounds=opened.settings.bounds,
        facts=facts,
        vip=opened.settings.vip,
        rng=random.Random(os.urandom(16)),  # noqa: S311  # For jitter and choices, not for secrets.
        now=read_moment(),
        entries=_decode_entries(opened, saved),
        votes=saved.votes,
        repair_after_s=opened.settings.repair_after_s,
        newcomer=Newcomer(root=opened.settings.network.cluster),
        cluster_name=opened.settings.cluster_name,
        k3s_runs=k3s_runs,
        fleet_url=opened.settings.report_to and opened.settings.report_to.partition("#")[0],
        relaying=RelayWishes(
            named=opened.settings.relays, control_plane=opened.settings.relayed_control_plane
        ),
    )


def _decode_entries(opened: Resources, saved: Saved) -> list[Entry]:
    entries = []
    for encoded in saved.entries:
        try:
            entries.append(decode_entry(encoded, opened.settings.network.network_id))
        except BadEntry as error:
            # Peers restore the entry. If it is our own, the disk is untrusted and voting ends.
            opened.log.warning("damaged_entry_dropped", reason=str(error))
    return entries


def _log_listening(opened: Resources, addresses: Sequence[str]) -> None:
    opened.counters.mark_stage("listening", read_moment().at)
    opened.log.info(
        "listening",
        text=f"meshd is listening on {read_hostname()}",
        version=__version__,
        network=opened.settings.network.network_id,
        addresses=list(addresses),
    )
