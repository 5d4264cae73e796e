"""The headline of `meshd status`: the most important fact, and the remaining fault tolerance.

Pure. Invariant: a condition that clears itself within seconds is never called a fault, and one
machine's view is never presented as certain.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass

import msgspec

from meshd.domain.text import join_names
from meshd.domain.times import countdown
from meshd.node.checks import APPLICATION_CODES, worst_problem
from meshd.node.checks.health import LOCKED_OUT
from meshd.node.checks.k3s import ETCD_ALARM_CODES
from meshd.status.maintenance import with_maintenance
from meshd.status.model import Headline, PeerStatus, Status
from roles.ranking import failures_tolerated

ELECTION_GRACE_S = 10.0
"""Grace period after losing a server. Measured: the others do not answer for 2 to 6 s."""

RECONNECT_GRACE_S = 60.0
"""Grace period for a worker to switch servers. A real k3s took 10 to 24 s (seen once)."""

START_GRACE_S = 120.0
"""Grace period for servers to start. After a rollback all were ready within 72 s (real k3s)."""

WORKER_EXPECTED_S = 86_400.0
"""Time after which an unreachable worker is no longer reported as missing. A guess."""

NAMED_MAX = 3

_SOON_CLEAR = "meshd will know within seconds whether this is a failure."

_SETTLED = "The servers should recover within seconds."

_STALLED = "Pods keep running, but nothing can be changed."

_API_WORKS = "The Kubernetes API responds, so kubectl works."

_FORMING = {
    "discovering": "{the} machines are discovering each other",
    "voting": "{the} machines are voting on which one starts the cluster",
    "claimed": "{first} was chosen to start the cluster",
    "started": "{first} is starting the cluster, and the others will join it",
}


def bootstrap_progress(phase: str, first: str | None, *, the: str = "the") -> str | None:
    """Describe a bootstrap phase, as a sentence without a full stop; None if not bootstrapping.

    `first` is the name of the initialiser, if decided. `the` is the opening word: "the" or "The".
    """
    return _FORMING[phase].format(first=first, the=the) if phase in _FORMING else None


@dataclass(frozen=True, slots=True, kw_only=True)
class SiteSummary:
    """A site, summarised from the machines in a status."""

    name: str  # Named after its first machine: "the site of n1".
    nodes: tuple[PeerStatus, ...]
    servers: int
    is_silent: bool
    is_needed: bool  # Losing this site loses quorum.


def sites_in(status: Status) -> dict[str, SiteSummary]:
    """Return the sites by id; empty if all machines are at one site."""
    found: dict[str, list[PeerStatus]] = {}
    for one in status.nodes:
        if one.site:
            found.setdefault(one.site, []).append(one)
    seats, serving = status.cluster.control_plane_seats or 0, _serving(status)
    return {
        site: SiteSummary(
            name=f"the site of {next((one for one in nodes if one.node_name), nodes[0]).name}",
            nodes=tuple(nodes),
            servers=sum(one.role == "control-plane" for one in nodes),
            is_silent=all(one.state in ("failed", "left") for one in nodes),
            is_needed=failures_tolerated(seats, sum(one.site != site for one in serving)) < 0,
        )
        for site, nodes in found.items()
    }


def _serving(status: Status) -> list[PeerStatus]:
    heard = (one for one in status.nodes if one.state in ("alive", "suspect"))
    return [one for one in heard if one.role == "control-plane" and one.k3s == "ready"]


def headline_of(status: Status) -> Headline:
    """Return the headline for a status, including the next automatic repair step."""
    headline, repair = _headline_of(_with_silent_as_stopped(status)), status.repair
    headline = with_maintenance(headline, status)
    if status.genesis.phase != "formed" or repair is None or repair.then is None:
        return headline
    return msgspec.structs.replace(headline, then=repair.then, until_ms=repair.until_ms)


def _with_silent_as_stopped(status: Status) -> Status:
    """Treat a machine with an unreachable meshd but a live kubelet as stopped, not as lost."""
    nodes = (
        msgspec.structs.replace(one, state="left") if one.kubelet_alive else one
        for one in status.nodes
    )
    return msgspec.structs.replace(status, nodes=tuple(nodes))


def with_countdown(headline: Headline, at_ms: int) -> Headline:
    """Return the headline with the countdown as of `at_ms` appended, for one-off output."""
    if headline.then is None or headline.until_ms is None:
        return headline
    when = countdown((headline.until_ms - at_ms) / 1000)
    detail = f"{headline.detail} {_sentence(f'{headline.then} {when}')}"
    return msgspec.structs.replace(headline, detail=detail)


def _headline_of(status: Status) -> Headline:
    nodes = [one for one in status.nodes if _is_expected(status, one)]
    gone = [one for one in nodes if one.state == "failed"]
    reachable, others = (
        len(nodes) - 1 - len(gone),
        len(nodes) - 1 - sum(one.removed for one in gone),
    )
    if status.genesis.phase not in _FORMING and status.genesis.phase != "formed":
        return _bad(f"{status.node.name} has stopped voting.", "The errors below say why.")
    if locked_out := [one.code for one in status.health if one.code in LOCKED_OUT]:
        why = "was rotated out" if locked_out[0] == LOCKED_OUT[0] else "is used up or has expired"
        title = f"The token of {status.node.name} {why}."
        return _bad(title, "The other machines now reject it. The error below says what to do.")
    if (unseen := _just_started(status)) is not None:
        return unseen
    # If a large site is unreachable but the servers work, this machine is on the quorum's side.
    goes_on = any(one.is_silent and not one.is_needed for one in sites_in(status).values())
    if others > 1 and 2 * reachable < others and not goes_on:
        title = f"{status.node.name} reaches {reachable or 'none'} of {others} other machines."
        return _bad(
            title,
            "They are down, or this machine is isolated. Check the status on another machine too.",
        )
    if status.genesis.phase != "formed":
        return _forming(status, nodes, gone)
    return _rolling_back(status, nodes) or _etcd_alarm(status) or _formed(status, nodes, gone)


def _etcd_alarm(status: Status) -> Headline | None:
    alarm = next((one for one in status.health if one.code in ETCD_ALARM_CODES), None)
    if alarm is None:
        return None
    return _bad(_sentence(alarm.text), f"{_STALLED} The error below says what to do.")


def _just_started(status: Status) -> Headline | None:
    """Return a headline for a just-started meshd that has not observed k3s, unless errors exist."""
    if status.genesis.phase != "formed" or _first_error(status) is not None:
        return None
    back = [one for one in status.nodes if one.k3s_unseen and one.path != "self"]
    if status.node.phase == "starting" or (back and status.node.uptime_s < ELECTION_GRACE_S):
        title = f"meshd has just started on {status.node.name}."
        return _wait(title, "It will know the state of k3s and the other machines within seconds.")
    if back:
        title = f"{_names(back)} {_are(back)} back."
        return _wait(title, "meshd will know within seconds whether k3s is running there.")
    return None


def _rolling_back(status: Status, nodes: Sequence[PeerStatus]) -> Headline | None:
    if (caller := status.cluster.rolls_back) is None:
        return None
    title = f"{caller} is rolling the cluster back to a snapshot."
    if caller in [one.name for one in nodes if one.state in ("failed", "left")]:
        return _bad(
            title,
            "It is unreachable, and the other servers are waiting for it. Bring it back online.",
        )
    return _wait(title, "Pods keep running, but nothing can be changed until it is done.")


def _forming(status: Status, nodes: Sequence[PeerStatus], gone: Sequence[PeerStatus]) -> Headline:
    first, here = status.genesis.initialiser, [one for one in nodes if one not in gone]
    title = f"{bootstrap_progress(status.genesis.phase, first, the='The')}."
    if (error := _first_error(status)) is not None:
        return _bad(error, title)
    if first in [one.name for one in gone]:
        title = f"{first} was chosen to start the cluster, but is unreachable."
        return _bad(title, "If it stays unreachable, the others start over without it.")
    if first is None and (running := [one for one in here if one.k3s == "ready"]):
        title = f"k3s is already running on {_names(running)}."
        return _wait(title, f"{status.node.name} does not know their cluster yet.")
    if first is None:
        voters = [one for one in here if one.may_vote]
        which = _count(len(voters), "machine") + ("" if voters == here else " that may vote")
        return _wait(
            title, f"{which} {_are(voters)} reachable, and {status.network.quorum} must agree."
        )
    ready, seats = status.cluster.control_plane_ready, status.cluster.control_plane_seats
    return _wait(title, f"{ready} of {seats} servers are ready.")


def _formed(status: Status, nodes: Sequence[PeerStatus], gone: Sequence[PeerStatus]) -> Headline:
    servers = [one for one in status.nodes if one.role == "control-plane"]
    seats = status.cluster.control_plane_seats or len(servers)
    alive = [one for one in nodes if one.state in ("alive", "suspect")]
    serving = _serving(status)
    stopped = [one for one in nodes if one.state == "left" and not one.removed]
    spare = failures_tolerated(seats, len(serving), len([one for one in stopped if one in servers]))
    if spare < 0:
        return _no_quorum(status, servers, seats, [one for one in servers if one not in serving])
    lost = [one for one in gone if not one.removed]
    replaced = lost if _is_repaired(status, seats, lost) else []
    lost = [one for one in lost if one not in replaced]
    wrong = list(_problems(status, servers=servers, alive=alive, lost=lost, stopped=stopped))
    can = f"can lose {_count(spare, 'more server' if len(serving) < seats else 'server')}"
    room = can if spare else "cannot lose another server"
    if wrong:
        first = min(wrong, key=lambda one: one.tone != "bad")  # The first of the most severe.
        it_works = _what_works(status, first)
        planned = max(
            seats, status.cluster.control_plane_wanted or 0
        )  # A repair removes a server first.
        unseen = _unseen(stopped)
        if any(one in servers for one in stopped):
            then = room if 2 * len(serving) > seats else "loses quorum"
            works = f"{it_works}.{unseen}; without it, the cluster {then}."
        else:
            works = f"{it_works}, with {len(serving)} of {planned} servers. It {room}."
            works += f"{unseen}." if unseen else ""
            works += (
                _replacement_notice(status, [one for one in lost if one in servers]) if lost else ""
            )
            if lost and status.vip.answers is False:
                works += " The VIP does not respond right now."
        if not (lost or stopped):
            works += "".join(f" {text}" for text in _further_restarts(status))
        return msgspec.structs.replace(first, detail=first.detail or works)
    here, wanted = seats - sum(one.removed for one in servers), status.cluster.control_plane_wanted
    if wanted and here < wanted and status.genesis.unadopted:
        title = f"meshd has adopted {here} of {wanted} servers."
        return _wait(title, "The cluster works. Adopt the others, so that meshd can repair it.")
    if wanted and here < wanted:
        title = f"There {'is' if here == 1 else 'are'} {here} of {wanted} servers."
        return _wait(title, f"The cluster works. It {room}.")
    if (standby := status.checks.get("vip_standby")) is not None and standby.state == "failing":
        risk = "The cluster works, but the VIP cannot move to another server."
        return _wait(_sentence(standby.message), risk)
    room = f"can lose {_count(spare, 'server')}" if spare else "cannot lose a server"
    if seats == 1:
        room = "has one server, and is unavailable without it"
    more = "".join(f" {text}" for text in _extra_notes(status, nodes, replaced))
    return Headline(tone="well", title="The cluster is healthy.", detail=f"It {room}.{more}")


def _unseen(stopped: Sequence[PeerStatus]) -> str:
    """Describe the state of k3s on machines whose meshd is down, without a full stop."""
    if unseen := [one for one in stopped if not one.kubelet_alive]:
        return f" The state of k3s on {_names(unseen)} is unknown"
    return f" Kubernetes still receives heartbeats from {_names(stopped)}" if stopped else ""


def _what_works(status: Status, first: Headline) -> str:
    """Return the start of the detail: "The cluster works" only if all application checks pass."""
    problem = worst_problem(status.checks)
    if problem is None:
        return "The cluster works"
    prefix = "" if first.title == _sentence(problem.message) else f"{_sentence(problem.message)} "
    return f"{prefix}The control plane works"


def _replacement_notice(status: Status, lost: Sequence[PeerStatus]) -> str:
    """Announce that a lost server will be replaced, outside the period of the repair countdown."""
    counted = {one.id for one in _serving(status)}
    uncounted = (one for one in status.nodes if one.id not in counted)
    if coming := [
        one for one in uncounted if status.repair and status.repair.is_promoting(one.name)
    ]:
        return f" {coming[0].name} is becoming a server."
    if len(lost) != 1 or not status.cluster.spares or _is_repairing(status):
        return ""
    return f" If {lost[0].name} stays unreachable, a worker replaces it."


def _is_repaired(status: Status, seats: int, lost: Sequence[PeerStatus]) -> bool:
    """Return whether all lost machines are former servers that have already been replaced."""
    repair = status.repair
    is_open = repair is not None and bool(repair.doing or repair.waiting_for)
    wanted = status.cluster.control_plane_wanted or status.network.control_plane
    return seats >= wanted and not is_open and all(one.was_server for one in lost)


def _problems(
    status: Status,
    *,
    servers: Sequence[PeerStatus],
    alive: Sequence[PeerStatus],
    lost: Sequence[PeerStatus],
    stopped: Sequence[PeerStatus],
) -> Iterator[Headline]:
    """Yield a headline for each problem of a cluster that has quorum, mostly without a detail.

    A lost server that a worker will replace needs no operator, so its tone is `wait`.
    """
    seats = status.cluster.control_plane_seats or len(servers)
    if lost:
        has_spare = status.cluster.spares or any(_may_be_spare(status, one) for one in alive)
        is_replaced = has_spare and 2 * len(_serving(status)) > seats
        make = _bad if any(one in servers for one in lost) and not is_replaced else _wait
        yield make(_unreachable_title(status, lost), "")
    problem = worst_problem(status.checks)
    is_failing = problem is not None and problem.state == "failing"
    if (error := _first_error(status, but=APPLICATION_CODES)) is not None:
        yield _bad(error, "")
    if problem is not None and is_failing:
        yield _bad(_sentence(problem.message), "")
    suspects = [one for one in alive if one.state == "suspect" and (not one.path or one in servers)]
    if suspects:
        is_new = all(one.since_before for one in suspects)
        title = f"{_names(suspects)} {_are(suspects)} not connected yet."
        yield _wait(title if is_new else _silent(suspects), _SOON_CLEAR)
    late = [one for one in alive if one.role not in ("none", None) and one.k3s != "ready"]
    if late:
        make = _bad if any(one.k3s == "failed" for one in late) else _wait
        yield make(_unready_title(status, late), "")
    if silent := [one for one in stopped if one.kubelet_alive]:
        yield _wait(f"meshd on {_names(silent)} does not respond; its k3s is running.", "")
    elif stopped:
        yield _wait(f"meshd is stopped on {_names(stopped)}.", "")
    if problem is not None and not is_failing:
        yield _wait(_sentence(problem.message), "")


def _unready_title(status: Status, late: Sequence[PeerStatus]) -> str:
    """Name the machines whose k3s is not ready, or the restart or promotion that causes it."""
    if all(one.k3s != "failed" for one in late):
        if all(one.restarting for one in late):
            return f"meshd is restarting k3s on {_names(late)}."
        if (
            len(late) == 1
            and status.repair is not None
            and status.repair.is_promoting(late[0].name)
        ):
            return f"{late[0].name} is becoming a server."
    return f"k3s is not ready on {_names(late)}."


def _may_be_spare(status: Status, one: PeerStatus) -> bool:
    """Return whether a worker only just became unready, probably because its server died."""
    is_fresh = abs(status.at_ms - (one.k3s_since_ms or 0)) < RECONNECT_GRACE_S * 1000
    return one.role == "worker" and one.may_vote and one.k3s == "unready" and is_fresh


def _silent(nodes: Sequence[PeerStatus]) -> str:
    return f"{_names(nodes)} {'does' if len(nodes) == 1 else 'do'} not respond."


def _unreachable_title(status: Status, lost: Sequence[PeerStatus]) -> str:
    """Name the unreachable machines, or their site if that has servers and is entirely down."""
    site = sites_in(status).get(lost[0].site or "")
    if site is not None and site.is_silent and site.servers and {*lost} <= {*site.nodes}:
        return _sentence(f"{site.name} is unreachable")
    return f"{_names(lost)} {_are(lost)} unreachable."


def _site_losses(status: Status) -> Iterator[str]:
    """Yield the effect of losing a site, if the servers are spread over several sites."""
    sites = [one for one in sites_in(status).values() if one.servers]
    needed = next((one for one in sites if one.is_needed), None)
    if len(sites) > 1 and needed is None:
        yield "It survives the loss of any one site."
    elif len(sites) > 1 and needed is not None:
        helps = len(sites) == 2 and status.vip.address is None and not _is_repairing(status)
        yield f"It loses quorum if {needed.name} is lost{': add a server at a third site' * helps}."


def _is_repairing(status: Status) -> bool:
    return status.repair is not None and status.repair.is_in_progress


def _extra_notes(
    status: Status, nodes: Sequence[PeerStatus], replaced: Sequence[PeerStatus]
) -> Iterator[str]:
    """Yield additional notes for the headline of a healthy cluster."""
    yield from _site_losses(status)
    if replaced:
        servers = "a server" if len(replaced) == 1 else "servers"
        yield f"{_names(replaced)} {_are(replaced)} unreachable, and no longer {servers}."
    off = [
        one for one in status.nodes if one not in nodes and not one.removed and not one.replaced_by
    ]
    if off:
        yield (
            f"{_names(off)} {'has' if len(off) == 1 else 'have'} been unreachable for more than a "
            "day."
        )
    yield from _restarts(status)
    if status.health:
        yield f"See the {_count(len(status.health), 'warning')}."


def _restarts(status: Status) -> Iterator[str]:
    """Announce pending k3s restarts. No order is given, as it depends on the leader Lease."""
    if names := status.cluster.restarts:
        servers = [one.role == "control-plane" for one in status.nodes if one.name in names]
        where = names[0] if len(names) == 1 else f"{len(names)} machines, {restart_pace(servers)}"
        yield f"k3s will be restarted on {where}: {status.cluster.restarts_why}."


def restart_pace(are_servers: Sequence[bool]) -> str:
    """Describe the pace of a rolling restart. Servers do not wait for a restarting worker."""
    return "one server at a time" if len({*are_servers}) > 1 else "one at a time"


def _further_restarts(status: Status) -> Iterator[str]:
    """Announce pending restarts; during one, only the remaining machines, without the reason."""
    if not any(one.restarting for one in status.nodes):
        yield from _restarts(status)
    elif names := status.cluster.restarts:
        yield f"Still to restart: {names[0] if len(names) == 1 else _count(len(names), 'machine')}."


def _no_quorum(
    status: Status, servers: Sequence[PeerStatus], seats: int, missing: Sequence[PeerStatus]
) -> Headline:
    """Return the headline for a cluster without quorum, which is an error only once it lasts."""
    gone = [one for one in missing if one.state not in ("alive", "suspect")]
    left, needed = len(servers) - len(gone), seats // 2 + 1
    since = [
        one.k3s_since_ms if one.state in ("alive", "suspect") else one.since_ms for one in missing
    ]
    newest = max((one for one in since if one is not None), default=0)
    age_s = abs(status.at_ms - newest) / 1000  # Peers' clocks may be wrong.
    if left >= needed:
        if gone and age_s < ELECTION_GRACE_S:  # The others are electing a new leader.
            return _wait(_silent(gone), _SETTLED)
        return _not_ready(status, [one for one in missing if one not in gone], age_s)
    if age_s < ELECTION_GRACE_S:
        return _wait(_silent(missing), _SOON_CLEAR)
    wiped = [one for one in gone if one.replaced_by is not None]
    gone = [one for one in gone if one not in wiped]
    stopped = [one for one in gone if one.state == "left" and not one.removed]
    if left == 0 and len(stopped) >= needed:  # Otherwise a server would know if their k3s runs.
        stalled = (
            "If k3s was stopped there too, the cluster has lost quorum. `meshd up` starts both."
        )
        return _bad(f"meshd is stopped on {_names(stopped)}.", stalled)
    title = f"The cluster has lost quorum: it has {left} of {seats} servers, and needs {needed}."
    if left + len(gone) < needed:
        cure = "Too many servers have lost their disks: the error below says what to do"
    else:
        cure = f"Bring back {_names([one for one in gone if not one.removed] or gone, 'or')}"
    return _bad(title, f"{_STALLED} {cure}.")


def _not_ready(status: Status, late: Sequence[PeerStatus], age_s: float) -> Headline:
    """Return the headline for enough reachable servers of which too few have a ready k3s.

    A server that stays ready proves quorum: after a reset etcd starts with a single member. So does
    a server whose API is ready while its Node is not.
    """
    names, answers = _names(late), "The cluster responds, but cannot lose a server."
    lacks_databases = any(one.code == "MESH-3319" for one in status.health)
    starts = all(one.k3s in ("absent", "waiting", "starting") for one in late)
    is_served = any(one.state == "alive" for one in _serving(status))
    has_api = any(one.api_ready and one.state == "alive" for one in status.nodes)
    if has_api and not is_served and (found := _no_network_plugin(status, names)) is not None:
        return found
    if starts and age_s < START_GRACE_S and not lacks_databases:
        until = _API_WORKS if has_api else "kubectl may fail until enough servers are ready."
        return _wait(f"k3s is not ready yet on {names}.", answers if is_served else until)
    if age_s < ELECTION_GRACE_S:
        return _wait(f"k3s does not respond on {names}.", _SETTLED)
    is_here = status.node.id in [one.id for one in late]
    cure = 'The line "waiting" says why.' if is_here else "`meshd status` there says why."
    if lacks_databases:
        cure = "Databases are missing: the error below says what to do."
    elif is_served:
        return _bad(f"k3s is not ready on {names}.", f"{answers} {cure}")
    elif has_api:
        return _bad(f"k3s is not ready on {names}.", f"{_API_WORKS} {cure}")
    return _bad(f"The cluster is unavailable: k3s is not ready on {names}.", f"{_STALLED} {cure}")


def _no_network_plugin(status: Status, names: str) -> Headline | None:
    """Return a headline for a missing CNI plugin, which is installed through the working API."""
    missing = next((one for one in status.health if one.code == "MESH-5071"), None)
    if missing is None:
        return None
    make = _bad if missing.severity == "error" else _wait
    detail = f"{_API_WORKS} k3s is not ready on {names}. The {missing.severity} below says more."
    return make(f"{status.node.name} has no working network plugin.", detail)


def _is_expected(status: Status, one: PeerStatus) -> bool:
    """Return whether a machine is reachable or is still expected to be."""
    if one.replaced_by is not None or (one.removed and one.role != "control-plane"):
        return False
    is_here = one.state in ("alive", "suspect") or one.role == "control-plane"
    return is_here or status.at_ms - (one.since_ms or 0) < WORKER_EXPECTED_S * 1000


def _bad(title: str, detail: str) -> Headline:
    return Headline(tone="bad", title=title, detail=detail)


def _wait(title: str, detail: str) -> Headline:
    return Headline(tone="wait", title=title, detail=detail)


def _count(number: int, noun: str) -> str:
    return f"{number} {noun}{'' if number == 1 else 's'}"


def _are(nodes: Sequence[PeerStatus]) -> str:
    return "is" if len(nodes) == 1 else "are"


def _names(nodes: Sequence[PeerStatus], last: str = "and") -> str:
    if len(nodes) > NAMED_MAX:
        return f"{join_names((one.name for one in nodes), limit=NAMED_MAX)} machines"
    return join_names((one.name for one in nodes), last=last)


def _first_error(status: Status, *, but: Collection[str] = ()) -> str | None:
    """Return the first error as a sentence, ignoring the codes in `but`."""
    errors = (one for one in status.health if one.severity == "error" and one.code not in but)
    text = next((one.text for one in errors), None)
    return None if text is None else _sentence(text)


def _sentence(text: str) -> str:
    """Capitalise a phrase and add a full stop. Names such as n1, k3s and etcd keep their case."""
    first = text.partition(" ")[0]
    return f"{text if not first.isalpha() or first == 'etcd' else text[:1].upper() + text[1:]}."
