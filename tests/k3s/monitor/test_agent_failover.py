"""The choice of server for a worker's agent, and the restart that switches it to another."""

from __future__ import annotations

from dataclasses import replace

from meshd.domain.events import DesiredState
from meshd.domain.net.ports import api_url
from meshd.k3s.launch.command import Launch
from meshd.k3s.monitor.agent_failover import JOIN_TIMEOUT_S, ServerSelector
from meshd.k3s.monitor.crash_loop import STABLE_RUN_S
from meshd.k3s.reconcile.state import ProcessState
from tests.k3s.harness.bench import ADDRESSES, N1, N2, N3, server, worker

FIRST, SECOND, THIRD = (ADDRESSES[node] for node in (N1, N2, N3))
DESIRED = replace(worker(), join=(FIRST, SECOND))


def running(address: str) -> ProcessState:
    return ProcessState(pid=7, exits=0, last_exit=None, blocked=None, server=api_url(address))


def launch(address: str) -> Launch:
    return Launch(
        incarnation="c1/agent", argv=(), environment=(), needs=(), server=api_url(address)
    )


def next_server(
    agent_server: ServerSelector,
    order: DesiredState,
    address: str,
    hangs_s: float,
    *,
    has_joined: bool = False,
) -> str:
    """Return the server that an agent should try next, if it is now trying `address`."""
    turned = agent_server.rotate(order, running(address), hangs_s, has_joined=has_joined)
    return turned.join[0]


def test_a_stalled_agent_leaves_a_server_that_is_gone() -> None:
    agent_server = ServerSelector()
    order = replace(DESIRED, join=(SECOND,))
    assert agent_server.stuck_pid(order, STABLE_RUN_S - 1, running(FIRST), launch(SECOND)) is None
    assert agent_server.stuck_pid(order, STABLE_RUN_S, running(FIRST), launch(SECOND)) == 7


def test_a_working_server_is_not_left_for_a_better_one() -> None:
    agent_server = ServerSelector()
    order = replace(DESIRED, join=(SECOND, FIRST))
    assert agent_server.stuck_pid(order, 10 * STABLE_RUN_S, running(FIRST), launch(SECOND)) is None


def test_the_agent_tries_the_next_server_after_the_join_timeout() -> None:
    agent_server = ServerSelector()
    assert next_server(agent_server, DESIRED, FIRST, JOIN_TIMEOUT_S - 1) == FIRST
    assert next_server(agent_server, DESIRED, FIRST, JOIN_TIMEOUT_S) == SECOND
    assert agent_server.stuck_pid(DESIRED, JOIN_TIMEOUT_S, running(FIRST), launch(SECOND)) == 7
    assert next_server(agent_server, DESIRED, SECOND, 2 * JOIN_TIMEOUT_S - 1) == SECOND
    assert next_server(agent_server, DESIRED, SECOND, 2 * JOIN_TIMEOUT_S) == FIRST
    assert agent_server.stuck_pid(DESIRED, 2 * JOIN_TIMEOUT_S, running(SECOND), launch(FIRST)) == 7


def test_an_agent_that_has_joined_once_finds_the_others_by_itself() -> None:
    assert (
        next_server(ServerSelector(), DESIRED, FIRST, 100 * JOIN_TIMEOUT_S, has_joined=True)
        == FIRST
    )


def test_servers_and_workers_with_one_server_are_left_alone() -> None:
    agent_server = ServerSelector()
    alone = replace(DESIRED, join=(FIRST,))
    assert (
        agent_server.rotate(alone, running(FIRST), 100 * JOIN_TIMEOUT_S, has_joined=False) == alone
    )
    member = replace(server(formed=True), join=(SECOND, THIRD))
    assert (
        agent_server.rotate(member, running(FIRST), 100 * JOIN_TIMEOUT_S, has_joined=False)
        == member
    )
    assert (
        agent_server.stuck_pid(member, 100 * JOIN_TIMEOUT_S, running(FIRST), launch(SECOND)) is None
    )
