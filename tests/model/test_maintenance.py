"""The simulator of upgrades and reboots: some seeds, and each mutant. `make sim` runs more."""

from __future__ import annotations

import pytest

from simulations.maintenance.mutants import MUTANTS, catch
from simulations.maintenance.world import World

START = {
    "other servers need not be healthy": 373,
    "k3s restarts during a reboot": 211,
    "a server obeys a stale order": 373,
}
"""The first seeds that catch the rarer mutants, which saves the search."""


def test_the_work_ends_and_never_takes_two_servers_down() -> None:
    for seed in range(40):
        (world := World(seed)).run()
        assert world.state.turn is None


@pytest.mark.parametrize("name", MUTANTS)
def test_a_mutant_is_caught(name: str) -> None:
    assert catch(name, START.get(name, 0)) is not None
