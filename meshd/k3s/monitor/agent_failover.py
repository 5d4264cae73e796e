"""Choose the server that a worker's k3s agent joins, and restart the agent to try another.

Until its first join, the agent retries its configured server forever: it neither exits nor rereads
its configuration. After that it knows the other servers.
"""

from __future__ import annotations

from dataclasses import replace

from meshd.domain.events import DesiredState
from meshd.domain.net.ports import api_url
from meshd.host.pacing import Backoff
from meshd.k3s.launch.command import Launch
from meshd.k3s.monitor.crash_loop import STABLE_RUN_S
from meshd.k3s.reconcile.state import ProcessState

JOIN_TIMEOUT_S = 120.0
"""Time to join through one healthy server before trying the next; doubled on each switch. A guess:
a slow board joins within a minute, and each restart discards the progress so far.
"""

JOIN_TIMEOUT_MAX_S = 32 * JOIN_TIMEOUT_S


class ServerSelector:
    """Round-robin choice of the server through which this worker's agent joins."""

    def __init__(self) -> None:
        self._switches = 0
        self._abandoned: str | None = None  # The URL of the server that was last given up on.

    def rotate(
        self, desired: DesiredState, process: ProcessState, stalled_s: float, *, has_joined: bool
    ) -> DesiredState:
        """Return the desired state with its join list rotated, so the server to try comes first.

        Args:
            stalled_s: how long k3s has run without ever being ready; 0 once it has been ready.
            has_joined: the agent has joined before, so it fails over to other servers by itself.
        """
        if desired.seat != "worker" or len(desired.join) < 2:
            return desired
        timeout_s = Backoff(JOIN_TIMEOUT_S, JOIN_TIMEOUT_MAX_S).delay_s(self._switches)
        if stalled_s >= timeout_s and not has_joined:
            self._abandoned = process.server
            self._switches += 1
        first = self._switches % len(desired.join)
        return replace(desired, join=(*desired.join[first:], *desired.join[:first]))

    def stuck_pid(
        self, desired: DesiredState, stalled_s: float, process: ProcessState, launch: Launch
    ) -> int | None:
        """Return the pid of an agent that is stuck on a server that is gone or was given up on."""
        elsewhere = process.server is not None and process.server != launch.server
        if desired.seat != "worker" or not elsewhere or stalled_s < STABLE_RUN_S:
            return None
        serves = process.server in [api_url(address) for address in desired.join]
        if serves and process.server != self._abandoned:
            return None
        return process.pid
