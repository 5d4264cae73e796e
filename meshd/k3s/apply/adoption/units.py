"""The systemd units that run k3s without meshd: find them, and keep them from starting."""

from __future__ import annotations

import errno
import os
import re
import shlex
import subprocess
import time
from dataclasses import dataclass
from pathlib import Path

from meshd.k3s.datadir.paths import K3sPaths
from meshd.k3s.launch.environment import read_variables
from meshd.k3s.reconcile.state import MARK_NAME
from meshd.supervisor import procfs

DIRECTORY = Path("/etc/systemd/system")

_COMMAND = re.compile(r"argv\[\]=(.*?) ;")
_PROPERTIES = "Id,MainPID,KillMode,ExecStart,ExecStop,ExecStopPost,Environment,EnvironmentFiles"


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class K3sUnit:
    """A service that starts k3s. `pid` is 0 unless it runs."""

    name: str
    pid: int
    argv: tuple[str, ...]
    ends_containers: bool
    environment: dict[str, str]

    @property
    def started_s(self) -> float:
        """The Unix time at which its process started, by today's clock."""
        age_s = procfs.boot_time_s() - procfs.start_time(self.pid) / os.sysconf("SC_CLK_TCK")
        return time.clock_gettime(time.CLOCK_REALTIME) - age_s

    @property
    def is_server(self) -> bool:
        """True if its process is a server, whatever the unit says by now."""
        words = Path(f"/proc/{self.pid}/cmdline").read_bytes().replace(b"\0", b" ").split()
        return next((one for one in words if one in (b"agent", b"server")), b"") == b"server"


def systemctl(*words: str) -> str:
    """Run systemctl and return its output. Raises `OSError` with its message."""
    done = subprocess.run(["systemctl", *words], capture_output=True, text=True, check=False)
    if done.returncode:
        raise OSError(errno.EIO, f"`systemctl {shlex.join(words)}`: {done.stderr.strip()}")
    return done.stdout


def read_units() -> list[K3sUnit]:
    """Return the installed services whose command is `k3s server` or `k3s agent`."""
    # systemctl fails if nothing matches.
    listed = systemctl(
        "list-unit-files", "--no-legend", "*k3s*.service", "systemd-journald.service"
    )
    names = [line.split()[0] for line in listed.splitlines() if "@." not in line]
    shown = systemctl("show", f"--property={_PROPERTIES}", "--", *names)
    found = map(_parse_unit, shown.strip().split("\n\n"))
    return [one for one in found if {"agent", "server"} & {*one.argv[1:3]}]


def _parse_unit(text: str) -> K3sUnit:
    pairs = [line.partition("=")[::2] for line in text.splitlines()]
    said = dict(pairs)
    files = [Path(value.rpartition(" (")[0]) for key, value in pairs if key == "EnvironmentFiles"]
    environment = dict(one.partition("=")[::2] for one in shlex.split(said.get("Environment", "")))
    for variables in read_variables(files):
        environment |= variables
    command = _COMMAND.search(said.get("ExecStart", ""))
    stops = any(value for key, value in pairs if key in ("ExecStop", "ExecStopPost"))
    return K3sUnit(
        name=said["Id"],
        pid=int(said["MainPID"]),
        argv=tuple(command[1].split()) if command else (),
        ends_containers=said["KillMode"] != "process" or stops,
        environment=environment,
    )


def fence_file(unit: str) -> Path:
    """Return the path of the drop-in that keeps a unit from starting beside meshd."""
    return DIRECTORY / f"{unit}.d" / "51-meshd-adopted.conf"


def fence(paths: K3sPaths) -> bytes:
    """Return that drop-in. meshd's k3s settings count, too: a demotion moves the markers away."""
    files = (paths.server / MARK_NAME, paths.agent / MARK_NAME, paths.drop_in)
    # Unlike a Condition of the unit, this is also checked before an automatic restart.
    checks = "".join(f"ExecCondition=test ! -e {file}\n" for file in files)
    return f"# meshd runs k3s here, until `meshd release`.\n[Service]\n{checks}".encode()


def plain_unit(binary: Path, *, is_server: bool) -> bytes:
    """Return a unit with the settings of k3s' install.sh, for a k3s that has its files."""
    return f"""\
# Written by `meshd release`. The settings are in /etc/rancher/k3s.
[Unit]
Description=k3s
Wants=network-online.target
After=network-online.target

[Service]
Type=notify
EnvironmentFile=-{DIRECTORY}/%n.env
ExecStart={binary} {"server" if is_server else "agent"}
KillMode=process
Delegate=yes
LimitNOFILE=1048576
LimitNPROC=infinity
LimitCORE=infinity
TasksMax=infinity
TimeoutStartSec=0
Restart=always
RestartSec=5s

[Install]
WantedBy=multi-user.target
""".encode()
