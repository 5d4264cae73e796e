"""Run commands on another machine with the user's own `ssh`.

Invariants: a host name is never read as an option, every remote word is quoted, and secrets travel
only on stdin and stdout. The agent is not forwarded.
"""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import IO

from meshd.errors import MeshdError, UsageError

SSH_FAILED = 255
"""The exit code with which ssh reports its own failure. Others are the remote command's."""
NOT_FOUND = 127

BEGIN = "MESHD-OUTPUT-BEGIN"
"""The line before a command's output, which sets it apart from that of the shell's profile."""

_OPTIONS = (
    *("-oForwardAgent=no", "-oClearAllForwardings=yes", "-oRemoteCommand=none"),
    *("-oConnectTimeout=15", "-oServerAliveInterval=10"),
)
_AS_ROOT = (
    'unset MESHD_VIA; [ "$(id -u)" != 0 ] || exec "$@"; '
    'if sudo -n true 2>/dev/null; then exec sudo -n "$@"; fi; '
    # Only a person can type sudo's password. A member of the group meshd reads without it.
    "if [ -t 0 ] && command -v sudo >/dev/null && id -nG | grep -qvw meshd; "
    'then exec sudo "$@"; fi; exec "$@"'
)


def ssh_command(host: str, words: Sequence[str], *options: str) -> list[str]:
    """Return the ssh command line that runs `words` on a host.

    Raises:
        UsageError: ssh would pass the name to a ProxyCommand's shell as more than a name.
    """
    name = host.removeprefix("ssh://").rpartition("@")[2]
    is_plain = all(char.isalnum() or char in "._-+@:%/[]=," for char in host)
    if not (name and is_plain) or "-" in (host[0], name[0]):
        fix = "write HOST or USER@HOST. For an unusual name, add a Host alias to ~/.ssh/config"
        raise UsageError("MESH-7010", f"{host!r} is not an SSH destination", fix=fix)
    return ["ssh", *options, *_OPTIONS, "--", host, shlex.join(words)]


def as_root(*words: str) -> list[str]:
    """Return a remote command that runs as root if the user may become root, or else as is."""
    return ["sh", "-c", _AS_ROOT, "sh", *words]


def after_marker(*words: str) -> list[str]:
    """Return a remote command whose output follows the line `BEGIN`."""
    return ["sh", "-c", f'echo; echo "{BEGIN}"; exec "$@"', "sh", *words]


def write_tar(out: IO[bytes], files: Mapping[str, Path | bytes]) -> None:
    """Write files and directories as a tar stream, with access for their owner alone."""
    import io
    import tarfile

    def private(entry: tarfile.TarInfo) -> tarfile.TarInfo:
        entry.mode &= 0o700
        entry.uid, entry.gid, entry.uname, entry.gname = 0, 0, "", ""
        return entry

    with tarfile.open(fileobj=out, mode="w|", dereference=True) as archive:
        for name, source in files.items():
            if isinstance(source, Path):
                archive.add(source, name, filter=private)
            else:
                entry = tarfile.TarInfo(name)
                entry.size = len(source)
                archive.addfile(private(entry), io.BytesIO(source))


def cannot_start(error: OSError) -> MeshdError:
    """Return the error for an ssh that cannot be executed."""
    what = f"ssh cannot be started: {error.strerror}"
    return MeshdError("MESH-7130", what, fix="install OpenSSH's client")
