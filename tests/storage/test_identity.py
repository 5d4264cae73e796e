"""The identity is created once, never overwritten, and bound to its machine."""

from __future__ import annotations

import errno
from contextlib import suppress
from itertools import count
from pathlib import Path

import pytest

from ledger import NodeId
from meshd.errors import MeshdError
from meshd.storage import identity
from meshd.storage.identity import (
    display_names,
    hardware_identifiers,
    hardware_keys,
    load_identity,
    machine_fingerprint,
    new_identity,
    node_name_of,
    restore_set_aside,
    restrict_key_mode,
    save_identity,
    set_aside_if_cloned,
)
from tests.k3s.harness.fakes.power_cut import power_cut_before


def settled(state_dir: Path) -> NodeId:
    """Return the node id after a start, which loads the identity or creates and saves one."""
    identity = load_identity(state_dir)
    if identity is None:
        identity = new_identity()
        save_identity(state_dir, identity)
    return identity.node_id


@pytest.mark.parametrize("mode", [0o644, 0o640, 0o666, 0o601])
def test_a_key_readable_by_others_is_restricted_and_reported(tmp_path: Path, mode: int) -> None:
    assert restrict_key_mode(tmp_path) is None  # There is none yet.
    node = settled(tmp_path)
    assert restrict_key_mode(tmp_path) is None
    key = tmp_path / "identity.key"
    key.chmod(mode)
    said = restrict_key_mode(tmp_path)
    assert said is not None
    assert f"{mode:04o}" in said
    assert key.stat().st_mode & 0o777 == 0o600
    assert settled(tmp_path) == node
    assert restrict_key_mode(tmp_path) is None


def test_an_identity_survives_a_restart_and_is_private(tmp_path: Path) -> None:
    first = new_identity()
    save_identity(tmp_path, first)
    again = load_identity(tmp_path)
    assert again is not None
    assert again.node_id == first.node_id
    assert again.sealing_key.private_bytes_raw() == first.sealing_key.private_bytes_raw()
    assert (tmp_path / "identity.key").stat().st_mode & 0o777 == 0o600
    assert first.node_id.startswith("12D3KooW")
    assert repr(first) == f"Identity({first.node_id})"


def test_a_damaged_identity_is_refused_and_left_as_it_is(tmp_path: Path) -> None:
    (tmp_path / "identity.key").write_bytes(b"short")
    with pytest.raises(MeshdError, match="damaged"):
        load_identity(tmp_path)
    assert (tmp_path / "identity.key").read_bytes() == b"short"


def test_a_cloned_disk_gets_a_new_identity_and_keeps_the_old_state_aside(tmp_path: Path) -> None:
    assert set_aside_if_cloned(tmp_path, ("the golden image",)) is None
    before = settled(tmp_path)
    (tmp_path / "meshd.db").write_bytes(b"votes")
    (tmp_path / "k3s").mkdir()

    sentence = set_aside_if_cloned(tmp_path, ("another machine",))

    assert sentence is not None
    assert "belongs to another machine" in sentence
    (aside,) = tmp_path.glob("cloned-*")
    assert (aside / "meshd.db").read_bytes() == b"votes"
    assert settled(aside) == before
    assert settled(tmp_path) != before
    assert (tmp_path / "k3s").is_dir(), "a supervisor may be running in it"
    assert set_aside_if_cloned(tmp_path, ("another machine",)) is None


def test_a_machine_is_known_by_its_hardware_and_not_by_its_machine_id(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Images are cloned with /etc/machine-id, and a vendor's placeholder is not an identifier."""
    monkeypatch.setattr(identity, "_DMI", tmp_path)
    monkeypatch.setattr(identity, "_DEVICE_TREE_SERIAL", tmp_path / "serial-number")
    monkeypatch.setattr(identity, "_NETWORK", tmp_path / "net")
    assert hardware_identifiers({}) == ()
    (tmp_path / "product_uuid").write_text("4C4C4544-0042-3510-8051-B4C04F4A5331\n")
    (tmp_path / "board_serial").write_text("To be filled by O.E.M.\n")
    assert hardware_identifiers({}) == ("product_uuid:4c4c4544-0042-3510-8051-b4c04f4a5331",)


def test_a_machine_with_one_new_part_keeps_its_identity(tmp_path: Path) -> None:
    assert set_aside_if_cloned(tmp_path, ("board", "card-1")) is None
    before = settled(tmp_path)
    assert set_aside_if_cloned(tmp_path, ("board", "card-2")) is None
    assert set_aside_if_cloned(tmp_path, ("case", "card-2")) is None
    assert settled(tmp_path) == before


@pytest.mark.parametrize("names_hurry", [False, True])
def test_state_that_an_operator_restores_returns_whole_despite_power_cuts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, names_hurry: bool
) -> None:
    """All hardware around the disk was replaced, so it looked like a clone."""
    kept = {"identity.key": b"a seed", "meshd.db": b"votes", "votes.head": b"which votes"}
    for call in count():
        state = tmp_path / str(call)
        state.mkdir()
        set_aside_if_cloned(state, ("old board",))
        for name, content in kept.items():
            (state / name).write_bytes(content)
        set_aside_if_cloned(state, ("new board",))
        (state / "identity.key").write_bytes(b"another seed")
        (state / "meshd.db").write_bytes(b"other votes")
        next(state.glob("cloned-*")).rename(state / "returning")
        with power_cut_before(call, monkeypatch, state, names_hurry=names_hurry) as made:
            restore_set_aside(state)
        restore_set_aside(state)
        assert set_aside_if_cloned(state, ("new board",)) is None, made
        assert {name: (state / name).read_bytes() for name in kept} == kept, made
        assert not (state / "returning").exists()
        found = {path.read_bytes() for path in state.glob("cloned-*/identity.key")}
        assert b"another seed" in found, made
        if "cut" not in made:
            break
    assert call > 10
    assert not restore_set_aside(tmp_path)


def test_a_directory_without_an_identity_does_not_replace_the_state(tmp_path: Path) -> None:
    set_aside_if_cloned(tmp_path, ("board",))
    (tmp_path / "meshd.db").write_bytes(b"votes")
    (tmp_path / "returning").mkdir()
    (tmp_path / "returning" / "meshd.db").write_bytes(b"of nobody")
    assert not restore_set_aside(tmp_path)
    assert (tmp_path / "meshd.db").read_bytes() == b"votes"


class PowerCut(BaseException):
    """A simulated power cut."""


@pytest.mark.parametrize("renames", range(4))
def test_a_power_cut_while_setting_aside_is_finished_at_the_next_start(
    tmp_path: Path, renames: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_aside_if_cloned(tmp_path, ("original",))
    before = settled(tmp_path)
    (tmp_path / "meshd.db").write_bytes(b"votes")
    left = iter(range(renames))
    rename = Path.rename

    def fragile(path: Path, target: Path) -> Path:
        if next(left, None) is None:
            raise PowerCut
        return rename(path, target)

    with monkeypatch.context() as fault, suppress(PowerCut):
        fault.setattr(Path, "rename", fragile)
        set_aside_if_cloned(tmp_path, ("clone",))
    set_aside_if_cloned(tmp_path, ("clone",))
    assert not (tmp_path / "meshd.db").exists()
    assert settled(tmp_path) != before
    kept = [folder.name for folder in tmp_path.glob("cloned-*/meshd.db")]
    assert len(kept) == 1, "nothing is lost"


def test_a_fingerprint_is_keyed_and_reveals_nothing_by_itself() -> None:
    identifiers = hardware_identifiers({"MESHD_FINGERPRINT": "n1"})
    one = machine_fingerprint(b"key", identifiers)
    assert one != machine_fingerprint(b"other key", identifiers)
    assert one == machine_fingerprint(b"key", identifiers)
    assert "n1" not in "".join(one)


def test_a_mac_address_identifies_a_machine_only_if_nothing_else_does() -> None:
    """Any host on the LAN sees a MAC address, and could claim it."""
    serial, seen = "board_serial:X1", "mac:52:54:00:12:34:56"
    (key,) = hardware_keys(b"key", (serial, seen))
    assert key.node_id == hardware_keys(b"key", (serial,))[0].node_id
    assert key.node_id != hardware_keys(b"other key", (serial,))[0].node_id
    assert len(hardware_keys(b"key", (seen,))) == 1


@pytest.mark.parametrize(
    ("hostname", "prefix"),
    [
        ("n1", "n1-"),
        ("Edge_Box.local", "edge-box-local-"),
        ("x" * 80, "x" * 54 + "-"),
        ("---", "node-"),
        ("", "node-"),
        ("localhost", "localhost-"),
        ("SITE.example.com", "site-example-com-"),
        ("b\udce4r", "b-r-"),
    ],
)
def test_a_node_name_is_a_dns_label_and_new_for_a_new_key(hostname: str, prefix: str) -> None:
    name = node_name_of(hostname, b"\x01" * 32)
    assert name.startswith(prefix)
    assert len(name) <= 63
    assert name != node_name_of(hostname, b"\x02" * 32)


@pytest.mark.parametrize(
    ("hostname", "shown"),
    [
        ("Site.7", ("Site.7", "")),
        ("site-8", ("site-7", "site-8")),
        ("", ("site-7", "")),
        ("b\udce4r", ("site-7", "")),
    ],
)
def test_the_display_name_is_the_hostname_in_the_kubernetes_node_name(
    hostname: str, shown: tuple[str, str]
) -> None:
    assert display_names(hostname, node_name_of("Site.7", b"\x01" * 32)) == shown


@pytest.mark.parametrize("names_hurry", [False, True])
def test_no_power_cut_loses_set_aside_state_or_binds_it_to_this_machine(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, names_hurry: bool
) -> None:
    kept = {"identity.key": b"a seed", "meshd.db": b"votes", "votes.head": b"which votes"}
    for call in count():
        state = tmp_path / str(call)
        state.mkdir()
        set_aside_if_cloned(state, ("original",))
        for name, content in kept.items():
            (state / name).write_bytes(content)
        with power_cut_before(call, monkeypatch, state, names_hurry=names_hurry) as made:
            set_aside_if_cloned(state, ("clone",))
        # A second start may find leftovers. After it, none of the other machine's state is in use.
        set_aside_if_cloned(state, ("clone",))
        assert not [name for name in kept if (state / name).exists()], made
        for name, content in kept.items():
            found = [path.read_bytes() for path in state.glob(f"cloned-*/{name}")]
            assert found == [content], (name, made)
        if "cut" not in made:
            break
    assert call > 10


def test_state_that_cannot_be_set_aside_is_an_error_with_a_fix(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_aside_if_cloned(tmp_path, ("original",))
    (tmp_path / "identity.key").write_bytes(b"a seed")

    def refused(path: Path, target: Path) -> Path:
        raise OSError(errno.EROFS, "Read-only file system")

    monkeypatch.setattr(Path, "rename", refused)
    with pytest.raises(MeshdError, match="cannot be set aside: Read-only file system") as caught:
        set_aside_if_cloned(tmp_path, ("clone",))
    assert caught.value.code == "MESH-2001"
    assert (tmp_path / "identity.key").read_bytes() == b"a seed"


def test_the_machine_id_digest_reveals_only_equality(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "machine-id"
    monkeypatch.setattr(identity, "_MACHINE_ID", path)
    assert identity.machine_id_digest(b"secret") == ""
    path.write_text("0a1b2c3d4e5f60718293a4b5c6d7e8f9\n")
    digest = identity.machine_id_digest(b"secret")
    assert digest == identity.machine_id_digest(b"secret")
    assert digest != identity.machine_id_digest(b"another secret")
    assert path.read_text().strip() not in digest
