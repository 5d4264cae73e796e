"""With a real k3s, a pod that cannot start is shown on a server's and a worker's dashboard."""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from typing import Any

import pytest

from meshd.cli.diagnose.ui_proxy import DashboardServer
from simulations.lab.lifecycle import Lab
from simulations.lab.observe.api_client import has_credentials, server_on
from simulations.lab.observe.overview import client_of
from tests.k3s.harness.fakes.pods import SECRET, Json
from tests.lab.conftest import lab_harness
from tests.lab.harness.real_k3s import needs_k3s, real_k3s
from tests.timeouts import WAIT_MAX_S

pytestmark = [pytest.mark.lab_long, pytest.mark.k3s, needs_k3s]

NOWHERE = "127.0.0.1:1/till-api:1"  # On the machine itself, where nothing listens.
DEAF = {"tcpSocket": {"port": 1}, "periodSeconds": 1, "failureThreshold": 1}
CANNOT = {
    "till-api": ({"image": NOWHERE}, f"its image {NOWHERE} cannot be pulled"),
    "reports": ({"resources": {"requests": {"memory": "4Ti"}}}, "no machine has enough memory"),
    "printer": ({"command": ["/not-there"]}, "its command cannot be started"),
    "scale": ({"livenessProbe": DEAF}, "it keeps exiting"),
}


@pytest.fixture(scope="module")
def built() -> Iterator[Lab]:
    with lab_harness() as bench:
        made = bench.up(nodes=2, control_plane=1, **real_k3s())
        bench.wait_until_complete(made)
        yield made


def deployment(name: str, container: Json) -> Json:
    given = {"name": "main", "env": [{"name": "PASSWORD", "value": SECRET}], **container}
    template = {"metadata": {"labels": {"app": name}}, "spec": {"containers": [given]}}
    spec = {"replicas": 2, "selector": {"matchLabels": {"app": name}}, "template": template}
    return {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name}, "spec": spec}


def test_a_pod_that_cannot_start_is_on_the_page(browser: Any, built: Lab) -> None:
    """`pytest -rP` prints the delay; the target is ten seconds."""
    assert built.record.runtime is not None
    nodes = built.nodes()
    with (
        DashboardServer({f"{one.name}/": partial(client_of, one) for one in nodes}) as ui,
        closing(server_on(next(filter(has_credentials, nodes)))) as server,
    ):
        threading.Thread(target=ui.serve_forever, daemon=True).start()
        context = browser.new_context()
        context.set_default_timeout(WAIT_MAX_S * 1000)
        pages = [context.new_page() for _ in nodes]
        for page, link in zip(pages, (ui.link, ui.link.partition("/n1/")[0] + "/n2/"), strict=True):
            page.goto(link)
            page.locator("h1", has_text="The cluster is healthy.").wait_for()
        for name, (container, reason) in CANNOT.items():
            wanted = deployment(name, {"image": built.record.runtime.pause, **container})
            began = time.monotonic()
            server.post("/apis/apps/v1/namespaces/default/deployments", wanted)
            for what, words in (("named", name), ("with its reason", reason)):
                for page in pages:
                    page.locator("article", has_text=name).filter(has_text=words).wait_for()
                sys.stdout.write(f"{time.monotonic() - began:5.1f} s until {name} is {what}\n")
        for page, node in zip(pages, nodes, strict=True):
            assert page.inner_text("h1").startswith("Pods are down: ")
            assert page.get_attribute("body", "class") == "bad"
            assert SECRET not in str(client_of(node).get("/v1/workloads"))
        context.close()
        ui.shutdown()
