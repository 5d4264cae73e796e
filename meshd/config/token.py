"""Create, encode and parse the network token: the line of text that admits a machine.

The token holds the network's identity (id, secret, key epoch), the bearer's permissions
(capability) and the size limits (bounds), so that every machine computes the same quorum.
`meshd.config.schema.edgevpn` parses the EdgeVPN tokens that Kairos uses.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, date, datetime, timedelta
from ipaddress import IPv4Address, IPv6Address
from typing import Literal

from ledger import node_id_of, public_key_of
from meshd.config.schema.edgevpn import read_edgevpn_token
from meshd.config.schema.keys import Capability, Network
from meshd.domain.crypto import codex32 as checksum
from meshd.domain.crypto.kdf import WORDS, network_id_from
from meshd.domain.net.multiaddr import HOST_KINDS, TcpAddress, parse_tcp_address
from meshd.domain.times import format_day
from meshd.errors import ConfigError, UsageError
from roles import VOTES_MAX, Bounds
from roles.membership.token_limits import LIMITS_BYTES, MACHINES_MAX, Limits

PREFIX = "meshd"
_DATE_BYTES = 2
CONTROL_PLANE_MAX = 7  # etcd's own advice (etcd.io, FAQ: "maximum cluster size").
NODES_MAX = 2 * VOTES_MAX - 1  # The signatures of a majority must fit in one ledger entry.
TOKEN_CHARACTERS_MIN = 90  # meshd's own tokens; EdgeVPN's have several hundred.

_TWO_MACHINES_ADVICE = (
    "With two machines write `--control-plane 1 --nodes 2`: one server and one worker. That "
    "cluster survives the loss of the worker, but not of the server"
)

_VERSION = 1
_VERSION_EXPIRING = 2
"""Token format 2: format 1 plus an expiry date after the fixed part.

Used only for expiring tokens, so an older meshd rejects those and still reads all others.
"""
_VERSION_CLUSTER = 3
"""Token format 3: format 2 plus a cluster identifier. A date of 0 means no expiry."""

_VERSION_ROTATED = 4
"""Token format 4: format 3 plus the subnetwork that the token is for, or 0 for none.

Every rotated token uses it, as an older meshd could not prove that it joined with the new token.
"""

_VERSION_LIMITED = 5
"""Token format 5: format 4 plus usage limits and the beacon key. Its secret is a derived key."""

_CLUSTER_BYTES = 16
SUBNETWORK_BYTES = 4
_NEVER = bytes(_DATE_BYTES)

_SECRET_BYTES = 32
_LIMITED_BYTES = LIMITS_BYTES + _SECRET_BYTES
_FIXED_BYTES = 46
_CAPABILITIES: tuple[Capability, ...] = ("vote", "join", "relay")
_BOUNDS: tuple[Literal["bounded", "open"], ...] = ("bounded", "open")


@dataclass(frozen=True, slots=True, kw_only=True)
class Token:
    """A decoded network token. `bounds` is None for EdgeVPN tokens, which have no size limits."""

    network: Network
    bounds: Bounds | None
    kind: Literal["meshd", "edgevpn"] = "meshd"


def new_token(
    *,
    control_plane: int,
    nodes_max: int | None,
    seeds: Sequence[str],
    random_bytes: Callable[[int], bytes],
    expires: date | None = None,
) -> Token:
    """Generate the token of a new network.

    Args:
        control_plane: the number of servers; odd, 1 to 7.
        nodes_max: the most machines that will ever vote with this token; None means
            2 x `control_plane` - 1. Required for a control plane of 1.
        seeds: multiaddrs to dial first.
        random_bytes: the source of randomness, such as `os.urandom`.
        expires: the last day on which the token admits a machine, or None.

    Raises:
        ConfigError: a size or a seed is invalid.
    """
    check_control_plane(control_plane)
    if nodes_max is None and control_plane == 1:
        raise ConfigError(
            "MESH-1011",
            "a control plane of 1 needs the number of machines",
            cause="one vote is enough, so two isolated machines would each bootstrap a cluster",
        )
    bounds = Bounds.bounded(control_plane=control_plane, nodes_max=nodes_max)
    check_nodes_max(bounds.nodes_max, control_plane)
    token = Token(
        network=Network(
            network_id=network_id_from(random_bytes(5)),
            epoch=0,
            secret=random_bytes(_SECRET_BYTES),
            capability="vote",
            seeds=tuple(_canonical_seed(seed) for seed in seeds),
            expires=expires,
        ),
        bounds=bounds,
    )
    encode_token(token)  # Reject too many seeds now, not when the token is printed.
    return token


def join_token(token: Token, expires: date | None = None, cluster: bytes = b"") -> Token:
    """Return a token for the same network that lets machines join but never vote.

    Its expiry is `expires`, regardless of the expiry of `token`. It is bound to `cluster`, or else
    to the cluster of `token`.
    """
    cluster = cluster or token.network.cluster
    network = replace(token.network, capability="join", expires=expires, cluster=cluster)
    return replace(token, network=network)


def encode_token(token: Token) -> str:
    """Encode a meshd token: 95 characters, 4 more for an expiry date, and more for seeds.

    Raises:
        ConfigError: the seeds make the token longer than its checksum can protect.
    """
    network, bounds = token.network, token.bounds
    assert bounds is not None
    word, number = network.network_id.split("-")
    capability = _CAPABILITIES.index(network.capability)
    version, more = _VERSION, b""
    if network.expires is not None:
        version, more = _VERSION_EXPIRING, _encode_date(network.expires)
    if network.cluster:
        version, more = _VERSION_CLUSTER, (more or _NEVER) + network.cluster
    if network.is_of_member:
        version, more = _VERSION_ROTATED, more + (network.subnetwork or bytes(SUBNETWORK_BYTES))
    if network.limits is not None:
        version, more = _VERSION_LIMITED, more + bytes(network.limits) + network.beacon
    content = b"".join(
        (
            bytes([version, WORDS.index(word)]),
            bytes.fromhex(number),
            network.epoch.to_bytes(2, "big"),
            network.secret,
            bytes([capability | _BOUNDS.index(bounds.bound) << 4, bounds.control_plane]),
            bounds.nodes_max.to_bytes(2, "big"),
            bounds.quorum.to_bytes(2, "big"),
            more,
            *(_encode_seed(parse_tcp_address(seed)) for seed in network.seeds),
        )
    )
    try:
        return checksum.encode(PREFIX, content)
    except ValueError:
        raise ConfigError(
            "MESH-1013",
            f"with {len(network.seeds)} seeds, the token is longer than its checksum can protect",
        ) from None


def decode_token(text: str) -> Token:
    """Decode a meshd token, ignoring case and surrounding whitespace.

    Raises:
        ConfigError: the token is mistyped (with the position, if known), or has a newer format.
    """
    text = text.strip()
    content = checksum.decode(PREFIX, text)
    if isinstance(content, checksum.DecodeError):
        raise _mistyped(text, content)
    if not _VERSION <= content[0] <= _VERSION_LIMITED:
        raise ConfigError(
            "MESH-1012",
            f"the token has version {content[0]}; this meshd reads versions {_VERSION} to "
            f"{_VERSION_LIMITED}",
        )
    dated_to = _FIXED_BYTES + (_DATE_BYTES if content[0] >= _VERSION_EXPIRING else 0)
    names, is_limited = content[0] >= _VERSION_CLUSTER, content[0] == _VERSION_LIMITED
    named_to = dated_to + (_CLUSTER_BYTES if names else 0)
    limits_at = named_to + (SUBNETWORK_BYTES if content[0] >= _VERSION_ROTATED else 0)
    seeds_at = limits_at + (_LIMITED_BYTES if is_limited else 0)
    subnetwork = content[named_to:limits_at]
    if len(content) < seeds_at or content[1] >= len(WORDS):
        raise _unreadable("it is too short, or its network id is unknown")
    capability, bound = content[40] & 15, content[40] >> 4
    dated = content[_FIXED_BYTES:dated_to]
    if names and dated == _NEVER:
        dated = b""
    if capability >= len(_CAPABILITIES) or bound >= len(_BOUNDS):
        raise _unreadable("it grants something this version does not know")
    if content[0] == _VERSION_CLUSTER and _CAPABILITIES[capability] != "join":  # Later formats may.
        raise _unreadable("it is bound to a cluster, but is not a join token")
    network = Network(
        network_id=network_id_from(content[1:6]),
        epoch=int.from_bytes(content[6:8], "big"),
        secret=content[8:40],
        capability=_CAPABILITIES[capability],
        seeds=_decode_seeds(content[seeds_at:]),
        expires=_decode_date(dated) if dated else None,
        cluster=content[dated_to:named_to],
        subnetwork=subnetwork if any(subnetwork) else b"",
        limits=Limits.read(content[limits_at:seeds_at]) if is_limited else None,
        beacon=content[limits_at + LIMITS_BYTES : seeds_at],
    )
    bounds = Bounds(
        bound=_BOUNDS[bound],
        control_plane=content[41],
        nodes_max=int.from_bytes(content[42:44], "big"),
        quorum=int.from_bytes(content[44:46], "big"),
    )
    if not _is_consistent(bounds):
        raise _unreadable(f"its sizes contradict one another: {bounds}")
    return Token(network=network, bounds=bounds)


def parse_token(text: str) -> Token:
    """Parse a meshd or EdgeVPN token.

    Raises:
        ConfigError: the text is neither, or is corrupt.
    """
    text = text.strip()
    if text.lower().startswith(f"{PREFIX}1"):
        if text.lower().count(f"{PREFIX}1") > 1:  # The token alphabet has no digit 1.
            raise ConfigError("MESH-1003", "this is more than one token", fix="keep one of them")
        token = decode_token(text)
        hidden: tuple[str | bytes, ...] = (text, token.network.secret)
        if token.network.beacon:
            hidden += (token.network.beacon,)
        return replace(token, network=replace(token.network, hidden=hidden))
    if text.lower().startswith("mesh"):
        raise ConfigError(
            "MESH-1002",
            f"the token is mistyped in its first characters: it must begin with {PREFIX}1",
            fix="compare it with the original; the digit 1 follows the name",
        )
    return Token(network=read_edgevpn_token(text), bounds=None, kind="edgevpn")


def is_token(text: str) -> bool:
    """Return whether the text is a complete meshd or EdgeVPN token."""
    if len(text) < TOKEN_CHARACTERS_MIN or not text.isascii() or " " in text:
        return False
    try:
        parse_token(text)
    except ConfigError:
        return False
    return True


def check_control_plane(size: int) -> None:
    """Reject a control-plane size that is even or out of range.

    Raises:
        ConfigError: the size is not 1, 3, 5 or 7.
    """
    if not 1 <= size <= CONTROL_PLANE_MAX:
        raise ConfigError(
            "MESH-1010",
            f"a control plane of {size} is out of range",
            fix=f"choose 1, 3, 5 or {CONTROL_PLANE_MAX} servers; 3 survive the loss of one machine",
        )
    if size % 2 == 0:
        raise ConfigError(
            "MESH-1010",
            f"a control plane of {size} survives no more failures than one of {size - 1}",
            cause=f"etcd needs {size // 2 + 1} of {size} members, so the extra one adds nothing",
            fix=f"choose an odd size; 3 survives the loss of one machine. {_TWO_MACHINES_ADVICE}"
            if size == 2
            else "",
        )


def check_nodes_max(nodes_max: int, control_plane: int) -> None:
    """Reject a voter limit too small for the control plane or too large for a ledger entry.

    Raises:
        ConfigError: `nodes_max` is below `control_plane` or above 399.
    """
    if nodes_max > NODES_MAX:
        raise ConfigError(
            "MESH-1017",
            f"{nodes_max} voting machines are too many",
            cause="the signatures of a majority must fit into one ledger entry",
            fix=f"use --nodes {NODES_MAX} or less, and give all other machines a token from "
            "`meshd token join`: they become workers",
        )
    if nodes_max < control_plane:
        fix = f"allow more machines (--nodes {control_plane})"
        if nodes_max == 2:
            fix += f". {_TWO_MACHINES_ADVICE}"
        elif nodes_max > 0:
            fix += (
                f", or write `--control-plane {nodes_max - 1 + nodes_max % 2} --nodes {nodes_max}`"
            )
        raise ConfigError(
            "MESH-1014",
            f"a control plane of {control_plane} needs more machines than {nodes_max}",
            fix=fix,
        )


def _is_consistent(bounds: Bounds) -> bool:
    if bounds.bound == "open" or bounds.is_open:
        least = Bounds.unbounded(control_plane=bounds.control_plane)
        known = 1 <= bounds.control_plane <= CONTROL_PLANE_MAX
        return known and bounds == replace(least, quorum=max(least.quorum, bounds.quorum))
    return (
        1 <= bounds.control_plane <= min(CONTROL_PLANE_MAX, bounds.nodes_max)
        and bounds.control_plane <= bounds.quorum <= bounds.nodes_max < 2 * bounds.quorum
    )


def _canonical_seed(text: str) -> str:
    try:
        address = parse_tcp_address(text)
    except ValueError as error:
        raise _bad_seed(text, str(error)) from None
    if address.port == 0:
        raise _bad_seed(text, "nothing can be reached at port 0")
    return str(address)


def _encode_seed(address: TcpAddress) -> bytes:
    """Encode a seed: host type (bit 7 is set if a key follows), host, port, 32-byte node key."""
    kind = HOST_KINDS.index(address.kind)
    host: bytes
    if address.kind == "ip4":
        host = IPv4Address(address.host).packed
    elif address.kind == "ip6":
        host = IPv6Address(address.host).packed
    else:
        host = bytes([len(address.host)]) + address.host.encode()
    key = b"" if address.node is None else public_key_of(address.node)
    return bytes([kind | (0x80 if key else 0)]) + host + address.port.to_bytes(2, "big") + key


def _decode_seeds(content: bytes) -> tuple[str, ...]:
    seeds = []
    while content:
        kind, has_key, content = content[0] & 0x7F, content[0] >> 7, content[1:]
        if kind >= len(HOST_KINDS):
            raise _unreadable("a seed has a type that this version does not know")
        name = kind >= HOST_KINDS.index("dns")
        size = (4, 16)[kind] if not name else content[0] + 1 if content else 1
        if len(content) < size + 2 + 32 * has_key:
            raise _unreadable("its last seed is truncated")
        host, rest = content[:size], content[size:]
        text = (
            host[1:].decode(errors="replace")
            if name
            else str(IPv4Address(host) if size == 4 else IPv6Address(host))
        )
        suffix = f"/p2p/{node_id_of(rest[2:34])}" if has_key else ""
        port = int.from_bytes(rest[:2], "big")
        seeds.append(_canonical_seed(f"/{HOST_KINDS[kind]}/{text}/tcp/{port}{suffix}"))
        content = rest[2 + 32 * has_key :]
    return tuple(seeds)


def _mistyped(text: str, mistake: checksum.DecodeError) -> ConfigError:
    shown = f" ({text[mistake.place - 1]!r})" if 0 < mistake.place <= len(text) else ""
    where = f" at character {mistake.place}{shown}" if mistake.place else ""
    return ConfigError("MESH-1002", f"the token is mistyped{where}: {mistake.what}")


def _unreadable(why: str) -> ConfigError:
    return ConfigError("MESH-1012", f"the token cannot be read: {why}")


def _bad_seed(text: str, why: str) -> ConfigError:
    return ConfigError("MESH-1015", f"the seed {text!r} is not an address: {why}")


Verdict = Literal["valid", "expired", "unknown"]

_EPOCH = date(1970, 1, 1)
_DAYS_MAX = (1 << 8 * _DATE_BYTES) - 1  # Until the year 2149.
_PERIOD = re.compile(r"(\d{1,5}) ?(d|w|days?|weeks?)")
_NAMED_DAYS = {"today": 0, "tomorrow": 1}
_WEEKDAYS = ("monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday")
LIMITED_DAYS_MAX = 400


def limits_text(limits: Limits) -> str:
    """Describe a token's limits, such as: for 5 machines, until Friday 2026-12-25 (UTC)."""
    many = "one machine" if limits.machines == 1 else f"{limits.machines} machines"
    return f"for {many}, until {format_day(limits.last_day)}"


def last_day_of(network: Network) -> date | None:
    """Return the last day on which a token admits machines, from its limits or its expiry."""
    limits = network.limits
    return network.expires if limits is None else _EPOCH + timedelta(days=limits.last_day)


def read_limits(machines: int, expires: str, today: date, random_bytes: bytes) -> Limits:
    """Parse the machine count and the expiry of a new limited token.

    Raises:
        UsageError: the count or the date is out of range.
    """
    last = read_expiry(expires, today)
    if last > today + timedelta(days=LIMITED_DAYS_MAX):
        raise UsageError(
            "MESH-1072",
            f"--expires {expires!r}: that is {last}, more than {LIMITED_DAYS_MAX} days from today",
            fix="choose an earlier day, and create another token when you need it",
        )
    if not 1 <= machines <= MACHINES_MAX:
        raise UsageError(
            "MESH-1076",
            f"a token cannot be for {machines} machines: the range is 1 to {MACHINES_MAX}",
        )
    serial = int.from_bytes(random_bytes)
    return Limits(last_day=(last - _EPOCH).days, machines=machines, serial=serial)


def read_expiry(text: str, today: date) -> date:
    """Parse an expiry such as `friday`, `tomorrow`, `7d`, `2w` or `2030-12-31` to a date.

    Raises:
        UsageError: the text has none of these forms, or the date is before `today`.
    """
    lowered = text.strip().lower()
    period = _PERIOD.fullmatch(lowered)
    weekday = [at for at, name in enumerate(_WEEKDAYS) if lowered in (name, name[:3])]
    try:
        if lowered in _NAMED_DAYS:
            last = today + timedelta(days=_NAMED_DAYS[lowered])
        elif weekday:
            last = today + timedelta(days=(weekday[0] - today.weekday()) % 7)
        elif period is not None:
            last = today + timedelta(days=int(period[1]) * (7 if period[2][0] == "w" else 1))
        else:
            last = date.fromisoformat(lowered)
        _encode_date(last)
    except (ValueError, OverflowError):
        raise UsageError("MESH-1072", f"--expires {text!r} is not a day or a period") from None
    if last < today:
        raise UsageError("MESH-1072", f"--expires {text!r}: that day has passed, today is {today}")
    return last


def _encode_date(day: date) -> bytes:
    """Return the days since 1970 as two bytes; raises ValueError outside of 1970 to 2149."""
    days = (day - _EPOCH).days
    if not 0 <= days <= _DAYS_MAX:
        raise ValueError(day)
    return days.to_bytes(_DATE_BYTES, "big")


def _decode_date(content: bytes) -> date:
    """Decode two bytes of days since 1970 to a date."""
    return _EPOCH + timedelta(days=int.from_bytes(content, "big"))


def day_of(wall_ms: int) -> date:
    """Return the UTC date of a Unix time in milliseconds."""
    return datetime.fromtimestamp(wall_ms / 1000, tz=UTC).date()


def judge_expiry(expires: date | None, *, wall_ms: int, wall_ms_min: int) -> Verdict:
    """Return whether a token is valid or expired, or "unknown" if the clock is not set.

    A machine checks its own token before it first joins. This guards against a forgotten token, but
    locks nobody out: the secret itself does not expire.

    Args:
        expires: the token's last valid day, or None for never.
        wall_ms: this machine's wall clock.
        wall_ms_min: the earliest plausible time. A clock before it was never set.
    """
    if expires is None:
        return "valid"
    if wall_ms < wall_ms_min:
        return "unknown"
    return "valid" if day_of(wall_ms) <= expires else "expired"
