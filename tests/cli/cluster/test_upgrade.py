"""`meshd upgrade` without a daemon: the steps of a target, and the ConfigMap."""

from __future__ import annotations

import pytest
import yaml

from meshd.cli.cluster.releases import plan_steps
from tests.k3s.harness.release_server import releases

__all__ = ["releases"]

NEWEST = {"v1.34": "v1.34.10+k3s1", "v1.35": "v1.35.7+k3s1", "v1.36": "v1.36.3+k3s1"}
A, B, C = NEWEST.values()


@pytest.mark.parametrize(
    ("given", "current", "steps"),
    [
        ("v1.36", "v1.34.9+k3s1", [A, B, C]),
        ("1.36", A, [B, C]),
        ("v1.35.2+k3s1", "v1.34.1+k3s1", [A, "v1.35.2+k3s1"]),
        ("v1.34.2+k3s1", "v1.34.1+k3s1", ["v1.34.2+k3s1"]),
        ("v1.34..v1.36", "", [A, B, C]),
        (f"{B}, {C}", "v1.34.1+k3s1", [B, C]),
    ],
)
def test_the_newest_patch_comes_before_each_minor_version(given, current, steps) -> None:
    assert plan_steps(given, current, NEWEST.get) == steps


def test_the_config_map_is_printed_on_a_laptop(meshd, releases) -> None:
    for version in NEWEST.values():
        releases.publish(version)
    ran = meshd("upgrade", "--k3s", "v1.34..v1.36", "--window", "Sun 2:00-5:00", "-o", "yaml")
    found = yaml.safe_load(ran.out)
    assert found["metadata"] == {"name": "meshd-maintenance", "namespace": "kube-system"}
    assert found["data"] == {"k3s": f"{A} {B} {C}", "window": "Sun 2:00-5:00"}


@pytest.mark.parametrize(
    "option",
    [
        *(f"--k3s={one}" for one in ("v1.34.2", "", "../x", "v1.99", f"{A},{C}", f"{C}..{A}")),
        *("--window=soon", "--download-rate=fast", "--from=/nowhere", "--cancel"),
    ],
)
def test_bad_input_is_refused(meshd, releases, option, golden) -> None:
    ran = meshd("upgrade", option, "-o", "yaml")
    assert (ran.code, ran.out) == (2, "")
    assert ran.err == golden
