"""A cloud-config with one mistake is valid after the fix from `meshd config validate` is applied.

Every alternative that a fix offers is tried, each on a fresh copy.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from copy import deepcopy
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.advice.reader import advice_in, alternatives, path_of
from tests.advice.registry import follows
from tests.cli.conftest import Meshd
from tests.config.edgevpn_tokens import edgevpn_token

GONE = object()

MISTAKES: dict[str, tuple[str, dict[str, Any]]] = {
    "more servers than the token has": ("MESH-1027", {"p2p.auto.ha.master_nodes": 4}),
    "more voters than the token has": ("MESH-1027", {"p2p.meshd.nodes_max": 9}),
    "a key of an old page of Kairos": ("MESH-1024", {"p2p.ha.master_nodes": 2}),
    "a mistyped key": ("MESH-1024", {"p2p.meshd.nodes_mx": 5}),
    "a token for k3s": ("MESH-1033", {"k3s.args": ["--token=abc"]}),
    "nothing is to be coordinated": ("MESH-1035", {"p2p.auto.enable": False}),
    "kube-vip without an address": (
        "MESH-1036",
        {"kubevip.eip": GONE, "kubevip.enable": True, "p2p.vpn.create": False},
    ),
    "an admission rule": ("MESH-1037", {"p2p.meshd.admission": "approve"}),
    "an address in two spellings": ("MESH-1042", {"kubevip.EIP": "10.0.0.51"}),
    "another datastore": ("MESH-1049", {"p2p.auto.ha.external_db": "mysql"}),
    "another name for the address": (
        "MESH-1050",
        {"kubevip.eip": GONE, "kubevip.address": "10.0.0.50", "p2p.vpn.create": False},
    ),
    "an even control plane": (
        "MESH-1032",
        {"p2p.network_token": edgevpn_token(), "p2p.auto.ha.master_nodes": 1},
    ),
    "a token that counts nobody": ("MESH-1029", {"p2p.network_token": edgevpn_token()}),
    "an argument that k3s has no more": ("MESH-1051", {"k3s.args": ["--no-deploy=traefik"]}),
    "an argument for servers alone": ("MESH-1051", {"k3s-agent.args": ["--disable=traefik"]}),
    "an unknown role": ("MESH-1022", {"p2p.role": "servr"}),
    "a seed as host and port": ("MESH-1022", {"p2p.meshd.seeds": ["10.0.0.1:7946"]}),
    "the overlay is left open": ("MESH-1031", {"kubevip.eip": GONE}),
    "services of kube-vip beside k3s'": ("MESH-6020", {"kubevip.enableServices": True}),
    "a version of kube-vip beside that of its image": (
        "MESH-6021",
        {"kubevip.image": "ghcr.io/kube-vip/kube-vip:v1.0.0", "kubevip.version": "v1.0.1"},
    ),
    "servers without pods": ("MESH-6022", {"k3s.args": ["--disable-agent"]}),
    "a spread beside an address": ("MESH-1028", {"p2p.meshd.sites": "spread"}),
}


@follows(*(code for code, _ in MISTAKES.values()))
@pytest.mark.parametrize("mistake", MISTAKES)
def test_the_file_is_valid_after_applying_the_fix(
    mistake: str, meshd: Meshd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MESHD_CMDLINE_FILE", "/dev/null")
    code, changes = MISTAKES[mistake]
    file = tmp_path / "meshd.yaml"
    assert meshd("config", "init", str(file), "--vip", "10.0.0.50").code == 0
    tree = yaml.safe_load(file.read_text())
    for key, value in changes.items():
        put(tree, key, value)

    def said(content: dict[str, Any]) -> tuple[str, str]:
        text = f"#cloud-config\n{yaml.safe_dump(content)}"
        file.write_text(text)
        ran = meshd("config", "validate", str(file))
        return ran.out + ran.err, text

    first = list(advice_in(*said(tree)))
    (advice, *_) = [one for one in first if one.code == code]
    known = {one.code for one in first} - {code}
    tried = list(alternatives(advice, token_maker(meshd)))
    assert tried, f"tests/advice/reader.py does not understand {advice.fix!r}"
    for words, act in tried:
        mended = deepcopy(tree)
        act(mended)
        now, _ = said(mended)
        left = {one.code for one in advice_in(now, f"{yaml.safe_dump(mended)}#")}
        assert left <= known, f"{words!r} leads to: {now}"


def token_maker(meshd: Meshd) -> Callable[[Sequence[str]], str]:
    def new(options: Sequence[str]) -> str:
        ran = meshd("token", "new", *options)
        assert ran.code == 0, f"`meshd token new {' '.join(options)}` is refused: {ran.err}"
        return ran.out.strip()

    return new


def put(tree: dict[str, Any], key: str, value: object) -> None:
    *above, last = path_of(key)
    for part in above:
        tree = tree.setdefault(str(part), {})
    if value is GONE:
        del tree[str(last)]
    else:
        tree[str(last)] = value
