"""Choose the k3s binary: the last known good one, until the rolling upgrade reaches this node.

A new binary may be installed on all machines at once. After a power cut all would start it
together, and k3s does not check versions itself. So meshd starts a cached copy of the binary that
worked (`upgrade.last_known_good`).
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from meshd.k3s.launch.command import Launch
from meshd.k3s.reconcile.state import ProcessState
from meshd.supervisor.procfs import fingerprint
from meshd.supervisor.upgrade_controller import copy_in


def cached_binary(state_dir: Path) -> Path:
    """Return the path of the last known good k3s binary."""
    return copy_in(state_dir / "k3s")


@dataclass(frozen=True, slots=True)
class Rejection:
    """A version that was rolled back. `fingerprint` is its binary's, or "" if an operator asked."""

    version: str
    why: str
    fingerprint: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Binaries:
    """The k3s binaries on this machine. An unknown version is "".

    Args:
        installed: the binary that the operator installed, or None.
        fingerprint: identifies the installed file at the time when its version was read.
        installed_version: the version of the installed binary.
        cached: meshd's copy of the last known good binary, or None.
        version: the version of the binary that would be started.
        is_overwritten: something other than meshd wrote the copy after the last installation.
        rejection: the version that was rolled back on this machine, or None.
        is_held: the roll-out of newer versions has stopped, because an image is missing.
    """

    installed: Path | None = None
    fingerprint: str = ""
    installed_version: str = ""
    cached: Path | None = None
    version: str = ""
    is_overwritten: bool = False
    rejection: Rejection | None = None
    is_held: bool = False

    @property
    def chosen(self) -> Path | None:
        """The binary to start: the last known good one, or else the installed one."""
        return self.cached or self.installed

    def has_failed(self, binary: str | None) -> bool:
        """Return whether the binary with this fingerprint has failed its probation."""
        return bool(binary) and self.rejection is not None and self.rejection.fingerprint == binary

    def matches(self, launch: Launch) -> bool:
        """Return whether the launch uses the chosen binary and its version."""
        return (str(self.chosen or ""), self.version) == (launch.argv[0], launch.version)

    def running_version(self, process: ProcessState) -> str:
        """Return the version of the running k3s, or ""."""
        if process.binary and self.installed and process.binary == fingerprint(str(self.installed)):
            return self.installed_version
        if process.binary and self.cached and process.binary == fingerprint(str(self.cached)):
            return self.version
        return process.version or ""
