"""The dashboard keeps what-if answers, countdowns and each node's k3s state up to date."""

from __future__ import annotations

import json
import threading
from io import BufferedIOBase, BytesIO
from typing import Any

from meshd.cli.diagnose.ui_proxy import DashboardServer
from tests.k3s.harness.fakes.pods import pod
from tests.timeouts import WAIT_MAX_S
from tests.ui.sample_workloads import workloads_of
from tests.ui.test_reconnect import StreamingDaemon

WHY = {
    "answer": "server",
    "causes": [],
    "would_change_if": ["nothing: it is so"],
    "final": "it is so",
}


class PlanningDaemon(StreamingDaemon):
    """A fake daemon that also serves plans and explanations."""

    def __init__(self) -> None:
        super().__init__()
        self.plan = {"works": False, "answer": "the cluster stops", "changes": []}

    def open(self, target: str, accept: str) -> tuple[int, BufferedIOBase]:
        if target.startswith("/v1/plan"):
            return 200, BytesIO(json.dumps(self.plan).encode())  # type: ignore[return-value]
        if target.startswith("/v1/explain"):
            return 200, BytesIO(json.dumps(WHY).encode())  # type: ignore[return-value]
        return super().open(target, accept)


def test_the_dashboard_stays_up_to_date(browser: Any) -> None:
    daemon = PlanningDaemon()
    with DashboardServer({"": lambda: daemon}) as ui:
        threading.Thread(target=ui.serve_forever, daemon=True).start()
        page = browser.new_page()
        page.set_default_timeout(WAIT_MAX_S * 1000)
        page.goto(ui.link)
        page.click('.map a[title="n1"]')
        page.locator("text=This will not change: it is so.").wait_for()
        page.click("text=What if it went down?")
        page.locator("h1", has_text="The cluster stops.").wait_for()

        daemon.change({"nodes": {"aaaa1111": {"node_name": "n1-aaaa"}}})
        daemon.send("workloads", workloads_of(pod("till")))
        page.locator("text=These pods would stop: till (1 of 1).").wait_for()

        daemon.plan = {"works": True, "answer": "the cluster works", "changes": []}
        daemon.set_headline("The cluster runs again.")
        page.locator("h1", has_text="The cluster works.").wait_for()
        page.click("text=Back to live view")
        page.locator("h1", has_text="The cluster runs again.").wait_for()

        now_s = page.evaluate("Date.now()") // 1000
        page.clock.set_fixed_time(now_s)
        until_ms = 1000 * (now_s + 460)
        node = {"state": "failed", "says": "unreachable", "k3s": "ready", "since_ms": 1}
        then = {"then": "n4 takes its place", "until_ms": until_ms}
        daemon.change({"headline": {"title": "n1 is off.", **then}, "nodes": {"aaaa1111": node}})
        page.locator("text=n4 takes its place in 7 min 40 s.").wait_for()
        page.clock.set_fixed_time((until_ms - 459_000) / 1000)
        page.locator("text=n4 takes its place in 7 min 39 s.").wait_for()
        assert "was ready" in page.locator("dl").inner_text()
        page.close()
        daemon.stop()
        ui.shutdown()


def test_the_what_if_view_can_lose_a_whole_site(browser: Any) -> None:
    daemon = PlanningDaemon()
    nodes = daemon.past["start"]["picture"]["nodes"]
    sites = {"here": {"name": "the site of n1"}, "silent": {"name": "the site of r1"}}
    daemon.change({"sites": sites, "nodes": {one: {"site": "here"} for one in nodes}})
    with DashboardServer({"": lambda: daemon}) as ui:
        threading.Thread(target=ui.serve_forever, daemon=True).start()
        page = browser.new_page()
        page.set_default_timeout(WAIT_MAX_S * 1000)
        page.goto(ui.link)
        page.locator("button", has_text="the site of n1").wait_for()
        assert page.locator("button", has_text="the site of r1").count() == 0
        page.click("text=the site of n1")
        page.locator("h1", has_text="The cluster stops.").wait_for()
        assert page.locator(".map li.gone").count() == len(nodes)
        page.close()
        daemon.stop()
        ui.shutdown()
