"""Turn a `--k3s` value into exact releases. Only the command line asks k3s' release channels."""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING

import click

from meshd.domain.k3s_versions import CHANNELS_URL, is_newer, is_release, minor_of
from meshd.errors import MeshdError, UsageError

if TYPE_CHECKING:
    from meshd.k3s.install.release.web import Web

CHANNEL_TIMEOUT_S = 10.0

_CHANNEL = re.compile(r"stable|latest|v[0-9]{1,3}\.[0-9]{1,3}")
_MINORS_MAX = 15

Resolve = Callable[[str], str]
"""A function that returns the newest release of a channel, or raises MeshdError."""

channels_option = click.option(
    "--channels", metavar="URL", default=CHANNELS_URL, envvar="MESHD_K3S_CHANNELS",
    help="Server of k3s' release channels.  [default: update.k3s.io]",
)  # fmt: skip


def local_web() -> Web:
    """Return an HTTPS client with this machine's proxy, also from its cloud-config if any."""
    from meshd.config import load_settings
    from meshd.k3s.maintenance.installer import web_of

    with suppress(MeshdError):
        return web_of(load_settings(None, os.environ, formed=True))
    return web_of(None)


def channel_resolver(channels: str) -> Resolve:
    """Return a function that asks the channel server at this URL."""
    import trio

    from meshd.k3s.install.release.upstream import resolve_channel
    from meshd.k3s.install.release.web import DownloadError

    async def resolve(channel: str) -> str:
        fix = "check the route and the proxy, or name exact releases such as v1.34.1+k3s1"
        what = f"{channels} did not respond within {CHANNEL_TIMEOUT_S:.0f} s"
        try:
            with trio.move_on_after(CHANNEL_TIMEOUT_S):
                return await resolve_channel(local_web(), channels, channel)
        except DownloadError as error:
            what = error.what
        raise MeshdError("MESH-5080", what, fix=fix)

    return lambda channel: trio.run(resolve, channel)


def exact_release(given: str, resolve: Resolve) -> str:
    """Return the release that a version or a channel names. Raises MeshdError."""
    word = f"v{given}" if given[:1].isdecimal() else given
    if is_release(word):
        return word
    if not _CHANNEL.fullmatch(word):
        fix = f"write {word}+k3s1" if is_release(f"{word}+k3s1") else ""
        raise UsageError("MESH-5081", f"{given[:40]!r} is not a k3s release or channel", fix=fix)
    return resolve(word)


def plan_steps(given: str, current: str, resolve: Resolve) -> list[str]:
    """Return the releases for a target, a range `A..B`, or a list. Raises MeshdError.

    On the way to a target, each minor version from the `current` one on gets its newest patch, as
    etcd advises ("Upgrading etcd clusters and applications"). A list is taken as it is.
    """
    words = given.replace(",", " ").split()
    if len(words) > 1:
        return [exact_release(word, resolve) for word in words]
    first, _, last = "".join(words).rpartition("..")
    target = exact_release(last, resolve)
    steps = [exact_release(first, resolve)] if first else []
    start = next(iter(steps), current or target)
    if is_newer(start, target):
        fix = "name a newer release; `meshd upgrade --roll-back` undoes the last step"
        raise UsageError("MESH-5081", f"k3s {target} is older than {start}", fix=fix)
    (major, low), (_, high) = minor_of(start) or (0, 0), minor_of(target) or (0, 0)
    if high - low > _MINORS_MAX:
        raise UsageError("MESH-5081", f"k3s {target} is {high - low} minor versions after {start}")
    between = (resolve(f"v{major}.{minor}") for minor in range(low, high))
    return list(dict.fromkeys([*steps, *(v for v in between if is_newer(v, start)), target]))
