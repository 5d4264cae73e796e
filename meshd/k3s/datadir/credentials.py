"""The CAs and two tokens that each candidate generates before the vote on cluster bootstrap.

Their directory appears by one rename, so a crash leaves all files or none. They exist before k3s'
first start, so the plan can contain the CA hash: every joining node has a full `K10<hash>::` token
and cannot join another cluster. k3s keeps the CAs that it finds (k3s
contrib/util/generate-custom-ca-certs.sh).

They are used for one plan only. The members of an abandoned plan may still have them, so they are
then moved aside and replaced.
"""

from __future__ import annotations

import datetime as dt
import hashlib
import re
import secrets
import shutil
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from meshd.errors import MeshdError
from meshd.host.files import make_directory, sync_directory, unused_path, write_atomic

AUTHORITIES = ("client-ca", "etcd/peer-ca", "etcd/server-ca", "request-header-ca", "server-ca")
# Fixed dates need no clock: edge boards boot in 1970, and k3s copies the CA's NotBefore to its own
# certificates.
NOT_BEFORE = dt.datetime(2020, 1, 1, tzinfo=dt.UTC)
NOT_AFTER = dt.datetime(2060, 1, 1, tzinfo=dt.UTC)

_TLS_FILES = tuple(
    sorted([f"{name}.{end}" for name in AUTHORITIES for end in ("crt", "key")] + ["service.key"])
)
_TOKEN = re.compile(r"[0-9a-f]{64}")
_ADOPTED = "adopted"
"""Beside a file of this name, a token is whatever text the cluster's owner chose."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CandidateSecrets:
    """The CAs and tokens that the cluster gets if this node initialises it. `repr` hides them.

    Args:
        tls: (path below k3s' `server/tls`, content), sorted.
        server_token: 64 hex digits; grants full control of the cluster.
        agent_token: 64 hex digits; only lets workers join.
    """

    tls: tuple[tuple[str, bytes], ...]
    server_token: str
    agent_token: str

    @property
    def ca_hash(self) -> str:
        """The hash of `server-ca.crt`: the part after `K10`."""
        return hash_ca(dict(self.tls)["server-ca.crt"])

    @property
    def tokens(self) -> tuple[str, str]:
        """The server token and the agent token."""
        return self.server_token, self.agent_token

    @property
    def token_commitment(self) -> str:
        """The hex SHA-256 of the server token."""
        return commitment_of(self.server_token)

    def __repr__(self) -> str:
        return f"CandidateSecrets(ca_hash={self.ca_hash})"


def prepare_secrets(state_dir: Path) -> CandidateSecrets:
    """Load this node's candidate secrets from `state_dir`, or generate them (0.1 to 0.3 s).

    Raises:
        MeshdError: the stored secrets are incomplete or invalid, or a disk operation failed.
    """
    directory = _directory(state_dir)
    with _as_meshd_error(directory):
        if not directory.exists():
            _generate_staged(directory).rename(directory)
        sync_directory(directory.parent)  # An earlier start may have crashed before this sync.
        return _load(directory)


def hash_ca(bundle: bytes) -> str:
    """Return the SHA-256 of a CA's file, or of a chain's root (k3s pkg/clientaccess, hashCA)."""
    if bundle.count(b"BEGIN CERTIFICATE") > 1:
        last, *others = x509.load_pem_x509_certificates(bundle)
        issuers = {one.subject: one for one in others}
        while issuer := issuers.pop(last.issuer, None):
            last = issuer
            if last.subject == last.issuer:
                return last.fingerprint(SHA256()).hex()
    return hashlib.sha256(bundle).hexdigest()


def adopt_secrets(
    state_dir: Path, tls: Path, server_token: str, agent_token: str
) -> CandidateSecrets:
    """Store a running cluster's CAs and tokens as this node's secrets. Raises `OSError`."""
    directory = _directory(state_dir)
    make_directory(directory / "tls" / "etcd", mode=0o700)
    for name in _TLS_FILES:
        write_atomic(directory / "tls" / name, (tls / name).read_bytes())
    for name, text in {
        "server-token": server_token,
        "agent-token": agent_token,
        _ADOPTED: "",
    }.items():
        write_atomic(directory / name, text.encode())
    return _load(directory)


class SecretStore:
    """This node's current candidate secrets (CAs and tokens), stored in `state_dir`."""

    def __init__(self, state_dir: Path) -> None:
        self._state_dir = state_dir
        self._secrets = prepare_secrets(state_dir)

    def secrets(self) -> CandidateSecrets:
        """Return the current secrets. Do not cache them: `renew` may replace them."""
        return self._secrets

    def renew(self, spent: Collection[str]) -> None:
        """Replace the secrets if their CA hash is in `spent`.

        Raises:
            MeshdError: a disk operation failed; the next call resumes.
        """
        self._secrets = renew_secrets(self._state_dir, spent)


def renew_secrets(state_dir: Path, spent: Collection[str]) -> CandidateSecrets:
    """Move the candidate secrets aside and generate new ones, if their CA hash is in `spent`.

    Nothing is deleted. The new secrets are complete before the old ones move, so a full disk
    changes nothing. A crash leaves the old ones (detected again), none (`prepare_secrets` generates
    them), or the new ones, which are durable before they are published.

    Raises:
        MeshdError: the stored secrets are incomplete or invalid, or a disk operation failed.
    """
    directory = _directory(state_dir)
    old = prepare_secrets(state_dir)
    if old.ca_hash not in spent:
        return old  # An earlier call already replaced them.
    with _as_meshd_error(directory):
        unfinished = _generate_staged(directory)
        directory.rename(unused_path(directory.with_name(f"spent-{old.ca_hash[:16]}")))
        sync_directory(directory.parent)
        unfinished.rename(directory)
        sync_directory(directory.parent)
        return _load(directory)


def commitment_of(token: str) -> str:
    """Return the hex SHA-256 of a token, which a plan publishes instead of the token."""
    return hashlib.sha256(token.encode()).hexdigest()


def _directory(state_dir: Path) -> Path:
    return state_dir / "cluster" / "candidate"


@contextmanager
def _as_meshd_error(directory: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise MeshdError(
            "MESH-5001",
            f"the cluster's secrets in {directory} cannot be read or written: {error.strerror}",
        ) from error


def _generate_staged(directory: Path) -> Path:
    """Generate secrets in a staging directory, which is ignored until it is renamed into place."""
    make_directory(directory.parent, mode=0o700)
    unfinished = directory.with_name(".candidate.new")
    if unfinished.exists():
        shutil.rmtree(unfinished)  # Left by an interrupted start, and never published.
    make_directory(unfinished / "tls" / "etcd", mode=0o700)
    for name, content in _new_tls_files():
        write_atomic(unfinished / "tls" / name, content)
    for name in ("server-token", "agent-token"):
        write_atomic(unfinished / name, secrets.token_hex(32).encode())
    return unfinished


def _load(directory: Path) -> CandidateSecrets:
    missing = [name for name in _TLS_FILES if not (directory / "tls" / name).is_file()]
    server_token = _token_in(directory / "server-token")
    agent_token = _token_in(directory / "agent-token")
    if missing or server_token is None or agent_token is None:
        raise MeshdError(
            "MESH-5002",
            f"{directory} is damaged: {', '.join(missing) or 'a token'} is missing or unreadable",
        )
    return CandidateSecrets(
        tls=tuple((name, (directory / "tls" / name).read_bytes()) for name in _TLS_FILES),
        server_token=server_token,
        agent_token=agent_token,
    )


def _token_in(path: Path) -> str | None:
    try:
        text = path.read_text(encoding="utf-8")
    except (FileNotFoundError, UnicodeDecodeError):
        return None
    is_valid = _TOKEN.fullmatch(text) or (text and path.with_name(_ADOPTED).exists())
    return text if is_valid else None


def _new_tls_files() -> Iterator[tuple[str, bytes]]:
    for name in AUTHORITIES:
        key = ec.generate_private_key(ec.SECP256R1())
        yield f"{name}.crt", _self_signed(f"meshd-{name.replace('/', '-')}", key)
        yield f"{name}.key", _pem(key)
    yield "service.key", _pem(rsa.generate_private_key(public_exponent=65537, key_size=2048))


def _self_signed(common_name: str, key: ec.EllipticCurvePrivateKey) -> bytes:
    public = key.public_key()
    subject_key_id = x509.SubjectKeyIdentifier.from_public_key(public)
    # The key id in the name distinguishes the CAs of different candidates.
    unique = f"{common_name}-{subject_key_id.digest.hex()[:8]}"
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, unique)])
    builder = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(public)
        .serial_number(x509.random_serial_number())
        .not_valid_before(NOT_BEFORE)
        .not_valid_after(NOT_AFTER)
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .add_extension(_KEY_USAGE, critical=True)
        .add_extension(subject_key_id, critical=False)
    )
    return builder.sign(key, SHA256()).public_bytes(Encoding.PEM)


_KEY_USAGE = x509.KeyUsage(
    digital_signature=True,
    key_encipherment=True,
    key_cert_sign=True,
    content_commitment=False,
    data_encipherment=False,
    key_agreement=False,
    crl_sign=False,
    encipher_only=False,
    decipher_only=False,
)


def _pem(key: ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey) -> bytes:
    return key.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption())
