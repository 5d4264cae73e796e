"""`meshd adopt`: take over the k3s that runs on this machine, while its pods keep running.

The command checks, prepares, and starts the daemon, which restarts k3s when its turn has come.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import click
import trio

from meshd.cli import init_system
from meshd.cli.machine import up
from meshd.cli.machine.adoption import first_server
from meshd.cli.machine.adoption.following import follow_takeover, print_remaining, retry
from meshd.cli.options import confirm_conversion, duration, state_dir_option, yes_option
from meshd.cli.output import cell, run_dir_option
from meshd.config.install import refuse_other_network
from meshd.config.shared_file import SharedFile
from meshd.config.sources import files as sources
from meshd.config.sources.kairos_agent import STORED_CONFIG
from meshd.health.machine import host_answers
from meshd.host.files import make_directory, write_atomic
from meshd.host.machine import read_address_problem
from meshd.host.mounts import read_mounts
from meshd.host.state_dir import locked_state_dir, volatile_reason
from meshd.k3s.apply.adoption import kairos, local, risks, survey, switch, units
from meshd.k3s.apply.adoption.flags import RunningNode
from meshd.k3s.apply.adoption.survey import Refusal, Survey
from meshd.k3s.client.kubernetes import local_api
from meshd.k3s.datadir.adoption import Adoption, read_adoption
from meshd.k3s.datadir.markers import read_disk
from meshd.k3s.datadir.paths import K3sPaths
from meshd.k3s.datadir.set_aside import FREE_MIN_BYTES, aside_dir
from meshd.k3s.install.locate import find_binary
from meshd.k3s.launch.environment import SEARCH_PATH
from meshd.k3s.maintenance.snapshots import save_snapshot
from meshd.storage.database import read_network
from meshd.storage.identity import set_state_aside

_FILE = click.Path(path_type=Path, dir_okay=False)


@click.command()
@click.option("--new", metavar="FILE", type=_FILE, help="On the first server: write this file.")
@click.option("--config", metavar="FILE", type=_FILE, help="On all other machines: that file.")
@click.option("--vip", metavar="ADDRESS", help="With --new on the only server: a virtual IP.")
@click.option("--dry-run", is_flag=True, help="Show what would change, and the cluster's risks.")
@click.option("--timeout", "timeout_s", type=duration, default="5m", show_default=True,
    help="If k3s is not ready this long after its restart, give it back to its old service.",
)  # fmt: skip
@click.option("--by-deploy", is_flag=True, hidden=True)
@yes_option
@state_dir_option
@run_dir_option
def adopt(
    new: Path | None,
    config: Path | None,
    *,
    vip: str | None,
    timeout_s: float,
    state_dir: Path,
    run_dir: Path,
    dry_run: bool,
    by_deploy: bool,
    yes: bool,
) -> None:
    """Take over the k3s that runs on this machine. Its pods keep running.

    Begin on any server with --new. Then run it with --config on all other machines, in any order or
    at once. k3s restarts once on each, with the same names, addresses and tokens. You may stop
    half-way for any time, and `meshd release` undoes it.
    """
    if (config and (new or vip)) or not (new or config or dry_run):
        raise click.UsageError("give --new FILE on the first server, or only --config FILE")
    init_system.require_root()
    with init_system.disk_errors():
        paths, record = K3sPaths(), read_adoption(state_dir)
        disk = read_disk(paths)
        if disk.server_mark or disk.agent_mark:
            _require_adopted_here(record, state_dir, new)
            click.echo("meshd runs k3s on this machine already")
            if not dry_run:
                init_system.start(restart=False)
                follow_takeover(state_dir, run_dir, timeout_s, may_undo=False)
            return
        machine = _inspect(paths, state_dir, run_dir, waits=bool(config) and not dry_run)
        converts = machine.cluster and not machine.cluster.members
        before = trio.run(risks.read_contents, paths) if converts else None
        if config is not None:
            machine.join(SharedFile.read(config), dry_run=dry_run)
        elif new or (machine.cluster and not machine.cluster.claim):
            machine.begin(new or Path("meshd.yaml"), vip, dry_run=dry_run, yes=yes)
        else:
            click.echo(cell(f"{machine.node.name} can be adopted, with the first server's file"))
        if dry_run:
            return
        follow_takeover(state_dir, run_dir, timeout_s, may_undo=True)
        print_remaining(paths, machine.node, None if by_deploy else new or config)
        if before is not None:
            _print_after_conversion(paths, before)


def _require_adopted_here(record: Adoption | None, state_dir: Path, new: Path | None) -> None:
    if record is None or (new and first_server.read_decision(state_dir) is None):
        what = "meshd runs this cluster already"
        raise Refusal("MESH-5044", what, fix="other machines need the file that it has")


def _print_after_conversion(paths: K3sPaths, before: risks.Contents) -> None:
    click.echo(f"a copy of the old database is in {aside_dir(paths, switch.SQLITE_COPY)}")
    if names := ", ".join(before.api_clients):
        click.echo(cell(f"restart these, or they may miss changes in the API: {names}"))
    click.echo("once meshd runs three machines: `meshd roles set --control-plane 3`")


def _inspect(paths: K3sPaths, state_dir: Path, run_dir: Path, *, waits: bool) -> _Machine:
    """Read and check this machine. With `waits`, outlast the restart of another server."""
    if not init_system.has_systemd():
        raise Refusal("MESH-5045", "only a k3s that runs under systemd can be adopted")
    if why := volatile_reason(state_dir, read_mounts()):
        what = f"{state_dir} does not survive a power cut ({why})"
        raise Refusal("MESH-5045", what, fix="mount a real disk there")
    found, environment = units.read_units(), {"PATH": SEARCH_PATH} | init_system.environment()
    unit = local.running_unit(found, paths, find_binary(paths, environment))

    def read() -> _Machine:
        node = trio.run(partial(survey.read_own_node, paths, is_server=unit.is_server))
        survey.require_supported([node])
        if not node.is_ready:
            raise survey.Unhealthy("MESH-5046", f"the Node {node.name} is not Ready")
        cluster = trio.run(survey.read_survey, paths) if node.is_server else None
        if cluster is not None:
            survey.require_healthy(cluster)
        return _Machine(paths, state_dir, run_dir, unit, found, node, cluster)

    return retry(read) if waits else read()


@dataclass(frozen=True, slots=True)
class _Machine:
    """This machine before its adoption. Only a server has `cluster`."""

    paths: K3sPaths
    state_dir: Path
    run_dir: Path
    unit: units.K3sUnit
    all_units: list[units.K3sUnit]
    node: RunningNode
    cluster: Survey | None

    def begin(self, path: Path, vip: str | None, *, dry_run: bool, yes: bool) -> None:
        """Check the whole cluster, claim it, write its file, and stand by."""
        cluster, paths = self.cluster, self.paths
        if cluster is None:
            raise Refusal("MESH-5044", f"{self.node.name} is a worker", fix="begin on a server")
        decision = first_server.read_decision(self.state_dir) if cluster.claim else None
        first_server.require_own_claim(cluster.claim, decision)
        if decision is not None:
            file = SharedFile.parse(decision.config, path)
            refuse_other_network(path, file.settings.network.network_id)
        else:
            file = self._check_cluster(cluster, path, vip)
        self._print_plan(self._plan(file), f"write {path}")
        if dry_run:
            return
        if not cluster.members:
            self._confirm_conversion(yes=yes)
        if decision is None:
            if cluster.members:
                click.echo(f"done: save the snapshot {trio.run(self._save_snapshot)}")
            with locked_state_dir(self.state_dir):
                decision = first_server.decide(file, cluster, self.node, self.state_dir, paths)
            trio.run(first_server.claim_cluster, paths, decision, self.node.name)
        if not path.exists():
            write_atomic(path, decision.config.encode())
        self._stand_by(SharedFile.read(path))

    def join(self, file: SharedFile, *, dry_run: bool) -> None:
        """Check the first server's file against this machine, and stand by."""
        fix = "use the file that --new wrote on a server of this cluster"
        if not file.token.network.cluster:
            raise Refusal("MESH-5044", f"{file.path} would start a new cluster", fix=fix)
        if self.node.is_server and file.settings.network.capability != "vote":
            raise Refusal("MESH-5044", f"the token in {file.path} admits no server", fix=fix)
        if self.cluster is not None and self.cluster.claim is None:
            raise Refusal("MESH-5044", "no server of this cluster has begun an adoption", fix=fix)
        self._print_plan(self._plan(file))
        if dry_run:
            return
        if read_network(self.state_dir / "meshd.db") not in (
            None,
            file.settings.network.network_id,
        ):
            with locked_state_dir(self.state_dir):
                set_state_aside(self.state_dir)
        self._stand_by(file)

    def _check_cluster(self, cluster: Survey, path: Path, vip: str | None) -> SharedFile:
        if path.exists() or not path.parent.is_dir():
            what = f"{path} exists already, or its directory does not"
            raise Refusal("MESH-5044", what, fix="name a new file with --new")
        survey.require_supported(one for one in cluster.nodes if one.is_ready)
        survey.require_same_settings(cluster)
        file = first_server.draft_file(cluster, self.unit, self.paths, path, vip)
        contents = trio.run(risks.read_contents, self.paths)
        if file.settings.vip and (
            why := next(_vip_obstacles(file.settings.vip, cluster, contents), None)
        ):
            raise Refusal("MESH-5044", f"--vip cannot be used: {why}", fix="leave it out")
        for line in first_server.describe_cluster(cluster, contents, self.node, self.paths):
            click.echo(cell(line))
        return file

    def _confirm_conversion(self, *, yes: bool) -> None:
        needed = 2 * self.paths.sqlite.stat().st_size + FREE_MIN_BYTES
        if shutil.disk_usage(self.paths.server).free < needed:
            what = f"the conversion needs {needed >> 20} MiB in {self.paths.data_dir}"
            raise Refusal("MESH-5045", what, fix="free some space")
        confirm_conversion(yes=yes)

    async def _save_snapshot(self) -> Path:
        async with local_api(self.paths) as api:
            return await save_snapshot(api, self.paths, "before-adoption")

    @property
    def _installed(self) -> Path:
        """The daemon's file. On Kairos, the old provider reads /oem until the takeover."""
        return (
            STORED_CONFIG if up.KAIROS_AGENT.exists() else sources.MESHD_CONFIG_DIR / "meshd.yaml"
        )

    def _plan(self, file: SharedFile) -> Adoption:
        refuse_other_network(self._installed, file.settings.network.network_id)
        record = local.plan_adoption(
            self.node, self.unit, self.all_units, file.settings, self.paths
        )
        is_kairos = self._installed == STORED_CONFIG
        return kairos.retire_provider(record, file.text.encode()) if is_kairos else record

    def _print_plan(self, record: Adoption, *first: str) -> None:
        steps = [*first]
        if first and self.cluster:
            steps += ["save an etcd snapshot" if self.cluster.members else "convert SQLite to etcd"]
        steps += [f"write {n}" if new else f"put {n} away" for n, new in record.for_meshd.items()]
        steps += [f"disable {name}, a leftover" for name in record.leftovers]
        steps += [f"disable {record.unit}, and restart k3s under meshd; pods keep running"]
        for step in steps:
            click.echo(cell(f"to do: {step}"))
        click.echo("note: afterwards, do not run k3s' installer or your playbook here again")

    def _stand_by(self, file: SharedFile) -> None:
        before = read_adoption(self.state_dir)
        if before is not None and before.stage == "standby" and init_system.is_installed():
            init_system.stop_daemon()  # It may be taking over right now.
        if read_disk(self.paths).is_foreign:
            switch.stand_by(self.state_dir, self.paths, self._plan(file))
        make_directory(self._installed.parent)
        write = up.SetupStep("", partial(write_atomic, self._installed, file.text.encode()))
        for step in up.service_steps((write,), self.run_dir):
            step.apply()


def _vip_obstacles(vip: str, cluster: Survey, contents: risks.Contents) -> Iterator[str]:
    if own := contents.with_image("kube-vip"):
        yield f"the cluster has its own kube-vip, {own[0]}"
    if len(cluster.members) > 1:
        yield "the other servers' certificates lack that address, so set kubevip.eip afterwards"
    if problem := read_address_problem(wanted=None, vip=vip):
        yield problem
    if trio.run(host_answers, vip):
        yield f"another machine responds at {vip}"
