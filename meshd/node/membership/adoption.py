"""The adoption of a running k3s cluster: its bootstrap decision, and whose turn it is. Pure.

The first server decides alone, because etcd has agreed already. Its plan has one seat and is formed
from the start, so no lease and no ABANDON can touch the data. DONE names all of etcd's voters: one
seat does not mean one server until each of them has had a seat.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from random import Random

from ledger import Instant, NodeId, Signer
from meshd.domain.names import name_suffix
from meshd.domain.text import join_names
from meshd.node.desired_state import DecidedState
from meshd.node.directory import Directory
from meshd.node.membership.repair import managed_names, outlook_now
from roles import Bounds, Candidate, Finding, Genesis, GenesisState, K3sReading, KeepVotes

BOUNDS = Bounds.bounded(control_plane=1, nodes_max=1)

Votes = tuple[tuple[str, bytes], ...]


def decide_adoption(
    signer: Signer,
    candidate: Candidate,
    running: K3sReading,
    *,
    network_id: str,
    vip: str | None,
    rng: Random,
) -> tuple[GenesisState, Votes]:
    """Decide CLAIM, STARTED and DONE with one vote; return the result, and the journal to store."""
    genesis = Genesis(
        signer,
        network_id=network_id,
        bounds=BOUNDS,
        may_vote=True,
        vip=vip,
        rng=rng,
        now=Instant(0),
    )
    effects = genesis.update([replace(candidate, fuse=False)], [], Instant(0))
    effects += genesis.tick(Instant(10))
    effects += genesis.observe(replace(running, is_adopted=True), Instant(11))
    effects += genesis.tick(Instant(20))
    assert genesis.state.formed
    rows = dict(row for one in effects if isinstance(one, KeepVotes) for row in one.rows)
    return genesis.state, tuple(rows.items())


def adoption_findings(directory: Directory, standing: DecidedState) -> Iterator[Finding]:
    """Yield a warning that names the machines whose k3s still runs under its own service."""
    servers = [seat.node for seat in standing.plan.seats] if standing.plan else []
    outlook = outlook_now(directory, servers)
    done = set(managed_names(directory).values())
    # The controller's list is some seconds old.
    if left := [o for o in outlook.unadopted if o not in done] if outlook else standing.unadopted:
        text = f"meshd has yet to adopt {join_names(left)}"
        yield Finding(code="MESH-5049", severity="warning", text=text)


def name_owners(directory: Directory, standing: DecidedState) -> set[NodeId]:
    """Return the machines whose claim to their Node name may be acted on, as by a drain.

    An adopted name has no suffix to prove it, so it counts while only one machine claims it.
    """
    names = managed_names(directory)
    claims = Counter(names.values() if standing.is_adopted else ())
    return {n for n, name in names.items() if name.endswith(name_suffix(n)) or claims[name] == 1}
