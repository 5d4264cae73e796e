"""This machine's identity: its Ed25519 key, and the hardware fingerprint that detects cloned disks.

Invariant: an identity is never overwritten. If the stored fingerprint matches no part of this
machine, the state is moved aside by renaming, and a new identity is created.
"""

from __future__ import annotations

import hashlib
import hmac
import os
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from ledger import NodeId, Signer
from meshd.domain.crypto.kdf import derive
from meshd.domain.names import without_suffix
from meshd.errors import MeshdError, rejoin_fix
from meshd.host.files import sync_directory, unused_path, write_atomic

# Values that firmware reports when the vendor set none; compared in lower case.
PLACEHOLDERS = frozenset(
    {
        "", "0", "none", "default string", "not specified", "not applicable", "unknown",
        "system serial number", "to be filled by o.e.m.", "123456789",
        "03000200-0400-0500-0006-000700080009",
    }
)  # fmt: skip
_DMI = Path("/sys/class/dmi/id")
_DEVICE_TREE_SERIAL = Path("/proc/device-tree/serial-number")
_NETWORK = Path("/sys/class/net")
_MACHINE_ID = Path("/etc/machine-id")

# Not moved aside with a cloned disk's state: the lock is held, and `k3s` belongs to the supervisor,
# which may be running; its records carry their boot id.
_STAYS = frozenset({"lock", "machine", "k3s"})

RETURNING = "returning"
"""Subdirectory of the state directory to which an operator moves set-aside state to restore it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Identity:
    """A node's keys. `repr` shows no secret."""

    signer: Signer
    sealing_key: X25519PrivateKey
    private_key: Ed25519PrivateKey

    @property
    def node_id(self) -> NodeId:
        return self.signer.node_id

    def __repr__(self) -> str:
        return f"Identity({self.node_id})"


def load_identity(state_dir: Path) -> Identity | None:
    """Read `identity.key` (a seed of 32 bytes); None if this machine has none yet.

    Raises:
        MeshdError: the file is not a valid key, or cannot be read.
    """
    path = state_dir / "identity.key"
    try:
        seed = path.read_bytes()
    except FileNotFoundError:
        return None
    except OSError as error:
        raise MeshdError("MESH-2010", f"{path} cannot be read: {error.strerror}") from error
    if len(seed) != 32:
        raise MeshdError(
            "MESH-2011",
            f"{path} is damaged: it has {len(seed)} bytes instead of 32",
            fix=rejoin_fix(state_dir),
        )
    return _identity_of(seed)


def restrict_key_mode(state_dir: Path) -> str | None:
    """Restrict the permissions of `identity.key` to its owner.

    Returns:
        A message for the operator if other users had access before, else None.
    """
    path = state_dir / "identity.key"
    try:
        mode = path.stat().st_mode & 0o777
        if not mode & 0o077:
            return None
        path.chmod(0o600)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise MeshdError("MESH-2010", f"{path} cannot be made private: {error.strerror}") from error
    return f"{path} was accessible to other users (mode {mode:04o}); its mode is now 0600"


def new_identity() -> Identity:
    """Generate a new random identity."""
    return _identity_of(os.urandom(32))


def save_identity(state_dir: Path, identity: Identity) -> None:
    """Write `identity.key` atomically and durably, with mode 0600.

    Call it only after the database exists: a key without its vote history could vote twice.

    Raises:
        MeshdError: the file cannot be written.
    """
    _write(state_dir / "identity.key", identity.private_key.private_bytes_raw())


def _identity_of(seed: bytes) -> Identity:
    key = Ed25519PrivateKey.from_private_bytes(seed)
    sealing = derive(seed, "meshd sealing v1")
    return Identity(
        signer=Signer(key),
        sealing_key=X25519PrivateKey.from_private_bytes(sealing),
        private_key=key,
    )


def node_name_of(hostname: str, public_key: bytes) -> str:
    """Return the Kubernetes node name: `<hostname>-<8 hex of SHA-256(public key)>`, at most 63.

    A reinstalled machine has another key, hence another name: never a "duplicate node name".
    """
    return f"{_dns_label(hostname)}-{hashlib.sha256(public_key).hexdigest()[:8]}"


def display_names(hostname: str, node_name: str) -> tuple[str, str]:
    """Return this machine's display name, and its current hostname if that differs.

    The display name is the hostname that the Kubernetes Node was named after, so it never changes.
    """
    named_after = without_suffix(node_name)
    sound = hostname if hostname.isprintable() else ""
    if named_after in (_dns_label(hostname), hostname.lower()):
        return sound or named_after, ""
    return named_after, sound


def _dns_label(hostname: str) -> str:
    letters = "".join(c if c.isascii() and c.isalnum() else "-" for c in hostname.lower())
    return letters[:54].strip("-") or "node"


def hardware_identifiers(environment: Mapping[str, str]) -> tuple[str, ...]:
    """Return the identifiers that are unique to this machine's hardware, sorted; may be empty.

    Left out are the product and chassis serials, which the blades of one chassis and the guests of
    some hypervisors share, and /etc/machine-id, which is cloned with images.

    Args:
        environment: `MESHD_FINGERPRINT` overrides the hardware's values (lab, containers).
    """
    injected = environment.get("MESHD_FINGERPRINT")
    return (f"injected:{injected}",) if injected else tuple(sorted(set(_read_hardware())))


def machine_fingerprint(key: bytes, identifiers: Iterable[str]) -> tuple[str, ...]:
    """Return sorted HMACs of `identifiers`, so that a guess cannot be tested without `key`."""
    return tuple(
        sorted(hmac.digest(key, part.encode(), "sha256").hex()[:32] for part in identifiers)
    )


def hardware_keys(key: bytes, identifiers: Iterable[str]) -> list[Signer]:
    """Derive a signing key from each identifier; that needs both the identifier and `key`.

    A MAC address is visible on the LAN, so it is used only if there is no other identifier.
    """
    found = tuple(identifiers)
    hidden = [part for part in found if not part.startswith("mac:")]
    seeds = (hmac.digest(key, part.encode(), "sha256") for part in hidden or found)
    return [Signer(Ed25519PrivateKey.from_private_bytes(seed)) for seed in seeds]


def machine_id_digest(secret: bytes) -> str:
    """Return a keyed hash of /etc/machine-id, for detecting duplicates; "" if there is none.

    The id itself is confidential (machine-id(5)).
    """
    found = _read(_MACHINE_ID)
    key = derive(secret, "meshd machine-id v1")
    return hmac.digest(key, found.encode(), "sha256").hex()[:32] if found else ""


def restore_set_aside(state_dir: Path) -> bool:
    """Restore the state that an operator moved to `returning`; return whether there was any.

    That state was set aside because its disk is in new hardware, such as a new mainboard or a moved
    VM. The state in use meanwhile is set aside instead. Renaming the key is the commit point, and
    the next start resumes an interrupted restore.

    Raises:
        MeshdError: the state cannot be moved.
    """
    returning = state_dir / RETURNING
    has_key = (returning / "identity.key").exists()
    # If `machine` is missing, the key is already restored and the rest must follow.
    if not returning.is_dir() or (not has_key and (state_dir / "machine").exists()):
        return False
    try:
        if has_key:
            # Without a real-time clock, the previous start may have used the same name.
            aside = unused_path(_new_aside_path(state_dir))
            _move_state(state_dir, aside)
            (returning / "identity.key").rename(state_dir / "identity.key")
            sync_directory(state_dir)
            sync_directory(returning)
        for path in sorted(returning.iterdir()):
            if path.name not in _STAYS:  # `machine` is rewritten for this hardware.
                path.rename(state_dir / path.name)
        sync_directory(state_dir)
        (returning / "machine").unlink(missing_ok=True)
        returning.rmdir()
    except OSError as error:
        raise MeshdError(
            "MESH-2001",
            f"the state in {returning} cannot be restored: {error.strerror}",
            fix=f"make {state_dir} writable; keep only the files from `cloned-…` in {returning}",
        ) from error
    return True


def set_aside_if_cloned(state_dir: Path, identifiers: tuple[str, ...]) -> str | None:
    """Bind the state to this machine's hardware, and move the state of a cloned disk aside.

    Returns:
        A message for the operator if the state was set aside, else None. `state_dir` itself stays
        (it may be a mount point); its content moves into a subdirectory.

    Raises:
        MeshdError: the state cannot be read or moved.
    """
    mark = state_dir / "machine"
    try:
        salt, *bound = mark.read_text(encoding="ascii").split() or [""]
    except FileNotFoundError:
        salt, bound = os.urandom(16).hex(), []
    except (OSError, UnicodeDecodeError) as error:
        raise MeshdError(
            "MESH-2012", f"{mark} cannot be read: {error}", fix=rejoin_fix(state_dir)
        ) from error
    # Use the file's own salt, not the token: a new token does not mean a new machine.
    fingerprint = machine_fingerprint(salt.encode("ascii"), identifiers)
    if not fingerprint:
        return None  # Without hardware identifiers, the state cannot be bound to the machine.
    cloned = bool(bound) and not set(bound) & set(fingerprint)
    aside = None
    if cloned:
        aside = _new_aside_path(state_dir)
        try:
            _move_state(state_dir, aside)
        except OSError as error:
            raise MeshdError(
                "MESH-2001",
                f"the state of another machine in {state_dir} cannot be set aside: "
                f"{error.strerror}",
            ) from error
    if cloned or sorted(bound) != sorted(fingerprint):
        _write(mark, "".join(f"{line}\n" for line in (salt, *fingerprint)).encode("ascii"))
    if aside is None:
        return None
    return (
        "the state on this disk belongs to another machine (no hardware identifier matches): "
        f"it was set aside in {aside}, and this machine has a new identity"
    )


def set_state_aside(state_dir: Path) -> None:
    """Move the state of an earlier cluster, if any, to a subdirectory. Raises `OSError`."""
    if any((state_dir / name).exists() for name in ("cluster", "identity.key", "meshd.db")):
        _move_state(state_dir, unused_path(state_dir / "earlier-cluster"))


def clone_advice(state_dir: Path) -> str:
    """Return the operator's instructions for set-aside state, which may still be needed."""
    return (
        "no action is needed if this disk is a copy. If it is the original disk in new hardware, "
        "and `meshd status` on another machine does not show the old identity as alive, run `mv "
        f"{state_dir}/cloned-… {state_dir / RETURNING}`, and restart meshd"
    )


def _new_aside_path(state_dir: Path) -> Path:
    return state_dir / f"cloned-{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}-{os.getpid()}"


def _move_state(state_dir: Path, aside: Path) -> None:
    """Move all state except `_STAYS` to `aside`. After a power cut the next start resumes it."""
    aside.mkdir(mode=0o700, exist_ok=True)
    names = {
        path.name
        for path in state_dir.iterdir()
        if not path.name.startswith(("cloned-", "earlier-"))
    }
    for name in sorted(names - _STAYS - {RETURNING}):
        (state_dir / name).rename(aside / name)
    # Unsynced renames are kept or lost in any order. So sync the target before the source, and move
    # `machine` last: the next start needs it to know that the rest is another machine's.
    sync_directory(aside)
    sync_directory(state_dir)
    with suppress(FileNotFoundError):  # An earlier attempt has already moved it.
        (state_dir / "machine").rename(aside / "machine")
    sync_directory(aside)
    sync_directory(state_dir)


def _read_hardware() -> Iterable[str]:
    for name in ("product_uuid", "board_serial"):
        yield from _identifier(name, _DMI / name)
    yield from _identifier("device-tree", _DEVICE_TREE_SERIAL)
    if not _NETWORK.is_dir():
        return
    for interface in sorted(_NETWORK.iterdir()):
        # Only hardware has a `device`; address type 0 is a permanent address (sysfs-class-net).
        if (interface / "device").exists() and _read(interface / "addr_assign_type") == "0":
            yield from _identifier("mac", interface / "address")


def _identifier(kind: str, path: Path) -> Iterable[str]:
    value = _read(path).lower()
    if value not in PLACEHOLDERS and set(value) - set("0-: .fx"):
        yield f"{kind}:{value}"


def _read(path: Path) -> str:
    try:
        return path.read_text(encoding="utf-8", errors="replace").strip("\0 \n")
    except OSError:
        return ""


def _write(path: Path, content: bytes) -> None:
    try:
        write_atomic(path, content)
    except OSError as error:
        raise MeshdError("MESH-2001", f"{path} cannot be written: {error.strerror}") from error
