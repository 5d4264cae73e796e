"""`meshd kubeconfig`: print, write or merge the admin kubeconfig.

Invariant: an existing file is replaced atomically, and only after a backup has been written.
"""

from __future__ import annotations

import base64
import os
import shlex
import shutil
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from datetime import date, timedelta
from pathlib import Path
from typing import TYPE_CHECKING

import click

from meshd.cli.access import kubeconfig_file
from meshd.cli.access.kubeconfig_file import Access, ParseError
from meshd.cli.client import RUN_DIR, Client
from meshd.cli.cluster.status import is_gone
from meshd.cli.output import cell, hint, read_input, run_dir_option
from meshd.domain.net.ports import api_url
from meshd.errors import MeshdError, NotPermitted, UsageError

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

    from meshd.status.responses import PeerStatus, Status


EXPIRY_NOTICE = timedelta(days=30)
"""Notice period for expiry. By then k3s has new certificates (`meshd.k3s.datadir.certificates`)."""

BACKUP_SUFFIX = ".before-meshd"
"""File name suffix of the backup that is made before a kubeconfig is changed."""

TLS_NAME = "kubernetes"
"""A SAN in every API server certificate (k3s: `genServerCerts`), unlike a server's VPN name."""

_AS_ROOT = 'if [ "$(id -u)" = 0 ]; then exec "$@"; else exec sudo -n "$@"; fi'
_OUTPUT_MAX_BYTES = 1 << 18


@click.command()
@click.argument("path", required=False)
@click.option("--merge", is_flag=True, help="Merge into PATH, $KUBECONFIG or ~/.kube/config.")
@click.option("--set-current", is_flag=True, help="With --merge: switch to the merged context.")
@click.option("--force", is_flag=True, help="Overwrite conflicting entries; a backup is kept.")
@click.option(
    "--key",
    "key_file",
    metavar="FILE",
    help="Private key of an admin in p2p.meshd.admins; needed on a worker. - reads stdin.",
)
@click.option(
    "--via", metavar="USER@HOST", envvar="MESHD_VIA",
    help="Fetch the kubeconfig from the server HOST over SSH; kubectl then uses HOST.",
)  # fmt: skip
@run_dir_option
def kubeconfig(
    path: str | None,
    key_file: str | None,
    via: str | None,
    run_dir: Path,
    *,
    merge: bool,
    set_current: bool,
    force: bool,
) -> None:
    """Write an administrator's kubeconfig to PATH, or to stdout (-, or no PATH).

    On a server it needs root. Other machines need the private key of an admin in p2p.meshd.admins.
    Without a virtual IP (VIP), a file also gets a context for each server.
    """
    if merge and path == "-":
        raise UsageError(
            "MESH-7055", "--merge needs a file, not -", fix="name the file, or leave PATH out"
        )
    if set_current and not merge:
        raise UsageError(
            "MESH-7055",
            "--set-current needs --merge: in a separate file, the context is always current",
            fix="add --merge, or leave --set-current out",
        )
    if via is not None and key_file:
        raise UsageError("MESH-7055", "--via cannot be used with --key: a server needs no key")
    access, others = (
        _from_daemon(run_dir, key_file) if via is None else (_from_ssh(via, run_dir), [])
    )
    if merge:
        file = Path(path) if path else _default_path(os.environ)
        _merge(file, access, set_current=set_current, force=force)
    elif path is None or path == "-":  # Scripts expect exactly one `server:` line.
        click.echo(
            kubeconfig_file.new_kubeconfig(replace(access, each_server=()), others), nl=False
        )
    else:
        _write(Path(path), access, others, force=force)


def merge_from_server(host: str, vip: str | None, *, set_current: bool) -> None:
    """Merge the kubeconfig of a server into the user's own. It uses the VIP, if there is one."""
    access = _from_ssh(host, RUN_DIR, vip)
    _merge(_default_path(os.environ), access, set_current=set_current, force=False)


def _from_daemon(run_dir: Path, key_file: str | None) -> tuple[Access, list[str]]:
    """Return admin credentials from the local daemon, and the URLs of the other servers."""
    client = Client(run_dir)
    status = client.status()
    _require_formed(status)
    text = _decrypt(client, key_file, status) if key_file else _read_k3s_file(client, status)
    server, others = _server_urls(status)
    try:
        network = status["network"]
        name = kubeconfig_file.context_name(network["id"], network.get("name"))
        access = kubeconfig_file.read_access(text, name=name, server=server)
    except ParseError as error:
        raise MeshdError("MESH-7047", f"k3s' admin kubeconfig is invalid: {error}") from None
    return replace(access, each_server=_named_servers(status)), others


def _from_ssh(destination: str, run_dir: Path, vip: str | None = None) -> Access:
    """Fetch admin credentials from a server over SSH, for the VIP or else its SSH host.

    Only the certificates and the key are copied, because a kubeconfig can make kubectl run code.
    """
    settings = dict(line.partition(" ")[::2] for line in _ssh(destination, "-GT").splitlines())
    command = ("sh", "-c", _AS_ROOT, "sh", "meshd", "kubeconfig", "--run-dir", str(run_dir))
    text = _ssh(destination, "-T", shlex.join(command))
    text = text[max(text.find("apiVersion:"), 0) :]  # Skip any output of the shell's profile.
    try:
        called = kubeconfig_file.current_context(text).removeprefix(kubeconfig_file.PREFIX)
        name = kubeconfig_file.context_name("cluster", called[:200])
        access = kubeconfig_file.read_access(
            text, name=name, server=api_url(vip or settings["hostname"])
        )
    except (ParseError, KeyError) as error:
        what = cell(f"the output from {destination} is not a kubeconfig: {error}")
        raise MeshdError("MESH-7057", what) from None
    if {"proxyjump", "proxycommand"} & settings.keys():
        hint(f"SSH uses a proxy, but kubectl will connect to {access.server} directly")
    return replace(access, tls_name=TLS_NAME)


def _ssh(destination: str, option: str, *command: str) -> str:
    """Run ssh and return its stdout. Its prompts and errors go to the terminal."""
    words = ["ssh", option, "-oForwardAgent=no", "--", destination, *command]
    try:
        with subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as ssh:
            assert ssh.stdout is not None
            answer = ssh.stdout.read(_OUTPUT_MAX_BYTES)
            if len(answer) == _OUTPUT_MAX_BYTES:
                ssh.kill()
                raise MeshdError("MESH-7057", f"the output from {destination} is far too long")
    except OSError as error:
        raise MeshdError("MESH-7057", f"ssh cannot be started: {error.strerror}") from None
    if ssh.returncode == 255:  # ssh itself failed; other codes are the remote command's.
        fix = f"try `ssh {destination}` alone"
        raise MeshdError("MESH-7057", f"{destination} cannot be reached through SSH", fix=fix)
    if ssh.returncode != 0:
        kind = NotPermitted if ssh.returncode == NotPermitted.exit_code else MeshdError
        raise kind("MESH-7057", f"{destination} returned no kubeconfig: see its error above")
    return answer.decode(errors="replace")


def _require_formed(status: Status) -> None:
    if status["genesis"]["phase"] != "formed":
        waiting = status["node"]["waiting_for"]
        raise MeshdError(
            "MESH-7041",
            "the cluster has not formed yet, so there is no kubeconfig",
            cause="bootstrap may still start over" + (f"; waiting: {waiting}" if waiting else ""),
        )


def _read_k3s_file(client: Client, status: Status) -> str:
    """Return the kubeconfig that k3s wrote on this server."""
    file = client.get("/v1/kubeconfig")["file"]
    if file is None:
        own = status["node"]
        roles = {"worker": "a worker", "none": "a machine without a role"}
        role = roles.get(own["role"] or "", "waiting for its role")
        raise NotPermitted(
            "MESH-7042",
            f"{own['name']} is {role}, and only servers have the kubeconfig",
            fix=f"run it with sudo on a server ({_names(status)}), or add --key FILE with the "
            "private key of an admin in p2p.meshd.admins",
        )
    try:
        return Path(file).read_text(encoding="utf-8")
    except PermissionError:
        raise NotPermitted("MESH-7046", f"this user may not read {file}") from None
    except (OSError, UnicodeDecodeError) as error:
        why = error.strerror if isinstance(error, OSError) else "it is not text"
        raise MeshdError("MESH-7047", f"{file} cannot be read: {why}") from None


def _decrypt(client: Client, key_file: str, status: Status) -> str:
    """Return the newest encrypted kubeconfig in the ledger that the private key can decrypt."""
    from meshd.domain.crypto import age
    from meshd.domain.crypto.sealing import unseal
    from meshd.domain.records import ADMIN_KUBECONFIG

    keys = {age.write_public_key(key): key for key in private_keys(key_file)}
    sealed = client.get("/v1/kubeconfig", recipients=",".join(keys))["sealed"]
    if not sealed:
        raise NotPermitted(
            "MESH-7045",
            f"the ledger holds no kubeconfig for {' or '.join(keys)}",
            cause="that key is not in the servers' p2p.meshd.admins, or no server has "
            "published its encrypted copy yet",
            fix="add the public key to p2p.meshd.admins in every machine's cloud-config, and "
            f"restart meshd on the servers ({_names(status)})",
        )
    for copy in sorted(sealed, key=lambda one: one["stamp_ms"], reverse=True):
        recipient = copy["recipient"]
        try:
            return unseal(
                base64.b64decode(copy["value"]),
                recipient=recipient,
                sealing_key=keys[recipient],
                name=ADMIN_KUBECONFIG,
            )
        except ValueError:
            continue
    raise MeshdError(
        "MESH-7053",
        "this key cannot decrypt any copy of the kubeconfig in the ledger",
        cause=f"written by {', '.join(sorted({one['author'] for one in sealed}))}",
    )


def private_keys(key_file: str) -> list[X25519PrivateKey]:
    """Return the private keys in a file, or on stdin if the name is `-`.

    Raises:
        UsageError: the key itself was passed as the argument.
        MeshdError: the file contains no key.
    """
    from meshd.domain.crypto import age

    if age.looks_private(key_file):
        raise UsageError(
            "MESH-7017",
            "a private key does not belong on the command line, where anybody can read it",
            fix="pass a file with --key instead, and create a new key, because this one is exposed",
        )
    try:
        return age.read_private_keys(read_input(key_file, "the key"))
    except (OSError, ValueError) as error:
        # UnicodeDecodeError is a ValueError, and its message would leak bytes of the file.
        why = "is not text" if isinstance(error, UnicodeDecodeError) else f"is not a key: {error}"
        if isinstance(error, OSError):
            why = f"cannot be read: {error.strerror}"
        what = f"{'stdin' if key_file == '-' else key_file} {why}"
        fix = "run it with sudo" if isinstance(error, PermissionError) else ""
        raise MeshdError("MESH-7043", what, fix=fix) from None


def _server_urls(status: Status) -> tuple[str, list[str]]:
    """Return the API server URL to use (the VIP while it is held) and the other servers' URLs."""
    addresses = status["cluster"]["servers"]
    if not addresses:
        servers = sorted(_servers(status), key=lambda node: node["path"] != "self")
        addresses = [node["node_ip"] for node in servers if node["node_ip"]]
    urls = [api_url(address) for address in addresses]
    endpoint = status["cluster"]["endpoint"]
    if endpoint is None:
        if not urls:
            raise MeshdError("MESH-7054", "this machine does not know any server's address")
        hint(f"no server responds, so the kubeconfig uses {urls[0]}; see `meshd status`")
        endpoint = urls[0]
    elif each_server := _named_servers(status):
        endpoint = each_server[0][1] if each_server[0][1] in urls else endpoint
    elif problem := status["vip"].get("problem"):
        hint(f"the VIP {status['vip']['address']} {problem}")
        hint(f"the kubeconfig uses {endpoint} instead: run this again once the VIP responds")
    return endpoint, [url for url in urls if url != endpoint]


def _named_servers(status: Status) -> tuple[tuple[str, str], ...]:
    """Return each server's name and URL, if there are several servers and no VIP.

    Responding servers come first, ordered by round-trip time.
    """
    servers = [node for node in _servers(status) if node.get("node_ip") and not is_gone(node)]
    if status["vip"]["address"] is not None or len(servers) < 2:
        return ()

    def distance(node: PeerStatus) -> tuple[bool, bool, float, str]:
        rtt_ms = float("inf") if node["rtt_ms"] is None else node["rtt_ms"]
        is_silent = node["node_ip"] not in status["cluster"]["servers"]
        return is_silent, node["path"] != "self", rtt_ms, node["name"]

    names = [node["name"] for node in servers]
    return tuple(
        (node["name"] if names.count(node["name"]) == 1 else ip, api_url(ip))
        for node in sorted(servers, key=distance)
        if (ip := node["node_ip"])
    )


def expiring_users(environment: Mapping[str, str], today: date) -> Iterator[tuple[Path, str, date]]:
    """Yield file, user name and expiry date of meshd's kubeconfig credentials that expire soon.

    Under sudo, the invoking user's ~/.kube/config is checked too.
    """
    files = {_default_path(environment)}
    if person := environment.get("SUDO_USER"):
        with suppress(RuntimeError):  # The user has no home directory.
            files.add(Path(f"~{person}/.kube/config").expanduser())
    for file in sorted(files):
        try:
            days = tuple(kubeconfig_file.user_expiry_dates(_decode(_read(file))))
        except (OSError, ParseError):
            continue  # Missing, unreadable or not a kubeconfig.
        yield from ((file, name, day) for name, day in days if day - today <= EXPIRY_NOTICE)


def _default_path(environment: Mapping[str, str]) -> Path:
    """Return the file that kubectl writes to: the first in $KUBECONFIG, else ~/.kube/config."""
    first = next((one for one in environment.get("KUBECONFIG", "").split(":") if one), None)
    return Path(first) if first is not None else Path("~/.kube/config").expanduser()


def _merge(path: Path, access: Access, *, set_current: bool, force: bool) -> None:
    file, existing = _read_existing(path)
    try:
        text = _decode(existing or b"")
        access = kubeconfig_file.with_existing_name(text, access)
        new = kubeconfig_file.merged(text, access, force=force, set_current=set_current)
    except ParseError as error:
        raise _malformed(path, error) from None
    except kubeconfig_file.NameConflict as error:
        raise MeshdError("MESH-7049", f"{path} was not changed: {error}") from None
    note = _replace(file, existing, new, create_dir=True)  # As kubectl does.
    current = kubeconfig_file.current_context(new)
    _print_summary(path, access, note)
    other = "" if current == access.name else f" --context {access.name}"
    is_read = path == _default_path(os.environ) and not _reads_k3s_file(os.environ)
    hint(f"next: kubectl{'' if is_read else f' --kubeconfig {path}'}{other} get nodes")


def _reads_k3s_file(environment: Mapping[str, str]) -> bool:
    """Return whether kubectl is k3s' own and will ignore ~/.kube/config (k3s pkg/kubectl)."""
    kubectl = shutil.which("kubectl", path=environment.get("PATH"))
    is_k3s = kubectl is not None and Path(kubectl).resolve().name == "k3s"
    return is_k3s and not environment.get("KUBECONFIG")


def _write(path: Path, access: Access, others: list[str], *, force: bool) -> None:
    file, existing = _read_existing(path)
    try:
        text = _decode(existing or b"")
        access = access if force else kubeconfig_file.with_existing_name(text, access)
        ours = force or kubeconfig_file.has_only_cluster(text, access)
    except ParseError as error:
        raise _malformed(path, error) from None
    if not ours:
        raise MeshdError("MESH-7051", f"{path} contains other entries, which would be lost")
    note = _replace(
        file, existing, kubeconfig_file.new_kubeconfig(access, others), create_dir=False
    )
    _print_summary(path, access, note)
    hint(f"next: kubectl --kubeconfig {path} get nodes")


def _print_summary(path: Path, access: Access, note: str) -> None:
    hint(f"{path} has the context {access.name}, server {access.server}{note}")
    prefix = access.name + kubeconfig_file.SERVER_SEPARATOR
    if contexts := ", ".join(prefix + name for name, _ in access.each_server):
        hint(f"if that server is lost, use another context: {contexts}")
    if day := kubeconfig_file.expiry_date(access.certificate):
        hint(f"it expires on {day}: run the same command again before that")


def _read_existing(path: Path) -> tuple[Path, bytes | None]:
    """Return the path with symlinks resolved, and the file's content (None if it is missing)."""
    try:
        file = path.resolve()
        return file, _read(file)
    except FileNotFoundError:
        return path.resolve(), None
    except (OSError, RuntimeError) as error:  # RuntimeError: a symlink loop, before 3.13.
        raise _write_error(path, error) from None


def _read(file: Path) -> bytes:
    with file.open("rb") as content:
        return content.read(kubeconfig_file.SIZE_MAX_BYTES + 1)


def _decode(content: bytes) -> str:
    """Decode UTF-8 or PowerShell output; raise `ParseError` if too large or not text."""
    from meshd.config.parse.encoding import decode_text

    if len(content) > kubeconfig_file.SIZE_MAX_BYTES:
        raise ParseError(f"it is larger than {kubeconfig_file.SIZE_MAX_BYTES // 1_000_000} MB")
    try:
        return decode_text(content)
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        raise ParseError(f"line {line}: it is not {error.encoding.upper()} text") from None


def _replace(file: Path, existing: bytes | None, new: str, *, create_dir: bool) -> str:
    """Back up and atomically replace the file; return a message suffix that names the backup."""
    from meshd.host.files import make_directory, write_atomic

    try:
        if existing is None:
            if create_dir:
                make_directory(file.parent, mode=0o700)
            write_atomic(file, new.encode())
            return ""
        found = file.stat()
        owner = (found.st_uid, found.st_gid)
        if existing == new.encode():
            write_atomic(file, new.encode(), owner=owner)  # Resets a too permissive mode.
            return " already"
        backup = file.with_name(file.name + BACKUP_SUFFIX)
        write_atomic(backup, existing, owner=owner)
        write_atomic(file, new.encode(), owner=owner)
    except OSError as error:
        raise _write_error(file, error) from None
    return f" (backup: {backup})"


def _write_error(path: Path, error: OSError | RuntimeError) -> MeshdError:
    why = error.strerror if isinstance(error, OSError) else "its symbolic links form a loop"
    return MeshdError("MESH-7050", f"{path} cannot be written: {why}; nothing was changed")


def _malformed(path: Path, error: ParseError) -> MeshdError:
    return MeshdError("MESH-7048", f"{path} is not a kubeconfig, and was not changed: {error}")


def _servers(status: Status) -> list[PeerStatus]:
    return [node for node in status["nodes"] if node["role"] == "control-plane"]


def _names(status: Status) -> str:
    names = (node["name"] for node in _servers(status) if node.get("replaced_by") is None)
    return ", ".join(sorted(names)) or "none is known"
