"""The checks of `meshd deploy`, its plan, and the order in which it changes the hosts."""

from __future__ import annotations

import base64
import json
import os
from dataclasses import replace
from pathlib import Path

import pytest

from meshd.cli.remote import rollout
from meshd.cli.remote.connection import Result
from meshd.cli.remote.hosts import Host
from meshd.cli.remote.packages import Package, find_packages
from meshd.cli.remote.plan import Target, plan_changes
from meshd.config.shared_file import SharedFile
from meshd.config.template import render_config
from meshd.errors import MeshdError

ROOT = b"\x07" * 16
OLD, NEW = "0.3.0+20260101000000.hffffffff", "0.3.0+20270101000000.h00000000"


def new_file() -> SharedFile:
    sizes = {"control_plane": 3, "nodes_max": 3}
    text = render_config(token=None, vip="10.0.0.50", random_bytes=os.urandom, **sizes)
    return SharedFile.parse(text, Path("meshd.yaml"))


FILE = new_file()
TARGET = Target(file=FILE, is_new=False, packages=[Package(Path("p"), NEW, "amd64", "deb")])


def empty(name: str, **changes) -> Host:
    facts = {"system": "Linux", "processor": "x86_64", "identity": name, "package_format": "deb"}
    facts |= {"has_init": True, "has_tar": True, "has_k3s": True, "addresses": "10.0.0.1/24"}
    return Host(name=name, **facts | changes)


def member(name: str, role="control-plane", file=FILE, root=ROOT, **changes) -> Host:
    status = {"genesis": {"phase": "formed", "root": root.hex()}, "node": {"role": role}}
    facts = {"status_json": json.dumps(status), "has_state": True, "is_in_network": True}
    facts |= {"version": NEW, "config_base64": base64.b64encode(file.text.encode()).decode()}
    return empty(name, **facts | changes)


def test_every_host_with_an_obstacle_is_named(golden) -> None:
    faulty = [
        Host(name="unreachable", ssh_error="No route to host"),
        empty("twin", identity="good"),
        empty("old-pi", processor="armv7l"),
        empty("pi", processor="aarch64"),
        empty("guest", sudo_error="sudo: a password is required"),
        empty("read-only", package_format=""),
        empty("container", has_init=False),
        empty("no-tar", has_tar=False),
        empty("no-cgroup", lacks_memory_cgroup=True),
        empty("no-k3s", has_k3s=False),
        empty("own-k3s", has_foreign_k3s=True),
        empty("two-files", other_config="/oem/90_custom.yaml"),
        member("other-file", file=new_file()),
        member("other-state", is_in_network=False),
        member("same-token", root=b"\x08" * 16),
    ]
    with pytest.raises(MeshdError) as caught:
        plan_changes([member("good"), *faulty], TARGET)
    named = [line.partition(":")[0] for line in caught.value.what.splitlines()[1:]]
    assert (caught.value.code, named) == ("MESH-7131", [one.name for one in faulty])
    assert caught.value.render() == golden


@pytest.mark.parametrize(
    ("hosts", "target"),
    [
        ([empty("a")], replace(TARGET, file=FILE.pinned_to(ROOT))),
        ([*map(empty, "abcd")], TARGET),
        ([empty("a", addresses="10.0.0.50/24")], TARGET),
        ([empty("a", addresses="192.168.1.5/24")], replace(TARGET, is_new=True)),
    ],
)
def test_a_cluster_that_could_not_form_is_refused(hosts, target, golden) -> None:
    with pytest.raises(MeshdError) as caught:
        plan_changes(hosts, target)
    assert caught.value.what == golden


def test_only_what_differs_is_changed() -> None:
    hosts = [
        member("same"),
        member("pinned", file=FILE.pinned_to(ROOT)),
        member("newer", version="0.10.0"),
        member("older", version=OLD),
        member("half-installed", is_installing=True),
        member("edited", file=replace(FILE, text=f"{FILE.text}# more\n")),
    ]
    changes = plan_changes(hosts, TARGET)
    assert [one.host.name for one in changes if one.package] == ["older", "half-installed"]
    assert [one.host.name for one in changes if one.writes_config] == ["edited"]
    assert not any(one.steps for one in changes[:3])


def test_a_pinned_token_differs_only_in_its_cluster() -> None:
    pinned = FILE.pinned_to(ROOT)
    before, after = FILE.settings.network, pinned.settings.network
    assert after == replace(before, cluster=ROOT, hidden=after.hidden)
    assert pinned.pinned_to(b"\x08" * 16) is pinned


def test_the_newest_package_comes_first_and_a_damaged_one_is_refused(tmp_path: Path) -> None:
    for version in (OLD, NEW, "0.2.0"):
        (tmp_path / f"meshd_{version}_arm64.deb").touch()
    (tmp_path / "SHA256SUMS").write_text(f"{'0' * 64}  meshd_{NEW}_arm64.deb\n")
    found = find_packages(tmp_path)
    assert [one.version for one in found] == [NEW, OLD, "0.2.0"]
    with pytest.raises(MeshdError, match="SHA256SUMS"):
        found[0].verify()


@pytest.mark.parametrize("is_rerun", [False, True])
async def test_a_server_that_fails_after_its_upgrade_stops_the_rest(monkeypatch, is_rerun) -> None:
    installed, sent = [], []

    async def run_remote(host, *words, files, **_) -> Result:
        sent.append((words, files))
        installed.extend([host] * (words[4] == "install"))
        return Result(5 if (host, words[5:6]) == ("b", ("wait",)) else 0, [], [])

    monkeypatch.setattr(rollout, "run_remote", run_remote)
    hosts = [member("w", "worker", version=OLD), *(member(name, version=OLD) for name in "abc")]
    if is_rerun:
        hosts[2] = member("b", is_unfinished=True)
    with pytest.raises(MeshdError) as caught:
        await rollout.Rollout(plan_changes(hosts, TARGET), TARGET, None).run()
    assert (caught.value.exit_code, installed) == (5, [] if is_rerun else ["a", "b"])
    assert not any("meshd1" in word for words, _ in sent for word in words)
    assert sent[0][1]["meshd.yaml"] == FILE.pinned_to(ROOT).text.encode()
