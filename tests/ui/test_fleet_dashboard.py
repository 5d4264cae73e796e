"""The fleet dashboard in a real browser, served by a real server.

With MESHD_PICTURES=DIR, screenshots are saved in that directory.
"""

from __future__ import annotations

import os
import random
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import msgspec
import pytest

from meshd.cli.diagnose.ui_proxy import DashboardServer
from meshd.fleet.inventory.clusters import read_inventory, slug_of
from meshd.fleet.report import (
    NAME_MAX,
    NUMBER_MAX,
    Check,
    Headline,
    HealthProblem,
    Link,
    Machine,
    NextAction,
    Report,
    Sender,
    Topology,
    Vip,
    pack,
)
from meshd.fleet.server.auth import Access
from meshd.fleet.state import DAY_MS, HOUR_MS, MINUTE_MS, Fleet
from meshd.fleet.store import Store
from meshd.host.clock import read_moment
from simulations.fleet_reports import FakeCluster, fake_clusters, inventory_csv
from tests.fleet.loopback_server import server_process
from tests.timeouts import WAIT_MAX_S
from tests.ui.conftest import violations
from tests.ui.test_reconnect import StreamingDaemon

SHOPS = fake_clusters(200)
SILENT, STALLED, RECOVERING = SHOPS[1:4]
FORMING = SHOPS[5]
UNLISTED = FakeCluster('<img src=x onerror="document.title=1">\u202e' + "W" * 80)


def nonsense(report: Report) -> Report:
    """Return a report that matches the schema but has nonsensical values."""
    text = "<b>W\n\u202e" + "W" * 990
    texts = dict.fromkeys(("name", "says", "role", "k3s", "ip", "software", "k3s_version"), text)
    numbers = dict.fromkeys(("memory_mib", "disk_gib", "booted_ms"), NUMBER_MAX)
    nodes = {
        "__proto__": Machine(state="alive", site="constructor", **texts, **numbers),
        "\n": Machine(name="", state=text),
        "dead": Machine(state="failed", **texts),
    }
    picture = Topology(
        by="constructor",
        at_ms=NUMBER_MAX,
        headline=Headline(tone="well", title=text, detail=text),
        nodes=nodes,
        next=NextAction(text=text, at_ms=1),
        links={"__proto__ nobody": Link(relays=("toString",), rtt_ms=NUMBER_MAX), "": Link()},
        vip=Vip(address=text, holder="__proto__"),
        health={"": HealthProblem(code="constructor", severity=text, message=text)},
        checks={"__proto__": Check(state=text, message=text)},
    )
    return msgspec.structs.replace(report, picture=picture, certificate_end_ms=NUMBER_MAX)


def write_a_month(folder: Path) -> None:
    """Write the inventory, and the database of a server that has run for a month."""
    (folder / "shops.csv").write_text(inventory_csv(SHOPS))
    now, draw = read_moment().wall_ms, random.Random(1)
    said = [(now - 25 * DAY_MS, one, "well", {}) for one in SHOPS[:-1] if one != FORMING]
    for shop in (SILENT, RECOVERING, *draw.sample(SHOPS[6:-1], 20)):
        then = now - draw.randint(4 * DAY_MS, 24 * DAY_MS)
        said += [(then, shop, "recovering", {}), (then + 11 * MINUTE_MS, shop, "well", {})]
    said += [(now - 3 * DAY_MS, one, "well", {"k3s": "v1.34.2+k3s1"}) for one in SHOPS[::40]]
    said += [
        (now - 26 * HOUR_MS, SILENT, "well", {}),
        (now - 40 * MINUTE_MS, STALLED, "stalled", {}),
    ]
    scenes = {STALLED: "stalled", RECOVERING: "recovering", SHOPS[4]: "recovered"}
    scenes[FORMING] = "forming"
    for at, shop in enumerate((*SHOPS[:-1], UNLISTED)):
        more: dict[str, Any] = {} if at % 40 else {"k3s": "v1.34.2+k3s1"}
        more |= {"backup_age_ms": 4 * DAY_MS} if at in (20, 133) else {}
        said += [(now, shop, scenes.get(shop, "well"), more)] * (shop != SILENT)
    listed = read_inventory((folder / "shops.csv").read_bytes()).clusters
    fleet = Fleet((), listed, now_ms=now - 25 * DAY_MS)
    for at_ms, shop, scene, more in sorted(said, key=lambda one: one[0]):
        report = shop.report(at_ms, scene, **more)
        if scene == "stalled":
            message = "k3s' certificates on this machine expire, see `meshd doctor`"
            health = {"one": HealthProblem(code="MESH-5036", severity="warning", message=message)}
            picture = msgspec.structs.replace(report.picture, health=health)
            report = msgspec.structs.replace(report, picture=picture)
        report = nonsense(report) if shop == UNLISTED else report
        fleet.apply_report(
            Sender(key=shop.name.encode(), may_join=True), report, pack(report), at_ms
        )
    silent = fleet.clusters[slug_of(SILENT.name)]
    fleet._set_state(silent, "silent", "", silent.heard_ms)
    with closing(Store(folder, create=True)) as store:
        store.save(*fleet.unsaved())


@pytest.fixture(scope="module")
def access(browser: Any, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Access]:
    folder = tmp_path_factory.mktemp("fleet")
    write_a_month(folder)
    with server_process(folder, "--clusters", str(folder / "shops.csv"), "--every", "1h") as (
        _,
        found,
    ):
        yield found


@contextmanager
def opened(browser: Any, url: str, width: int = 1400, **options: Any) -> Iterator[Any]:
    size = {"width": width, "height": 860}
    context = browser.new_context(viewport=size, reduced_motion="reduce", **options)
    context.set_default_timeout(WAIT_MAX_S * 1000)
    page, errors = context.new_page(), list[object]()
    page.on("pageerror", errors.append)
    page.goto(url)
    page.wait_for_selector("h1")
    yield page
    context.close()
    assert errors == []


@pytest.mark.parametrize(
    ("width", "theme"),
    [
        (390, "dark"),
        (1400, "light"),
        pytest.param(390, "light", marks=pytest.mark.lab_long),
        pytest.param(1400, "dark", marks=pytest.mark.lab_long),
    ],
)
def test_the_dashboard_fits_the_screen_and_is_accessible(
    browser: Any, access: Access, width: int, theme: str
) -> None:
    shops = {"silent": SILENT, "stalled": STALLED, "recovering": RECOVERING, "new": SHOPS[-1]}
    views = {"all": "", **{name: f"?shop={slug_of(one.name)}" for name, one in shops.items()}}
    found = []
    with opened(browser, access.link, width, color_scheme=theme, bypass_csp=True) as page:
        for name, query in views.items():
            page.goto(access.url + query)
            page.wait_for_selector("aside")
            if folder := os.environ.get("MESHD_PICTURES"):
                page.screenshot(path=f"{folder}/{name}-{width}-{theme}.png", full_page=True)
            assert page.evaluate("document.documentElement.scrollWidth") <= width
            assert "`" not in page.inner_text("body")
            found += [(name, *one) for one in violations(page)]
    assert found == []


def test_the_link_opens_the_overview_and_one_click_a_silent_clusters_map(
    browser: Any, access: Access
) -> None:
    with opened(browser, access.link) as page:
        assert page.url == access.url
        assert page.inner_text("h1") == f"{STALLED.name} needs attention."
        assert page.locator(".region li").count() == 201
        assert page.locator("img").count() == 0
        assert page.inner_text(".region:last-child bdi").startswith("<img src=x")
        assert "Ring “early”, for 3 days: no fault." in page.inner_text("aside")
        assert "1 is recovering or in maintenance. 1 is forming." in page.inner_text(".headline")
        assert f"{SHOPS[20].name} (4 days)" in page.inner_text("aside")
        page.click(f".rows a:has-text('{SILENT.name}')")
        page.wait_for_selector(".map")
        assert page.inner_text("h1") == "Unreachable for 26 h."
        assert page.locator(".map li").count() == 5
        assert page.get_attribute(".call", "href") == "tel:01134960001"
        assert "ssh root@shop-2" in page.inner_text("aside")
        page.click(".map a[title=n4]")
        page.wait_for_selector("dd:text('10.0.0.14')")
        page.click("text=All clusters")
        page.fill("[type=search]", SHOPS[50].name.upper())
        page.wait_for_selector("text=1 cluster found")
        assert SHOPS[50].name in page.inner_text(".rows")


@pytest.mark.parametrize("width", [390, 1400])
def test_a_nonsensical_report_breaks_no_page(browser: Any, access: Access, width: int) -> None:
    with opened(browser, access.link, width) as page:
        page.locator(".region:last-child li a").click()
        page.locator(".map li a").last.click()
        page.wait_for_selector("dt:text('State')")
        assert page.evaluate("document.documentElement.scrollWidth") <= width
        assert "Checks" in page.locator("aside h2").all_text_contents()
        assert "\u202e" not in page.inner_text("body")
        assert max(map(len, page.locator("aside h2").all_inner_texts())) <= NAME_MAX


def test_a_cluster_dashboard_links_to_the_fleet_dashboard(browser: Any, access: Access) -> None:
    daemon = StreamingDaemon()
    daemon.change({"network": {"fleet_url": access.url}})
    with DashboardServer({"": lambda: daemon}) as ui, opened(browser, access.link) as page:
        threading.Thread(target=ui.serve_forever, daemon=True).start()
        page.goto(ui.link.replace("127.0.0.1", "localhost"))  # A different site, as in production.
        page.click("text=All clusters")
        page.wait_for_selector(".regions")
        assert page.url == access.url
        daemon.stop()
        ui.shutdown()


def test_a_missing_link_or_server_is_reported(browser: Any, access: Access) -> None:
    for url in (access.url, f"{access.url}enter#wrong"):
        with opened(browser, url) as page:
            assert page.inner_text("h1") == "You need a login link."
    with opened(browser, access.link) as page:
        page.context.set_offline(True)
        page.wait_for_selector(".notice:has-text('does not respond')")
        page.context.set_offline(False)
        page.wait_for_selector("body.bad")
        page.goto(f"{access.url}?shop=nowhere")
        assert page.inner_text("h1") == "There is no such cluster."
