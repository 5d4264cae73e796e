"""The part of an adoption that retires Kairos' own provider, and its token, on this machine."""

from __future__ import annotations

import os
from pathlib import Path

import msgspec
import yaml

from meshd.config.schema.key_type import SECTIONS
from meshd.config.sources import files as sources
from meshd.k3s.apply.adoption import units
from meshd.k3s.apply.adoption.survey import Refusal
from meshd.k3s.datadir.adoption import Adoption, FileContent, Files, read_file

AGENT = "kairos-agent.service"
_LEDGER = "edgevpn.service"
"""EdgeVPN without its VPN (provider-kairos, internal/services/edgevpn.go)."""


def retire_provider(record: Adoption, config: bytes) -> Adoption:
    """Extend an adoption: meshd's file replaces the cluster's sections in Kairos' files.

    With the old token, machines that are reset later could form a second cluster.
    """
    directories = sources.DEFAULT_DIRS[: sources.DEFAULT_DIRS.index(sources.KAIROS_DIR) + 1]
    files: Files = {}
    for path in sources.read_sources([one for one in directories if one.is_dir()]).files:
        text = sources.read_small_text(path)
        if (rest := without_sections(text)) == text:
            continue
        if not os.access(path, os.W_OK):
            fix = f"put its cluster settings into {sources.KAIROS_DIR}, with a new image"
            raise Refusal("MESH-5045", f"{path} configures the cluster, and is read-only", fix=fix)
        files[str(path)] = FileContent(rest.encode(), path.stat().st_mode & 0o777)
    files[str(sources.KAIROS_DIR / "meshd.yaml")] = FileContent(config)
    return msgspec.structs.replace(
        record,
        helpers=(AGENT, *[_LEDGER] * (units.DIRECTORY / _LEDGER).exists()),
        for_meshd=record.for_meshd | files,
        for_service=record.for_service | {name: read_file(Path(name)) for name in files},
    )


def without_sections(text: str) -> str:
    """Return a cloud-config without the sections that meshd reads. Other values keep their text."""
    document = next(yaml.compose_all(text, yaml.SafeLoader), None)
    if not isinstance(document, yaml.MappingNode):
        return text
    kept = [(key, value) for key, value in document.value if key.value not in SECTIONS]
    if kept == document.value:
        return text
    document.value = kept
    return f"{sources.HEADERS[0]}\n{yaml.serialize(document, allow_unicode=True)}"
