"""With two addresses on one interface, flannel may publish an address other than the Node's."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from ipaddress import ip_interface
from pathlib import Path

import pytest
from syrupy.assertion import SnapshotAssertion

from meshd.config.schema.keys import K3sArguments
from meshd.health.network.flannel import ANNOTATION, FlannelAddressCheck
from meshd.host.net.interfaces import Interface
from meshd.k3s.datadir.credentials import prepare_secrets
from meshd.k3s.datadir.paths import K3sPaths
from roles import Finding
from tests.k3s.harness.bench import SETTINGS, VIP
from tests.k3s.harness.fakes.api import FakeApi, serving, write_credentials

OWN, SERVICE = "10.0.0.11", "192.168.100.1"


@pytest.fixture
def api(tmp_path: Path) -> Iterator[FakeApi]:
    secrets = prepare_secrets(tmp_path / "state")
    write_credentials(K3sPaths(data_dir=tmp_path).agent, secrets, client="client-kubelet")
    with serving(FakeApi(passwords={}), secrets, tmp_path / "api") as found:
        yield found


@pytest.fixture
def flannel(tmp_path: Path) -> FlannelAddressCheck:
    return FlannelAddressCheck(SETTINGS, K3sPaths(data_dir=tmp_path))


def publish(api: FakeApi, address: str) -> None:
    api.created["/api/v1/nodes/n1"] = {"metadata": {"annotations": {ANNOTATION: address}}}


async def check(
    flannel: FlannelAddressCheck, port: int | None, *others: str
) -> tuple[Finding, ...]:
    addresses = tuple(ip_interface(f"{ip}/24") for ip in (OWN, *others))
    return await flannel.check(
        [Interface(index=2, name="eth0", addresses=addresses)], "n1", OWN, port
    )


async def test_a_second_address_is_a_warning_before_k3s_starts(
    flannel: FlannelAddressCheck,
) -> None:
    (finding,) = await check(flannel, None, SERVICE)
    assert finding.code == "MESH-3370"
    assert finding.observed == (f"kernel: eth0 has {OWN}, {SERVICE}",)
    assert await check(flannel, None, VIP, "169.254.1.1") == ()


@pytest.mark.parametrize("word", ["--flannel-backend=none", "--flannel-iface=eth1"])
async def test_a_users_own_pod_network_is_left_alone(tmp_path: Path, word: str) -> None:
    settings = replace(SETTINGS, k3s=K3sArguments(args=(word,)))
    assert (
        await check(FlannelAddressCheck(settings, K3sPaths(data_dir=tmp_path)), None, SERVICE) == ()
    )


async def test_a_difference_is_reported_until_flannel_has_chosen_again(
    flannel: FlannelAddressCheck, api: FakeApi, golden: SnapshotAssertion
) -> None:
    publish(api, SERVICE)
    (finding,) = await check(flannel, api.port, SERVICE)
    assert finding.code == "MESH-3371"
    assert f"Node n1: {ANNOTATION}={SERVICE}" in finding.observed
    assert SERVICE in finding.fix
    assert finding.fix == golden
    (finding,) = await check(flannel, api.port)
    assert finding.fix == golden
    publish(api, OWN)
    assert await check(flannel, api.port) == ()


async def test_the_right_choice_is_no_finding_and_one_address_needs_no_request(
    flannel: FlannelAddressCheck, api: FakeApi
) -> None:
    publish(api, OWN)
    assert await check(flannel, api.port) == ()
    assert api.credentials == []
    assert await check(flannel, api.port, SERVICE) == ()
    assert api.credentials == [("/api/v1/nodes/n1", "kubelet")]
