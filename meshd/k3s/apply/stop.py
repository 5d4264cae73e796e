"""Stop k3s and everything that it started, when this machine is stopped or leaves its cluster.

The supervisor must not be running, because it would restart k3s.
"""

from __future__ import annotations

from pathlib import Path

from meshd.k3s.datadir.markers import read_permit
from meshd.k3s.datadir.paths import K3sPaths
from meshd.k3s.datadir.set_aside import end_containers
from meshd.k3s.vip.fence import remove_address, stop_kube_vip
from meshd.supervisor import process, procfs


async def end_k3s(state_dir: Path, vip: str | None) -> bool:
    """Stop k3s gracefully, kill its containers and release the VIP; return whether k3s was running.

    Args:
        vip: kube-vip leaves it on the interface when killed, and only one machine may have it.

    Raises:
        OSError: the VIP could not be removed.
    """
    runs = stop_k3s_process(state_dir)
    stop_kube_vip()
    permit = read_permit(state_dir)
    paths = K3sPaths() if permit is None else K3sPaths(data_dir=Path(permit.data_dir))
    end_containers(paths)
    if vip is not None:
        await remove_address(vip)
    return runs


def stop_k3s_process(state_dir: Path) -> bool:
    """Stop k3s gracefully, but not its containers; return whether it was running."""
    record = procfs.read_json(state_dir / "k3s" / "running.json")
    if record is None or not procfs.is_alive(record):
        return False
    process.K3sProcess(record, is_child=False, log_from=0).stop(process.GRACE_S)
    return True
