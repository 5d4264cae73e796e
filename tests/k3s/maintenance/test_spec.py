"""The maintenance ConfigMap, and its window."""

from __future__ import annotations

from datetime import datetime

import pytest

from meshd.errors import MeshdError
from meshd.k3s.maintenance.spec import Spec, parse_spec
from meshd.k3s.maintenance.window import parse_window


def test_values_are_read_as_people_write_them() -> None:
    data = {"k3s": "v1.34.2+k3s1,\r\n v1.35.1+k3s1\n", "drain": "True", "window": " "}
    data |= {"download_rate": "2Mbit", "reboots": "when-required"}
    versions = "v1.34.2+k3s1", "v1.35.1+k3s1"
    assert parse_spec(data) == Spec(k3s=versions, drain=True, download_rate=250_000, reboots=True)


@pytest.mark.parametrize(
    ("key", "value"),
    [
        *(("k3s", one) for one in ("stable", "v1.34.2", "https://example.com/k3s", "../x")),
        ("k3s", "v1.34.2+k3s1 v1.36.1+k3s1"),
        ("k3s", "v1.34.2+k3s1 v1.34.1+k3s1"),
        ("k3s", "v1.33.1+k3s1 v1.34.1+k3s1"),
        *(("window", one) for one in ("Sun", "So 2:00-5:00", "2:00-2:00", "2:00-25:00")),
        *(("window", f"2:00-5:00 {zone}") for zone in ("Mars/Base", "/etc/passwd", "Europe")),
        pytest.param("window", "a " * 10_000, id="long"),
        *((key, "x") for key in ("windw", "k3s_source", "signers", "reboots", "retry")),
        ("download_rate", "1kbit"),
    ],
)
def test_a_bad_value_is_refused_with_its_key(key, value, golden) -> None:
    with pytest.raises(MeshdError) as raised:
        parse_spec({key: value})
    assert (raised.value.code, key in raised.value.what) == ("MESH-5083", True)
    assert raised.value.what == golden


@pytest.mark.parametrize(
    ("text", "inside", "outside"),
    [
        ("Sun 02:00-05:00 Europe/Berlin", "2026-12-27T01:00", "2026-12-27T04:00"),
        ("Sun 02:00-05:00 Europe/Berlin", "2026-07-05T00:00", "2026-07-05T03:00"),
        ("sunday 22:00 \N{EN DASH} 2:00", "2026-12-28T01:59", "2026-12-27T01:59"),
        ("Sat-Mon, Wed 00:00-24:00", "2026-12-28T23:59", "2026-12-29T00:00"),
    ],
)
def test_a_window_follows_its_days_and_its_zone(text, inside, outside) -> None:
    times = (datetime.fromisoformat(f"{one}Z").timestamp() * 1000 for one in (inside, outside))
    assert [*map(parse_window(text).is_open, times)] == [True, False]
