"""Contents of a factory image: the meshd package, the shared config file, and k3s."""

from __future__ import annotations

import json
from pathlib import Path

from simulations.lab.node import cloudconfig, pods
from simulations.machines.images.disk_image import Recipe
from simulations.machines.lan import PREFIX

VIP = f"{PREFIX}.200"
_SOURCES = Path(__file__).parents[2]
_CLONED = {
    # Identical on all VMs, as if they were cloned from a machine that had booted.
    "etc/machine-id": "6d657368640000000000000000000001\n",
    "etc/hostname": "box\n",
}
_DHCP_BY_MAC = {
    "etc/systemd/network/10-lan.network.d/mac.conf": "[DHCPv4]\nClientIdentifier=mac\n",
}
"""By default systemd-networkd uses the machine-id for DHCP, so all clones would get one address."""

_NO_CLOUD = {
    # No other source, so that it asks no metadata service. The image has its own network, and no
    # partition table or locales.
    "etc/cloud/cloud.cfg.d/99-image.cfg": (
        "datasource_list: [NoCloud]\nnetwork: {config: disabled}\nlocale: C.UTF-8\n"
        "growpart: {mode: 'off'}\nresize_rootfs: false\napt: {preserve_sources_list: true}\n"
    )
}

_FAKE_K3S = """#!/bin/sh
# Not k3s: a stand-in.
cd /opt/standin
exec env STANDIN_PROMOTE_INTERVAL_S=2 python3 -m simulations.fake_k3s "$@"
"""
_PLUGINS = "/usr/lib/cni"


def recipe(
    package: Path,
    *,
    servers: int,
    k3s: Path | None = None,
    dhcp_by_mac: bool = True,
    cloud_init: bool = False,
    repository: Path | None = None,
) -> Recipe:
    """Return the image recipe for VMs that form one cluster unattended.

    Args:
        package: meshd's Debian package.
        servers: the number of VMs, all of which are servers.
        k3s: a real k3s binary; None for the fake k3s.
        dhcp_by_mac: use the MAC address as the DHCP client identifier.
        cloud_init: enable cloud-init, and leave the cloud-config to it.
        repository: an apt repository for /srv/dist, in place of the installed package.
    """
    kind: cloudconfig.Kind = "stand-in" if k3s is None else "whole"
    config = cloudconfig.generate(nodes=servers, control_plane=servers, k3s=kind, vip=VIP)
    if k3s is None:
        copies = {"opt/standin/simulations/fake_k3s": _SOURCES / "fake_k3s"}
        files = {"usr/local/bin/k3s": _FAKE_K3S, "opt/standin/simulations/__init__.py": ""}
    else:
        images = pods.image_dir(k3s, None)
        copies = {"usr/local/bin/k3s": k3s, str(pods.IMAGES)[1:]: images}
        files = _pod_files(images)
    if cloud_init:
        return Recipe(
            copies=copies | ({"srv/dist": repository} if repository else {}),
            files=files | _CLONED | _NO_CLOUD,
            packages=() if repository else (package,),
            without=("etc/cloud/cloud-init.disabled", "etc/apt/sources.list"),
        )
    return Recipe(
        copies=copies,
        files=files | _CLONED | (_DHCP_BY_MAC if dhcp_by_mac else {}),
        secrets={"etc/meshd/config.d/meshd.yaml": config},
        packages=(package,),
    )


def _pod_files(images: Path) -> dict[str, str]:
    """Return the containerd and CNI config files for a VM without access to a registry."""
    runtime = pods.Runtime(
        plugins=_PLUGINS,
        images=str(images),
        pause=pods.require_images(images),
        keeps_oom_scores=False,
    )
    containerd = f"{str(pods.IMAGES.parent)[1:]}/etc/containerd"
    network = json.dumps(pods.pod_network("10.42.0.0/24"))
    names = ("config.toml.tmpl", "config-v3.toml.tmpl")
    return {f"{containerd}/{name}": pods.containerd_config(runtime) for name in names} | {
        "etc/cni/net.d/10-pods.conflist": network
    }
