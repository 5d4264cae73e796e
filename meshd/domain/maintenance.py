"""`node/<id>/maintenance`: a machine's part in upgrades and reboots, and a server's orders.

The rules of `meshd.domain.records` apply. An order names a version or a boot, never a sum, a URL
or a key, and counts only while its author is a server.
"""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

from meshd.domain.k3s_versions import RELEASE_PATTERN
from meshd.domain.records import TERM_MAX, Peer, Text

SUM_PREFIX = 12
"""The hex digits of a sum by which a machine lists a file. The receiver checks the whole sum."""

STEPS_MAX = 16
LISTED_MAX = 128

Version = Annotated[str, msgspec.Meta(pattern=rf"^(?:{RELEASE_PATTERN})?\Z")]
_Versions = Annotated[tuple[Version, ...], msgspec.Meta(max_length=STEPS_MAX)]
_Names = Annotated[tuple[Text, ...], msgspec.Meta(max_length=LISTED_MAX)]
_Count = Annotated[int, msgspec.Meta(ge=0, le=TERM_MAX)]
_Code = Annotated[str, msgspec.Meta(pattern=r"^(?:MESH-[0-9]{4})?\Z")]


class Problem(msgspec.Struct, frozen=True):
    """A reason why maintenance cannot go on, with its error code."""

    code: _Code
    text: Text


class Fetch(msgspec.Struct, frozen=True, kw_only=True):
    """The download in progress. `sender` is "" while another machine downloads for the site."""

    version: Version
    sender: Text = ""
    received_bytes: _Count = 0
    total_bytes: _Count = 0


class MaintenanceProgress(msgspec.Struct, frozen=True, kw_only=True):
    """The state of an upgrade, a reboot or a pause, for people.

    Args:
        state: `scheduled` waits for the window, and `stopped` for an operator.
        message: what is happening, or why it has stopped; then `code` is the error code.
        machine: the node that has the turn.
        version: the k3s of the current step; `done` of `total` machines run it.
    """

    action: Literal["upgrade", "reboot", "pause"]
    state: Literal["running", "scheduled", "paused", "stopped"]
    message: Text
    code: _Code = ""
    machine: Peer | None = None
    version: Version = ""
    done: _Count = 0
    total: _Count = 0


class Order(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The instructions of the membership controller's leader. The highest `serial` counts."""

    serial: _Count = 0
    versions: _Versions = ()  # All machines fetch these. The first is the current step.
    retry: _Count = 0  # A higher number allows a rejected version again.
    rate_bytes_per_s: _Count = 0
    snapshot: bool = False  # The servers take the snapshot for the current step.
    upgrade: Peer | None = None  # This machine installs the current step.
    reboot: Text = ""  # The `boot` that `machine` must end.
    machine: Peer | None = None  # The machine that reboots or is paused.
    is_pinned: bool = False  # The ConfigMap names versions, so a system's k3s is not used.
    holds: bool = False  # An image is missing: no machine switches to a newer k3s.
    progress: MaintenanceProgress | None = None
    warning: Problem | None = None


class Broadcast(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An operator's order to all machines, from any server. It needs no Kubernetes API."""

    until_ms: _Count
    power_off: Annotated[tuple[Text, ...], msgspec.Meta(max_length=4096)] = ()  # `boot` values.
    reject: Version = ""  # Machines with this k3s go back to their previous one.
    retry: _Count = 0  # The highest `Order.retry` that the rejection applies to.


class MaintenanceRecord(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The whole record. Versions are bare, such as `v1.34.1+k3s1`."""

    software: Text = ""  # The writer's `Facts.release`; after a downgrade the record is stale.
    architecture: Text = ""
    boot: Text = ""  # Changes with each boot.
    can_reboot: bool = True
    reboot_required: bool = False
    reboot_error: Text = ""
    lacks_space: bool = False
    has_cgroup_v1: bool = False
    lacks_selinux_policy: bool = False
    removed_api: Text = ""  # An API that clients have used, and that the upgrade removes.
    files: _Names = ()  # The first `SUM_PREFIX` digits of each stored file's sum.
    manifests: _Names = ()  # The signed manifests that it stores.
    fetch: Fetch | None = None
    fetched: _Versions = ()  # The ordered versions that are complete and verified here.
    prepared: Version = ""  # The step whose images are in k3s' directory.
    snapshot: Version = ""  # The step for which this server has a recent snapshot.
    problem: Problem | None = None
    installed: Text = ""
    known_good: Text = ""  # The k3s that starts after a power cut, and after a failed upgrade.
    can_roll_back: bool = False  # A failing k3s would be rolled back automatically.
    rejected: Text = ""  # The k3s that was rolled back here.
    rejected_why: Text = ""
    retry: _Count = 0  # The highest `Order.retry` that it has applied.
    order: Order | None = None
    broadcast: Broadcast | None = None
