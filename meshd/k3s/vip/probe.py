"""Health check of the VIP: is it on this node, does it respond, and if not, why."""

from __future__ import annotations

import errno
import socket
import ssl
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from http import HTTPStatus
from pathlib import Path
from typing import Any, Literal

from meshd.domain.net.ports import API_PORT, api_url
from meshd.domain.records import VipTrouble
from meshd.host.net.interfaces import read_interfaces
from meshd.k3s.client.server import VipLease
from meshd.k3s.client.transport import (
    Client,
    ConnectTimeout,
    NoResponse,
    RequestTimeout,
    is_caused_by,
    tls_context,
)

PROBE_TIMEOUT_S = 1.0
"""The minimum timeout of a VIP probe. It is raised on a machine whose own k3s is slow."""

PROBE_TIMEOUT_MAX_S = 4.0
"""The maximum probe timeout, for a holder that accepts connections but has responded late."""

FAILOVER_GRACE_S = 15.0
"""Grace period for an unresponsive VIP while it fails over. Real failovers took 5 to 14 s."""

STARTUP_GRACE_S = 25.0
"""Grace period before the VIP's first response. kube-vip took up to 26 s to start."""

SLOW_GRACE_S = 120.0
"""Grace period while the VIP accepts connections but responds late: a busy server, no firewall."""

POLL_SLACK_S = 10.0
"""Slack of two of the longest poll intervals, within which a live Lease is seen to change."""

VipProbeResult = VipTrouble | Literal["late"]
"""The result of one VIP probe. "late": the connection was accepted, but the response timed out."""


@dataclass(slots=True)
class LeaseExpiry:
    """Detects expiry of kube-vip's Lease by watching it change, as its clock is remote. Pure."""

    lease_duration_s: float
    _seen: VipLease | None = None
    _since: float = 0.0

    def is_expired(self, lease: VipLease | None, now: float) -> bool:
        """Return whether the Lease has been unchanged for too long. Call this at every poll."""
        if lease != self._seen:
            self._seen, self._since = lease, now
        return lease is not None and now - self._since > self.lease_duration_s + POLL_SLACK_S


@dataclass(slots=True)
class VipGracePeriod:
    """Grace periods that tell a VIP failover or a slow holder apart from a real failure. Pure.

    Args:
        timeout_s: the timeout for the next probe.
    """

    timeout_s: float = PROBE_TIMEOUT_S
    _since: float | None = None
    _allowed_s: float = STARTUP_GRACE_S

    def lasting_failure(self, found: VipProbeResult | None, now: float) -> VipTrouble:
        """Return the probe's failure once its grace period is over, else "". Call at every poll."""
        factor = 2.0 if found == "late" else 0.0 if found else 0.9
        self.timeout_s = min(max(PROBE_TIMEOUT_S, factor * self.timeout_s), PROBE_TIMEOUT_MAX_S)
        if not found:
            self._since = None
            if found is not None:
                self._allowed_s = FAILOVER_GRACE_S
            return ""
        if self._since is None:
            self._since = now
        if found == "late":
            return "silent" if now - self._since >= SLOW_GRACE_S else ""
        return found if now - self._since >= self._allowed_s else ""


class VipProbe:
    """Probe that checks whether a k3s API responds at the VIP, over a keep-alive connection."""

    def __init__(self, address: str, authority: Path, *, port: int = API_PORT) -> None:
        self._base = api_url(address, port)
        self._authority = authority
        self._client: Client | None = None

    async def check(self, *, within_s: float = PROBE_TIMEOUT_S) -> VipProbeResult | None:
        """Return how `/ping` at the VIP fails, or "" if a server of this cluster responds.

        Return None while this node has no CA certificate with which to verify the server.
        """
        if self._client is None:
            try:
                context = tls_context(self._authority)
            except OSError:  # The CA file is not there yet. Includes ssl.SSLError.
                return None
            self._client = Client(self._base, context)
        found: VipProbeResult = "silent"
        for _ in range(2):  # Retry once: the open connection breaks when the VIP moves.
            try:
                answer = await self._client.request("GET", "/ping", within_s=within_s)
            except NoResponse as error:
                found = _classify_error(error)
            else:
                return "" if answer.status == HTTPStatus.OK else "silent"
        return found

    async def close(self) -> None:
        """Close the connection."""
        if self._client is not None:
            await self._client.aclose()
        self._client = None


def _classify_error(error: NoResponse) -> VipProbeResult:
    if isinstance(error, RequestTimeout):
        return "silent" if isinstance(error, ConnectTimeout) else "late"
    if is_caused_by(error, ssl.SSLCertVerificationError):
        return "foreign"
    return "refused" if is_caused_by(error, ConnectionRefusedError) else "silent"


def is_kube_vip(pod: Mapping[str, Any]) -> bool:
    """Return whether a pod has a kube-vip container."""
    return any(one["name"] == "kube-vip" for one in pod["spec"]["containers"])


def why_kube_vip_is_down(pods: Iterable[Mapping[str, Any]]) -> str | None:
    """Return why kube-vip is not running among a Node's pods, or None if it is.

    There are few distinct messages, because each change is sent to all nodes.
    """
    why = "it has no pod there"
    for pod in filter(is_kube_vip, pods):
        why = "its pod has not started"
        for container in pod.get("status", {}).get("containerStatuses", ()):
            state = container.get("state", {})
            if "running" in state:
                return None
            reason = state.get("waiting", {}).get("reason", "")
            if "Image" in reason:
                why = f"its image {container['image']} cannot be pulled"
            elif "terminated" in state or reason == "CrashLoopBackOff":
                why = "it keeps crashing"
    return why


def is_on_interface(address: str) -> bool:
    """Return whether a local interface has the address; also True if interfaces cannot be read."""
    if not is_local_address(address):
        return False
    try:
        held = {str(each.ip) for interface in read_interfaces() for each in interface.held}
    except OSError:
        return True
    return address in held


def is_local_address(address: str) -> bool:
    """Cheaply test whether this machine has the address. False positives are possible.

    The test binds a socket, which works for local addresses (or for any, with `ip_nonlocal_bind`).
    Other errors, such as too many open files, say nothing about the address and count as True.
    """
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.bind((address, 0))
    except OSError as error:
        # EAFNOSUPPORT: a kernel without IPv6 has no IPv6 address.
        return error.errno not in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)
    return True
