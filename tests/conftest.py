"""Project-wide test set-up: Hypothesis profiles, xdist scheduling and speed-ups."""

from __future__ import annotations

import gc
import logging
import os
import re
import sys
import warnings
from collections.abc import Iterator

import click
import pytest
import structlog
from hypothesis import HealthCheck, settings
from syrupy.assertion import SnapshotAssertion
from xdist.remote import Producer
from xdist.scheduler import LoadFileScheduling
from xdist.workermanage import WorkerController

from meshd.host import cpu_speed

COMPUTES, WAITS = "tests/model/", ("tests/lab/", "tests/fake_k3s/")

# No test reaches k3s' own servers.
os.environ["MESHD_K3S_CHANNELS"] = os.environ["MESHD_K3S_SOURCE"] = "http://127.0.0.1:1"

# No deadline: the machine may be busy, and a slow example is not a failure.
settings.register_profile("here", deadline=None, suppress_health_check=[HealthCheck.too_slow])
# Use the same examples in every run, so that a failure is caused by the change under test.
settings.register_profile("ci", settings.get_profile("here"), derandomize=True)
settings.load_profile("ci" if os.environ.get("CI") else "here")


class LabAwareScheduling(LoadFileScheduling):  # type: ignore[misc] # xdist has no types.
    """xdist scheduler: by file, as a file's tests may share a lab, but simulator tests one by one.

    Lab tests mostly wait and simulator tests use CPU. So the last worker starts with the simulator
    and the others with the labs. A worker that finishes its share takes from the rest.
    """

    def _split_scope(self, nodeid: str) -> str:
        return nodeid if nodeid.startswith(COMPUTES) else super()._split_scope(nodeid)

    def _assign_work_unit(self, node: WorkerController) -> None:
        wanted = COMPUTES if node is self.nodes[-1] else WAITS
        first = next((unit for unit in self.workqueue if unit.startswith(wanted)), None)
        if first is not None:
            self.workqueue.move_to_end(first, last=False)
        super()._assign_work_unit(node)


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: Producer) -> LabAwareScheduling:
    return LabAwareScheduling(config, log)


@pytest.fixture(autouse=True, scope="session")
def fast_machine() -> Iterator[None]:
    """Disable CPU-speed scaling, so that tests count the same polls on a slow machine."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(cpu_speed, "_benchmark", lambda: 0.0)
        cpu_speed.slowdown.cache_clear()
        yield


@pytest.fixture(autouse=True, scope="session")
def no_host_links() -> Iterator[None]:
    """Keep tests from linking `k3s` and `kubectl` into the host's directories."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("meshd.k3s.install.locate.BIN_DIRS", ())
        yield


@pytest.fixture
def undisturbed_logging() -> Iterator[None]:
    """Restore the process's logging configuration and hooks after the test."""
    root, libp2p = logging.getLogger(), logging.getLogger("libp2p")
    kept = root.handlers[:], root.level, libp2p.handlers[:], libp2p.level, libp2p.propagate
    hook, show = sys.excepthook, warnings.showwarning
    yield
    logging.captureWarnings(capture=False)
    sys.excepthook, warnings.showwarning = hook, show
    root.handlers[:], root.level, libp2p.handlers[:], libp2p.level, libp2p.propagate = kept
    structlog.reset_defaults()


@pytest.fixture(autouse=True, scope="module")
def uncached_help() -> None:
    """Undo click's caching of `--help`, which lacks `-h` if a test ran a subcommand by itself."""
    for name, module in list(sys.modules.items()):
        for one in vars(module).values() if name.startswith("meshd.cli") else ():
            if isinstance(one, click.Command):
                one._help_option = None


@pytest.fixture
def golden(
    snapshot: SnapshotAssertion, tmp_path_factory: pytest.TempPathFactory
) -> SnapshotAssertion:
    """Compare wording with this test's golden file in `__snapshots__`: `assert text == golden`.

    `make golden` rewrites the files. Temporary directories are written as `<tmp>`.
    """
    temporary = re.compile(re.escape(str(tmp_path_factory.getbasetemp())) + r"/[\w.-]*\w")

    def hide_temporary(*, data: object, path: object) -> object:
        return temporary.sub("<tmp>", data) if isinstance(data, str) else data

    return snapshot.with_defaults(matcher=hide_temporary)


def pytest_collection_finish() -> None:
    """Exempt the collected tests and modules from garbage collection, which costs a tenth."""
    gc.collect()
    gc.freeze()
