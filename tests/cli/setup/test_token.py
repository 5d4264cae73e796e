"""`meshd token` and `meshd config` on the command line."""

import io
import json
from pathlib import Path

import pytest
from syrupy.assertion import SnapshotAssertion

from meshd.config import parse_token
from tests.cli.conftest import Meshd
from tests.cli.fake_daemon import FakeDaemon
from tests.config.edgevpn_tokens import edgevpn_token


def test_new_prints_the_token_alone_on_stdout(meshd: Meshd) -> None:
    ran = meshd("token", "new", "--nodes", "7", "--seed", "/ip4/203.0.113.7/tcp/7946")
    token = parse_token(ran.out)
    assert ran.code == 0
    assert ran.out.count("\n") == 1
    assert token.bounds is not None
    assert (token.bounds.control_plane, token.bounds.nodes_max) == (3, 7)
    assert token.network.seeds == ("/ip4/203.0.113.7/tcp/7946",)
    assert token.network.network_id in ran.err
    assert ran.out.strip() not in ran.err


def test_two_tokens_are_two_networks(meshd: Meshd) -> None:
    one, two = (parse_token(meshd("token", "new").out).network for _ in range(2))
    assert one.secret != two.secret
    assert one.network_id != two.network_id


def test_qr_draws_the_token_beside_it(meshd: Meshd) -> None:
    ran = meshd("token", "new", "--qr")
    assert parse_token(ran.out).kind == "meshd"
    drawn = [line for line in ran.err.splitlines() if set(line) <= set("█▀▄ ") and line]
    assert 20 <= len(drawn) <= 24  # A console has 25 lines.


@pytest.mark.parametrize(
    ("arguments", "code"),
    [
        (["--control-plane", "2"], "MESH-1010"),
        (["--control-plane", "9"], "MESH-1010"),
        (["--control-plane", "1"], "MESH-1011"),
        (["--nodes", "2"], "MESH-1014"),
        (["--seed", "10.0.0.1"], "MESH-1015"),
        (["--nodes", "many"], "MESH-7010"),
    ],
)
def test_invalid_sizes_and_seeds_are_usage_errors(
    meshd: Meshd, arguments: list[str], code: str
) -> None:
    ran = meshd("token", "new", *arguments)
    assert ran.code == 2
    assert ran.out == ""
    assert ran.err.startswith(f"error[{code}]: ")
    assert "\n  fix: " in ran.err


def test_inspect_shows_everything_except_the_secret(
    meshd: Meshd, tmp_path: Path, golden: SnapshotAssertion
) -> None:
    file = tmp_path / "token"
    file.write_text(meshd("token", "new", "--seed", "/dns/seed.lab/tcp/7946").out)
    token = parse_token(file.read_text())
    shown = meshd("token", "inspect", str(file)).out
    assert shown.replace(token.network.network_id, "ID") == golden
    ran = meshd("token", "inspect", str(file), "-o", "json")
    assert json.loads(ran.out)["quorum"] == 3
    assert token.network.secret.hex() not in ran.out


def test_a_token_says_when_it_expires(
    meshd: Meshd, tmp_path: Path, golden: SnapshotAssertion
) -> None:
    made = meshd("token", "new", "--expires", "2140-02-29")
    assert "2140-02-29 (UTC)" in made.err
    assert made.err.replace(parse_token(made.out).network.network_id, "ID") == golden
    file = tmp_path / "token"
    file.write_text(made.out)
    assert "expires        2140-02-29\n" in meshd("token", "inspect", str(file)).out
    shown = meshd("token", "inspect", str(file), "-o", "json").out
    assert json.loads(shown)["expires"] == "2140-02-29"
    config = tmp_path / "config.yaml"
    config.write_text(f"#cloud-config\np2p:\n  network_token: {made.out}")
    joining = meshd("token", "join", "--config", str(config), "--expires", "2141-01-01")
    assert str(parse_token(joining.out).network.expires) == "2141-01-01"
    assert parse_token(joining.out).network.capability == "join"


@pytest.mark.parametrize("value", ["7h", "2020-01-01"])
def test_an_invalid_expiry_is_a_usage_error(meshd: Meshd, value: str) -> None:
    ran = meshd("token", "new", "--expires", value)
    assert (ran.code, ran.out) == (2, "")
    assert ran.err.startswith("error[MESH-1072]: ")


def test_inspect_reads_stdin_and_kairos_files(
    meshd: Meshd, monkeypatch: pytest.MonkeyPatch
) -> None:
    text = f"#cloud-config\np2p:\n  network_token: {edgevpn_token()}\n"
    for given in (edgevpn_token(), text):
        monkeypatch.setattr("sys.stdin", stdin_with(given))
        ran = meshd("token", "inspect", "-")
        assert ran.code == 0
        assert "format         edgevpn" in ran.out
        assert "the cloud-config sets them" in ran.out


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_file_of_windows_is_read(meshd: Meshd, tmp_path: Path, encoding: str) -> None:
    file = tmp_path / "token.txt"
    file.write_text(meshd("token", "new").out, encoding=encoding)
    assert meshd("token", "inspect", str(file)).code == 0


def test_a_damaged_token_is_exit_6_with_the_position(
    meshd: Meshd, monkeypatch: pytest.MonkeyPatch
) -> None:
    text = meshd("token", "new").out.strip()
    monkeypatch.setattr("sys.stdin", stdin_with(text[:20] + text[21:]))
    ran = meshd("token", "inspect")
    assert ran.code == 6
    assert ran.err.startswith("error[MESH-1002]: ")
    assert "at character " in ran.err


def test_a_token_on_the_command_line_is_refused_and_not_repeated(meshd: Meshd) -> None:
    text = meshd("token", "new").out.strip()
    ran = meshd("token", "inspect", text)
    assert ran.code == 2
    assert text not in ran.err
    assert meshd("token", "inspect", "/nonexistent").code == 6


def test_join_makes_a_token_of_the_same_network_that_never_votes(
    meshd: Meshd, tmp_path: Path, golden: SnapshotAssertion
) -> None:
    text = meshd("token", "new").out.strip()
    file = tmp_path / "c.yaml"
    file.write_text(f"#cloud-config\np2p: {{network_token: {text}}}\n")
    ran = meshd("token", "join", "--config", str(file))
    assert ran.code == 0
    joining, own = parse_token(ran.out).network, parse_token(text).network
    assert joining.capability == "join"
    assert (joining.network_id, joining.secret) == (own.network_id, own.secret)
    assert joining.cluster == b""
    assert ran.err.replace(own.network_id, "ID") == golden


def test_on_a_machine_of_a_formed_cluster_a_join_token_names_it(
    meshd: Meshd, daemon: FakeDaemon, tmp_path: Path, golden: SnapshotAssertion
) -> None:
    text, root = meshd("token", "new").out.strip(), "0f" * 16
    file = tmp_path / "c.yaml"
    file.write_text(f"#cloud-config\np2p: {{network_token: {text}}}\n")
    ours = {"id": parse_token(text).network.network_id}
    daemon.status = {"network": ours, "genesis": {"root": root}}
    ran = meshd("token", "join", "--config", str(file))
    assert parse_token(ran.out).network.cluster.hex() == root
    assert ran.err.replace(ours["id"], "ID") == golden
    named = tmp_path / "named"
    named.write_text(ran.out)
    last = meshd("token", "inspect", str(named)).out.splitlines()[-1]
    assert "0f0f0f0f" in last
    assert last == golden
    # The cluster is not named in a token for another network.
    daemon.status = {"network": {"id": "toad-00ff00ff"}, "genesis": {"root": root}}
    ran = meshd("token", "join", "--config", str(file))
    assert parse_token(ran.out).network.cluster == b""


CLOUD_CONFIG = """\
#cloud-config
users: [{name: a, passwd: hunter2}]
p2p:
  network_token: %s
  meshd:
    nodes_max: 5
kubevip:
  eip: 10.0.0.50
k3s:
  env: {SECRET: hunter2}
  args: [--agent-token=hunter2, --tls-san=a]
"""


@pytest.fixture
def cloud_config(tmp_path: Path) -> Path:
    file = tmp_path / "c.yaml"
    file.write_text(CLOUD_CONFIG % edgevpn_token())
    return file


def test_show_is_the_merged_configuration_without_secrets(meshd: Meshd, cloud_config: Path) -> None:
    ran = meshd("config", "show", "--config", str(cloud_config))
    assert (
        ran.out
        == f"""\
# {cloud_config}
p2p:
  network_token: (hidden)
  meshd:
    nodes_max: 5
kubevip:
  eip: 10.0.0.50
k3s:
  env:
    SECRET: (hidden)
  args:
  - --agent-token=(hidden)
  - --tls-san=a
"""
    )


def test_show_hides_secrets_in_arguments_however_they_are_written(
    meshd: Meshd, tmp_path: Path
) -> None:
    file = tmp_path / "c.yaml"
    file.write_text(
        "#cloud-config\nk3s:\n  args:\n  - --etcd-s3-secret-key\n  - hunter2\n  - --tls-san\n"
        "  - a\n  - --vpn-auth=name=tailscale,joinKey=hunter2\n  - -t=hunter2\n  - -t hunter2\n"
    )
    shown = meshd("config", "show", "--config", str(file)).out
    assert "hunter2" not in shown
    assert "- --etcd-s3-secret-key\n  - (hidden)\n  - --tls-san\n  - a\n" in shown


def test_show_with_origin_names_the_file_and_line_of_each_value(
    meshd: Meshd, cloud_config: Path, tmp_path: Path
) -> None:
    later = tmp_path / "later.yaml"
    later.write_text("#cloud-config\nkubevip:\n  eip: 10.0.0.51\n")
    files = ("--config", str(cloud_config), "--config", str(later))
    lines = meshd("config", "show", "--origin", *files).out.splitlines()
    assert f'kubevip.eip: "10.0.0.51"  # {later}:3' in lines
    assert f"p2p.meshd.nodes_max: 5  # {cloud_config}:6" in lines
    assert "hunter2" not in "".join(lines)


def test_validate_lists_every_error_and_is_exit_6(meshd: Meshd, tmp_path: Path) -> None:
    file = tmp_path / "c.yaml"
    file.write_text("#cloud-config\np2p:\n  role: mastr\n  dhcp: 1\n  ha: {master_nodes: 2}\n")
    ran = meshd("config", "validate", str(file))
    assert ran.code == 6
    assert [line.partition(" is ")[0] for line in ran.out.splitlines()] == [
        f"{file}:3:9: p2p.role",
        f"{file}:5:8: p2p.ha.master_nodes",
        f"{file}:4:3: p2p.dhcp",
    ]


def test_validate_passes_a_good_file_with_its_warnings(
    meshd: Meshd, cloud_config: Path, golden: SnapshotAssertion
) -> None:
    shown = meshd("config", "validate", str(cloud_config))
    assert (shown.code, "c.yaml:11:10: k3s.args: --agent-token is reserved" in shown.out) == (
        6,
        True,
    )
    content = cloud_config.read_text(encoding="utf-8")
    cloud_config.write_text(content.replace("--agent-token=hunter2, ", ""), encoding="utf-8")
    ran = meshd("config", "validate", str(cloud_config))
    assert (ran.code, ran.out) == (0, "")
    fragment = cloud_config.with_name("fragment.yaml")
    fragment.write_text("#cloud-config\np2p: {role: worker}\n")
    ran = meshd("config", "validate", str(fragment))
    assert ran.code == 0
    assert "MESH-1026" in ran.err
    assert ran.err == golden


def test_validate_names_conflicting_settings(
    meshd: Meshd, tmp_path: Path, golden: SnapshotAssertion
) -> None:
    file = tmp_path / "c.yaml"
    token = meshd("token", "new").out.strip()
    file.write_text(
        f"#cloud-config\np2p: {{network_token: {token}, auto: {{ha: {{master_nodes: 4}}}}}}\n"
    )
    ran = meshd("config", "validate", str(file))
    assert ran.code == 6
    assert ran.out == golden


def test_an_empty_file_or_stdin_is_called_empty(
    meshd: Meshd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, golden: SnapshotAssertion
) -> None:
    monkeypatch.setattr("sys.stdin", stdin_with("\n"))
    assert "stdin is empty" in meshd("token", "inspect").err
    (tmp_path / "empty").write_text("")
    ran = meshd("token", "inspect", str(tmp_path / "empty"))
    assert (ran.code) == (6)
    assert ran.err == golden


def stdin_with(text: str, encoding: str = "utf-8") -> io.TextIOWrapper:
    return io.TextIOWrapper(io.BytesIO(text.encode(encoding)))


def test_stdin_is_read_as_a_file_is(
    meshd: Meshd, monkeypatch: pytest.MonkeyPatch, golden: SnapshotAssertion
) -> None:
    monkeypatch.setattr("sys.stdin", stdin_with(meshd("token", "new").out, "utf-16"))
    assert meshd("token", "inspect").code == 0
    monkeypatch.setattr("sys.stdin", None)
    assert meshd("token", "inspect").err == golden


@pytest.mark.parametrize(
    "command",
    [
        "token inspect FILE",
        "token inspect -",
        "config init - --token-file FILE",
        "admin-key show FILE",
        "config validate /dev/null",  # With MESHD_TOKEN_FILE.
    ],
)
def test_a_large_file_in_place_of_a_secret_is_refused_with_the_limit(
    meshd: Meshd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    image = tmp_path / "image"
    image.write_bytes(bytes(1_000_001))
    monkeypatch.setenv("MESHD_TOKEN_FILE", str(image))
    monkeypatch.setattr("sys.stdin", stdin_with("x" * 1_000_001))
    ran = meshd(*command.replace("FILE", str(image)).split())
    assert ran.code != 0
    assert "cannot be read: it is larger than 1 MB" in ran.out + ran.err


@pytest.mark.parametrize(
    "text",
    ["# Shop: Leeds\nAB\n", '"AB"\n', "export TOKEN='AB'\n", "A\nB\n", "\u201cAB\u201d\u200b\n"],
)
def test_a_token_file_is_read_in_its_common_formats(
    meshd: Meshd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, text: str
) -> None:
    made, file = meshd("token", "new").out.strip(), tmp_path / "token"
    file.write_text(made)
    meaning = meshd("token", "inspect", str(file)).out
    file.write_text(text.replace("A", made[:50]).replace("B", made[50:]))
    assert meshd("token", "inspect", str(file)).out == meaning != ""
    monkeypatch.setenv("MESHD_TOKEN_FILE", str(file))
    (tmp_path / "c.yaml").write_text("#cloud-config\n")
    assert meshd("config", "validate", str(tmp_path / "c.yaml")).code == 0


def test_two_tokens_in_a_file_are_not_reported_as_a_typo(
    meshd: Meshd, tmp_path: Path, golden: SnapshotAssertion
) -> None:
    (tmp_path / "token").write_text(meshd("token", "new").out + meshd("token", "new").out)
    assert meshd("token", "inspect", str(tmp_path / "token")).err == golden
