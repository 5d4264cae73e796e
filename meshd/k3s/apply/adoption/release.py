"""Plan a release: the old service if it still fits this machine, or else a plain new one."""

from __future__ import annotations

import filecmp
import os
import socket
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import msgspec
import yaml

from meshd.config.schema.keys import Settings
from meshd.domain.k3s_flags import parse_args
from meshd.domain.net.ports import API_PORT
from meshd.k3s.apply.adoption import flags, local, units
from meshd.k3s.apply.adoption.survey import CLAIM, CONFIG_MAPS, Refusal, read_survey, request_object
from meshd.k3s.client.kubernetes import local_api
from meshd.k3s.client.server import object_path
from meshd.k3s.datadir.adoption import Adoption, FileContent, Files, read_adoption, read_file
from meshd.k3s.datadir.markers import read_disk, read_permit
from meshd.k3s.datadir.paths import K3sPaths
from meshd.k3s.install.locate import BIN_DIRS
from meshd.k3s.membership.admission import policies
from meshd.k3s.reconcile.state import AdoptedNode
from meshd.supervisor.procfs import read_json


@dataclass(frozen=True, slots=True)
class Release:
    """The record to release with. `why_new`: why it has a new unit. `binary`: a copy to make."""

    record: Adoption
    why_new: str = ""
    binary: tuple[Path, Path] | None = None


def plan_release(
    state_dir: Path, paths: K3sPaths, read_settings: Callable[[], Settings]
) -> Release:
    """Return the release with which k3s runs as it does today. Nothing is written."""
    record, disk = read_adoption(state_dir), read_disk(paths)
    launch, permit = read_json(state_dir / "k3s" / "order.json") or {}, read_permit(state_dir)
    if record is not None and (record.stage != "adopted" or disk.converts or not launch):
        if not (disk.has_server_files or disk.has_agent_files):
            raise Refusal("MESH-5044", "k3s has no data on this machine", fix="join it first")
        return Release(original_service(record, paths))
    is_server = permit is not None and permit.seat != "worker"
    is_settled = disk.has_etcd == is_server and disk.has_agent_files and not disk.is_removed
    if not (permit and permit.formed and is_settled and launch.get("argv")) or permit.reset:
        what = "this machine is not a settled server or worker of a cluster"
        raise Refusal("MESH-5044", what, fix="wait until k3s is ready here")
    if yaml.safe_load(paths.drop_in.read_bytes()).get("flannel-iface") == "meshd0":
        what = "k3s uses meshd's overlay network, which would end"
        raise Refusal("MESH-5045", what, fix="keep meshd on this cluster")
    node = AdoptedNode(
        node_name=permit.node_name,
        node_ip=permit.node_ip or "",
        is_server=is_server,
        ca_hash=record.node.ca_hash if record else "",
    )
    found = {one.name: one for one in units.read_units()}
    binary = Path(launch["argv"][0])
    old = Path(found[record.unit].argv[0]) if record and record.unit in found else None
    if record is None or old is None:
        why = "this machine has no service of its own"
    elif not (
        why := _misfit(record, node, read_settings(), paths, is_same_k3s=_is_same(old, binary))
    ):
        return Release(record)
    candidates = (*filter(None, [old]), binary, *(one / "k3s" for one in BIN_DIRS))
    outside = (one for one in candidates if not one.resolve().is_relative_to(state_dir))
    kept = next((one for one in outside if _is_same(one, binary)), None)
    target = kept or BIN_DIRS[not os.access(BIN_DIRS[0], os.W_OK)] / "k3s"
    plain = _plain_service(record, node, launch, paths, target)
    plain = msgspec.structs.replace(plain, leftovers=tuple(sorted(found.keys() - {plain.unit})))
    return Release(plain, why, None if kept else (binary, target))


def original_service(record: Adoption, paths: K3sPaths) -> Adoption:
    """Return the record for the old service. Before the takeover, no file has to be put back."""
    is_untouched = record.stage in ("standby", "rejected") and read_disk(paths).is_foreign
    return msgspec.structs.replace(record, for_service={}, helpers=()) if is_untouched else record


def _misfit(
    record: Adoption, node: AdoptedNode, settings: Settings, paths: K3sPaths, *, is_same_k3s: bool
) -> str:
    """Return why the old service would run another k3s than meshd does, or ""."""
    own = (name for name in record.for_meshd if Path(name).is_relative_to(paths.config_dir))
    is_edited = any(read_file(Path(name)) != record.for_meshd[name] for name in own)
    if node != record.node:  # The unit of a demoted first server would start a second cluster.
        return "this machine's role or address has changed"
    if not is_same_k3s:
        return "k3s was upgraded"
    if is_edited or settings.vip or local.settings_digest(settings) != record.settings:
        return "the settings have changed"
    return "" if not record.joins or _accepts(record.joins) else f"{record.joins} is gone"


def _is_same(one: Path, other: Path) -> bool:
    return one.is_file() and (one.samefile(other) or filecmp.cmp(one, other, shallow=False))


def _accepts(url: str) -> bool:
    parts = urlsplit(url)
    with suppress(OSError), socket.create_connection((parts.hostname, parts.port or API_PORT), 3):
        return True
    return False


def _plain_service(
    record: Adoption | None, node: AdoptedNode, launch: dict[str, Any], paths: K3sPaths, k3s: Path
) -> Adoption:
    """Return a record that writes a unit, and meshd's settings for k3s as a file of k3s."""
    given = []
    for key, value in yaml.safe_load(paths.drop_in.read_bytes()).items():
        if key.endswith("token-file"):  # meshd's state may be deleted later.
            given.append((key.removesuffix("-file"), Path(value).read_text(encoding="utf-8")))
        else:
            values = value if isinstance(value, list) else ["true" if value is True else value]
            given += [(key.removesuffix("+"), str(one)) for one in values]
    text = yaml.safe_dump(
        flags.as_config(flags.canonical((*given, *parse_args(launch["argv"][2:]))))
    )
    unit = units.DIRECTORY / ("k3s.service" if node.is_server else "k3s-agent.service")
    config = paths.drop_in.with_name("50-cluster.yaml") if paths.config.exists() else paths.config
    overrides = (one for one in Path(f"{unit}.d").glob("*.conf") if "meshd" not in one.name)
    files: Files = dict.fromkeys(map(str, overrides))
    files[str(unit)] = FileContent(units.plain_unit(k3s, is_server=node.is_server), 0o644)
    files[f"{unit}.env"] = local.environment_file(launch["environment"])
    originals = {name: read_file(Path(name)) for name in files}
    for name, file in record.for_service.items() if record else ():
        (originals if Path(name).is_relative_to(paths.config_dir) else files)[name] = file
    saved: Files = {f"{name}.before-meshd": file for name, file in originals.items() if file}
    return Adoption(
        stage="adopted",
        node=node,
        unit=unit.name,
        helpers=record.helpers if record else (),
        for_service=saved | files | {str(config): FileContent(text.encode())},
    )


async def remove_objects(paths: K3sPaths) -> list[str]:
    """Delete meshd's objects from the cluster, unless it still runs servers; return their names."""
    survey = await read_survey(paths)
    members = {one.name for one in survey.members}
    if left := [one.name for one in survey.nodes if one.is_under_meshd and one.name in members]:
        return left
    names = ("meshd", "meshd-maintenance", "meshd-nodes", CLAIM)
    async with local_api(paths) as api:
        for path in (
            *map(object_path, policies(())),
            "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/meshd",
            f"/apis/k3s.cattle.io/v1/namespaces/kube-system/addons/{CLAIM}",
            *(f"{CONFIG_MAPS}/{name}" for name in names),
        ):
            await request_object(api, path, "DELETE")
    return []
