"""How k3s is asked over HTTP: over which connection, for how long, and what no answer means."""

from __future__ import annotations

import json
import re
import ssl
from base64 import b64encode
from collections.abc import Mapping
from dataclasses import dataclass
from http import HTTPStatus
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import h11
import trio

from meshd.k3s.pace import ANSWER_S, Pace

NO_CERTIFICATES = "k3s is making its certificates"
API_STARTS = "its API server is starting"
_DEAF = "k3s does not listen yet"
_STARTS = "k3s is starting"
_ETCD_STARTS = "its API server waits for etcd"
_CONTROLLERS_START = "k3s' controllers are starting"
STAGES = (NO_CERTIFICATES, _DEAF, _STARTS, _ETCD_STARTS, API_STARTS, _CONTROLLERS_START)
"""What is said of a server that starts, in the order in which it passes them."""

HTTPS_PORT = 443
_KEEP_ALIVE_S = 60.0
_PIECE_BYTES = 64 << 10
# Lines of /readyz (Kubernetes, "API health endpoints").
_FAILED_CHECK = re.compile(r"^\[-\]", re.MULTILINE)
_ETCD_CHECK = re.compile(r"^\[-\]etcd", re.MULTILINE)


def trusting(authority: Path) -> ssl.SSLContext:
    """Return a client context that trusts only this authority, and verifies as RFC 5280 asks.

    Raises:
        FileNotFoundError, ssl.SSLError: it cannot be read.
    """
    context = ssl.create_default_context(cafile=str(authority))
    # Python 3.13's default, here with any Python. k3s' certificates have all that it asks for (seen
    # with v1.34.1): Go adds the key identifier of an authority that has one, and ours has.
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    return context


class NoAnswer(Exception):
    """A server said nothing, or broke off."""


class NotReached(NoAnswer):
    """There is no connection; what caused this says why."""


class TooLate(NoAnswer):
    """The answer, or the connection, did not come in time."""


class NotAccepted(TooLate):
    """Not even the kernel there answered in time, as it does on the slowest machine."""


@dataclass(frozen=True, slots=True)
class Reply:
    """A whole answer."""

    status: int
    content: bytes

    @property
    def is_server_error(self) -> bool:
        return self.status >= HTTPStatus.INTERNAL_SERVER_ERROR

    @property
    def text(self) -> str:
        return self.content.decode(errors="replace")

    def json(self) -> Any:
        """Return what the content says.

        Raises:
            ValueError: it is no JSON.
        """
        return json.loads(self.content)


class Client:
    """Asks one server over a connection that it keeps, one question after the other.

    k3s is asked every few seconds for ever, and a general client costs twice as much for each
    question as HTTP (h11) and TLS (Trio) themselves.

    Args:
        base: URL of the server.
        context: the authority that it trusts, and its own certificate.
    """

    def __init__(self, base: str, context: ssl.SSLContext) -> None:
        self.base = base
        place = urlsplit(base)
        self._host, self._port = place.hostname or "", place.port or HTTPS_PORT
        self._always = [("Host", place.netloc), ("User-Agent", "meshd")]
        self._context = context
        self._turn = trio.Lock()
        self._stream: trio.SSLStream[trio.SocketStream] | None = None
        self._http = h11.Connection(h11.CLIENT)
        self._used_at = 0.0

    async def request(
        self,
        method: str,
        path: str,
        *,
        within_s: float = ANSWER_S,
        content: bytes = b"",
        headers: Mapping[str, str] | None = None,
    ) -> Reply:
        """Return the answer. Connection, question and each piece of the answer may take `within_s`.

        Raises:
            NoAnswer: there is none.
        """
        sent = [*self._always, *(headers or {}).items()]
        if content or method != "GET":
            sent.append(("Content-Length", str(len(content))))
        async with self._turn:
            try:
                stream = await self._connected(within_s)
                question = h11.Request(method=method, target=path, headers=sent)
                parts = (question, h11.Data(data=content), h11.EndOfMessage())
                with trio.fail_after(within_s):
                    await stream.send_all(b"".join(self._http.send(part) or b"" for part in parts))
                return await self._answer(stream, within_s)
            except trio.TooSlowError as error:
                raise TooLate(self.base) from error
            except (trio.BrokenResourceError, trio.ClosedResourceError, h11.ProtocolError) as error:
                raise NoAnswer(self.base) from error
            finally:
                if self._http.our_state is not h11.IDLE:  # It was cut short, or is the last one.
                    await self.aclose()

    async def aclose(self) -> None:
        """Drop the connection."""
        stream, self._stream = self._stream, None
        if stream is not None:
            await trio.aclose_forcefully(stream)

    async def _connected(self, within_s: float) -> trio.SSLStream[trio.SocketStream]:
        """Return the connection, or a new one if the server may have closed it."""
        now = trio.current_time()
        is_old = now - self._used_at > _KEEP_ALIVE_S
        self._used_at = now
        if self._stream is not None:
            if not is_old and not self._stream.transport_stream.socket.is_readable():
                return self._stream
            await self.aclose()
        self._http = h11.Connection(h11.CLIENT)
        try:
            with trio.move_on_after(within_s) as connecting:
                plain = await trio.open_tcp_stream(self._host, self._port)
            if connecting.cancelled_caught:
                raise NotAccepted(self.base)
            self._stream = trio.SSLStream(
                plain, self._context, server_hostname=self._host, https_compatible=True
            )
            with trio.fail_after(within_s):
                await self._stream.do_handshake()
        except (OSError, trio.BrokenResourceError) as error:
            await self.aclose()
            raise NotReached(self.base) from error
        except BaseException:
            await self.aclose()
            raise
        return self._stream

    async def _answer(self, stream: trio.SSLStream[trio.SocketStream], within_s: float) -> Reply:
        status, content = 0, []
        while True:
            match self._http.next_event():
                case h11.NEED_DATA:
                    with trio.fail_after(within_s):
                        self._http.receive_data(bytes(await stream.receive_some(_PIECE_BYTES)))
                case h11.Response(status_code=status):
                    pass
                case h11.Data(data=data):
                    content.append(bytes(data))
                case h11.EndOfMessage():
                    if self._http.our_state is h11.DONE and self._http.their_state is h11.DONE:
                        self._http.start_next_cycle()
                    return Reply(status, b"".join(content))
                case _:  # Such as a hint that comes before the answer.
                    pass


def as_user(name: str, password: str) -> dict[str, str]:
    """Return the header with which a user shows a password (RFC 7617)."""
    return {"Authorization": f"Basic {b64encode(f'{name}:{password}'.encode()).decode()}"}


async def request(
    client: Client,
    method: str,
    path: str,
    *,
    pace: Pace,
    content: bytes = b"",
    headers: Mapping[str, str] | None = None,
) -> Reply:
    """Return the answer, as `Client.request`, and take note of how long it took.

    Raises:
        NoAnswer: there is none.
    """
    asked = trio.current_time()
    try:
        answer = await client.request(
            method, path, within_s=pace.limit_s(), content=content, headers=headers
        )
    except TooLate:
        pace.missed()
        raise
    pace.answered(trio.current_time() - asked)
    return answer


async def get(
    client: Client, path: str, *, pace: Pace, headers: Mapping[str, str] | None = None
) -> Reply | str:
    """Return the answer, or a sentence that says why there is none."""
    try:
        return await request(client, "GET", path, pace=pace, headers=headers)
    except TooLate:
        return f"k3s does not answer in time (at {path})"
    except NotReached as error:
        if is_caused_by(error, ssl.SSLCertVerificationError):
            return f"a program other than this k3s answers at {client.base}"
        return _DEAF
    except NoAnswer:
        return "k3s closed the connection"


def is_caused_by(error: BaseException | None, kind: type[OSError]) -> bool:
    """Whether such an error is the reason: Trio wraps it several times."""
    while error is not None:
        if isinstance(error, kind):
            return True
        if isinstance(error, BaseExceptionGroup):  # Trio's, with one for each address tried.
            return any(is_caused_by(one, kind) for one in error.exceptions)
        error = error.__cause__ or error.__context__
    return False


def not_ready(answer: Reply) -> str:
    """Return what k3s waits for: few different sentences, because each is told to other nodes."""
    text = answer.text
    if _ETCD_CHECK.search(text) or "apiserver not ready" in text or "MemberList" in text:
        return _ETCD_STARTS
    if _FAILED_CHECK.search(text):
        return API_STARTS
    if '"starting"' in text:
        return _STARTS
    if "runtime core not ready" in text:
        return _CONTROLLERS_START
    said = text.strip().partition("\n")[0][:80]
    return f"k3s answers with HTTP status {answer.status}: {said}"
