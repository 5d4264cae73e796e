"""Handler for `meshd upgrade`: check a plan, write the ConfigMap, and order a rollback."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path

import msgspec
import trio

from meshd.api import UpgradeRequest
from meshd.daemon.driver import Driver
from meshd.daemon.handlers.maintenance import BROADCAST_S, refuse, view_on_server
from meshd.daemon.handlers.tokens import k3s_unavailable
from meshd.domain.k3s_versions import is_newer, is_release, is_reversible, minor_of, version_numbers
from meshd.domain.maintenance import Broadcast, Problem
from meshd.errors import MeshdError, UsageError, error_text
from meshd.k3s.datadir.paths import K3sPaths
from meshd.k3s.failover.client import ApiError, KubeClient
from meshd.k3s.install.release.bundle import import_bundle, read_bundle, verify_bundle
from meshd.k3s.maintenance.agent import MaintenanceAgent
from meshd.k3s.maintenance.checks import upgrade_problems
from meshd.k3s.maintenance.snapshots import find_snapshot
from meshd.k3s.maintenance.spec import CONFIG_MAPS, NAME, config_map, parse_spec
from meshd.k3s.maintenance.view import View, oldest_version
from meshd.k3s.maintenance.workloads import find_removed_api, read_missing_image
from meshd.k3s.vip.servers import connect
from meshd.node import Node
from meshd.node.membership.maintenance import current_order


class UpgradeHandler:
    """Handler of `/v1/upgrade`. Its methods raise MeshdError if a request is refused."""

    def __init__(self, driver: Driver[Node], agent: MaintenanceAgent) -> None:
        self._driver, self._agent, self._paths = driver, agent, K3sPaths()

    async def show(self) -> dict[str, object]:
        """Return the machines' versions and the leader's order. It needs no Kubernetes API."""
        node = self._driver.node
        view, order = view_on_server(node), current_order(node.directory, node.standing)
        machines = [
            {
                "name": one.name,
                "server": one.is_server,
                "reachable": one.is_present,
                "ready": one.is_ready,
                "version": one.version,
                "installed": one.record.installed,
                "fetch": msgspec.to_builtins(one.record.fetch),
            }
            for one in sorted(view.machines, key=lambda one: one.name)
        ]
        return {
            "version": oldest_version(view.servers),
            "steps": order.versions,
            "retry": order.retry,
            "progress": msgspec.to_builtins(order.progress),
            "warning": msgspec.to_builtins(order.warning),
            "machines": machines,
        }

    async def request(self, wanted: UpgradeRequest) -> dict[str, object]:
        """Check a change of the ConfigMap, and write it unless this is a dry run."""
        view = view_on_server(self._driver.node)
        try:
            if wanted.roll_back:
                return await self._roll_back(view, dry_run=wanted.dry_run)
            return await self._change(view, wanted)
        except OSError as error:
            raise MeshdError("MESH-7065", f"a system call failed: {error_text(error)}") from None

    async def _change(self, view: View, wanted: UpgradeRequest) -> dict[str, object]:
        changes, passed = dict(wanted.data), []
        async with self._connect() as api:
            stored = (await api.get(f"{CONFIG_MAPS}/{NAME}") or {}).get("data") or {}
            spec = parse_spec(stored | changes)
            if wanted.retry:
                if not spec.k3s:
                    raise UsageError("MESH-5091", "no upgrade is requested", fix="add --k3s")
                spec = replace(spec, retry=max(spec.retry, _highest_retry(view)) + 1)
                changes["retry"] = str(spec.retry)
            view = replace(view, spec=spec)
            if changes.get("k3s") and view.steps:
                passed = await self._check(api, view, wanted)
            if not wanted.dry_run:
                await _write(api, changes)
        data = {key: value for key, value in (stored | changes).items() if value}
        return {"steps": view.steps, "retry": spec.retry, "checks": passed, "data": data}

    async def _check(self, api: KubeClient, view: View, wanted: UpgradeRequest) -> list[str]:
        """Refuse an upgrade that cannot work; return the checks that have passed."""
        names = {one.node_name: one.name for one in view.machines if one.is_present}
        refuse(upgrade_problems(replace(view, missing_image=await read_missing_image(api, names))))
        passed = [
            "the machines have enough disk space, and suitable cgroups",
            "the pods of kube-system have their images",
        ]
        last = view.steps[-1]
        is_minor = minor_of(last) != minor_of(oldest_version(view.servers))
        if is_minor and not view.spec.allow_removed_apis:
            refuse([one async for one in self._removed_apis(view, last)])
            passed.append(f"since the servers started, no client used an API that {last} lacks")
        if wanted.bundle is not None:
            await trio.to_thread.run_sync(self._import, view, Path(wanted.bundle), wanted)
            self._agent.wake()
            return [*passed, "the bundle has every step, and its files are intact"]
        for version in view.steps:
            await self._agent.installer.fetcher.find_manifest(version)
        return [*passed, "every step has a trusted checksum"]

    async def _removed_apis(self, view: View, version: str) -> AsyncIterator[Problem]:
        for one in view.servers:
            async with connect(self._paths, self._driver.node.directory[one.node].node_ip) as api:
                metrics = await api.metrics()
            if metrics is None:
                yield Problem("MESH-5085", f"the API server of {one.name} does not respond")
            elif found := find_removed_api(metrics, version):
                yield Problem("MESH-5090", f"a client of {one.name} has used {found}")

    def _import(self, view: View, bundle: Path, wanted: UpgradeRequest) -> None:
        fetcher = self._agent.installer.fetcher
        if not fetcher.signers and len(view.machines) > 1:
            what = "p2p.meshd.signers is not set, so other machines would not trust this bundle"
            raise MeshdError("MESH-5082", what)
        used = {one.record.architecture for one in view.machines} - {""}
        found = {
            (one.version, one.architecture): one for one in read_bundle(bundle, fetcher.signers)
        }
        needed = {(version, one) for version in view.steps for one in used}
        refuse(
            Problem("MESH-5081", f"{bundle} has no k3s {version} for {architecture}")
            for version, architecture in sorted(needed - found.keys())
        )
        manifests = [one for key, one in found.items() if key in needed]
        if wanted.dry_run:
            verify_bundle(bundle, manifests, fetcher.store)
        else:
            import_bundle(bundle, manifests, fetcher.store)

    async def _roll_back(self, view: View, *, dry_run: bool) -> dict[str, object]:
        """Order all machines back to the k3s before the last step. It works without the API."""
        installer = self._agent.installer
        versions = (v for one in view.servers for v in (one.version, one.record.installed))
        version = max(versions, key=version_numbers)
        before = await installer.version_of(await installer.binary_before(version))
        is_ours = installer.store.manifest(version, installer.fetcher.architecture) is not None
        if not (before and is_ours and is_release(version)):
            what = f"this server was not upgraded to k3s {version} by `meshd upgrade`"
            raise MeshdError("MESH-5091", what, fix="to end a stopped upgrade, use --cancel")
        refuse(
            Problem("MESH-5091", f"{one.record.rejected} is already rolled back on {one.name}")
            for one in view.servers
            if is_newer(one.record.rejected, version)
        )
        snapshot = None
        if not is_reversible(before, version) and not (
            snapshot := find_snapshot(self._paths, version)
        ):
            what = f"this server has no snapshot from before k3s {version}"
            raise MeshdError("MESH-5091", what, fix="run it on another server")
        if not dry_run:
            until_ms = view.wall_ms + BROADCAST_S * 1000
            order = Broadcast(until_ms=until_ms, reject=version, retry=_highest_retry(view))
            self._agent.broadcast(order)
            with suppress(MeshdError):  # The rejection stops the upgrade too.
                async with self._connect() as api:
                    await _write(api, {"k3s": ""})
        return {"from": version, "to": before, "snapshot": snapshot and str(snapshot)}

    @asynccontextmanager
    async def _connect(self) -> AsyncIterator[KubeClient]:
        try:
            async with connect(self._paths) as api:
                yield KubeClient(api.request)
        except ApiError:
            raise k3s_unavailable() from None


def _highest_retry(view: View) -> int:
    return max(one.record.retry for one in view.servers)


async def _write(api: KubeClient, changes: Mapping[str, str]) -> None:
    """Change keys of the ConfigMap, or create it. An empty value removes its key."""
    patch = {"data": {key: value or None for key, value in changes.items()}}
    if await api.call("PATCH", f"{CONFIG_MAPS}/{NAME}", patch) is None:
        await api.call("POST", CONFIG_MAPS, config_map({k: v for k, v in changes.items() if v}))
