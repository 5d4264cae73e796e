"""Request handling on port 6443: k3s' supervisor API and the Kubernetes API, with authorisation.

Status codes and bodies are those seen on k3s v1.34. No supervisor role includes another, and the
API server accepts only client certificates.
"""

from __future__ import annotations

import asyncio
import base64
import binascii
import json
from collections.abc import Awaitable, Callable, Mapping
from enum import Enum
from typing import Any

from simulations.fake_k3s.base import pki
from simulations.fake_k3s.base.http import Reply, Request
from simulations.fake_k3s.base.log import log
from simulations.fake_k3s.base.options import VERSION
from simulations.fake_k3s.base.paths import Layout
from simulations.fake_k3s.base.tokens import Passwords
from simulations.fake_k3s.etcd import Etcd, EtcdError
from simulations.fake_k3s.kubernetes import discovery, objects
from simulations.fake_k3s.kubernetes.objects import NODE_PASSWORDS, ApiError, Fields, Kind, Objects
from simulations.fake_k3s.snapshots import handle_snapshots

DeleteNode = Callable[[str], Awaitable[Fields]]


class Caller(Enum):
    """The identity of a client, from basic authentication or its client certificate."""

    NOBODY = "no credentials"
    LIAR = "wrong password"
    NODE = "node:"
    SERVER = "server:"
    ADMIN = "system:masters"
    KUBELET = "system:nodes"
    CONTROLLER = "system:k3s-controller"


_SERVER_PATHS = frozenset({"/v1-k3s/server-bootstrap", "/db/info", "/db/snapshot"})
_PUBLIC_PATHS = frozenset({"/ping", "/cacerts"})
_KUBELET_KINDS = frozenset({"nodes", "leases", "events", "pods"})
_CONTROLLER_KINDS = frozenset({"nodes", "namespaces", "pods"})
_WATCH_POLL_S = 1.0
_NODES_POLICY = "meshd-nodes"
_HEALTH_PATHS = frozenset({"/readyz", "/livez", "/healthz"})
# The Kubernetes clients require every field of version.Info.
_VERSION_INFO = {
    "major": "1",
    "minor": "34",
    "gitVersion": VERSION,
    "gitCommit": "",
    "gitTreeState": "",
    "buildDate": "",
    "goVersion": "",
    "compiler": "",
    "platform": "linux",
}
APISERVERS = "/registry/masterleases/"


class Api:
    """The request handler. While a dependency is still None, it responds like a starting k3s."""

    def __init__(self, *, layout: Layout, passwords: Passwords, config: Mapping[str, str]) -> None:
        self._layout = layout
        self._passwords = passwords
        self._config = config
        self.routed = False
        self.etcd: Etcd | None = None
        self.objects: Objects | None = None
        self.delete_node: DeleteNode | None = None

    async def __call__(self, request: Request) -> Reply:
        try:
            return await self._route(request)
        except ApiError as refusal:
            return _failure(refusal.code, refusal.reason, refusal.message)
        except EtcdError as error:
            return _etcd_failure(error)

    async def _route(self, request: Request) -> Reply:
        path = request.path
        if not self.routed:
            # Just after k3s starts, the port is open but has no routes yet.
            if path == "/db/info":
                raise ApiError(401, "Unauthorized", "not authorized")
            raise ApiError(503, "ServiceUnavailable", "starting")
        if path in _PUBLIC_PATHS:
            return self._public(path)
        caller = self._caller(request)
        if path.startswith(("/v1-k3s/", "/db/")):
            return await self._supervisor(request, caller)
        return await self._apiserver(request, caller)

    def _public(self, path: str) -> Reply:
        if path == "/ping":
            return _text("pong")
        return _text((self._layout.tls / "server-ca.crt").read_text(encoding="utf-8"))

    def _caller(self, request: Request) -> Caller:
        header = request.headers.get("authorization", "")
        if header.startswith("Basic "):
            return self._by_password(header.removeprefix("Basic "))
        if ("organizationName", "system:masters") in request.subject:
            return Caller.ADMIN
        if ("organizationName", "system:nodes") in request.subject:
            return Caller.KUBELET
        if ("commonName", Caller.CONTROLLER.value) in request.subject:
            return Caller.CONTROLLER
        return Caller.LIAR if header else Caller.NOBODY

    def _by_password(self, encoded: str) -> Caller:
        try:
            user, _, password = base64.b64decode(encoded, validate=True).decode().partition(":")
        except (binascii.Error, UnicodeDecodeError):
            return Caller.LIAR
        if (user, password) == ("server", self._passwords.server):
            return Caller.SERVER
        if (user, password) == ("node", self._passwords.agent):
            return Caller.NODE
        return Caller.LIAR

    async def _supervisor(self, request: Request, caller: Caller) -> Reply:
        if caller is Caller.LIAR:
            raise ApiError(401, "Unauthorized", "not authorized")
        if request.path in _SERVER_PATHS:
            allowed = caller is Caller.SERVER
        else:
            allowed = caller in {Caller.NODE, Caller.KUBELET}
        if not allowed:
            raise ApiError(403, "Forbidden", "forbidden")
        if request.path == "/db/snapshot":
            return _json(200, await handle_snapshots(self._layout, _object(request.body)))
        return await self._serve_supervisor(request)

    async def _serve_supervisor(self, request: Request) -> Reply:
        """Serve a supervisor path to a caller that is already authorised."""
        reply: Reply
        match request.path:
            case "/v1-k3s/readyz":
                if self.objects is None:
                    raise ApiError(503, "ServiceUnavailable", "runtime core not ready")
                reply = _text("ok")
            case "/v1-k3s/config":
                reply = _json(200, {**self._config, "Version": VERSION})
            case "/v1-k3s/apiservers":
                reply = _json(200, await self._apiservers())
            case "/v1-k3s/server-ca.crt" | "/v1-k3s/client-ca.crt":
                name = request.path.rpartition("/")[2]
                reply = _text((self._layout.tls / name).read_text(encoding="utf-8"))
            case "/v1-k3s/client-kubelet.crt":
                reply = await self._kubelet_certificate(request)
            case "/v1-k3s/client-k3s-controller.crt":
                reply = _text(pki.controller_certificate(self._layout.tls).decode())
            case "/v1-k3s/server-bootstrap":
                reply = Reply(200, pki.bootstrap_data(self._layout.tls))
            case "/db/info":
                reply = await self._member_list()
            case _:
                raise ApiError(404, "NotFound", f"404 page not found: {request.path}")
        return reply

    async def _apiservers(self) -> list[str]:
        if self.etcd is None:
            return []
        _, found = await self.etcd.get_prefix(APISERVERS)
        return [item.value.decode() for item in found]

    async def _member_list(self) -> Reply:
        prefix = "failed to get etcd MemberList: "
        if self.etcd is None:
            raise ApiError(500, "InternalError", prefix + "etcd not started")
        try:
            members = await self.etcd.members()
        except EtcdError as error:
            raise ApiError(500, "InternalError", f"{prefix}{error}") from error
        return _json(200, {"members": [member.as_json() for member in members]})

    async def _kubelet_certificate(self, request: Request) -> Reply:
        """Issue a kubelet certificate. The first password sent for a node name stays binding."""
        name = request.headers.get("k3s-node-name", "")
        password = request.headers.get("k3s-node-password", "")
        if not name or not password:
            raise ApiError(400, "BadRequest", "node name or password not set")
        if self.etcd is None or self.objects is None:
            raise ApiError(503, "ServiceUnavailable", "runtime core not ready")
        key = NODE_PASSWORDS + name
        known = await self.etcd.get(key)
        if known is None:
            await self.etcd.compare_and_swap(key, password.encode(), revision=0)
            known = await self.etcd.get(key)
        if known is None or known.value != password.encode():
            problem = f"unable to verify password for node {name}: hash does not match"
            log("error", f"Sending HTTP/1.1 403 response: {problem}")
            raise ApiError(403, "Forbidden", problem)
        return _text(pki.kubelet_certificate(self._layout.tls, name).decode())

    async def _apiserver(self, request: Request, caller: Caller) -> Reply:
        if self.objects is None or self.etcd is None:
            raise ApiError(503, "ServiceUnavailable", "apiserver not ready")
        if caller not in {Caller.ADMIN, Caller.KUBELET, Caller.CONTROLLER}:
            raise ApiError(401, "Unauthorized", "Unauthorized")
        path = request.path.rstrip("/")
        if path in _HEALTH_PATHS:
            return await self._health(self.etcd, path.removeprefix("/"))
        if path == "/version":
            return _json(200, _VERSION_INFO)
        if path == "/metrics":
            return _text("# The fake k3s measures nothing.\n")
        described = discovery.document(path)
        if described is not None and request.method == "GET":
            return _json(200, described)
        handle = self._evict if path.endswith("/eviction") else self._resource
        return await handle(request, caller)

    async def _evict(self, request: Request, caller: Caller) -> Reply:
        """Delete a pod. The fake k3s has no disruption budgets."""
        kind, namespace, name = _parse_path(request.path.removesuffix("/eviction"))
        await self._authorise(request, caller, kind, name)
        assert self.objects is not None
        act = self.objects.get if "dryRun" in request.query else self.objects.delete
        await act(kind, namespace, name)
        return _json(201, _status("Success"))

    async def _health(self, etcd: Etcd, check: str) -> Reply:
        try:
            await etcd.get("health", timeout_s=2.0)
        except EtcdError as error:
            lines = ("[+]ping ok", f"[-]etcd failed: {error}", f"{check} check failed", "")
            return Reply(500, "\n".join(lines).encode(), "text/plain")
        return _text("ok")

    async def _resource(self, request: Request, caller: Caller) -> Reply:
        kind, namespace, name = _parse_path(request.path)
        await self._authorise(request, caller, kind, name)
        assert self.objects is not None
        match request.method, bool(name):
            case "GET", False if request.query.get("watch") in {"true", "1"}:
                return await self._watch(request, kind, namespace)
            case "GET", _:
                found = await self._get_or_list(request, kind, namespace, name)
                # kubectl prints rows, and knows no columns of its own but name and age.
                as_rows = "as=Table" in request.headers.get("accept", "")
                return _json(200, discovery.table(kind, found) if as_rows else found)
            case "POST", False:
                if request.headers.get("content-type") == "application/vnd.kubernetes.protobuf":
                    problem = "the fake k3s takes JSON only, which `kubectl apply -f FILE` sends"
                    raise ApiError(415, "UnsupportedMediaType", problem)
                fields = _object(request.body)
                return _json(201, await self.objects.create(kind, namespace, fields))
            case "PUT", True:
                fields = _object(request.body)
                return _json(200, await self.objects.update(kind, namespace, name, fields))
            case "PATCH", True:
                patch = _patch(request)
                return _json(200, await self.objects.merge(kind, namespace, name, patch))
            case "DELETE", True:
                return await self._delete(kind, namespace, name)
            case _:
                problem = "the server does not allow this method here"
                raise ApiError(405, "MethodNotAllowed", problem)

    async def _authorise(self, request: Request, caller: Caller, kind: Kind, name: str) -> None:
        if caller is Caller.KUBELET:
            _authorise_kubelet(request, kind, name)
            if request.method != "GET":
                await self._admit(request, kind, name)
        is_read = request.method == "GET" and kind.plural in _CONTROLLER_KINDS
        if caller is Caller.CONTROLLER and not is_read:
            raise ApiError(403, "Forbidden", f"{caller.value} may not use {kind.plural} so")

    async def _admit(self, request: Request, kind: Kind, name: str) -> None:
        """Check a kubelet's write against meshd's Node admission policy. Real k3s applies all.

        The allowed node names are at the end of the policy's expression, or in the ConfigMap that
        its binding refers to. An empty list allows every node.
        """
        assert self.objects is not None
        try:
            binding = await self.objects.get(objects.BINDING, "", _NODES_POLICY)
            if given := binding["spec"].get("paramRef"):
                listed = await self.objects.get(
                    objects.CONFIG_MAP, given["namespace"], given["name"]
                )
                names = list(listed.get("data") or ())
            else:
                policy = await self.objects.get(objects.POLICY, "", _NODES_POLICY)
                _, _, literal = policy["spec"]["validations"][0]["expression"].partition(" in [")
                names = json.loads(f"[{literal or ']'}")
        except ApiError:
            return
        user = dict(request.subject)["commonName"]
        if names and user.removeprefix("system:node:") not in names:
            by = f"ValidatingAdmissionPolicy '{_NODES_POLICY}' with binding '{_NODES_POLICY}'"
            problem = f'{kind.plural} "{name}" is forbidden: {by} denied request'
            raise ApiError(403, "Forbidden", problem)

    async def _get_or_list(self, request: Request, kind: Kind, namespace: str, name: str) -> Fields:
        """Return the named object, or the list of objects that match the request's selectors."""
        assert self.objects is not None
        if name:
            return await self.objects.get(kind, namespace, name)
        selector = request.query.get("labelSelector", "")
        field, _, node = request.query.get("fieldSelector", "").partition("=")
        if field not in ("", "spec.nodeName"):
            raise ApiError(400, "BadRequest", f"the fake k3s does not choose by {field}")
        return await self.objects.find(kind, namespace, selector=selector, node=node)

    async def _watch(self, request: Request, kind: Kind, namespace: str) -> Reply:
        """Send the next changes and close the watch, which an API server may do at any time."""
        assert self.objects is not None
        query = request.query
        since, limit_s = query.get("resourceVersion", ""), query.get("timeoutSeconds", "30")
        has_selector = "labelSelector" in query or "fieldSelector" in query
        if has_selector or not (since.isdecimal() and limit_s.isdecimal()):
            raise ApiError(400, "BadRequest", "the fake k3s watches whole lists, from a version on")
        revision, events = int(since), list[Fields]()
        for _ in range(int(int(limit_s) / _WATCH_POLL_S)):
            revision, events = await self.objects.changes(kind, namespace, revision)
            if events:
                break
            await asyncio.sleep(_WATCH_POLL_S)
        if query.get("allowWatchBookmarks") == "true":
            mark: Fields = {"kind": kind.kind, "apiVersion": kind.version}
            mark["metadata"] = {"resourceVersion": str(revision)}
            events.append({"type": "BOOKMARK", "object": mark})
        return Reply(200, b"".join(_json(200, one).body for one in events))

    async def _delete(self, kind: Kind, namespace: str, name: str) -> Reply:
        assert self.objects is not None
        if kind is objects.NODE and self.delete_node is not None:
            return _json(200, await self.delete_node(name))
        old = await self.objects.delete(kind, namespace, name)
        details = {"name": name, "kind": kind.plural, "uid": old["metadata"]["uid"]}
        return _json(200, _status("Success") | {"details": details})


def _authorise_kubelet(request: Request, kind: Kind, name: str) -> None:
    """Reject a kubelet's request for a resource that the Node authoriser would deny."""
    if kind.plural not in _KUBELET_KINDS:
        raise ApiError(403, "Forbidden", f"nodes may not use {kind.plural} here")
    # Since Kubernetes 1.32 (AuthorizeNodeWithSelectors).
    own = ("commonName", f"system:node:{name}")
    if kind is objects.NODE and request.method != "POST" and own not in request.subject:
        raise ApiError(403, "Forbidden", "a node may read only its own Node")


def _parse_path(path: str) -> tuple[Kind, str, str]:
    """Return (kind, namespace, name) of an API path; namespace and name may be empty."""
    parts = path.strip("/").split("/")
    if parts[0] == "api" and len(parts) >= 3:
        version, rest = parts[1], parts[2:]
    elif parts[0] == "apis" and len(parts) >= 4:
        version, rest = "/".join(parts[1:3]), parts[3:]
    else:
        raise ApiError(404, "NotFound", "the server could not find the requested resource")
    namespace = ""
    if rest[0] == "namespaces" and len(rest) >= 3 and rest[2] != "status":
        namespace, rest = rest[1], rest[2:]
    if len(rest) > 3 or (len(rest) == 3 and rest[2] != "status"):
        raise ApiError(404, "NotFound", "the server could not find the requested resource")
    return objects.kind_served_at(version, rest[0]), namespace, rest[1] if len(rest) > 1 else ""


def _object(body: bytes) -> Fields:
    try:
        fields = json.loads(body)
    except ValueError as error:
        raise ApiError(400, "BadRequest", f"the body is not JSON: {error}") from error
    if not isinstance(fields, dict):
        raise ApiError(400, "BadRequest", "the body is not an object")
    return fields


def _patch(request: Request) -> Fields:
    if request.headers.get("content-type", "").startswith("application/json-patch"):
        raise ApiError(415, "UnsupportedMediaType", "the fake k3s takes merge patches only")
    return _object(request.body)


def _etcd_failure(error: EtcdError) -> Reply:
    if str(error).endswith("context deadline exceeded"):
        text = f"Timeout: request did not complete within requested timeout - {error}"
        return _failure(504, "Timeout", text)
    return _failure(500, "InternalError", f"etcdserver: {error}")


def _status(outcome: str) -> dict[str, Any]:
    return {"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": outcome}


def _failure(code: int, reason: str, message: str) -> Reply:
    return _json(code, _status("Failure") | {"message": message, "reason": reason, "code": code})


def _json(code: int, value: object) -> Reply:
    return Reply(code, json.dumps(value, separators=(",", ":")).encode() + b"\n")


def _text(text: str) -> Reply:
    return Reply(200, text.encode(), "text/plain")
