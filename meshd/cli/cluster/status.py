"""`meshd status`: the cluster as this node sees it."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, cast

import click

from meshd.cli.client import Client
from meshd.cli.output import (
    cell,
    display_state,
    label,
    output_option,
    paint,
    print_response,
    run_dir_option,
    state_colour,
    table,
    wants_colour,
)
from meshd.domain.times import format_span

if TYPE_CHECKING:
    from meshd.status.responses import (
        MachineForecast,
        PeerStatus,
        ReportStatus,
        Status,
        StatusOutput,
        VipStatus,
    )


@click.command()
@output_option("table", "wide", "json", "yaml")
@click.option("-w", "--watch", is_flag=True, help="Keep updating; in a pipe, print only changes.")
@click.option("--ledger", "with_ledger", is_flag=True, help="Also list the ledger's entries.")
@run_dir_option
def status(output: str, run_dir: Path, *, watch: bool, with_ledger: bool) -> int:
    """Show the cluster as this machine sees it.

    Exits 0 if the cluster has formed and no health check reports an error, else 1.
    """
    fetch = partial(_fetch_status, Client(run_dir), with_ledger=with_ledger)
    show = partial(_format_status, output=output)
    if watch:
        from meshd.cli.cluster.watch import watch as watch_status

        watch_status(fetch, show, output)
    content = fetch()
    print_response(content, output, show)
    has_error = any(item["severity"] == "error" for item in content["health"])
    return 1 if has_error or content["genesis"]["phase"] != "formed" else 0


def _fetch_status(client: Client, *, with_ledger: bool) -> StatusOutput:
    content = cast("StatusOutput", client.status())
    if with_ledger:
        content["ledger_entries"] = client.get("/v1/ledger")["entries"]
    return content


def _format_status(content: StatusOutput, output: str) -> str:
    """Format the whole status as text, with the headline first and health problems last."""
    wide = output == "wide"
    parts = [_headline(content), _summary(content, wide=wide), _nodes(content, wide=wide)]
    if "ledger_entries" in content:
        from meshd.cli.cluster.ledger import entries_table

        parts.append(entries_table(content["ledger_entries"], wide=wide))
    if content["health"]:
        parts.append(_health(content))
    return "\n\n".join(filter(None, parts))


_TONES = {"well": "ready", "wait": "waiting", "bad": "error"}


def _headline(content: Status) -> str:
    headline = content.get("headline")  # Older daemons omit this field.
    if not headline:
        return ""
    colour = state_colour(_TONES.get(headline["tone"], ""))
    title = paint(cell(headline["title"]), colour, coloured=wants_colour(sys.stdout))
    return f"{title}\n{cell(headline['detail'])}"


def _summary(content: Status, *, wide: bool) -> str:
    network, node, cluster = content["network"], content["node"], content["cluster"]
    name = network.get("name")  # Older daemons omit this field.
    named = f"{cell(name)} ({cell(network['id'])})" if name else cell(network["id"])
    lines = [
        ("cluster", f"{named}{_format_quorum(content)}"),
        ("machine", _node(content)),
        ("phase", _phases(content)),
    ]
    if node["waiting_for"]:
        lines.append(("waiting", cell(node["waiting_for"])))
    ready = f"{cluster['control_plane_ready']}/{server_count(content)} servers ready"
    servers = [one for one in content["nodes"] if one["role"] == "control-plane"]
    if unseen := sum(map(_is_unobserved, servers)):
        ready += f" ({unseen} unknown)"
    if (cluster.get("control_plane_wanted") or 0) > server_count(content):
        ready += f" ({cluster['control_plane_wanted']} requested)"
    if cluster["nodes_ready"] is not None:
        count = cluster["nodes_ready"] and _count_ready(cluster["nodes_ready"], content["nodes"])
        ready += f", {count} Node{'s' * (count != 1)} Ready"
    nowhere = (
        "no server is ready" if content["genesis"]["phase"] == "formed" else "not available yet"
    )
    endpoint = cell(cluster["endpoint"]) if cluster["endpoint"] else nowhere
    running = {one.get("k3s_version") for one in content["nodes"] if one["state"] == "alive"}
    is_one = cluster.get("k3s_version") and len(running - {None}) < 2
    k3s = f"   {cell(cluster['k3s_version'])}" if is_one else ""
    lines.append(("api", f"{endpoint}   {ready}{k3s}"))
    versions = _versions(content)
    if wide or len(versions) > 1:
        lines += [("" if at else "versions", line) for at, line in enumerate(versions)]
    repair = content.get("repair") or {}  # Older daemons omit this field.
    if repair.get("doing") or repair.get("waiting_for"):
        waits = f"waiting for {repair.get('waiting_for')}"
        lines.append(("servers", cell(repair.get("doing") or waits)))
    lines.append(("vip", _vip(content["vip"], is_old=node["phase"] == "starting")))
    lines += [("" if at else "checks", line) for at, line in enumerate(_checks(content))]
    if reports := content.get("reports"):
        lines.append(("reports", cell(_reports(content, reports))))
    ledger = content["ledger"]
    rejected = f", {ledger['rejected']} from other machines rejected" if ledger["rejected"] else ""
    lines.append(("ledger", f"{ledger['entries']} entries{rejected}"))
    return "\n".join(f"{name:<9}{text}" for name, text in lines)


_CHECK_NAMES = {"dns": "DNS", "ingress": "Ingress", "vip_standby": "VIP standby"}


def _checks(content: Status) -> list[str]:
    """Return one line for all passing health checks, and one line for each other check."""
    passed, others = [], []
    for key, check in content.get("checks", {}).items():  # Older daemons omit this field.
        if check["state"] == "ok":
            passed.append(_CHECK_NAMES.get(key, key.replace("_", " ")))
        else:  # A failure's detail is printed with the health items below.
            detail = check["detail"] if check["state"] != "failing" else ""
            others.append(": ".join(filter(None, (check["state"], check["message"], detail))))
    lines = [f"ok: {', '.join(passed)}", *others] if passed else others
    return [cell(line) for line in lines]


def is_gone(node: PeerStatus | MachineForecast) -> bool:
    """Return whether a node was removed for good, or has rejoined under a new identity."""
    return bool(node.get("removed") or node.get("replaced_by"))


def _is_unobserved(node: PeerStatus) -> bool:
    """Return whether a node's k3s may be running unobserved, as meshd is stopped or starting."""
    is_awaited = node["state"] == "suspect" and node.get("since_before")
    is_stopped = node["state"] == "left" and not is_gone(node)
    return bool(is_awaited or is_stopped or node.get("k3s_unseen") or node.get("kubelet_alive"))


def _count_ready(counted: int, nodes: list[PeerStatus]) -> int:
    """Return the number of Ready nodes: a server's count, corrected by the nodes' own reports.

    A node knows that it is Ready before it is counted, and Kubernetes notices a loss a minute late.
    """
    here = [one for one in nodes if one["state"] != "failed" or one.get("kubelet_alive")]
    able = [one for one in here if one["k3s"] == "ready" or one.get("k3s_unseen")]
    most = len(able) + max(counted - len(nodes), 0)  # Some Nodes may not run meshd.
    least = sum((one["state"], one["k3s"]) == ("alive", "ready") for one in nodes)
    return max(least, min(counted, most))


def _versions(content: Status) -> list[str]:
    """Return a line for each running combination of meshd and k3s versions, with its nodes."""
    names: dict[str, list[str]] = {}
    for node in content["nodes"]:
        if node["state"] == "alive" and node.get("software") and node.get("k3s_version"):
            build = f" (built {node['build']})" if node.get("build") else ""
            pair = f"{node['software']}{build}, k3s {node['k3s_version']}"
            names.setdefault(pair, []).append(node["name"])
    return [cell(f"{pair} on {', '.join(sorted(on))}") for pair, on in sorted(names.items())]


def _reports(content: Status, reports: ReportStatus) -> str:
    to = str(content["network"]["fleet_url"]).split("/")[2]
    when = "none yet"
    if reports["taken_ms"] is not None:
        when = f"{format_span(max(0, content['at_ms'] - reports['taken_ms']) / 1000)} ago"
    return f"to {to}, {when}" + (f": {reports['problem']}" if reports["problem"] else "")


def server_count(content: Status) -> int:
    """Return the intended number of control-plane nodes."""
    return content["cluster"].get("control_plane_seats") or content["network"]["control_plane"]


def _format_quorum(content: Status) -> str:
    """Describe the bootstrap quorum, until the cluster has formed."""
    network = content["network"]
    if content["genesis"]["phase"] == "formed":
        return ""
    if network["quorum"] == 1:
        return "   no other machine is needed to start the cluster"
    agree = f"{network['quorum']} machines must agree on the first server"
    if network["nodes_max"] is None:
        return f"   {agree}, more if more become known (no maximum is set)"
    return f"   {agree}, out of at most {network['nodes_max']}"


def _node(content: Status) -> str:
    node = content["node"]
    role = {None: "role undecided", "none": "no role"}.get(node["role"], label(node["role"]))
    if node.get("initialiser"):
        formed = content["genesis"]["phase"] == "formed"  # Until then it may not have started k3s.
        role += ", bootstrapped the cluster" if formed else ", will bootstrap the cluster"
    return f"{cell(node['name'])}   {role}   up {format_span(node['uptime_s'])}"


def _phases(content: Status) -> str:
    coloured = wants_colour(sys.stdout)
    phase, genesis = cell(content["node"]["phase"]), content["genesis"]
    shown = paint(phase, state_colour(phase), coloured=coloured)
    if phase == "steady" and any(item["severity"] == "error" for item in content["health"]):
        # The node has reached its steady phase, but a health error affects the cluster's users.
        shown = paint(
            "needs attention, see the errors below", state_colour("error"), coloured=coloured
        )
    elif phase == "joining" and genesis["phase"] == "formed":  # It may also have joined earlier.
        shown = paint("not ready", state_colour(phase), coloured=coloured)
    shown += "   the cluster has formed" if genesis["phase"] == "formed" else ""
    return shown + (f" (attempt {genesis['generation']})" if genesis["generation"] > 1 else "")


def _vip(vip: VipStatus, *, is_old: bool) -> str:
    if not vip["address"]:
        return "none configured"
    if vip.get("problem"):
        return f"{cell(vip['address'])} {cell(vip['problem'])}"
    if vip["holder"]:
        return f"{cell(vip['address'])} {'was ' * is_old}held by {cell(vip['holder'])}"
    return f"{cell(vip['address'])} responds; its holder is unknown"


def _nodes(content: Status, *, wide: bool) -> str:
    head = ["NODE", "ROLE", "STATE", "PATH", "RTT", "IP", "K3S"]
    if wide:
        head += ["ID", "WAITING FOR"]
    rows = []
    for node in sorted(content["nodes"], key=lambda node: (node["name"], node["id"])):
        gone_as = "removed" if node.get("removed") else "replaced"
        if is_gone(node) and not wide:
            continue
        mark = f" (hostname {node['hostname']})" if node.get("hostname") else ""
        mark += " *" if node["path"] == "self" else ""
        path = f"relay {node['relay']}" if node["relay"] else node["path"]
        rtt = None if node["rtt_ms"] is None else f"{node['rtt_ms']:.1f}ms"
        state = _with_duration(content, display_state(node["state"]), node["since_ms"])
        state += "+" if node.get("since_before") and node["since_ms"] is not None else ""
        role = "worker only" if node.get("barred") else display_role(node)
        row = [f"{node['name']}{mark}", role, gone_as if is_gone(node) else state, path, rtt]
        unreachable = node["state"] == "suspect" and node["path"] is None
        gone = unreachable or node["state"] in ("failed", "left")  # Its last report may be stale.
        k3s: str = "not started" if node["k3s"] == "absent" else node["k3s"]
        since_ms = None if node["k3s"] == "absent" else node["k3s_since_ms"]
        k3s = f"was {k3s}" if gone else _with_duration(content, k3s, since_ms)
        row += [node["node_ip"], "was ready" if node.get("k3s_unseen") else k3s]
        rows.append([*row, node["id"], node["waiting_for"]] if wide else row)
    return "\n".join([table(head, rows), *removal_hints(content["nodes"])])


def display_role(node: PeerStatus | MachineForecast) -> str:
    """Return the role to display: "was server" for a server that was replaced while offline."""
    return "was server" if node.get("was_server") else label(node["role"])


def removal_hints(nodes: Sequence[PeerStatus | MachineForecast]) -> list[str]:
    """Return a `meshd node remove` hint for each unreachable server that has been replaced."""
    return [
        f"If {name} will not come back, remove it: `meshd node remove {name} --dead`"
        for node in nodes
        if node.get("was_server") and node["state"] == "failed" and not is_gone(node)
        if (name := cell(node["name"]))
    ]


def _with_duration(content: Status, word: str, since_ms: int | None) -> str:
    """Return a state name with its duration, unless the state is `alive` or `ready`."""
    if word in ("alive", "ready") or since_ms is None:
        return word
    return f"{word} {format_span(max(content['at_ms'] - since_ms, 0) / 1000)}"


def _health(content: Status) -> str:
    coloured = wants_colour(sys.stdout)
    lines = []
    for item in content["health"]:
        severity = cell(item["severity"])
        shown = paint(severity, state_colour(severity), coloured=coloured)
        lines.append(f"# {shown}[{cell(item['code'])}]: {cell(item['message'])}")
        lines += [f"#   observed: {cell(line)}" for line in item.get("observed", ())]
        lines.append(f"#   fix: {cell(item['fix'])}")
    return "\n".join(lines)
