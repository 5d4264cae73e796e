"""A sample of the failover simulator; `make sim` runs more."""

import pytest

from simulations.failover.mutants import MUTANTS, catch
from simulations.failover.scenarios import SCENARIOS, run_seed


def test_the_first_seeds_keep_every_rule_and_meet_every_scenario():
    assert {run_seed(seed) for seed in range(330)} == {one.__name__ for one in SCENARIOS}


@pytest.mark.parametrize("name", MUTANTS)
def test_a_mutant_is_caught_by_the_check_of_its_rule(name):
    assert catch(MUTANTS[name]) is not None


def test_a_kubelet_that_renews_just_outside_the_wait_keeps_its_pods():
    assert run_seed(12358) == "partial_partition"
