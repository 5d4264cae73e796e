"""Token rotation with the real mesh on loopback: which nodes stay linked and which can rejoin."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import msgspec
import pytest
import trio
import trio.testing

from ledger import NodeId, Signer
from meshd.domain.events import TokenRotated
from meshd.domain.net.multiaddr import parse_tcp_address
from meshd.mesh.auth import handshake
from meshd.mesh.auth.keyring import Keyring
from meshd.mesh.auth.keys import NONCE_SIZE, PROOF_SIZE
from meshd.mesh.lan.beacon import unseal
from meshd.mesh.link import authenticator
from meshd.mesh.transport.frames import ByteStream
from roles.membership.allow_list import AllowList, SealedSecrets, pack_prefixes
from tests.mesh.harness.stations import (
    SECRET,
    RealWorld,
    Station,
    mesh_of,
    network_of,
    private_key,
    sealing_key,
)
from tests.timeouts import WAIT_MAX_S


@dataclass
class Token:
    """The result of a token rotation."""

    roll: AllowList
    copies: tuple[SealedSecrets, ...]
    secret: bytes


def node_of(name: str) -> NodeId:
    return Signer(private_key(name)).node_id


def keyring(name: str, secret: bytes = SECRET) -> Keyring:
    return Keyring(network_of(secret), node_of(name), sealing_key(name))


def rotate(by: Keyring, number: int, staying: Sequence[str]) -> Token:
    """Rotate the token, keeping the named machines on the allow-list."""
    nodes = {node_of(one): one for one in staying}
    keys = {node: sealing_key(one).public_key().public_bytes_raw() for node, one in nodes.items()}
    key, parts, secret = by.generate_secret(keys)
    copies = tuple(msgspec.msgpack.decode(one, type=SealedSecrets) for one in parts.values())
    roll = AllowList(number=number, key=key, members=pack_prefixes(nodes))
    by.apply_allow_list(roll, copies)
    return Token(roll, copies, secret)


async def refused(station: Station, why: str) -> None:
    with trio.fail_after(WAIT_MAX_S):
        while not any(why in one.why for one in mesh_of(station).refusals.all):
            await trio.testing.wait_all_tasks_blocked(0.01)


async def test_a_node_not_on_the_allow_list_is_evicted_and_needs_the_new_token(
    real: RealWorld,
) -> None:
    one, two, stolen = await real.start("one"), await real.start("two"), await real.start("stolen")
    for pair in ((one, two), (one, stolen), (two, stolen)):
        real.introduce(*pair)
        await pair[0].meets(pair[1])
    new = rotate(keyring("server"), 1, ["one", "two"])
    for member in (one, two):
        member.mesh.follow(new.roll, new.copies)
        await member.loses(stolen)
    real.introduce(stolen, one)
    await refused(stolen, "this machine's token was replaced")
    assert one.node_id in mesh_of(two)._links

    thief = await real.start("thief")  # The same token on a new machine.
    real.introduce(thief, one)
    await refused(thief, "this machine's token was replaced")

    newcomer = await real.start("newcomer", secret=new.secret)
    real.introduce(newcomer, one)
    await newcomer.meets(one)


@pytest.mark.parametrize("dials", [True, False])
async def test_a_member_that_was_off_is_linked_again_with_its_old_token(
    real: RealWorld, *, dials: bool
) -> None:
    server = keyring("server")
    for number in (1, 2, 3):
        new = rotate(server, number, ["one", "away"])
    one, away = await real.start("one"), await real.start("away")
    one.mesh.follow(new.roll, new.copies)
    real.introduce(*((away, one) if dials else (one, away)))
    await one.meets(away)
    away.mesh.follow(new.roll, new.copies)  # As read from the ledger after reconnecting.
    assert mesh_of(away)._keys[0] == mesh_of(one)._keys[0]
    assert one.node_id in mesh_of(away)._links


def codes(station: Station) -> list[str]:
    return [one.code for one in mesh_of(station).health()]


async def member_after_rotation(real: RealWorld) -> Station:
    member, new = await real.start("member"), rotate(keyring("server"), 1, ["member", "away"])
    member.mesh.follow(new.roll, new.copies)
    return member


async def test_a_refusal_reaches_the_core_and_outlasts_a_link_with_another_spare(
    real: RealWorld,
) -> None:
    member = await member_after_rotation(real)
    spare, other = await real.start("spare", seeds=member.addresses), await real.start("other")
    await refused(spare, "this machine's token was replaced")
    real.introduce(other, spare)
    await other.meets(spare)
    assert codes(spare) == ["MESH-3347"]
    assert TokenRotated() in spare.recorder.drain()
    (listed,) = mesh_of(member).health(seat="worker")
    assert listed.code == "MESH-3356"
    assert "127.0.0.1" in listed.text


@pytest.mark.parametrize("proof", [b"", b"x" * PROOF_SIZE], ids=["no proof", "a wrong proof"])
@pytest.mark.parametrize("has_beacon", [False, True], ids=["a stranger", "an older member"])
async def test_a_revocation_is_accepted_only_from_a_holder_of_the_token(
    real: RealWorld, monkeypatch: pytest.MonkeyPatch, proof: bytes, *, has_beacon: bool
) -> None:
    async def refuse(stream: ByteStream, **_: object) -> None:
        await handshake.read_exactly(stream, NONCE_SIZE)
        await stream.write(bytes(NONCE_SIZE))
        await handshake.read_exactly(stream, PROOF_SIZE)
        await stream.write(handshake.REVOKED_REPLIES["replaced"] + proof)
        raise handshake.HandshakeFailed("it is refused")

    monkeypatch.setattr(authenticator, "check_as_listener", refuse)
    other = await real.start("other", secret=b"x" * 32)
    new = await real.start("new", seeds=() if has_beacon else other.addresses)
    if has_beacon:
        mesh_of(new)._on_beacon(other.node_id, [parse_tcp_address(other.addresses[0])])
    await refused(new, "this machine's token was replaced")
    if has_beacon:
        await new.recorder.until(TokenRotated)
    assert (TokenRotated() in new.recorder.drain()) == has_beacon
    assert (mesh_of(new).blocked is not None) == has_beacon
    assert codes(new) == ["MESH-3347" if has_beacon else "MESH-3104"]


async def test_the_real_allow_list_clears_a_false_revocation_from_a_thief(
    real: RealWorld,
) -> None:
    thief, forged = await real.start("thief"), rotate(keyring("thief"), 1, ["thief"])
    thief.mesh.follow(forged.roll, forged.copies)
    away = await real.start("away", seeds=thief.addresses)
    await away.recorder.until(TokenRotated)
    await thief.stop()
    new = rotate(keyring("server"), 1, ["server", "away"])
    away.mesh.follow(new.roll, new.copies)
    assert mesh_of(away).blocked is None


@pytest.mark.parametrize("name", ["spare", "away"])
async def test_a_beacon_reply_reports_the_rotation_to_a_spare_but_not_to_a_member(
    real: RealWorld, name: str
) -> None:
    member, caller = await member_after_rotation(real), await real.start(name)
    answers, calls = mesh_of(member)._beacon, mesh_of(caller)._beacon
    keys = mesh_of(caller)._keys[0]
    with (
        trio.socket.socket(type=trio.socket.SOCK_DGRAM) as there,
        trio.socket.socket(type=trio.socket.SOCK_DGRAM) as here,
    ):
        await here.bind(("127.0.0.1", 0))
        answers._sockets[there.family] = calls._probe_sockets[there.family] = there
        beacon = unseal(calls._datagram(keys, answer=False), [keys])
        await answers._answer(beacon, keys, there.family, here.getsockname())
        with trio.fail_after(WAIT_MAX_S):
            answer = unseal(await here.recv(2048), [keys])
        await calls._handle_beacon(answer, keys, "127.0.0.1", there.family, here.getsockname())
    assert (TokenRotated() in caller.recorder.drain()) == (name == "spare")
