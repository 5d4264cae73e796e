"""Check this machine for an adoption, and plan the changes to its files. Nothing is written."""

from __future__ import annotations

import hashlib
import os
import shlex
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

import yaml

from meshd.config.schema.keys import Settings
from meshd.domain.k3s_flags import Pairs, parse_args
from meshd.host.machine import find_local_address
from meshd.k3s.apply.adoption import flags
from meshd.k3s.apply.adoption.flags import MASKED, RunningNode
from meshd.k3s.apply.adoption.risks import join_url
from meshd.k3s.apply.adoption.survey import Refusal
from meshd.k3s.apply.adoption.units import K3sUnit
from meshd.k3s.datadir.adoption import Adoption, FileContent, Files, read_file
from meshd.k3s.datadir.credentials import hash_ca
from meshd.k3s.datadir.markers import read_disk
from meshd.k3s.datadir.paths import K3sPaths
from meshd.k3s.launch.config_files import other_configuration, other_settings
from meshd.k3s.launch.environment import base_env, read_base_env
from meshd.k3s.reconcile.state import AdoptedNode


def running_unit(units: Sequence[K3sUnit], paths: K3sPaths, binary: Path | None) -> K3sUnit:
    """Return the service that runs k3s, if restarting it under meshd changes nothing else."""
    # A leftover unit may be in a crash loop, so the oldest process counts.
    unit = min((one for one in units if one.pid), key=lambda one: one.started_s, default=None)
    if unit is None:
        fix = "start k3s first, as a systemd service with k3s in its name"
        raise Refusal("MESH-5044", "no systemd service runs k3s on this machine", fix=fix)
    if unit.ends_containers:
        fix = f"set KillMode=process in {unit.name}, remove any ExecStop, and reload systemd"
        raise Refusal("MESH-5045", f"stopping {unit.name} could end the containers", fix=fix)
    if binary is None or binary.resolve() != Path(unit.argv[0]).resolve():
        what = f"{unit.name} runs {unit.argv[0]}, but meshd would run {binary or 'no k3s'}"
        raise Refusal("MESH-5045", what, fix="make /usr/local/bin/k3s a link to the first")
    changed = [str(file) for file in config_files(paths) if file.stat().st_mtime > unit.started_s]
    if changed := changed + [str(binary)] * (binary.stat().st_ctime > unit.started_s):
        fix = f"restart {unit.name} first, so that the adoption changes only one thing"
        raise Refusal("MESH-5047", f"changed since k3s started: {', '.join(changed)}", fix=fix)
    if not unit.is_server and read_disk(paths).has_server_files:
        what = f"k3s is a worker here, but {paths.server} has the files of an earlier server"
        raise Refusal("MESH-5045", what, fix="rename that directory, which a worker does not use")
    return unit


def config_files(paths: K3sPaths) -> list[Path]:
    """Return the user's configuration files of k3s."""
    return [Path(name) for name, _ in other_configuration(paths)]


def unmask(given: Pairs, unit: K3sUnit, paths: K3sPaths) -> Pairs:
    """Replace the values that k3s masks with those in its files or its unit."""
    known = dict((*other_settings(paths), *parse_args(unit.argv[2:])))
    for name, value in given:
        if value == MASKED and known.get(name, "$").startswith("$"):
            fix = f"put it into {paths.config}, and restart k3s"
            raise Refusal("MESH-5047", f"k3s does not show the value of --{name}", fix=fix)
    return tuple((name, known[name] if value == MASKED else value) for name, value in given)


def plan_adoption(
    node: RunningNode, unit: K3sUnit, units: Iterable[K3sUnit], settings: Settings, paths: K3sPaths
) -> Adoption:
    """Return the record with which k3s runs under meshd as it does today."""
    section = settings.k3s if node.is_server else settings.k3s_agent
    shared = flags.canonical(parse_args(section.args)), section.env
    if odd := flags.shown(flags.differences(node, *shared)):
        fix = "make k3s here, and the file, agree with the other machines"
        raise Refusal("MESH-5047", f"k3s on {node.name} and the file differ in {odd}", fix=fix)
    own = (*unmask(flags.own_flags(node, *shared), unit, paths), *_flannel_flag(node))
    files: Files = dict.fromkeys(map(str, config_files(paths)))
    if own:
        text = yaml.safe_dump(flags.as_config(own))
        header = "# The settings of this machine alone, as `meshd adopt` found them.\n"
        mode = 0o600 if MASKED in flags.shown(own) else 0o644  # `k3s kubectl` reads it.
        files[str(own_flags_file(paths))] = FileContent(f"{header}{text}".encode(), mode)
    wanted = base_env({}, [unit.environment], systemd=True)
    if wanted.items() - read_base_env({}).items():  # Such as a proxy in a drop-in of the unit.
        files[str(paths.config_dir / "k3s.env")] = environment_file(wanted)
    return Adoption(
        stage="standby",
        node=AdoptedNode(
            node_name=node.name,
            node_ip=node.addresses[0],
            is_server=node.is_server,
            ca_hash=hash_ca((paths.agent / "server-ca.crt").read_bytes()),
        ),
        unit=unit.name,
        leftovers=tuple(one.name for one in units if one is not unit),
        for_meshd=files,
        for_service={name: read_file(Path(name)) for name in files},
        settings=settings_digest(settings),
        joins=join_url(node),
    )


def own_flags_file(paths: K3sPaths) -> Path:
    """Return the file with the k3s settings of this machine alone."""
    return paths.drop_in.with_name("40-this-machine.yaml")


def settings_digest(settings: Settings) -> str:
    """Return a digest of the settings that k3s gets from the cloud-config."""
    said = [
        (one.args, one.env, one.embedded_registry) for one in (settings.k3s, settings.k3s_agent)
    ]
    return hashlib.sha256(repr(said).encode()).hexdigest()


def environment_file(variables: Mapping[str, str]) -> FileContent:
    """Return variables as a file for systemd's EnvironmentFile."""
    lines = (
        f"{name}={shlex.quote(variables[name])}\n"
        for name in sorted(variables.keys() - {"INVOCATION_ID"})
    )
    return FileContent(os.fsencode("".join(lines)))


def _flannel_flag(node: RunningNode) -> Pairs:
    """Keep flannel on its interface. Otherwise meshd gives it the one with the Node's address."""
    if node.flannel_address in ("", *node.addresses) or "flannel-iface" in dict(node.flags):
        return ()
    found = find_local_address(node.flannel_address)
    return (("flannel-iface", found.interface),) if found else ()
