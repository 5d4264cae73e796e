"""Command line of the adoption simulator: run the seeds, then the mutants."""

from __future__ import annotations

import sys

import click

from simulations.adoption.mutants import MUTANTS, catch
from simulations.adoption.world import run_seed


@click.command()
@click.option("--seeds", default=2000, show_default=True, help="How many. One is traced.")
@click.option("--start", default=0, help="The first one. Mutants run only from 0.")
def main(seeds: int, start: int) -> None:
    """Adopt simulated clusters, with faults and a pause half-way."""
    failed = 0
    for seed in range(start, start + seeds):
        if broken := run_seed(seed, trace=print if seeds == 1 else None):
            failed += 1
            print(f"{broken}: python -m simulations.adoption --start {seed} --seeds 1", flush=True)
    print(f"{seeds - failed} of {seeds} seeds pass")
    for name in () if start or failed else MUTANTS:
        found = catch(name)
        failed += found is None
        print(f"{name}: {'NOT CAUGHT' if found is None else f'caught by seed {found}'}")
    sys.exit(failed > 0)


main()
