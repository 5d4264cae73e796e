"""`meshd ui`: open the cluster dashboard in a browser, live or from a saved archive."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import threading
import time
import webbrowser
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import click

from meshd.cli.client import SOCKETS, Client
from meshd.cli.output import hint, print_qr_code, run_dir_option
from meshd.cli.remote.via import VARIABLE, is_from_variable
from meshd.errors import MeshdError, UsageError, error_text

if TYPE_CHECKING:
    from meshd.cli.diagnose.ui_proxy import PageSource

LISTEN_LIMIT_S = 3600.0
"""Time limit for serving with `--listen`, when others on the network can read the traffic."""


@click.command()
@click.argument("file", required=False, type=click.Path(path_type=Path, dir_okay=False))
@click.option(
    "--via", metavar="USER@HOST", envvar=VARIABLE, help="Connect to the daemon on HOST over SSH."
)
@click.option(
    "--save", "saved", metavar="FILE", type=click.Path(path_type=Path, dir_okay=False),
    help="Save the dashboard and its history in one file, which opens offline.",
)  # fmt: skip
@click.option(
    "--listen", "address", metavar="ADDRESS",
    help="Serve on ADDRESS for an hour, as for a phone. The traffic is not encrypted.",
)  # fmt: skip
@run_dir_option
def ui(
    file: Path | None, via: str | None, saved: Path | None, address: str | None, run_dir: Path
) -> None:
    """Open the read-only dashboard, with the cluster's history, in a browser.

    The link works once, and only on this machine. FILE is a saved dashboard, or a bundle from
    `meshd support`.
    """
    if file is not None:
        if saved or (via and not is_from_variable(click.get_current_context())):
            raise UsageError("MESH-7082", "FILE cannot be used with --via or --save")
        from meshd.cli.diagnose.archive import load_archive
        from meshd.ui import document

        return serve_pages({"": document(load_archive(file))}, address=address)
    here = nullcontext(partial(Client, run_dir, reads_only=True))
    with _ssh_tunnel(via, run_dir) if via else here as client:
        if saved:
            return _save(client(), saved)
        client().get("/v1/picture")  # Fail before a browser is opened.
        return serve_pages({"": client}, address=address)


def serve_pages(pages: Mapping[str, PageSource], *, address: str | None = None) -> None:
    """Serve dashboard pages to one user until idle, and open a browser if one is available."""
    from meshd.cli.diagnose.ui_proxy import LOOPBACK, DashboardServer

    try:
        server = DashboardServer(pages, address=address or LOOPBACK)
    except OSError as error:
        raise MeshdError(
            "MESH-7081",
            f"cannot listen on {address or LOOPBACK}: {error_text(error)}",
            fix="give --listen an address of this machine",
        ) from None
    click.echo(server.link)
    if address:
        hint("anybody on that network can read the traffic; the dashboard stops in an hour")
        print_qr_code(server.link)
    hint("the link works once; press Ctrl-C to stop")
    has_screen = os.environ.get("DISPLAY") or os.environ.get("WAYLAND_DISPLAY")
    if not address and os.getuid() and (has_screen or sys.platform == "darwin"):
        webbrowser.open(server.link)
    with server, suppress(KeyboardInterrupt):
        server.serve_until_idle(LISTEN_LIMIT_S if address else None)


@contextmanager
def _ssh_tunnel(host: str, run_dir: Path) -> Iterator[Callable[[], Client]]:
    """Yield a factory of clients for a remote daemon, over an SSH tunnel that reconnects."""
    with tempfile.TemporaryDirectory(prefix="meshd-") as directory:
        near, lock = Path(directory) / SOCKETS[1], threading.Lock()
        options = ("ExitOnForwardFailure=yes", "StreamLocalBindUnlink=yes", "ServerAliveInterval=5")
        command = ["ssh", "-N", "-T", *(f"-o{one}" for one in options)]
        command += ["-L", f"{near}:{run_dir / SOCKETS[1]}", "--", host]
        try:
            ssh = subprocess.Popen(command)
        except OSError as error:
            raise _ssh_error(host, error_text(error)) from None

        def client() -> Client:
            nonlocal ssh
            with lock:
                if ssh.poll() is not None:  # The dashboard shows the outage, and retries.
                    ssh = subprocess.Popen(command, stderr=subprocess.DEVNULL)
            return Client(near.parent, reads_only=True)

        try:
            while not near.exists():  # No timeout: the user may be typing a password.
                if ssh.poll() is not None:
                    raise _ssh_error(host, f"ssh exited with code {ssh.returncode}")
                time.sleep(0.05)
            yield client
        finally:
            ssh.terminate()
            ssh.wait()


def _ssh_error(host: str, why: str) -> MeshdError:
    fix = f"try `ssh {host} meshd status`"
    return MeshdError("MESH-7081", f"{host} cannot be reached: {why}", fix=fix)


def _save(client: Client, file: Path) -> None:
    from meshd.cli.diagnose.archive import fetch_archive
    from meshd.cli.diagnose.support import build_redaction
    from meshd.cli.options import state_dir_default
    from meshd.host.files import atomic_writer
    from meshd.ui import document

    archive = fetch_archive(client)
    with suppress(MeshdError):  # Older daemons lack this route.
        archive["workloads"] = client.get("/v1/workloads")
    page = document(build_redaction(state_dir_default()).value(archive))
    try:
        with atomic_writer(file, 0o600, None) as out:
            out.write(page.encode())
    except OSError as error:
        raise MeshdError("MESH-7050", f"{file} cannot be written: {error_text(error)}") from error
    click.echo(file)
    hint("the file opens offline in a browser; it contains names and addresses, but no secrets")
