"""Parsers for configuration values. Each returns a typed value or raises an error with a fix.

Each `Reader` also describes the values that it accepts, in words and as JSON Schema.
"""

from __future__ import annotations

import difflib
import math
import re
import shlex
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from functools import lru_cache
from ipaddress import IPv4Address, IPv4Network, IPv6Address, ip_address
from typing import Generic, TypeVar
from urllib.parse import urlsplit

from meshd.config.parse.diagnostics import Origin
from meshd.config.parse.encoding import clean_value
from meshd.config.parse.tree import (
    Scalar,
    Sequence,
    Table,
    Tree,
    is_empty_value,
    is_null,
    to_python,
)
from meshd.domain.crypto import signers
from meshd.domain.crypto.age import looks_private, read_public_key
from meshd.domain.k3s_flags import SECRET_VALUE
from meshd.domain.k3s_versions import RELEASE_PATTERN, is_release
from meshd.domain.net.multiaddr import TcpAddress, parse_tcp_address
from meshd.domain.times import DURATION_PATTERN, parse_duration

T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)

HIDDEN = "(hidden)"
"""Placeholder for a redacted secret."""

REPAIR_AFTER_MIN_S = 10
"""Lower limit of `repair_after`: heartbeats need 6 s to detect a dead machine."""

ITEM_CHARACTERS_MAX = 10_000
"""Length limit of one `args` item, as shlex takes quadratic time. A guess, far above real use."""

NAME_CHARACTERS_MAX = 64
"""Length limit of a display name. A longer name does not fit in a page's heading."""

_JOINERS = "\N{ZERO WIDTH NON-JOINER}\N{ZERO WIDTH JOINER}"  # Used in Persian and Indic words.
_REST_OF_SECRET = re.compile(rf"{re.escape(HIDDEN)}(?:\s+(?!-)\S+)+")
_DIGITS = re.compile(r"[0-9]{1,20}")
_INTERFACE = re.compile(r"[^/\s]{1,15}")  # Linux, net/core/dev.c: dev_valid_name.
_NODE_NAME = re.compile(r"(?=.{1,253}$)[A-Za-z0-9]([-A-Za-z0-9.]*[A-Za-z0-9])?")  # RFC 1123.
_REPORT_URL = re.compile(r"https?://[!-\"$->A-~]{1,2000}#[-\w]{12,128}", re.ASCII)
_LOOPBACK = ("localhost", "127.0.0.1", "::1")
_RENDEZVOUS_URL = re.compile(r"https://[!-\"$-~]{1,2000}")
_HOST_AND_PORT = re.compile(r"(\[[0-9A-Fa-f.]*:[0-9A-Fa-f:.]+\]|[^:/\[\]]+):([1-9][0-9]{0,4})")
_VARIABLE = re.compile(r"[^\s=\0]+")
_PLAIN_WORDS = re.compile(r"[!#-&(-\[\]-~ \t\r\n]*")  # ASCII without quotation marks and backslash.
_RATE = re.compile(r"([1-9][0-9]{0,5})([kMG])bit")
_BYTES_PER_S = {"k": 125, "M": 125_000, "G": 125_000_000}
_YAML_1_1 = {
    **dict.fromkeys(("y", "yes", "on"), "true"),
    **dict.fromkeys(("n", "no", "off"), "false"),
}


class InvalidValue(Exception):
    """Raised for an invalid value, with the problem, the fix and, in a list, the item's origin."""

    def __init__(self, what: str, fix: str, origin: Origin | None = None) -> None:
        super().__init__(what)
        self.what = what
        self.fix = fix
        self.origin = origin


@dataclass(frozen=True, slots=True)
class Reader(Generic[T_co]):
    """Parser for one type of configuration value.

    Args:
        read: returns the value, or raises `InvalidValue`.
        words: the accepted values in words, such as `true or false`.
        schema: the accepted values as JSON Schema.
    """

    read: Callable[[Tree], T_co]
    words: str
    schema: Mapping[str, object]

    def __call__(self, tree: Tree) -> T_co:
        return self.read(tree)


def reader(words: str, schema: Mapping[str, object]) -> Callable[[Callable[[Tree], T]], Reader[T]]:
    """Return a decorator that makes a function a `Reader`, described by `words` and `schema`."""
    return lambda read: Reader(read, words, schema)


_SCALAR_TEXT: Mapping[str, object] = {"type": ["string", "number", "boolean"]}


@reader("text", _SCALAR_TEXT)
def text(tree: Tree) -> str:
    """Read a scalar as its literal text."""
    found = _scalar(tree, "write one line of text").text
    if "\0" in found:
        raise InvalidValue("contains a zero byte", "remove the zero byte")
    return found


@reader(
    "true or false", {"type": ["boolean", "string"], "pattern": "^([Tt]rue|TRUE|[Ff]alse|FALSE)$"}
)
def flag(tree: Tree) -> bool:
    """Read true or false. YAML 1.1's yes and on are rejected: they are strings in YAML 1.2."""
    scalar = _scalar(tree, "write true or false")
    if isinstance(scalar.value, bool):
        return scalar.value
    word = scalar.text.lower()
    if word in _YAML_1_1:
        raise InvalidValue(
            f"{_describe(scalar)}, which is text in YAML 1.2", f"write {_YAML_1_1[word]}"
        )
    if word in {"true", "false"}:  # Quoted, but unambiguous.
        return word == "true"
    raise InvalidValue(_describe(scalar), "write true or false")


def count(least: int, most: int) -> Reader[int]:
    """Return a reader of integers from `least` to `most`, inclusive."""
    fix = f"write a whole number from {least} to {most}"

    def read(tree: Tree) -> int:
        scalar = _scalar(tree, fix)
        if isinstance(scalar.value, str) and _DIGITS.fullmatch(scalar.text):
            scalar = replace(scalar, value=int(scalar.text))  # Accept a quoted number.
        if isinstance(scalar.value, bool) or not isinstance(scalar.value, int):
            raise InvalidValue(_describe(scalar), fix)
        if scalar.text.lstrip("+-").startswith("0") and len(scalar.text) > 1:
            # `010` is ten in YAML 1.2, but eight in Go's parser and therefore in Kairos.
            raise InvalidValue(
                f"{_describe(scalar)}, which YAML parsers read as different numbers",
                f"write {scalar.value}, if you mean that",
            )
        if not least <= scalar.value <= most:
            raise InvalidValue(_describe(scalar), fix)
        return scalar.value

    kind = {"type": ["integer", "string"], "minimum": least, "maximum": most, "pattern": "^[0-9]+$"}
    return Reader(read, f"a number, {least} to {most}" if least < most else str(least), kind)


def choice(words: Mapping[str, T]) -> Reader[T]:
    """Return a reader that accepts one of the keys of `words` and returns its value."""
    shown = ", ".join(word for word in words if word)

    def read(tree: Tree) -> T:
        scalar = _scalar(tree, f"write one of {shown}")
        if scalar.text not in words:
            near = did_you_mean(scalar.text.lower(), words)
            raise InvalidValue(_describe(scalar), f"write one of {shown}{near}")
        return words[scalar.text]

    return Reader(read, f"one of {shown}", {"type": "string", "enum": [*filter(None, words)]})


@reader(
    "a duration such as 90s, 10m or 1h30m",
    {"type": "string", "pattern": f"^(?=.){DURATION_PATTERN}$"},
)
def repair_delay_s(tree: Tree) -> float:
    """Read the seconds to wait before a dead server is replaced. 0 means forever."""
    scalar = _scalar(tree, "write a duration such as 10m")
    seconds = parse_duration(scalar.text)
    if seconds is None:
        raise InvalidValue(_describe(scalar), "write a duration such as 90s, 10m or 1h30m")
    return max(seconds, REPAIR_AFTER_MIN_S) if seconds else math.inf


@dataclass(frozen=True, slots=True)
class Failover:
    """The failover settings.

    Args:
        evict_after_s: the delay before a dead node's pods are evicted; None only removes endpoints.
    """

    is_on: bool = True
    evict_after_s: float | None = 10.0


FAILOVER_AFTER_MIN_S = 5
"""Lower limit of `failover_after`: the time needed to detect that several nodes failed at once."""


@reader(
    "a duration such as 10s or 2m, never, or off",
    {"type": ["string", "boolean"], "pattern": f"^(never|off|(?=.){DURATION_PATTERN})$"},
)
def failover(tree: Tree) -> Failover:
    """Read the delay before pods are evicted. `false` is `off`, as YAML 1.1 tools rewrite it."""
    fix = f"write a duration of at least {FAILOVER_AFTER_MIN_S}s, such as 10s or 2m; never; or off"
    scalar = _scalar(tree, fix)
    if scalar.text.lower() in ("off", "false", "never"):
        return Failover(is_on=scalar.text.lower() == "never", evict_after_s=None)
    seconds = parse_duration(scalar.text)
    if seconds is None or seconds < FAILOVER_AFTER_MIN_S:
        raise InvalidValue(_describe(scalar), fix)
    return Failover(evict_after_s=seconds)


@reader("a rate such as 50Mbit", {"type": "string", "pattern": "^([1-9][0-9]{0,5}[kMG]bit)?$"})
def rate(tree: Tree) -> int:
    """Read a bit rate such as `50Mbit`, and return bytes per second."""
    fix = "write a rate such as 500kbit, 50Mbit or 1Gbit"
    scalar = _scalar(tree, fix)
    if (found := parse_rate(scalar.text)) is None:
        raise InvalidValue(_describe(scalar), fix)
    return found


def parse_rate(given: str) -> int | None:
    """Return a bit rate such as `50Mbit` in bytes per second, or None if it is not one."""
    found = _RATE.fullmatch(given)
    return int(found[1]) * _BYTES_PER_S[found[2]] if found else None


@reader(f"one line of up to {NAME_CHARACTERS_MAX} characters", {"type": ["string", "number"]})
def display_name(tree: Tree) -> str:
    """Read a display name in any language. Runs of whitespace become one space."""
    fix = f"write one line of up to {NAME_CHARACTERS_MAX} characters, such as Store 117, Leeds"
    scalar = _scalar(tree, fix)
    found = " ".join(scalar.text.split())
    if not found or len(found) > NAME_CHARACTERS_MAX or is_null(tree):
        raise InvalidValue(_describe(scalar), fix)
    if not all(one.isprintable() or one in _JOINERS for one in found):
        raise InvalidValue("has invisible characters", fix)
    return found


@reader("an address such as https://fleet.example.com/#…", {"type": "string"})
def report_url(tree: Tree) -> str:
    """Read the fleet server's URL. Its `#` fragment is a secret, so errors omit the value."""
    fix = "copy the whole line that `meshd fleet serve` prints, with https:// and the part after #"
    found = _scalar(tree, fix).text
    try:
        parts = urlsplit(found)
        has_host = bool(parts.hostname) and parts.port != 0
    except ValueError:
        raise InvalidValue("is not a valid URL for this key", fix) from None
    if not (has_host and _REPORT_URL.fullmatch(found)):
        raise InvalidValue("is not a valid URL for this key", fix)
    if parts.scheme == "http" and parts.hostname not in _LOOPBACK:
        raise InvalidValue("is not encrypted", fix)
    return found


@reader("an address such as https://user:password@dav.example.com/meshd/", {"type": "string"})
def rendezvous_url(tree: Tree) -> str:
    """Read the HTTPS URL of a rendezvous store. It may hold secrets, so errors omit the value."""
    fix = "write https://HOST/DIRECTORY/; in a password write %40 for @, %2F for / and %23 for #"
    found = _scalar(tree, fix).text
    try:
        parts = urlsplit(found)
        is_whole = bool(_RENDEZVOUS_URL.fullmatch(found)) and parts.port != 0
        parse_tcp_address(
            _multiaddr(parts.hostname or "", 443 if parts.port is None else parts.port)
        )
    except ValueError:
        is_whole = False
    if not is_whole:
        raise InvalidValue("is not a valid URL for this key", fix)
    return found


@reader("a name or address with a port, such as dht.example.com:6881", {"type": "string"})
def host_and_port(tree: Tree) -> str:
    """Read `HOST:PORT`, with an IPv6 address in brackets."""
    fix = "write HOST:PORT, such as dht.example.com:6881, 192.0.2.7:6881 or '[2001:db8::7]:6881'"
    found = _HOST_AND_PORT.fullmatch(_scalar(tree, fix).text)
    try:
        address = parse_tcp_address(_multiaddr(found[1].strip("[]"), found[2]) if found else "")
    except ValueError:
        raise InvalidValue(_describe(tree), fix) from None
    host = f"[{address.host}]" if address.kind == "ip6" else address.host
    return f"{host}:{address.port}"


def _multiaddr(host: str, port: object) -> str:
    return f"/{'ip6' if ':' in host else 'dns'}/{host}/tcp/{port}"


@reader("the name of a network interface", {"type": "string", "pattern": r"^[^/\s]{0,15}$"})
def interface(tree: Tree) -> str:
    """Read the name of a network interface."""
    fix = "write the name of a network interface such as eth0"
    scalar = _scalar(tree, fix)
    # Kairos' JSON Schema declares a boolean, but its code expects an interface name.
    if isinstance(scalar.value, bool) or not _INTERFACE.fullmatch(scalar.text):
        raise InvalidValue(_describe(scalar), fix)
    return scalar.text


@reader(
    "the name of a machine",
    {"type": "string", "pattern": "^([A-Za-z0-9]([-A-Za-z0-9.]*[A-Za-z0-9])?)?$"},
)
def node_name(tree: Tree) -> str:
    """Read a node name, and return it in lower case."""
    fix = "write the name of a machine as `meshd status` shows it, such as n1"
    scalar = _scalar(tree, fix)
    if not _NODE_NAME.fullmatch(scalar.text):
        raise InvalidValue(_describe(scalar), fix)
    return scalar.text.lower()


@reader(
    "an age public key: age1…",
    {"type": "string", "pattern": "^(age1[a-z0-9]{58}|AGE1[A-Z0-9]{58})$"},
)
def admin(tree: Tree) -> str:
    """Read an administrator's public key (meshd.domain.crypto.age)."""
    fix = "write a public key as `meshd admin-key new` or `age-keygen` prints it: age1…"
    return _public_key(tree, "age", fix)


@reader("a public key, signer1…", {"type": "string", "pattern": "^(signer|SIGNER)1"})
def signer(tree: Tree) -> str:
    """Read the public key of somebody who signs bundles."""
    fix = "write the key that `meshd admin-key show --signer FILE` prints: signer1…"
    return _public_key(tree, signers.PREFIX, fix)


@reader("a version such as v1.34.1+k3s1", {"type": "string", "pattern": f"^{RELEASE_PATTERN}$"})
def k3s_version(tree: Tree) -> str:
    """Read the exact version of a k3s release."""
    fix = "write an exact release, such as v1.34.1+k3s1; machines follow no channel"
    scalar = _scalar(tree, fix)
    if not is_release(scalar.text):
        raise InvalidValue(_describe(scalar), fix)
    return scalar.text


@reader("an address such as https://mirror.example.com/k3s", {"type": "string"})
def download_url(tree: Tree) -> str:
    """Read the URL of a download server. Errors omit the value, which may have a password."""
    fix = "write https://HOST/DIRECTORY, without a password or a query"
    found = _scalar(tree, fix).text
    if not re.fullmatch(r"https://[-\w.:\[\]]+(/[-\w.~%+/]*)?", found, re.ASCII):
        raise InvalidValue("is not a valid URL for this key", fix)
    return found


def _public_key(tree: Tree, prefix: str, fix: str) -> str:
    scalar = _scalar(tree, fix)
    try:
        read_public_key(scalar.text, prefix)
    except ValueError as error:
        # A private key is never shown, not even in the wrong place.
        found = "is not a public key" if looks_private(scalar.text) else _describe(scalar)
        raise InvalidValue(f"{found}: {error}", fix) from None
    return scalar.text.lower()


@reader("an IPv4 range such as 10.1.0.0/16", {"type": "string", "pattern": "^[0-9.]+(/[0-9]+)?$"})
def network(tree: Tree) -> IPv4Network:
    """Read a range of IPv4 addresses."""
    fix = "write an IPv4 range such as 10.1.0.0/16"
    scalar = _scalar(tree, fix)
    try:
        return IPv4Network(scalar.text)
    except ValueError as error:
        raise InvalidValue(f"{_describe(scalar)} ({error})", fix) from None


@reader(
    "a free IPv4 or IPv6 address", {"type": "string", "pattern": "^([0-9A-Fa-f:.]*(%[^/ ]+)?)$"}
)
def vip_address(tree: Tree) -> str:
    """Read an IP address that is usable as a VIP, and return its canonical form."""
    scalar = _scalar(tree, "write an address such as 10.0.0.50")
    try:
        found = ip_address(scalar.text)
    except ValueError:
        fix = "write an address such as 10.0.0.50, without a name or a mask"
        raise InvalidValue(_describe(scalar), fix) from None
    what = _why_unusable(found)
    if what is not None:
        fix = "write a free address on the machines' LAN, such as 10.0.0.50"
        raise InvalidValue(f"is {found}, which {what}", fix)
    return str(found)


_TCP_WORDS = "an address such as /ip4/10.0.0.11/tcp/7946"
_TCP_SCHEMA = {
    "type": "string",
    "pattern": "^/(ip4|ip6|dns|dns4|dns6)/[^/]+/tcp/[0-9]+(/p2p/[^/]+)?$",
}


@reader(_TCP_WORDS, _TCP_SCHEMA)
def seed(tree: Tree) -> str:
    """Read the multiaddr of another machine."""
    found = _tcp_address(tree)
    fix = "write where another machine listens, such as /ip4/10.0.0.11/tcp/7946"
    if found.port == 0:
        raise InvalidValue(f"has {found}: nothing can listen on port 0", fix)
    if found.kind in ("ip4", "ip6"):
        address = ip_address(found.host)
        if address.is_unspecified or address.is_multicast:
            raise InvalidValue(f"has {found}, which {_why_unusable(address)}", fix)
    return str(found)


@reader(_TCP_WORDS, _TCP_SCHEMA)
def listen_address(tree: Tree) -> str:
    """Read a multiaddr at which this machine can listen."""
    found = _tcp_address(tree)
    if found.kind not in ("ip4", "ip6") or found.node is not None:
        fix = "write an address of this machine without /p2p/ID, such as /ip4/0.0.0.0/tcp/7946"
        raise InvalidValue(f"has {found}, and this machine cannot listen there", fix)
    return str(found)


def list_of(read_item: Reader[T], *, unique: bool = False) -> Reader[tuple[T, ...]]:
    """Return a reader of lists whose items `read_item` parses. `unique` drops duplicates."""

    def read(tree: Tree) -> tuple[T, ...]:
        if not isinstance(tree, Sequence):
            raise InvalidValue(
                _describe(tree), "write a list: [ … ], or one item per line after `- `"
            )
        items = [
            _read_nested(read_item.read, item) for item in tree.items if not is_empty_value(item)
        ]
        return tuple(dict.fromkeys(items) if unique else items)

    schema = {"type": "array", "items": read_item.schema}
    return Reader(read, f"a list, each item {read_item.words}", schema)


@reader("text", _SCALAR_TEXT)
def _words(tree: Tree) -> list[str]:
    line = text(tree)
    if len(line) > ITEM_CHARACTERS_MAX:
        raise InvalidValue(f"has an item of more than {ITEM_CHARACTERS_MAX} characters", "split it")
    if _PLAIN_WORDS.fullmatch(line):  # Fast path: shlex reads one character at a time.
        return line.split()
    try:
        return list(_split(line))
    except ValueError as error:
        if line.endswith("\\"):
            what = "has an item that ends with a backslash, as a line of a shell script does"
            raise InvalidValue(what, "remove the backslash") from None
        what = f"has an item that cannot be split into words ({error})"
        raise InvalidValue(what, "close the quotation") from None


@lru_cache(maxsize=128)  # Each item is read several times, and again for each alias of it.
def _split(line: str) -> tuple[str, ...]:
    return tuple(shlex.split(line))


_WORD_LISTS = list_of(_words)


@reader("a list of arguments, quoted as for a shell", _WORD_LISTS.schema)
def command_words(tree: Tree) -> tuple[str, ...]:
    """Read a list of command-line arguments, and split each item into words as a shell would.

    Kairos does the same: it joins the items into a service's command line, which is split again
    (kairos-io/provider-kairos, internal/role/p2p/k3s.go).
    """
    return tuple(word for words in _WORD_LISTS(tree) for word in words)


@reader("a mapping of names to text", {"type": "object", "additionalProperties": _SCALAR_TEXT})
def text_table(tree: Tree) -> tuple[tuple[str, str], ...]:
    """Read a mapping of text to text, sorted by key."""
    if not isinstance(tree, Table):
        raise InvalidValue(_describe(tree), "write a mapping: KEY: VALUE, one per line")
    given = {key: value for key, value in tree.entries.items() if not is_null(value)}
    return tuple(sorted((key, _read_nested(text, value)) for key, value in given.items()))


@reader(
    "a mapping of names to text", {**text_table.schema, "propertyNames": {"pattern": r"^[^\s=]+$"}}
)
def variables(tree: Tree) -> tuple[tuple[str, str], ...]:
    """Read environment variables, sorted by name."""
    found = text_table(tree)
    for name, _ in found:
        if not _VARIABLE.fullmatch(name):
            assert isinstance(tree, Table)
            fix = "write NAME: VALUE, without = or spaces in the name"
            raise InvalidValue(
                f"has {name!r}, which is not a variable name", fix, tree.origins[name]
            )
    return found


@reader("a mapping of label to value", text_table.schema)
def labels(tree: Tree) -> tuple[tuple[str, str], ...]:
    """Read the labels of a Kubernetes Node, sorted by key."""
    found = text_table(tree)
    assert isinstance(tree, Table)
    for key, value in found:
        fix = label_fix(key, value)
        if fix is not None:
            raise InvalidValue(
                f"has the label {key}: {value}, which Kubernetes refuses", fix, tree.origins[key]
            )
    return found


@reader("as in kube-vip", {"type": ["object", "array", "string", "number", "boolean"]})
def anything(tree: Tree) -> object:
    """Read any value, unchecked."""
    return to_python(tree)


def without_secrets(line: str) -> str:
    """Redact the values of secret arguments such as `--agent-token` in a command line.

    An unquoted value with spaces is redacted up to the next argument.
    """
    return _REST_OF_SECRET.sub(HIDDEN, SECRET_VALUE.sub(rf"\1{HIDDEN}", line))


def did_you_mean(word: str, known: Iterable[str]) -> str:
    """Return `; did you mean 'x'?` if a word in `known` is similar to `word`, else ""."""
    near = difflib.get_close_matches(word, list(known), n=1)
    return f"; did you mean {near[0]!r}?" if near else ""


_PART = re.compile(r"[A-Za-z0-9]([-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?")
_DOMAIN = re.compile(
    r"(?=.{1,253}$)[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*"
)
_KUBERNETES = ("kubernetes.io", "k8s.io")
_SELF_LABEL_DOMAINS = ("kubelet.kubernetes.io", "node.kubernetes.io")
_SELF_LABELS = frozenset(
    f"{domain}/{name}"
    for domain, names in (
        ("kubernetes.io", ("arch", "hostname", "os")),
        ("beta.kubernetes.io", ("arch", "instance-type", "os")),
        ("topology.kubernetes.io", ("region", "zone")),
        ("failure-domain.beta.kubernetes.io", ("region", "zone")),
    )
    for name in names
)
"""Kubernetes labels that a node may set on itself (kubelet, pkg/apis/well_known_labels.go)."""

_EFFECTS = ("NoSchedule", "PreferNoSchedule", "NoExecute")
_PART_WORDS = "at most 63 letters, digits, -, _ or ., with a letter or digit at both ends"


def label_fix(key: str, value: str) -> str | None:
    """Return the fix for a node label that the kubelet would reject, or None if it is valid."""
    fix = _key_fix(key)
    if fix is not None:
        return fix
    domain = key.rpartition("/")[0]
    if _within(domain, _KUBERNETES) and not (
        _within(domain, _SELF_LABEL_DOMAINS) or key in _SELF_LABELS
    ):
        return (
            "choose another name: this one belongs to Kubernetes, and a kubelet may not set it "
            "itself; `kubectl label node` can"
        )
    return _value_fix(value)


def taint_fix(taint: str) -> str | None:
    """Return the fix for an invalid node taint, or None if it is valid."""
    rest, _, effect = taint.rpartition(":")
    key, _, value = rest.partition("=")
    if effect not in _EFFECTS:
        return f"write KEY=VALUE:EFFECT, where EFFECT is one of {', '.join(_EFFECTS)}"
    return _key_fix(key) or _value_fix(value)


def _key_fix(key: str) -> str | None:
    domain, slash, name = key.rpartition("/")
    if slash and not _DOMAIN.fullmatch(domain):
        return f"write a domain name in lower case before the /, not {domain!r}"
    return None if _PART.fullmatch(name) else f"write a key of {_PART_WORDS}"


def _value_fix(value: str) -> str | None:
    return None if not value or _PART.fullmatch(value) else f"write a value of {_PART_WORDS}"


def _within(domain: str, above: tuple[str, ...]) -> bool:
    return any(domain == one or domain.endswith(f".{one}") for one in above)


def _tcp_address(tree: Tree) -> TcpAddress:
    fix = "write an address such as /ip4/10.0.0.11/tcp/7946"
    scalar = _scalar(tree, fix)
    try:
        return parse_tcp_address(scalar.text)
    except ValueError as error:
        raise InvalidValue(f"{_describe(scalar)}: {error}", fix) from None


def _why_unusable(address: IPv4Address | IPv6Address) -> str | None:
    """Return the reason why an address cannot identify a machine on a LAN, or None if it can."""
    kinds = (
        (address.is_unspecified, "means all addresses of a machine"),
        (address.is_loopback, "is a loopback address"),
        (address.is_multicast, "is a multicast address"),
        (address.is_link_local, "is link-local"),
        (isinstance(address, IPv4Address) and address.is_reserved, "is reserved"),
        (
            isinstance(address, IPv6Address) and address.ipv4_mapped is not None,
            "is an IPv4 address written as IPv6",
        ),
    )
    return next((what for holds, what in kinds if holds), None)


def _read_nested(read: Callable[[Tree], T], tree: Tree) -> T:
    """Read a nested value, and attach its own source position to any error."""
    try:
        return read(tree)
    except InvalidValue as invalid:
        raise InvalidValue(invalid.what, invalid.fix, invalid.origin or tree.origin) from None


def _scalar(tree: Tree, fix: str) -> Scalar:
    if not isinstance(tree, Scalar) or tree.value is None:
        raise InvalidValue(_describe(tree), fix)
    tidy = clean_value(tree.text)
    return tree if tidy == tree.text else replace(tree, value=tidy, text=tidy)


def _describe(tree: Tree) -> str:
    if isinstance(tree, Table):
        return "is a mapping"
    if isinstance(tree, Sequence):
        return "is a list"
    return "is empty" if tree.value is None else f"is {without_secrets(tree.text)!r}"
