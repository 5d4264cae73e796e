"""A laptop, and machines with Debian's sshd and sudo but without meshd, on one closed LAN."""

from __future__ import annotations

import json
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from meshd.host.launcher import meshd_command
from simulations.lab.node import pods, stock_k3s
from tests.lab.harness.real_k3s import real_k3s
from tests.services.machine import Machine, machines
from tests.services.test_real_k3s import LONG_S, STICK, K3sMachine
from tests.services.test_services import write_wrapper

VIP = "10.88.0.50"
FAKE_K3S = f"env STANDIN_PROMOTE_INTERVAL_S=0.5 {sys.executable} -m simulations.fake_k3s"
_SET_UP = """set -e
get='apt-get --quiet=2 install --yes --no-install-recommends openssh-server sudo'
$get || { apt-get --quiet=2 update && $get; }
# In these containers logind holds a login up while it stops the last one's user manager.
sed -i /pam_systemd/d /etc/pam.d/common-session
rm -rf /root/.ssh /root/.kube
ssh-keygen -q -N '' -t ed25519 -f /root/.ssh/id_ed25519
cp /root/.ssh/id_ed25519.pub /root/.ssh/authorized_keys
echo "10.88.0.* $(cat /etc/ssh/ssh_host_ed25519_key.pub)" >/root/.ssh/known_hosts
for user in operator2 guest; do
  useradd --create-home --shell /bin/bash --password '*' $user
  install -D -m 644 /root/.ssh/id_ed25519.pub /home/$user/.ssh/authorized_keys
  echo 'echo a profile that talks' >/home/$user/.bashrc
done
echo 'operator2 ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/operator2
echo 'guest ALL=(ALL) ALL' >/etc/sudoers.d/guest
echo 127.0.0.1 localhost m1 m2 m3 m4 m5 m6 m7 >/etc/hosts
"""
_KUBELET = """apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
cgroupDriver: cgroupfs
"""


class FakeMachine(Machine):
    """A machine on which the fake k3s is installed."""

    def create_disk(self) -> None:
        super().create_disk()
        write_wrapper(self.root / "usr/local/bin/k3s", FAKE_K3S)


class StockMachine(K3sMachine):
    """A machine on which a real k3s is installed, and runs without flags."""

    def create_disk(self) -> None:
        super().create_disk()
        found, binaries = real_k3s(), self.root / "usr/local/bin"
        runtime = pods.find_runtime(found["k3s"], found["images"], stock=True)
        agent = self.root.parent / "var/lib/rancher/k3s/agent"
        shutil.rmtree(agent)
        shutil.rmtree(self.root / "etc/cni")
        stock_k3s.provision_agent(agent, runtime)
        (agent / "etc/kubelet.conf.d").mkdir()
        (agent / "etc/kubelet.conf.d/50-container.conf").write_text(_KUBELET)
        own = [*(found["k3s"].parent / "cni").glob("*")]
        for name in (*pods.PLUGINS, "bandwidth"):
            (binaries / name).symlink_to(Path(runtime.plugins, name))
        for plugin in own:
            (binaries / plugin.name).symlink_to(plugin)
        for name in ("k3s", "kubectl"):
            (binaries / name).unlink(missing_ok=True)
            (binaries / name).symlink_to(f"{STICK}/k3s")
        (self.root / "etc/resolv.conf").unlink(missing_ok=True)
        (self.root / "etc/resolv.conf").write_text("nameserver 10.88.0.1\n")
        with (self.root / "etc/as-a-machine").open("a") as script:
            script.write("ip route replace default via 10.88.0.1\n")  # Nothing has that address.


@dataclass(frozen=True)
class Site:
    """The machines, which the laptop's ssh knows as n1, n2 and so on."""

    laptop: Machine
    hosts: list[Machine]

    def type(self, line: str, code: int = 0) -> str:
        """Type a line on the laptop, check its exit code, and return all that it printed."""
        done = self.laptop.run(f"cd /root; exec 2>&1; {line}", LONG_S)
        print(f"$ {line}\n{done.stdout[-6000:]}", flush=True)  # noqa: T201  # Shown on failure.
        assert done.returncode == code, "".join(one.log() for one in self.hosts if one.is_on())
        return done.stdout

    def status(self, host: str = "n1") -> dict[str, Any]:
        done = self.laptop.run(f"meshd status -o json --via {host}")
        assert done.stdout, done.stderr + self.hosts[int(host[1:]) - 1].log()
        return json.loads(done.stdout)

    def edit(self, old: str, new: str) -> None:
        """Edit meshd.yaml on the laptop."""
        file = self.laptop.root / "root/meshd.yaml"
        assert old in file.read_text()
        file.write_text(file.read_text().replace(old, new))


@contextmanager
def site_of(count: int, package: Path, kind: type[Machine] = FakeMachine) -> Iterator[Site]:
    """Yield running machines, and a laptop that has meshd's command and its package."""
    with machines(count + 1, kind) as (*hosts, laptop):
        laptop.run_offline(_SET_UP)
        changed = ["etc/ssh", "etc/systemd/system", "etc/pam.d", "home", "root", "usr"]
        upper = laptop.root.parent / "upper"
        changed += [f"etc/{one.name}" for one in upper.glob("etc/sudo*")]
        changed += ["etc/passwd", "etc/group", "etc/shadow", "etc/hosts"]
        files = [one for name in changed for one in (upper / name, *(upper / name).rglob("*"))]
        files = [one for one in files if one.is_symlink() or one.is_file()]
        names = [one.relative_to(upper) for one in files if one.name != "hardware.conf"]
        for one in hosts:
            copy = ["cp", "-a", "--parents", "--remove-destination", *names, one.root]
            subprocess.run(copy, cwd=upper, check=True)
        aliases = (f"Host n{n}\nHostName 10.88.0.{10 + n}\n" for n in range(1, count + 1))
        (laptop.root / "root/.ssh/config").write_text("".join(aliases))
        write_wrapper(laptop.root / "usr/local/bin/meshd", shlex.join(meshd_command()))
        shutil.copy(package, laptop.root / "root")
        laptop.disks = ()
        for one in (*hosts, laptop):
            one.boot()
        yield Site(laptop, hosts)


def newer_build(package: Path, directory: Path) -> str:
    """Write the package again as a later build, and return its version."""
    _, old, rest = package.name.split("_")
    new, root = f"{old.partition('+')[0]}+20991231000000.h00000000", directory / "unpacked"
    subprocess.run(["dpkg-deb", "--raw-extract", package, root], check=True)
    (tree,) = root.glob("usr/lib/meshd/*/app")
    for file in (root / "DEBIAN/control", tree / "meshd/_bundled/version"):
        file.write_text(file.read_text().replace(old, new))
    built = directory / f"meshd_{new}_{rest}"
    subprocess.run(["dpkg-deb", "-Znone", "--build", root, built], check=True)
    return new
