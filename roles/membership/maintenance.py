"""The stored state of upgrades and reboots: which machine has the turn, and which ones wait.

It is part of `MembershipState`, so one compare-and-swap orders turns and membership changes.
"""

from __future__ import annotations

from typing import Literal

import msgspec

from ledger import NodeId

REBOOT_TIMEOUT_S = 1800
"""Time for which repair leaves a rebooting server alone. A firmware update can take that long."""

PAUSE_MAX_S = 30 * 86_400

Action = Literal["upgrade", "reboot", "pause"]


class TurnRequest(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Maintenance that one machine waits for.

    Args:
        boot: the boot that a reboot ends, so that the request works once.
        version: the k3s that an upgrade installs; `retry` is the ConfigMap's counter.
        for_s: the length of a pause.
        force: go on even if disruption budgets keep pods on the machine.
    """

    node: NodeId
    action: Action
    boot: str = ""
    version: str = ""
    retry: int = 0
    for_s: int = 0
    force: bool = False


class Turn(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The maintenance in progress. There is at most one in a cluster.

    Args:
        phase: `draining`; `acting`, when the machine may go down; `checking`, the health gate.
        began_ms: when the turn began, by the wall clock; `since_ms`: when the phase began.
        drains: the Node is cordoned and drained.
        degraded: the workloads that lacked replicas before the turn. The gate ignores them.
    """

    request: TurnRequest
    phase: Literal["draining", "acting", "checking"]
    began_ms: int
    since_ms: int
    drains: bool = False
    degraded: tuple[str, ...] = ()


class Result(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The end of a machine's last reboot or pause. `code` is an error code, or "" for success."""

    node: NodeId
    at_ms: int
    text: str
    code: str = ""


class Maintenance(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The open turn, the operator's waiting requests, and the latest results."""

    turn: Turn | None = None
    queue: tuple[TurnRequest, ...] = ()
    results: tuple[Result, ...] = ()

    def away(self, wall_ms: int) -> NodeId | None:
        """Return the machine that is expected to be down for a reboot or a pause, or None."""
        turn = self.turn
        if turn is None or turn.request.action == "upgrade" or turn.phase != "acting":
            return None
        limit_s = max(turn.request.for_s, REBOOT_TIMEOUT_S)
        return turn.request.node if wall_ms - turn.since_ms < limit_s * 1000 else None
