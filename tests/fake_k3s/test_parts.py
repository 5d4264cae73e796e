"""Unit tests of the fake k3s that need no network namespace and no etcd."""

from __future__ import annotations

import asyncio
import hashlib
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from simulations.fake_k3s.__main__ import _until_terminated
from simulations.fake_k3s.base import pki
from simulations.fake_k3s.base.log import Exit, fatal
from simulations.fake_k3s.base.options import Options, parse
from simulations.fake_k3s.base.paths import Layout
from simulations.fake_k3s.base.tokens import (
    Passwords,
    parse_token,
    stored_passwords,
    write_token_files,
)
from simulations.fake_k3s.etcd import EtcdProcess
from simulations.fake_k3s.kubernetes import kube_vip, objects
from tests.fake_k3s.machines import ROOT, STANDIN, VIP, vip_manifest


def _run(*line: str, **environment: str) -> subprocess.CompletedProcess[str]:
    env = {"PATH": "/usr/bin", **environment}
    return subprocess.run(line, cwd=ROOT, env=env, capture_output=True, text=True, check=False)


def _parsed(folder: Path, *arguments: str, **environment: str) -> Options:
    return parse(arguments, {"STANDIN_ETC": str(folder), **environment})


def _configure(folder: Path, **texts: str) -> None:
    """Write config.yaml (`main`) and drop-ins by name."""
    (folder / "k3s" / "config.yaml.d").mkdir(parents=True)
    for name, text in texts.items():
        path = f"config.yaml.d/{name}.yaml" if name != "main" else "config.yaml"
        (folder / "k3s" / path).write_text(text)


def test_the_version_identifies_the_fake_k3s() -> None:
    done = _run(*STANDIN, "--version")
    assert done.stdout == "k3s version v1.34.1+standin (stand-in, not k3s)\n"
    assert done.returncode == 0


def test_drop_ins_win_in_name_order_and_a_plus_appends(tmp_path: Path) -> None:
    _configure(
        tmp_path,
        main="server: https://a:6443\ntls-san: [base.example]\nnode-label: [from=base]\n",
        a50="server: https://b:6443\nnode-label+: [drop=in]\ntls-san: one.example\n",
        b60="cluster-init: true\ntls-san+:\n- two.example\n",
    )
    options = _parsed(tmp_path, "server")
    assert options.server == "https://b:6443"
    assert options.node_labels == ("from=base", "drop=in")
    assert options.tls_san == ("one.example", "two.example")
    assert options.cluster_init


def test_the_command_line_wins_over_files_and_files_over_the_environment(tmp_path: Path) -> None:
    _configure(tmp_path, main="node-name: from-file\ntls-san: [file.example]\n")
    arguments = ("server", "--node-name=From-Line", "--tls-san", "a.example,b.example")
    options = _parsed(tmp_path, *arguments, K3S_URL="https://e:6443", K3S_NODE_NAME="e")
    assert options.node_name == "from-line"
    assert options.tls_san == ("file.example", "a.example", "b.example"), "lists add up"
    assert options.server == "https://e:6443"


def test_token_files_may_end_in_a_newline(tmp_path: Path) -> None:
    file = tmp_path / "token"
    file.write_text("secret\n")
    given = _parsed(tmp_path, "server", "--token", "secret")
    read = _parsed(tmp_path, "server", "--token-file", str(file))
    assert replace(read, annotations=given.annotations) == given  # Those repeat the command line.


def test_a_missing_token_file_is_fatal(tmp_path: Path) -> None:
    with pytest.raises(Exit, match="no such file or directory") as caught:
        _parsed(tmp_path, "server", "--token-file", str(tmp_path / "none"))
    assert caught.value.code == 1


def test_unknown_flags_are_refused_and_unknown_keys_ignored(tmp_path: Path) -> None:
    _configure(tmp_path, main="no-such-key: 1\nkubelet-arg: [a=b]\n")
    assert _parsed(tmp_path, "agent").command == "agent"
    with pytest.raises(Exit, match="flag provided but not defined: -no-such-flag"):
        _parsed(tmp_path, "server", "--no-such-flag")


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("abc", (None, None, "abc")),
        ("K10" + "a" * 64 + "::server:p:w", ("a" * 64, "server", "p:w")),
        ("node:abc", (None, "node", "abc")),
    ],
)
def test_tokens_have_two_forms(text: str, expected: tuple[str | None, str | None, str]) -> None:
    token = parse_token(text)
    assert (token.ca_hash, token.user, token.password) == expected


@pytest.mark.parametrize("text", ["K10", "K10abc", "K10abc::server", "K10abc::server:"])
def test_half_a_token_is_fatal(text: str) -> None:
    with pytest.raises(Exit, match="failed to normalize token"):
        parse_token(text)


@pytest.mark.parametrize("agent", ["agt", "abc"])
def test_token_files_read_back(tmp_path: Path, agent: str) -> None:
    layout = Layout(data=tmp_path, etc=tmp_path, kubeconfig=tmp_path / "k")
    pki.ensure_authorities(layout.tls)
    for _ in range(2):
        write_token_files(layout, Passwords(server="abc", agent=agent))
    assert stored_passwords(layout) == Passwords(server="abc", agent=agent)
    digest = hashlib.sha256((layout.tls / "server-ca.crt").read_bytes()).hexdigest()
    shown = (layout.server / "agent-token").read_text().strip()
    assert shown == f"K10{digest}::{'server:abc' if agent == 'abc' else 'node:agt'}"


def test_passwords_that_a_power_cut_left_empty_are_none(tmp_path: Path) -> None:
    """As in k3s (pkg/passwd/passwd.go), the given passwords are then used and written."""
    layout = Layout(data=tmp_path, etc=tmp_path, kubeconfig=tmp_path / "k")
    layout.passwd.parent.mkdir(parents=True)
    layout.passwd.touch()
    assert stored_passwords(layout) is None


def test_existing_cas_are_kept_and_copied_unchanged(tmp_path: Path) -> None:
    pki.ensure_authorities(tmp_path / "a")
    before = {p: (tmp_path / "a" / p).read_bytes() for p in pki.BOOTSTRAP_FILES.values()}
    (tmp_path / "a" / "service.key").unlink()
    pki.ensure_authorities(tmp_path / "a")
    pki.write_bootstrap_data(tmp_path / "b", pki.bootstrap_data(tmp_path / "a"))
    for name, content in before.items():
        taken = (tmp_path / "b" / name).read_bytes()
        assert taken == (tmp_path / "a" / name).read_bytes()
        assert (taken == content) == (name != "service.key")
        assert (tmp_path / "b" / name).stat().st_mode & 0o777 == 0o600


def test_merge_patches_follow_rfc_7396() -> None:
    # The cases in the RFC's appendix A that apply to objects.
    assert objects.merged({"a": "b", "b": "c"}, {"a": None}) == {"b": "c"}
    assert objects.merged({"a": ["b"]}, {"a": "c"}) == {"a": "c"}
    assert objects.merged({"a": {"b": "c"}}, {"a": {"b": "d", "c": None}}) == {"a": {"b": "d"}}
    assert objects.merged({}, {"a": {"bb": {"ccc": None}}}) == {"a": {"bb": {}}}


def test_kube_vip_is_recognised_by_its_environment() -> None:
    manifest = vip_manifest()
    settings = kube_vip.settings_in(manifest)
    assert settings is not None
    assert settings.cidr == f"{VIP}/32"
    times = (settings.duration_s, settings.deadline_s, settings.retry_s)
    assert times == (5, 3.0, 1.0)
    pod = {"kind": "Pod", "spec": manifest["spec"]["template"]["spec"]}
    assert kube_vip.settings_in(pod) == settings
    assert kube_vip.settings_in({"kind": "DaemonSet", "spec": {}}) is None
    assert kube_vip.settings_in(vip_manifest({"address": ""})) is None


def test_a_static_pod_waits_for_the_files_that_it_mounts(tmp_path: Path) -> None:
    file = tmp_path / "k3s.yaml"
    volume = {"name": "kubeconfig", "hostPath": {"path": str(file), "type": "File"}}
    pod = {"kind": "Pod", "spec": {"volumes": [volume, {"name": "x", "emptyDir": {}}]}}
    assert not kube_vip.can_mount(pod)
    file.write_text("")
    assert kube_vip.can_mount(pod)
    assert kube_vip.can_mount({"kind": "Pod", "spec": {}})


def test_an_announcement_is_a_gratuitous_arp_request() -> None:
    frame = kube_vip.arp_announcement(bytes.fromhex("020000000001"), bytes([10, 99, 0, 100]))
    assert frame.hex() == (
        "ffffffffffff020000000001080600010800060400010200000000010a63006400000000000000000000"[:-8]
        + "0a630064"
    )


def test_a_start_that_would_use_sqlite_is_refused(tmp_path: Path) -> None:
    line = [*STANDIN, "server", "--data-dir", str(tmp_path / "data"), "--node-ip", "127.0.0.1"]
    done = _run(*line, STANDIN_ETC=str(tmp_path))
    assert done.returncode == 1
    assert "only embedded etcd is imitated" in done.stderr


def test_the_version_flag_imports_no_certificate_code() -> None:
    script = (
        "import sys; from simulations.fake_k3s.__main__ import main; main(['--version']);"
        "print([m for m in ('cryptography', 'h11') if m in sys.modules])"
    )
    done = _run(sys.executable, "-c", script)
    assert done.stdout.splitlines()[-1] == "[]"


def test_a_failure_counts_though_the_server_is_cancelled_while_it_cleans_up() -> None:
    async def work() -> None:
        try:
            raise ExceptionGroup("a task failed", [fatal("leaderelection lost")])
        finally:
            raise asyncio.CancelledError

    with pytest.raises(ExceptionGroup) as caught:
        asyncio.run(_until_terminated(work()))
    assert [str(one) for one in caught.value.exceptions] == ["leaderelection lost"]


@pytest.mark.parametrize(("member", "ended"), [("56b2", (2, True)), ("77c1", (2, False))])
def test_an_etcd_that_panics_after_its_removal_was_removed_all_the_same(
    member: str, ended: tuple[int, bool]
) -> None:
    # Seen with etcd 3.4, when its status was requested at the moment of removal.
    line = (
        f'{{"msg":"removed member","local-member-id":"56b2","removed-remote-peer-id":"{member}"}}'
    )

    async def run() -> tuple[int, bool]:
        child = await asyncio.create_subprocess_exec(
            *("sh", "-c", 'echo "$0" >&2; exit 2', line), stderr=asyncio.subprocess.PIPE
        )
        return await EtcdProcess(child).wait()

    assert asyncio.run(run()) == ended
