"""A machine with systemd or OpenRC, on which nothing is changed here.

It is this one's own Debian in a container: its root is an overlay over this machine's. What meshd
and k3s keep lies on a real disk, as a node that votes needs it.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
import time
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.patience import PATIENCE_S

ROOT = Path(__file__).parents[2]
_HANGS_AFTER_S = 20.0  # A container that has no first process until then never gets one.
_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


class Machine:
    """One that runs.

    Args:
        folder: on a real disk; `root` below it is the machine's own root.
        network: the name of its network namespace.
    """

    init = "systemd"
    starts = "--boot"
    is_up = "systemctl is-active multi-user.target"
    shows_log = "journalctl --no-pager --lines 60"
    disks: tuple[str, ...] = ("/var/lib/meshd", "/var/lib/rancher")
    fixed: tuple[str, ...] = ()
    """What cannot be written."""
    file = "/etc/meshd/config.d/meshd.yaml"
    within: tuple[str, ...] = ()
    """The command that runs the container's."""
    more: tuple[str, ...] = ()
    """Options for systemd-nspawn."""

    def __init__(self, folder: Path, network: str) -> None:
        self.root = folder / "root"
        self._folder = folder
        self.network = network
        self._process: subprocess.Popen[bytes] | None = None

    def lay(self) -> None:
        """Make its disk."""
        for place in ("root", "upper", "work", *(disk[1:] for disk in self.disks)):
            (self._folder / place).mkdir(parents=True)
        layers = f"lowerdir=/,upperdir={self._folder}/upper,workdir={self._folder}/work"
        mount = ["mount", "-t", "overlay", "-o", layers, "overlay", str(self.root)]
        if subprocess.run(mount, check=False).returncode != 0:
            pytest.skip("no overlay can be mounted over this machine's root")
        for own in (self.root / "etc/systemd/system").glob("*.wants"):
            shutil.rmtree(own)
        # With none, systemd would take this for a first boot, and enable all there is.
        (self.root / "etc/machine-id").write_text(f"{uuid.uuid4().hex}\n")
        (self.root / "etc/hostname").write_text(f"{self._folder.name}\n")
        # Its hardware is this machine's, as is that of all the others.
        own = self.root / "etc/systemd/system/meshd.service.d/hardware.conf"
        own.parent.mkdir()
        own.write_text(f"[Service]\nEnvironment=MESHD_FINGERPRINT={self._folder.name}\n")

    def remove(self) -> None:
        """End all of it; its folder is left."""
        self.cut_power()
        deadline = time.monotonic() + PATIENCE_S
        while self.root.is_mount() and time.monotonic() < deadline:
            # What was killed may still hold it for a moment.
            if subprocess.run(["umount", self.root], check=False, capture_output=True).returncode:
                time.sleep(0.1)
        subprocess.run(["ip", "netns", "delete", self.network], check=False, capture_output=True)

    def boot(self) -> None:
        """Switch it on, and wait until services can be started."""
        binds = [f"--bind={self._folder}{place}:{place}" for place in self.disks]
        binds += [f"--bind-ro={self.root}{place}:{place}" for place in self.fixed]
        with (self._folder / "console").open("ab") as console:
            self._process = subprocess.Popen(
                [
                    *self.within,
                    *("systemd-nspawn", "--quiet", "--register=no", "--keep-unit"),
                    *("--link-journal=no", "--resolv-conf=off", "--capability=CAP_NET_ADMIN"),
                    f"--hostname={self._folder.name}",
                    f"--network-namespace-path=/run/netns/{self.network}",
                    *binds,
                    f"--bind-ro={ROOT}",
                    *self.more,
                    *("--directory", str(self.root), self.starts),
                ],
                stdin=subprocess.DEVNULL,
                stdout=console,
                stderr=console,
            )
        self.wait_for(self.is_up)

    def skip_unless_it_boots(self) -> None:
        """Switch it on and off once. With nothing of meshd in it, a failure is this machine's."""
        try:
            self.boot()
        except pytest.fail.Exception as why:
            pytest.skip(f"no container with {self.init} boots here: {why}")
        self.cut_power()

    def change(self, command: str, *options: str) -> None:
        """Run a line of shell in it while it is off, with this machine's network."""
        inside = ["systemd-nspawn", "--quiet", "--register=no", "--keep-unit", "--link-journal=no"]
        inside += ["--resolv-conf=off", *options, "--directory", str(self.root), "sh", "-c"]
        done = subprocess.run(
            [*inside, command],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, done

    def run(self, command: str, patience_s: float = PATIENCE_S) -> subprocess.CompletedProcess[str]:
        """Run a line of shell in it, as root."""
        return subprocess.run(
            ["nsenter", "--target", str(self._init()), "--all", "sh", "-c", command],
            env={"PATH": _PATH, "HOME": "/root", "LANG": "C.UTF-8"},
            capture_output=True,
            text=True,
            check=False,
            timeout=patience_s,
        )

    def say(self, command: str, patience_s: float = PATIENCE_S) -> str:
        """Return what a line of shell prints; it must end well."""
        done = self.run(command, patience_s)
        assert done.returncode == 0, f"{command}: {done.stdout}{done.stderr}{self.log()}"
        return done.stdout.strip()

    def wait_for(self, command: str) -> None:
        """Wait until a line of shell ends well."""
        deadline = time.monotonic() + PATIENCE_S
        while time.monotonic() < deadline and self._runs():
            if self._init() and self.run(command).returncode == 0:
                return
            time.sleep(0.1)
        pytest.fail(f"in vain: {command}\n{self.log()}")

    def log(self) -> str:
        """Return the end of the machine's own log, or of its console if it is off."""
        if self._init():
            return self.run(self.shows_log).stdout
        console = (self._folder / "console").read_text(encoding="utf-8", errors="replace")
        return f"it is off: {console[-2000:]}"

    def cut_power(self) -> None:
        """End all of it at once."""
        without_init_until = time.monotonic() + _HANGS_AFTER_S
        while self._process is not None and self._process.poll() is None:
            if self._init():
                os.kill(self._init(), 9)
            elif time.monotonic() > without_init_until:
                self._process.kill()
            time.sleep(0.05)

    def wait_until_off(self) -> None:
        """Wait for the end of a shutdown."""
        assert self._process is not None
        self._process.wait(PATIENCE_S)

    def _runs(self) -> bool:
        return self._process is not None and self._process.poll() is None

    def _init(self) -> int:
        """Return the process that is number 1 in there, or 0."""
        assert self._process is not None
        number = self._process.pid
        try:
            children = Path(f"/proc/{number}/task/{number}/children").read_text().split()
        except OSError:
            return 0
        return next((int(child) for child in children if _name(child) == self.init), 0)


class OpenrcMachine(Machine):
    """One with OpenRC, as Debian has it, in the place of systemd."""

    init = "openrc-init"
    starts = "/sbin/openrc-init"
    is_up = 'test "$(rc-status --runlevel)" = default'
    shows_log = "rc-status --all; tail --lines 60 /var/log/meshd.log"

    def lay(self) -> None:
        super().lay()
        packages = self._folder / "packages"
        packages.mkdir()
        wanted = ("openrc", "libeinfo1", "librc1")
        subprocess.run(["apt-get", "-qq", "download", *wanted], cwd=packages, check=True)
        for package in packages.iterdir():
            lay_it = f"dpkg-deb --fsys-tarfile {package} | tar -C {self.root} -x"
            subprocess.run(["sh", "-c", f"{lay_it} --keep-directory-symlink"], check=True)
        for level in ("sysinit", "boot", "default"):
            (self.root / "etc/runlevels" / level).mkdir(parents=True, exist_ok=True)
        own = self.root / "etc/conf.d/meshd"
        own.parent.mkdir(exist_ok=True)
        own.write_text(f"export MESHD_FINGERPRINT={self._folder.name}\n")


class KairosMachine(Machine):
    """One that is laid out as Kairos does it, from an image with meshd in it."""

    disks = ("/etc/rancher", "/usr/local/.meshd", "/var/lib/rancher")
    fixed = ("/etc",)
    file = "/oem/90_custom.yaml"

    def lay(self) -> None:
        super().lay()
        (self.root / "etc/kairos-release").touch()
        (self.root / "etc/rancher").mkdir(exist_ok=True)

    def make_image(self) -> None:
        """Do what the Dockerfile of docs/tutorials/kairos.md does."""
        package = str(self.root / "root/meshd.deb")
        subprocess.run(["dpkg-deb", "--raw-extract", package, str(self.root)], check=True)
        self.change("sh /DEBIAN/postinst configure && rm -r /DEBIAN", "--private-network")

    def boot(self) -> None:
        if not (self.root / "usr/bin/meshd").exists():
            self.make_image()
        super().boot()


def _name(pid: str) -> str:
    try:
        return Path(f"/proc/{pid}/comm").read_text().strip()
    except OSError:
        return ""


def reason_to_skip() -> str | None:
    """Return why there can be no such machine here, or None."""
    if os.geteuid() != 0:
        return "a machine with systemd needs root"
    if shutil.which("systemd-nspawn") is None or not Path("/lib/systemd/systemd").exists():
        return "a machine with systemd needs systemd-nspawn (apt-get install systemd-container)"
    return None


@contextmanager
def machines(count: int = 1, kind: type[Machine] = Machine) -> Iterator[list[Machine]]:
    """Give machines on one LAN, 10.88.0.11 and so on: off, and without services of their own."""
    why = reason_to_skip()
    if why is not None:
        pytest.skip(why)
    folder = Path(tempfile.mkdtemp(prefix="meshd-machines-", dir="/var/tmp"))
    lan = folder.name
    made = [kind(folder / f"m{number}", f"{lan}-{number}") for number in range(1, count + 1)]
    try:
        _run("ip", "netns", "add", lan)
        _run("ip", "-netns", lan, "link", "add", "lan", "type", "bridge")
        _run("ip", "-netns", lan, "link", "set", "lan", "up")
        for number, one in enumerate(made, 1):
            one.lay()
            _connect(one.network, lan, number)
        yield made
    finally:
        for one in made:
            one.remove()
        subprocess.run(["ip", "netns", "delete", lan], check=False, capture_output=True)
        shutil.rmtree(folder)


def _connect(network: str, lan: str, number: int) -> None:
    """Give a machine's network a card on the LAN."""
    _run("ip", "netns", "add", network)
    inside = ("ip", "-netns", network)
    _run(*inside, "link", "set", "lo", "up")
    peer = ("peer", "name", f"m{number}", "netns", lan)
    _run(*inside, "link", "add", "lan", "type", "veth", *peer)
    _run(*inside, "address", "add", f"10.88.0.{10 + number}/24", "dev", "lan")
    _run(*inside, "link", "set", "lan", "up")
    _run("ip", "-netns", lan, "link", "set", f"m{number}", "master", "lan", "up")


def _run(*command: str) -> None:
    subprocess.run(command, check=True)
