"""From `meshd config init` and `meshd bundle` on a laptop to `meshd up` on a machine."""

from __future__ import annotations

import json
import shlex
import tarfile
from pathlib import Path

import pytest
import yaml

from meshd.k3s.install.release.store import FileStore
from tests.k3s.harness.fetching import V1, V2
from tests.k3s.harness.release_server import fake_binary, releases
from tests.project.pages import DOCS

__all__ = ["releases"]

INIT, BUNDLE, UP_WITH_STICK, UP = (
    shlex.split(line.replace("/media/usb", "'my stick'"), comments=True)[1:]
    for line in (DOCS / "how-to/air-gap.md").read_text().splitlines()
    if line.startswith(("meshd config", "meshd bundle", "meshd up "))
)
STICK = Path("my stick")


@pytest.fixture
def write_bundle(meshd, releases, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    releases.publish(V1)
    image = releases.publish_image("kube-vip")
    assert (meshd(*INIT).code, releases.requests) == (0, [])
    return lambda *more: meshd(*BUNDLE, "--kube-vip", image, *more)


def test_a_new_file_names_the_stable_release_if_the_channel_responds(meshd, releases) -> None:
    def version(*options: str):
        ran = meshd("config", "init", "-", *options)
        return yaml.safe_load(ran.out)["p2p"].get("meshd", {}).get("k3s_version")

    assert version() is None
    assert meshd("config", "init", "-", "--k3s", "stable").code == 2
    releases.publish(V1)
    assert (version(), version("--k3s", V2), version("--k3s", "none")) == (V1, V2, None)


def test_a_stick_installs_one_machine_with_files_for_all(write_bundle, meshd, machine, daemon):
    (machine.folder / "k3s").unlink()
    assert meshd(*UP, "--dry-run").code == 0
    assert (write_bundle().code, meshd(*UP_WITH_STICK).code) == (0, 0)
    store = FileStore(machine.folder / "state")
    assert store.selected.read_bytes() == fake_binary(V1)
    assert [(m.architecture, store.missing(m)) for m in store.manifests()] == [
        ("amd64", []),
        ("arm64", []),
    ]
    assert len([*machine.folder.glob("data/agent/images/*amd64*")]) == 2
    assert "nothing to do" in meshd(*UP_WITH_STICK).out
    assert not any(b"AGE-SECRET" in one.read_bytes() for one in STICK.glob("*/*"))


@pytest.mark.parametrize("code", ["MESH-5042", "MESH-5082"])
def test_a_damaged_or_foreign_stick_changes_nothing(
    write_bundle, meshd, machine, daemon, code
) -> None:
    meshd("admin-key", "new", "other.key")
    write_bundle(*["--key", "other.key"] * (code == "MESH-5082"))
    if code == "MESH-5042":
        (STICK / V1 / "k3s").write_bytes(fake_binary(V2))
    assert code in meshd(*UP_WITH_STICK).err
    assert (machine.is_untouched(), (machine.folder / "state").exists()) == (True, False)
    assert (write_bundle().code, meshd(*UP_WITH_STICK).code) == (0, 0)


def test_a_bundle_must_have_every_step_of_an_upgrade(write_bundle, meshd, releases) -> None:
    releases.publish("v1.35.1+k3s1")
    upgrade = "upgrade", "--from", str(STICK), "--k3s", "v1.34..v1.35", "-o", "json"
    write_bundle("--k3s", "v1.35")
    assert "MESH-5081" in meshd(*upgrade).err
    write_bundle("--k3s", "v1.34..v1.35")
    assert json.loads(meshd(*upgrade).out)["data"] == {"k3s": f"{V1} v1.35.1+k3s1"}


def test_an_interrupted_bundle_lists_nothing_and_is_resumed(write_bundle, releases) -> None:
    releases.cuts = [40_000]
    assert (write_bundle("--arch", "amd64").code, [*STICK.glob("*/*.json")]) == (1, [])
    assert [write_bundle("--arch", "amd64").code for _ in range(2)] == [0, 0]
    assert releases.downloads(V1) == ["", "bytes=40000-"]


def test_each_architecture_gets_its_own_kube_vip(write_bundle, releases) -> None:
    write_bundle()
    with tarfile.open(STICK / V1 / "kube-vip-arm64.tar") as archive:

        def blob(descriptor):
            return json.load(archive.extractfile(f"blobs/sha256/{descriptor['digest'][7:]}"))

        (entry,) = json.load(archive.extractfile("index.json"))["manifests"]
        assert blob(blob(entry)["config"])["architecture"] == "arm64"
    assert entry["annotations"] == {"io.containerd.image.name": f"{releases.host}/kube-vip:v1"}


@pytest.mark.parametrize("kind", ["blobs", "manifests"])
def test_an_image_that_differs_from_its_digest_is_not_signed(write_bundle, releases, kind) -> None:
    for path in (one for one in releases.files if f"/{kind}/sha256:" in one):
        releases.files[path] = releases.files[path].replace(b" ", b"\n")
    assert (write_bundle().code, [*STICK.glob("*/*.json")]) == (1, [])
