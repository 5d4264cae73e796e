"""Every multiaddr that is accepted from a peer can be dialled and printed."""

from __future__ import annotations

import socket

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshd.domain.net.multiaddr import parse_tcp_address


@pytest.mark.parametrize(
    "host",
    [
        "ip6/fd00::1%é..x",
        "ip6/fd00::1%\x00",
        "ip6/fd00::1%\x1b[2J",
        "ip6/fd00::%$(reboot)",
        "ip6/fd00::1%" + "e" * 70,
        "ip6/fe80::1%..",  # Resolving it raises UnicodeError, not OSError.
        "dns/" + "a" * 64 + ".org",
    ],
)
def test_an_unusable_address_is_refused(host: str) -> None:
    with pytest.raises(ValueError, match="not a"):
        parse_tcp_address(f"/{host}/tcp/7946")


@pytest.mark.parametrize("host", ["ip6/fe80::1%br-lan.100", "dns/" + "a" * 63 + ".org"])
def test_interface_and_host_names_are_accepted(host: str) -> None:
    assert str(parse_tcp_address(f"/{host}/tcp/7946")) == f"/{host}/tcp/7946"


@given(st.sampled_from(["ip4/", "ip6/fe80::1%", "dns/", "dns6/a."]), st.text(max_size=80))
def test_resolving_an_accepted_host_succeeds_or_raises_os_error(kind: str, text: str) -> None:
    try:
        address = parse_tcp_address(f"/{kind}{text}/tcp/7946")
    except ValueError:
        return
    assert address.host.isascii()
    try:
        socket.getaddrinfo(address.host, address.port, flags=socket.AI_NUMERICHOST)
    except OSError:
        return
