"""An HTTPS server that is laid out like k3s' releases and channels, with a registry and a proxy."""

from __future__ import annotations

import hashlib
import json
import select
import socket
import ssl
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import quote, unquote

import pytest

from meshd.k3s.install.release.web import Web
from tests.fleet.loopback_server import certificate


def sha256(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()


def fake_binary(version: str, run: str = "", size: int = 100_000) -> bytes:
    """Return a script that reports a version, and otherwise runs a command."""
    says = f'[ "${{1-}}" = --version ] && echo "k3s version {version} (stand-in)" && exit'
    return f"#!/bin/sh\n{says}\n{run}\nexit\n".encode().ljust(size, b"#")


def broken_binary(version: str) -> bytes:
    return fake_binary(version, "echo 'level=fatal msg=\"broken on purpose\"' >&2; exit 1")


class ReleaseServer(ThreadingHTTPServer):
    """Like GitHub, it redirects each download. `cuts`: bytes after which the next ones break."""

    def __init__(self, directory: Path, address: str = "127.0.0.1") -> None:
        super().__init__((address, 0), _Handler)
        self.ca = certificate(directory / "releases.pem", f"IP:{address}")
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(self.ca)
        self.socket = context.wrap_socket(
            self.socket, server_side=True, do_handshake_on_connect=False
        )
        self.host = f"{address}:{self.server_address[1]}"
        self.source, self.channels = f"https://{self.host}/dl", f"https://{self.host}/channels"
        self.files: dict[str, bytes] = {}
        self.redirects: dict[str, str] = {}
        self.requests: list[tuple[str, dict[str, str]]] = []
        self.cuts: list[int] = []
        self.has_ranges, self.has_length, self.delay_s = True, True, 0.0

    def server_bind(self) -> None:
        self.socket.bind(self.server_address)  # The base class would ask DNS for its name.
        self.server_address = self.socket.getsockname()

    def handle_error(self, request, client_address) -> None:
        """Ignore clients that hang up."""

    def web(self, proxy: str | None = None) -> Web:
        return Web({"SSL_CERT_FILE": str(self.ca)}, lambda _url: proxy)

    def publish(self, version: str, binary: bytes | None = None) -> bytes:
        """Add a release for both architectures, as the newest of its channels."""
        binary = binary or fake_binary(version)
        for architecture, name in (("amd64", "k3s"), ("arm64", "k3s-arm64")):
            archive = f"k3s-airgap-images-{architecture}.tar.zst"
            files = {name: binary, archive: f"images of {version} {architecture}".encode()}
            sums = "".join(f"{sha256(content)}  {file}\n" for file, content in files.items())
            for file, content in (files | {f"sha256sum-{architecture}.txt": sums.encode()}).items():
                self.files[f"/assets/{version}/{file}"] = content
                self.redirects[f"/dl/{version}/{file}"] = f"/assets/{quote(version)}/{file}?sig=1"
        for channel in ("stable", version.rpartition(".")[0]):
            self.redirects[f"/channels/{channel}"] = f"https://{self.host}/tag/{quote(version)}"
        return binary

    def publish_image(self, name: str, layer: bytes = b"layer") -> str:
        """Add an image for both architectures to the registry, and return its reference."""

        def add(kind: str, content, media_type: str):
            data = content if isinstance(content, bytes) else json.dumps(content).encode()
            digest = f"sha256:{sha256(data)}"
            self.files[f"/v2/{name}/{kind}/{digest}"] = data
            media_type = f"application/vnd.oci.image.{media_type}"
            return {"mediaType": media_type, "digest": digest, "size": len(data)}

        listed, root = [], {"type": "layers", "diff_ids": [f"sha256:{sha256(layer)}"]}
        for architecture in ("amd64", "arm64"):
            platform = {"os": "linux", "architecture": architecture}
            manifest = {
                "schemaVersion": 2,
                "config": add("blobs", platform | {"rootfs": root}, "config.v1+json"),
                "layers": [add("blobs", layer, "layer.v1.tar")],
            }
            listed.append(add("manifests", manifest, "manifest.v1+json") | {"platform": platform})
        self.files[f"/v2/{name}/manifests/v1"] = json.dumps({"manifests": listed}).encode()
        self.files["/token"] = b'{"token": "anonymous"}'
        return f"{self.host}/{name}:v1"

    def downloads(self, version: str) -> list[str]:
        """Return the Range header, or "", of each request for a release's binary."""
        paths = (f"/assets/{version}/k3s", f"/assets/{version}/k3s-arm64")
        return [headers.get("Range", "") for path, headers in self.requests if path in paths]


class _Handler(BaseHTTPRequestHandler):
    server: ReleaseServer

    def do_GET(self) -> None:
        server, path = self.server, unquote(self.path.partition("?")[0])
        server.requests.append((path, dict(self.headers)))
        if path.startswith("/v2/") and self.headers["Authorization"] != "Bearer anonymous":
            challenge = f'Bearer realm="https://{server.host}/token",scope="repository:x:pull"'
            self._head(401, {"WWW-Authenticate": challenge})
        elif path in server.redirects:
            self._head(302, {"Location": server.redirects[path]})
        elif path in server.files:
            self._send(server.files[path], is_binary=path.endswith(("/k3s", "/k3s-arm64")))
        else:
            self._head(404, {})

    def _send(self, content: bytes, *, is_binary: bool) -> None:
        server, size = self.server, len(content)
        start = int(self.headers.get("Range", "bytes=0-")[6:-1]) if server.has_ranges else 0
        if start and start >= size:
            self._head(416, {})
            return
        headers = {"Content-Length": size - start} if server.has_length else {}
        ranged = {"Content-Range": f"bytes {start}-{size - 1}/{size}"} if start else {}
        self._head(206 if start else 200, headers | ranged)
        end = start + server.cuts.pop(0) if is_binary and server.cuts else size
        for at in range(start, end, 1 << 15):
            time.sleep(server.delay_s * is_binary)
            self.wfile.write(content[at : min(at + (1 << 15), end)])

    def _head(self, status: int, headers) -> None:
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()

    def do_CONNECT(self) -> None:
        """Act as a proxy, but only towards this server itself."""
        self.server.requests.append((f"CONNECT {self.path}", dict(self.headers)))
        with socket.create_connection(self.server.server_address) as far, suppress(OSError):
            self._head(200, {})
            other = {self.connection: far, far: self.connection}
            while True:
                for one in select.select(list(other), [], [])[0]:
                    if not (data := one.recv(1 << 16)):
                        return
                    other[one].sendall(data)

    def log_message(self, *_: object) -> None:
        pass


@contextmanager
def serving(server: ReleaseServer) -> Iterator[ReleaseServer]:
    thread = threading.Thread(target=server.serve_forever, args=(0.01,))
    thread.start()
    try:
        yield server
    finally:
        server.shutdown()
        thread.join()
        server.server_close()


@pytest.fixture
def releases(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ReleaseServer]:
    """A release server on loopback, which the command line uses and trusts."""
    with serving(ReleaseServer(tmp_path)) as server:
        monkeypatch.setenv("MESHD_K3S_CHANNELS", server.channels)
        monkeypatch.setenv("MESHD_K3S_SOURCE", server.source)
        trusted = ssl.create_default_context(cafile=server.ca)  # Loading all CAs takes 0.1 s.
        monkeypatch.setattr("meshd.host.net.https.tls_context", lambda _: trusted)
        yield server
