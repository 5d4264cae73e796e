"""Detect and describe a k3s cluster on this machine that meshd did not create and won't touch."""

from __future__ import annotations

import hashlib
from datetime import UTC, datetime

from cryptography import x509

from meshd.domain.times import format_span
from meshd.errors import NotPermitted
from meshd.k3s.datadir.markers import read_disk
from meshd.k3s.datadir.paths import K3sPaths

_HASH_DIGITS = 12


def has_foreign_cluster(paths: K3sPaths) -> bool:
    """Return whether k3s' directories hold a cluster not created by meshd; False if unreadable."""
    try:
        return read_disk(paths).is_foreign
    except OSError:
        return False


def refuse_foreign(paths: K3sPaths, now: datetime) -> None:
    """Refuse to change a machine that has a cluster not created by meshd.

    Raises:
        NotPermitted: the machine has such a cluster.
        OSError: k3s' directories cannot be read.
    """
    if not read_disk(paths).is_foreign:
        return
    cluster = _describe_cluster(paths, now)
    raise NotPermitted(
        "MESH-5040",
        f"k3s on this machine belongs to a cluster that meshd did not create: {cluster}",
        fix="nothing was changed. To keep that cluster, begin with `meshd adopt --dry-run`. If you "
        f"do not need it, back up {paths.data_dir}, run "
        "`k3s-uninstall.sh` (on a worker `k3s-agent-uninstall.sh`), and try again",
    )


def _describe_cluster(paths: K3sPaths, now: datetime) -> str:
    """Describe the cluster by its id (the prefix of its tokens) and its age (that of its CA)."""
    for file in (paths.tls / "server-ca.crt", paths.agent / "server-ca.crt"):
        try:
            content = file.read_bytes()
            begun = x509.load_pem_x509_certificate(content).not_valid_before_utc
        except (FileNotFoundError, ValueError):
            continue
        cluster = f"K10{hashlib.sha256(content).hexdigest()[:_HASH_DIGITS]}…"
        age = format_span((now - begun).total_seconds())
        return f"{cluster}, {age} old (created {begun.astimezone(UTC):%Y-%m-%d})"
    return f"id and age unknown (no readable server-ca.crt under {paths.data_dir})"
