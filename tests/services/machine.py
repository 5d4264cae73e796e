"""Test machines with systemd or OpenRC, run as containers that leave the host unchanged.

Each root filesystem is an overlay over the host's Debian. The state of meshd and k3s is on a real
disk, because a voting node requires that.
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

from tests.timeouts import WAIT_MAX_S

ROOT = Path(__file__).parents[2]
_HANGS_AFTER_S = 20.0  # A container without a PID 1 by then never gets one.
_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_NO_CHANNELS = {"MESHD_K3S_CHANNELS": "http://127.0.0.1:1"}


class Machine:
    """A test machine that runs systemd in a container.

    Args:
        folder: a directory on a real disk. `root` below it is the machine's root filesystem.
        network: the name of its network namespace.
    """

    init = "systemd"
    starts = "--boot"
    is_up = "systemctl is-active multi-user.target"
    shows_log = "journalctl --no-pager --lines 60"
    disks: tuple[str, ...] = ("/var/lib/meshd", "/var/lib/rancher")
    fixed: tuple[str, ...] = ()
    """Paths that are read-only in the machine."""
    file = "/etc/meshd/config.d/meshd.yaml"
    within: tuple[str, ...] = ()
    """A wrapper command around the container's command."""
    more: tuple[str, ...] = ()
    """Options for systemd-nspawn."""

    def __init__(self, folder: Path, network: str) -> None:
        self.root = folder / "root"
        self._folder = folder
        self.network = network
        self._process: subprocess.Popen[bytes] | None = None

    def create_disk(self) -> None:
        """Create the machine's root filesystem."""
        for place in ("root", "upper", "work", *(disk[1:] for disk in self.disks)):
            (self._folder / place).mkdir(parents=True)
        layers = f"lowerdir=/,upperdir={self._folder}/upper,workdir={self._folder}/work"
        mount = ["mount", "-t", "overlay", "-o", layers, "overlay", str(self.root)]
        if subprocess.run(mount, check=False).returncode != 0:
            pytest.skip("no overlay can be mounted over this machine's root")
        for own in (self.root / "etc/systemd/system").glob("*.wants"):
            shutil.rmtree(own)
        # Without a machine id, systemd would treat this as a first boot and enable every unit.
        (self.root / "etc/machine-id").write_text(f"{uuid.uuid4().hex}\n")
        (self.root / "etc/hostname").write_text(f"{self._folder.name}\n")
        # All test machines share the host's hardware.
        own = self.root / "etc/systemd/system/meshd.service.d/hardware.conf"
        own.parent.mkdir()
        own.write_text(f"[Service]\nEnvironment=MESHD_FINGERPRINT={self._folder.name}\n")

    def remove(self) -> None:
        """Stop the machine and release its resources. Its directory is kept."""
        self.cut_power()
        deadline = time.monotonic() + WAIT_MAX_S
        while self.root.is_mount() and time.monotonic() < deadline:
            # A killed process may hold the mount for a moment longer.
            if subprocess.run(["umount", self.root], check=False, capture_output=True).returncode:
                time.sleep(0.1)
        subprocess.run(["ip", "netns", "delete", self.network], check=False, capture_output=True)

    def boot(self) -> None:
        """Boot the machine, and wait until services can be started."""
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
        """Boot once without meshd, and skip the test if that fails: the host is then at fault."""
        try:
            self.boot()
        except pytest.fail.Exception as why:
            pytest.skip(f"no container with {self.init} boots here: {why}")
        self.cut_power()

    def run_offline(self, command: str, *options: str) -> None:
        """Run a shell command in the powered-off machine's filesystem, with the host's network."""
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

    def run(self, command: str, patience_s: float = WAIT_MAX_S) -> subprocess.CompletedProcess[str]:
        """Run a shell command in the machine, as root."""
        return subprocess.run(
            ["nsenter", "--target", str(self._init_pid()), "--all", "sh", "-c", command],
            env={"PATH": _PATH, "HOME": "/root", "LANG": "C.UTF-8"} | _NO_CHANNELS,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
            timeout=patience_s,
        )

    def check_output(self, command: str, patience_s: float = WAIT_MAX_S) -> str:
        """Run a shell command that must succeed, and return its output."""
        done = self.run(command, patience_s)
        assert done.returncode == 0, f"{command}: {done.stdout}{done.stderr}{self.log()}"
        return done.stdout.strip()

    def wait_for(self, command: str) -> None:
        """Wait until a shell command succeeds."""
        deadline = time.monotonic() + WAIT_MAX_S
        while time.monotonic() < deadline and self.is_on():
            if self._init_pid() and self.run(command).returncode == 0:
                return
            time.sleep(0.1)
        pytest.fail(f"in vain: {command}\n{self.log()}")

    def log(self) -> str:
        """Return the tail of the machine's log, or of its console if it is off."""
        if self._init_pid():
            return self.run(self.shows_log).stdout
        console = (self._folder / "console").read_text(encoding="utf-8", errors="replace")
        return f"it is off: {console[-2000:]}"

    def cut_power(self) -> None:
        """Kill all of the machine's processes at once."""
        without_init_until = time.monotonic() + _HANGS_AFTER_S
        while self._process is not None and self._process.poll() is None:
            if self._init_pid():
                os.kill(self._init_pid(), 9)
            elif time.monotonic() > without_init_until:
                self._process.kill()
            time.sleep(0.05)

    def wait_until_off(self) -> None:
        """Wait until the shutdown has finished."""
        assert self._process is not None
        self._process.wait(WAIT_MAX_S)

    def is_on(self) -> bool:
        return self._process is not None and self._process.poll() is None

    def _init_pid(self) -> int:
        """Return the host PID of the container's PID 1, or 0."""
        assert self._process is not None
        number = self._process.pid
        try:
            children = Path(f"/proc/{number}/task/{number}/children").read_text().split()
        except OSError:
            return 0
        return next((int(child) for child in children if _name(child) == self.init), 0)


class OpenrcMachine(Machine):
    """A test machine with Debian's OpenRC instead of systemd."""

    init = "openrc-init"
    starts = "/sbin/openrc-init"
    is_up = 'test "$(rc-status --runlevel)" = default'
    shows_log = "rc-status --all; tail --lines 60 /var/log/meshd.log"

    def create_disk(self) -> None:
        super().create_disk()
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
    """A test machine with Kairos' filesystem layout, from an image that includes meshd."""

    disks = ("/etc/rancher", "/usr/local/.meshd", "/var/lib/rancher")
    fixed = ("/etc",)
    file = "/oem/90_custom.yaml"

    def create_disk(self) -> None:
        super().create_disk()
        (self.root / "etc/kairos-release").touch()
        (self.root / "etc/rancher").mkdir(exist_ok=True)

    def make_image(self) -> None:
        """Apply the steps of the Dockerfile in docs/tutorials/kairos.md."""
        package = str(self.root / "root/meshd.deb")
        subprocess.run(["dpkg-deb", "--raw-extract", package, str(self.root)], check=True)
        self.run_offline("sh /DEBIAN/postinst configure && rm -r /DEBIAN", "--private-network")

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
    """Return the reason why this host cannot run test machines, or None."""
    if os.geteuid() != 0:
        return "a machine with systemd needs root"
    if shutil.which("systemd-nspawn") is None or not Path("/lib/systemd/systemd").exists():
        return "a machine with systemd needs systemd-nspawn (apt-get install systemd-container)"
    return None


@contextmanager
def machines(count: int = 1, kind: type[Machine] = Machine) -> Iterator[list[Machine]]:
    """Yield powered-off machines without extra services, on one LAN from 10.88.0.11 upwards."""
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
            one.create_disk()
            _connect(one.network, lan, number)
        yield made
    finally:
        for one in made:
            one.remove()
        subprocess.run(["ip", "netns", "delete", lan], check=False, capture_output=True)
        shutil.rmtree(folder)


def _connect(network: str, lan: str, number: int) -> None:
    """Add an interface on the LAN to a machine's network namespace."""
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
