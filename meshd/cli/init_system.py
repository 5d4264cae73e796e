"""Start, stop and query the services meshd and meshd-k3s, under systemd or OpenRC."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from meshd.cli.client import Client
from meshd.errors import MeshdError, NotPermitted, error_text


@dataclass(frozen=True, slots=True, kw_only=True)
class _InitSystem:
    """The command lines for one init system. A query holds if all its commands succeed."""

    detect: str
    is_installed: str
    is_enabled: tuple[str, ...]
    """Commands that all succeed if meshd is running and enabled at boot."""
    show_env: str
    """Command that prints the environment of the daemon's service."""
    start: tuple[str, ...]
    """Commands that start meshd and enable it at boot; {} is `start` or `restart`."""
    stop: tuple[str, ...]
    stop_supervisor: tuple[str, ...]
    log: str
    """The command or file that shows why a service failed to start or stop."""
    log_file: Path | None
    last_lines: str
    """Command that prints the last lines of the daemon's log."""


_SYSTEMD = _InitSystem(
    detect="systemctl --quiet show --property=Version",
    is_installed="systemctl --quiet cat meshd.service",
    is_enabled=(
        "systemctl --quiet is-enabled meshd.service",
        "systemctl --quiet is-active meshd.service",
    ),
    show_env="systemctl show --property=Environment --value meshd.service",
    start=(
        "systemctl daemon-reload",
        "systemctl --quiet enable meshd.service",
        "systemctl {} meshd.service",
    ),
    stop=("systemctl --quiet disable --now meshd.service",),
    stop_supervisor=("systemctl stop meshd-k3s.service",),
    log="`systemctl status meshd meshd-k3s`",
    log_file=None,
    last_lines="journalctl --output=cat --lines=3 _SYSTEMD_UNIT=meshd.service",
)
_OPENRC = _InitSystem(
    detect="rc-status --runlevel",
    is_installed="rc-service --exists meshd",
    is_enabled=("test -e /etc/runlevels/default/meshd", "rc-service --quiet meshd status"),
    show_env="env -i sh -c '. /etc/conf.d/meshd; export -p'",
    start=("rc-update --quiet add meshd default", "rc-service meshd {}"),
    stop=("rm -f /etc/runlevels/default/meshd", "rc-service --ifstarted meshd stop"),
    stop_supervisor=("rc-service --ifstarted meshd-k3s stop",),
    log="/var/log/meshd.log",
    log_file=Path("/var/log/meshd.log"),
    last_lines="tail -n 3 /var/log/meshd.log",
)

_RENDERED = re.compile(r"error\[(MESH-\d{4})\]: (.*)\n(?:  cause: (.*)\n)?  fix: (.*)\n?\Z")
"""Matches the output of `MeshdError.render` at the end of a log."""


def require_root() -> None:
    """Raise `NotPermitted` unless this user is root, as is needed to start or stop a service."""
    if os.geteuid() != 0:
        raise NotPermitted("MESH-7060", "only root can start and stop services")


def has_systemd() -> bool:
    """Return whether systemd is this machine's init system."""
    return _succeeds(_SYSTEMD.detect)


def is_installed() -> bool:
    """Return whether meshd is installed as a service on this machine."""
    return _succeeds(_init_system().is_installed)


def require_installed() -> None:
    """Raise `NotPermitted` unless meshd is a service; otherwise only its user knows how it runs."""
    if not is_installed():
        raise NotPermitted("MESH-7061", "meshd is not installed as a service")


def is_enabled_and_running() -> bool:
    """Return whether the meshd service is running and enabled at boot."""
    return all(map(_succeeds, _init_system().is_enabled))


def start(*, restart: bool) -> None:
    """Start meshd and enable it at boot. With `restart`, a running daemon is restarted.

    The daemon starts the k3s service itself, once it has written the desired state.

    Raises:
        MeshdError: the init system failed. The functions below raise it too.
    """
    verb = "restart" if restart else "start"
    _run_all(line.format(verb) for line in _init_system().start)


def restart_agent() -> None:
    """Restart kairos-agent, so that it reads its configuration files again."""
    _run_all(("systemctl restart kairos-agent.service",))


def stop() -> None:
    """Stop meshd and disable it at boot; k3s keeps running."""
    _run_all(_init_system().stop)


def stop_daemon() -> None:
    """Stop meshd, but leave it enabled for the next boot."""
    _run_all((_init_system().start[-1].format("stop"),))


def stop_supervisor() -> None:
    """Stop the k3s supervisor service; k3s itself keeps running."""
    _run_all(_init_system().stop_supervisor)


def restart_command() -> str:
    """Return the shell command with which a user restarts meshd; k3s keeps running."""
    return _init_system().start[-1].format("restart").removesuffix(".service")


def log_file() -> Path | None:
    """Return the daemon's log file; None if it logs to the journal."""
    return _init_system().log_file


def environment() -> dict[str, str]:
    """Return the environment variables of the daemon's service, as the init system reports them."""
    pairs = (word.partition("=") for word in shlex.split(_output(_init_system().show_env)))
    return {name: value for name, equals, value in pairs if equals}


def last_error(within_s: float) -> MeshdError | None:
    """Return the error with which the daemon exited, if it is the last entry in the log."""
    found = _RENDERED.search(_output(_init_system().last_lines, within_s))
    return None if found is None else MeshdError(found[1], found[2], cause=found[3], fix=found[4])


def read_vip(run_dir: Path) -> str | None:
    """Return the VIP according to the daemon, or to the cloud-config if the daemon is down.

    Raises:
        ConfigError: neither source is available.
    """
    try:
        return Client(run_dir).status()["vip"]["address"]
    except MeshdError:
        from meshd.config import load_settings

        return load_settings(None, os.environ, formed=True).vip


@contextmanager
def disk_errors() -> Iterator[None]:
    """Convert an OSError into a `MeshdError`. The operator can safely rerun the command."""
    try:
        yield
    except OSError as error:
        raise MeshdError("MESH-7065", f"a system call failed: {error_text(error)}") from error


def _init_system() -> _InitSystem:
    return _OPENRC if not has_systemd() and _succeeds(_OPENRC.detect) else _SYSTEMD


def _run_all(commands: Iterable[str]) -> None:
    for command in commands:
        if not _succeeds(command, stderr=None):
            fix = f"see {_init_system().log}"
            raise MeshdError("MESH-7062", f"`{command}` failed", fix=fix)


def _output(line: str, timeout_s: float | None = None) -> str:
    """Run a command and return its stdout; nothing if it cannot be executed, or times out."""
    try:
        done = subprocess.run(
            shlex.split(line), capture_output=True, check=False, timeout=timeout_s
        )
    except (OSError, subprocess.TimeoutExpired):
        return ""
    return done.stdout.decode(errors="replace")


def _succeeds(line: str, *, stderr: int | None = subprocess.DEVNULL) -> bool:
    """Run a command and return whether it exited with 0; False if it cannot be executed."""
    command = shlex.split(line)
    try:
        done = subprocess.run(command, stdout=subprocess.DEVNULL, stderr=stderr, check=False)
    except OSError:
        return False
    return done.returncode == 0
