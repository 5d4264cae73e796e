"""The fixes for errors about tokens and exposed secrets work."""

from __future__ import annotations

import json
import os
import re
import shlex
import subprocess
import tempfile
from dataclasses import replace
from pathlib import Path

import pytest

from meshd.config import encode_token, new_token
from tests.advice.fixes import commands_in, fix_in
from tests.advice.registry import follows
from tests.cli.conftest import Meshd
from tests.config.edgevpn_tokens import KEY, TEXT, edgevpn_token


@pytest.fixture(autouse=True)
def _here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("MESHD_CMDLINE_FILE", "/dev/null")


@follows("MESH-1004")
def test_a_truncated_edgevpn_token_is_regenerated(meshd: Meshd) -> None:
    Path("token").write_text(edgevpn_token(TEXT.replace(KEY, "short")))
    make, *_ = commands_in(fix_in(meshd("token", "inspect", "token"), "MESH-1004"))
    Path("token").write_text(meshd(*make).out)
    assert meshd("token", "inspect", "token").code == 0


@follows("MESH-1017")
def test_as_many_machines_may_vote_as_are_named(meshd: Meshd) -> None:
    fix = fix_in(meshd("token", "new", "--nodes", "5000"), "MESH-1017")
    (most,) = re.findall(r"--nodes (\d+) or less", fix)
    Path("token").write_text(meshd("token", "new", "--nodes", most).out)
    Path("meshd.yaml").write_text(
        f"#cloud-config\np2p: {{network_token: {Path('token').read_text().strip()}}}\n"
    )
    (join,) = commands_in(fix)
    ran = meshd(*join, "--config", "meshd.yaml")
    assert ran.code == 0, ran.err
    Path("token").write_text(ran.out)
    assert "join later as workers" in meshd("token", "inspect", "token").out


@follows("MESH-1075")
def test_a_rotated_token_works_with_the_matching_network_id(meshd: Meshd) -> None:
    made = new_token(control_plane=1, nodes_max=3, seeds=(), random_bytes=os.urandom)
    newest = replace(made.network, epoch=1, cluster=bytes(16))
    file = "#cloud-config\np2p:\n  network_token: " + encode_token(replace(made, network=newest))
    Path("meshd.yaml").write_text(f"{file}\n  network_id: shop\n")
    said = meshd("config", "validate", "meshd.yaml")
    assert "MESH-1075" in said.out + said.err
    Path("meshd.yaml").write_text(f"{file}\n")  # As in the other machines' files.
    said = meshd("config", "validate", "meshd.yaml")
    assert said.code == 0, said.err


@follows("MESH-1013")
def test_some_of_many_seeds_go_into_the_file(meshd: Meshd) -> None:
    seeds = [f"/dns4/{'a' * 50}{number}.{'b' * 60}.example/tcp/7946" for number in range(9)]
    options = [word for seed in seeds for word in ("--seed", seed)]
    fix = fix_in(meshd("token", "new", *options), "MESH-1013")
    assert "two or three seeds in the token; name the others at p2p.meshd.seeds" in fix
    token = meshd("token", "new", *options[:4]).out.strip()
    more = f"meshd: {{seeds: [{', '.join(seeds[2:])}]}}"
    Path("meshd.yaml").write_text(f"#cloud-config\np2p: {{network_token: {token}, {more}}}\n")
    ran = meshd("config", "validate", "meshd.yaml")
    assert ran.code == 0, ran.err


@follows("MESH-1046")
def test_the_command_that_is_shown_hides_the_token(meshd: Meshd) -> None:
    with tempfile.TemporaryDirectory() as folder:
        Path(folder).chmod(0o755)  # pytest's directories are private by default.
        file = Path(folder) / "meshd.yaml"
        assert meshd("config", "init", str(file), "--vip", "10.0.0.50").code == 0
        file.chmod(0o644)
        ran = meshd("config", "validate", str(file))
        (line,) = re.findall(r"\[MESH-1046\]; (chmod \S+ \S+)", ran.out + ran.err)
        subprocess.run(shlex.split(line), check=True)
        ran = meshd("config", "validate", str(file))
        assert "MESH-1046" not in ran.out + ran.err


@follows("MESH-1020", "MESH-1025")
@pytest.mark.parametrize(
    ("content", "code", "says", "mended"),
    [
        ("p2p: {role: none}\n", "MESH-1025", "make `#cloud-config` its first line", None),
        (
            "#cloud-config\np2p: {role: none\n",
            "MESH-1020",
            "",
            "#cloud-config\np2p: {role: none}\n",
        ),
    ],
)
def test_a_file_that_is_not_read_is_corrected(
    content: str, code: str, says: str, mended: str | None, meshd: Meshd
) -> None:
    Path("meshd.yaml").write_text(content)
    ran = meshd("config", "validate", "meshd.yaml")
    (fix,) = re.findall(rf"\[{code}\]; (.*)", ran.out + ran.err)
    assert says in fix
    Path("meshd.yaml").write_text(mended or re.findall(r"`(#.*?)`", fix)[0] + f"\n{content}")
    ran = meshd("config", "validate", "meshd.yaml")
    assert code not in ran.out + ran.err


@pytest.mark.parametrize(
    "options",
    ["--nodes 1", "--nodes 2", "--nodes 2 --control-plane 2", "--nodes 4 --control-plane 5"],
)
def test_few_machines_get_a_file_with_the_second_command(meshd: Meshd, options: str) -> None:
    said = meshd("config", "init", "meshd.yaml", *options.split()).err
    (then,) = re.findall(r"`(--control-plane \d --nodes \d)`", said)
    assert then.endswith(options[:9])
    assert meshd("config", "init", "meshd.yaml", *then.split()).code == 0
    assert ("but not of the server" in said) == options.startswith("--nodes 2")


@follows("MESH-1084")
@pytest.mark.parametrize(("servers", "nodes", "more"), [(1, 3, 1), (3, 9, 2), (1, 1, 0), (3, 5, 0)])
def test_enough_workers_are_left_without_a_role_to_make_a_quorum(
    meshd: Meshd, servers: int, nodes: int, more: int
) -> None:
    token = meshd("token", "new", "--control-plane", str(servers), "--nodes", str(nodes)).out

    def validate(role: str) -> str:
        keys = f"network_token: {token.strip()}, vpn: {{create: false}}, role: {role}"
        Path("meshd.yaml").write_text(f"#cloud-config\np2p: {{{keys}}}\n")
        ran = meshd("config", "validate", "meshd.yaml")
        assert ran.code == 0
        return ran.err

    for role in ("master", "worker"):
        said = re.findall(r"\[MESH-1084\]; leave p2p.role out on (\d) of", validate(role))
        assert said == ([str(more)] if more else [])
    assert validate("") == "meshd.yaml: valid\n"
    assert (
        json.loads(meshd("token", "inspect", "meshd.yaml", "-o", "json").out)["quorum"]
        == servers + more
    )
