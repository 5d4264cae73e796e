"""Provision a node for stock k3s: with flannel, CoreDNS, servicelb and Traefik, as users run it.

Invariant: this module gives k3s no flag or setting, only a containerd template and images.
"""

from __future__ import annotations

from pathlib import Path

from simulations.lab.base import images
from simulations.lab.base.paths import LabPaths
from simulations.lab.node.pods import IMAGES, Runtime

RESOLVER = Path("/etc/resolv.conf")

# Based on k3s' own template (pkg/agent/templates), in the format of containerd 1.6 and later. The
# original cannot be extended with `restrict_oom_score_adj`, as TOML forbids reopening a table.
_CONTAINERD = """\
version = 2
root = "{{ .NodeConfig.Containerd.Root }}"
state = "{{ .NodeConfig.Containerd.State }}"
[grpc]
  address = "/run/k3s/containerd/containerd.sock"
[plugins."io.containerd.internal.v1.opt"]
  path = "{{ .NodeConfig.Containerd.Opt }}"
[plugins."io.containerd.grpc.v1.cri"]
  stream_server_address = "127.0.0.1"
  stream_server_port = "10010"
  enable_unprivileged_ports = true
  enable_unprivileged_icmp = true
  restrict_oom_score_adj = RESTRICT
  sandbox_image = "PAUSE"
[plugins."io.containerd.grpc.v1.cri".cni]
  bin_dir = "{{ or .NodeConfig.AgentConfig.CNIBinDir "/opt/cni/bin" }}"
  conf_dir = "{{ or .NodeConfig.AgentConfig.CNIConfDir "/etc/cni/net.d" }}"
[plugins."io.containerd.grpc.v1.cri".containerd]
  snapshotter = "overlayfs"
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
  runtime_type = "io.containerd.runc.v2"
[plugins."io.containerd.grpc.v1.cri".registry]
  config_path = "{{ .NodeConfig.Containerd.Registry }}"
"""


def prepare(paths: LabPaths, runtime: Runtime, k3s: Path) -> None:
    """Create the files that all nodes share: CNI plugins, and a resolv.conf that stays in the lab.

    A k3s release bundles its own plugins and prefers them. Any other build uses the host's plugins,
    and those in `cni/` beside the binary, which must include flannel's.
    """
    paths.plugins.mkdir()
    own = k3s.resolve().parent / "cni"
    found = {path.name: path for one in (Path(runtime.plugins), own) for path in one.glob("*")}
    for name, path in found.items():
        (paths.plugins / name).symlink_to(path)
    paths.resolver.write_text(f"nameserver {paths.gateway}\n", encoding="ascii")
    paths.resolver.chmod(0o644)


def provision_agent(agent: Path, runtime: Runtime) -> None:
    """Install the containerd template in k3s' `agent`, and link any missing image archives."""
    containerd, directory = agent / "etc" / "containerd", agent / IMAGES.name
    containerd.mkdir(parents=True, exist_ok=True)
    restrict = str(runtime.keeps_oom_scores).lower()
    text = _CONTAINERD.replace("RESTRICT", restrict).replace("PAUSE", runtime.pause)
    (containerd / "config.toml.tmpl").write_text(text, encoding="utf-8")
    directory.mkdir(exist_ok=True)
    # With this file k3s imports an archive once, not at each start (docs.k3s.io, "Air-Gap").
    (directory / ".cache.json").touch()
    for archive in images.archives(Path(runtime.images)):
        if not (directory / archive.name).is_symlink():
            (directory / archive.name).symlink_to(archive)


def read_only_mounts(paths: LabPaths) -> tuple[tuple[str, str], ...]:
    """Return the (host file, node file) pairs for `BootSpec.read_only`."""
    return ((str(paths.resolver), str(RESOLVER)),) if RESOLVER.exists() else ()
