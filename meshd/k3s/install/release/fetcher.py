"""Fetch a release: from a machine at this site, else from the source, else from another site.

Invariant: a sum comes only from root, from the source over HTTPS, or from a signer. A machine whose
file names signers believes no source. The bytes may come from anyone.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Protocol

import trio

from ledger import NodeId
from meshd.domain.k3s_versions import RELEASES_URL
from meshd.domain.maintenance import SUM_PREFIX, Fetch, MaintenanceRecord
from meshd.errors import MeshdError
from meshd.k3s.install.preflight import DISK_MIN_BYTES
from meshd.k3s.install.release.manifest import (
    MANIFEST_MAX_BYTES,
    Architecture,
    File,
    Manifest,
    manifest_name,
    parse_manifest,
)
from meshd.k3s.install.release.partial import PartialFile, WrongContent
from meshd.k3s.install.release.store import FileStore
from meshd.k3s.install.release.upstream import read_checksums, url_of
from meshd.k3s.install.release.web import DownloadError, Web

ANNOUNCE_S = 4.0
"""Time for the machines of a site to learn which of them want a file. Gossip takes under 1 s."""

TAKE_OVER_S = 120.0
"""Time without progress after which the next machine of a site begins to download."""

WRONG_SOURCE_S = 6 * 3600.0
"""Time before a file with a wrong sum is downloaded again: the line may be metered."""

_POLL_S = 0.5
_SOURCE = "the download server"


@dataclass(frozen=True, slots=True)
class Peer:
    """A reachable machine. `is_near`: it is at this machine's site."""

    node: NodeId
    name: str
    is_near: bool
    record: MaintenanceRecord


class Transfer(Protocol):
    """The part of `meshd.mesh.file_transfer.FileTransfer` that is used here."""

    async def read(self, peer: NodeId, name: str, limit_bytes: int) -> bytes: ...
    async def download(self, peer: NodeId, name: str, part: PartialFile) -> None: ...


@dataclass(slots=True, kw_only=True)
class Fetcher:
    """Fetcher of one release at a time. `progress` is what this machine publishes meanwhile."""

    me: NodeId
    architecture: Architecture
    source: str | None
    signers: Sequence[str]
    store: FileStore
    web: Callable[[], Web]
    transfer: Transfer
    peers: Callable[[], Sequence[Peer]]
    rate_bytes_per_s: int = 0
    progress: Fetch | None = None
    senders: set[str] = field(default_factory=set)  # Of the release that was fetched last.
    wrong_at_source: dict[File, tuple[float, str]] = field(default_factory=dict)  # Until, and why.

    async def fetch(self, version: str) -> Manifest:
        """Make a release complete in the store. Raises MeshdError or OSError."""
        self.progress, self.senders = Fetch(version=version), set()
        try:
            manifest = await self.find_manifest(version)
            await trio.to_thread.run_sync(self.store.trust, manifest)
            for file in self.store.missing(manifest):
                await self._fetch_file(manifest, file)
        finally:
            self.progress = None
        return manifest

    async def find_manifest(self, version: str) -> Manifest:
        """Return a manifest that this machine may trust. Raises MeshdError or OSError."""
        known = self.store.manifest(version, self.architecture)
        if known is not None and not self.store.missing(known):
            return known
        try:  # An incomplete release is looked up again: a wrong sum may have been corrected.
            if self.signers:
                return await self._find_signed(manifest_name(version, self.architecture), version)
            source = self.source or RELEASES_URL
            return await read_checksums(self.web(), source, version, self.architecture)
        except DownloadError as error:
            raise _no_sum(version, error.what) from None

    async def _find_signed(self, name: str, version: str) -> Manifest:
        readers: list[tuple[str, Callable[[int], Awaitable[bytes]]]] = [
            (one.name, partial(self.transfer.read, one.node, name))
            for one in self.peers()
            if name in one.record.manifests
        ]
        if self.source is not None:
            readers.append((_SOURCE, partial(self.web().read, url_of(self.source, version, name))))
        why = f"no reachable machine has a bundle with it for {self.architecture}"
        for sender, read in readers:
            try:
                content = await read(MANIFEST_MAX_BYTES)
                return parse_manifest(content, name, f"{name} from {sender}", self.signers)
            except MeshdError as error:
                why = error.what
        raise _no_sum(version, why)

    async def _fetch_file(self, manifest: Manifest, file: File) -> None:
        """Try each sender in turn, until one has delivered the file."""
        failed: dict[NodeId | None, str] = {}  # None stands for the source.
        if (wrong := self.wrong_at_source.get(file)) and trio.current_time() < wrong[0]:
            failed[None] = wrong[1]
        while True:
            self.progress = Fetch(version=manifest.version)
            await self._wait_for_site(manifest.version, file, failed)
            holders = self._holders(file, failed)
            has_source = None not in failed and (self.source is not None or not self.signers)
            near = [one for one in holders if one.is_near]
            senders: list[Peer | None] = [*near, *[None] * has_source, *holders]
            if not senders:
                why = "; ".join([*failed.values()][-3:]) or "no reachable machine has it"
                raise MeshdError("MESH-5080", f"k3s {manifest.version} was not fetched: {why}")
            peer = senders[0]
            if why := await self._receive(manifest, file, peer):
                failed[peer.node if peer else None] = why
            elif self.store.path_of(file).exists():
                return

    async def _receive(self, manifest: Manifest, file: File, peer: Peer | None) -> str:
        """Receive a file from a peer or the source; return why to avoid that sender, or ""."""
        sender = peer.name if peer else _SOURCE
        report = partial(self._report, manifest.version, sender)
        rate = 0 if peer and peer.is_near else self.rate_bytes_per_s
        part = PartialFile(file, self.store.path_of(file), DISK_MIN_BYTES, rate, report)
        report(part.size, file.size)
        is_mixed = part.size > 0  # The first bytes are from another sender, or before a power cut.
        url = url_of(self.source or RELEASES_URL, manifest.version, file.name)
        while True:
            before = part.size
            try:
                if peer is None:
                    await self.web().download(url, part)
                else:
                    await self.transfer.download(peer.node, file.sha256, part)
                await part.finish()
            except WrongContent as error:
                why = "" if is_mixed else f"from {sender}, {error.what}"
                if why and peer is None:
                    self.wrong_at_source[file] = trio.current_time() + WRONG_SOURCE_S, why
                return why
            except MeshdError as error:
                if peer is not None or part.size <= before:
                    return f"from {sender}, {error.what}"
            else:
                self.senders.add(sender)
                return ""

    def _report(self, version: str, sender: str, received: int, total: int) -> None:
        self.progress = Fetch(
            version=version, sender=sender, received_bytes=received, total_bytes=total
        )

    def _holders(self, file: File, failed: dict[NodeId | None, str]) -> list[Peer]:
        """Return the peers that list a file, in random order, which spreads the load."""
        prefix = file.sha256[:SUM_PREFIX]
        found = [p for p in self.peers() if prefix in p.record.files and p.node not in failed]
        return random.sample(found, len(found))

    async def _wait_for_site(
        self, version: str, file: File, failed: dict[NodeId | None, str]
    ) -> None:
        """Wait while another machine of this site downloads the file, or is the first to."""
        since, most = trio.current_time(), 0
        while not any(one.is_near for one in self._holders(file, failed)):
            ahead = [
                fetch.received_bytes
                for one in self.peers()
                if one.is_near and one.node not in failed
                if one.record.architecture == self.architecture
                if (fetch := one.record.fetch) is not None and fetch.version == version
                if fetch.sender or one.node < self.me
            ]
            if max(ahead, default=0) > most:
                since, most = trio.current_time(), max(ahead)
            if trio.current_time() - since >= ANNOUNCE_S + len(ahead) * TAKE_OVER_S:
                return
            await trio.sleep(_POLL_S)


def _no_sum(version: str, why: str) -> MeshdError:
    return MeshdError("MESH-5082", f"no trusted checksum of k3s {version} was found: {why}")
