"""Build the fleet server's JSON responses for the dashboard and for scripts. No I/O.

`ClusterList` is a public contract, so fields are only ever added. The rest is for the dashboard.
Invariant: a cluster that has stopped reporting is never counted as healthy.
"""

from __future__ import annotations

import heapq
import tomllib
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from functools import cache
from typing import Literal

import msgspec

from meshd.errors import catalogue
from meshd.fleet.inventory.clusters import slug_of
from meshd.fleet.report import NAME_MAX, TEXT_MAX, Json, one_line, unpack
from meshd.fleet.state import Change, ClusterState, Fleet, State

DRAWN_MAX = 600
"""With more clusters than this, the dashboard draws only counts."""

LINES_MAX = 60
NAMED_MAX = 50
"""Maximum length of a list of unhealthy clusters or of search results."""

UNLISTED = "Not in the inventory"
_WORST_FIRST = {"bad": 0, "silent": 1, "wait": 2, "forming": 3}


class ClusterRow(msgspec.Struct, frozen=True, kw_only=True):
    """One cluster, with the fields of `ClusterState`. `expected` means listed but never seen."""

    slug: str
    name: str
    state: State | Literal["expected"]
    ring: str = ""
    listed: bool = True
    closed: bool = False  # According to the inventory.
    awaited: bool = False  # No report since the server started, but still in the grace period.
    since_ms: int = 0
    heard_ms: int = 0
    fault_ms: int = 0
    title: str = ""
    meshd: str = ""
    meshd_since_ms: int = 0
    k3s: str = ""
    k3s_since_ms: int = 0


_ROW_FIELDS = set(ClusterRow.__struct_fields__) & set(ClusterState.__struct_fields__)


class ClusterList(msgspec.Struct, frozen=True, kw_only=True):
    """The response to `GET /v1/shops`."""

    api_version: str = "meshd/v1"
    kind: str = "Shops"
    at_ms: int
    shops: tuple[ClusterRow, ...]


def list_clusters(fleet: Fleet, now_ms: int, ring: str | None = None) -> ClusterList:
    """Return all clusters, or those of one rollout ring, sorted by slug."""
    rows = []
    for slug in sorted(fleet.clusters.keys() | fleet.listed.keys()):
        cluster, line = fleet.clusters.get(slug), fleet.listed.get(slug)
        if ring is not None and (line is None or line.ring.casefold() != ring.casefold()):
            continue
        fields: Json = {"state": "expected"}
        if cluster is not None:
            fields = {one: getattr(cluster, one) for one in _ROW_FIELDS}
            fields["awaited"] = fleet.is_awaited(cluster, now_ms)
        if line is not None:
            fields |= {"name": line.name, "ring": line.ring, "closed": line.is_closed(now_ms)}
        rows.append(ClusterRow(**fields | {"slug": slug, "listed": line is not None}))
    return ClusterList(at_ms=now_ms, shops=tuple(rows))


def overview(fleet: Fleet, changes: Sequence[Change], now_ms: int) -> Json:
    """Return the data of the dashboard's overview page. `changes` are the fleet's most recent."""
    states = {slug: _state(fleet, slug, now_ms) for slug in (*fleet.listed, *fleet.clusters)}
    counts = Counter(states.values())
    troubled = heapq.nsmallest(
        NAMED_MAX,
        (one for one in fleet.clusters.values() if states[one.slug] in _WORST_FIRST),
        key=lambda one: (
            _WORST_FIRST[states[one.slug]],
            one.slug not in fleet.listed,
            -one.since_ms,
            one.slug,
        ),
    )
    worst = _name(fleet, troubled[0].slug) if troubled else ""
    wanted = {one.shop for one in changes}
    slugs = {one.id: one.slug for one in fleet.clusters.values() if one.id in wanted}
    awaited = (one for one in fleet.clusters.values() if one.state != "silent")
    return {
        "at_ms": now_ms,
        "headline": _headline(counts, worst),
        "counts": counts,
        "awaited": sum(fleet.is_awaited(one, now_ms) for one in awaited),
        "troubled": [_brief(fleet, one.slug, now_ms) for one in troubled],
        "lines": _region_rows(fleet, states),
        "chores": list(_maintenance_items(fleet, now_ms)),
        "versions": [*_versions(fleet, "k3s"), *_versions(fleet, "meshd")],
        "changes": [
            {**_entry(one), "slug": slugs[one.shop], "name": _name(fleet, slugs[one.shop])}
            for one in sorted(changes, key=lambda one: -one.at_ms)
            if one.shop in slugs
        ],
    }


def search(fleet: Fleet, query: str, now_ms: int) -> Json:
    """Search for the clusters whose slugs contain every word of the query."""
    words = slug_of(query).split("-")
    slugs = sorted(
        slug
        for slug in fleet.clusters.keys() | fleet.listed.keys()
        if all(word in slug for word in words)
    )
    clusters = [_brief(fleet, one, now_ms) for one in slugs[:NAMED_MAX]]
    return {"at_ms": now_ms, "count": len(slugs), "shops": clusters}


def cluster_detail(fleet: Fleet, slug: str, changes: Sequence[Change], now_ms: int) -> Json:
    """Return the detail view of one reporting or listed cluster. `changes` are its history."""
    cluster, line = fleet.clusters.get(slug), fleet.listed.get(slug)
    view = {"at_ms": now_ms, **_brief(fleet, slug, now_ms), "changes": list(map(_entry, changes))}
    view["unlisted"] = line is None and bool(fleet.listed)
    if line is not None:
        view |= {"region": line.region, "ring": line.ring, "ssh": line.ssh}
    if cluster is not None:
        names = ("detail", "machines", "servers", "servers_ready", "meshd", "k3s", "replace")
        view |= {one: getattr(cluster, one) for one in (*names, "backup_ms", "certificate_end_ms")}
        topology = unpack(cluster.packed).picture
        view["picture"] = _sanitise(msgspec.to_builtins(topology))
        view["fixes"] = {one.code: _fixes().get(one.code) for one in topology.health.values()}
    return view


@cache
def _fixes() -> dict[str, str]:
    """Return the catalogue's fix for each code. Users run these, so a report cannot supply them."""
    return {code: entry["fix"] for code, entry in tomllib.loads(catalogue()).items()}


def _sanitise(value: object, length: int = TEXT_MAX) -> object:
    if isinstance(value, dict):
        return {
            one_line(key): _sanitise(one, NAME_MAX if key == "name" else TEXT_MAX)
            for key, one in value.items()
        }
    if isinstance(value, tuple):
        return [_sanitise(one) for one in value]
    return one_line(value, length) if isinstance(value, str) else value


def _state(fleet: Fleet, slug: str, now_ms: int) -> str:
    cluster = fleet.clusters.get(slug)
    if cluster is None:
        return "expected"
    if cluster.state == "wait" and cluster.forming_ms:
        return "forming"
    line = fleet.row_of(cluster) if cluster.state == "silent" else None
    return "closed" if line is not None and line.is_closed(now_ms) else cluster.state


def _name(fleet: Fleet, slug: str) -> str:
    """Return a cluster's display name, from the inventory if listed. A duplicate gets a number."""
    if slug in fleet.listed:
        return fleet.listed[slug].name
    name = fleet.clusters[slug].name
    return name if slug_of(name) == slug else f"{name} ({slug.rpartition('-')[2]})"


def _brief(fleet: Fleet, slug: str, now_ms: int) -> Json:
    brief: Json = {"slug": slug, "name": _name(fleet, slug), "state": _state(fleet, slug, now_ms)}
    if (line := fleet.listed.get(slug)) is not None:
        brief |= {"phone": line.phone, "closed_until": line.closed_until}
    if (cluster := fleet.clusters.get(slug)) is not None:
        brief |= {one: getattr(cluster, one) for one in ("since_ms", "heard_ms", "title", "next")}
        if cluster.state != "silent" and cluster.unchanged_since_ms:
            brief["since_ms"] = cluster.unchanged_since_ms
    return brief


def _entry(change: Change) -> Json:
    return {"at_ms": change.at_ms, "state": change.state, "text": change.text}


def _headline(counts: Counter[str], worst: str) -> Json:
    """Return the fleet's summary headline. `worst` names the first unhealthy cluster."""

    def count(state: str, one: str, many: str) -> str:
        number = counts[state]
        return "" if not number else f"1 {one}." if number == 1 else f"{number:,} {many}."

    sentences = {
        "bad": count("bad", "cluster needs attention", "clusters need attention"),
        "silent": count("silent", "cluster is unreachable", "clusters are unreachable"),
        "well": count("well", "cluster is healthy", "clusters are healthy"),
        "wait": count(
            "wait", "is recovering or in maintenance", "are recovering or in maintenance"
        ),
        "forming": count("forming", "is forming", "are forming"),
        "closed": count("closed", "is closed", "are closed"),
        "expected": count("expected", "has not reported yet", "have not reported yet"),
    }
    tones = ("bad", "silent", "well", "wait", "forming")
    tone = next((one for one in tones if counts[one]), "none")
    title = sentences.pop(tone, "No cluster has reported yet." if not counts["closed"] else "")
    if tone in ("bad", "silent") and counts[tone] == 1:
        title = f"{worst} {'needs attention' if tone == 'bad' else 'is unreachable'}."
    elif tone == "well" and len(+counts) == 1:
        title = f"All {title}" if counts[tone] > 1 else "The cluster is healthy."
    elif tone in ("wait", "forming"):
        number, rest = title.split(" ", 1)
        tone, title = "wait", f"{number} cluster{'s' * (counts[tone] > 1)} {rest}"
    calm = ["No action is needed."] if tone in ("well", "wait") else []
    detail = " ".join(filter(None, (*sentences.values(), *calm)))
    return {"tone": tone, "title": title or "No cluster is open.", "detail": detail}


def _region_rows(fleet: Fleet, states: dict[str, str]) -> list[Json]:
    """Return one dashboard row for each region, with the unlisted clusters in the last row."""
    regions: defaultdict[str, list[str]] = defaultdict(list)
    for line in fleet.listed.values():
        regions[line.region].append(line.slug)
    names = sorted(regions, key=lambda one: (not one, one.casefold()))
    lines = [(one or "Other" * (len(names) > 1), regions[one]) for one in names]
    if len(lines) > LINES_MAX:
        others = [slug for _, slugs in lines[LINES_MAX - 1 :] for slug in slugs]
        lines[LINES_MAX - 1 :] = [("Other", others)]
    if unlisted := [one for one in fleet.clusters if one not in fleet.listed]:
        lines.append((UNLISTED if fleet.listed else "", unlisted))
    drawn: list[Json] = []
    for name, slugs in lines:
        drawn.append({"name": name, "counts": Counter(states[one] for one in slugs)})
        if len(states) <= DRAWN_MAX or (
            slugs is unlisted and fleet.listed and len(slugs) <= NAMED_MAX
        ):
            drawn[-1]["shops"] = [(one, _name(fleet, one), states[one]) for one in sorted(slugs)]
    return drawn


def _maintenance_items(fleet: Fleet, now_ms: int) -> Iterator[Json]:
    """Yield the non-urgent maintenance items: dead nodes, old backups and expiring certificates."""
    clusters = fleet.clusters.values()
    chores = {
        "A machine is down, and others have taken over its work": {
            one.slug: "" for one in clusters if one.replace
        },
        "No backup for two days or more": {
            one.slug: one.backup_age for one in clusters if one.lacks_backup
        },
        "Certificates expire within a month": {
            one.slug: "" for one in clusters if one.certificates_expire_soon(now_ms)
        },
    }
    for text, remarks in chores.items():
        if remarks:
            named = [(one, _name(fleet, one), remarks[one]) for one in sorted(remarks)[:NAMED_MAX]]
            yield {"text": text, "count": len(remarks), "shops": named}


def _versions(fleet: Fleet, name: str) -> Iterator[Json]:
    """Yield the most common versions, with soak time and faults if only one ring runs one."""
    running: defaultdict[str, list[ClusterState]] = defaultdict(list)
    for cluster in fleet.clusters.values():
        running[getattr(cluster, name)].append(cluster)
    running.pop("", None)
    for rank, version in enumerate(sorted(running, key=lambda one: -len(running[one]))[:4]):
        those = running[version]
        about: Json = {"program": name, "version": version, "count": len(those)}
        rings = {line.ring if line else "" for line in map(fleet.row_of, those)} if rank else ()
        if len(rings) == 1 and "" not in rings:
            since = [getattr(one, f"{name}_since_ms") for one in those]
            faults = sum(one.fault_ms > at_ms for one, at_ms in zip(those, since, strict=True))
            silent = sum(one.state == "silent" for one in those)
            about |= {"ring": min(rings), "since_ms": max(since)}
            about |= {"faults": faults, "silent": silent}
        yield about
