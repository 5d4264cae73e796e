"""Build the minimal Debian system and kernel on which all VM images are based."""

from __future__ import annotations

import hashlib
import os
import shutil
from pathlib import Path

from simulations.lab.base.shell import run
from simulations.machines.images import initrd

HOME = Path("/var/tmp/meshd-machines")  # noqa: S108 - Disk images are too large for a tmpfs.
"""Directory for the base system and all racks of VMs."""

_SUITE = "bookworm"
_PACKAGES = (
    *("systemd-sysv", "systemd-timesyncd", "dbus", "udev", "kmod", "e2fsprogs", "procps"),
    *("iproute2", "iputils-ping", "nftables", "curl", "ca-certificates", "qemu-guest-agent"),
    "cloud-init",  # Disabled, unless a recipe asks for it.
    "busybox-static",  # For the initrd.
    *("etcd-server", "python3-yaml", "python3-h11", "python3-cryptography"),  # For the fake k3s.
    *("runc", "containerd", "containernetworking-plugins", "iptables", "ipset", "conntrack"),
)
"""Debian packages to install. The last line is for a real k3s that may bundle no runtime."""

_PRUNED = ("doc", "info", "locale", "man", "i18n", "zoneinfo")
"""Directories below /usr/share that are deleted to save space."""

_MASKED = (
    *("apt-daily.timer", "apt-daily-upgrade.timer", "dpkg-db-backup.timer", "e2scrub_all.timer"),
    *("fstrim.timer", "systemd-tmpfiles-clean.timer", "e2scrub_reap.service", "etcd.service"),
    *("containerd.service", "getty@tty1.service", "serial-getty@ttyS0.service"),
    *("systemd-pstore.service", "systemd-logind.service", "systemd-binfmt.service"),
    *("systemd-hostnamed.service", "systemd-network-generator.service", "modprobe@.service"),
    *("systemd-update-utmp.service", "systemd-update-utmp-runlevel.service"),
    *("systemd-user-sessions.service", "systemd-sysusers.service", "systemd-remount-fs.service"),
    *("proc-sys-fs-binfmt_misc.automount", "dev-hugepages.mount", "dev-mqueue.mount"),
    *("sys-kernel-debug.mount", "sys-kernel-tracing.mount", "sys-fs-fuse-connections.mount"),
)
"""Masked systemd units: each takes seconds under emulation, or duplicates what k3s starts."""

_FILES = {
    "etc/cloud/cloud-init.disabled": "",
    "etc/hostname": "box\n",
    "etc/hosts": "127.0.0.1 localhost\n::1 localhost\n",
    "etc/resolv.conf": "",
    "etc/fstab": "",
    "etc/systemd/network/10-lan.network": (
        "[Match]\nName=en* eth*\n[Network]\nDHCP=yes\n[DHCP]\nUseHostname=no\n"
    ),
    # Otherwise the guest agent logs every request to the journal.
    "etc/systemd/system/qemu-guest-agent.service.d/quiet.conf": "[Service]\nLogLevelMax=warning\n",
    # The host can read the console even when the VM is unresponsive.
    "etc/systemd/journald.conf.d/console.conf": (
        "[Journal]\nForwardToConsole=yes\nTTYPath=/dev/ttyS0\nMaxLevelConsole=info\n"
    ),
}


def make_system() -> Path:
    """Return a directory with `root`, `vmlinuz` and `initrd`, building it if it is not cached.

    The directory is renamed into place last, so an existing one is always complete.
    """
    recipe = b"".join(Path(one).read_bytes() for one in (__file__, initrd.__file__))
    made = HOME / f"system-{hashlib.sha256(recipe).hexdigest()[:12]}"
    if made.exists():
        return made
    HOME.mkdir(mode=0o700, parents=True, exist_ok=True)
    draft = HOME / f"draft-{os.getpid()}"
    draft.mkdir()
    try:
        _build(draft)
        if not made.exists():  # Another process may have finished first.
            for older in HOME.glob("system-*"):
                shutil.rmtree(older)
            draft.rename(made)
    finally:
        shutil.rmtree(draft, ignore_errors=True)
    return made


def _build(directory: Path) -> None:
    root = directory / "root"
    _install(root)
    _unpack_kernel(root, directory)
    for path, text in _FILES.items():
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_text(text, encoding="utf-8")
    for unit in _MASKED:
        masked = root / "etc/systemd/system" / unit
        masked.unlink(missing_ok=True)
        masked.symlink_to("/dev/null")
    run(("chroot", str(root), "systemctl", "--quiet", "enable", "systemd-networkd"))


def _install(root: Path) -> None:
    """Install the Debian packages, and download the kernel package without installing it."""
    kernel = "apt-cache depends linux-image-cloud-amd64 | sed -n 's/.*Depends: //p' | head -n 1"
    fetch = f"cd /root && apt-get -qq -o APT::Sandbox::User=root download $({kernel})"
    run(
        (
            *("unshare", "--mount", "mmdebstrap", "--quiet", "--mode=root", "--variant=apt"),
            "--dpkgopt=force-unsafe-io",
            '--aptopt=Apt::Install-Recommends "false"',
            f"--include={','.join(_PACKAGES)}",
            f'--customize-hook=chroot "$1" sh -ec "{_quoted(fetch)}"',
            *(_SUITE, str(root)),
        )
    )
    for name in _PRUNED:
        shutil.rmtree(root / "usr/share" / name, ignore_errors=True)


def _quoted(line: str) -> str:
    return "".join(f"\\{char}" if char in '$"\\`' else char for char in line)


def _unpack_kernel(root: Path, directory: Path) -> None:
    """Unpack Debian's small cloud kernel by hand. Installing it would pull in its own initrd."""
    (package,) = (root / "root").glob("linux-image-*.deb")
    run(("dpkg-deb", "--extract", str(package), str(directory / "kernel")))
    package.unlink()
    (kernel,) = (directory / "kernel/boot").glob("vmlinuz-*")
    shutil.copy(kernel, directory / "vmlinuz")
    (modules,) = (directory / "kernel").glob("**/modules/*/kernel")
    version = modules.parent.name
    shutil.copytree(modules.parent, root / "usr/lib/modules" / version, symlinks=True)
    run(("chroot", str(root), "depmod", version))
    made = initrd.make_initrd(root / "usr/bin/busybox", root / "usr/lib/modules" / version)
    (directory / "initrd").write_bytes(made)
    shutil.rmtree(directory / "kernel")
