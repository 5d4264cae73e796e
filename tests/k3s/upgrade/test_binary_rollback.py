"""A newer k3s that does not work is replaced by the previous one, where that is safe."""

from __future__ import annotations

from dataclasses import replace
from itertools import count

import pytest

from ledger import Moment
from meshd.domain.events import K3sObserved
from meshd.domain.k3s_versions import bare_version
from meshd.k3s.launch.binary import Binaries, cached_binary
from meshd.k3s.launch.drift import judge_upgrade
from meshd.k3s.monitor.crash_loop import StartTracker
from meshd.k3s.reconcile.state import ProcessState
from meshd.k3s.upgrade.binary_rollback import BinaryProbation
from meshd.k3s.upgrade.restart_policy import RestartPolicy
from meshd.supervisor.procfs import fingerprint, write_json
from tests.k3s.harness.bench import initialiser, k3s_paths
from tests.k3s.harness.fakes.power_cut import power_cut_before
from tests.k3s.harness.release_server import fake_binary

OLD, PATCH, MINOR = "v1.34.1+k3s1", "v1.34.2+k3s1", "v1.35.0+k3s1"


class Machine:
    def __init__(self, directory, before: str, after: str, seat: str = "server") -> None:
        self.paths = replace(k3s_paths(directory), binary=directory / "installed")
        self.desired, self.now = replace(initialiser(formed=True), seat=seat), 0.0
        cached_binary(directory).parent.mkdir(parents=True)
        for file, version, size in (
            (cached_binary(directory), before, 200),
            (self.paths.binary, after, 300),
        ):
            file.write_bytes(fake_binary(version, size=size))
            file.chmod(0o755)
        self.new = {"version": after, "binary": fingerprint(str(self.paths.binary))}
        self.report = directory / "k3s/running.json"
        self.policy = RestartPolicy(
            self.paths, directory, StartTracker(), self.clock, hand_over=None, wake=None
        )

    def clock(self) -> Moment:
        return Moment(at=self.now, wall_ms=0)

    async def upgrade(self, *, exits: int = 0, hangs_s: float = 0, servers_up: int = 2) -> str:
        """Start the new binary and let it fail; return the version that starts next."""

        async def count_servers(_desired) -> int:
            return servers_up

        await self.policy.cache.switch_to_installed()
        write_json(self.report, self.new)
        for self.now, exited in ((0, 0), (0, 0), (hangs_s, exits)):
            process, status = ProcessState(exits=exited), K3sObserved(state="starting")
            await self.policy.roll_back_if_failed(self.desired, process, status, count_servers)
            await self.policy.decide(self.desired)
        return bare_version(self.policy.binaries.version)

    def verdict(self):
        return judge_upgrade(OLD, self.policy.binaries, self.paths, self.desired)


@pytest.mark.parametrize("how", [{"exits": 3}, {"hangs_s": 600}])
async def test_a_failed_patch_is_stopped_and_not_tried_again(tmp_path, how, golden) -> None:
    machine = Machine(tmp_path, OLD, PATCH)
    assert await machine.upgrade(**how) == OLD
    assert (
        machine.policy.pid_to_stop(machine.desired, ProcessState(pid=7, **machine.new), None) == 7
    )
    assert (machine.verdict().why, machine.verdict().finding.code) == ("", "MESH-5037")
    assert machine.verdict().finding.text == golden


@pytest.mark.parametrize(
    "how", [{"exits": 2, "hangs_s": 599}, {"exits": 9, "hangs_s": 9999, "servers_up": 0}]
)
async def test_a_slow_start_or_a_lost_quorum_is_no_failure(tmp_path, how) -> None:
    assert await Machine(tmp_path, OLD, PATCH).upgrade(**how) == PATCH


@pytest.mark.parametrize(("before", "after"), [(OLD, MINOR), ("v1.33.10+k3s1", "v1.33.11+k3s1")])
@pytest.mark.parametrize("seat", ["server", "worker"])
async def test_only_a_worker_goes_back_across_a_minor_or_etcd(
    tmp_path, before, after, seat
) -> None:
    started = await Machine(tmp_path, before, after, seat).upgrade(exits=3)
    assert started == (before if seat == "worker" else after)


async def test_no_newer_k3s_starts_while_an_image_is_missing(tmp_path) -> None:
    machine = Machine(tmp_path, OLD, PATCH)
    for is_held in (True, False):
        machine.policy.cache.is_held = is_held
        await machine.policy.decide(machine.desired)
        assert bool(machine.verdict().why) != is_held


def test_no_power_cut_loses_the_working_binary(tmp_path, monkeypatch) -> None:
    for call in count():
        directory = tmp_path / str(call)
        copy, probation = cached_binary(directory), BinaryProbation(directory)
        copy.parent.mkdir(parents=True)
        copy.write_text("works")
        new = Binaries(installed_version=PATCH, fingerprint="new")
        with power_cut_before(call, monkeypatch, directory) as changes:
            probation.begin(replace(new, cached=copy, version=OLD))
            probation.roll_back(new, "kept exiting")
        assert copy.exists() or probation.may_roll_back(new, is_worker=False)
        assert (copy if copy.exists() else probation.previous).read_text() == "works"
        if changes[-1] != "cut":
            assert (copy.exists(), probation.rejection.version) == (True, PATCH)
            return
