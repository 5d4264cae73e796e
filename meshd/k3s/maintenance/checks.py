"""The checks that must pass before a turn. The commands and the controller share them. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from meshd.domain.k3s_versions import is_newer, minor_of, path_error
from meshd.domain.maintenance import Problem
from meshd.k3s.install.cgroups import FIRST_WITHOUT_V1
from meshd.k3s.install.preflight import DISK_MIN_BYTES
from meshd.k3s.maintenance.view import NO_RECORD, Machine, View, oldest_version

SPACE_MIN_BYTES = DISK_MIN_BYTES + (512 << 20)
"""Free space for a step: the extracted release takes 271 MB, and three binaries 75 MB each."""


def outdated(machines: Iterable[Machine]) -> Iterator[Problem]:
    """Yield a problem for each reachable machine whose meshd does not know maintenance."""
    for one in machines:
        if one.is_present and one.record is NO_RECORD:
            yield Problem("MESH-5085", f"meshd on {one.name} is too old for this: upgrade it first")


def upgrade_problems(view: View) -> Iterator[Problem]:
    """Yield the reasons why the remaining steps are refused."""
    steps, floor = view.steps, oldest_version(view.servers)
    if why := path_error([floor, *(one for one in steps if is_newer(one, floor))]):
        yield Problem("MESH-5081", why)
    yield from outdated([*view.servers, *view.behind(steps[-1])])
    yield from rejections(view, steps)
    needs_v2 = (minor_of(steps[-1]) or ()) >= FIRST_WITHOUT_V1
    for one in view.behind(steps[-1]):
        record = one.record
        if record.lacks_space:
            text = f"{one.name} has less than {SPACE_MIN_BYTES >> 20} MiB of free disk space"
            yield Problem("MESH-5085", text)
        if record.has_cgroup_v1 and needs_v2:
            yield Problem("MESH-5085", f"{one.name} uses cgroup v1, and k3s {steps[-1]} needs v2")
        if record.lacks_selinux_policy:
            text = f"{one.name} enforces SELinux, and lacks the package k3s-selinux"
            yield Problem("MESH-5085", text)
        if record.removed_api and one.is_server and not view.spec.allow_removed_apis:
            yield Problem("MESH-5090", f"a client of {one.name} has used {record.removed_api}")
    if view.missing_image:
        yield Problem("MESH-5086", view.missing_image)


def rejections(view: View, versions: Sequence[str]) -> Iterator[Problem]:
    """Yield a problem for each machine that has rolled one of these versions back."""
    for one in view.machines:
        record = one.record
        if record.rejected in versions and record.retry >= view.spec.retry:
            text = f"k3s {record.rejected} on {one.name} {record.rejected_why}"
            is_back = one.is_ready and one.version != record.rejected
            then = f"runs {one.version} again" if is_back else "is going back to its previous k3s"
            yield Problem("MESH-5084", f"{text}; {one.name} {then}")


def unsafe_to_stop(view: View, machine: Machine) -> str:
    """Return what must happen before this machine may go down, or ""."""
    if view.is_changing:
        return "the change of servers to end"
    for one in view.servers:
        if one.node != machine.node and not one.is_steady:
            return f"the server {one.name} to {'stay' if one.is_ready else 'become'} healthy"
        if one.restarts and one.is_present:
            return f"the restart of k3s on {one.name}"
    return ""
