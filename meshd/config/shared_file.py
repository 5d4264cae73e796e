"""The one cloud-config that all machines of a cluster share, as text that keeps its comments."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from pathlib import Path

from meshd.config.load import validate_sources
from meshd.config.parse.diagnostics import Misconfigured
from meshd.config.schema.keys import Settings
from meshd.config.sources.files import read_small_text, read_sources, read_text
from meshd.config.token import Token, encode_token
from meshd.errors import ConfigError


@dataclass(frozen=True, slots=True)
class SharedFile:
    """A valid cloud-config that contains its token."""

    path: Path
    text: str = field(repr=False)
    token: Token = field(repr=False)
    settings: Settings = field(repr=False)

    @classmethod
    def parse(cls, text: str, path: Path) -> SharedFile:
        """Validate a text, whatever this computer's own settings are. Raises `ConfigError`."""
        found = validate_sources(read_text(text, path))
        if found.errors:
            raise Misconfigured(found.errors[0])
        assert found.token is not None
        assert found.settings is not None
        return cls(path, text, found.token, found.settings)

    @classmethod
    def read(cls, path: Path) -> SharedFile:
        """Read and validate a file. Raises `ConfigError`."""
        try:
            return cls.parse(read_small_text(path), path)
        except (OSError, UnicodeDecodeError) as error:
            located = read_sources([path]).errors  # These have the cause, the place and a fix.
            plain = ConfigError("MESH-1025", f"{path} cannot be read as text")
            raise (Misconfigured(located[0]) if located else plain) from error

    def pinned_to(self, root: bytes) -> SharedFile:
        """Return the file with a token that joins only this cluster, and never bootstraps one.

        Its machines may still become servers. Only a cluster's own first token is changed.
        """
        network = self.token.network
        is_shared = network.network_id != self.settings.network.network_id  # `p2p.network_id`.
        if not root or network.cluster or is_shared or self.token.kind != "meshd":
            return self
        pinned = encode_token(replace(self.token, network=replace(network, cluster=root)))
        return self.parse(self.text.replace(str(network.hidden[0]), pinned), self.path)
