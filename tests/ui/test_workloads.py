"""Workloads on the dashboard: the headline is never healthier than the pods."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from tests.k3s.harness.fakes.pods import Json, pod, waiting
from tests.ui.sample_workloads import workloads_of
from tests.ui.test_page import opened, saved

PULLS = waiting("ImagePullBackOff")
TILLS = [pod("till", number, node=f"n{number}-x") for number in (1, 2)]
BROKEN = [pod(node="n1-x"), *(pod(number=n, node="n2-x", container=PULLS) for n in (1, 2))]
WELL = {"tone": "well", "title": "The cluster is healthy.", "detail": "It can lose 1 server."}
OFF = {"tone": "wait", "title": "n2 is off.", "detail": "The cluster works."}
UNKNOWN = {"state": "unknown", "problem": "k3s is away", "workloads": []}


def archive_with(workloads: Json, headline: Json = WELL) -> Json:
    nodes = {
        name: {"id": name, "name": name, "node_name": f"{name}-x", "site": "n1", "says": "worker"}
        | {"state": "failed" if headline is OFF and name == "n2" else "alive"}
        for name in ("n1", "n2")
    }
    picture = {"by": "n1", "headline": headline, "network": {"id": "shop"}, "nodes": nodes}
    start = {"at_ms": 1_797_500_000_000, "picture": picture}
    past = {"start": start, "changes": [], "events": [], "decisions": []}
    return {"past": past, "explain": {}, "workloads": workloads}


@pytest.mark.parametrize(
    ("told", "tone", "title", "more"),
    [
        (
            archive_with(workloads_of(*TILLS)),
            "well",
            "The cluster is healthy.",
            "can lose 1 server",
        ),
        (
            archive_with(workloads_of(*BROKEN)),
            "bad",
            "Pods are down: till-api (1 of 3 running).",
            "cannot be pulled",
        ),
        (
            archive_with(workloads_of(*TILLS), OFF),
            "wait",
            "n2 is off.",
            "Pods are down: till (1 of 2 running).",
        ),
        (
            archive_with(workloads_of(*BROKEN), OFF),
            "bad",
            "Pods are down: till-api (1 of 3 running).",
            "n2 is off.",
        ),
        (archive_with(UNKNOWN), "open", "The cluster is healthy.", "is unknown: k3s is away."),
        (
            archive_with({**UNKNOWN, "state": "reading"}),
            "open",
            "The cluster is healthy.",
            "Loading workloads",
        ),
    ],
)
def test_the_headline_is_the_worse_of_node_and_pod_health(
    browser: Any, tmp_path: Path, *, told: Json, tone: str, title: str, more: str
) -> None:
    with opened(browser, saved(told, tmp_path)) as page:
        assert (page.get_attribute("body", "class"), page.inner_text("h1")) == (tone, title)
        assert more in page.inner_text(".headline")


def test_each_node_shows_its_workloads(browser: Any, tmp_path: Path) -> None:
    with opened(browser, saved(archive_with(workloads_of(*TILLS, *BROKEN)), tmp_path)) as page:
        shown = [page.locator(f'a[title="{n}"] .pods span').all_inner_texts() for n in ("n1", "n2")]
        assert shown == [["till-api", "till"], ["! till-api \N{MULTIPLICATION SIGN}2", "till"]]
        page.click('a[title="n2"]')
        page.locator("aside h3", has_text="Workloads").wait_for()
        assert page.locator(".runs small").all_inner_texts() == ["0 of 2 running", "1 of 1 running"]


def test_a_name_from_kubernetes_is_text_and_never_a_command(browser: Any, tmp_path: Path) -> None:
    name = f"<img src=x onerror=alert(1)> `rm -r x` {'a' * 200}"
    given = pod(name, kind="<b>", node="n1-x", container=PULLS)
    given["metadata"]["name"] = "odd-0"
    with opened(browser, saved(archive_with(workloads_of(given)), tmp_path), width=390) as page:
        assert page.inner_text("h1") == f"Pods are down: {name} (0 of 1 running)."
        assert page.locator("img").count() == 0
        assert page.locator("code").all_inner_texts() == ["kubectl -n shop describe pod odd-0"]
        assert page.evaluate("document.documentElement.scrollWidth") <= 390


def test_checks_are_listed_and_errors_come_before_warnings(browser: Any, tmp_path: Path) -> None:
    told = archive_with(workloads_of(*TILLS))
    told["past"]["start"]["picture"] |= {
        "checks": {
            "scheduler": {"state": "ok", "message": "it runs"},
            "dns": {"state": "failing", "message": "no answer"},
        },
        "health": {
            code: {"code": code, "severity": severity, "message": "m"}
            for code, severity in (("MESH-6036", "warning"), ("MESH-5050", "error"))
        },
    }
    with opened(browser, saved(told, tmp_path)) as page:
        assert page.locator(".runs .bad span").all_inner_texts() == ["no answer"]
        assert page.locator("article small").all_inner_texts() == ["MESH-5050", "MESH-6036"]


def test_a_lost_server_comes_first_and_evidence_is_text(browser: Any, tmp_path: Path) -> None:
    told = archive_with(workloads_of(*BROKEN), OFF)
    picture = told["past"]["start"]["picture"]
    picture["nodes"]["n2"]["role"] = "control-plane"
    finding = {"code": "MESH-5070", "severity": "error", "message": "m"}
    picture["health"] = {"one": finding | {"observed": ["kubelet on n1: <b>`x y`"]}}
    with opened(browser, saved(told, tmp_path)) as page:
        assert (page.get_attribute("body", "class"), page.inner_text("h1")) == ("bad", "n2 is off.")
        assert "Observed: kubelet on n1: <b>`x y`" in page.inner_text("aside")
