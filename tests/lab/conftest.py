"""Lab fixtures: create a named lab for a test, always remove it, and check for leftovers."""

from __future__ import annotations

import io
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import count
from typing import Any

import pytest

from meshd.errors import MeshdError
from simulations.lab import cleanup, lifecycle
from simulations.lab.base.paths import LabPaths
from simulations.lab.base.progress import Checklist
from simulations.lab.lifecycle import Lab, LabSpec
from simulations.lab.node.cluster_history import Sighting, audit
from simulations.lab.observe import overview
from simulations.lab.tour import run as tour
from tests.timeouts import WAIT_MAX_S

_numbers = count(1)

# k3s promotes learners only every 15 s. Shorten that, because the tests are about meshd.
FAKE_K3S_ENV = {"STANDIN_PROMOTE_INTERVAL_S": "0.5"}
# Use a real k3s only in tests that ask for it, even if one is installed.
_ENVIRONMENT = {k: v for k, v in os.environ.items() if not k.startswith("MESHD_K3S_")} | {
    "MESHD_K3S_BIN": "stand-in"
}


@dataclass(frozen=True, slots=True, kw_only=True)
class CommandRun:
    """Exit code and output of a command."""

    code: int
    out: str
    err: str


class LabHarness:
    """Test harness that creates and drives one test's labs, which all have the same name."""

    def __init__(self, places: LabPaths) -> None:
        self.paths = places
        self.may_exit: set[str] = set()
        """Nodes whose daemon is expected to exit with an error."""
        self.k3s_promotes = True
        """If false, etcd learners are promoted only by meshd, never by k3s."""
        self.fake_k3s_env = dict(FAKE_K3S_ENV)
        """Environment variables of the fake k3s in the next lab."""

    def up(self, **wanted: Any) -> Lab:
        """Build and boot a lab; the arguments are those of `LabSpec`."""
        never = {} if self.k3s_promotes else {"STANDIN_PROMOTE_INTERVAL_S": "3600"}
        return Lab.up(self.paths, LabSpec(**wanted), self.fake_k3s_env | never)

    def demo(self, *arguments: str, stdin: str = "") -> CommandRun:
        """Run `meshd demo` with these arguments, as a user would."""
        result = subprocess.run(
            [sys.executable, "-m", "simulations.lab", *arguments],
            input=stdin,
            capture_output=True,
            text=True,
            check=False,
            timeout=WAIT_MAX_S * 4,
            env=_ENVIRONMENT | {"MESHD_LAB": self.paths.lab} | self.fake_k3s_env,
        )
        return CommandRun(code=result.returncode, out=result.stdout, err=result.stderr)

    def meshd(self, *arguments: str, stdin: str = "") -> CommandRun:
        """Run `meshd` with these arguments, as a user would."""
        result = subprocess.run(
            [sys.executable, "-m", "meshd.cli", *arguments],
            input=stdin,
            capture_output=True,
            text=True,
            check=False,
            timeout=WAIT_MAX_S,
        )
        return CommandRun(code=result.returncode, out=result.stdout, err=result.stderr)

    def wait_until(
        self, what: str, find: Callable[[], bool | None], *, limit_s: float = WAIT_MAX_S
    ) -> None:
        """Poll until `find` is true; raise MeshdError after `limit_s`. `pytest -rP` shows times."""
        checklist, began = Checklist(out=io.StringIO()), time.monotonic()
        checklist.wait(what, lambda: find() or None, limit_s=limit_s)
        sys.stdout.write(f"{time.monotonic() - began:6.1f} s for {what}\n")

    def wait_until_complete(self, built: Lab) -> None:
        """Wait until all running nodes form one complete cluster."""
        tour.wait_for_cluster(built, Checklist(out=io.StringIO()))

    def vip_holder(self, built: Lab) -> str:
        """Wait until exactly one node has the VIP, and return its name.

        On a busy host, the holder may briefly lose its Lease.
        """
        found: list[str] = []

        def is_one() -> bool:
            found[:] = [one.name for one in overview.poll(built) if one.has_vip]
            return len(found) == 1

        self.wait_until("one node alone to have the VIP", is_one)
        return found[0]

    def clusters(self) -> tuple[Sighting, ...]:
        """Return every cluster that ever came up."""
        return audit(self.paths)

    def unexpected_exits(self) -> list[str]:
        """Return the nodes whose daemon exited unexpectedly."""
        files = sorted(self.paths.directory.glob("[nr][0-9]*/log/exits"))
        names = [file.parent.parent.name for file in files]
        return [name for name in names if name not in self.may_exit]

    def logs(self) -> str:
        """Return the tail of every node's logs."""
        if not self.paths.record_file.exists():
            return "no lab was up"
        lines = []
        for node in Lab.load(self.paths).nodes():
            lines += [f"--- {node.name}", *overview.tail(node, 60)]
            k3s = node.state / "k3s" / "k3s.log"
            if k3s.exists():
                lines += ["  k3s:", *k3s.read_text(errors="replace").splitlines()[-15:]]
        return "\n".join(lines)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Add the node logs to a failing test's report, before the lab is removed."""
    report = yield
    bench = getattr(item, "funcargs", {}).get("bench")
    if report.when == "call" and report.failed and isinstance(bench, LabHarness):
        error = call.excinfo.value if call.excinfo is not None else None
        said = error.render() if isinstance(error, MeshdError) else ""
        report.sections.append(("lab", f"{said}\n{bench.logs()}"))
    return report


@contextmanager
def lab_harness() -> Iterator[LabHarness]:
    """Yield a lab harness, and remove its lab afterwards."""
    if os.geteuid() != 0:
        pytest.skip("the lab needs root")
    if shutil.which("etcd") is None:
        pytest.skip("the fake k3s needs etcd (apt-get install etcd-server)")
    bench = LabHarness(LabPaths(f"t{os.getpid()}x{next(_numbers)}"))
    try:
        yield bench
        exits = bench.unexpected_exits()
        logs = [bench.paths.node(name).log.read_text(errors="replace") for name in exits]
    finally:
        lifecycle.down(bench.paths)
    assert cleanup.leftovers(bench.paths) == ()
    assert exits == [], "\n".join(logs)


@pytest.fixture
def bench() -> Iterator[LabHarness]:
    """A lab harness for one test."""
    with lab_harness() as found:
        yield found


@pytest.fixture(scope="module")
def shared_bench() -> Iterator[LabHarness]:
    """A lab harness shared by a module's tests, which must leave the lab as they found it."""
    with lab_harness() as found:
        yield found
