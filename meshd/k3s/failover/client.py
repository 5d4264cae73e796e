"""Kubernetes' API as failover uses it: a call succeeds, finds no object, or raises."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from http import HTTPStatus
from typing import Any

from meshd.k3s.failover.pods import Json

Request = Callable[[str, str, Mapping[str, Any] | None], Awaitable[tuple[int, Json]]]
"""Takes method, path and body, as `ClusterApi.ask`."""


class ApiError(Exception):
    """A request failed; a write may have taken effect even so."""


class KubeClient:
    """Reads and changes objects. Every change is a compare-and-swap on the object as read."""

    def __init__(self, request: Request) -> None:
        self._request = request

    async def call(self, method: str, path: str, body: Json | None = None) -> Json | None:
        """Return the answer; None if there is no such object.

        Raises:
            ApiError: no answer, a conflict, or any other refusal.
        """
        status, answer = await self._request(method, path, body)
        if status == HTTPStatus.NOT_FOUND:
            return None
        if not HTTPStatus.OK <= status < HTTPStatus.MULTIPLE_CHOICES:
            said = f"HTTP {status}: {answer.get('message', '')}" if status else "no answer"
            raise ApiError(f"{method} {path}: {said}")
        return answer

    async def get(self, path: str) -> Json | None:
        """Return an object, as `call`."""
        return await self.call("GET", path)

    async def items(self, path: str) -> list[Json]:
        """Return the objects of a list, as `call`."""
        return (await self.get(path) or {}).get("items") or []

    async def patch(self, path: str, read: Json, changes: Json) -> Json | None:
        """Merge changes into an object unless it changed since it was `read`, as `call`."""
        version = {"resourceVersion": read["metadata"]["resourceVersion"]}
        body = changes | {"metadata": changes.get("metadata", {}) | version}
        return await self.call("PATCH", path, body)
