"""etcd membership client: promote a learner, remove a member, transfer leadership.

k3s promotes learners only every 15 s (k3s pkg/etcd/etcd.go, manageLearners), and members join one
at a time. etcd itself checks that a learner has caught up, and that a removal keeps the quorum. A
failed request is retried by the caller's next round.
"""

from __future__ import annotations

import ssl
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from meshd.domain.net.ports import ETCD_PORT, api_url
from meshd.k3s.client.polling import REQUEST_TIMEOUT_S
from meshd.k3s.client.transport import tls_context

if TYPE_CHECKING:
    import httpx

LOOPBACKS = ("127.0.0.1", "::1")
"""etcd listens on the loopback of the Service IP family (k3s pkg/daemons/config/types.go)."""


async def promote_member(tls: Path, member: int, *, port: int = ETCD_PORT) -> bool:
    """Promote a learner to a voting member through the local etcd; return whether etcd accepted.

    Args:
        tls: k3s' certificate directory, which has etcd's client certificate in `etcd/`.
        member: the learner's etcd member id.
    """
    return bool(await _call("Cluster/MemberPromote", tls, _encode_member(member), port))


async def remove_member(tls: Path, member: int, *, port: int = ETCD_PORT) -> bool:
    """Remove a member through the local etcd; return whether etcd accepted."""
    return bool(await _call("Cluster/MemberRemove", tls, _encode_member(member), port))


async def move_leader(
    tls: Path, member: int, *, leader: str | None = None, port: int = ETCD_PORT
) -> bool:
    """Transfer etcd leadership to `member`; return whether etcd accepted.

    Only the current leader accepts the request. `leader` is its address; None means this machine.
    """
    hosts = LOOPBACKS if leader is None else (leader,)
    return bool(await _call("Maintenance/MoveLeader", tls, _encode_member(member), port, hosts))


async def delete_key(tls: Path, key: str, *, port: int = ETCD_PORT) -> bool:
    """Delete a key through the local etcd; return whether etcd accepted."""
    encoded = key.encode()
    return bool(await _call("KV/DeleteRange", tls, b"\x0a" + _varint(len(encoded)) + encoded, port))


async def read_status(tls: Path, *, port: int = ETCD_PORT) -> bytes | None:
    """Return the local etcd's `Maintenance/Status` response with its gRPC framing, or None."""
    return await _call("Maintenance/Status", tls, b"", port)


def client_for(base: str, context: ssl.SSLContext) -> httpx.AsyncClient:
    """Return an HTTP/2 client that ignores the proxy settings in the environment."""
    import httpx  # noqa: PLC0415  # Slow to import, and few servers need it.

    return httpx.AsyncClient(
        base_url=base,
        verify=context,
        http1=False,
        http2=True,
        timeout=REQUEST_TIMEOUT_S,
        trust_env=False,
    )


async def _call(
    call: str, tls: Path, message: bytes, port: int, hosts: Sequence[str] = LOOPBACKS
) -> bytes | None:
    """Return the first reachable etcd's gRPC response; None on an error or if none responds."""
    import httpx  # noqa: PLC0415 - As above.

    # A message with one field (etcd api/etcdserverpb/rpc.proto) needs no gRPC package. HTTP/2 is
    # available through the dependency httpx[http2].
    try:
        context = tls_context(tls / "etcd" / "server-ca.crt", tls / "etcd" / "client.crt")
    except OSError:  # Includes ssl.SSLError.
        return None
    for host in hosts:
        async with client_for(api_url(host, port), context) as client:
            try:
                answer = await client.post(
                    f"/etcdserverpb.{call}",
                    content=b"\0" + len(message).to_bytes(4, "big") + message,
                    headers={"content-type": "application/grpc", "te": "trailers"},
                )
            except (OSError, httpx.TransportError):
                continue
        # A gRPC error has an empty body.
        return answer.content if answer.status_code == httpx.codes.OK and answer.content else None
    return None


def _encode_member(member: int) -> bytes:
    """Encode the protobuf request for a promotion, removal or leader transfer: the member id."""
    return b"\x08" + _varint(member)


def _varint(number: int) -> bytes:
    """Encode a number as a protobuf varint: seven bits per byte, least significant first."""
    parts = []
    while number > 0x7F:
        parts.append(number & 0x7F | 0x80)
        number >>= 7
    return bytes([*parts, number])
