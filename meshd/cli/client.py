"""Client for the daemon's local API: HTTP/1.0 over a Unix socket, with JSON responses.

HTTP is written by hand because importing `http.client` takes a quarter of a short command's time.
"""

from __future__ import annotations

import glob
import json
import os
import socket
from collections.abc import Iterator, Mapping
from contextlib import suppress
from io import BufferedIOBase
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, cast

from meshd.errors import DaemonUnreachable, MeshdError, NotPermitted, UsageError

if TYPE_CHECKING:
    from meshd.status.responses import PeerStatus, Status


Json = dict[str, Any]
"""A JSON object from the local API. `meshd.status.responses` has exact types."""

TIMEOUT_S = 10.0
SOCKETS = ("meshd.sock", "ro.sock")
RUN_DIR = Path("/run/meshd")
MACHINE_TRACES = (
    *("/etc/meshd/config.d/*", "/run/meshd/*", "/var/lib/meshd/*"),
    "/etc/kairos-release",
)
LAB_DIR = Path("/var/lib/meshd-lab")
"""Exists while `meshd demo` runs lab machines, which the host's own socket does not reach."""


class Client:
    """Client for the daemon whose sockets are in `run_dir`. Requests time out after `timeout_s`.

    `reads_only` uses only the read-only socket, even for root. `as_root` uses only root's socket,
    which also serves secrets.
    """

    def __init__(
        self,
        run_dir: Path,
        *,
        timeout_s: float = TIMEOUT_S,
        reads_only: bool = False,
        as_root: bool = False,
    ) -> None:
        self.run_dir = run_dir
        self._readable = SOCKETS[1:] if reads_only else SOCKETS[:1] if as_root else SOCKETS
        self._timeout_s = timeout_s

    def get(self, path: str, **query: str | None) -> Json:
        """GET `path` and return the JSON object. Query parameters that are None are omitted.

        Raises:
            DaemonUnreachable: the daemon does not respond.
            NotPermitted: this user may use neither socket.
            MeshdError: the daemon responded with an error.
        """
        answer = self._request("GET", _target(path, query), self._timeout_s)
        return self._parse_response(path, answer)

    def status(self) -> Status:
        """Return the daemon's status. It raises the same errors as `get`."""
        return cast("Status", self.get("/v1/status"))

    def open(self, target: str, accept: str) -> tuple[int, BufferedIOBase]:
        """GET `target` with no timeout; return the status and body stream. Raises `MeshdError`."""
        return self._request("GET", target, None, accept=accept)

    def follow(self, path: str, **query: str | None) -> Iterator[Json]:
        """Yield the daemon's server-sent events until they end. Raises `DaemonUnreachable`."""
        _, answer = self._request("GET", _target(path, query), None, accept="text/event-stream")
        with answer, suppress(OSError):
            for line in answer:
                if line.startswith(b"data: "):
                    yield json.loads(line.removeprefix(b"data: "))

    def post(self, path: str, request: Json, *, timeout_s: float | None = None) -> Json:
        """POST the JSON object `request` to `path` on root's socket, and return the response.

        Args:
            timeout_s: overrides the client's timeout, for slow operations.

        Raises:
            DaemonUnreachable: the daemon does not respond.
            NotPermitted: this user is not root.
            MeshdError: the daemon rejected the request, with its own error code and exit code.
        """
        body, timeout_s = json.dumps(request).encode(), timeout_s or self._timeout_s
        return self._parse_response(path, self._request("POST", path, timeout_s, body))

    def _request(
        self,
        method: Literal["GET", "POST"],
        target: str,
        timeout_s: float | None,
        body: bytes = b"",
        *,
        accept: str = "application/json",
    ) -> tuple[int, BufferedIOBase]:
        """Send an HTTP request; return the status code and the unread response body."""
        head = (
            f"{method} {target} HTTP/1.0\r\nHost: localhost\r\nAccept: {accept}\r\n"
            f"Content-Length: {len(body)}\r\n\r\n"
        )
        # Only the first socket (root's) accepts requests that change state.
        with self._connect(timeout_s, self._readable if method == "GET" else SOCKETS[:1]) as sock:
            answer = sock.makefile("rb")
            try:
                sock.sendall(head.encode() + body)
                status = int(answer.readline().split()[1])
                while answer.readline().strip():
                    """Skip the response headers."""
            except (OSError, ValueError, IndexError) as error:
                answer.close()
                if isinstance(error, TimeoutError):
                    raise _timeout_error(self.run_dir) from None
                why = str(error) if isinstance(error, OSError) else "it closed the connection"
                raise _unreachable(self.run_dir, why) from None
        return status, answer

    def _parse_response(self, path: str, answer: tuple[int, BufferedIOBase]) -> Json:
        """Return the JSON object in a response, or raise the error that the response reports."""
        status, file = answer
        try:
            with file:
                content: Json = json.loads(file.read())
        except OSError as error:
            raise _unreachable(self.run_dir, str(error)) from None
        except ValueError:
            if status == 200:
                raise _unreachable(self.run_dir, "its response was truncated") from None
            content = {}
        if status == 200:
            return content
        if content and status == 404:
            what, _, fix = str(content["error"]).partition("; ")
            raise UsageError("MESH-7014", what, fix=fix or "`meshd status` lists the machines")
        if content and status == 409:
            raise _refusal_error(content)
        raise MeshdError(
            "MESH-7013", f"the daemon returned HTTP {status} for {path}", cause=content.get("error")
        )

    def _connect(self, timeout_s: float | None, names: tuple[str, ...]) -> socket.socket:
        """Connect to the first of the named sockets that this user may use."""
        refused: OSError | None = None
        for name in names:
            sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
            sock.settimeout(timeout_s)
            try:
                sock.connect(str(self.run_dir / name))
            except OSError as error:
                refused = error if isinstance(error, PermissionError) else refused or error
                sock.close()
            else:
                return sock
        if isinstance(refused, PermissionError):
            raise NotPermitted(
                "MESH-7012",
                f"this user may not access the daemon's sockets in {self.run_dir}",
                fix="run it with sudo" + (", or join the group meshd" if len(names) > 1 else ""),
            )
        raise _unreachable(self.run_dir, refused.strerror if refused and refused.strerror else "")


def _target(path: str, query: Mapping[str, str | None]) -> str:
    given = {name: value for name, value in query.items() if value is not None}
    if not given:
        return path
    from urllib.parse import urlencode

    return f"{path}?{urlencode(given)}"


def _refusal_error(content: Json) -> MeshdError:
    """Convert a 409 response of the daemon into the matching `MeshdError`."""
    refusal = content["refusal"]
    kinds = {kind.exit_code: kind for kind in (MeshdError, UsageError, NotPermitted)}
    kind = kinds.get(int(refusal["exit_code"]), MeshdError)
    return kind(refusal["code"], content["error"], cause=refusal["cause"], fix=refusal["fix"])


def is_cluster_machine(run_dir: Path) -> bool:
    """Return whether meshd was ever configured here, unlike on an operator's own computer."""
    return run_dir != RUN_DIR or any(map(glob.glob, MACHINE_TRACES))


def require_cluster_machine(run_dir: Path) -> None:
    """Raise `DaemonUnreachable` on a computer on which meshd was never configured."""
    if not is_cluster_machine(run_dir):
        raise _unreachable(run_dir, "")


def _unreachable(run_dir: Path, why: str) -> DaemonUnreachable:
    lab_hint = "; for a lab machine, run `meshd demo exec n1 -- meshd status`" * LAB_DIR.exists()
    if not is_cluster_machine(run_dir):
        return DaemonUnreachable(
            "MESH-7011",
            "this computer runs no meshd daemon, and is not part of a cluster",
            fix="name a machine of your cluster with --via USER@HOST, or in MESHD_VIA. To create "
            f"a cluster, see `meshd manual three-machines`{lab_hint}",
        )
    up = "sudo meshd up" if os.geteuid() else "meshd up"
    return DaemonUnreachable(
        "MESH-7011",
        f"the meshd daemon does not respond in {run_dir}" + (f": {why}" if why else ""),
        fix=f"start it with `{up}` (on a new machine: `{up} --config meshd.yaml`), which also "
        "waits if it is starting; if it is running, give its socket directory with --run-dir"
        + lab_hint,
    )


def _timeout_error(run_dir: Path) -> DaemonUnreachable:
    return DaemonUnreachable(
        "MESH-7011",
        f"the meshd daemon does not respond in {run_dir}: its socket is open, but it timed out",
        fix="on a busy machine, try again. Otherwise meshd hangs: restart it with `meshd down` and "
        "`meshd up`. k3s keeps running",
    )


def resolve_node(content: Status, wanted: str) -> PeerStatus:
    """Return the node identified by `wanted`: a name, a node id, or a unique prefix of either.

    Raises:
        UsageError: no node matches, or several do.
    """
    nodes = content["nodes"]
    exact = [node for node in nodes if wanted in {node["name"], node["id"]}]
    found = exact or [
        node for node in nodes if node["name"].startswith(wanted) or node["id"].startswith(wanted)
    ]
    if len(found) == 1:
        return found[0]
    names = ", ".join(sorted(node["name"] for node in found or nodes))
    if found:
        raise UsageError(
            "MESH-7014", f"{wanted!r} matches several machines", fix=f"choose one of: {names}"
        )
    raise UsageError("MESH-7014", f"{wanted!r} matches no machine", fix=f"known machines: {names}")
