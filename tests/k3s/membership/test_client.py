"""The membership client: there is one leader, and no action is based on a stale observation."""

from __future__ import annotations

from pathlib import Path

import pytest

from ledger import Instant, NodeId
from meshd.k3s.membership.client import ROLES, MembershipClient
from roles import Seat
from roles.membership.repair_state import (
    LEASE_S,
    ClusterObservation,
    CompareAndSwap,
    Member,
    MembershipState,
    Remove,
    Restart,
)
from tests.k3s.harness.bench import k3s_paths
from tests.k3s.harness.fakes.kubernetes import Kubernetes

SEATS = tuple(
    Seat(node=NodeId(f"id{n}"), node_name=f"n{n}", node_ip=f"10.0.0.{n}") for n in range(1, 4)
)
MEMBER = Member(id=3, name="n3", address="10.0.0.3", is_voter=True)


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Kubernetes:
    found = Kubernetes(seat.node_name for seat in SEATS)
    for number, seat in enumerate(SEATS, 1):
        found.join(number, seat)
    found.objects["/api/v1/nodes/n2"]["metadata"]["labels"] = {ROLES[0]: "true"}
    found.install(monkeypatch)
    return found


@pytest.fixture
def servers(tmp_path: Path, cluster: Kubernetes) -> tuple[MembershipClient, MembershipClient]:
    return MembershipClient(k3s_paths(tmp_path), "", "a"), MembershipClient(
        k3s_paths(tmp_path), "", "b"
    )


async def observe(api: MembershipClient, at: float) -> ClusterObservation | None:
    return await api.observe(SEATS, Instant(at), 1_800_000_000_000)


async def test_the_observation_uses_node_names(
    cluster: Kubernetes, servers: tuple[MembershipClient, MembershipClient]
) -> None:
    cluster.unreachable = {"https://10.0.0.3:6443"}
    sight = await observe(servers[0], 0.0)
    assert sight is not None
    assert (sight.version, sight.state, sight.unbroken) == ("", None, False)
    assert (sight.answering, sight.unreachable) == (frozenset({"n1", "n2"}), frozenset({"n3"}))
    assert [(one.name, one.address, one.is_voter) for one in sight.members] == [
        (f"n{n}", f"10.0.0.{n}", True) for n in (1, 2, 3)
    ]
    again = await observe(servers[0], 5.0)
    assert again is not None
    assert again.unbroken


async def test_a_worker_loses_the_labels_of_a_server(
    servers: tuple[MembershipClient, MembershipClient],
) -> None:
    sight = await observe(servers[0], 0.0)
    assert sight is not None
    assert sight.labelled == frozenset({"n2"})
    assert await servers[0].unlabel("n2")
    sight = await observe(servers[0], 5.0)
    assert sight is not None
    assert sight.labelled == frozenset()


async def test_one_server_leads_until_its_lease_expires(
    servers: tuple[MembershipClient, MembershipClient],
) -> None:
    first, second = servers
    assert await observe(first, 0.0) is not None
    assert await observe(second, 1.0) is None
    assert await observe(first, 10.0) is not None
    assert await observe(second, 11.0) is None, "the first renewed it"
    assert await observe(second, 12.0 + LEASE_S) is not None
    assert await observe(first, 13.0 + LEASE_S) is None
    assert await second.hand_over()
    assert await observe(first, 14.0 + LEASE_S) is not None


async def test_nodes_are_read_again_once_they_are_too_old(
    cluster: Kubernetes, servers: tuple[MembershipClient, MembershipClient]
) -> None:
    await observe(servers[0], 0.0)
    del cluster.objects["/api/v1/nodes/n3"]
    for at, has_it in ((10.0, True), (20.0, False)):
        sight = await servers[0].observe(SEATS, Instant(at), 1_800_000_000_000, None, 15.0)
        assert sight is not None
        assert ("n3" in sight.nodes) is has_it


async def test_a_steady_cluster_costs_few_requests(cluster: Kubernetes, tmp_path: Path) -> None:
    first, second = (MembershipClient(k3s_paths(tmp_path), "", one.node) for one in SEATS[:2])
    listed = [{"ID": 1, "name": "n1-00000001", "peerURLs": ["https://10.0.0.1:2380"]}]
    await observe(first, 0.0)
    await observe(second, 0.0)
    cluster.asked = []
    sight = await first.observe(SEATS, Instant(10.0), 1_800_000_010_000, listed)
    assert sight is not None
    assert (len(sight.members), sight.answering) == (1, frozenset({"n1", "n2", "n3"}))
    assert sorted(cluster.asked) == [
        ("GET", "/api/v1/namespaces/kube-system/configmaps/meshd"),
        ("GET", "/api/v1/nodes"),
        ("GET", "https://10.0.0.2:6443"),
        ("GET", "https://10.0.0.3:6443"),
        ("PUT", "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/meshd"),
    ]
    cluster.asked = []
    assert await observe(second, 10.0) is None
    assert [method for method, _ in cluster.asked] == ["GET"]
    assert second.has_other_leader(Instant(10.0))
    await observe(second, 20.0)
    assert not second.has_other_leader(Instant(20.0)), "the first did not renew it"


async def test_a_lease_that_another_server_took_is_not_written_over(
    cluster: Kubernetes, servers: tuple[MembershipClient, MembershipClient]
) -> None:
    first, second = servers
    await observe(first, 0.0)
    await observe(second, 1.0)
    assert await observe(second, 2.0 + LEASE_S) is not None
    assert await observe(first, 3.0 + LEASE_S) is None
    (lease,) = (one for path, one in cluster.objects.items() if "leases" in path)
    assert lease["spec"]["holderIdentity"] == "b"


async def test_a_lease_handed_to_a_server_expires_if_that_server_does_not_renew_it(
    servers: tuple[MembershipClient, MembershipClient],
) -> None:
    first, second = servers
    assert await observe(first, 0.0) is not None
    assert await first.hand_over("b")
    assert await observe(first, 1.0) is None
    assert await observe(second, 2.0) is not None
    assert await second.hand_over("c")
    assert await observe(first, 3.0) is None
    assert await observe(first, 4.0 + LEASE_S) is not None


async def test_only_one_of_two_concurrent_writers_wins(
    servers: tuple[MembershipClient, MembershipClient],
) -> None:
    first, second = servers
    made = CompareAndSwap(
        version="", state=MembershipState(target=3), records=(("cluster/revision/1", b"x"),)
    )
    assert await first.compare_and_swap(made)
    assert not await second.compare_and_swap(made)
    sight = await observe(first, 0.0)
    assert sight is not None
    assert (sight.state, sight.records) == (made.state, made.records)
    changed = CompareAndSwap(version=sight.version, state=MembershipState(target=5))
    assert await first.compare_and_swap(changed)
    assert not await second.compare_and_swap(changed)
    assert await second.edit(lambda one: MembershipState(target=one.target + 2)) == MembershipState(
        target=7
    )


async def test_no_member_is_removed_on_a_stale_observation(
    cluster: Kubernetes, servers: tuple[MembershipClient, MembershipClient]
) -> None:
    first, second = servers

    async def removes(seen: float, now: float) -> bool:
        return await first.remove(Remove(MEMBER, Instant(seen)), Instant(now))

    assert await first.compare_and_swap(CompareAndSwap(version="", state=MembershipState(target=3)))
    assert not await removes(0.0, 0.0), "it has not looked"
    await observe(first, 0.0)
    assert not await removes(0.0, 1.0 + LEASE_S), "it was frozen"
    await observe(first, 20.0)
    await second.edit(lambda _: MembershipState(target=1))
    assert not await removes(20.0, 21.0), "somebody wrote since"
    await observe(first, 25.0)
    assert not await removes(20.0, 26.0), "the node decided late, on what was seen before"
    assert not await first.is_still_valid(Restart("", Instant(20.0)), Instant(26.0))
    assert await first.is_still_valid(Restart("", Instant(25.0)), Instant(26.0))
    assert cluster.removed == []
    assert await removes(25.0, 26.0)
    assert cluster.removed == [3]


@pytest.mark.parametrize(
    ("members", "led"), [([1, 2, 3], []), ([1, 3], [(1, "10.0.0.3"), (1, None)])]
)
async def test_the_last_member_leads_before_the_other_one_leaves(
    cluster: Kubernetes,
    servers: tuple[MembershipClient, MembershipClient],
    members: list[int],
    led: list[tuple[int, str | None]],
) -> None:
    cluster.members = {one: cluster.members[one] for one in members}
    assert await servers[0].compare_and_swap(
        CompareAndSwap(version="", state=MembershipState(target=1))
    )
    await observe(servers[0], 0.0)
    assert await servers[0].remove(Remove(MEMBER, Instant(0.0)), Instant(1.0))
    assert (cluster.leader_transfers, cluster.removed) == (led, [3])
    cluster.removed, cluster.leads = [], False
    cluster.join(3, SEATS[2])
    assert await servers[0].remove(Remove(MEMBER, Instant(0.0)), Instant(1.0)) == (led == [])
