"""A malicious lab node that has the token: the simulator's `Hostile` peer, over real links.

It also advertises fake nodes, by beacon and in the ledger, and fills their ledger registers.

Usage: `python -m simulations.lab.chaos.hostile FILE`, where FILE is the other nodes' cloud-config.
"""

from __future__ import annotations

import os
import random
import socket
import sys
from contextlib import suppress
from hashlib import sha256
from itertools import count
from pathlib import Path

import msgspec
import trio
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from ledger import NodeId, Signer, encode_entry, sign_entry
from meshd.config import load_settings
from meshd.domain.events import Channel, Connected, Disconnected, Event, Send, Wakeup
from meshd.domain.net.multiaddr import parse_tcp_address
from meshd.domain.records import Facts
from meshd.host.clock import read_moment
from meshd.host.machine import read_hostname
from meshd.mesh import LibP2PMesh
from meshd.mesh.auth.keys import NetworkKeys, derive_keys
from meshd.mesh.lan.beacon import Beacon, seal
from meshd.mesh.lan.discovery import GROUP_IPV4
from simulations.model.faults.hostile import Hostile
from simulations.model.machine import PeerStart, facts_of
from simulations.model.scenario import MachineSpec

INBOX_EVENTS_MAX = 1024
FLOOD_EVERY_S = 0.5
FAKES_PER_ROUND = 20
"""Fake ledger authors created per flood round, with a few kilobytes each."""
VOTERS_MAX = 60
"""Number of fake authors that also claim to be voting nodes."""


async def attack(config: Path) -> None:
    """Join the mesh like a normal member, then violate the protocol."""
    settings = load_settings([config], os.environ)
    own = sha256(read_hostname().encode()).digest()  # Keeps its identity across restarts.
    key = Ed25519PrivateKey.from_private_bytes(own)
    mesh = LibP2PMesh(
        private_key=key,
        network=settings.network,
        listen=settings.listen,
        read_moment=read_moment,
        discovery=settings.discovery,
        seeds=settings.seeds,
    )
    events, inbox = trio.open_memory_channel[Event](INBOX_EVENTS_MAX)
    async with trio.open_nursery() as nursery:
        addresses = await nursery.start(mesh.run, events)
        spec = MachineSpec(
            index=0,
        )
        facts = msgspec.structs.replace(
            facts_of(spec, settings.bounds, memory_mib=1, vip=settings.vip),
            name=read_hostname(),
            node_name=f"{read_hostname()}-{mesh.node_id[-8:].lower()}",
            addresses=addresses,
            settings_hash=settings.settings_hash(),
            fingerprint=(mesh.node_id[-8:],),
        )
        boot = PeerStart(
            signer=Signer(key),
            bounds=settings.bounds,
            facts=facts,
            vip=settings.vip,
            rng=random.Random(),
            now=read_moment(),
            entries=(),
            votes=(),
            hostile=True,
            network_id=settings.network.network_id,
        )
        peer = Hostile(boot)
        peers = set[NodeId]()
        keys = derive_keys(settings.network)
        nursery.start_soon(flood_ledger, mesh, peers, facts, settings.network.network_id)
        nursery.start_soon(send_fake_beacons, keys, parse_tcp_address(addresses[0]).host)
        while True:
            event: Event = Wakeup()
            with trio.move_on_after(max(0.0, peer.deadline - read_moment().at)):
                event = await inbox.receive()
            if isinstance(event, Connected):
                peers.add(event.peer)
            elif isinstance(event, Disconnected):
                peers.discard(event.peer)
            for effect in peer.handle(event, read_moment()):
                assert isinstance(effect, Send)
                mesh.send_nowait(effect.peer, effect.channel, effect.frame)


async def flood_ledger(mesh: LibP2PMesh, peers: set[NodeId], facts: Facts, network: str) -> None:
    """Send ledger entries of fake nodes to all peers, forever."""
    for number in count(step=FAKES_PER_ROUND):
        await trio.sleep(FLOOD_EVERY_S)
        entries = []
        for _ in range(FAKES_PER_ROUND):
            ghost = Signer(Ed25519PrivateKey.generate())
            name = f"ghost-{ghost.node_id[-6:].lower()}"
            fake_facts = msgspec.structs.replace(
                facts, name=name, node_name=name, fingerprint=(name,)
            )
            content = {"facts": msgspec.msgpack.encode(fake_facts)} if number < VOTERS_MAX else {}
            for key, value in {**content, "x-1": bytes(4096)}.items():
                entry = sign_entry(
                    ghost,
                    network=network,
                    key=f"node/{ghost.node_id}/{key}",
                    seq=1,
                    stamp_ms=0,
                    value=value,
                )
                entries.append(encode_entry(entry))
        for peer in sorted(peers):
            for encoded in entries:
                frame = b"\x01" + msgspec.msgpack.encode([6, [encoded]])
                mesh.send_nowait(peer, Channel.LEDGER, frame)


async def send_fake_beacons(keys: NetworkKeys, own: str) -> None:
    """Send beacons that advertise fake nodes, forever."""
    with trio.socket.socket(trio.socket.AF_INET, trio.socket.SOCK_DGRAM) as sock:
        sock.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, socket.inet_aton(own))
        while True:
            await trio.sleep(FLOOD_EVERY_S / FAKES_PER_ROUND)
            ghost = Signer(Ed25519PrivateKey.generate()).node_id
            where = f"/ip4/10.99.0.{random.randrange(1, 255)}/tcp/7946"
            beacon = Beacon(node=ghost, port=random.randrange(1024, 65536), addresses=(where,))
            with suppress(OSError):
                await sock.sendto(seal(beacon, keys), (GROUP_IPV4, 7946))


if __name__ == "__main__":
    trio.run(attack, Path(sys.argv[1]))
