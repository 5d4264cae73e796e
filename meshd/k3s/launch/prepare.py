"""Write all files that k3s needs before it starts, in a crash-safe order.

Invariants: the ownership marker comes first, the drop-in last; meshd deletes only its own files,
such as those that defer users' manifests. `reconcile` has already decided that k3s may start.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Collection
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Literal

import msgspec
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from ledger import NodeId
from meshd.config.schema.keys import KubeVip, Settings
from meshd.domain.crypto.sealing import unseal
from meshd.domain.events import DesiredState
from meshd.domain.k3s_flags import (
    CHANGEABLE,
    READ_BY_AGENTS,
    Pairs,
    recover_changeable,
    reserved_conflict,
    shared_part,
)
from meshd.host.cpu_speed import slowdown
from meshd.host.files import make_directory, remove_file, write_atomic
from meshd.k3s.datadir.credentials import CandidateSecrets, commitment_of
from meshd.k3s.datadir.markers import (
    grant_permit,
    read_disk,
    read_first_start,
    read_permit,
    revoke_permit,
    write_first_start,
    write_mark,
)
from meshd.k3s.datadir.paths import K3sPaths
from meshd.k3s.install.locate import find_binary
from meshd.k3s.launch import drift, gate, manifests
from meshd.k3s.launch import settings as agreed
from meshd.k3s.launch.command import (
    K3sIdentity,
    Launch,
    arguments_of,
    drop_in,
    joining_token,
    launch,
    reset_drop_in,
    reset_launch,
)
from meshd.k3s.launch.config_files import other_configuration
from meshd.k3s.launch.host_facts import HostFacts
from meshd.k3s.launch.server_token import rotated_password
from meshd.k3s.reconcile.state import DiskState, Mark, Permit, PreflightFacts, failed, waiting
from meshd.k3s.reconcile.steps import Configure, ConfigureReset
from roles import ClusterPlan, Wait

_OTHER_SECRETS = "this machine lacks the secrets of the bootstrap plan: its state was lost"

_DROP_IN_MODE = 0o644
"""`k3s kubectl` reads the drop-in as any user. It contains no tokens and no user arguments."""


@dataclass(frozen=True, slots=True, kw_only=True)
class K3sTokens:
    """The cluster tokens that this node is allowed to know. On a worker `server` is None."""

    server: str | None
    agent: str

    def __repr__(self) -> str:
        return "K3sTokens(hidden)"


@dataclass(frozen=True, slots=True, kw_only=True)
class Preparer:
    """Writes k3s' files on one node for its desired state."""

    settings: Settings
    node_id: NodeId
    node_name: Callable[[ClusterPlan | None], str]  # Returns this machine's Node name.
    state_dir: Path
    paths: K3sPaths
    secrets: Callable[[], CandidateSecrets]  # Returns this node's current candidate secrets.
    sealing_key: X25519PrivateKey

    def read_preflight(self, desired: DesiredState, host: HostFacts) -> PreflightFacts:
        """Gather the facts, other than the data directory's state, that a start of k3s depends on.

        Raises:
            OSError: a required file cannot be read.
        """
        assert desired.plan is not None
        node_ip, addresses = host.addresses
        users = arguments_of(desired, self.settings)
        variables = [name for name, _ in users.env]
        return PreflightFacts(
            me=self.node_id,
            node_name=self.node_name(desired.plan),
            node_ip=node_ip,
            addresses=addresses,
            first_start=read_first_start(self.state_dir, desired.plan.cluster_id),
            conflict=reserved_conflict(users.args, variables, other_configuration(self.paths)),
            is_installed=self._binary(host) is not None,
            version=host.version,
        )

    def configure(
        self, step: Configure, tokens: K3sTokens, host: HostFacts, *, restarting: bool = False
    ) -> Launch:
        """Write k3s' files for the desired state, and return the launch.

        New settings are applied only with `restarting`: the rolling restart has reached this node.

        Raises:
            OSError: a write failed; the next call resumes.
        """
        desired, node_ip = step.desired, step.node_ip
        plan = desired.plan
        assert plan is not None
        ours = self.secrets()
        if desired.seat == "initialiser" and not _secrets_match(plan, ours):
            raise OSError(errno.ESTALE, _OTHER_SECRETS)  # They were renewed a moment ago.
        if step.agent_mark is not None:
            write_mark(self.paths.agent, step.agent_mark)
        mark = self._mark(desired, read_disk(self.paths), node_ip)
        if desired.seat == "initialiser":
            stage: Literal["prepared", "begun"] = "begun" if mark.begun else "prepared"
            write_first_start(self.state_dir, plan.cluster_id, stage)
            if not (step.has_database or mark.from_sqlite):
                self._write_authorities(ours)
        if desired.seat != "worker":
            interface = host.interface_of(node_ip)
            if desired.overlay is not None and plan.vip is not None:
                interface = host.interface_towards(plan.vip)  # The VIP stays on the LAN.
            self._sync_manifests(desired, mark, interface)
        machine = self._identity(plan, node_ip, host)
        self._write_tokens(plan, tokens, machine)
        joins = desired.formed and not step.has_database
        settings, given, wanted = self._settings_for(
            desired, tokens, restarting=restarting, joins=joins
        )
        if desired.seat == "worker":
            agreed.forget(self.state_dir)
            remove_file(self.paths.kube_vip_pod)  # Left over if this node was a server.
        else:
            agreed.save(self.state_dir, desired, given)
        content = self._drop_in(desired, machine, settings)
        permit = self._permit(desired, plan, node_ip, gate.digest(content))
        before = read_permit(self.state_dir)
        if before and before.cluster_id == plan.cluster_id and before.drop_ins != permit.drop_ins:
            # Permit both drop-ins meanwhile: a crash between the two writes must not block k3s.
            both = (*before.drop_ins[:1], *permit.drop_ins)
            grant_permit(self.state_dir, msgspec.structs.replace(permit, drop_ins=both))
        write_atomic(self.paths.drop_in, content, mode=_DROP_IN_MODE)
        grant_permit(self.state_dir, permit)
        started = launch(desired, settings, machine, begun=mark.begun)
        if mark.from_sqlite and not mark.begun:  # k3s creates etcd from that database.
            started = replace(started, needs=(self.paths.sqlite,), keeps=())
        password = tokens.server or tokens.agent
        sources = drift.sources(self.paths, started.argv[2:])
        return replace(
            started,
            sources=sources,
            digests=tuple(drift.current_digests(sources).items()),
            given=given.digest(password),
            settings=wanted.digest(password),
            refused=self.rejected_digest(tokens),
        )

    def _settings_for(
        self,
        desired: DesiredState,
        tokens: K3sTokens,
        *,
        restarting: bool = False,
        joins: bool = False,
    ) -> tuple[Settings, agreed.UserSettings, agreed.UserSettings]:
        """Return the effective k3s settings, followed by the two results of `settings.effective`.

        A server that `joins` takes the changeable settings of the server that it joins, whatever
        its own file says: k3s rejects it otherwise. A server with an older meshd never changed
        them.
        """
        if desired.seat == "worker":
            inherited = self._inherited(desired)
            own = agreed.UserSettings(
                arguments=self.settings.k3s_agent, vip=None, inherited=inherited
            )
            return self.settings, own, own
        given, wanted = agreed.effective(
            self.state_dir,
            desired,
            self._own,
            self.requested_digest(desired, tokens),
            restarting=restarting,
        )
        theirs = self._planned_settings(desired) if desired.applied is None else desired.applied
        if joins and theirs is not None:
            given = given.with_changeable(theirs)
        vip = None if given.vip is None else KubeVip(address=given.vip)
        return replace(self.settings, k3s=given.arguments, kubevip=vip), given, wanted

    def _inherited(self, desired: DesiredState) -> Pairs:
        """Return the changed server settings that require a restart of k3s on a worker."""
        if desired.applied is None:
            return ()
        before, now = dict(self._planned_settings(desired) or ()), dict(desired.applied)
        changed = [flag for flag in sorted(READ_BY_AGENTS) if before.get(flag) != now.get(flag)]
        return tuple((flag, now.get(flag, CHANGEABLE[flag][0])) for flag in changed)

    def _planned_settings(self, desired: DesiredState) -> Pairs | None:
        """Return the plan's changeable settings; None if our config differs in an immutable one."""
        plan = desired.plan
        assert plan is not None
        vip = None if plan.vip is None else KubeVip(address=plan.vip)
        unusual = replace(self.settings, kubevip=vip).unusual_settings()
        return recover_changeable(unusual, plan.settings_hash)

    def requested_digest(self, desired: DesiredState, tokens: K3sTokens) -> str:
        """Return the digest of the k3s settings in this node's config that all servers must share.

        Returns "" if the config changes a setting that is immutable once the cluster has formed.
        """
        if self._planned_settings(desired) is None:
            return ""
        return shared_part(self._own.digest(tokens.server or tokens.agent))

    def rejected_digest(self, tokens: K3sTokens | None, current: Launch | None = None) -> str:
        """Return the digest of this node's configured k3s settings if they were rolled back, or "".

        `current` is the up-to-date launch, if there is one; it already contains that digest.
        """
        if current is not None or tokens is None:
            return current.refused if current is not None else ""
        return agreed.rejected_digest(self.state_dir, self._own, tokens.server or tokens.agent)

    @property
    def _own(self) -> agreed.UserSettings:
        """The k3s server settings that this node's config file requests."""
        return agreed.UserSettings(arguments=self.settings.k3s, vip=self.settings.vip)

    def configure_reset(self, step: ConfigureReset, tokens: K3sTokens, host: HostFacts) -> Launch:
        """Write the files for `k3s server --cluster-reset`, on top of the existing configuration.

        Raises:
            OSError: a write failed.
        """
        desired, reset = step.desired, step.reset
        plan = desired.plan
        assert plan is not None
        if reset.snapshot:  # Restore with the binary that was installed for it, not the cached one.
            host = replace(host, cached=None, version=host.installed_version)
        machine = self._identity(plan, reset.seats[0].node_ip, host)
        self._write_tokens(plan, tokens, machine)
        settings, _, _ = self._settings_for(desired, tokens)
        content = reset_drop_in(self._drop_in(desired, machine, settings))
        revoke_permit(self.state_dir, plan.cluster_id)
        write_atomic(self.paths.drop_in, content, mode=_DROP_IN_MODE)
        permit = self._permit(desired, plan, step.marked, gate.digest(content))
        alone = permit.alone and not reset.snapshot
        permit = msgspec.structs.replace(permit, reset=True, snapshot=reset.snapshot, alone=alone)
        grant_permit(self.state_dir, permit)
        return reset_launch(desired, settings, machine, reset)

    def _identity(self, plan: ClusterPlan, node_ip: str, host: HostFacts) -> K3sIdentity:
        binary = self._binary(host)
        if binary is None:  # The binary existed a moment ago.
            raise FileNotFoundError(errno.ENOENT, "the k3s binary is missing", "/usr/local/bin/k3s")
        return K3sIdentity(
            node_name=self.node_name(plan),
            node_ip=node_ip,
            flannel_interface=host.flannel_interface(node_ip),
            binary=binary,
            paths=self.paths,
            token_file=self.state_dir / "cluster" / "token",
            agent_token_file=self.state_dir / "cluster" / "agent-token",
            environment=host.variables,
            subnet=host.subnet_of(node_ip),
            lan_ip=host.node_ip if plan.network == "overlay" else None,
            version=host.version,
            is_slow=slowdown() > 1,
        )

    def _binary(self, host: HostFacts) -> Path | None:
        return host.cached or find_binary(self.paths, host.environment, self.state_dir)

    def _drop_in(self, desired: DesiredState, machine: K3sIdentity, settings: Settings) -> bytes:
        make_directory(self.paths.drop_in.parent)
        files = other_configuration(self.paths)
        given = {key.removesuffix("+") for _, keys in files for key in keys or ()}
        return drop_in(desired, settings, machine, given=given)

    def tokens(self, desired: DesiredState) -> K3sTokens | Wait:
        """Return the cluster's tokens: our own on the initialiser, else those sealed to us."""
        plan = desired.plan
        assert plan is not None
        if desired.seat == "initialiser":
            ours = self.secrets()
            if not _secrets_match(plan, ours):
                return failed(_OTHER_SECRETS)
            return K3sTokens(server=ours.server_token, agent=ours.agent_token)
        needed = ("agent-token",) if desired.seat == "worker" else ("server-token", "agent-token")
        sealed = dict(desired.sealed)
        missing = [name for name in needed if name not in sealed]
        if missing:
            return waiting(f"the {missing[0]} has not been sent to this machine yet")
        decrypt = partial(unseal, recipient=self.node_id, sealing_key=self.sealing_key)
        try:
            opened = {name: decrypt(sealed[name], name=name) for name in needed}
        except ValueError as error:
            return failed(f"{error}: the token must be encrypted for this machine again")
        server = opened.get("server-token")
        if server is not None and commitment_of(server) != plan.token_commitment:
            return failed("the server token sent to this machine does not match the bootstrap plan")
        return K3sTokens(server=server, agent=opened["agent-token"])

    def _mark(self, desired: DesiredState, disk: DiskState, node_ip: str | None) -> Mark:
        plan = desired.plan
        assert plan is not None
        fresh = Mark(
            cluster_id=plan.cluster_id,
            generation=plan.generation,
            node_name=self.node_name(plan),
            node_ip=node_ip,
        )
        if disk.agent_mark is None:  # On servers too: k3s writes there even without an agent.
            agents = msgspec.structs.replace(fresh, epoch=desired.readdressed)
            write_mark(self.paths.agent, agents)
        if desired.seat == "worker":
            return fresh
        mark = disk.server_mark
        assert mark != "damaged", "objected to"
        if mark is None:
            held = () if desired.formed else tuple(self.paths.users_manifests())
            mark = msgspec.structs.replace(fresh, held=held, epoch=desired.epoch)
        begun = mark.begun or (disk.has_etcd and not disk.converts)
        mark = msgspec.structs.replace(mark, begun=begun, revision=desired.revision)
        write_mark(self.paths.server, mark)
        return mark

    def _permit(
        self, desired: DesiredState, plan: ClusterPlan, node_ip: str | None, digest: str
    ) -> Permit:
        assert desired.seat != "none"
        return Permit(
            cluster_id=plan.cluster_id,
            generation=plan.generation,
            seat=desired.seat,
            formed=desired.formed,
            leased=desired.lease_until is not None,
            alone=len(plan.seats) == 1,
            node_name=self.node_name(plan),
            node_ip=node_ip,
            config_dir=str(self.paths.config_dir),
            data_dir=str(self.paths.data_dir),
            drop_ins=(digest,),
            epoch=desired.epoch,
            revision=desired.revision,
        )

    def _write_authorities(self, ours: CandidateSecrets) -> None:
        make_directory(self.paths.tls / "etcd", mode=0o700)
        for name, content in ours.tls:
            write_atomic(self.paths.tls / name, content)

    def _write_tokens(self, plan: ClusterPlan, tokens: K3sTokens, machine: K3sIdentity) -> None:
        user: Literal["server", "node"] = "node" if tokens.server is None else "server"
        rotated = rotated_password(self.paths, plan.ca_hash, tokens.server)
        password = rotated or tokens.server or tokens.agent
        token = joining_token(ca_hash=plan.ca_hash, user=user, password=password)
        make_directory(machine.token_file.parent, mode=0o700)
        write_atomic(machine.token_file, token.encode())
        if tokens.server is not None:
            write_atomic(machine.agent_token_file, tokens.agent.encode())

    def _sync_manifests(self, desired: DesiredState, mark: Mark, interface: str | None) -> None:
        """Defer the users' manifests until the cluster has formed; then release them and add ours.

        k3s ignores `X` while `X.skip` exists (docs.k3s.io, "Packaged Components").
        """
        skips = [self.paths.manifests / f"{name}.skip" for name in mark.held]
        if not desired.formed:
            for skip in skips:
                write_atomic(skip, b"")
            return
        for skip in skips:
            skip.unlink(missing_ok=True)
        if skips:
            write_mark(self.paths.server, msgspec.structs.replace(mark, held=()))
        assert desired.plan is not None
        make_directory(self.paths.manifests, mode=0o700)
        write_atomic(
            self.paths.manifests / "meshd-cluster.yaml", manifests.cluster_mark(desired.plan)
        )
        self._write_kube_vip(desired.plan, interface, dict(desired.static_vip))

    def _write_kube_vip(self, plan: ClusterPlan, own: str | None, static: Collection[str]) -> None:
        """Write the kube-vip manifest, with the plan's VIP and this node's other kube-vip settings.

        Nothing is written if this node's config has no kube-vip. If the plan names one interface
        for all servers, each writes the same DaemonSet; otherwise each writes a static pod. k3s
        deletes no objects when their file is removed, so a server that wrote a DaemonSet keeps
        doing so. The DaemonSet excludes the Nodes in `static`, whose interface has changed.
        """
        shared, pod_file = self.paths.kube_vip, self.paths.kube_vip_pod
        if plan.vip is None:
            # `vip.uninstall` does the rest. It needs the DaemonSet's file, so move that one last.
            for file in filter(Path.exists, (pod_file, shared)):
                file.replace(self.paths.kube_vip_ended)
            return
        remove_file(self.paths.kube_vip_ended)
        if self.settings.kubevip is None:
            return
        vip = replace(self.settings.kubevip, address=plan.vip)
        if plan.vip_interface or shared.exists():
            interface = plan.vip_interface or own
            write_atomic(shared, manifests.kube_vip_daemon_set(vip, interface, except_on=static))
            if self.node_name(plan) not in static:
                remove_file(pod_file)
                return
        make_directory(pod_file.parent, mode=0o700)
        pod = manifests.kube_vip_static_pod(vip, vip.interface or own, str(self.paths.kubeconfig))
        write_atomic(pod_file, pod)


def _secrets_match(plan: ClusterPlan, ours: CandidateSecrets) -> bool:
    return (ours.ca_hash, ours.token_commitment) == (plan.ca_hash, plan.token_commitment)
