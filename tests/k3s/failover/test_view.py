"""The selection of machines that failover acts on."""

from types import SimpleNamespace

from msgspec import structs

from meshd.domain.records import K3sRecord
from meshd.k3s.failover.view import build_view
from meshd.node import Directory
from meshd.storage.identity import node_name_of
from tests.node.net import facts_of, signer_of

IDS = {number: signer_of(number).node_id for number in (1, 2, 3)}


def node_that_knows(**third):
    """Return node 1, which reaches node 2 but not node 3. `third` overrides node 3's facts."""
    directory = Directory(IDS[1])
    for number, node in IDS.items():
        name = node_name_of(f"n{number}", signer_of(number).public_key)
        changes = {"node_name": name} | (third if number == 3 else {})
        directory[node].facts = structs.replace(facts_of(number), **changes)
        directory[node].k3s = K3sRecord(state="ready", seat="worker", cluster_id="c")
    directory[IDS[2]].connected = True
    plan = SimpleNamespace(cluster_id="c", seats=[SimpleNamespace(node=IDS[1])])
    standing = SimpleNamespace(plan=plan, formed=True, is_adopted=False)
    facts = directory[IDS[1]].facts
    return SimpleNamespace(
        me=IDS[1], directory=directory, standing=standing, seat="server", facts=facts
    )


def alive(node):
    return {peer.node: peer.is_alive for peer in build_view(node).peers}


def test_an_unreachable_member_is_a_peer_that_is_not_alive():
    assert alive(node_that_knows()) == {IDS[2]: True, IDS[3]: False}


def test_a_machine_cannot_have_the_pods_of_another_one_evicted_by_taking_its_name():
    stolen = node_name_of("n2", signer_of(2).public_key)
    assert alive(node_that_knows(node_name=stolen)) == {IDS[2]: True}


def test_a_machine_whose_address_was_reassigned_is_not_probed():
    assert alive(node_that_knows(node_ip="10.0.0.2")) == {IDS[2]: True}
