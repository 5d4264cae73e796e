"""Three servers in simulated time: their APIs, kube-vip's Lease, and the VIP on the first."""

from __future__ import annotations

import math
import signal
from collections.abc import Mapping
from copy import deepcopy
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import pytest
import trio

from meshd.domain.events import DesiredState
from meshd.k3s.client.polling import REQUEST_TIMEOUT_S, Latency
from meshd.k3s.handover import planned, vip_bridge
from meshd.k3s.vip import early_hold, servers
from meshd.k3s.vip.fence import FencePolicy
from tests.k3s.harness.bench import ADDRESSES, N1, N2, N3, NAMES, initialiser

VIP = "10.0.0.50"
ME, SECOND, THIRD = NAMES[N1], NAMES[N2], NAMES[N3]
MEMBERS = [{"ID": at, "name": f"{name}-0000000{at}"} for at, name in enumerate((ME, SECOND, THIRD))]
_NAME_AT = {None: ME} | {ADDRESSES[node]: NAMES[node] for node in (N1, N2, N3)}


def desired_state(*, seats: int = 3, vip: str = VIP) -> DesiredState:
    order = initialiser()
    plan = replace(order.plan, vip=vip, vip_interface="eth0", seats=order.plan.seats[:seats])
    return replace(order, plan=plan, formed=True)


@dataclass
class World:
    """The cluster as the server `ME` sees it."""

    desired: DesiredState = field(default_factory=desired_state)
    interface: str = ""  # The interface that the VIP was last added to.
    policy: FencePolicy = field(default_factory=lambda: FencePolicy(ME, lease_duration_s=5))
    spec: dict[str, Any] = field(default_factory=lambda: {"holderIdentity": ME, "renewTime": "0"})
    version: int = 0
    api_down: set[str] = field(default_factory=set)  # Servers whose API does not respond.
    unreachable: set[str] = field(default_factory=set)  # Servers that answer no TCP probe either.
    without_kube_vip: set[str] = field(default_factory=set)
    vip_until: float = math.inf
    leader: int = 0
    signals: list[signal.Signals] = field(default_factory=list)
    renewed_at: float = math.inf  # The time of the first renewal by another server.
    removed_at: float = math.inf

    @property
    def holder(self) -> str:
        return self.spec["holderIdentity"]

    def has_vip(self, _: str = VIP) -> bool:
        return trio.current_time() < self.vip_until

    def renew(self, holder: str) -> None:
        self.version += 1
        self.spec = {"holderIdentity": holder, "renewTime": str(self.version)}

    async def kube_vip(self, name: str) -> None:
        """Renew the Lease whenever it names this Node."""
        while True:
            await trio.sleep(1.5)
            if self.holder == name:
                self.renew(name)
                self.renewed_at = min(self.renewed_at, trio.current_time())

    def install(self, patch: pytest.MonkeyPatch) -> None:
        async def put_on(_vip: str, interface: str, seconds: str) -> None:
            self.interface = interface
            self.vip_until = trio.current_time() + float(seconds.replace("forever", "inf"))

        async def take_off(_vip: str, _why: str) -> bool:
            self.vip_until, self.removed_at = 0.0, min(self.removed_at, trio.current_time())
            return True

        async def lead(_: Path, member: int) -> bool:
            self.leader = member
            return True

        async def probe_tcp(address: str, _port: int, *, within_s: float) -> str:
            if _NAME_AT[address] not in self.unreachable:
                return "open"
            await trio.sleep(within_s)
            return "silence"

        parts = {
            "ClusterApi": lambda _, address=None, **__: Api(self, _NAME_AT[address]),
            "announce": lambda *_: None,
            "is_local_address": self.has_vip,
            "is_on_interface": self.has_vip,
            "probe_tcp": probe_tcp,
            "move_leader": lead,
            "add_vip": put_on,
            "stop_kube_vip": self.signals.append,
            "remove_vip": take_off,
        }
        for module in (vip_bridge, early_hold, planned, servers):
            for name in parts.keys() & vars(module).keys():
                patch.setattr(module, name, parts[name])


@dataclass
class Api:
    """A fake of one server's Kubernetes API."""

    world: World
    name: str
    latency: Latency = field(default_factory=Latency)

    async def request(
        self, method: str, _path: str, given: Any = None
    ) -> tuple[int, dict[str, Any]]:
        world = self.world
        if self.name in world.api_down | world.unreachable:
            await trio.sleep(REQUEST_TIMEOUT_S)
            return 0, {}
        await trio.sleep(0.01)
        if method == "PUT":
            if given["metadata"]["resourceVersion"] != world.version:
                return 409, {}
            world.spec, world.version = given["spec"], world.version + 1
        return 200, {"metadata": {"resourceVersion": world.version}, "spec": deepcopy(world.spec)}

    async def fetch(self, _: Mapping[str, Any]) -> dict[str, Any] | None:
        return (await self.request("GET", ""))[1] or None

    async def pods_on(self, name: str) -> list[dict[str, Any]]:
        pod = {
            "spec": {"containers": [{"name": "kube-vip"}]},
            "status": {"containerStatuses": [{"state": {"running": {}}}]},
        }
        return [] if name in self.world.without_kube_vip else [pod]

    async def close(self) -> None:
        """Do nothing: the fake has no connection."""
