"""The mesh as the daemon sets it up."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

import trio
from structlog.typing import FilteringBoundLogger

from meshd.config import Settings
from meshd.errors import MeshdError
from meshd.host.clock import read_moment
from meshd.identity import Identity
from meshd.k3s.stages import Tell
from meshd.mesh import LibP2PMesh
from meshd.mesh.keyring import Keyring
from meshd.mesh.relay import Relay
from meshd.metrics import Tally
from meshd.storage import SqliteStore

FULL_TOLD_S = 600.0
"""Between two events of a relay that stays full."""


def mesh_of(
    settings: Settings,
    identity: Identity,
    store: SqliteStore,
    log: FilteringBoundLogger,
    keyring: Keyring,
) -> LibP2PMesh:
    """Return this node's mesh, not running yet."""
    return LibP2PMesh(
        private_key=identity.private_key,
        network=settings.network,
        keyring=keyring,
        listen=settings.listen,
        read_moment=read_moment,
        discovery=settings.discovery,
        seeds=settings.seeds,
        remembered=dict(store.load().peers),
        interface=settings.interface,
        not_ours=[settings.vip] if settings.vip is not None else [],
        log=partial(_log_of_mesh, log),
        relay_service=settings.relay_service,
        relay_rate_bytes_per_s=settings.relay_rate_bytes_per_s,
    )


async def follow_relay(relay: Relay, tally: Tally, tell: Tell) -> None:
    """Count what this node passes on for others, and tell when it has no room for more."""
    tally.carried = lambda: (relay.carries, relay.carried_bytes)
    while True:
        why = await relay.wait_full()
        with suppress(MeshdError):  # The disk refuses: status says so already.
            await tell("relay_full", f"this machine did not relay a connection: {why}")
        await trio.sleep(FULL_TOLD_S)


def _log_of_mesh(log: FilteringBoundLogger, kind: str, text: str) -> None:
    # Two networks on one LAN are nothing that anybody needs to mend.
    (log.info if kind == "other_network_near" else log.warning)(kind, text=text)
