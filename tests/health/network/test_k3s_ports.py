"""The rules for counting a port as closed, the kinds of failure, and firewall detection."""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import trio

from meshd.domain.net.ports import REQUIRED_PORTS
from meshd.domain.records import ClosedPortReply
from meshd.health.network.k3s_ports import CERTAIN_AFTER_S, POLL_S, ProbeSchedule
from meshd.host.firewall import find_firewall
from meshd.host.net.ports import is_connected_to, open_ports
from meshd.host.net.tcp_probe import probe_tcp
from meshd.node import Probe
from tests.node.builders import IDS

PROBE = Probe(node=IDS[1], address="10.0.0.11", opening=REQUIRED_PORTS[2])


@pytest.mark.parametrize("answer", ["silence", "refused", "prohibited"])
def test_a_port_is_closed_once_it_has_timed_out_for_long_enough(answer: ClosedPortReply) -> None:
    trials, now = ProbeSchedule(), 0.0
    trials.due([PROBE], now)
    while now < CERTAIN_AFTER_S[answer]:
        assert trials.due([PROBE], now) == [PROBE]
        assert not trials.record(PROBE, answer, now, again_s=60.0)
        assert trials.due([PROBE], now) == []
        now += POLL_S
    assert trials.record(PROBE, answer, now, again_s=60.0)
    assert not trials.closed  # Only after the path probe has confirmed the address.
    trials.ports[PROBE].closed = True
    assert [each.answer for each in trials.closed] == [answer]
    assert not trials.record(PROBE, None, now, again_s=60.0)
    assert not trials.closed
    assert not trials.has_failures


def test_one_successful_probe_resets_the_failure_time() -> None:
    trials = ProbeSchedule()
    trials.due([PROBE], 0.0)
    assert not trials.record(PROBE, "silence", 0.0, again_s=60.0)
    assert not trials.record(PROBE, None, 5.0, again_s=60.0)
    assert trials.due([PROBE], 64.0) == []
    assert trials.due([PROBE], 65.0) == [PROBE]
    assert not trials.record(PROBE, "silence", 65.0, again_s=60.0)
    assert trials.due([], 65.0) == []
    assert not trials.has_failures


def test_a_new_problem_does_not_wait_for_the_next_steady_state_probe() -> None:
    trials = ProbeSchedule()
    trials.due([PROBE], 0.0)
    trials.record(PROBE, None, 0.0, again_s=900.0)
    trials.make_all_due(100.0)
    assert trials.due([PROBE], 100.0) == [PROBE]


def test_a_machine_that_is_suddenly_reached_through_a_relay_is_probed_at_once() -> None:
    trials = ProbeSchedule()
    trials.due([PROBE], 0.0)
    trials.record(PROBE, None, 0.0, again_s=900.0)
    trials.note_relayed({PROBE.node}, 100.0)
    assert trials.due([PROBE], 100.0) == [PROBE]
    trials.record(PROBE, None, 100.0, again_s=900.0)
    trials.note_relayed({PROBE.node}, 105.0)
    assert trials.due([PROBE], 105.0) == [], "once is enough: its ports may well answer"


def test_open_ports_and_connections_are_read_from_the_kernel() -> None:
    async def look() -> None:
        outside, inside = (trio.socket.socket(), trio.socket.socket())
        with outside, inside:
            await outside.bind(("0.0.0.0", 0))  # noqa: S104
            await inside.bind(("127.0.0.1", 0))
            outside.listen()
            inside.listen()
            port = outside.getsockname()[1]
            assert f"tcp/{port}" in open_ports()
            assert f"tcp/{inside.getsockname()[1]}" not in open_ports()
            assert not is_connected_to("127.0.0.77")
            stream = await trio.open_tcp_stream("127.0.0.77", port)
            assert is_connected_to("127.0.0.77")
            await stream.aclose()
            assert await probe_tcp("127.0.0.1", port) == "open"
        assert await probe_tcp("127.0.0.1", port) == "refused"
        assert await probe_tcp("no address", port) is None

    trio.run(look)


RULES = """
table inet f {
 chain input {
  type filter hook input priority 0; policy accept;
  tcp dport 1 reject with icmpx admin-prohibited
  tcp dport 2 drop
  tcp dport 3 reject with tcp reset
 }
}
"""
PROGRAM = """
import trio
from meshd.host.firewall import find_firewall
from meshd.host.net.tcp_probe import probe_tcp
async def main():
    print(*[await probe_tcp(host, port) for host in ("127.0.0.1", "::1") for port in (1, 2, 3)])
    print(await find_firewall())
trio.run(main)
"""


def test_a_drop_a_refusal_and_a_prohibition_are_distinguished() -> None:
    if os.geteuid() != 0 or shutil.which("nft") is None:
        pytest.skip("needs root and nftables")
    python = shlex.quote(sys.executable)
    script = f"ip link set lo up && nft -f - <<'END' && exec {python} -c '{PROGRAM}'"
    run = subprocess.run(
        ["unshare", "--net", "sh", "-c", f"{script}\n{RULES}\nEND"],
        capture_output=True,
        text=True,
        check=False,
    )
    assert run.stdout.splitlines() == [
        "prohibited silence refused prohibited silence refused",
        "nftables inet f input",
    ], run.stderr


async def test_ufw_is_detected_by_its_configuration_file(tmp_path: Path) -> None:
    file = tmp_path / "ufw.conf"
    file.write_text("# x\nENABLED=yes\nLOGLEVEL=low\n", encoding="utf-8")
    assert await find_firewall(ufw=file) == "ufw"
    file.write_text("ENABLED=no\n", encoding="utf-8")
    assert await find_firewall(ufw=file) != "ufw"
