"""The steps of `meshd up --k3s-from`: install k3s from a bundle, or from a release's files."""

from __future__ import annotations

import os
import platform
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path

from meshd.cli.output import hint
from meshd.config import Settings
from meshd.errors import MeshdError
from meshd.k3s.datadir.paths import K3sPaths
from meshd.k3s.install import airgap
from meshd.k3s.install.locate import find_binary, link_commands
from meshd.k3s.install.preflight import nearest_existing
from meshd.k3s.install.release.bundle import import_bundle, read_bundle, verify_bundle
from meshd.k3s.install.release.manifest import Manifest
from meshd.k3s.install.release.store import FileStore

Steps = Iterator[tuple[str, Callable[[], object]]]


class OfflineInstall:
    """Planner of the installation from one directory. Planning writes nothing."""

    def __init__(
        self, directory: Path, paths: K3sPaths, state_dir: Path, environment: Mapping[str, str]
    ) -> None:
        self._directory, self._paths, self._environment = directory, paths, environment
        self._store = FileStore(state_dir)
        self._installed = find_binary(paths, environment, state_dir)
        self._architecture = airgap.ARCHITECTURES[platform.machine()]

    def steps(self, settings: Settings) -> Steps:
        """Return each step's description and function. Raises MeshdError or OSError."""
        manifests = read_bundle(self._directory, settings.signers)
        return (
            self._from_bundle(manifests, settings.k3s_version) if manifests else self._from_files()
        )

    def _from_bundle(self, manifests: list[Manifest], wanted: str | None) -> Steps:
        directory, store = self._directory, self._store
        own = [one for one in manifests if one.architecture == self._architecture]
        own = [one for one in own if self._installed or wanted in (None, one.version)]
        if not own:
            what = f"there is no {f'k3s {wanted}' if wanted else 'k3s'} for {self._architecture}"
            fix = (
                "add it with `meshd bundle DIR --key FILE`"
                + ", or change p2p.meshd.k3s_version" * bool(wanted)
            )
            raise MeshdError("MESH-5041", f"{what} in {directory}", fix=fix)
        if new := [one for one in manifests if store.missing(one) or one not in store.manifests()]:
            verify_bundle(directory, new, store)
            # Newest first: the other machines begin with the newest release that they are offered.
            copy = partial(import_bundle, directory, new[::-1], store)
            yield f"copy the bundle to {store.directory}, for all machines", copy
        if self._installed is None:
            yield f"install k3s {own[-1].version} and its images", partial(self._select, own[-1])
        elif new:
            hint("k3s is installed already. To upgrade the cluster, run `meshd upgrade --from DIR`")

    def _select(self, manifest: Manifest) -> None:
        self._store.install_images(manifest, self._paths.agent / "images")
        self._store.select(manifest.binary)
        link_commands(self._store.selected, self._environment)

    def _from_files(self) -> Steps:
        installed, place = self._installed, (self._directory, self._architecture)
        other = airgap.differing_binary(*place, installed) if installed else None
        keeps = installed is not None and other is None
        files = airgap.files_to_install(*place, self._paths, has_k3s=keeps)
        if other and installed and not airgap.is_newer_binary(other, installed):
            hint(f"warning: {other} is not newer than the installed {installed}, which is kept")
            keeps = True
        is_writable = os.access(nearest_existing(airgap.BINARY.parent), os.W_OK)
        for file in files:
            if file.target != airgap.BINARY:
                yield f"copy {file.source} to {file.target}", file.install
            elif not keeps:
                in_place = is_writable and installed in (None, airgap.BINARY)
                target = file.target if in_place else self._store.selected
                yield f"copy {file.source} to {target}", partial(self._copy_binary, file, target)

    def _copy_binary(self, file: airgap.AirgapFile, target: Path) -> None:
        if target == file.target:
            file.install()
        else:
            self._store.select_copy(file.source, file.sha256)
        link_commands(target, self._environment)
