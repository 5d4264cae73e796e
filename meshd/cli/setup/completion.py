"""`meshd completion`: print a shell completion script."""

from __future__ import annotations

import click
from click.shell_completion import get_completion_class


@click.command()
@click.argument("shell", type=click.Choice(("bash", "zsh", "fish")))
def completion(shell: str) -> None:
    """Print a script that completes commands, options and node names.

    \b
    bash   source <(meshd completion bash)      permanently: in ~/.bashrc
    zsh    source <(meshd completion zsh)       permanently: in ~/.zshrc
    fish   meshd completion fish | source       permanently: in ~/.config/fish/config.fish
    """
    click.echo(completion_script(shell))


def completion_script(shell: str) -> str:
    """Return the completion script for a shell."""
    from meshd.cli import meshd

    script = get_completion_class(shell)
    assert script is not None
    return script(meshd, {}, "meshd", "_MESHD_COMPLETE").source()
