"""Install the ordered k3s on this machine: fetch it, select it, or go back to the previous one.

Selecting a binary restarts nothing. `meshd.k3s.upgrade` does that, one server at a time.
"""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path

import trio

from meshd.config.schema.keys import Settings
from meshd.domain.k3s_versions import bare_version, is_newer, is_release, version_numbers
from meshd.domain.text import join_names
from meshd.errors import MeshdError
from meshd.host.files import make_directory, remove_file, write_atomic
from meshd.k3s.datadir.paths import K3sPaths
from meshd.k3s.install.locate import find_binary, link_commands
from meshd.k3s.install.release.fetcher import Fetcher
from meshd.k3s.install.release.manifest import Manifest
from meshd.k3s.install.release.web import Web
from meshd.k3s.install.versions import VersionCache
from meshd.k3s.launch.binary import Rejection, cached_binary
from meshd.k3s.launch.environment import download_env, proxy_for
from meshd.k3s.launch.unpack import remove_unused_releases
from meshd.k3s.upgrade.binary_rollback import BinaryProbation
from meshd.supervisor.procfs import read_json
from roles import Finding


def web_of(settings: Settings | None) -> Web:
    """Return an HTTPS client with the proxy and the CAs that k3s uses on this machine."""
    variables = download_env(settings)
    return Web(variables, lambda url: proxy_for(url, variables))


class Installer:
    """Manager of the selected k3s. Its methods raise MeshdError or OSError.

    Args:
        on_change: called after another binary was selected.
        log_event: writes an event to the log and the history.
    """

    def __init__(
        self,
        fetcher: Fetcher,
        paths: K3sPaths,
        state_dir: Path,
        on_change: Callable[[], None],
        log_event: Callable[[str, str], Awaitable[None]],
    ) -> None:
        self.fetcher, self.store = fetcher, fetcher.store
        self._paths, self._state_dir, self._images = paths, state_dir, paths.agent / "images"
        self._on_change, self._log_event = on_change, log_event
        self.probation, self._versions = BinaryProbation(state_dir), VersionCache()
        self._retry_file = self.store.directory / "retry.json"
        self._verified: dict[str, Manifest] = {}
        self._pruned_for = self.prepared = ""

    @property
    def binary(self) -> Path | None:
        """The installed k3s: the selected one, or else the system's."""
        return find_binary(self._paths, os.environ, self._state_dir)

    def has_fetched(self, version: str) -> bool:
        """Return whether a release is complete and verified here."""
        return version in self._verified and not self.store.missing(self._verified[version])

    async def version_of(self, binary: Path | None) -> str:
        """Return the bare version of a binary, or ""."""
        return bare_version(await self._versions.of(binary))

    async def fetch(self, version: str) -> Manifest:
        """Fetch a release, and check that its binary runs and is of that version."""
        if self.has_fetched(version):
            return self._verified[version]
        manifest = await self.fetcher.fetch(version)
        path = await trio.to_thread.run_sync(self.store.verify, manifest.binary)
        if (found := await self.version_of(path)) != version:
            says = f"reports the version {found[:40]}" if found else "fails at `k3s --version`"
            raise MeshdError("MESH-5085", f"the binary of k3s {version} {says}")
        self._verified[version] = manifest
        if senders := join_names(sorted(self.fetcher.senders)):
            trusted = "a signed bundle" if manifest.signature else "its release's checksum"
            text = f"k3s {version} was fetched from {senders}, and matches {trusted}"
            await self._log_event("k3s_fetched", text)
        return manifest

    async def prepare(self, version: str) -> Manifest:
        """Fetch a release, and give its images to k3s."""
        manifest = await self.fetch(version)
        await trio.to_thread.run_sync(self.store.install_images, manifest, self._images)
        self.prepared = version
        return manifest

    async def install(self, version: str) -> None:
        """Make a release the installed k3s, images first, unless it was rolled back here."""
        manifest, rejection = await self.prepare(version), self.probation.rejection
        if self.store.is_selected(manifest.binary) or (rejection and rejection.version == version):
            return
        await trio.to_thread.run_sync(self.store.select, manifest.binary)
        self.link_commands()
        self._on_change()

    def link_commands(self) -> None:
        """Put the selected k3s and its kubectl on the PATH, if there are no others."""
        if self.store.selected.exists():
            link_commands(self.store.selected, os.environ)

    def first_versions(self, configured: str | None, servers: str) -> Sequence[str]:
        """Return the versions that a machine may begin with, best first; none once k3s has run.

        `servers` is the oldest k3s of a formed cluster's servers, or "".
        """
        has_begun = self._paths.may_have_joined or self._paths.etcd_log.exists()
        is_settled = self.binary is not None and (has_begun or not self.store.selected.exists())
        if is_settled or not (configured or self.fetcher.signers):
            return ()
        if is_release(servers):
            return (servers,)
        if self.binary is not None or has_begun:  # The file's version may be older than the data.
            return ()
        if configured:
            return (configured,)
        ending = f".{self.fetcher.architecture}.json"
        names = {n.removesuffix(ending) for p in self.fetcher.peers() for n in p.record.manifests}
        return sorted(filter(is_release, names), key=version_numbers, reverse=True)

    @property
    def retry(self) -> int:
        """The highest retry counter that this machine has applied."""
        return int((read_json(self._retry_file) or {}).get("retry", 0))

    def apply_retry(self, retry: int) -> None:
        """Allow a rejected version again, once for each new value of the counter."""
        if retry > self.retry:
            self.probation.clear_rejection()
            self.fetcher.wrong_at_source.clear()
            make_directory(self.store.directory, mode=0o700)
            write_atomic(self._retry_file, b'{"retry": %d}' % retry)

    def reject(self, version: str, retry: int) -> None:
        """Reject a version at an operator's request, unless it was retried since."""
        self.apply_retry(retry)
        known = self.probation.rejection
        if retry == self.retry and (known is None or known.version != version):
            self.probation.reject(Rejection(version, "was rolled back by an operator"))

    async def revert_rejected(self) -> None:
        """Select the previous binary if the selected one was rejected."""
        rejection = self.probation.rejection
        if rejection is None or await self.version_of(self.store.selected) != rejection.version:
            return
        if (older := await self.binary_before(rejection.version)) is not None:
            await trio.to_thread.run_sync(self.store.select_copy, older)
            self._on_change()
            await self._log_event("k3s_reverted", f"k3s {rejection.version} {rejection.why}")

    async def binary_before(self, version: str) -> Path | None:
        """Return the binary that worked here before a version, or None."""
        for path in (cached_binary(self._state_dir), self.probation.previous):
            if (found := await self.version_of(path)) and is_newer(version, found):
                return path
        return None

    async def yield_to_system(self, *, is_pinned: bool) -> Finding | None:
        """Use the system's k3s again if it is newer; if pinned, only report it."""
        if not self.store.selected.exists():
            return None
        system = find_binary(self._paths, os.environ)
        version = await self.version_of(system)
        if not is_newer(version, await self.version_of(self.store.selected)):
            return None
        if is_pinned:
            text = f"k3s {version} at {system} is not used: the cluster names its own version"
            return Finding(code="MESH-5092", severity="warning", text=text)
        await trio.to_thread.run_sync(remove_file, self.store.selected)
        self._on_change()
        return None

    async def prune(self, known_good: str) -> None:
        """Delete the files of older releases, once for each version that has proved to work."""
        if known_good != self._pruned_for and self.store.selected.exists():
            self._pruned_for = known_good
            await trio.to_thread.run_sync(self.store.prune, known_good, self._images)
            await trio.to_thread.run_sync(remove_unused_releases, self._paths)
