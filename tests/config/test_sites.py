"""Whether servers are together or spread is something that all servers agree on."""

from __future__ import annotations

from tests.config.loading import Load

FILE = "p2p:\n  network_token: TOKEN\n"


def test_only_a_spread_sets_a_machine_apart_from_older_ones(load: Load) -> None:
    silent = load(FILE)
    together, spread = (load(f"{FILE}  meshd:\n    sites: {one}") for one in ("together", "spread"))
    assert "p2p.meshd.sites" not in dict(silent.critical_settings())
    assert silent.settings_hash() == together.settings_hash() != spread.settings_hash()
    assert spread.unusual_settings() == (("p2p.meshd.sites", "spread"),)
