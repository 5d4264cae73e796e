"""Version skew rules: the k3s upgrades and downgrades that are safe for a server's data."""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import lru_cache
from itertools import pairwise

RELEASES_URL = "https://github.com/k3s-io/k3s/releases/download"
CHANNELS_URL = "https://update.k3s.io/v1-release/channels"
RELEASE_PATTERN = r"v[0-9]{1,3}\.[0-9]{1,3}\.[0-9]{1,3}\+k3s[0-9]{1,3}"

ETCD_3_6 = (1, 33, 11)
"""The first k3s with etcd 3.6 (k3s commit da70eef4b). etcd 3.5 cannot open etcd 3.6 data."""

ETCD_3_5_26: dict[tuple[int, ...], str] = {(1, 32): "v1.32.11+k3s3", (1, 33): "v1.33.7+k3s3"}
"""First k3s releases with etcd 3.5.26, which must run before 3.6 (k3s PRs 13493, 13494)."""


def is_release(text: str) -> bool:
    """Return whether a text is the exact version of a k3s release, such as "v1.34.1+k3s1"."""
    return re.fullmatch(RELEASE_PATTERN, text) is not None


def is_newer(version: str, than: str) -> bool:
    """Return whether a version is newer than another. An unknown one, "", is the oldest."""
    return version_numbers(version) > version_numbers(than)


def is_reversible(before: str, after: str) -> bool:
    """Return whether a server can undo this upgrade without restoring a snapshot."""
    return minor_of(before) == minor_of(after) and etcd_incompatibility(after, before) is None


def path_error(versions: Sequence[str]) -> str | None:
    """Return why servers cannot run these versions one after the other, or None."""
    for before, after in pairwise(versions):
        if not is_newer(after, before):
            return f"{after} is not newer than {before}"
        if not is_supported_skew(before, after):
            return f"the step from {before} to {after} skips a minor version"
        if (against := etcd_incompatibility(before, after)) is not None:
            return f"{after} cannot follow {before}: {'; '.join(against)}"
    return None


def is_supported_skew(before: str | None, after: str) -> bool:
    """Return whether `after` is a different k3s release of the same or the next minor version.

    Kubernetes allows neither skipping a minor version nor going back to an older one ("Version Skew
    Policy"; docs.k3s.io, "Rolling Back K3s"). Patch releases may be rolled back, as far as
    `etcd_incompatibility` allows.
    """
    old, new = minor_of(before or ""), minor_of(after)
    if before is None or old is None or new is None:
        return False
    return version_numbers(before) != version_numbers(after) and old <= new <= (old[0], old[1] + 1)


def etcd_incompatibility(before: str, after: str) -> tuple[str, str] | None:
    """Return (reason, advice) if a k3s version change is unsafe for etcd's data, else None."""
    old, new = version_numbers(before), version_numbers(after)
    if new < ETCD_3_6 <= old:
        why = "it has etcd 3.5, and the cluster's data is from etcd 3.6"
        return why, f"install {bare_version(before)} again, or a newer one"
    if old < version_numbers(ETCD_3_5_26.get(old[:2], "")) and new >= ETCD_3_6:
        why = "it has etcd 3.6, which can bring removed members back unless etcd 3.5.26 ran before"
        then = f"{bare_version(after)} once that runs on all"
        return why, f"install v1.33.10+k3s1 first, on all machines, and {then}"
    return None


@lru_cache(maxsize=256)
def version_numbers(version: str) -> tuple[int, ...]:
    """Return a version's numbers for comparison: (1, 34, 1, 3, 1) for "v1.34.1+k3s1"."""
    return tuple(int(one) for one in re.findall(r"\d+", bare_version(version)))


def bare_version(version: str) -> str:
    """Return a version string without any text after it, such as the build commit."""
    return version.partition(" ")[0]


def minor_of(version: str) -> tuple[int, int] | None:
    """Return (major, minor), such as (1, 34) for "v1.34.1+k3s1", or None if unparsable."""
    match = re.match(r"v?(\d+)\.(\d+)(?:\D|$)", version)
    return None if match is None else (int(match[1]), int(match[2]))
