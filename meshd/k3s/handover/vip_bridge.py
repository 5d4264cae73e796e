"""Announce the VIP as soon as it is added, and keep it while its Lease cannot be renewed.

kube-vip sends its first gratuitous ARP up to 3 s after adding the VIP (pkg/arp/arp.go). It also
drops the VIP when the local API is down for 3 s, as during an etcd election or a k3s restart. No
other server may have taken the VIP by then, and the pods behind it still serve.

Invariant: the VIP is kept for a limited time, and only while a majority of servers is reachable and
none shows another holder. The address has a lifetime in the kernel, so it expires if meshd hangs.
IPv6 is left to kube-vip: duplicate address detection would fail on the next holder.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from ipaddress import ip_interface

import structlog
import trio

from meshd.domain.events import DesiredState
from meshd.domain.net.ports import API_PORT
from meshd.host.net.arp import announce
from meshd.host.net.interfaces import change_socket, read_interfaces, wait_for_change
from meshd.host.net.tcp_probe import probe_tcp
from meshd.k3s.datadir.paths import K3sPaths
from meshd.k3s.vip.early_hold import VIP_LEASE, add_vip
from meshd.k3s.vip.fence import FencePolicy, remove_vip
from meshd.k3s.vip.probe import is_local_address
from meshd.k3s.vip.servers import connect, is_server, other_servers
from roles import Seat

LIMIT_S = 20.0
"""The longest time to keep the VIP. It exceeds an etcd election plus a kube-vip restart."""

ALONE_LIMIT_S = 180.0
"""The longest time to keep the VIP on a sole server, which has no rival: a slow k3s restart."""

LIFETIME_S = 4
REFRESH_S = 1.0
PROBE_S = 1.0
POLL_S = 0.2
"""The interval between Lease reads, and the time for the first read before the VIP is restored."""

CHECK_S = 0.05
"""The interval between checks that the VIP is still present. A starting kube-vip deletes it."""

ANNOUNCE_DELAYS_S = (0.0, 0.2, 0.3, 0.5, 1.0)
"""Delays between gratuitous ARPs, repeated because the old holder may still announce the VIP."""

RENEWALS = 3
"""Distinct `renewTime` values that prove kube-vip is running. One late write could cause two."""

_LOG: structlog.typing.FilteringBoundLogger = structlog.get_logger()


@dataclass(slots=True)
class _Attempt:
    """State shared by the tasks of one attempt to keep the VIP."""

    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    has_begun: bool = False
    renewals: set[str] = field(default_factory=set)
    why_ended: str = "no server has renewed its Lease"

    def end(self, why: str) -> None:
        self.why_ended = why
        self.scope.cancel()


class VipBridge:
    """Watcher that announces the VIP when kube-vip adds it, and restores it if kube-vip drops it.

    Args:
        policy: the local VIP fence's policy, which has this machine's Node name.
        read_desired: returns the desired state.
        is_resetting: returns whether etcd's membership is being reset on this machine.
    """

    def __init__(
        self,
        paths: K3sPaths,
        policy: FencePolicy,
        read_desired: Callable[[], DesiredState],
        is_resetting: Callable[[], bool],
    ) -> None:
        self._paths = paths
        self._policy = policy
        self._read_desired = read_desired
        self._is_resetting = is_resetting
        self.is_active = False

    async def run(self) -> None:
        """React whenever the VIP is added to or removed from an interface, until cancelled."""
        with change_socket() as news:
            async with trio.open_nursery() as nursery:
                held = _host_addresses()
                while True:
                    await wait_for_change(news)
                    before, held = held, _host_addresses()
                    vip = self._read_desired().vip or ""
                    if vip in held and vip not in before:
                        nursery.start_soon(_announce, vip, held[vip])
                    elif vip in before and vip not in held:
                        await self.keep(vip, before[vip])
                        held = _host_addresses()

    async def keep(self, vip: str, interface: str) -> None:
        """Restore a VIP that was just removed, and keep it for as long as that is safe."""
        if not self._may_keep(vip):
            return
        desired, attempt = self._read_desired(), _Attempt()
        others = other_servers(desired, self._policy.node_name)
        attempt.scope.relative_deadline = ALONE_LIMIT_S if desired.is_alone else LIMIT_S
        try:
            with attempt.scope:
                async with trio.open_nursery() as nursery:
                    for address in (None, *(seat.node_ip for seat in others)):
                        nursery.start_soon(self._watch_lease, attempt, address)
                    await trio.sleep(POLL_S)
                    await self._hold(attempt, vip, interface, others)
        finally:
            self.is_active = False
        if attempt.has_begun and len(attempt.renewals) >= RENEWALS:
            with suppress(OSError):  # kube-vip adds it again.
                await add_vip(vip, interface, "forever")
        elif attempt.has_begun:
            await remove_vip(vip, attempt.why_ended)

    def _may_keep(self, vip: str) -> bool:
        desired = self._read_desired()
        is_current = is_server(desired) and desired.vip == vip
        return is_current and desired.pause is None and not self._is_resetting()

    async def _hold(
        self, attempt: _Attempt, vip: str, interface: str, others: Sequence[Seat]
    ) -> None:
        """Refresh the VIP's lifetime while it may be kept and most servers are reachable."""
        while self._may_keep(vip) and await self._reaches_majority(others):
            if not attempt.has_begun:
                _LOG.info("vip_kept", address=vip)
            attempt.has_begun = self.is_active = True
            try:
                await add_vip(vip, interface, str(LIFETIME_S))
            except OSError as error:
                attempt.end(str(error))
            with trio.move_on_after(REFRESH_S):
                await trio.sleep(CHECK_S)
                while is_local_address(vip):  # noqa: ASYNC110  # Only `run` gets the kernel's events.
                    await trio.sleep(CHECK_S)
        attempt.end("this server is no longer part of a majority of servers")

    async def _reaches_majority(self, others: Sequence[Seat]) -> bool:
        """Return whether this server and those with an open API port form a majority."""
        plan = self._read_desired().plan
        missing = len(plan.seats) // 2 if plan is not None else 1

        async def probe(seat: Seat) -> None:
            nonlocal missing
            if await probe_tcp(seat.node_ip, API_PORT, within_s=PROBE_S) == "open":
                missing -= 1
            if missing <= 0:
                nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for seat in others:
                nursery.start_soon(probe, seat)
        return missing <= 0

    async def _watch_lease(self, attempt: _Attempt, address: str | None) -> None:
        """Poll the Lease at `address` (None: locally); end the attempt once it is not needed."""
        async with connect(self._paths, address) as api:
            while True:
                lease = await api.fetch(VIP_LEASE)
                spec = (lease or {}).get("spec", {})
                holder = spec.get("holderIdentity")
                if holder == self._policy.node_name:
                    attempt.renewals.add(str(spec.get("renewTime")))
                elif holder:
                    attempt.end(f"{holder} holds the Lease")
                is_deliberate = lease is not None and address is None and not attempt.has_begun
                if is_deliberate or len(attempt.renewals) >= RENEWALS:
                    attempt.scope.cancel()
                await trio.sleep(POLL_S)


def _host_addresses() -> dict[str, str]:
    """Return the local /32 IPv4 addresses, the kind that kube-vip adds, with their interfaces."""
    with suppress(OSError):
        return {
            str(address.ip): interface.name
            for interface in read_interfaces()
            for address in interface.held
            if address.version == 4 and address == ip_interface(address.ip)
        }
    return {}


async def _announce(vip: str, interface: str) -> None:
    for delay_s in ANNOUNCE_DELAYS_S:
        await trio.sleep(delay_s)
        announce(vip, interface)  # It sends nothing once the VIP has gone.
