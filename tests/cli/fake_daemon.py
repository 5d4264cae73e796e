"""A fake daemon: real HTTP on a real Unix socket, with responses that the test sets."""

import json
import os
import socketserver
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any

from tests.cli.fake_history import PAST, PICTURE

Json = dict[str, Any]

_NODE: Json = {
    **dict.fromkeys(("relay", "waiting_for", "hostname", "replaced_by")),
    "restart_pending": False,
    **dict.fromkeys(("removed", "was_server", "lan", "since_before", "barred"), False),
    "k3s_unseen": False,
    "api_ready": False,
    "kubelet_alive": False,
    **dict.fromkeys(("software", "k3s_version", "build", "restarting")),
    "carries": 0,
    "may_vote": True,
    "since_ms": 1_789_999_700_000,
    "k3s_since_ms": 1_789_999_935_000,
    "waiting_on": [],
}
"""The fields that all responses recorded here share."""

FORMED: Json = {
    "api_version": "meshd/v1",
    "kind": "Status",
    "network": {
        "name": None,
        "fleet_url": None,
        "id": "oak-7f3a9c12",
        "bound": "bounded",
        "nodes_max": 5,
        "quorum": 3,
        "control_plane": 3,
    },
    "node": {
        "id": "12D3KooWAAAA1111",
        "name": "n1",
        "role": "control-plane",
        "initialiser": True,
        "phase": "steady",
        "waiting_for": None,
        "uptime_s": 311.2,
        "waiting_on": [],
    },
    "genesis": {
        "unadopted": [],
        "phase": "formed",
        "generation": 1,
        "cluster_id": "00112233445566778899aabbccddeeff",
        "initialiser": "n1",
        "votes": 3,
        "epoch": 0,
        "root": None,
    },
    "cluster": {
        "endpoint": "https://10.0.0.50:6443",
        "servers": ["10.0.0.11"],
        "control_plane_ready": 3,
        "control_plane_seats": 3,
        "nodes_ready": 4,
        "k3s_version": "k3s version v1.34.1+standin (stand-in, not k3s)",
        "control_plane_wanted": None,
        "spares": [],
        "restarts": [],
        "restarts_why": None,
        "rolls_back": None,
        "single_replicas": [],
    },
    "checks": {},
    "vip": {"address": "10.0.0.50", "holder": "n1", "answers": True, "problem": None},
    "nodes": [
        {
            **_NODE,
            "id": "12D3KooWBBBB2222",
            "name": "n2",
            "role": "control-plane",
            "state": "alive",
            "path": "direct",
            "rtt_ms": 0.91,
            "node_ip": "10.0.0.12",
            "k3s": "ready",
            "node_name": "n2-bbbb2222",
        },
        {
            **_NODE,
            "id": "12D3KooWAAAA1111",
            "name": "n1",
            "role": "control-plane",
            "state": "alive",
            "path": "self",
            "rtt_ms": None,
            "node_ip": "10.0.0.11",
            "k3s": "ready",
            "node_name": "n1-aaaa1111",
        },
        {
            **_NODE,
            "id": "12D3KooWCCCC3333",
            "name": "cell-1",
            "may_vote": False,
            "role": "worker",
            "state": "suspect",
            "path": "relay",
            "relay": "n1",
            "rtt_ms": 61.0,
            "node_ip": "10.9.0.4",
            "k3s": "starting",
            "waiting_for": "a server's answer",
            "node_name": "cell-1-cccc3333",
        },
    ],
    "ledger": {
        "entries": 41,
        "root": "9c41aabbccddeeff0011",
        "rejected": 0,
        "synchronised_with": ["n2"],
    },
    "health": [],
    "repair": None,
    "reports": None,
    "maintenance": None,
    "download": None,
    "at_ms": 1_790_000_000_000,
    "headline": {
        "tone": "wait",
        "title": "k3s is not ready on cell-1.",
        "detail": "The cluster works, with 2 of 3 servers. It cannot lose another server.",
        "then": None,
        "until_ms": None,
    },
}

RESIZING: Json = {
    **FORMED,
    "cluster": {**FORMED["cluster"], "control_plane_wanted": 3},
    "repair": {"doing": "n4 becomes a server"},
}
"""The status that `meshd node remove n2` and `meshd roles set --control-plane 3` wait for."""

WAITING: Json = {
    **FORMED,
    "node": {
        **FORMED["node"],
        "role": None,
        "initialiser": False,
        "phase": "discovering",
        "waiting_for": "2 of 3 voters seen (n1, n2): one more machine must be reachable",
    },
    "genesis": {
        "unadopted": [],
        "phase": "discovering",
        "generation": 1,
        "cluster_id": None,
        "initialiser": None,
        "votes": 0,
        "epoch": 0,
        "root": None,
    },
    "cluster": {
        "endpoint": None,
        "servers": [],
        "control_plane_ready": 0,
        "control_plane_seats": None,
        "nodes_ready": None,
        "k3s_version": None,
        "control_plane_wanted": None,
        "spares": [],
        "restarts": [],
        "restarts_why": None,
        "rolls_back": None,
        "single_replicas": [],
    },
    "vip": {"address": None, "holder": None, "answers": None, "problem": None},
    "ledger": {**FORMED["ledger"], "synchronised_with": []},
    "nodes": [{**FORMED["nodes"][1], "role": None, "k3s": "absent"}],
    "health": [
        {
            "code": "MESH-3102",
            "severity": "warning",
            "message": "no seed answers",
            "fix": "check p2p.meshd.seeds",
            "observed": [],
            "nodes": [],
        }
    ],
    "headline": {
        "tone": "wait",
        "title": "The machines are discovering each other.",
        "detail": "1 machine is reachable, and 3 must agree.",
        "then": None,
        "until_ms": None,
    },
}

ENTRIES: list[Json] = [
    {
        "author": "12D3KooWBBBB2222",
        "name": "n2",
        "key": "node/12D3KooWRBhwfeP2Y4TCx1SM6s9rUoHhR5STiGwxBhgFRcw3UERE/facts",
        "seq": 7,
        "stamp_ms": 1_790_000_000_000,
        "age_s": 75.2,
        "size": 412,
        "signature": "valid",
        "value": {"name": "n2", "cpus": 4},
    },
    {
        "author": "12D3KooWAAAA1111",
        "name": "n1",
        "key": "genesis/1/claim",
        "seq": 1,
        "stamp_ms": 1_790_000_000_000,
        "age_s": None,
        "size": 2100,
        "signature": "valid",
        "value": "a1b2",
    },
]

EVENTS: list[Json] = [
    {"number": 1, "wall_ms": 1_000, "kind": "started", "text": "meshd 0.1.0"},
    {"number": 2, "wall_ms": 32_503_680_000_000, "kind": "role_decided", "text": "worker"},
]


EXPLANATION: Json = {
    "api_version": "meshd/v1",
    "kind": "Explanation",
    "topic": "role",
    "node": {"id": "12D3KooWAAAA1111", "name": "n1"},
    "answer": "control-plane",
    "causes": [
        {
            "subject": "seats",
            "text": "3 in the control plane; 5 machines may vote, 3 must agree",
            "fulfilled": None,
            "settings": [
                {"key": "p2p.auto.ha.master_nodes", "value": "2", "place": "/oem/90_custom.yaml:14"}
            ],
            "entries": [],
            "record": None,
        },
        {
            "subject": "plan",
            "text": "generation 1: seat 2 of 3; control plane n2, n1, n3",
            "fulfilled": True,
            "settings": [],
            "entries": [
                {
                    "key": "genesis/1/claim",
                    "author": "n2",
                    "author_id": "12D3KooWBBBB2222",
                    "seq": 1,
                    "stamp_ms": 1_790_000_000_000,
                }
            ],
            "record": {
                "key": "genesis/1/claim",
                "round": 1,
                "proposer": "n2",
                "signers": ["n1", "n2", "n3"],
            },
        },
        {
            "subject": "k3s",
            "text": "starting \x1b[31m",
            "fulfilled": False,
            "settings": [],
            "entries": [],
            "record": None,
        },
    ],
    "waiting_for": "k3s on this node to become ready",
    "would_change_if": ["all machines start afresh with a new token"],
}


PLAN: Json = {
    "api_version": "meshd/v1",
    "kind": "Plan",
    "formed": True,
    "works": True,
    "answer": "the cluster works, with 2 of 3 servers; it cannot lose a server",
    "servers": 3,
    "healthy": 2,
    "bears": 0,
    "changes": [{"subject": "address", "text": "10.0.0.50 moves from n1 to n2"}],
    "nodes": [
        {
            "id": "12D3KooWBBBB2222",
            "name": "n2",
            "node_name": "n2-bbbb2222",
            "role": "control-plane",
            "then": "control-plane",
            "state": "alive",
            "k3s": "ready",
            "bears": None,
            "unfit": None,
        },
        {
            "id": "12D3KooWAAAA1111",
            "name": "n1",
            "node_name": "n1-aaaa1111",
            "role": "control-plane",
            "then": None,
            "state": "alive",
            "k3s": "ready",
            "bears": 0,
            "unfit": None,
        },
    ],
}


RESET: Json = {
    "kind": "Reset",
    "cluster_id": "c1" * 16,
    "epoch": 1,
    "node": "n3",
    "dead": ["n1", "n2"],
    "rejoin": [],
    "addresses": [["n3", "10.0.0.13", "10.0.0.13"]],
    "vip_problem": None,
    "alive": ["cell-1"],
    "database_bytes": 3_250_586,
    "database_written_s_ago": 125,
    "begun": False,
}


EXCLUSION: Json = {"node": "n1", "changed": ["n9"], "excluded": ["n8", "n9"]} | {
    "voting": ["n1", "n2", "n3"],
    "lacking": ["n2", "n3"],
    "quorum": 3,
    "machines_max": 5,
}


TOKEN: Json = {
    "token": f"meshd1{'q' * 89}",
    "number": 0,
}

ROTATION: Json = {
    "number": 1,
    "token": TOKEN["token"],
    "stay": ["cell-1", "n1", "n2"],
    "away": ["cell-1"],
    "left_out": {"n9": "it has no Node in Kubernetes"},
    "newest": {"name": "cell-1", "since": "2026-12-20T08:00:00Z"},
    "older": [],
}

STOLEN: Json = {"again": False, "kubernetes": True, "remains": "MESH-4054"}


class FakeDaemon:
    """A fake daemon that serves `status`, which is a value or a function that returns one."""

    def __init__(self) -> None:
        self.status: Json | Callable[[], Json] = FORMED
        self.requests: list[str] = []
        self.broken: int | None = None
        self.sources: Json = {"file": None, "sealed": []}
        self.posted: list[Json] = []
        self.refuses: Json | None = None  # If set, the error response to every POST.
        self.progress: list[Json] = []  # Reset progress, one item per poll; the last one repeats.

    def answer(self, path: str) -> object:
        """Return the body for a path with its query."""
        self.requests.append(path)
        if path in ("/v1/status", "/v1/bootstrap/reset"):
            found = self.status if path.endswith("status") else self._next_reset_progress
            return found() if callable(found) else found
        sources = {"api_version": "meshd/v1", "kind": "KubeconfigSources"} | self.sources
        events = {"api_version": "meshd/v1", "kind": "Events", "events": EVENTS}
        told = {
            "token": TOKEN,
            "maintenance": {"pending": [], "results": [], "progress": None},
            "events": events,
            "kubeconfig": sources,
            "past": PAST,
            "picture": PICTURE,
            "workloads": {"state": "known", "workloads": []},
        }
        if (kind := path.partition("?")[0].removeprefix("/v1/")) in told:
            return told[kind]
        if path.startswith(("/v1/explain/", "/v1/plan")):
            if path.endswith("=x9"):
                return {"error": "'x9' names no node; known nodes: n1, n2"}
            return PLAN if path.startswith("/v1/plan") else EXPLANATION
        key = path.partition("?key=")[2]  # For `ledger get`.
        entries = [one for one in ENTRIES if key in ("", one["key"].replace("/", "%2F"))]
        return {"api_version": "meshd/v1", "kind": "LedgerEntries", "entries": entries}

    def _next_reset_progress(self) -> Json:
        return self.progress.pop(0) if len(self.progress) > 1 else self.progress[0]


class _Server(socketserver.ThreadingUnixStreamServer):
    daemon_threads = True


@contextmanager
def running(run_dir: Path, name: str = "meshd.sock") -> Iterator[FakeDaemon]:
    """Run a fake daemon in a thread; its socket is `run_dir`/`name`."""
    daemon = FakeDaemon()

    def answer(request: BaseHTTPRequestHandler) -> None:
        body = json.dumps(daemon.answer(request.path)).encode()
        if daemon.broken is not None:
            body = b'{"error": "out of order"}'
        elif "event-stream" in request.headers["Accept"]:
            lines = (f"id: {event['number']}\ndata: {json.dumps(event)}\n\n" for event in EVENTS)
            body = "".join(lines).encode()
        request.send_response(daemon.broken or (404 if body.startswith(b'{"error"') else 200))
        request.send_header("Content-Length", str(len(body)))
        request.end_headers()
        request.wfile.write(body)

    def do(request: BaseHTTPRequestHandler) -> None:
        text = request.rfile.read(int(request.headers["Content-Length"]))
        daemon.posted.append(json.loads(text))
        seats = {"seats": ["n1", "n2"], "begun": not daemon.posted[-1].get("dry_run")}
        answers = {"/v1/bootstrap/exclude": EXCLUSION, "/v1/seats": seats, "/v1/token": ROTATION}
        answers["/v1/stolen"] = ROTATION | STOLEN
        answers["/v1/maintenance"] = {"machines": ["n2"], "notes": []}
        answers["/v1/secured"] = {"unsecured": ["n3"]}
        answers["/v1/token/join"] = TOKEN | {
            "limits": "for 5 machines, until Friday 2026-12-25 (UTC)"
        }
        done = answers.get(request.path, RESET)
        body = json.dumps(daemon.refuses or done).encode()
        request.send_response(409 if daemon.refuses else 200)
        request.send_header("Content-Length", str(len(body)))
        request.end_headers()
        request.wfile.write(body)

    # The base class looks up handlers by these names, and logs to stderr by default.
    names = {"do_GET": answer, "do_POST": do, "log_message": lambda *_: None}
    handler = type("Answer", (BaseHTTPRequestHandler,), names)
    with _Server(os.fspath(run_dir / name), handler) as server:
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.02})
        thread.start()
        try:
            yield daemon
        finally:
            server.shutdown()
            thread.join()
