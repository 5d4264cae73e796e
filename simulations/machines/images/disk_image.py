"""Build the golden disk image for VMs: the base system plus packages and custom files."""

from __future__ import annotations

import os
import shutil
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from simulations.lab.base import kernel
from simulations.lab.base.shell import run

_SIZE_GIB = 8


@dataclass(frozen=True, kw_only=True)
class Recipe:
    """Content to add to the base system in a disk image.

    Args:
        copies: host files and directories, keyed by their path in the image.
        files: file contents by path; a file that starts with `#!` is made executable.
        secrets: file contents by path, readable only by root.
        packages: .deb files, installed last with `dpkg --install`.
        without: files of the base system that are removed.
    """

    copies: Mapping[str, Path] = field(default_factory=dict)
    files: Mapping[str, str] = field(default_factory=dict)
    secrets: Mapping[str, str] = field(default_factory=dict)
    packages: Sequence[Path] = ()
    without: Sequence[str] = ()


def make_image(system: Path, recipe: Recipe, directory: Path) -> None:
    """Write `disk` (ext4 without a partition table), `vmlinuz` and `initrd` to a directory."""
    for place in ("root", "upper", "work"):
        (directory / place).mkdir(parents=True)
    for file in ("vmlinuz", "initrd"):
        os.link(system / file, directory / file)
    root, disk = directory / "root", directory / "disk"
    layers = f"lowerdir={system}/root,upperdir={directory}/upper,workdir={directory}/work"
    run(("mount", "-t", "overlay", "-o", layers, "overlay", str(root)))
    try:
        _apply_recipe(root, recipe)
        with disk.open("wb") as made:
            made.truncate(_SIZE_GIB << 30)
        options = ("-q", "-F", "-L", "root", "-E", "lazy_itable_init=0,nodiscard")
        run(("mkfs.ext4", *options, "-d", str(root), str(disk)))
    finally:
        kernel.unmount(root)
    for place in ("root", "upper", "work"):
        shutil.rmtree(directory / place)


def _apply_recipe(root: Path, recipe: Recipe) -> None:
    for path in recipe.without:
        (root / path).unlink()
    for path, source in recipe.copies.items():
        target = root / path
        target.parent.mkdir(parents=True, exist_ok=True)
        if source.is_dir():
            shutil.copytree(source, target, ignore=shutil.ignore_patterns("__pycache__"))
        else:
            shutil.copy(source, target)
    for path, text in (*recipe.files.items(), *recipe.secrets.items()):
        target = root / path
        target.parent.mkdir(parents=True, exist_ok=True)
        target.write_text(text, encoding="utf-8")
        target.chmod(0o755 if text.startswith("#!") else 0o644 if path in recipe.files else 0o600)
    for package in recipe.packages:
        shutil.copy(package, root / "root/new.deb")
        run(("chroot", str(root), "dpkg", "--install", "/root/new.deb"))
        (root / "root/new.deb").unlink()
