"""Named IP address ranges, and overlap detection."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from ipaddress import IPv4Network, IPv6Network

OVERLAY = "the overlay's range"
OVERLAY_RANGE = IPv4Network("10.1.0.0/24")  # The default, as in EdgeVPN.


@dataclass(frozen=True, slots=True, kw_only=True)
class Range:
    """A CIDR, or a single address as /32 or /128, with a display name.

    Args:
        name: such as `the pods' range` or `the LAN on eth0`.
        network: the addresses.
        place: where the range is configured, such as `/oem/a.yaml:12` or `k3s' default`.
    """

    name: str
    network: IPv4Network | IPv6Network
    place: str = ""

    def __str__(self) -> str:
        """Return the name and the addresses, without the source."""
        single = self.network.num_addresses == 1
        return f"{self.name} {self.network.network_address if single else self.network}"

    @property
    def placed(self) -> str:
        """Return the range with its source: `the pods' range 10.42.0.0/16 (k3s' default)`."""
        return f"{self} ({self.place})" if self.place else str(self)


def overlapping(own: Iterable[Range], others: Iterable[Range] = ()) -> list[tuple[Range, Range]]:
    """Return each pair of ranges that overlap but must not.

    Args:
        own: cluster-internal ranges (`Settings.ranges`). No two of them may overlap.
        others: external ranges, such as LANs, machines and the VIP. None may overlap with `own`,
            but they may overlap each other: a machine is within its LAN.
    """
    found, rest, beside = [], list(own), list(others)
    while rest:
        one = rest.pop(0)
        found += [
            (one, other) for other in (*rest, *beside) if _overlap(one.network, other.network)
        ]
    return found


def _overlap(one: IPv4Network | IPv6Network, other: IPv4Network | IPv6Network) -> bool:
    if isinstance(one, IPv4Network):
        return isinstance(other, IPv4Network) and one.overlaps(other)
    return isinstance(other, IPv6Network) and one.overlaps(other)
