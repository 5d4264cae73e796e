"""Run one meshd command on another machine, with the files, terminal and exit code of this one."""

from __future__ import annotations

import secrets
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import BinaryIO

import click

from meshd.cli.options import at_terminal
from meshd.cli.output import hint, output_file
from meshd.cli.remote import ssh
from meshd.errors import DaemonUnreachable, MeshdError, error_text

_DOWNLOADS = {"backup": "zip", "support": "tar.gz"}
"""Commands whose FILE is written on this computer, and the suffix of its default name."""

_REMOTE_PATHS = {"run_dir", "state_dir", "snapshot", "new"}
"""Path parameters that always refer to the other machine."""


def forward(ctx: click.Context, host: str, args: list[str]) -> int:
    """Run the command of `ctx` on a host, and return its exit code.

    Raises:
        MeshdError: ssh failed, or the host has no meshd.
    """
    name, uploads = str(ctx.command.name), _Uploads(host)
    given = ctx.command.make_parser(ctx).parse_args([*args])[0]
    given |= {"via": None} | ({"file": "-"} if name in _DOWNLOADS else {})
    words = [*ctx.command_path.split(), *_arguments(ctx.command, given, uploads)]
    with uploads.copied():
        if name not in _DOWNLOADS:
            return _run(host, words, asks=bool({"yes", "cluster_id"} & ctx.params.keys()))
        default = f"meshd-{name}-{datetime.now(UTC):%Y%m%d-%H%M%S}.{_DOWNLOADS[name]}"
        with output_file(ctx.params["file"] or Path(default)) as out:
            if code := _copy_output(host, words, out, subprocess.DEVNULL):
                raise click.exceptions.Exit(code)  # This discards the file.
    return 0


class _Uploads:
    """The local files that a command names, and their private copies on the host."""

    def __init__(self, host: str) -> None:
        self._host = host
        self._directory = f"/var/tmp/meshd-{secrets.token_hex(8)}"  # noqa: S108  # mkdir is exclusive.
        self._files: dict[str, Path] = {}

    def remote_path(self, text: str) -> str:
        """Return the path of a file's copy. A path that does not exist here is the host's own."""
        if text == "-" or not Path(text).exists():
            return text
        name = f"{len(self._files)}/{Path(text).resolve().name}"
        self._files[name] = Path(text)
        return f"{self._directory}/{name}"

    @contextmanager
    def copied(self) -> Iterator[None]:
        """Copy the files to the host, and remove them from it afterwards."""
        try:
            if self._files:
                self._copy()
            yield
        finally:
            if self._files:
                remove, none = ["rm", "-rf", self._directory], subprocess.DEVNULL
                _start(self._host, remove, stdin=none, stdout=none).wait()

    def _copy(self) -> None:
        hint(f"copying {', '.join(map(str, self._files.values()))} to {self._host}")
        unpack = ["sh", "-c", 'mkdir -m 700 "$1" && tar -C "$1" -xmf -', "sh", self._directory]
        process = _start(self._host, unpack, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL)
        assert process.stdin is not None
        try:
            with suppress(BrokenPipeError), process:
                ssh.write_tar(process.stdin, self._files)
        except OSError as error:
            raise MeshdError("MESH-7065", f"a system call failed: {error_text(error)}") from error
        if process.wait():
            raise MeshdError("MESH-7130", f"the copy to {self._host} failed: see the error above")


def _arguments(command: click.Command, given: Mapping[str, object], files: _Uploads) -> list[str]:
    """Return the words for the unconverted values of a command's parameters."""
    options, positional = [], []
    for param in command.params:
        value = given.get(str(param.name))
        values = value if isinstance(value, list | tuple) else [value]
        texts = [one for one in values if isinstance(one, str)]
        if isinstance(param.type, click.Path) and param.name not in _REMOTE_PATHS:
            texts = [*map(files.remote_path, texts)]
        if isinstance(param, click.Argument):
            positional += texts
        elif isinstance(value, bool):
            options.append((param.opts if value else param.secondary_opts)[0])
        else:
            flag = next(one for one in param.opts if one.startswith("--"))
            options += [f"{flag}={text}" for text in texts]
    return [*options, *["--"] * bool(positional), *positional]


def _run(host: str, words: Sequence[str], *, asks: bool) -> int:
    """Run a command. One that `asks` for confirmation gets the terminal even in a pipeline."""
    if at_terminal() and (asks or sys.stdout.isatty()):
        with _start(host, ssh.as_root(*words), ("-t", "-oLogLevel=ERROR")) as process:
            return _exit_code(host, process.wait())
    reads = any(word.rpartition("=")[2] == "-" for word in words)
    return _copy_output(host, words, sys.stdout.buffer, None if reads else subprocess.DEVNULL)


def _copy_output(host: str, words: Sequence[str], out: BinaryIO, stdin: int | None) -> int:
    command = ssh.after_marker(*ssh.as_root(*words))
    with _start(host, command, stdin=stdin, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        try:
            while process.stdout.readline(1 << 16) not in (b"", f"{ssh.BEGIN}\n".encode()):
                """Skip the output of the shell's profile."""
            while block := process.stdout.read(1 << 16):
                out.write(block)
                out.flush()
            return _exit_code(host, process.wait())
        finally:
            process.terminate()


def _start(
    host: str,
    words: Sequence[str],
    options: Sequence[str] = ("-T",),
    *,
    stdin: int | None = None,
    stdout: int | None = None,
) -> subprocess.Popen[bytes]:
    """Start ssh. Its output is unbuffered, so that a read returns whatever has arrived."""
    command = ssh.ssh_command(host, words, *options)
    size = 0 if stdout == subprocess.PIPE else -1
    try:
        return subprocess.Popen(command, bufsize=size, stdin=stdin, stdout=stdout)
    except OSError as error:
        raise ssh.cannot_start(error) from None


def _exit_code(host: str, code: int) -> int:
    if code == ssh.SSH_FAILED or code < 0:
        raise DaemonUnreachable("MESH-7130", f"SSH to {host} failed, or the connection ended")
    if code == ssh.NOT_FOUND:
        fix = "name a machine of the cluster"
        raise DaemonUnreachable("MESH-7130", f"the shell on {host} found no meshd", fix=fix)
    return code
