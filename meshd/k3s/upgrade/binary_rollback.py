"""Put a newer k3s binary on probation, and start the previous one again if k3s fails with it.

    bin/previous         the last known good binary from before the last upgrade
    bin/probation.json   the upgrade that has not proved itself yet
    bin/rejected.json    the version that failed; on this disk, as a restore brings its request back

Invariant: a server goes back only within one minor version and one etcd version. Anything else may
have changed its data, and needs a snapshot (docs.k3s.io, "Rolling Back K3s").
"""

from __future__ import annotations

from pathlib import Path
from typing import TypeVar

import msgspec

from meshd.domain.k3s_versions import bare_version, is_reversible, version_numbers
from meshd.host.files import make_directory, remove_file, sync_directory, write_atomic
from meshd.k3s.launch.binary import Binaries, Rejection, cached_binary
from meshd.k3s.monitor.crash_loop import EXITS_MIN
from meshd.k3s.reconcile.state import ProcessState
from meshd.k3s.upgrade.settings_rollback import STALL_TIMEOUT_S

T = TypeVar("T")


class _Upgrade(msgspec.Struct, frozen=True):
    before: str
    after: str
    fingerprint: str


class BinaryProbation:
    """The probation of the installed binary. Methods that change the disk may raise OSError."""

    def __init__(self, state_dir: Path) -> None:
        self._copy = cached_binary(state_dir)
        self.previous = self._copy.with_name("previous")
        self._upgrade = self._copy.with_name("probation.json")
        self._rejected = self._copy.with_name("rejected.json")
        self._exits_before: int | None = None
        self._unready_since: float | None = None

    @property
    def rejection(self) -> Rejection | None:
        """The version that was rolled back on this machine, or None."""
        return _read(self._rejected, Rejection)

    def reject(self, rejection: Rejection) -> None:
        """Durably record that a version must not be started again."""
        make_directory(self._rejected.parent, mode=0o700)
        write_atomic(self._rejected, msgspec.json.encode(rejection))

    def clear_rejection(self) -> None:
        """Allow the rejected version again."""
        remove_file(self._rejected)

    def begin(self, binaries: Binaries) -> None:
        """Move the cached binary away, and keep it as the fallback if this is an upgrade."""
        if binaries.cached is None:
            return
        before, after = map(bare_version, (binaries.version, binaries.installed_version))
        self.end()
        if version_numbers(after) <= version_numbers(before):
            remove_file(self._copy)
            return
        upgrade = _Upgrade(before, after, binaries.fingerprint)
        write_atomic(self._upgrade, msgspec.json.encode(upgrade))
        self._copy.rename(self.previous)
        sync_directory(self._copy.parent)

    def end(self) -> None:
        """End the probation. The previous binary stays, for `meshd upgrade --roll-back`."""
        self._exits_before = self._unready_since = None
        remove_file(self._upgrade)

    def may_roll_back(self, binaries: Binaries, *, is_worker: bool) -> bool:
        """Return whether the installed binary is on probation, and going back is safe."""
        upgrade = None if binaries.cached else _read(self._upgrade, _Upgrade)
        if upgrade is None or upgrade.fingerprint != binaries.fingerprint:
            return False
        return self.previous.exists() and (
            is_worker or is_reversible(upgrade.before, upgrade.after)
        )

    def failure(
        self, process: ProcessState, now: float, *, is_ready: bool, could_work: bool
    ) -> str:
        """Return how k3s has failed its probation, or "".

        Args:
            could_work: enough servers are up for k3s to become ready. Only then do failures count.
        """
        if self._exits_before is None or process.exits < self._exits_before or not could_work:
            self._exits_before = process.exits
        if self._unready_since is None or is_ready or not could_work:
            self._unready_since = now
        if process.exits - self._exits_before >= EXITS_MIN:
            return "kept exiting"
        if now - self._unready_since >= STALL_TIMEOUT_S:
            return f"was not ready within {STALL_TIMEOUT_S / 60:.0f} minutes"
        return ""

    def roll_back(self, binaries: Binaries, why: str) -> None:
        """Reject the installed binary, and make the previous one the last known good again."""
        self.reject(Rejection(bare_version(binaries.installed_version), why, binaries.fingerprint))
        self.previous.rename(self._copy)
        sync_directory(self._copy.parent)
        self.end()


def _read(file: Path, kind: type[T]) -> T | None:
    try:
        return msgspec.json.decode(file.read_bytes(), type=kind)
    except (OSError, ValueError):
        return None
