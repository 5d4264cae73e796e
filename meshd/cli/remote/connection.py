"""Unattended SSH commands of `meshd deploy`, on many hosts at once."""

from __future__ import annotations

import subprocess
import tempfile
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TypeVar

import trio

from meshd.cli.remote import ssh
from meshd.errors import MeshdError

T = TypeVar("T")

OUTPUT_MAX_BYTES = 16 << 20
_CONNECTING = trio.CapacityLimiter(8)
"""A jump host drops connections once ten are unauthenticated (sshd_config(5), MaxStartups)."""


@dataclass(frozen=True, slots=True)
class Result:
    """The exit code and output of a remote command. `errors` includes ssh's own."""

    code: int
    output: list[str]
    errors: list[str]

    @property
    def last_words(self) -> str:
        """The end of the error output, on one line."""
        return " ".join(" ".join(self.errors[-3:]).split())[-600:] or f"exit code {self.code}"


async def run_remote(
    host: str,
    *words: str,
    files: Mapping[str, Path | bytes] | None = None,
    on_line: Callable[[str], None] = lambda _: None,
) -> Result:
    """Run a command as root on a host. It reads `files` as a tar stream.

    Nothing ever prompts. ssh ends when the calling task is cancelled.
    """
    remote = ssh.after_marker(*ssh.as_root(*words))
    command = ssh.ssh_command(host, remote, "-T", "-oBatchMode=yes", "-oLogLevel=ERROR")
    output: list[str] = []
    errors: list[str] = []
    connected = trio.Event()

    def add(lines: list[str], line: str) -> None:
        if line == ssh.BEGIN:
            connected.set()
        elif line and (connected.is_set() or lines is errors):
            lines.append(line)
            on_line(line)

    async def read_output(process: trio.Process) -> None:
        await _read_lines(process, process.stdout, partial(add, output))
        connected.set()

    with tempfile.TemporaryFile() as stdin:
        if files is not None:
            await trio.to_thread.run_sync(ssh.write_tar, stdin, files)
            stdin.seek(0)
        # A jump host's ssh ignores BatchMode. In a new session it finds no terminal to ask on.
        run = partial(
            trio.run_process, command, check=False, start_new_session=True,
            stdin=stdin, stdout=subprocess.PIPE, stderr=subprocess.PIPE,
        )  # fmt: skip
        async with trio.open_nursery() as nursery:
            async with _CONNECTING:
                process: trio.Process = await nursery.start(run)
                nursery.start_soon(read_output, process)
                nursery.start_soon(_read_lines, process, process.stderr, partial(add, errors))
                await connected.wait()
            code = await process.wait()
            # With ControlPersist, a background ssh may hold stderr open.
            nursery.cancel_scope.deadline = trio.current_time() + 2
    return Result(code, output, errors)


async def _read_lines(
    process: trio.Process, stream: trio.abc.ReceiveStream | None, add: Callable[[str], None]
) -> None:
    assert stream is not None
    rest, size = b"", 0
    async with stream:
        async for block in stream:
            if (size := size + len(block)) > OUTPUT_MAX_BYTES:
                process.kill()
                return
            *lines, rest = (rest + block).split(b"\n")
            for line in lines:
                add(line.decode(errors="replace").rstrip())
    add(rest.decode(errors="replace"))


async def run_all(jobs: Iterable[Callable[[], Awaitable[T]]], *, cancels: bool = True) -> list[T]:
    """Run jobs at once, and return their results in order. The first error `cancels` the others."""
    results: dict[int, T] = {}
    errors: list[MeshdError | OSError] = []

    async def run(number: int, job: Callable[[], Awaitable[T]]) -> None:
        try:
            results[number] = await job()
        except (MeshdError, OSError) as error:
            errors.append(error)
            if cancels:
                nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        for number, job in enumerate(jobs):
            nursery.start_soon(run, number, job)
    if errors:
        raise errors[0]
    return [results[number] for number in sorted(results)]
