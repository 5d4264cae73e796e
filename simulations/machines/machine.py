"""One QEMU VM: power it on, run commands in it, and cut its power without warning."""

from __future__ import annotations

import os
import shutil
import signal
import time
import uuid
from collections.abc import Sequence
from pathlib import Path

import msgspec

from meshd.errors import MeshdError
from meshd.host.launcher import module_command
from simulations.lab.base.shell import run
from simulations.lab.observe.gauges import cpu_s
from simulations.machines import guest_agent, processes, qmp
from simulations.machines.guest_agent import AgentError, CommandResult
from simulations.machines.lan import Lan

# These options stop Debian's kernel from probing slowly for absent hardware.
_KERNEL = (
    "console=ttyS0 quiet mitigations=off tsc=reliable no_timer_check clocksource=tsc "
    "random.trust_cpu=on audit=0 selinux=0 apparmor=0 systemd.show_status=0"
)
_POLL_INTERVAL_S = 1.0
_SWITCHED_ON = "=== switched on"
_FLUSH_TIMEOUT_S = 30.0
"""Time, in VM seconds, that a power cut waits for a disk flush to interrupt before it proceeds."""


class Hardware(msgspec.Struct, frozen=True, kw_only=True):
    """Hardware of a VM, including its simulated defects.

    Args:
        number: the VM's index on the LAN, starting at 1.
        forgets: a power cut loses some unflushed writes.
        late_interface: after each power-on, the VM has no network interface until `plug`.
        clock: the RTC value at each power-on, such as 1970-01-01T00:00:00; None is LAN time.
        serial: the board's UUID, which is unique for each VM.
    """

    number: int
    memory_mib: int = 2048
    processors: int = 1
    forgets: bool = False
    late_interface: bool = False
    clock: str | None = None
    serial: str = msgspec.field(default_factory=lambda: str(uuid.uuid4()))


class EmulatedMachine:
    """A QEMU VM whose disk and hardware description are stored in one directory."""

    def __init__(self, directory: Path, lan: Lan) -> None:
        self.name = directory.name
        self.directory = directory
        self.hardware = msgspec.json.decode(
            (directory / "hardware.json").read_bytes(), type=Hardware
        )
        self._lan = lan
        self._qemu, self._disk, self._nbd_socket = (
            directory / "qemu",
            directory / "disk",
            directory / "nbd",
        )

    @classmethod
    def make(cls, directory: Path, lan: Lan, hardware: Hardware, image: Path) -> EmulatedMachine:
        """Create a powered-off VM from a factory image."""
        directory.mkdir(parents=True)
        for file in ("vmlinuz", "initrd"):
            os.link(image / file, directory / file)
        if hardware.forgets:
            run(("cp", "--sparse=always", str(image / "disk"), str(directory / "disk.raw")))
        else:
            # The hard link survives the removal of the image.
            os.link(image / "disk", directory / "factory.raw")
            backing = ("-b", str(directory / "factory.raw"), "-F", "raw")
            disk = str(directory / "disk.qcow2")
            run(("qemu-img", "create", "-q", "-f", "qcow2", *backing, disk))
        (directory / "hardware.json").write_bytes(msgspec.json.encode(hardware))
        return cls(directory, lan)

    def is_running(self) -> bool:
        """Return whether the VM is powered on."""
        return processes.pid_of(self._lan.namespace, self._qemu) is not None

    def host_cpu_s(self) -> float:
        """Return the host CPU time that the VM has used since power-on, in seconds."""
        pid = processes.pid_of(self._lan.namespace, self._qemu)
        return 0.0 if pid is None else cpu_s(pid)

    @property
    def console(self) -> Path:
        """Path of the VM's console log, which includes its journal."""
        return self.directory / "console.log"

    def console_output(self) -> str:
        """Return the console output since the last power-on. This puts no load on the VM."""
        text = self.console.read_text(encoding="utf-8", errors="replace")
        return text.rpartition(_SWITCHED_ON)[2]

    def insert_seed(self, user_data: str) -> None:
        """Give the VM a second disk, from which cloud-init's NoCloud source reads."""
        (seed := self.directory / "seed").mkdir()
        (seed / "meta-data").write_text(f"instance-id: {self.name}\n", encoding="utf-8")
        (seed / "user-data").write_text(user_data, encoding="utf-8")

    def start(self) -> None:
        """Power the VM on."""
        if self.is_running():
            return
        self._lan.plug(self.name)
        (self.directory / "qmp").unlink(missing_ok=True)
        with self.console.open("a", encoding="utf-8") as console:
            console.write(f"\n{_SWITCHED_ON}\n")
        disk = self._serve_disk() if self.hardware.forgets else self._shared_disk()
        if (seed := self.directory / "seed").exists():
            drive = f"if=none,id=seed,driver=vvfat,dir={seed},label=cidata,readonly=on"
            disk = (*disk, "-drive", drive, "-device", "virtio-blk-pci,drive=seed")
        machine = ("qemu-system-x86_64", *self._board(), *disk, *self._ports())
        command = self._lan.clock.slowed(machine)
        processes.start(self._lan.namespace, command, self._qemu)
        while not (self.directory / "qmp").exists():
            if not self.is_running():
                output = self._qemu.with_suffix(".log").read_text(encoding="utf-8")[-500:]
                raise MeshdError("MESH-8009", f"{self.name} does not start", cause=output.strip())
            time.sleep(0.02)

    def cut_power(self, seed: int = 0) -> None:
        """Cut the VM's power. Unwritten data is lost; see `Hardware.forgets`."""
        cut, clock = self.directory / "cut", self._lan.clock
        cut.write_text(str(seed), encoding="ascii")
        deadline = clock.seconds() + _FLUSH_TIMEOUT_S
        while self._nbd_socket.exists() and self.is_running() and clock.seconds() < deadline:
            time.sleep(0.01)
        processes.stop(self._lan.namespace, self._qemu, signal.SIGKILL)
        while processes.pid_of(self._lan.namespace, self._disk) is not None:
            time.sleep(0.01)
        cut.unlink()

    def plug(self) -> None:
        """Hot-plug the network interface of a VM with `Hardware.late_interface`."""
        given = {"driver": "virtio-net-pci", "id": "lan0", "netdev": "lan", "mac": self._mac}
        qmp.execute(self.directory / "qmp", "device_add", given)

    def run(self, line: str) -> CommandResult:
        """Run a shell command in the VM as root; raise AgentError if the VM does not answer."""
        return guest_agent.run(self.directory / "agent", line)

    def check_output(self, line: str) -> str:
        """Run a shell command in the VM and return its stdout; raise MeshdError if it fails."""
        done = self.run(line)
        if done.code != 0:
            cause = (done.err or done.out).strip()[-1500:]
            raise MeshdError(
                "MESH-8009", f"{self.name}: `{line}` exited with {done.code}", cause=cause
            )
        return done.out.strip()

    def wait_for(self, line: str, limit_s: float) -> str:
        """Retry a shell command until it succeeds, even during boot, and return its stdout.

        Raises:
            MeshdError: timeout after `limit_s` VM seconds; the cause is the last output.
        """
        clock, last = self._lan.clock, "it does not respond"
        deadline = clock.seconds() + limit_s
        while clock.seconds() < deadline and self.is_running():
            try:
                done = self.run(line)
            except AgentError as why:
                last = str(why)
            else:
                if done.code == 0:
                    return done.out.strip()
                last = (done.out + done.err).strip()[-1500:]
            time.sleep(_POLL_INTERVAL_S)
        raise MeshdError(
            "MESH-8011", f"{self.name}: timeout after {limit_s:.0f} s: {line}", cause=last
        )

    def remove(self) -> None:
        """Power the VM off and delete its files."""
        self.cut_power()
        shutil.rmtree(self.directory)

    @property
    def _mac(self) -> str:
        return f"52:54:00:77:00:{self.hardware.number:02x}"

    def _board(self) -> Sequence[str]:
        """Return the QEMU options for everything except the disk and the ports."""
        own, files = self.hardware, self.directory
        time_there = own.clock or f"{self._lan.clock.now():%Y-%m-%dT%H:%M:%S}"
        return (
            *("-name", f"{self._lan.namespace}-{self.name}", "-nodefaults", "-display", "none"),
            *("-machine", "pc,hpet=off,usb=off", "-accel", "tcg,thread=multi,tb-size=512"),
            *("-cpu", "Westmere", "-smp", str(own.processors), "-m", str(own.memory_mib)),
            *("-uuid", own.serial, "-rtc", f"base={time_there},clock=vm"),
            *("-kernel", f"{files}/vmlinuz", "-initrd", f"{files}/initrd", "-append", _KERNEL),
        )

    def _ports(self) -> Sequence[str]:
        """Return the QEMU options for the network, guest agent, console and QMP monitor."""
        files = self.directory
        network = ("-netdev", f"tap,id=lan,ifname={self.name},script=no,downscript=no")
        interface = ("-device", f"virtio-net-pci,id=lan0,netdev=lan,mac={self._mac}")
        return (
            *(network if self.hardware.late_interface else (*network, *interface)),
            *("-device", "virtio-rng-pci", "-device", "virtio-serial-pci"),
            *("-chardev", f"socket,id=agent,path={files}/agent,server=on,wait=off"),
            *("-device", "virtserialport,chardev=agent,name=org.qemu.guest_agent.0"),
            *("-chardev", f"file,id=console,path={self.console},append=on"),
            *("-serial", "chardev:console", "-qmp", f"unix:{files}/qmp,server=on,wait=off"),
        )

    def _shared_disk(self) -> Sequence[str]:
        file = f"if=none,id=disk,file={self.directory}/disk.qcow2,format=qcow2,cache=writeback"
        return ("-drive", file, "-device", "virtio-blk-pci,drive=disk")

    def _serve_disk(self) -> Sequence[str]:
        socket_path = self._nbd_socket
        socket_path.unlink(missing_ok=True)
        served = (str(self.directory / "disk.raw"), str(socket_path), str(self.directory / "cut"))
        command = module_command("simulations.machines.disk", *served)
        processes.start(self._lan.namespace, command, self._disk)
        while not socket_path.exists():
            time.sleep(0.02)
        drive = f"if=none,id=disk,driver=nbd,server.type=unix,server.path={socket_path}"
        return ("-drive", drive, "-device", "virtio-blk-pci,drive=disk")
