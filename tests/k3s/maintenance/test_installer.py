"""Selecting, reverting and pruning the fetched k3s on one machine."""

from __future__ import annotations

import os
import shutil
import subprocess
from dataclasses import replace

import pytest

from meshd.errors import MeshdError
from meshd.k3s.install import locate
from meshd.k3s.install.preflight import lacks_selinux_policy
from meshd.k3s.launch.unpack import remove_unused_releases
from meshd.k3s.maintenance.installer import Installer
from tests.k3s.harness.bench import k3s_paths
from tests.k3s.harness.fetching import SIGNERS, V1, V2, network, stock
from tests.k3s.harness.release_server import fake_binary

__all__ = ["network"]

V3 = "v1.34.3+k3s1"


@pytest.fixture
def paths(tmp_path, monkeypatch):
    monkeypatch.setenv("MESHD_K3S_BIN", str(tmp_path / "system"))
    return replace(k3s_paths(tmp_path), binary=None)


@pytest.fixture
async def installer(network, paths):
    async def log_event(_kind, _text) -> None:
        pass

    peer, me = network.add("peer"), network.add("me", signers=SIGNERS)
    for version in (V1, V2, V3):
        stock(peer.store, version)
    return Installer(me.fetcher, paths, me.state_dir, lambda: None, log_event)


def put(file, version: str) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(fake_binary(version))
    file.chmod(0o755)


async def installed(installer) -> str:
    return await installer.version_of(installer.binary)


async def test_the_first_version_is_the_servers_or_the_files(installer, paths, tmp_path) -> None:
    assert installer.first_versions(V1, "") == (V1,)
    assert installer.first_versions(V1, V2) == (V2,)
    assert installer.first_versions(None, "") == [V3, V2, V1]
    installer.fetcher.signers = ()
    assert installer.first_versions(None, V2) == (), "a file without the key downloads nothing"
    paths.etcd_log.mkdir(parents=True)
    assert installer.first_versions(V1, "") == (), "the file's version may be older than the data"
    put(tmp_path / "system", V1)
    assert installer.first_versions(V2, V2) == ()


async def test_a_binary_that_changed_on_the_disk_is_not_selected(installer) -> None:
    installer.store.path_of((await installer.prepare(V1)).binary).write_text("changed")
    with pytest.raises(MeshdError):
        await installer.install(V1)
    assert installer.binary is None
    await installer.install(V1)
    assert await installed(installer) == V1


async def test_a_binary_of_another_version_is_not_selected(installer, network) -> None:
    stock(network.members["peer"].store, V1, binary=fake_binary(V3))
    with pytest.raises(MeshdError):
        await installer.install(V1)
    assert installer.binary is None


async def test_a_rejected_version_stays_away_until_it_is_retried(installer) -> None:
    put(installer.probation.previous, V1)
    await installer.install(V2)
    installer.reject(V2, 0)
    await installer.revert_rejected()
    await installer.install(V2)
    assert await installed(installer) == V1
    installer.apply_retry(1)
    installer.reject(V2, 0)  # The broadcast is still in the ledger.
    await installer.install(V2)
    assert await installed(installer) == V2


async def test_a_newer_k3s_of_the_system_is_used_unless_one_is_pinned(installer, tmp_path) -> None:
    await installer.install(V2)
    for system, is_pinned, used in ((V1, False, V2), (V3, True, V2), (V3, False, V3)):
        put(tmp_path / "system", system)
        warning = await installer.yield_to_system(is_pinned=is_pinned)
        assert await installed(installer) == used
        assert (warning and warning.code) == ("MESH-5092" if is_pinned else None)


async def test_pruning_keeps_the_previous_release_and_the_users_images(installer, paths) -> None:
    for version in (V1, V2, V3):
        await installer.install(version)
    (paths.agent / "images/meshd-fleet.tar").write_text("mine")
    for file in installer.store.directory.iterdir():
        os.utime(file, (0, 0))
    await installer.prune(V3)
    assert [one.version for one in installer.store.manifests()] == [V3, V2]
    assert len([*installer.store.directory.glob("?" * 64)]) == 4
    assert sorted(one.read_text() for one in paths.agent.glob("images/*")) == ["mine", V3]


def test_only_unused_extracted_releases_are_removed(paths) -> None:
    data = paths.data_dir / "data"
    current, busy, unused, plugins = (data / one for one in ("a" * 64, "b" * 64, "c" * 64, "cni"))
    for one in (current, busy, unused, plugins):
        one.mkdir(parents=True)
    (data / "current").symlink_to(current)
    with subprocess.Popen([shutil.copy("/bin/sh", busy)], stdin=subprocess.PIPE):
        remove_unused_releases(paths)
    assert {*data.iterdir()} == {current, busy, plugins, data / "current"}


def test_links_go_to_the_first_writable_directory_and_replace_nothing(
    tmp_path, monkeypatch
) -> None:
    (tmp_path / "usr").touch()  # Nothing can be created below it.
    monkeypatch.setattr(locate, "BIN_DIRS", (tmp_path / "usr/bin", tmp_path / "opt/bin"))
    put(tmp_path / "own/k3s", V1)
    locate.link_commands(tmp_path / "selected", {"PATH": str(tmp_path / "own")})
    links = {one.name: one.readlink() for one in (tmp_path / "opt/bin").iterdir()}
    assert links == {"kubectl": tmp_path / "selected"}


def test_enforced_selinux_needs_the_policy_of_k3s(tmp_path) -> None:
    for name, text, lacks in (
        ("sys/fs/selinux/enforce", "0", False),
        ("sys/fs/selinux/enforce", "1", True),
        ("usr/share/selinux/packages/k3s.pp", "", False),
    ):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
        assert lacks_selinux_policy(tmp_path) == lacks
