"""The subcommands of `meshd demo`."""

from __future__ import annotations

import json
import os
import re
import signal
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Unpack, get_args

import click
from click.core import ParameterSource

from meshd.cli.diagnose.ui import serve_pages
from meshd.cli.help.examples import with_examples
from meshd.cli.help.usage import usage_error
from meshd.errors import MeshdError, UsageError
from simulations.lab import lifecycle
from simulations.lab.base.paths import LabPaths, NatKind
from simulations.lab.base.progress import Checklist
from simulations.lab.bench import mesh as measurements
from simulations.lab.failover import options as failover
from simulations.lab.lifecycle import Lab, LabSpec
from simulations.lab.node import enter, state_file
from simulations.lab.node.cloudconfig import REPAIR_AFTER_DEFAULT
from simulations.lab.node.cluster_history import audit as audit_clusters
from simulations.lab.node.cluster_history import resets
from simulations.lab.observe import overview
from simulations.lab.options import REPAIR_AFTER, LabOptions, add_lab_options, spec_of
from simulations.lab.tour import run as tour
from simulations.lab.tour.k3s_choice import FAKE_K3S, choose

INTERRUPTED = 130
_NAME = "meshd demo"


def _lab_paths(default: str = "demo") -> LabPaths:
    """Return the paths of the lab that MESHD_LAB selects."""
    lab = os.environ.get("MESHD_LAB", default)
    if not re.fullmatch(r"[a-z0-9]{1,16}", lab):
        raise UsageError(
            "MESH-8016",
            f"MESHD_LAB={lab!r} is not a valid name for a lab",
            fix="use 1 to 16 lower-case letters and digits",
        )
    return LabPaths(lab)


@click.group(invoke_without_command=True, context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--limit", type=float, metavar="SECONDS", help="Timeout for each step of the tour.")
@click.pass_context
def demo(context: click.Context, *, limit: float | None, **options: Unpack[LabOptions]) -> int:
    """Try a whole cluster on this machine: real daemons, in network namespaces.

    Without a command, run the tour. It forms a cluster, kills the server that holds the virtual IP
    (VIP), shows that the cluster keeps working and that a worker replaces the server, and removes
    everything.

    MESHD_LAB names the lab [default: demo].
    """
    if context.invoked_subcommand is not None:
        return 0
    checklist = Checklist(limit_s=limit)
    if context.get_parameter_source("k3s") is not ParameterSource.COMMANDLINE:
        chosen = choose(
            options["k3s"],
            options["images"],
            nodes=options["nodes"] + options["nat"],
            control_plane=options["control_plane"],
        )
        options["k3s"] = chosen.k3s
        checklist.log("\n".join(chosen.why))
    code = tour.run(_lab_paths(), spec_of(options), os.environ, checklist)
    if code and options["k3s"] is not None:
        checklist.log(f"to try the fake k3s instead: {tour.meshd_command()} demo --k3s {FAKE_K3S}")
    return code


add_lab_options(demo)


@demo.command()
@click.option("--no-agents", is_flag=True, help="Run real servers without pods, VIP or Nodes.")
@click.option(
    "--config",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Use this cloud-config on every machine instead of the generated one.",
)
@click.option("--ipv6", is_flag=True, help="Use an IPv6-only LAN.")
@click.option(
    "--repair-after",
    show_default=f"{REPAIR_AFTER}; with stock k3s, meshd's default",
    metavar="DURATION",
    help="Replace a failed server after this time, plus 50 s until its Node is NotReady.",
)
@click.option("--stopped", is_flag=True, help="Leave the machines off; `start` boots them.")
@click.option("--wait", is_flag=True, help="Wait until the cluster is complete.")
def up(
    *,
    config: Path | None,
    no_agents: bool,
    ipv6: bool,
    repair_after: str | None,
    stopped: bool,
    wait: bool,
    **options: Unpack[LabOptions],
) -> int:
    """Start a lab cluster and leave it running."""
    spec = spec_of(options)
    usual = REPAIR_AFTER_DEFAULT if spec.stock and not no_agents else REPAIR_AFTER
    spec = replace(
        spec,
        agents=not no_agents,
        config=config,
        boots=not stopped,
        ipv6=ipv6,
        repair_after=repair_after or usual,
    )
    checklist = Checklist()
    lab = Lab.up(_lab_paths(), spec, os.environ)
    tour.announce(lab, spec, checklist)
    if stopped:
        return 0
    failed = tour.wait_for_daemons(lab, checklist)
    if wait and not failed:
        tour.wait_for_cluster(lab, checklist)
    typed = tour.meshd_command()
    checklist.log(
        f"next: {typed} demo exec n1 -- meshd status\n"
        f"      {typed} demo down    # removes everything"
    )
    return 1 if failed else 0


add_lab_options(up)


@demo.command()
@click.option("-o", "--output", type=click.Choice(["table", "json"]), default="table")
def status(output: str) -> None:
    """Show the state of every machine."""
    lab = Lab.load(_lab_paths())
    statuses = overview.poll(lab)
    if output == "json":
        click.echo(json.dumps(overview.as_json(lab, statuses), indent=1))
    else:
        click.echo(overview.as_table(lab, statuses))


@demo.command("ui")
def see() -> None:
    """Open each machine's dashboard in a browser."""
    serve_pages(
        {f"{one.name}/": partial(overview.client_of, one) for one in Lab.load(_lab_paths()).nodes()}
    )


@demo.command("exec", context_settings={"allow_interspersed_args": False})
@click.argument("node")
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
def execute(node: str, command: tuple[str, ...]) -> None:
    """Run a command on a machine: exec n2 -- meshd status."""
    lab = Lab.load(_lab_paths())
    words = command[1:] if command[0] == "--" else command
    enter.exec_in_node(lab.node(node), lab.record, words)


@demo.command()
@click.argument("node")
def kill(node: str) -> None:
    """Cut a machine's power: only its disk survives."""
    ran = Lab.load(_lab_paths()).kill(node)
    click.echo(f"{node} is powered off" if ran else f"{node} was already off")


@demo.command()
@click.argument("node")
def start(node: str) -> None:
    """Power a machine on, keeping its disk."""
    booted = Lab.load(_lab_paths()).start(node)
    click.echo(f"{node} is booting" if booted else f"{node} is already running")


@demo.command()
@click.argument("node")
def reboot(node: str) -> None:
    """Reboot a machine gracefully, as systemd does."""
    lab = Lab.load(_lab_paths())
    if enter.init_pid(lab.node(node)) is None:
        raise enter.node_down_error(lab.node(node))
    lab.shut_down(node)
    lab.start(node)
    click.echo(f"{node} has shut down and is booting")


@demo.command()
def add() -> None:
    """Add a machine with the same cloud-config."""
    click.echo(f"{Lab.load(_lab_paths()).add()} is booting")


@demo.command()
@click.argument("nodes", nargs=-1, required=True, metavar="NODE…")
def cut(nodes: tuple[str, ...]) -> None:
    """Cut machines off from the rest; they still reach each other.

    Machines that share a NAT are cut off together.
    """
    apart = Lab.load(_lab_paths()).partition(nodes)
    click.echo(f"{' '.join(apart)}: cut off from the rest")


@demo.command()
def heal() -> None:
    """Reconnect all machines that were cut off."""
    apart = Lab.load(_lab_paths()).heal()
    click.echo(f"{' '.join(apart)}: reconnected" if apart else "nothing was cut off")


@demo.command()
@click.argument("nodes", nargs=-1, required=True, metavar="NODE…")
@click.option("--kind", type=click.Choice(get_args(NatKind)), help="NAT behaviour; see above.")
@click.option(
    "--loss", type=click.IntRange(0, 99), metavar="PERCENT", help="Packet loss in each direction."
)
def nat(nodes: tuple[str, ...], kind: NatKind | None, loss: int | None) -> None:
    """Show or change the NAT of machines created with --nat.

    A change applies to all machines behind the same NAT.

    \b
    port-preserving  translates addresses and keeps ports, like many home routers
    symmetric        gives each connection a new port, like many company routers
    double           two NATs in a row, like carrier-grade NAT
    firewall         translates nothing: the machine has its own address

    None of them lets unsolicited traffic in. Existing connections keep their ports.
    """
    lab = Lab.load(_lab_paths())
    for name in nodes:
        config = lab.configure_nat(name, kind=kind, loss=loss)
        behind = " ".join(one.name for one in lab.site_members([name]))
        click.echo(f"{behind}: {config.kind}, {config.loss} % packet loss")


@demo.command()
@click.argument("node")
def wipe(node: str) -> None:
    """Erase the disk of a machine that is off."""
    Lab.load(_lab_paths()).wipe(node)
    click.echo(f"the disk of {node} was erased")


@demo.command(short_help="List every cluster that came up; expect one.")
def audit() -> int:
    """Print a line for each cluster that ever came up, and for each reset."""
    paths = Lab.load(_lab_paths()).paths
    clusters = audit_clusters(paths)
    for line in (*map(str, clusters), *resets(paths)):
        click.echo(line)
    generations = [one.generation for one in clusters]
    return 1 if len(set(generations)) < len(generations) else 0


@demo.command()
@click.option("--quick", is_flag=True, help="Take a few samples on 3 machines only.")
@click.option(
    "--nodes", "sizes", type=int, multiple=True, help="Cluster size [default: 3, 10, 30]."
)
@click.option(
    "--part",
    "parts",
    type=click.Choice(measurements.PARTS),
    multiple=True,
    help="Run only this part; may be repeated.",
)
@click.option(
    "--output",
    type=click.Path(path_type=Path),
    default=Path("build/bench.json"),
    show_default=True,
)
@click.option(
    "--k3s",
    type=click.Path(path_type=Path),
    metavar="PATH",
    help="Instead, measure how long a real k3s cluster takes to form, with and without meshd. "
    "With --part slow or theft: the k3s binary to use.",
)
@click.option(
    "--runs",
    type=int,
    default=3,
    show_default=True,
    help="With --k3s or --failover: the number of runs of each kind.",
)
def bench(
    *,
    output: Path,
    sizes: tuple[int, ...],
    parts: tuple[measurements.Part, ...],
    quick: bool,
    k3s: Path | None,
    runs: int,
    **faults: Unpack[failover.Options],
) -> int:
    """Benchmark the mesh; print a table and write JSON."""
    state_file.require_root()
    named = os.environ.get("MESHD_K3S_IMAGES")
    images = Path(named) if named else None
    if faults["failover"]:
        return failover.run(_lab_paths(), faults, k3s=k3s, images=images, runs=runs, output=output)
    if k3s is not None and parts not in (("slow",), ("theft",)):
        from simulations.lab.base.images import missing_for_stock
        from simulations.lab.bench import formation
        from simulations.lab.node import pods

        stock = not missing_for_stock(pods.image_dir(k3s, images))
        spec = LabSpec(nodes=4, k3s=k3s, images=images, boots=False, stock=stock)
        return formation.run(_lab_paths(), spec, runs, output)
    config = replace(measurements.QUICK if quick else measurements.BenchConfig(), k3s=k3s)
    if sizes:
        config = replace(config, sizes=sizes)
    if parts:
        config = replace(config, parts=parts)
    return measurements.run(_lab_paths(), config, output)


bench.params.extend(failover.OPTIONS)


@demo.command(short_help="Form clusters under random faults.")
@click.option("--cycles", type=click.IntRange(min=1), default=100, show_default=True)
@click.option("--seed", type=int, default=1, show_default=True, help="Seed of the first cycle.")
def chaos(*, cycles: int, seed: int) -> int:
    """Form clusters while machines are killed, frozen, cut off and wiped; exit 1 on failure.

    Each cycle uses a new lab, named by MESHD_LAB [default: chaos].
    """
    from simulations.lab.chaos import run as faults

    return faults.run(_lab_paths("chaos"), cycles, seed, os.environ, Checklist())


@demo.command()
def down() -> None:
    """Remove the lab and all its machines."""
    paths = _lab_paths()
    removed = lifecycle.down(paths)
    click.echo(
        f"lab {paths.lab} was removed"
        if removed
        else f"there is no lab {paths.lab}: nothing to remove"
    )


with_examples(demo, _NAME)


def _interrupt(*_: object) -> None:
    raise KeyboardInterrupt


def main() -> int:
    """Run the command line and return the exit code; errors are shown on stderr."""
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, _interrupt)  # Clean up as on Ctrl-C.
    try:
        code = demo.main(prog_name=_NAME, standalone_mode=False)
    except click.UsageError as error:
        print(usage_error(error, demo, _NAME, sys.argv[1:]).render(), file=sys.stderr)
        return UsageError.exit_code
    except MeshdError as error:
        print(error.render(), file=sys.stderr)
        return error.exit_code
    except (click.Abort, KeyboardInterrupt):
        return INTERRUPTED
    return code if isinstance(code, int) else 0
