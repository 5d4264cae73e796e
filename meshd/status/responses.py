"""Types of the local API's JSON responses, with the fields that the command line reads.

Import this module only under `TYPE_CHECKING`, so that it costs no start-up time. `NotRequired`
marks fields that older daemons omit. The daemon's structs of the same names document the fields,
and tests/cli/cluster/test_responses.py compares the two.
"""

from typing import Literal, NotRequired, TypedDict

from meshd.domain.records import K3sShown, LinkState, PathKind
from meshd.node import NodePhase
from meshd.status.model import Role
from roles import GenesisPhase


class NetworkStatus(TypedDict):
    """The cluster's parameters, from the token and the configuration."""

    id: str
    nodes_max: int | None
    quorum: int
    control_plane: int
    name: NotRequired[str | None]
    fleet_url: NotRequired[str | None]


class OwnStatus(TypedDict):
    """The status of the local node."""

    name: str
    role: Role | None
    initialiser: NotRequired[bool]
    phase: NodePhase
    waiting_for: str | None
    uptime_s: float


class GenesisStatus(TypedDict):
    """The state of the vote on cluster bootstrap."""

    phase: GenesisPhase
    generation: int
    initialiser: str | None
    epoch: NotRequired[int]
    unadopted: NotRequired[list[str]]
    root: NotRequired[str | None]


class ClusterStatus(TypedDict):
    """The Kubernetes cluster, as its servers report it."""

    endpoint: str | None
    servers: list[str]
    control_plane_ready: int
    nodes_ready: int | None
    control_plane_seats: NotRequired[int | None]
    control_plane_wanted: NotRequired[int | None]
    k3s_version: NotRequired[str | None]


class VipStatus(TypedDict):
    """The VIP and its holder."""

    address: str | None
    holder: str | None
    problem: NotRequired[str | None]


class PeerStatus(TypedDict):
    """The status of one node, which may be the local node."""

    id: str
    name: str
    role: Role | None
    state: LinkState
    path: PathKind | None
    relay: str | None
    rtt_ms: float | None
    node_ip: str | None
    k3s: K3sShown
    waiting_for: str | None
    since_ms: int | None
    k3s_since_ms: int | None
    replaced_by: str | None
    hostname: NotRequired[str | None]
    since_before: NotRequired[bool]
    removed: NotRequired[bool]
    was_server: NotRequired[bool]
    software: NotRequired[str | None]
    k3s_version: NotRequired[str | None]
    may_vote: NotRequired[bool]
    k3s_unseen: NotRequired[bool]
    barred: NotRequired[bool]
    build: NotRequired[str | None]
    kubelet_alive: NotRequired[bool]
    site: NotRequired[str]
    node_name: NotRequired[str | None]
    restarting: NotRequired[str | None]
    restart_pending: NotRequired[bool]


class RepairStatus(TypedDict):
    """The progress of the membership controller."""

    doing: NotRequired[str | None]
    waiting_for: NotRequired[str | None]


class ReportStatus(TypedDict):
    """The state of this machine's reports to the fleet server."""

    taken_ms: int | None
    problem: str | None


class LedgerStatus(TypedDict):
    """The state of this node's ledger replica."""

    entries: int
    rejected: int
    synchronised_with: list[str]


class Headline(TypedDict):
    """The summary at the top of status."""

    tone: Literal["well", "wait", "bad"]
    title: str
    detail: str
    then: NotRequired[str | None]
    until_ms: NotRequired[int | None]


class Finding(TypedDict):
    """A detected problem."""

    code: str
    severity: Literal["warning", "error"]
    message: str
    fix: str
    observed: NotRequired[list[str]]


class ClusterCheck(TypedDict):
    """The state and message of one cluster health check, as the API returns them."""

    state: str
    message: str
    detail: str


class MaintenanceProgress(TypedDict):
    """The upgrade, reboot or pause in progress."""

    action: str
    state: str
    message: str
    code: str
    machine: str | None
    version: str
    done: int
    total: int


class Fetch(TypedDict):
    """The download of a k3s release."""

    version: str
    sender: str
    received_bytes: int
    total_bytes: int


class Status(TypedDict):
    """The response of `GET /v1/status`."""

    network: NetworkStatus
    node: OwnStatus
    genesis: GenesisStatus
    cluster: ClusterStatus
    vip: VipStatus
    nodes: list[PeerStatus]
    ledger: LedgerStatus
    health: list[Finding]
    at_ms: int
    headline: NotRequired[Headline | None]
    repair: NotRequired[RepairStatus | None]
    reports: NotRequired[ReportStatus | None]
    checks: NotRequired[dict[str, ClusterCheck]]
    maintenance: NotRequired[MaintenanceProgress | None]
    download: NotRequired[Fetch | None]


class LedgerRow(TypedDict):
    """One entry of `GET /v1/ledger`."""

    author: str
    name: str
    key: str
    seq: int
    age_s: float | None
    size: int
    signature: str
    value: object


class StatusOutput(Status):
    """The status, and the entries that `meshd status --ledger` adds to it."""

    ledger_entries: NotRequired[list[LedgerRow]]


class Setting(TypedDict):
    """A configuration value, and where it was set."""

    key: str
    value: str
    place: str


class EntryRef(TypedDict):
    """A reference to a ledger entry."""

    key: str
    author: str
    seq: int


class RecordRef(TypedDict):
    """A reference to a signed decision."""

    key: str
    round: int
    proposer: str
    signers: list[str]


class Cause(TypedDict):
    """One numbered cause of an explanation."""

    subject: str
    text: str
    fulfilled: bool | None
    settings: list[Setting]
    entries: list[EntryRef]
    record: RecordRef | None


class Subject(TypedDict):
    """The node that an explanation is about."""

    name: str


class Explanation(TypedDict):
    """The response of `GET /v1/explain/TOPIC`."""

    node: Subject
    answer: str
    causes: list[Cause]
    waiting_for: str | None
    would_change_if: list[str]
    final: NotRequired[str | None]
    actions: NotRequired[list[str]]


class ForecastLine(TypedDict):
    """One predicted change."""

    subject: str
    text: str


class MachineForecast(TypedDict):
    """A machine's role before and after a change."""

    id: str | None
    name: str
    node_name: str | None
    role: Role | None
    then: Role | None
    state: LinkState | None
    k3s: K3sShown
    bears: int | None
    removed: NotRequired[bool]
    was_server: NotRequired[bool]


class Forecast(TypedDict):
    """The response of `GET /v1/plan`."""

    formed: bool
    works: bool
    answer: str
    changes: list[ForecastLine]
    nodes: list[MachineForecast]


# The daemon builds the following responses without a struct, in `meshd.daemon.handlers`.


class Event(TypedDict):
    """One event of `GET /v1/events`."""

    number: int
    wall_ms: int
    kind: str
    text: str


class Exclusion(TypedDict):
    """The response of `POST /v1/bootstrap/exclude`."""

    node: str
    changed: list[str]
    excluded: list[str]
    voting: list[str]
    lacking: list[str]
    quorum: int
    machines_max: int | None


class ResetPreview(TypedDict):
    """The response of `POST /v1/bootstrap/reset`: an etcd cluster reset's effect on the servers."""

    node: str
    cluster_id: str
    dead: list[str]
    rejoin: list[str]
    alive: list[str]
    addresses: list[tuple[str, str, str]]  # Name, old address, new address.
    vip_problem: str | None
    database_bytes: int
    database_written_s_ago: int


class Rotation(TypedDict):
    """The response of `POST /v1/token`."""

    token: NotRequired[str | None]
    stay: list[str]
    away: list[str]
    older: list[str]
    left_out: dict[str, str]
    newest: dict[Literal["name", "since"], str] | None


class Revocation(Rotation):
    """The response of `POST /v1/stolen`."""

    again: bool
    kubernetes: bool
    remains: str
