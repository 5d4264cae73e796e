"""`/meshd/file/1`: fetch a file from a member, one piece at a time. The caller verifies it.

A request is a name, an offset and a length. The response is the file's size, then those bytes.
The receiver sizes each piece to take `PIECE_S`, so heartbeats never queue for long on a slow link.
"""

from __future__ import annotations

import os
import struct
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Protocol

import trio

from ledger import NodeId
from meshd.errors import MeshdError
from meshd.mesh.auth.handshake import read_exactly
from meshd.mesh.link.streams import StreamHandler
from meshd.mesh.transport.frames import MemberStream, NoStream

PROTOCOL = "/meshd/file/1"
PIECE_S = 0.25
PIECE_MIN_BYTES, PIECE_MAX_BYTES = 2 << 10, 8 << 20
TIMEOUT_S = 30.0
"""Timeout for a stream to open, for a piece to arrive, and for the next request."""

RATE_MIN_BYTES_PER_S = 1000
"""A sender that is slower than this for `TIMEOUT_S` is given up, so that it cannot stall a peer."""

_STREAMS_MAX = 2  # For each peer.
_BLOCK_BYTES = 512 << 10
_REQUEST = struct.Struct("!64sQI")
_SIZE = struct.Struct("!Q")


class Links(Protocol):
    """The part of `LibP2PMesh` that is used here."""

    def offer_streams(self, protocol: str, handler: StreamHandler) -> None: ...
    async def open_stream(self, peer: NodeId, protocol: str) -> MemberStream: ...


class Sink(Protocol):
    """A partly received file, which enforces its own size limit and rate limit."""

    @property
    def size(self) -> int: ...
    def expect(self, total: int) -> None: ...
    async def append(self, data: bytes) -> None: ...


class FileTransfer:
    """Sender and receiver of files. Create it before the mesh runs.

    `locate` returns the path for a requested name, or None if members may not read it.
    """

    def __init__(self, mesh: Links, locate: Callable[[str], Path | None]) -> None:
        self._mesh, self._locate = mesh, locate
        self._serving: Counter[NodeId] = Counter()
        mesh.offer_streams(PROTOCOL, self._serve)

    async def read(self, peer: NodeId, name: str, limit_bytes: int) -> bytes:
        """Return a small file, cut off at the limit. Raises MeshdError."""
        async with self._open(peer) as stream:
            with trio.fail_after(TIMEOUT_S):
                size = await _request(stream, name, 0, limit_bytes)
                return await read_exactly(stream, min(size, limit_bytes))

    async def download(self, peer: NodeId, name: str, part: Sink) -> None:
        """Receive the rest of a file. Raises MeshdError, and the errors of `part`."""
        async with self._open(peer) as stream:
            began = trio.current_time()
            with trio.fail_after(TIMEOUT_S):
                total = await _request(stream, name, 0, 0)
            round_trip_s, piece, credit_s = trio.current_time() - began, PIECE_MIN_BYTES, TIMEOUT_S
            part.expect(total)
            while (length := min(piece, total - part.size)) > 0:
                began = trio.current_time()
                with trio.fail_after(credit_s):
                    await _request(stream, name, part.size, length)
                    round_trip_s = min(round_trip_s, trio.current_time() - began)
                    for done in range(0, length, _BLOCK_BYTES):
                        await part.append(await _read_block(stream, length - done))
                took_s = max(trio.current_time() - began, 1e-6)
                credit_s = min(max(credit_s - took_s, 0) + length / RATE_MIN_BYTES_PER_S, TIMEOUT_S)
                fitting = int(piece * min(2, (PIECE_S + round_trip_s) / took_s))
                piece = min(max(fitting, PIECE_MIN_BYTES), PIECE_MAX_BYTES)

    @asynccontextmanager
    async def _open(self, peer: NodeId) -> AsyncIterator[MemberStream]:
        try:
            with trio.fail_after(TIMEOUT_S):
                stream = await self._mesh.open_stream(peer, PROTOCOL)
            try:
                yield stream
            finally:
                await stream.reset()
        except (NoStream, EOFError):
            raise MeshdError("MESH-5080", "the transfer was refused or cut off") from None
        except trio.TooSlowError:
            raise MeshdError("MESH-5080", "the transfer timed out") from None

    async def _serve(self, peer: NodeId, stream: MemberStream) -> None:
        if self._serving[peer] >= _STREAMS_MAX:
            return
        self._serving[peer] += 1
        try:
            with suppress(OSError):  # No such file: the stream ends.
                while await self._answer(stream):
                    pass
        finally:
            self._serving -= Counter([peer])

    async def _answer(self, stream: MemberStream) -> bool:
        """Answer one request; return False if it is invalid."""
        with trio.fail_after(TIMEOUT_S):
            name, offset, length = _REQUEST.unpack(await read_exactly(stream, _REQUEST.size))
        path = self._locate(name.rstrip(b"\0").decode("latin-1"))
        if path is None or length > PIECE_MAX_BYTES:
            return False
        with path.open("rb") as file:
            size = os.fstat(file.fileno()).st_size
            await stream.write(_SIZE.pack(size))
            end = min(offset + length, size)
            for at in range(offset, end, _BLOCK_BYTES):
                count = min(_BLOCK_BYTES, end - at)
                block = await trio.to_thread.run_sync(os.pread, file.fileno(), count, at)
                await stream.write(block)
        return True


async def _request(stream: MemberStream, name: str, offset: int, length: int) -> int:
    """Send a request, and return the size of the whole file."""
    await stream.write(_REQUEST.pack(name.encode(), offset, length))
    return int.from_bytes(await read_exactly(stream, _SIZE.size))


async def _read_block(stream: MemberStream, left: int) -> bytes:
    return await read_exactly(stream, min(_BLOCK_BYTES, left))
