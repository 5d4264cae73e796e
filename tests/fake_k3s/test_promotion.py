"""etcd promotes a learner as soon as meshd requests it, but only once it has caught up."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import pytest
import trio

from meshd.domain.net.ports import ETCD_PORT
from meshd.k3s.client.etcd import move_leader, promote_member
from meshd.k3s.client.member_list_parser import learners_of
from tests.fake_k3s.conftest import QUICK
from tests.fake_k3s.machines import Machine, Site, in_namespace, wait_for

pytestmark = pytest.mark.lab

NEVER = "3600"  # So that k3s itself promotes no learner during the test.


def try_promote(
    machine: Machine, member: int, *, tls: Path | None = None, port: int = ETCD_PORT
) -> bool:
    """Ask the machine's etcd to promote a member, as the daemon there would."""
    folder = tls or machine.data / "server" / "tls"
    with in_namespace(machine.namespace):
        return trio.run(partial(promote_member, folder, member, port=port))


def try_transfer_leadership(machine: Machine, member: int, *, after: Machine) -> bool:
    """Ask the etcd on `after` to transfer leadership to a member on `machine`."""
    with in_namespace(machine.namespace):
        call = partial(move_leader, machine.data / "server" / "tls", member, leader=after.address)
        return trio.run(call)


def learner(machine: Machine) -> int:
    """Return the id of the running etcd learner, or 0."""
    answer = machine.request("/db/info", user="server:abc")
    found = learners_of(answer.json()) if answer.status == 200 else ()
    return found[0][1] if found else 0


def write_much(machine: Machine) -> None:
    """Write more than the 10 % of the log that a learner may lag (etcd, isLearnerReady)."""
    for number in range(150):
        body = {"metadata": {"name": f"filler-{number}"}, "data": {}}
        path = "/api/v1/namespaces/default/configmaps"
        assert machine.request(path, admin=True, method="POST", body=body).status == 201


def test_promotion_succeeds_once_caught_up_and_any_failure_returns_false(
    site: Site, tmp_path: Path
) -> None:
    first, second = site.machine(), site.machine()
    secrets = ("--token", "abc", "--agent-token", "agt", *QUICK)
    begun = first.start("server", "--cluster-init", *secrets, STANDIN_PROMOTE_INTERVAL_S=NEVER)
    wait_for("the first server is ready", first.ready)
    joining = ("--server", first.url, "--token", first.token, "--agent-token", "agt", *QUICK)
    joined = second.start("server", *joining, STANDIN_PROMOTE_INTERVAL_S=NEVER)
    member = wait_for("a member that does not vote yet", lambda: learner(first))
    joined.kill()
    wait_for("its etcd has ended", second.empty)
    write_much(first)
    assert not try_promote(first, member), "it lags behind"
    assert not try_promote(first, member, port=1), "nobody listens"
    assert not try_promote(first, member, tls=tmp_path), "there is no certificate"
    (tmp_path / "etcd").mkdir()
    (tmp_path / "etcd" / "server-ca.crt").write_text("damaged")
    assert not try_promote(first, member, tls=tmp_path), "it cannot be read"
    assert first.voters() == ["k1"]

    again = second.start("server", *joining, STANDIN_PROMOTE_INTERVAL_S=NEVER)
    wait_for("etcd to let it vote", lambda: try_promote(first, member))
    assert first.voters() == ["k1", "k2"]
    wait_for("the second server is ready", second.ready)
    assert not try_transfer_leadership(second, member, after=second), "it does not lead yet"
    assert try_transfer_leadership(second, member, after=first), "the leader lets another one lead"
    assert not try_transfer_leadership(second, member, after=first), "it leads no longer"
    assert try_transfer_leadership(second, member, after=second), "who leads may be told to"

    again.kill()
    assert not try_promote(first, member), "etcd has no leader"
    assert begun.running
