"""The token is replaced in simulated time: what is rare in ordinary seeds happens for certain."""

from __future__ import annotations

from dataclasses import replace

import pytest

from meshd.node import Node
from roles import Bounds
from simulations.model.disaster import missing
from simulations.model.rotation import CHANCES
from simulations.model.runs import MESHD, run_seed
from simulations.model.scenario import Scenario, calm
from simulations.model.world import World

SERVER = "left out", "a server, beside workers"


def rotation_of(seed: int, *happens: str) -> Scenario:
    """Return three servers and two workers, to which this happens and nothing else."""
    assert set(happens) <= CHANCES.keys()
    scenario = calm(Bounds.bounded(control_plane=3, nodes_max=5), 5, seed=seed, k3s_slowness=0.3)
    return replace(scenario, chances=tuple((what, float(what in happens)) for what in CHANCES))


def test_a_cluster_whose_token_is_never_replaced_notices_nothing() -> None:
    world = World(rotation_of(1), MESHD)
    world.timeline.run_until(90.0)
    assert not any(missing(world))
    for machine in world.machines:
        node = machine.peer
        assert isinstance(node, Node)
        keys = {key for _, key in node.replica.entries}
        assert not [key for key in keys if key.startswith("keyring/") or key.endswith("/roll")]
        assert (node.roll, machine.roll, machine.facts.ticket) == (None, None, b"")


@pytest.mark.parametrize(
    ("happens", "met"),
    [
        (SERVER, "a server is left out"),  # Its k3s runs on, and answers.
        ((*SERVER, "off", "no rule", "thief is heard first", "newcomer"), "a newcomer has"),
        (("left out", "twice", "off", "stranger", "thief is heard first"), "a stranger comes"),
        (("cut", "cut for meshd alone", "two at once", "twice"), "the network is cut"),
        (("left out", "power fails", "before the ledger"), "the power fails between"),
    ],
)
def test_members_stay_and_nobody_else_does(happens: tuple[str, ...], met: str) -> None:
    results = [run_seed(seed, scenario=rotation_of(seed, *happens)) for seed in range(3)]
    assert [one.failure for one in results] == [None] * 3
    assert any(met in what for one in results for what in one.reached)
