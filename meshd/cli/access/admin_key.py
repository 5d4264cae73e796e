"""`meshd admin-key`: manage the keys with which administrators get a kubeconfig on any node."""

from __future__ import annotations

from pathlib import Path

import click

from meshd.errors import MeshdError


@click.group("admin-key")
def admin_key() -> None:
    """Create and show administrator keys.

    Add a public key to p2p.meshd.admins. Its owner can then get the kubeconfig on any machine with
    `meshd kubeconfig --key FILE`. Keys from age-keygen also work.
    """


@admin_key.command(short_help="Create a key in FILE, and print its public key.")
@click.argument("file", type=click.Path(path_type=Path))
def new(file: Path) -> None:
    """Create a private key in FILE, and print its public key."""
    click.echo(create_key(file))
    click.echo(
        f"the private key is in {file}: keep it secret. Add the public key above to\n"
        "p2p.meshd.admins in every machine's cloud-config, and restart meshd on the servers; then\n"
        f"`meshd kubeconfig --key {file}` works on every machine.",
        err=True,
    )


@admin_key.command(short_help="Print the public keys for the keys in FILE.")
@click.argument("file")
@click.option("--signer", is_flag=True, help="Print the keys for p2p.meshd.signers instead.")
def show(file: str, *, signer: bool) -> None:
    """Print the public keys for the private keys in FILE (- is stdin)."""
    from meshd.cli.access.kubeconfig import private_keys
    from meshd.domain.crypto import age, signers

    for key in private_keys(file):
        click.echo(signers.signer_of(key) if signer else age.write_public_key(key))


def create_key(file: Path) -> str:
    """Write a new private key to a file, and return its public key. Raises MeshdError."""
    from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

    from meshd.domain.crypto import age
    from meshd.host.files import write_atomic

    key = X25519PrivateKey.generate()
    public = age.write_public_key(key)
    text = f"# public key: {public}\n{age.write_private_key(key)}\n"
    if file.exists() or file.is_symlink():
        # Never overwrite: the file may be the only copy of a key.
        raise MeshdError("MESH-7052", f"{file} exists already, and may contain a key")
    try:
        write_atomic(file, text.encode())
    except OSError as error:
        raise MeshdError("MESH-7050", f"{file} cannot be written: {error.strerror}") from None
    return public
