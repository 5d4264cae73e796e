"""The ConfigMap `kube-system/meshd-maintenance`: the desired k3s, and when turns may begin.

It belongs to the operator. Daemons only read it, so it can be kept in Git.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from meshd.config.schema.values import did_you_mean, parse_rate
from meshd.domain.k3s_versions import is_release, path_error
from meshd.domain.maintenance import STEPS_MAX
from meshd.errors import UsageError
from meshd.k3s.maintenance.window import Window, parse_window

NAME = "meshd-maintenance"
CONFIG_MAPS = "/api/v1/namespaces/kube-system/configmaps"
_VALUE_MAX = 500


@dataclass(frozen=True, slots=True, kw_only=True)
class Spec:
    """The parsed ConfigMap. docs/reference/maintenance.md explains each key."""

    k3s: tuple[str, ...] = ()
    window: Window | None = None
    reboots: bool = False
    drain: bool = False
    download_rate: int = 0  # Bytes per second.
    allow_removed_apis: bool = False
    retry: int = 0


def parse_spec(data: Mapping[str, str]) -> Spec:
    """Parse the ConfigMap's data. An unknown key is an error: it may be a misspelt `window`.

    Raises:
        UsageError: a key or a value is invalid.
    """
    found = {}
    for key, value in data.items():
        if key not in _READERS:
            raise UsageError("MESH-5083", f"{key!r} is not a key{did_you_mean(key, _READERS)}")
        if len(value) > _VALUE_MAX:
            raise UsageError("MESH-5083", f"{key} has more than {_VALUE_MAX} characters")
        try:
            if value.strip():
                found[key] = _READERS[key](value.strip())
        except ValueError as error:
            raise UsageError("MESH-5083", f"{key} is {value.strip()[:80]!r}: {error}") from None
    return Spec(**found)


def config_map(data: Mapping[str, str]) -> dict[str, Any]:
    """Return the ConfigMap with this data, as a Kubernetes object."""
    metadata = {"name": NAME, "namespace": "kube-system"}
    return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": dict(data)}


def _versions(text: str) -> tuple[str, ...]:
    versions = tuple(text.replace(",", " ").split())
    if len(versions) > STEPS_MAX or not all(map(is_release, versions)):
        raise ValueError(f"write up to {STEPS_MAX} exact releases, such as v1.34.1+k3s1")
    if (why := path_error(versions)) is not None:
        raise ValueError(why)
    return versions


def _switch(on: str, off: str) -> Callable[[str], bool]:
    def read(text: str) -> bool:
        if text.lower() not in (on, off):
            raise ValueError(f"write {on} or {off}")
        return text.lower() == on

    return read


def _rate(text: str) -> int:
    found = parse_rate(text)
    if found is None or found < 2000:  # A slower transfer looks like a stalled sender.
        raise ValueError("write a rate of at least 16kbit, such as 500kbit or 2Mbit")
    return found


def _count(text: str) -> int:
    if not re.fullmatch("[0-9]{1,9}", text):
        raise ValueError("write a whole number")
    return int(text)


_READERS: dict[str, Callable[[str], Any]] = {
    "k3s": _versions,
    "window": parse_window,
    "reboots": _switch("when-required", "never"),
    "drain": _switch("true", "false"),
    "download_rate": _rate,
    "allow_removed_apis": _switch("true", "false"),
    "retry": _count,
}
