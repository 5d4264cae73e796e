"""The distance between the laboratory's homes."""

from __future__ import annotations

import socket
import time

import pytest

from simulations.lab import nat, network
from simulations.lab.delay import distant
from simulations.lab.kernel import inside_network
from simulations.lab.places import Box
from tests.lab.conftest import Bench
from tests.patience import PATIENCE_S

pytestmark = pytest.mark.lab


def test_a_round_trip_between_two_homes_takes_at_least_as_long_as_was_asked(bench: Bench) -> None:
    bench.places.folder.mkdir(parents=True)
    network.make_lan(bench.places)
    homes = [bench.places.node(name) for name in ("r1", "r2")]
    ends = []
    for node in homes:
        nat.make_node(node, Box(kind="firewall"))
        network.power_on(node)
        with inside_network(node.namespace_file):
            ends.append(socket.socket(type=socket.SOCK_DGRAM))
        ends[-1].bind((node.address, 7000))
        ends[-1].settimeout(PATIENCE_S)
    with ends[0] as one, ends[1] as other:
        one.connect(other.getsockname())
        other.connect(one.getsockname())
        other.send(b"opens the box")
        with distant(homes, rtt_ms=200.0):
            began = time.monotonic()
            one.send(b"there")
            other.send(other.recv(9))
            while one.recv(99) != b"there":
                pass
            assert time.monotonic() - began >= 0.2
