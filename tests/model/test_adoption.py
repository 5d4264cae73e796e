"""Simulated adoptions keep their safety rules, and the check of each rule catches its mutant."""

from __future__ import annotations

import pytest

from simulations.adoption.mutants import MUTANTS, catch
from simulations.adoption.world import run_seed

LATE = {"A5: a reset is allowed": 62, "A5: DONE names one voter": 38, "A6: half a copy counts": 15}
"""Seeds at which the search begins, to save time."""


def test_no_seed_breaks_a_rule() -> None:
    assert {seed: broken for seed in range(25) if (broken := run_seed(seed))} == {}


@pytest.mark.parametrize("name", MUTANTS)
def test_the_mutant_is_caught(name: str) -> None:
    assert catch(name, range(LATE.get(name, 0), 500)) is not None


@pytest.mark.parametrize("seed", [208, 1829])
def test_a_seated_server_counts_as_unadopted_until_its_takeover(seed: int) -> None:
    assert run_seed(seed) is None
