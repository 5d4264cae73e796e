"""A fake k3s HTTP server, as observed with v1.34.1: status by path, credential and stage."""

from __future__ import annotations

import base64
import datetime as dt
import ipaddress
import json
import ssl
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
)
from cryptography.x509.oid import ExtendedKeyUsageOID

from meshd.k3s.client.server import VipLease
from meshd.k3s.datadir.credentials import CandidateSecrets

_KEY_USAGE = x509.KeyUsage(
    digital_signature=True,
    key_encipherment=True,
    key_cert_sign=False,
    content_commitment=False,
    data_encipherment=False,
    key_agreement=False,
    crl_sign=False,
    encipher_only=False,
    decipher_only=False,
)
STAGES = ("starting", "supervisor", "etcd", "checks", "api", "ready")


@dataclass
class FakeApi:
    """The state behind the fake's responses; tests may change it while it serves."""

    passwords: dict[str, str]
    stage: str = "ready"
    members: list[dict[str, Any]] = field(default_factory=list)
    nodes: dict[str, bool] = field(default_factory=dict)
    finalizers: dict[str, list[str]] = field(
        default_factory=dict
    )  # Deleted Nodes: their finalizers.
    lease: VipLease | None = None
    pods: dict[str, list[str]] = field(default_factory=dict)  # Names, by node.
    labels: dict[str, str] = field(default_factory=dict)  # Of all nodes.
    uid: str = "uid-1"
    kubelet: str = "v1.34.1+k3s1"  # The version that all Nodes report.
    connections: int = 0
    asked: list[str] = field(default_factory=list)
    credentials: list[tuple[str, str]] = field(default_factory=list)  # (path, credential) pairs.
    deleted: list[str] = field(default_factory=list)
    created: dict[str, Any] = field(default_factory=dict)  # By path.
    port: int = 0

    def answer(self, path: str, credential: str) -> tuple[int, str]:
        """Return status and body; `credential`: none, wrong, server, node, cert or kubelet."""
        self.credentials.append((path, credential))
        at = STAGES.index(self.stage)
        if path == "/db/info":
            return self._members(at, credential)
        if at == 0:
            return 503, '{"message": "starting"}'
        if path in ("/ping", "/cacerts"):
            return 200, "pong"
        if path == "/v1-k3s/readyz":
            if credential not in ("node", "kubelet"):
                return _refused(credential)
            return (200, "ok") if at == 5 else (503, '{"message": "runtime core not ready"}')
        return self._kubernetes(path, at, credential)

    def write(self, method: str, path: str, given: dict[str, Any], credential: str) -> int:
        """Apply a POST or PATCH request; return the status."""
        act = self.create if method == "POST" else self.patch
        return act(path, given, credential)

    def create(self, folder: str, given: dict[str, Any], credential: str) -> int:
        """Store a new object; return the status."""
        status, _ = self.answer("/readyz", credential)
        if status != HTTPStatus.OK:
            return status
        path = f"{folder}/{given['metadata']['name']}"
        if path in self.created:
            return HTTPStatus.CONFLICT
        self.created[path] = given
        return HTTPStatus.CREATED

    def patch(self, path: str, given: dict[str, Any], credential: str) -> int:
        """Change a Node's finalizers; a deleted Node disappears with its last finalizer."""
        status, _ = self.answer(path, credential)
        if status != HTTPStatus.OK:
            return status
        name, metadata = path.rpartition("/")[2], given["metadata"]
        if metadata.get("resourceVersion") != "7":
            return HTTPStatus.CONFLICT
        self.finalizers[name] = metadata["finalizers"]
        if not self.finalizers[name]:
            del self.finalizers[name], self.nodes[name]
        return HTTPStatus.OK

    def _members(self, at: int, credential: str) -> tuple[int, str]:
        if at == 0:
            return 401, '{"message": "not authorized"}'
        if credential != "server":
            return _refused(credential)
        if at == 1:
            return 500, '{"message": "failed to get etcd MemberList: etcd not started"}'
        return 200, json.dumps({"members": self.members})

    def _kubernetes(self, path: str, at: int, credential: str) -> tuple[int, str]:
        if at < 3:
            return 503, '{"message": "apiserver not ready"}'
        if credential not in ("cert", "kubelet"):
            return 401, '{"message": "Unauthorized"}'
        if path == "/readyz":
            return (200, "ok") if at > 3 else (500, "[+]ping ok\n[-]poststarthook/rbac failed\n")
        if path.rpartition("/")[2] in self.deleted:
            return 200, "{}"
        found = self.created.get(path) or self._object(path)
        return (404, "{}") if found is None else (200, json.dumps(found))

    def _object(self, path: str) -> dict[str, Any] | None:
        folder, _, name = path.rpartition("/")
        if path == "/api/v1/namespaces/kube-system":
            return {"metadata": {"uid": self.uid}}
        where, _, node = path.partition("/kube-system/pods?fieldSelector=spec.nodeName%3D")
        if node:
            found = self.pods.get(node, []) if where == "/api/v1/namespaces" else []
            return {"items": [{"metadata": {"name": name}} for name in found]}
        if path == "/api/v1/nodes":
            return {"items": [self._node(name) for name in self.nodes]}
        if folder == "/api/v1/nodes" and name in self.nodes:
            return self._node(name)
        if name == "plndr-cp-lock" and self.lease is not None:
            return {"spec": {"holderIdentity": self.lease.holder, "renewTime": self.lease.renewed}}
        return None

    def _node(self, name: str) -> dict[str, Any]:
        status = "True" if self.nodes[name] else "Unknown"
        conditions = [{"type": "Ready", "status": status}]
        if not self.nodes[name]:
            conditions[0] |= {"reason": "NodeStatusUnknown", "message": "Kubelet stopped posting."}
        metadata: dict[str, Any] = {"name": name, "labels": self.labels, "resourceVersion": "7"}
        if name in self.finalizers:
            metadata |= {
                "deletionTimestamp": "2026-01-01T00:00:00Z",
                "finalizers": self.finalizers[name],
            }
        system = {"kubeletVersion": self.kubelet}
        return {"metadata": metadata, "status": {"conditions": conditions, "nodeInfo": system}}


def _refused(credential: str) -> tuple[int, str]:
    if credential == "wrong":
        return 401, '{"message": "not authorized"}'
    return 403, '{"message": "forbidden"}'


def write_credentials(
    tls: Path, secrets: CandidateSecrets, *, client: str = "client-admin"
) -> None:
    """Write the CA and client certificate that k3s has on disk once it listens."""
    files = dict(secrets.tls)
    tls.mkdir(parents=True, exist_ok=True)
    (tls / "server-ca.crt").write_bytes(files["server-ca.crt"])
    certificate, key = _signed(files, "client-ca", client)
    (tls / f"{client}.crt").write_bytes(certificate)
    (tls / f"{client}.key").write_bytes(key)


@contextmanager
def serving(api: FakeApi, secrets: CandidateSecrets, folder: Path) -> Iterator[FakeApi]:
    """Serve `api` with TLS on a free port of 127.0.0.1."""
    files = dict(secrets.tls)
    folder.mkdir(parents=True, exist_ok=True)
    certificate, key = _signed(files, "server-ca", "k3s")
    (folder / "serving.pem").write_bytes(certificate + key)
    (folder / "client-ca.crt").write_bytes(files["client-ca.crt"])
    context = ssl.create_default_context(
        ssl.Purpose.CLIENT_AUTH, cafile=str(folder / "client-ca.crt")
    )
    context.load_cert_chain(folder / "serving.pem")
    context.verify_mode = ssl.CERT_OPTIONAL
    context.verify_flags |= ssl.VERIFY_X509_STRICT  # Python 3.13's default, here with any Python.

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def setup(self) -> None:
            api.connections += 1
            super().setup()

        def _respond(self) -> None:
            api.asked.append(self.path)
            status, body = api.answer(self.path, self._credential())
            self.send_response(status)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body.encode())

        do_GET = _respond  # noqa: N815 - as http.server asks.

        def _remove(self) -> None:
            if self._credential() == "cert":
                name = self.path.rpartition("/")[2]
                api.nodes.pop(name, None)
                api.deleted.append(name)
            self._respond()

        do_DELETE = _remove  # noqa: N815

        def _take(self) -> None:
            given = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            self.send_response(api.write(self.command, self.path, given, self._credential()))
            self.send_header("Content-Length", "0")
            self.end_headers()

        do_POST = do_PATCH = _take  # noqa: N815

        def _credential(self) -> str:
            return _credential_of(self, api.passwords)

        def log_message(self, *_: object) -> None:
            """Log nothing."""

    class Server(ThreadingHTTPServer):
        daemon_threads = True

        def get_request(self) -> tuple[ssl.SSLSocket, Any]:
            plain, address = self.socket.accept()
            return context.wrap_socket(plain, server_side=True), address

    with Server(("127.0.0.1", 0), Handler) as server:
        api.port = server.server_port
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.02})
        thread.start()
        try:
            yield api
        finally:
            server.shutdown()
            thread.join()


def _credential_of(handler: BaseHTTPRequestHandler, passwords: dict[str, str]) -> str:
    assert isinstance(handler.connection, ssl.SSLSocket)
    header = handler.headers.get("Authorization")
    if header is None:
        certificate = handler.connection.getpeercert()
        is_kubelet = "client-kubelet" in str(certificate)
        return "kubelet" if is_kubelet else "cert" if certificate else "none"
    user, _, password = base64.b64decode(header.split()[1]).decode().partition(":")
    return user if passwords.get(user) == password else "wrong"


def _signed(files: dict[str, bytes], authority: str, name: str) -> tuple[bytes, bytes]:
    """Return a certificate with the extensions that k3s v1.34.1 gives its own, and its key.

    Go adds the authority key identifier to every certificate that a CA signs (crypto/x509,
    CreateCertificate). RFC 5280, 4.2.1.1 requires it, and so does strict verification.
    """
    issuer = x509.load_pem_x509_certificate(files[f"{authority}.crt"])
    issuer_key = load_pem_private_key(files[f"{authority}.key"], None)
    assert isinstance(issuer_key, ec.EllipticCurvePrivateKey)
    key = ec.generate_private_key(ec.SECP256R1())
    now = dt.datetime.now(dt.UTC)
    local = x509.IPAddress(ipaddress.ip_address("127.0.0.1"))
    issuer_id = issuer.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
    purpose = {
        "server-ca": ExtendedKeyUsageOID.SERVER_AUTH,
        "client-ca": ExtendedKeyUsageOID.CLIENT_AUTH,
    }[authority]
    certificate = (
        x509.CertificateBuilder()
        .subject_name(x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)]))
        .issuer_name(issuer.subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - dt.timedelta(days=1))
        .not_valid_after(now + dt.timedelta(days=1))
        .add_extension(_KEY_USAGE, critical=True)
        .add_extension(x509.ExtendedKeyUsage([purpose]), critical=False)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(issuer_id),
            critical=False,
        )
        .add_extension(x509.SubjectAlternativeName([local]), critical=False)
        .sign(issuer_key, SHA256())
    )
    private = key.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption())
    return certificate.public_bytes(Encoding.PEM), private
