"""`meshd reboot --all` and `meshd poweroff --all` on three VMs, with the package under systemd."""

from __future__ import annotations

import pytest

from simulations.machines import cluster
from tests.machines.conftest import LONG_S, VmHarness
from tests.machines.test_formation import check_healthy

pytestmark = [pytest.mark.machines, pytest.mark.timeout(14_400)]

BOOT_ID = "cat /proc/sys/kernel/random/boot_id"


def test_machines_reboot_in_turn_and_power_off(hall: VmHarness) -> None:
    machines = hall.machines(3, recipe={})
    for one in machines:
        one.start()
    uid, first = check_healthy(hall, machines), machines[0]
    boots = {one.check_output(BOOT_ID) for one in machines}
    assert cluster.write(first, "before")
    first.wait_for("meshd upgrade --window 'Sun 02:00-05:00'", LONG_S)
    first.wait_for("meshd reboot --all --detach", LONG_S)

    def have_rebooted() -> bool | None:
        after = [one.console_output().partition("shutdown_ordered")[2] for one in machines]
        back = ["k3s_ready" in one.partition("meshd is listening")[2] for one in after]
        assert sum(map(bool, after)) - sum(back) <= 1, "two machines are down"
        return all(back) or None

    hall.checklist.wait("three reboots, one at a time", have_rebooted, limit_s=2 * LONG_S)
    hall.checklist.log(results := first.wait_for("meshd reboot", LONG_S))
    assert results.count("✓") == 3
    assert boots.isdisjoint(one.check_output(BOOT_ID) for one in machines)
    assert (check_healthy(hall, machines), "before" in cluster.written(first)) == (uid, True)

    first.check_output("systemd-run meshd poweroff --all")
    hall.checklist.wait(
        "all to be off", lambda: not any(m.is_running() for m in machines) or None, limit_s=LONG_S
    )
