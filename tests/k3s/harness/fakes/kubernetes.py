"""Fake Kubernetes and etcd for the membership controller: versioned objects and members."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from meshd.k3s.client.kubernetes import ClusterApi
from meshd.k3s.membership import client as module
from roles import Seat
from roles.membership.repair_state import Member


class Kubernetes:
    """A fake cluster that responds at every server's URL, except the unreachable ones."""

    def __init__(self, nodes: Iterable[str]) -> None:
        self._versions = count(1)
        self.objects: dict[str, dict[str, Any]] = {}
        self.unreachable: set[str] = set()
        self.members: dict[int, Member] = {}
        self.removed: list[int] = []
        self.leader_transfers: list[tuple[int, str | None]] = []  # Leader transfers: (to, from).
        self.leads = True
        self.asked: list[tuple[str, str]] = []
        for name in nodes:
            ready = {"conditions": [{"type": "Ready", "status": "True"}]}
            self.put(f"/api/v1/nodes/{name}", {"metadata": {"name": name}, "status": ready})

    def join(self, number: int, seat: Seat, *, votes: bool = True) -> None:
        """Add a member of etcd."""
        self.members[number] = Member(
            id=number, name=seat.node_name, address=seat.node_ip, is_voter=votes
        )

    def put(self, path: str, fields: Mapping[str, Any]) -> dict[str, Any]:
        """Write an object, replacing any existing one."""
        made: dict[str, Any] = json.loads(json.dumps(fields))
        made["metadata"]["resourceVersion"] = str(next(self._versions))
        self.objects[path] = made
        return made

    async def answer(
        self, base: str, method: str, path: str, fields: Mapping[str, Any] | None
    ) -> tuple[int, dict[str, Any]]:
        """Return the response of the server at that URL."""
        self.asked.append((method, base if path == "/readyz" else path))
        if base in self.unreachable or path == "/readyz":
            return (0 if base in self.unreachable else 200), {}
        if method == "POST":
            path = f"{path}/{(fields or {})['metadata']['name']}"
            return (409, {}) if path in self.objects else (201, self.put(path, fields or {}))
        if path == "/api/v1/nodes":
            return 200, {"items": [one for at, one in self.objects.items() if "/nodes/" in at]}
        known = self.objects.get(path)
        if known is None or fields is None:
            return (404, {}) if known is None else (200, json.loads(json.dumps(known)))
        if method == "PATCH":  # Only labels are patched.
            labels = known["metadata"].get("labels", {}) | fields["metadata"]["labels"]
            known["metadata"]["labels"] = {k: v for k, v in labels.items() if v is not None}
            return 200, known
        is_new = fields["metadata"]["resourceVersion"] == known["metadata"]["resourceVersion"]
        return (200, self.put(path, fields)) if is_new else (409, {})

    async def remove(self, member: int) -> bool:
        """Remove a member from etcd."""
        self.removed.append(member)
        return self.members.pop(member, None) is not None

    async def listens(self, address: str) -> bool:
        """Return whether the address accepts connections."""
        return f"https://{address}:6443" not in self.unreachable

    def install(self, patch: pytest.MonkeyPatch) -> None:
        """Patch the membership controller's clients to use this fake."""

        async def ask(
            api: ClusterApi, method: str, path: str, fields: Mapping[str, Any] | None = None
        ) -> tuple[int, dict[str, Any]]:
            return await self.answer(api._base, method, path, fields)

        async def members(_: ClusterApi) -> list[dict[str, Any]]:
            return [
                {
                    "ID": one.id,
                    "name": f"{one.name}-{one.id:08x}",
                    "peerURLs": [f"https://{one.address}:2380"],
                    "isLearner": not one.is_voter,
                }
                for one in self.members.values()
            ]

        async def remove(_: Path, member: int) -> bool:
            return await self.remove(member)

        async def lead(_: Path, member: int, *, leader: str | None = None) -> bool:
            assert self.removed == []
            self.leader_transfers.append((member, leader))
            return self.leads

        patch.setattr(ClusterApi, "request", ask)
        patch.setattr(ClusterApi, "members", members)
        patch.setattr(module, "remove_member", remove)
        patch.setattr(module, "move_leader", lead)
        patch.setattr(module, "is_listening", self.listens)
