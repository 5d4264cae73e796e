"""Time `meshd deploy` beside machines that have meshd and its file already.

Usage: MESHD_K3S_BIN=… python -m tests.services.remote.deploy_bench PACKAGE
"""

from __future__ import annotations

import shutil
import sys
import time
from pathlib import Path

from tests.services.adoption.test_adopt import install_meshd
from tests.services.remote.site import VIP, StockMachine, site_of


def time_prepared(package: Path) -> float:
    with site_of(3, package, StockMachine) as site:
        install_meshd(site, package)
        site.laptop.check_output(f"meshd config init /root/meshd.yaml --nodes 3 --vip {VIP}")
        for one in site.hosts:
            shutil.copy(site.laptop.root / "root/meshd.yaml", one.root / one.file[1:])
        began = time.monotonic()
        for one in site.hosts:
            one.check_output("systemctl --no-block restart meshd")
        for one in site.hosts:
            one.wait_for("meshd wait --for ready")
        return time.monotonic() - began


def time_deploy(package: Path) -> float:
    with site_of(3, package, StockMachine) as site:
        began = time.monotonic()
        site.laptop.check_output(f"cd /root; meshd deploy n1 n2 n3 --vip {VIP}")
        return time.monotonic() - began


if __name__ == "__main__":
    for _ in range(3):
        prepared_s, deploy_s = (run(Path(sys.argv[1])) for run in (time_prepared, time_deploy))
        print(f"prepared {prepared_s:.1f} s, deploy {deploy_s:.1f} s", flush=True)  # noqa: T201
