"""The environment variables of k3s, including its proxy settings.

Invariants: k3s gets the same environment whether a service manager or a shell started the daemon;
an operator who sets a proxy need not list the machines' addresses in NO_PROXY.
"""

from __future__ import annotations

import hashlib
import os
import re
import shlex
from collections.abc import Iterable, Iterator, Mapping
from ipaddress import ip_address, ip_network
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

if TYPE_CHECKING:
    from meshd.config.schema.keys import Settings

SEARCH_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
"""The minimum PATH for k3s: iptables, mount and modprobe are not on every user's PATH."""

_PASSED = frozenset(
    [
        *("HOME", "LANG", "PATH", "RES_OPTIONS", "SSL_CERT_DIR", "SSL_CERT_FILE", "TZ"),
        # Only Go reads these, so they are meant for k3s.
        *("GODEBUG", "GOGC", "GOMAXPROCS", "GOMEMLIMIT", "GOTRACEBACK"),
    ]
)
_PASSED_PREFIXES = ("AWS_", "CATTLE_", "CONTAINERD_", "CRIDOCKERD_", "LC_")
_ONLY_CONTAINERD = "CONTAINERD_"  # k3s pkg/agent/containerd/containerd.go strips it.
_PROXIES = frozenset(["HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY"])
_NO_PROXY = "NO_PROXY"
_UNDER_SYSTEMD = {"INVOCATION_ID": "0" * 31 + "1"}
"""k3s selects the systemd cgroup driver for the kubelet and containerd if this variable is set
(pkg/agent/containerd/config_linux.go). Pods do not survive a change of driver, so the value depends
on the machine, not on how the daemon was started.
"""


FILES = (
    Path("/etc/environment"),
    *(
        Path(folder.format(name))
        for name in ("k3s-agent", "k3s")
        for folder in (
            "/etc/default/{}",
            "/etc/sysconfig/{}",
            "/etc/systemd/system/{}.service.env",
            "/etc/rancher/k3s/{}.env",
        )
    ),
)
"""Environment files for k3s, written by the administrator or k3s' installer; the last one wins.

The installer's systemd units and OpenRC script read the same files (k3s install.sh).
"""


def read_variables(files: Iterable[Path] = FILES) -> tuple[Mapping[str, str], ...]:
    """Return the variables of each environment file, skipping missing and unreadable files."""
    found = []
    for file in files:
        try:
            text = file.read_text(encoding="utf-8", errors="replace")
        except OSError:
            continue
        # /etc/environment is shared with every login, so only its proxy variables apply to k3s.
        everybody = file == Path("/etc/environment")
        variables = dict(variables_in(text))
        found.append(
            {n: v for n, v in variables.items() if not everybody or _proxy_name(n) is not None}
        )
    return tuple(found)


def digests_of_variables(files: Iterable[Path] = FILES) -> dict[str, str]:
    """Return a digest of the variables that each file passes to k3s; omit files that pass none."""
    found = {}
    for file in files:
        (variables,) = read_variables([file]) or ({},)
        passed = sorted((name, value) for name, value in variables.items() if _is_passed(name))
        if passed:
            found[str(file)] = hashlib.sha256(repr(passed).encode()).hexdigest()[:16]
    return found


def read_base_env(inherited: Mapping[str, str]) -> dict[str, str]:
    """Return `base_env` for this machine's current environment files and init system."""
    systemd = Path("/run/systemd/system").is_dir()  # The same check as sd_booted(3).
    return base_env(inherited, read_variables(), systemd=systemd)


def variables_in(text: str) -> Iterator[tuple[str, str]]:
    """Yield (name, value) for lines such as `export NAME="value"`, parsed as systemd does."""
    for line in text.splitlines():
        match = re.fullmatch(r"\s*(?:export\s+)?([A-Za-z_][A-Za-z0-9_]*)=(.*)", line)
        if match is None:
            continue
        try:
            yield match[1], " ".join(shlex.split(match[2]))
        except ValueError:  # An unterminated quote.
            yield match[1], match[2].strip()


def base_env(
    inherited: Mapping[str, str], files: Iterable[Mapping[str, str]], *, systemd: bool
) -> dict[str, str]:
    """Return k3s' environment before the cloud-config's variables are added.

    Args:
        inherited: the daemon's own variables.
        files: from `read_variables`; later files override earlier ones, and all override the
            daemon's variables.
        systemd: whether systemd is this machine's init system.
    """
    merged = combined([inherited, *files])
    passed = {name: value for name, value in merged.items() if _is_passed(name)}
    own = [directory for directory in passed.get("PATH", "").split(":") if directory]
    missing = [directory for directory in SEARCH_PATH.split(":") if directory not in own]
    return (
        {"HOME": "/root"}
        | passed
        | {"PATH": ":".join([*own, *missing])}
        | (_UNDER_SYSTEMD if systemd else {})
    )


def _is_passed(name: str) -> bool:
    return name in _PASSED or name.startswith(_PASSED_PREFIXES) or _proxy_name(name) is not None


def combined(sources: Iterable[Mapping[str, str]]) -> dict[str, str]:
    """Merge sets of variables. A later source wins, and its empty proxy value unsets the proxy.

    Proxy variables are set in upper and lower case, because tools differ in which they read.
    NO_PROXY lists are merged.
    """
    result: dict[str, str] = {}
    proxies: dict[str, str] = {}
    for source in sources:
        stated: dict[str, str] = {}
        for name, value in sorted(source.items(), reverse=True):  # Go prefers the upper case.
            plain = _proxy_name(name)
            if plain is None:
                result[name] = value
            elif plain.endswith(_NO_PROXY):
                proxies[plain] = ",".join(_merge_lists(proxies.get(plain, ""), value))
            else:
                stated[plain] = value or stated.get(plain, "")
        proxies |= stated
    for plain, value in proxies.items():
        if value:
            result |= dict.fromkeys(_spellings(plain), value)
    return result


def with_no_proxy(variables: Mapping[str, str], direct: Iterable[str]) -> dict[str, str]:
    """Return the variables with `direct` added to NO_PROXY, if a proxy is set.

    k3s passes its own NO_PROXY to containerd, unless CONTAINERD_NO_PROXY is set.
    """
    if not any((_proxy_name(name) or "").endswith(tuple(_PROXIES)) for name in variables):
        return dict(variables)
    result, ours = dict(variables), ",".join(direct)
    for plain in (_NO_PROXY, _ONLY_CONTAINERD + _NO_PROXY):
        if plain == _NO_PROXY or plain in variables:
            value = ",".join(_merge_lists(variables.get(plain, ""), ours))
            result |= dict.fromkeys(_spellings(plain), value)
    return result


def no_proxy_list(
    *, machines: Iterable[str], networks: Iterable[str], domain: str
) -> tuple[str, ...]:
    """Return the NO_PROXY entries for the destinations that must bypass a proxy.

    Args:
        machines: node addresses.
        networks: the nodes' subnets, which cover later members, and the pod and service CIDRs.
        domain: the cluster domain.
    """
    loopback = ("localhost", "127.0.0.0/8", "::1")
    return tuple(dict.fromkeys((*loopback, *machines, *networks, ".svc", f".{domain}")))


def _proxy_name(name: str) -> str | None:
    """Return the upper-case name of a proxy variable, or None for any other variable."""
    of_containerd = _ONLY_CONTAINERD if name.startswith(_ONLY_CONTAINERD) else ""
    kind = name.removeprefix(of_containerd).upper()
    return of_containerd + kind if kind in _PROXIES or kind == _NO_PROXY else None


def _spellings(plain: str) -> tuple[str, str]:
    of_containerd = _ONLY_CONTAINERD if plain.startswith(_ONLY_CONTAINERD) else ""
    return plain, of_containerd + plain.removeprefix(of_containerd).lower()


def _merge_lists(*lists: str) -> list[str]:
    """Return the distinct entries of comma- or space-separated lists, in order."""
    return list(dict.fromkeys(part for one in lists for part in re.split(r"[,\s]+", one) if part))


def download_env(settings: Settings | None) -> dict[str, str]:
    """Return k3s' variables, which also give meshd's own requests their proxy and CAs."""
    of_k3s = [dict(one.env) for one in (settings.k3s_agent, settings.k3s)] if settings else []
    return combined([read_base_env(os.environ), *of_k3s])


def proxy_for(url: str, variables: Mapping[str, str]) -> str | None:
    """Return the proxy that k3s would use for `url` (golang.org/x/net/http/httpproxy)."""
    parts = urlsplit(url)
    host, port = parts.hostname or "", f":{parts.port or 443}"
    proxy = variables.get("HTTPS_PROXY")
    exceptions = ("localhost", "127.0.0.0/8", "::1", *variables.get("NO_PROXY", "").split(","))
    if not proxy or any(
        _covers(one.strip().lower().removesuffix(port), host) for one in exceptions
    ):
        return None
    return proxy if "://" in proxy else f"http://{proxy}"


def _covers(exception: str, host: str) -> bool:
    try:
        return ip_address(host) in ip_network(exception.strip("[]"), strict=False)
    except ValueError:
        domain = exception.lstrip("*.")
        return exception in ("*", host) or bool(domain and host.endswith(f".{domain}"))
