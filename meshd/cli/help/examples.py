"""Three examples for each command, shown at the end of its help and after a usage error.

Invariant: every example works as written; tests/cli/test_examples.py checks them all.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import click

_EXAMPLES = {
    "meshd": """
        meshd deploy root@n1 root@n2 root@n3 --vip 10.0.0.50    # create a cluster
        meshd status                    # the cluster's state, and any problems
        meshd explain role              # why this machine is a server or a worker
    """,
    "meshd admin-key": """
        meshd admin-key new admin.key         # create your key
        meshd admin-key show admin.key        # its public key, for p2p.meshd.admins
        meshd kubeconfig --key admin.key      # use it on any machine
    """,
    "meshd admin-key new": """
        meshd admin-key new admin.key
        meshd admin-key new admin.key > admin.pub    # save the public key
        meshd kubeconfig --key admin.key             # once p2p.meshd.admins has the public key
    """,
    "meshd admin-key show": """
        meshd admin-key show admin.key
        meshd admin-key show - < admin.key
        meshd admin-key show admin.key > admin.pub
    """,
    "meshd adopt": """
        meshd adopt --dry-run              # what would change, and what is at risk today
        meshd adopt --new meshd.yaml       # on the first server
        meshd adopt --config meshd.yaml    # on each other machine
    """,
    "meshd backup": """
        meshd backup
        meshd backup backup.zip --via root@n1    # onto your own computer
        meshd backup - > backup.zip              # or into a program that encrypts it
    """,
    "meshd bootstrap": """
        meshd bootstrap status                                  # the votes, and what is missing
        meshd bootstrap status -o json
        meshd bootstrap reset --confirm-dead n2 --dry-run       # shows what it would do
    """,
    "meshd bootstrap exclude": """
        meshd bootstrap exclude n9 --dry-run                    # shows the remaining voters
        meshd bootstrap exclude n9
        meshd bootstrap exclude --all-but n1 n2 n3              # only these three vote
    """,
    "meshd bootstrap reset": """
        meshd bootstrap reset --confirm-dead n2 --dry-run       # first see what it would do
        meshd bootstrap reset --confirm-dead n2 --confirm-dead n3
        meshd bootstrap reset --readdress                       # all servers have new addresses
    """,
    "meshd bootstrap status": """
        meshd bootstrap status
        meshd bootstrap status -o json
        meshd explain bootstrap                                 # the same, under another name
    """,
    "meshd bundle": """
        meshd bundle /media/usb --key admin.key                       # the stable release
        meshd bundle /media/usb --key admin.key --k3s v1.34..v1.36    # each step of an upgrade
        meshd bundle /media/usb --key admin.key --arch arm64
    """,
    "meshd completion": """
        meshd completion bash > /etc/bash_completion.d/meshd
        meshd completion zsh > ~/.zfunc/_meshd
        meshd completion fish > ~/.config/fish/completions/meshd.fish
    """,
    "meshd config": """
        meshd config init meshd.yaml        # a new file, with a new token
        meshd config validate meshd.yaml    # every error, with its line
        meshd config show --origin          # this machine's settings, with their sources
    """,
    "meshd config init": """
        meshd config init meshd.yaml --vip 10.0.0.50 --name "Plant 2, Leeds"
        meshd config init meshd.yaml --control-plane 1 --nodes 1     # a single machine
        meshd config init meshd.yaml --overlay --seed /dns4/edge.example.org/tcp/7946
    """,
    "meshd config schema": """
        meshd config schema
        meshd config schema > meshd.schema.json     # for an editor that knows JSON Schema
        meshd config validate meshd.yaml            # checks more than the schema does
    """,
    "meshd config show": """
        meshd config show                           # what the daemon reads on this machine
        meshd config show meshd.yaml
        meshd config show meshd.yaml --origin       # with the line of every value
    """,
    "meshd config user-data": """
        meshd config user-data meshd.yaml
        meshd config user-data meshd.yaml > user-data
        meshd config user-data - < meshd.yaml
    """,
    "meshd config validate": """
        meshd config validate                       # what the daemon reads on this machine
        meshd config validate meshd.yaml
        meshd config validate - < meshd.yaml
    """,
    "meshd daemon": """
        meshd daemon                                # reads /oem and /etc/meshd/config.d
        meshd daemon --config meshd.yaml
        meshd daemon --config meshd.yaml --state-dir /data/meshd
    """,
    "meshd demo": """
        meshd demo                                  # a tour of a few minutes; it cleans up
        meshd demo --k3s fake                       # the same tour with a fake k3s
        meshd demo up --wait                        # a cluster to explore
    """,
    "meshd demo add": """
        meshd demo add
        meshd demo status                           # it joins by itself
        meshd demo exec n6 -- meshd explain join    # its progress
    """,
    "meshd demo audit": """
        meshd demo audit                            # check that there is only one cluster
        meshd demo kill n1
        meshd demo status
    """,
    "meshd demo bench": """
        meshd demo bench --quick
        meshd demo bench --k3s /usr/local/bin/k3s --runs 1
        meshd demo bench --k3s /usr/local/bin/k3s --failover --scenario leader
    """,
    "meshd demo chaos": """
        meshd demo chaos --cycles 1
        meshd demo chaos --cycles 10 --seed 42
        meshd demo chaos --cycles 1 --seed 42       # repeat a failed run
    """,
    "meshd demo cut": """
        meshd demo cut n1                           # as if its cable was pulled
        meshd demo cut n1 n2                        # these two see only each other
        meshd demo heal
    """,
    "meshd demo down": """
        meshd demo down
        meshd demo up --wait
        meshd demo status                           # shows whether a lab is running
    """,
    "meshd demo exec": """
        meshd demo exec n2 -- meshd status
        meshd demo exec n2 -- meshd explain role
        meshd demo exec n2 -- sh                    # a shell on that machine
    """,
    "meshd demo heal": """
        meshd demo cut n1
        meshd demo heal
        meshd demo status                           # all machines are reachable again
    """,
    "meshd demo kill": """
        meshd demo kill n1
        meshd demo status                           # how the other machines see it
        meshd demo start n1                         # power on, with its disk
    """,
    "meshd demo nat": """
        meshd demo up --nat 2                       # r1 and r2 are behind NAT
        meshd demo nat r1 --kind port-preserving
        meshd demo nat r1 r2 --loss 5               # a lossy link
    """,
    "meshd demo reboot": """
        meshd demo reboot n1
        meshd demo status                           # it comes back by itself
        meshd demo exec n2 -- meshd events          # what the others saw of it
    """,
    "meshd demo start": """
        meshd demo start n1
        meshd demo exec n1 -- meshd events          # what it has done since then
        meshd demo exec n1 -- meshd wait --for ready --timeout 2m
    """,
    "meshd demo status": """
        meshd demo status
        meshd demo status -o json
        meshd demo exec n1 -- meshd status          # one machine's own view
    """,
    "meshd demo ui": """
        meshd demo up --wait
        meshd demo ui                               # the view of each machine, in a browser
        meshd demo kill n2                          # the dashboard shows the effect
    """,
    "meshd demo up": """
        meshd demo up --wait
        meshd demo up --nodes 4 --control-plane 3
        meshd demo up --config meshd.yaml --wait    # try your own cloud-config
    """,
    "meshd demo wipe": """
        meshd demo kill n1                          # only a machine that is off is wiped
        meshd demo wipe n1
        meshd demo start n1                         # a new machine, with the same file
    """,
    "meshd deploy": """
        meshd deploy root@n1 root@n2 root@n3 --vip 10.0.0.50
        meshd deploy n1 n2 n3 n4 --dry-run            # after you have edited meshd.yaml
        meshd deploy n1 n2 n3 --restore backup.zip    # after all disks were lost
    """,
    "meshd doctor": """
        meshd doctor
        meshd doctor --config meshd.yaml    # with a file that is not installed yet
        meshd doctor -o json
    """,
    "meshd down": """
        meshd down                                  # k3s keeps running
        meshd down --k3s                            # stops k3s, too
        meshd status                                # now reports that the daemon is down
    """,
    "meshd events": """
        meshd events
        meshd events --since 10m
        meshd events -f                             # streams new events
    """,
    "meshd explain": """
        meshd explain role                          # why this machine has its role
        meshd explain join n2                       # another machine's progress
        meshd explain MESH-3102                     # an error code
    """,
    "meshd fleet": """
        meshd fleet serve --report-to https://fleet.example.com    # run the fleet server
        meshd fleet link                                           # a link to the fleet dashboard
        meshd fleet link --clusters                                # for p2p.meshd.report_to
    """,
    "meshd fleet forget": """
        meshd fleet forget leeds-briggate
        meshd fleet forget "Leeds, Briggate"
        meshd fleet forget leeds-briggate-2 --yes --dir /var/lib/meshd-fleet
    """,
    "meshd fleet init": """
        meshd fleet init clusters.csv --dry-run     # shows how the list is read
        meshd fleet init clusters.csv --report-to none --vip 10.0.0.50
        meshd fleet init clusters.csv               # later: writes files only for new clusters
    """,
    "meshd fleet link": """
        meshd fleet link
        meshd fleet link --new                      # all older links stop working
        meshd fleet link --clusters                 # the value of p2p.meshd.report_to
    """,
    "meshd fleet notify": """
        meshd fleet notify notify.txt               # sends a test message to each URL in the file
        meshd fleet serve --notify notify.txt --heartbeat-url https://ping.example.com/fleet
        meshd fleet serve --notify notify.txt --silence 14h    # for clusters that are off at night
    """,
    "meshd fleet serve": """
        meshd fleet serve                           # to try it on this machine
        meshd fleet serve --report-to https://fleet.example.com --clusters clusters.csv
        meshd fleet serve --listen 0.0.0.0:443 --certificate chain.pem --key key.pem
    """,
    "meshd fleet tell": """
        meshd fleet tell notify.txt                 # the former name of `notify`
        meshd fleet notify notify.txt
        meshd fleet serve --notify notify.txt
    """,
    "meshd fleet wait": """
        meshd fleet wait --ring early --k3s v1.34.2+k3s1 --for 3d
        meshd fleet wait --ring early --meshd 0.4.0 --for 3d --timeout 0    # checks once
        meshd fleet wait --ring early --for 1d --except york --link-file link.txt
    """,
    "meshd k3s-gate": """
        meshd k3s-gate --unit k3s
        meshd k3s-gate -- /usr/local/bin/k3s server
        meshd explain join                          # why k3s may not start
    """,
    "meshd k3s-supervisor": """
        meshd k3s-supervisor                        # what the service meshd-k3s runs
        meshd status                                # the state of k3s
        meshd explain join                          # what it waits for
    """,
    "meshd kairos-provider": """
        meshd kairos-provider agent.bootstrap       # what Kairos' agent runs, with JSON on stdin
        meshd kairos-provider agent.install         # passed on to Kairos' own provider
        meshd kairos-provider agent.recovery
    """,
    "meshd kubeconfig": """
        meshd kubeconfig --merge                    # into ~/.kube/config; as root, on a server
        meshd kubeconfig cluster.yaml
        meshd kubeconfig --key admin.key            # on any machine, with a key in p2p.meshd.admins
    """,
    "meshd ledger": """
        meshd ledger list
        meshd ledger list --author n2
        meshd ledger get genesis/1/claim
    """,
    "meshd ledger get": """
        meshd ledger get genesis/1/claim
        meshd ledger get genesis/1/claim -o json
        meshd ledger list                           # shows the keys
    """,
    "meshd ledger list": """
        meshd ledger list
        meshd ledger list --author n2
        meshd ledger list --key genesis/ -o wide
    """,
    "meshd logs": """
        meshd logs
        meshd logs --k3s --tail 50
        meshd logs -f --via root@n1
    """,
    "meshd manual": """
        meshd manual            # list the pages
        meshd manual upgrade
        meshd manual reference/fleet
    """,
    "meshd node": """
        meshd node list                             # all machines, and the effect of losing each
        meshd node list -o json
        meshd plan --lose n1                        # what would happen without one of them
    """,
    "meshd node list": """
        meshd node list
        meshd node list -o json
        meshd status                                # their state, and any problems
    """,
    "meshd node pause": """
        meshd node pause n2 --dry-run
        meshd node pause n2 --for 4h                # drains it; then you can switch it off
        meshd node resume n2
    """,
    "meshd node remove": """
        meshd node remove n2 --dry-run              # checks whether it is possible
        meshd node remove n2                        # another machine replaces it first
        meshd node remove n2 --stolen               # revokes it, and rotates the token
    """,
    "meshd node resume": """
        meshd status                                # shows the maintenance in progress
        meshd node resume n2                        # it takes pods again
        meshd reboot                                # shows the remaining reboots
    """,
    "meshd node secured": """
        meshd explain MESH-4055                     # what to do after a server was stolen
        meshd node secured n2                       # afterwards: clear the warning about n2
        meshd status                                # shows any other problems
    """,
    "meshd plan": """
        meshd plan                                  # how many servers can be lost
        meshd plan --lose n1 --lose n2              # exit code 0 if the cluster would still work
        meshd plan --control-plane 5 --add 2        # with five servers, and two more machines
    """,
    "meshd poweroff": """
        meshd poweroff --all --dry-run
        meshd poweroff --all
        meshd poweroff --all --yes                  # in the script of a UPS
    """,
    "meshd pre-shutdown": """
        meshd pre-shutdown                          # runs automatically before a shutdown
        meshd status                                # the state of k3s
        meshd explain vip                           # which server has the VIP now
    """,
    "meshd reboot": """
        meshd reboot n2
        meshd reboot --all                          # for a new kernel
        meshd reboot --required --dry-run           # lists those with /run/reboot-required
    """,
    "meshd release": """
        meshd release --dry-run
        meshd release
        meshd release --via root@n1
    """,
    "meshd reset": """
        meshd reset                                 # k3s' data is moved aside
        meshd reset --erase                         # nothing is kept
        meshd up                                    # brings the machine back
    """,
    "meshd restore": """
        meshd restore backup.zip --dry-run    # verify the file
        meshd restore backup.zip
        meshd restore backup.zip --k3s-from /media/usb
    """,
    "meshd roles": """
        meshd roles set --control-plane 3
        meshd roles set --control-plane 5 --dry-run
        meshd plan --control-plane 5                # predicts the effect
    """,
    "meshd roles set": """
        meshd roles set --control-plane 3
        meshd roles set --control-plane 5 --dry-run
        meshd plan --control-plane 5                # predicts the effect
    """,
    "meshd status": """
        meshd status
        meshd status --watch                        # updates on every change
        meshd status -o json                        # for scripts; exit code 0 if healthy
    """,
    "meshd support": """
        meshd support
        meshd support report.tar.gz
        meshd support /tmp/n1.tar.gz --config meshd.yaml    # if the daemon was given that file
    """,
    "meshd token": """
        meshd token new
        meshd token new --control-plane 1 --nodes 3
        meshd token inspect meshd.yaml              # its fields, but not its secret
    """,
    "meshd token inspect": """
        meshd token inspect meshd.yaml
        meshd token inspect - < meshd.yaml
        meshd token inspect meshd.yaml -o json
    """,
    "meshd token join": """
        meshd token join                            # for this machine's cluster
        meshd token join --config meshd.yaml --expires 7d
        meshd token join --machines 5 --expires friday    # on a server
    """,
    "meshd token new": """
        meshd token new
        meshd token new --control-plane 3 --nodes 7
        meshd token new --expires 7d --qr
    """,
    "meshd token rotate": """
        meshd token rotate --dry-run                # which machines stay
        meshd token rotate                          # prints the new token
        meshd token rotate --keep r1                # r1 runs no k3s, and stays
    """,
    "meshd token show": """
        meshd token show
        meshd token show --qr
        meshd token show > token.txt                # protect it like a root password
    """,
    "meshd ui": """
        meshd ui                        # prints a link that works once, and opens the browser
        meshd ui --via root@n1          # from a computer outside the cluster
        meshd ui --save saved.html      # one file, which opens offline
    """,
    "meshd up": """
        meshd up --config meshd.yaml                # the same file on every machine
        meshd up --dry-run                          # shows the pending steps
        meshd up --k3s-from /media/usb              # for an air-gapped machine
    """,
    "meshd upgrade": """
        meshd upgrade --k3s v1.36 --dry-run         # the steps, and the checks
        meshd upgrade --k3s v1.36
        meshd upgrade --k3s v1.34..v1.36 -o yaml    # the ConfigMap, for many clusters
    """,
    "meshd version": """
        meshd version
        meshd --version
        meshd demo exec n2 -- meshd version
    """,
    "meshd wait": """
        meshd wait --for formed
        meshd wait --for ready --timeout 5m         # exit code 5 after that, with what is missing
        meshd wait --for nodes=3
    """,
}


def examples_of(path: str) -> tuple[str, ...]:
    """Return the examples of a command such as `meshd config init`; none if it is unknown."""
    return tuple(line.strip() for line in _EXAMPLES.get(path, "").strip().splitlines())


def first_example(path: str) -> str | None:
    """Return a command's first example, without its comment."""
    lines = examples_of(path)
    return lines[0].partition("  #")[0].rstrip() if lines else None


def with_examples(command: click.Command, path: str) -> click.Command:
    """Append the examples to the help of a command and of all its subcommands."""
    command.format_epilog = partial(_write, examples_of(path))  # type: ignore[method-assign]
    for name, below in command.commands.items() if isinstance(command, click.Group) else ():
        with_examples(below, f"{path} {name}")
    return command


def _write(lines: Sequence[str], _: click.Context, formatter: click.HelpFormatter) -> None:
    with formatter.section("Examples"):
        for line in lines:
            formatter.write(f"  {line}\n")
