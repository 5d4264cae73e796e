"""The order of turns, what stops them, and what an operator can do about it."""

from __future__ import annotations

from dataclasses import replace

import pytest
from msgspec import structs

from meshd.api import PowerRequest
from meshd.daemon.handlers.maintenance import _cancel, _enqueue, _resume
from meshd.domain.maintenance import Broadcast, MaintenanceRecord, Order, Problem
from meshd.errors import MeshdError
from meshd.k3s.maintenance.power import may_power_off, may_reboot, power_command
from meshd.k3s.maintenance.rules import decide
from meshd.k3s.maintenance.spec import Spec
from meshd.k3s.maintenance.turns import is_cordoned
from meshd.k3s.maintenance.view import NO_RECORD, Machine, View
from meshd.k3s.maintenance.window import parse_window
from roles.membership.maintenance import Maintenance, TurnRequest

V1, V2, V3 = "v1.34.1+k3s1", "v1.34.2+k3s1", "v1.35.1+k3s1"
OFF = {"is_present": False, "is_ready": False, "is_steady": False, "takes_pods": False}
MINUTE = 60_000


def cluster(*reboots: str, names=("s1", "s2", "s3", "w1"), **spec) -> View:
    ready = {"fetched": (V2, V3), "prepared": V2, "snapshot": V2, "known_good": V1}
    machines = tuple(
        Machine(node=one, name=one, node_name=one, is_server=one < "w", version=V1, record=record)
        for one in names
        for record in [MaintenanceRecord(boot=one, **ready)]
    )
    queue = tuple(TurnRequest(node=one, action="reboot", boot=one) for one in reboots)
    return View(state=Maintenance(queue=queue), spec=Spec(**spec), machines=machines, wall_ms=0)


def change(view: View, name: str, **fields) -> View:
    """Change fields of a machine, or of its record."""
    old = view.find(name)
    own = {key: fields.pop(key) for key in [*fields] if hasattr(old, key)}
    new = replace(old, **{"record": structs.replace(old.record, **fields)} | own)
    return replace(view, machines=tuple(new if one is old else one for one in view.machines))


def settle(view: View, **changes) -> tuple[View, Order]:
    view = replace(view, **changes)
    for _ in range(10):
        if isinstance(step := decide(view), Order):
            return view, step
        view = replace(view, state=step)
    raise AssertionError("the state keeps changing")


def upgraded(view: View, *names: str) -> View:
    for name in names:
        view = change(view, name, version=V2, known_good=V2)
    return view


def test_servers_go_first_with_the_holder_of_the_vip_last() -> None:
    view = change(cluster(k3s=("v1.33.12+k3s1", V2)), "s1", has_vip=True)
    for done, name in enumerate(("s2", "s3", "s1", "w1")):
        view, order = settle(view)
        assert (order.upgrade, order.versions, order.progress.done) == (name, (V2,), done)
        assert not view.state.turn.drains
        view = upgraded(view, name)
    assert settle(view)[1] == Order(is_pinned=True)


@pytest.mark.parametrize(
    ("name", "fields", "code"),
    [
        ("w1", {"lacks_space": True}, "MESH-5085"),
        ("w1", {"has_cgroup_v1": True}, "MESH-5085"),
        ("w1", {"lacks_selinux_policy": True}, "MESH-5085"),
        ("s3", {"record": NO_RECORD}, "MESH-5085"),
        ("s3", {"removed_api": "batch/v1beta1/cronjobs"}, "MESH-5090"),
        ("s3", {"rejected": V2, "rejected_why": "kept exiting"}, "MESH-5084"),
        ("s3", {"snapshot": "", "problem": Problem("MESH-5085", "no snapshot")}, "MESH-5085"),
        ("w1", {"fetched": (V2,), "problem": Problem("MESH-5082", "no sum")}, "MESH-5082"),
        ("w1", {"fetched": (V2,)}, ""),
        ("w1", {"prepared": ""}, ""),
        ("w1", {"is_ready": False}, ""),
        ("s1", {"known_good": ""}, ""),
        ("s3", {"restarts": True}, ""),
        ("s3", OFF, ""),
    ],
)
def test_a_machine_that_holds_an_upgrade_up_is_named(name, fields, code, golden) -> None:
    progress = decide(change(cluster(k3s=(V2, V3)), name, **fields)).progress
    assert (progress.code, progress.machine, name in progress.message) == (code, None, True)
    assert progress.message == golden


def test_an_operator_can_allow_a_removed_api() -> None:
    view = change(cluster(k3s=(V2, V3), allow_removed_apis=True), "s3", removed_api="cronjobs")
    assert settle(view)[1].upgrade == "s1"


def test_a_gap_after_the_clusters_version_is_a_finding() -> None:
    assert decide(cluster(k3s=("v1.36.1+k3s1",))).progress.code == "MESH-5081"


def test_a_worker_that_is_off_is_skipped_and_takes_the_servers_version_later() -> None:
    view = cluster(k3s=(V2, V3))
    assert settle(change(view, "w1", fetched=(), **OFF))[1].upgrade == "s1"
    for name in ("s1", "s2", "s3"):
        view = change(view, name, version=V3)
    _, order = settle(change(view, "w1", prepared=V3))
    assert (order.upgrade, order.versions) == ("w1", (V3,))


@pytest.mark.parametrize(
    "changes",
    [
        {"wall_ms": 5 * MINUTE},
        {"clock_is_wrong": True},
        {"is_changing": True},
        {"missing_image": "coredns"},
    ],
)
def test_the_open_turn_ends_and_no_other_begins(changes) -> None:
    view, _ = settle(cluster(k3s=(V2,), window=parse_window("00:00-00:05")))
    view, order = settle(upgraded(view, "s1"), **changes)
    assert (view.state.turn, order.upgrade, order.versions) == (None, None, (V2,))
    assert order.holds == ("missing_image" in changes)


def test_the_gate_waits_only_for_workloads_that_were_complete(golden) -> None:
    view, _ = settle(cluster(k3s=(V2,)), degraded={"old": 0})
    view, order = settle(upgraded(view, "s1"), degraded={"old": 0, "db": 0})
    assert (order.upgrade, order.progress.state) == (None, "running")
    view, order = settle(view, wall_ms=10 * MINUTE)
    assert (order.upgrade, order.progress.code) == (None, "MESH-5087")
    assert order.progress.message == golden
    assert settle(view, degraded={"old": 0, "new": 1})[1].upgrade == "s2"
    assert settle(view, spec=Spec(k3s=(V2,), retry=1))[1].upgrade == "s2"
    assert settle(view, state=_resume(view, view.state, [view.find("s1")]))[1].upgrade == "s2"


def test_a_k3s_that_cannot_be_rolled_back_stops_the_upgrade() -> None:
    view, _ = settle(cluster(k3s=(V2,)))
    view = change(view, "s1", version=V2, has_failed=True, is_ready=False, is_steady=False)
    assert decide(view).progress.code == "MESH-5084"
    assert decide(change(view, "s1", can_roll_back=True)).progress.code == ""


def test_a_stopped_upgrade_does_not_block_a_reboot() -> None:
    view = change(cluster(k3s=(V2,), reboots=True), "w1", rejected=V2, reboot_required=True)
    assert settle(view)[1].reboot == "w1"


def test_a_drain_has_a_limit_and_the_next_machine_follows(golden) -> None:
    view, order = settle(cluster("s1", "w1"), undrained="the budget db keeps db-0")
    assert (order.reboot, is_cordoned(view.state.turn, 0)) == ("", True)
    view, _ = settle(view, wall_ms=10 * MINUTE)
    (result,) = view.state.results
    assert (result.node, result.code, view.state.turn.request.node) == ("s1", "MESH-5088", "w1")
    assert result.text == golden


def test_a_server_that_fails_during_a_drain_prevents_the_order() -> None:
    view, _ = settle(cluster("s1"), undrained="a pod")
    assert settle(change(view, "s2", **OFF), undrained="")[1].reboot == ""


def test_a_machine_whose_pods_have_nowhere_to_go_is_not_drained() -> None:
    view, order = settle(cluster("s1", names=("s1",)))
    assert (order.reboot, view.state.turn.drains) == ("s1", False)


def test_no_other_machine_is_rebooted_until_a_missing_one_is_resumed() -> None:
    view, _ = settle(cluster("w1", "s1"))
    with pytest.raises(MeshdError):
        _resume(view, view.state, [view.find("w1")])  # It may be about to go down.
    view, order = settle(change(view, "w1", **OFF), wall_ms=600 * MINUTE)
    assert (order.reboot, order.progress.code) == ("", "MESH-5089")
    assert settle(view, state=_resume(view, view.state, [view.find("w1")]))[1].reboot == "s1"


def test_cancelling_keeps_a_reboot_that_was_ordered() -> None:
    draining, _ = settle(cluster("s1", "s2"), undrained="a pod")
    ordered, _ = settle(draining, undrained="")
    assert _cancel(draining.state) == Maintenance()
    assert _cancel(ordered.state) == Maintenance(turn=ordered.state.turn)


def test_a_repeated_request_changes_the_open_turn() -> None:
    view, _ = settle(cluster("s1"), undrained="a pod")
    state = _enqueue(view, view.state, [view.find("s1")], PowerRequest(action="reboot", force=True))
    assert (state.turn.request.force, state.queue) == (True, ())


def test_a_worker_can_ask_only_for_its_own_reboot_and_only_once_an_hour() -> None:
    assert decide(change(cluster(), "w1", reboot_required=True)) == Order()
    view, order = settle(change(cluster(reboots=True), "w1", reboot_required=True, boot="s1"))
    assert order.machine == "w1"
    assert not may_reboot(order, view.find("s1"), view.machines, view.state.turn)
    view, order = settle(change(view, "w1", boot="next"))
    assert (order, settle(view, wall_ms=60 * MINUTE)[1].reboot) == (Order(), "next")


def test_servers_power_off_after_the_workers_or_a_timeout() -> None:
    view, orders = cluster(), [Broadcast(until_ms=1, power_off=("s1", "w1"))]

    def going(view: View, waited_s: float) -> list[str]:
        return [m.name for m in view.machines if may_power_off(orders, m, view.machines, waited_s)]

    assert [going(view, at) for at in (0, 5, 45)] == [[], ["w1"], ["s1", "w1"]]
    assert "s1" in going(change(view, "w1", **OFF), 5)


def test_a_daemon_that_is_no_service_never_reboots_its_host(monkeypatch) -> None:
    monkeypatch.delenv("MESHD_SERVICE_MANAGER", raising=False)
    assert power_command("reboot") is None
