"""The package needs nothing from a machine but its kernel: it runs in a root with only busybox."""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.services.test_package import package
from tests.timeouts import WAIT_MAX_S

__all__ = ["package"]

pytestmark = pytest.mark.lab_long

K3S = """#!/bin/sh
case "$1" in
--version) echo "k3s version v1.34.1+k3s1 (060e3ab1)" ;;
server) echo "$@" "preloads $LD_PRELOAD" >/started; exec sleep 1000 ;;
esac
"""

ENTER = """
ip link set lo up
ip link add lan type veth peer name far
ip address add 10.88.0.11/24 dev lan
ip link set far up
ip link set lan up
mount -t proc proc "$1/proc"
mount --rbind /dev "$1/dev"
exec chroot "$1" /bin/env -i PATH=/usr/local/bin:/usr/bin:/bin HOME=/root sh -euc "$2"
"""

START_K3S = """
meshd config init /etc/meshd/config.d/meshd.yaml --k3s none \
    --control-plane 1 --nodes 1 --vip 10.88.0.50
meshd config validate
meshd daemon >/log 2>&1 &
meshd k3s-supervisor >>/log 2>&1 &
until [ -e /started ]; do sleep 0.2; done
meshd status || [ $? = 1 ]
"""


@pytest.fixture
def root(package: Path) -> Iterator[Path]:
    """A root on a real disk with busybox and the package, unpacked without maintainer scripts."""
    busybox = shutil.which("busybox")
    if os.geteuid() != 0 or busybox is None:
        pytest.skip("needs root, and busybox (`scripts/setup package`)")
    made = Path(tempfile.mkdtemp(prefix="meshd-root-", dir="/var/tmp"))
    for folder in ("bin", "dev", "etc/meshd/config.d", "proc", "root", "tmp", "usr/local/bin"):
        (made / folder).mkdir(parents=True)
    shutil.copy(busybox, made / "bin/busybox")
    if subprocess.run(["chroot", made, "/bin/busybox", "true"], check=False).returncode != 0:
        pytest.skip("this busybox needs a C library: busybox-static does not")
    subprocess.run(["chroot", made, "/bin/busybox", "--install", "-s", "/bin"], check=True)
    subprocess.run(["tar", "-C", made, "-xf", package.with_suffix(".tar.zst")], check=True)
    (made / "usr/local/bin/k3s").write_text(K3S)
    (made / "usr/local/bin/k3s").chmod(0o755)
    yield made
    shutil.rmtree(made)


def run_in_root(root: Path, script: str) -> str:
    """Run a script in the root, in its own network and PID namespaces, and return its output."""
    alone = ["unshare", "--mount", "--net", "--pid", "--uts", "--fork", "--kill-child"]
    done = subprocess.run(
        [*alone, "sh", "-euc", ENTER, "sh", str(root), script],
        capture_output=True,
        text=True,
        check=False,
        timeout=4 * WAIT_MAX_S,
    )
    log = root / "log"
    assert done.returncode == 0, (done, log.read_text()[-2000:] if log.exists() else "")
    return done.stdout


def test_k3s_is_started_where_there_is_no_c_library(root: Path) -> None:
    assert "10.88.0.11" in run_in_root(root, START_K3S)
    assert "--tls-san=10.88.0.50" in (root / "started").read_text()


def test_the_hosts_ld_so_preload_does_not_apply_to_meshd(root: Path) -> None:
    (root / "other").mkdir()
    for library in ("libc.so.6", "libssl.so.3", "own.so"):
        (root / "other" / library).write_text("of another C library")
    (root / "etc/ld.so.preload").write_text("/other/own.so\n")
    variables = "LD_PRELOAD=/other/own.so LD_AUDIT=/other/own.so LD_LIBRARY_PATH=/other"
    assert run_in_root(root, f"{variables} meshd --version 2>&1").startswith("meshd ")

    more = "k3s:\n  env:\n    LD_PRELOAD: /other/own.so\n"
    (root / "etc/meshd/config.d/more.yaml").write_text(f"#cloud-config\n{more}")
    run_in_root(root, f"export {variables}\n{START_K3S}")
    assert "preloads /other/own.so" in (root / "started").read_text()
