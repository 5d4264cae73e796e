"""Swapped machines never use a cluster up, however few its token allowed at bootstrap."""

from __future__ import annotations

import pytest

from simulations.model.faults import injection
from tests.model.scenarios.test_repair import formed, run
from tests.status.test_model import node_in


@pytest.mark.parametrize("swaps", [7, pytest.param(150, marks=pytest.mark.lab_long)])
def test_each_new_machine_with_the_first_file_becomes_a_server(swaps: int) -> None:
    world = formed(3)
    for number in range(swaps):
        injection.wipe(world, world.machines[number % 3], down_s=100.0)
        run(world, 400.0)
        plan = node_in(world, number % 3).standing.plan
        assert {seat.node for seat in plan.seats} == {one.node for one in world.machines}, number
        assert all(node_in(world, one).observed.state == "ready" for one in range(3)), number
