"""HTTPS downloads with redirects, a proxy, size limits and resumption.

Invariant: nothing is read over plain HTTP, except from this machine itself.
"""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from http import HTTPStatus

import httpx
import trio

from meshd.errors import MeshdError
from meshd.host.net.https import describe_failure, transport
from meshd.k3s.install.release.partial import PartialFile

TIMEOUT_S = 30.0
"""Timeout for connecting, for each read, and for a small file as a whole."""

REDIRECTS_MAX = 5
_LOOPBACK = ("localhost", "127.0.0.1", "::1")
_RANGE = re.compile(r"bytes ([0-9]{1,15})-[0-9]+/([0-9]{1,15})")

Headers = Mapping[str, str]


class DownloadError(MeshdError):
    """A request failed. `status` is the HTTP status, or 0 without one."""

    def __init__(self, url: str, why: str, status: int = 0) -> None:
        shown = re.sub(r"//[^/]*@|\?.*", lambda found: "//" * found[0].startswith("//"), url)
        super().__init__("MESH-5080", f"{shown}: {why}")
        self.status = status


@dataclass(frozen=True, slots=True)
class Web:
    """HTTPS client. Every method raises DownloadError if its request fails.

    Args:
        variables: k3s' environment, which names further CAs.
        proxy_for: returns the proxy for a URL, or None.
    """

    variables: Mapping[str, str]
    proxy_for: Callable[[str], str | None]

    @asynccontextmanager
    async def get(
        self, url: str, headers: Headers | None = None, *, follow: bool = True
    ) -> AsyncIterator[httpx.Response]:
        """Yield the response, with its body unread."""
        sent = {"Accept-Encoding": "identity", "User-Agent": "meshd", **(headers or {})}
        limits = {"timeout": httpx.Timeout(TIMEOUT_S).as_dict()}
        try:
            at = first = httpx.URL(url)
            for _ in range(REDIRECTS_MAX + 1):
                is_local = first.scheme == "http" and at.host in _LOOPBACK
                if at.scheme != "https" and not is_local:
                    raise DownloadError(url, "it leads to an address without HTTPS")
                if at.netloc != first.netloc:
                    sent.pop("Authorization", None)
                async with transport(self.proxy_for(str(at)), self.variables, kept_open_s=0) as via:
                    request = httpx.Request("GET", at, headers=sent, extensions=limits)
                    response = await via.handle_async_request(request)
                    if not (follow and response.has_redirect_location):
                        yield response
                        return
                    at = at.join(response.headers["location"])
        except httpx.TimeoutException:
            raise DownloadError(url, f"no response for {TIMEOUT_S:.0f} s") from None
        except (httpx.InvalidURL, ValueError):
            raise DownloadError(url, "it leads to an invalid address") from None
        except httpx.HTTPError as error:
            raise DownloadError(url, describe_failure(error)) from None
        raise DownloadError(url, f"more than {REDIRECTS_MAX} redirects")

    async def read(self, url: str, limit_bytes: int, headers: Headers | None = None) -> bytes:
        """Return a small file."""
        content = bytearray()
        with trio.move_on_after(TIMEOUT_S):
            async with self.get(url, headers) as response, _body(response) as chunks:
                require_success(url, response)
                async for chunk in chunks:
                    content += chunk
                    if len(content) > limit_bytes:
                        raise DownloadError(url, f"it is larger than {limit_bytes >> 10} KiB")
            return bytes(content)
        raise DownloadError(url, f"it did not arrive within {TIMEOUT_S:.0f} s")

    async def download(self, url: str, part: PartialFile, headers: Headers | None = None) -> None:
        """Receive the rest of a file. The caller verifies it, and handles the errors of `part`."""
        resume = {"Range": f"bytes={part.size}-"} if part.size else {}
        async with (
            self.get(url, {**(headers or {}), **resume}) as response,
            _body(response) as chunks,
        ):
            if resume and response.status_code == HTTPStatus.REQUESTED_RANGE_NOT_SATISFIABLE:
                return  # All bytes are here already.
            require_success(url, response)
            found = _RANGE.fullmatch(response.headers.get("content-range", ""))
            if found is None or int(found[1]) != part.size:
                part.discard()  # This server sends whole files.
            part.expect(int(found[2] if found else response.headers.get("content-length", 0)))
            async for chunk in chunks:
                await part.append(chunk)


@asynccontextmanager
async def _body(response: httpx.Response) -> AsyncIterator[AsyncIterator[bytes]]:
    """Yield a response's chunks. Only a cancelled read closes all of httpx' nested generators."""
    chunks = response.aiter_raw()
    try:
        yield chunks
    finally:
        with trio.move_on_after(0), suppress(httpx.HTTPError):
            async for _ in chunks:
                pass


def require_success(url: str, response: httpx.Response) -> None:
    """Raise DownloadError unless the status is 2xx."""
    if not response.is_success:
        status = response.status_code
        raise DownloadError(url, f"the server responds with HTTP {status}", status)
