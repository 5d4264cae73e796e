"""Command line of the maintenance simulator: run the seeds, then the mutants."""

from __future__ import annotations

import sys

import click

from simulations.maintenance.mutants import MUTANTS, catch
from simulations.maintenance.world import InvariantError, World


@click.command()
@click.option("--seeds", default=2000, show_default=True, help="How many.")
@click.option("--start", default=0, help="The first one. Mutants run only from 0.")
def main(seeds: int, start: int) -> None:
    """Run upgrades and reboots in simulated clusters with faults."""
    failed = 0
    for seed in range(start, start + seeds):
        try:
            World(seed).run()
        except InvariantError as broken:
            failed += 1
            print(f"{broken}\n  python -m simulations.maintenance --start {seed} --seeds 1")
    print(f"{seeds - failed} of {seeds} seeds pass")
    for name in () if start or failed else MUTANTS:
        found = catch(name)
        failed += found is None
        print(f"{name}: {'NOT CAUGHT' if found is None else f'caught by seed {found}'}")
    sys.exit(failed > 0)


main()
