"""Derive health findings about this machine's Node and API, and k3s' last error. Pure.

Invariant: each finding quotes its source, and the normal stages of a k3s start produce none.
"""

from __future__ import annotations

from collections.abc import Iterator

from msgspec import structs

from meshd.domain.text import join_names
from meshd.k3s.client.logs import explain_exit, find_known_error, quote_line, redacted
from meshd.k3s.monitor.crash_loop import STABLE_RUN_S
from meshd.k3s.monitor.probes import PollResult
from meshd.k3s.reconcile.state import Exit
from roles import Finding

WARNING_AFTER_S = 30.0
ERROR_AFTER_S = 120.0
"""A warning becomes an error after this long, the time the status headline allows for a start."""

_CHECKS_QUOTED = 4


class Diagnosis:
    """Tracker that turns successive observations of the local k3s into findings.

    `last_error` is set when k3s crash-loops. It stays, even while k3s is stopped, until k3s works.

    Args:
        has_flannel: k3s' default network plugin is not disabled in this machine's configuration.
        stretch: the slowdown factor for timeouts on this machine.
    """

    def __init__(self, *, has_flannel: bool, stretch: float = 1.0) -> None:
        self._has_flannel, self._stretch = has_flannel, stretch
        self._since: dict[str, float] = {}  # When each finding code first appeared.
        self.findings: tuple[Finding, ...] = ()
        self.last_error = ""

    def clear(self) -> None:
        """Clear the findings, because k3s is not meant to run on this machine."""
        self._since, self.findings = {}, ()

    def update(self, seen: PollResult, now: float, *, is_ready: bool, runs_s: float) -> None:
        """Update the findings. `runs_s` is how long k3s has run without becoming ready."""
        if is_ready or runs_s >= STABLE_RUN_S:
            self.last_error = ""
        elif seen.is_crash_loop and seen.process.last_exit is not None:
            self.last_error = describe_exit(seen.process.last_exit)
        found = [*self._about_node(seen), *_about_api(seen)]
        self._since = {one.code: self._since.get(one.code, now) for one in found}
        self.findings = tuple(self._graded(found, now))

    def _graded(self, found: list[Finding], now: float) -> Iterator[Finding]:
        for one in found:
            lasts_s = (now - self._since[one.code]) / self._stretch
            needs_person = one.code == "MESH-5071" and not self._has_flannel
            if lasts_s >= ERROR_AFTER_S:
                yield one
            elif lasts_s >= WARNING_AFTER_S or needs_person:
                yield structs.replace(one, severity="warning")

    def _about_node(self, seen: PollResult) -> Iterator[Finding]:
        if not seen.conditions:
            return
        name, first = seen.node_name, seen.conditions[0]
        observed = tuple(one.quote(name) for one in seen.conditions)
        describe = f"on a server, `k3s kubectl describe node {name}` shows the Node's events"
        if first.kind != "Ready":
            kinds = join_names(one.kind for one in seen.conditions)
            text = f"this machine's Node reports {kinds}, so it may get no new pods"
            yield Finding(
                code="MESH-5076", severity="warning", text=text, fix=describe, observed=observed
            )
        elif first.lacks_network_plugin:
            text = "this machine's Node is NotReady: it has no working network plugin (CNI)"
            yield Finding(code="MESH-5071", text=text, fix=self._cni_fix(name), observed=observed)
        else:
            text = "this machine's Node is NotReady, although the API responds"
            yield Finding(code="MESH-5070", text=text, fix=describe, observed=observed)

    def _cni_fix(self, name: str) -> str:
        pods = f"`k3s kubectl get pods -A --field-selector spec.nodeName={name}` on a server"
        if self._has_flannel:
            return f"search k3s' log for flannel. If you use another plugin, {pods} shows its pod"
        return (
            "flannel is disabled, so install your network plugin, such as Cilium or Calico. If "
            f"you have done so, {pods} shows whether its pod runs"
        )


def _about_api(seen: PollResult) -> Iterator[Finding]:
    if seen.server is not None and seen.server.failed_checks:
        yield Finding(
            code="MESH-5074",
            text="the Kubernetes API on this machine is running, but fails its readiness checks",
            observed=tuple(
                f"/readyz on {seen.node_name}: {redacted(line)}"
                for line in seen.server.failed_checks[:_CHECKS_QUOTED]
            ),
        )


def describe_exit(last: Exit) -> str:
    """Return the k3s log line that explains an exit, or else a description of the exit."""
    known = next((line for line in reversed(last.lines) if find_known_error([line])), None)
    return quote_line(known) if known else explain_exit(last.code, last.signal, last.lines).text
