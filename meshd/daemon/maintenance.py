"""Construction of the maintenance agent and controller, and their wiring to the node and mesh."""

from __future__ import annotations

import platform
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import trio
from msgspec import structs

from meshd.daemon.driver import Driver
from meshd.daemon.resources import Resources
from meshd.domain.contracts import EventSink
from meshd.domain.events import PublishRecord
from meshd.domain.maintenance import MaintenanceRecord
from meshd.errors import MeshdError
from meshd.host.clock import read_moment
from meshd.k3s.controller import K3sCluster
from meshd.k3s.datadir.paths import K3sPaths
from meshd.k3s.install.release.fetcher import Fetcher, Peer
from meshd.k3s.install.release.store import FileStore
from meshd.k3s.maintenance.agent import MaintenanceAgent
from meshd.k3s.maintenance.controller import MaintenanceController
from meshd.k3s.maintenance.installer import Installer, web_of
from meshd.mesh.file_transfer import FileTransfer
from meshd.node import Node
from meshd.node.membership.maintenance import record_of
from roles import Finding

PROGRESS_INTERVAL_S = 2.0
"""Minimum interval between records that differ only in the bytes received."""


def build_maintenance(
    opened: Resources,
    driver: Driver[Node],
    events: EventSink,
    cluster: K3sCluster,
    transfer: FileTransfer,
) -> MaintenanceAgent:
    """Build this machine's agent, and attach the controller to the membership controller."""
    settings, paths, access = opened.settings, K3sPaths(), _NodeAccess(driver, events)
    fetcher = Fetcher(
        me=opened.identity.node_id,
        architecture="arm64" if platform.machine() == "aarch64" else "amd64",
        source=settings.k3s_source,
        signers=settings.signers,
        store=FileStore(opened.state_dir),
        web=partial(web_of, settings),
        transfer=transfer,
        peers=access.peers,
    )
    installer = Installer(fetcher, paths, opened.state_dir, cluster.wake, access.log_event)
    agent = MaintenanceAgent(access, cluster, installer, paths, settings.k3s_version)
    controller = MaintenanceController(
        lambda: driver.node, read_moment, agent.give_order, has_failover=settings.failover.is_on
    )
    cluster.membership.maintain = controller.reconcile
    return agent


@dataclass(slots=True)
class _NodeAccess:
    driver: Driver[Node]
    events: EventSink
    _published_at: float = 0.0
    _turns: int = 0

    @property
    def node(self) -> Node:
        return self.driver.node

    async def wait_for_change(self) -> None:
        if self._turns == self.driver.turns:
            await self.driver.turned.park()
        self._turns = self.driver.turns

    async def publish(self, record: MaintenanceRecord, findings: Iterable[Finding]) -> None:
        await self.driver.cache.report("maintenance", findings, self.events)
        stored, now = self.node.directory[self.node.me].maintenance, trio.current_time()
        is_recent = now - self._published_at < PROGRESS_INTERVAL_S
        if record != stored and not (is_recent and _is_progress(stored, record)):
            self._published_at = now
            await self.events.send(PublishRecord("maintenance", record))

    async def log_event(self, kind: str, text: str) -> None:
        with suppress(MeshdError):  # Status reports disk errors.
            await self.driver.log_event(kind, text)

    def peers(self) -> list[Peer]:
        directory = self.node.directory
        site = directory[directory.me].location.site
        return [
            Peer(one.node, one.name, one.location.site == site, record)
            for one in directory.here()
            if one.node != directory.me and (record := record_of(one)) is not None
        ]


def _is_progress(old: MaintenanceRecord | None, new: MaintenanceRecord) -> bool:
    if old is None or old.fetch is None or new.fetch is None:
        return False
    return old.fetch.sender == new.fetch.sender and structs.replace(old, fetch=new.fetch) == new
