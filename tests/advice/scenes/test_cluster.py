"""Operator requests that the core rejects succeed after the error's fix is applied."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import replace

import msgspec
import pytest

from meshd.errors import MeshdError
from meshd.node import SeatsWanted, propose_exclusion, propose_reset, wished
from meshd.status.headline import headline_of
from roles.membership.repair_state import MembershipState
from tests.advice.fixes import commands_in
from tests.advice.registry import follows
from tests.node import builders
from tests.node.builders import BOUNDS, IDS, facts
from tests.node.health.test_evidence import Cluster
from tests.node.membership.test_exclusion import with_unreachable
from tests.node.membership.test_reset import FORMED, DecidedState
from tests.node.membership.test_reset import network as after_a_loss
from tests.node.membership.test_resize_and_remove import network
from tests.status.test_headline import down
from tests.status.test_model import node_in


def refused(ask: Callable[[], object], code: str) -> MeshdError:
    with pytest.raises(MeshdError) as caught:
        ask()
    assert caught.value.code == code
    return caught.value


@follows("MESH-4043")
def test_a_server_is_removed_once_it_has_a_replacement_or_fewer_are_wanted() -> None:
    gone, charter = SeatsWanted(remove=IDS[1]), MembershipState(target=3)
    three = network(1, 2, size=3)
    error = refused(lambda: wished(three, FORMED, charter, gone), "MESH-4043")
    assert "add a machine first" in error.fix
    assert wished(network(1, 2, 3, size=4), FORMED, charter, gone).barred == (IDS[1],)

    ((*words, number),) = commands_in(error.fix)
    assert words == ["roles", "set", "--control-plane"]
    fewer = wished(three, FORMED, charter, SeatsWanted(control_plane=int(number)))
    assert wished(three, FORMED, fewer, gone).barred == (IDS[1],)


@follows("MESH-4042")
def test_a_worker_refers_to_the_servers_which_accept_the_request() -> None:
    wanted = SeatsWanted(control_plane=5)
    machines = network(1, 2, 3, 4)
    worker = replace(FORMED, plan=builders.plan(1, 2, 3))
    error = refused(
        lambda: wished(machines, worker, MembershipState(target=3), wanted), "MESH-4042"
    )
    assert "n1, n2, n3" in error.fix.replace(" and ", ", ").replace(" or ", ", ")
    assert wished(machines, FORMED, MembershipState(target=3), wanted).target == 5


@follows("MESH-4020", "MESH-4023")
def test_a_reset_is_granted_once_all_unreachable_servers_are_named() -> None:
    def ask(me: int, dead: list[str]) -> object:
        return propose_reset(after_a_loss(me), FORMED, api_answers=False, confirm_dead=dead)

    error = refused(lambda: ask(3, ["n0", "n1"]), "MESH-4020")
    (server,) = set(re.findall(r"n2", error.fix)) or {"n2"}
    error = refused(lambda: ask(int(server[1:]), ["n0"]), "MESH-4023")
    named = re.findall(r"--confirm-dead (\S+)", error.fix)
    assert named == ["n1"]
    assert ask(2, ["n0", *named])


@follows("MESH-4022", "MESH-4027")
def test_names_that_are_wrong_are_left_out_or_taken_from_the_message() -> None:
    def ask(*dead: str, heard: tuple[int, ...] = ()) -> object:
        found = after_a_loss(2, heard=heard)
        return propose_reset(found, FORMED, api_answers=False, confirm_dead=dead)

    error = refused(lambda: ask("n0", "n7"), "MESH-4027")
    names = error.fix.removeprefix("name one of ").split(", ")
    assert ask(*(one for one in names if not one.startswith("n2")))

    dead = SeatsWanted(remove=IDS[1], dead=True)
    error = refused(
        lambda: wished(network(1, 2, 3), FORMED, MembershipState(target=3), dead), "MESH-4022"
    )
    assert "drop --dead" in error.fix
    assert wished(
        network(1, 2, 3), FORMED, MembershipState(target=3), SeatsWanted(remove=IDS[1])
    ).barred


@follows("MESH-4041")
def test_the_suggested_option_excludes_a_machines_old_identity() -> None:
    found = with_unreachable(5)
    found[IDS[5]].facts = msgspec.structs.replace(facts(5), fingerprint=facts(1).fingerprint)
    ask = {"named": {IDS[5]}}
    error = refused(lambda: propose_exclusion(found, DecidedState(), BOUNDS, **ask), "MESH-4041")
    assert "add --disks-kept" in error.fix
    assert propose_exclusion(found, DecidedState(), BOUNDS, **ask, disks_kept=True).changed == (
        IDS[5],
    )


def test_the_reset_that_status_names_after_most_disks_were_wiped_is_granted() -> None:
    cluster = Cluster()
    survivor, *wiped = cluster.servers
    down(cluster.world, *wiped)
    node = node_in(cluster.world, survivor)
    for old, new in zip(wiped, cluster.workers, strict=True):  # Each rejoins as a worker.
        former, now = (node.directory[cluster.world.machines[one].node] for one in (old, new))
        now.facts = msgspec.structs.replace(now.facts, fingerprint=former.facts.fingerprint)
    status = cluster.status(survivor)
    assert "Bring back" not in headline_of(status).detail
    (fix,) = {one.fix for one in status.health if one.code == "MESH-3316"}
    assert f"database of {cluster.name(survivor)}" in fix
    (*command, _), manual = commands_in(fix)
    assert manual[0] == "manual"
    assert command[:2] == ["bootstrap", "reset"]
    reset = propose_reset(
        node.directory, node.standing, api_answers=False, confirm_dead=command[3::2]
    )
    assert [seat.node for seat in reset.seats] == [node.me]
