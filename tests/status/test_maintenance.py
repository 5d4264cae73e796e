"""Orders travel through a simulated cluster's ledger: whose count, and what status shows."""

from __future__ import annotations

import pytest
from msgspec import structs

from meshd.domain.events import PublishRecord
from meshd.domain.maintenance import Broadcast, MaintenanceProgress, MaintenanceRecord, Order
from meshd.k3s.maintenance.view import machines_of
from meshd.node.membership.maintenance import NO_ORDER, broadcasts, current_order
from meshd.status.headline import headline_of
from tests.status.test_headline import down
from tests.status.test_model import node_in, seats, status_in, world_after


@pytest.fixture
def world():
    return world_after.__wrapped__(120.0)


def publish(world, author: int, **fields) -> None:
    record = MaintenanceRecord(software=node_in(world, author).facts.release, **fields)
    world.handle(world.machines[author], PublishRecord("maintenance", record))
    world.timeline.run_until(world.timeline.now + 5)


def test_only_a_current_server_gives_orders(world) -> None:
    (server, _, _), (worker, victim) = seats(world)
    node, off = node_in(world, victim), Broadcast(until_ms=10, power_off=("boot",))
    order = Order(serial=1, versions=("v1.34.2+k3s1",), machine=node.me, reboot="boot")

    def obeyed(wall_ms: int = 0):
        view = node.directory, node.standing
        return current_order(*view), broadcasts(*view, wall_ms)

    publish(world, worker, order=structs.replace(order, serial=99), broadcast=off)
    assert node.directory[node_in(world, worker).me].maintenance.order.serial == 99
    assert obeyed() == (NO_ORDER, [])
    publish(world, server, order=order, broadcast=off)
    assert (obeyed(), obeyed(10)) == ((order, [off]), (order, []))
    publish(world, worker)  # It may be promoted next.
    down(world, server, after_s=2400)
    assert obeyed() == (NO_ORDER, []), "it was replaced"


def test_a_server_cannot_order_a_path_or_a_url(world) -> None:
    (server, _, _), (worker, _) = seats(world)
    publish(world, server, order=Order(serial=1, versions=("../../evil/v1.34.2+k3s1",)))
    node = node_in(world, worker)
    assert current_order(node.directory, node.standing) == NO_ORDER


def test_a_worker_cannot_have_another_node_drained(world) -> None:
    (server, _, _), (worker, _) = seats(world)
    node = node_in(world, server)
    liar = node.directory[node_in(world, worker).me]
    liar.facts = structs.replace(liar.facts, node_name=node.facts.node_name)
    assert [m.node for m in machines_of(node) if m.node_name == node.facts.node_name] == [node.me]


def test_the_headline_explains_only_the_machine_with_the_turn(world, golden) -> None:
    (leader, away, _), (worker, _) = seats(world)

    def headline(state: str, message: str, **fields):
        progress = MaintenanceProgress(
            state=state, message=message, **{"action": "upgrade"} | fields
        )
        publish(world, leader, order=Order(serial=1, progress=progress))
        found = headline_of(status_in(world, leader))
        assert f"{found.title}\n{found.detail}" == golden
        return found.tone, message in found.title

    step = {"version": "v1.34.2+k3s1", "done": 1, "total": 5}
    assert headline("scheduled", "waiting for the window", **step) == ("well", False)
    assert headline("running", "n2 restarts k3s", **step) == ("wait", True)
    assert headline("stopped", "it kept exiting", code="MESH-5999", **step)[0] == "bad"
    assert [one.code for one in status_in(world, worker).health] == ["MESH-5085"]
    reboot = {"action": "reboot", "machine": node_in(world, away).me}
    down(world, away)
    assert headline("running", "it is rebooting", **reboot) == ("wait", True)
    down(world, worker)
    assert not headline("running", "it is rebooting", **reboot)[1]
