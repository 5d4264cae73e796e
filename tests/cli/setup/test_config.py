"""`meshd config`: error locations, the source of each value, and generated files."""

import io
import json
import stat
import sys
from pathlib import Path

import pytest
from syrupy.assertion import SnapshotAssertion

from meshd.cli import main
from meshd.config import encode_token, new_token, parse_token
from meshd.config.schema.json_schema import MODELINE
from tests.config.edgevpn_tokens import edgevpn_token

TOKEN = encode_token(
    new_token(
        control_plane=3, nodes_max=5, seeds=(), random_bytes=lambda count: bytes(range(count))
    )
)
WRONG = """#cloud-config
p2p:
  network_token: "meshd1qq"
  ha: {master_nodes: 2}
  minimum_nodes: three
  disable_dht: yes
  rol: master
"""


@pytest.fixture(autouse=True)
def alone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Run in an empty directory, and without this machine's kernel command line."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("MESHD_CMDLINE_FILE", "/dev/null")
    monkeypatch.delenv("MESHD_TOKEN_FILE", raising=False)
    return tmp_path


def write(name: str, text: str) -> Path:
    path = Path(name)
    path.write_text(text)
    return path


def give_stdin(monkeypatch: pytest.MonkeyPatch, text: str) -> None:
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(text.encode())))


def test_validate_lists_every_error_of_every_file_with_its_location(
    capsys: pytest.CaptureFixture[str],
) -> None:
    write("a.yaml", WRONG)
    write("b.yaml", "#cloud-config\nkubevip:\n\teip: 10.0.0.9\n")
    write("c.yaml", "#cloud-config\nk3s: {args: [--token=x]}\nk3s: {}\n")
    assert main(["config", "validate", "a.yaml", "b.yaml", "c.yaml", "d.yaml"]) == 6
    lines = capsys.readouterr().out.splitlines()
    assert sorted(line.partition(" ")[0] for line in lines) == [
        *("a.yaml:3:18:", "a.yaml:4:8:", "a.yaml:5:18:", "a.yaml:6:16:", "a.yaml:7:3:"),
        *("b.yaml:3:1:", "c.yaml:2:14:", "c.yaml:3:1:", "d.yaml:1:1:"),
    ]
    assert any("move it to p2p.role" in line for line in lines)
    assert any("move it to p2p.auto.ha.master_nodes" in line for line in lines)


def test_validate_says_that_a_good_file_is_fine(capsys: pytest.CaptureFixture[str]) -> None:
    write("a.yaml", f"#cloud-config\np2p: {{network_token: {TOKEN}, vpn: {{create: false}}}}\n")
    assert main(["config", "validate", "a.yaml"]) == 0
    assert capsys.readouterr() == ("", "a.yaml: valid\n")


def test_validate_warns_of_a_missing_token_only(
    capsys: pytest.CaptureFixture[str], golden: SnapshotAssertion
) -> None:
    write("a.yaml", "#cloud-config\nkubevip: {eip: 10.0.0.9}\n")
    assert main(["config", "validate", "a.yaml"]) == 0
    assert capsys.readouterr().err == golden


def test_validate_without_files_checks_the_daemons_configuration(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], alone: Path
) -> None:
    monkeypatch.setattr("meshd.config.sources.files.DEFAULT_DIRS", (alone / "oem",))
    assert main(["config", "validate"]) == 6
    assert capsys.readouterr().out.startswith("no network token")
    (alone / "oem").mkdir()
    write("oem/90.yaml", f"#cloud-config\np2p: {{network_token: {TOKEN}}}\n")
    assert main(["config", "validate"]) == 0
    monkeypatch.setenv("MESHD_P2P_ROLE", "nonsense")
    assert main(["config", "validate"]) == 6
    assert "environment MESHD_P2P_ROLE: p2p.role is 'nonsense'" in capsys.readouterr().out


def test_validate_ignores_the_callers_environment(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("MESHD_P2P_ROLE", "nonsense")
    write("a.yaml", f"#cloud-config\np2p: {{network_token: {TOKEN}}}\n")
    assert main(["config", "validate", "a.yaml"]) == 0
    assert capsys.readouterr().out == ""


def test_validate_reads_stdin(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    give_stdin(monkeypatch, WRONG)
    assert main(["config", "validate", "-"]) == 6
    lines = capsys.readouterr().out.splitlines()
    assert len(lines) == 5
    assert all(line.startswith("stdin:") for line in lines)


def test_validate_as_json_is_one_object(capsys: pytest.CaptureFixture[str]) -> None:
    write("a.yaml", WRONG)
    assert main(["config", "validate", "a.yaml", "--format", "json"]) == 6
    content = json.loads(capsys.readouterr().out)
    assert (content["api_version"], content["kind"]) == ("meshd/v1", "ConfigValidation")
    assert content["valid"] is False
    assert content["sources"] == ["a.yaml"]
    assert len(content["errors"]) == 5
    assert content["errors"][2] == {
        "code": "MESH-1022",
        "origin": "a.yaml:5:18",
        "file": "a.yaml",
        "line": 5,
        "column": 18,
        "message": "p2p.minimum_nodes is 'three'",
        "fix": "write a whole number from 0 to 65535",
    }
    write("b.yaml", f"#cloud-config\np2p: {{network_token: {TOKEN}}}\n")
    assert main(["config", "validate", "b.yaml", "--format", "json"]) == 0
    content = json.loads(capsys.readouterr().out)
    assert (content["valid"], content["errors"]) == (True, [])
    assert [item["code"] for item in content["warnings"]] == ["MESH-1031"]


def test_validate_escapes_github_workflow_commands(
    capsys: pytest.CaptureFixture[str],
) -> None:
    write("a,b.yaml", '#cloud-config\np2p:\n  role: "50%\\nx"\n')
    assert main(["config", "validate", "a,b.yaml", "--format", "github"]) == 6
    lines = capsys.readouterr().out.splitlines()
    assert lines[0].startswith(
        "::error file=a%2Cb.yaml,line=3,col=9,title=MESH-1022::p2p.role is '50%25\\nx'"
    )
    write("b.yaml", "#cloud-config\n")
    assert main(["config", "validate", "b.yaml", "--format", "github"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert lines[0].startswith("::warning title=MESH-1026::no network token")


def test_show_names_sources_and_the_origin_of_every_value(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    write("1.yaml", f"#cloud-config\np2p:\n  network_token: {TOKEN}\nk3s: {{args: [--debug]}}\n")
    write("2.yaml", "#cloud-config\nk3s:\n  args:\n    - --tls-san=x\nhostname: other\n")
    write("cmdline", "quiet p2p.minimum_nodes=4")
    monkeypatch.setenv("MESHD_CMDLINE_FILE", "cmdline")
    monkeypatch.setenv("MESHD_P2P_ROLE", "worker")
    args = ["config", "show", "--config", "1.yaml", "--config", "2.yaml"]
    assert main([*args, "--origin"]) == 0
    out = capsys.readouterr().out
    lines = out.splitlines()
    assert lines[:4] == ["# 1.yaml", "# 2.yaml", "# cmdline", "# environment MESHD_P2P_ROLE"]
    assert lines[4:9] == [
        'p2p.network_token: "(hidden)"  # 1.yaml:3',
        "p2p.minimum_nodes: 4  # cmdline: p2p.minimum_nodes",
        'p2p.role: "worker"  # environment MESHD_P2P_ROLE',
        'k3s.args[0]: "--debug"  # 1.yaml:4',
        'k3s.args[1]: "--tls-san=x"  # 2.yaml:4',
    ]
    assert "kubevip.leaseDuration: 5  # built-in" in lines
    assert "p2p.role" not in " ".join(line for line in lines if line.endswith("built-in"))
    assert TOKEN not in out
    assert main(args) == 0
    assert "role: worker" in capsys.readouterr().out


def test_show_takes_files_as_validate_does_and_nothing_of_this_machine(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    write("1.yaml", f"#cloud-config\np2p: {{network_token: {TOKEN}}}\n")
    write("2.yaml", "#cloud-config\nkubevip: {eip: 10.0.0.9}\n")
    monkeypatch.setenv("MESHD_P2P_ROLE", "worker")
    assert main(["config", "show", "1.yaml", "2.yaml"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert lines[:2] == ["# 1.yaml", "# 2.yaml"]
    assert "  eip: 10.0.0.9" in lines
    assert not any("worker" in line for line in lines)


def test_show_names_the_token_file(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    write("token", TOKEN)
    write("1.yaml", "#cloud-config\n")
    monkeypatch.setenv("MESHD_TOKEN_FILE", "token")
    assert main(["config", "show", "--origin", "--config", "1.yaml"]) == 0
    out = capsys.readouterr().out
    assert 'p2p.network_token: "(hidden)"  # environment MESHD_TOKEN_FILE' in out
    assert "# environment MESHD_TOKEN_FILE: token" in out


def test_show_prints_readable_sources_and_reports_unreadable_ones(
    capsys: pytest.CaptureFixture[str],
) -> None:
    write("1.yaml", f"#cloud-config\np2p: {{network_token: {TOKEN}}}\n")
    write("2.yaml", "#cloud-config\np2p: [\n")
    assert main(["config", "show", "--config", "1.yaml", "--config", "2.yaml"]) == 6
    out, err = capsys.readouterr()
    assert "network_token: (hidden)" in out
    assert "2.yaml:3:1: " in err


def test_init_writes_a_file_that_works_and_never_overwrites(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert main(["config", "init", "new.yaml", "--vip", "10.0.0.50"]) == 0
    path = Path("new.yaml")
    text = path.read_text()
    assert capsys.readouterr().err.splitlines()[-1] == "next: meshd config validate new.yaml"
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert text.splitlines()[:2] == ["#cloud-config", MODELINE]
    assert json.loads(Path("meshd.schema.json").read_text())["title"] == "meshd cloud-config"
    assert main(["config", "validate", "new.yaml"]) == 0
    assert "warning" not in capsys.readouterr().err
    assert main(["config", "init", "new.yaml"]) == 6
    assert "MESH-1044" in capsys.readouterr().err
    assert path.read_text() == text


@pytest.mark.parametrize(
    ("options", "says"),
    [
        ((), ["master_nodes: 2"]),
        (("--control-plane", "5"), ["master_nodes: 4"]),
        (("--control-plane", "1", "--nodes", "3"), []),
        (("--overlay",), ["use: true"]),
        (
            ("--overlay", "--vip", "10.0.0.50", "--seed", "/dns4/a.example.org/tcp/7946"),
            ["use: true", "eip", 'seeds: ["/dns4/a.example.org/tcp/7946"]'],
        ),
    ],
)
def test_init_writes_the_given_options(
    options: tuple[str, ...], says: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["config", "init", "-", *options]) == 0
    out = capsys.readouterr().out
    assert [word for word in says if word not in out] == []
    write("new.yaml", out)
    assert main(["config", "validate", "new.yaml"]) == 0
    assert "warning" not in capsys.readouterr().err


def test_init_takes_a_token_of_either_kind_from_a_file_or_stdin(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    give_stdin(monkeypatch, f"{TOKEN}\n")
    assert main(["config", "init", "-", "--token-file", "-"]) == 0
    assert f'"{TOKEN}"' in capsys.readouterr().out
    write("token", edgevpn_token())
    options = ("--token-file", "token", "--control-plane", "1", "--nodes", "3")
    assert main(["config", "init", "edge.yaml", *options]) == 0
    assert "nodes_max: 3" in Path("edge.yaml").read_text()
    assert main(["config", "validate", "edge.yaml"]) == 0


@pytest.mark.parametrize(
    ("options", "code"),
    [
        (("--control-plane", "2"), "MESH-1010"),
        (("--control-plane", "1"), "MESH-1011"),
        (("--vip", "vip.example.org"), "MESH-1022"),
        (("--token-file", "token", "--control-plane", "5"), "MESH-1027"),
        (("--token-file", "token", "--nodes", "9"), "MESH-1027"),
    ],
)
def test_init_rejects_conflicting_options_and_writes_nothing(
    options: tuple[str, ...], code: str, capsys: pytest.CaptureFixture[str]
) -> None:
    write("token", TOKEN)
    assert main(["config", "init", "new.yaml", *options]) == 2
    said = capsys.readouterr().err
    assert code in said
    assert "the new file" not in said, "there is none: what is wrong stands on the command line"
    assert not Path("new.yaml").exists()


def test_init_says_where_it_cannot_write(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["config", "init", "nowhere/new.yaml"]) == 6
    assert "MESH-1045" in capsys.readouterr().err


def test_a_token_of_init_is_like_one_of_token_new(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["config", "init", "-"]) == 0
    first = capsys.readouterr().out
    assert main(["config", "init", "-"]) == 0
    second = capsys.readouterr().out
    tokens = [text.split('"')[1] for text in (first, second)]
    assert len({parse_token(token).network.network_id for token in tokens}) == 2


def test_default_directories_are_named_only_if_they_were_searched(
    alone: Path, capsys: pytest.CaptureFixture[str], golden: SnapshotAssertion
) -> None:
    write("a.yaml", "a: 1\n")
    (alone / "folder").mkdir()
    for file, code in (("a.yaml", 6), ("nowhere.yaml", 6), ("folder", 0)):
        assert main(["config", "validate", file]) == code
        assert main(["config", "show", file]) == 6
        said = capsys.readouterr()
        assert "/oem" not in said.out + said.err
    assert said.err == golden


CONTROL_CHARACTERS = r"\e]0;title\a\x9b\u202e\nsecond line"


@pytest.mark.parametrize(
    "text",
    [
        'k3s: {"TEXT": 1}',
        "k3s: {args: [\"'--TEXT'\", \"'--flannel-backend=TEXT'\"]}",
        "k3s: {args: [\"'--no-deploy=TEXT'\"]}",
        'kubevip: {eip: 10.0.0.9, version: v1, image: "a:TEXT"}',
        'stages: {"provider-kairos.TEXT": [a]}',
        'stages: {kairos-agent.bootstrap: [{"TEXT": a, files: [{path: "/TEXT", encoding: x}]}]}',
    ],
)
@pytest.mark.parametrize(
    "command",
    [
        "config validate",
        "config validate --format json",
        "config validate --format github",
        "config show",
        "config show --origin",
        "token join --config",
    ],
)
def test_control_characters_in_files_and_file_names_are_escaped(
    capsys: pytest.CaptureFixture[str], text: str, command: str
) -> None:
    name = "a\x1b]0;title\x07.yaml"
    head = f"#cloud-config\np2p: {{network_token: {TOKEN}}}\n"
    write(name, head + text.replace("TEXT", CONTROL_CHARACTERS))
    main([*command.split(), name])
    lines = "".join(capsys.readouterr()).split("\n")
    assert lines[0]
    assert all(line.isprintable() and not line.startswith("second") for line in lines), lines


def test_a_file_with_a_warning_is_not_called_fine(capsys: pytest.CaptureFixture[str]) -> None:
    keys = f"network_token: {TOKEN}, vpn: {{create: false}}, dynamic_roles: true"
    write("a.yaml", f"#cloud-config\np2p: {{{keys}}}\n")
    assert main(["config", "validate", "a.yaml"]) == 0
    assert capsys.readouterr().err.endswith("\na.yaml: no errors, 1 warning\n")


def test_show_prints_the_text_that_meshd_reads(capsys: pytest.CaptureFixture[str]) -> None:
    keys = "network_id: 007, minimum_nodes: 3, meshd: {labels: {v: 1.10, w: \u201cx\u201d}}"
    write("a.yaml", f"#cloud-config\np2p: {{network_token: {TOKEN}, {keys}}}\n")
    assert main(["config", "show", "a.yaml"]) == 0
    lines = {line.strip() for line in capsys.readouterr().out.splitlines()}
    assert lines >= {"network_id: '007'", "minimum_nodes: 3", "v: '1.10'", "w: x"}
    assert main(["config", "show", "--origin", "a.yaml"]) == 0
    assert 'p2p.network_id: "007"  # a.yaml:2' in capsys.readouterr().out
