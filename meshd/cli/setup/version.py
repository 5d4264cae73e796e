"""`meshd version`."""

from __future__ import annotations

import click

import meshd
from meshd.cli.output import output_option, print_response
from meshd.host.launcher import full_version


@click.command()
@output_option("text", "json", "yaml")
def version(output: str) -> None:
    """Show the version. After the `+` are the build's time and the digest of its source."""
    content = {"api_version": "meshd/v1", "kind": "Version"}
    content |= {"release": meshd.__version__, "version": full_version()}
    print_response(content, output, lambda found: f"meshd {found['version']}")
