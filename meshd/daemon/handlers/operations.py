"""Handlers of the operator's state-changing requests. Implements `meshd.api.Commands`.

Each request is validated here against the node's current state, whatever an earlier dry run showed.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict

import msgspec
import trio

from ledger import Moment
from meshd.api import ExcludeRequest, ResetRequest
from meshd.daemon.driver import Driver
from meshd.daemon.handlers.maintenance import PowerHandler
from meshd.daemon.handlers.tokens import TokenHandler, k3s_unavailable
from meshd.daemon.handlers.upgrade import UpgradeHandler
from meshd.domain.events import PublishRecord
from meshd.domain.reset import Reset
from meshd.domain.text import join_names
from meshd.errors import MeshdError, UsageError
from meshd.explain import named
from meshd.host.machine import read_address_problem
from meshd.k3s.controller import K3sCluster
from meshd.k3s.datadir.markers import Database
from meshd.k3s.maintenance.agent import MaintenanceAgent
from meshd.node import Node, SeatsWanted, propose_exclusion, propose_reset, wished
from roles.membership.repair_state import MembershipState

USER_LENGTH_MAX = 100

COMMIT_TIMEOUT_S = 8.0
"""Shorter than the CLI's request timeout of 10 s."""


class CommandHandler:
    """Handlers that exclude voters before bootstrap, and later reset etcd or change the servers."""

    def __init__(
        self,
        driver: Driver[Node],
        cluster: K3sCluster,
        tokens: TokenHandler,
        agent: MaintenanceAgent,
        *,
        read_moment: Callable[[], Moment],
    ) -> None:
        self.tokens = tokens
        self.upgrades = UpgradeHandler(driver, agent)
        self.power = PowerHandler(driver, cluster.membership, agent)
        self._driver = driver
        self._cluster = cluster
        self._read_moment = read_moment

    async def prepare_shutdown(self) -> dict[str, object]:
        """Hand this machine's duties over to other servers, and stop k3s before a shutdown."""
        return asdict(await self._cluster.prepare_shutdown())

    async def exclude(self, wanted: ExcludeRequest) -> dict[str, object]:
        """Durably exclude voters from the bootstrap vote on this node, or undo an exclusion.

        Raises:
            NoSuchNode: a name matches no node, or several.
            MeshdError: the request is not allowed, or the disk write timed out.
        """
        node = self._driver.node
        directory = node.directory
        names = {known.node: known.name for known in directory}
        names |= {one: names.get(one, one[-8:]) for one in directory[node.me].excludes}
        found = propose_exclusion(
            directory,
            node.standing,
            node.bounds,
            named={named(names, one) for one in wanted.nodes},
            undo=wanted.undo,
            all_but=wanted.all_but,
            disks_kept=wanted.disks_kept,
        )
        if found.changed and not wanted.dry_run:
            with trio.move_on_after(COMMIT_TIMEOUT_S) as scope:
                await self._driver.submit(PublishRecord("excludes", found.record))
                words = "readmitted to the vote" if wanted.undo else "excluded from the vote"
                who = join_names(names[one] for one in found.changed)
                await self._driver.log_event("voters_excluded", f"{who} {words} by an operator")
            if scope.cancelled_caught:
                raise MeshdError(
                    "MESH-2030",
                    "writing the change to disk timed out",
                    fix="check the disk in `meshd status`, then try again",
                )
        return {
            "node": names[node.me],
            "changed": [names[one] for one in found.changed],
            "excluded": [names[one] for one in found.excludes],
            "voting": [names[one] for one in found.voting],
            "lacking": [names[one] for one in found.lacking],
            "quorum": node.genesis.state.quorum,
            "machines_max": None if node.bounds.is_open else 2 * node.bounds.quorum - 1,
        }

    async def reset(self, wanted: ResetRequest) -> dict[str, object]:
        """Return a preview of an etcd cluster reset, and start it if the cluster id was given.

        Raises:
            MeshdError: the reset is not allowed.
        """
        try:
            database = await trio.to_thread.run_sync(self._cluster.database, wanted.snapshot)
        except OSError as error:
            raise _disk_error(error) from error
        # No `await` from here on, so the state cannot change between validation and start.
        node = self._driver.node
        proposal = propose_reset(
            node.directory,
            node.standing,
            api_answers=node.observed is not None and node.observed.endpoint is not None,
            confirm_dead=wanted.confirm_dead,
            readdress=wanted.readdress,
            restores=wanted.snapshot is not None,
            rolls_back=wanted.roll_back,
        )
        database = self._check_database(database, proposal)
        if self._cluster.reset_under_way is not None:
            raise MeshdError("MESH-4026", "a reset is already in progress on this machine")
        if node.order.seat not in ("initialiser", "server"):
            raise MeshdError(
                "MESH-4020",
                "this machine cannot run a server yet; it is still waiting: "
                f"{node.waiting_for or 'it has just started'}",
                fix="try again in a few seconds; `meshd explain join` shows details",
            )
        if wanted.cluster_id is not None:
            self._begin_reset(proposal, wanted)
        preview = self._preview_reset(node, proposal, database)
        return preview | {"begun": wanted.cluster_id is not None}

    async def change_seats(self, wanted: SeatsWanted) -> dict[str, object]:
        """Store the requested control-plane change, and return the target size and the servers.

        Raises:
            MeshdError: the change is not allowed, or k3s cannot accept it now.
        """
        node = self._driver.node

        def change(membership: MembershipState) -> MembershipState:
            made = wished(node.directory, node.standing, membership, wanted)
            return membership if wanted.dry_run else made

        if node.standing.plan is None or node.standing.plan.seat_of(node.me) is None:
            change(MembershipState(target=1))  # Raises an error that names the servers to use.
        membership = await self._cluster.membership.edit(change)
        if membership is None:
            raise k3s_unavailable()
        seats = node.standing.plan.seats if node.standing.plan is not None else ()
        return {
            "control_plane": wanted.control_plane or membership.target,
            "seats": [node.directory.name(seat.node) for seat in seats],
            "begun": not wanted.dry_run,
        }

    def reset_progress(self) -> dict[str, object]:
        """Return the progress of the running etcd cluster reset, and the last one's outcome."""
        under_way, last = self._cluster.reset_under_way, self._cluster.last_reset
        return {
            "stage": under_way.stage if under_way is not None else None,
            "epoch": under_way.epoch if under_way is not None else None,
            "waiting_for": self._driver.node.waiting_for if under_way is not None else None,
            "last": None
            if last is None
            else {
                "epoch": last.epoch,
                "at_ms": last.at_ms,
                "by": last.by,
                "outcome": last.outcome,
                "why": last.why,
            },
        }

    def _begin_reset(self, proposal: Reset, wanted: ResetRequest) -> None:
        if wanted.cluster_id != proposal.cluster_id:
            raise UsageError(
                "MESH-4024",
                f"{wanted.cluster_id!r} is not the id of this cluster; nothing was changed",
                fix=f"enter {proposal.cluster_id} if you mean this cluster",
            )
        by = "".join(letter for letter in wanted.by if letter.isprintable())[:USER_LENGTH_MAX]
        at_ms, snapshot = self._read_moment().wall_ms, wanted.snapshot or ""
        reset = msgspec.structs.replace(proposal, by=by or "root", at_ms=at_ms, snapshot=snapshot)
        try:
            self._cluster.begin_reset(reset)
        except OSError as error:
            raise _disk_error(error) from error

    def _check_database(self, database: Database | None, proposal: Reset) -> Database:
        found = "this machine has no etcd database"
        if database is not None:
            owner = database.cluster_id
            if (owner, database.epoch) == (proposal.cluster_id, proposal.base):
                return database
            whose = f"cluster {owner[:8]}" if owner else "no meshd cluster"
            found = f"the database on this machine belongs to {whose}, epoch {database.epoch}, "
            found += f"not to cluster {proposal.cluster_id[:8]}, epoch {proposal.base}"
        raise MeshdError("MESH-4025", f"{found}: the cluster cannot be reset from it")

    def _preview_reset(self, node: Node, proposal: Reset, database: Database) -> dict[str, object]:
        names = node.directory.name
        plan = node.standing.plan
        assert plan is not None  # `propose_reset` has succeeded.
        vip, dead = plan.vip, dict.fromkeys(one.node for one in (*proposal.dead, *proposal.rivals))
        written_s = (self._read_moment().wall_ms - database.written_ms) / 1000
        return {
            "cluster_id": proposal.cluster_id,
            "epoch": proposal.epoch,
            "node": names(node.me),
            "dead": [names(one) for one in dead],
            "rejoin": [names(seat.node) for seat in proposal.seats[1:]],
            "addresses": [
                [names(now.node), was.node_ip, now.node_ip]
                for now in proposal.seats
                if (was := plan.seat_of(now.node)) is not None
            ],
            "vip_problem": None if vip is None else read_address_problem(wanted=None, vip=vip),
            "alive": [names(one) for one in sorted(node.directory.present()) if one != node.me],
            "database_bytes": database.size_bytes,
            "database_written_s_ago": round(max(written_s, 0.0)),
        }


def _disk_error(error: OSError) -> MeshdError:
    where = f" at {error.filename}" if error.filename else ""
    return MeshdError(
        "MESH-4033",
        f"disk error{where}: {error.strerror or error}; nothing was changed",
    )
