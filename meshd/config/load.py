"""Load `Settings` from files and the environment. Used by the daemon and by `meshd config`."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import date
from pathlib import Path

from meshd.config.cidrs import overlap_errors, read_ranges
from meshd.config.kairos_stages import read_stages
from meshd.config.parse.diagnostics import Flaw, Misconfigured, Origin
from meshd.config.parse.tree import Table, parse_yaml, scalars_in
from meshd.config.redact import flatten, redacted
from meshd.config.schema.keys import ConfiguredValue, Settings
from meshd.config.settings import build_settings, decide_bounds, inconsistencies
from meshd.config.sources.files import Sources, no_files_message, read_sources
from meshd.config.sources.overrides import add_cmdline, add_environment, add_token_file
from meshd.config.token import Token, is_token, join_token, parse_token
from meshd.config.validate.check import CheckedConfig, check, placeholder_flaws
from meshd.config.validate.k3s_arguments import misleading_args, unknown_args
from meshd.errors import ConfigError, NotPermitted
from roles import Bounds

SKIPPED_CODE = "MESH-1025"
"""Error code for a configuration file that was skipped or is unreadable."""

MISSING_CODE = "MESH-1026"
"""Error code for a missing network token."""

MISPLACED_CODE = "MESH-1048"
"""Error code for a token under the wrong key, or a key that only older Kairos versions read."""

STRICT_CODES = frozenset({"MESH-1023", "MESH-1024", "MESH-1025", "MESH-1039", MISPLACED_CODE})
"""Codes that the daemon treats as warnings and `meshd config validate` treats as errors."""

_ADDRESS_CODES = frozenset({"MESH-1047", "MESH-1050"})

SHAPE_CODES = frozenset({"MESH-1024", MISPLACED_CODE, *_ADDRESS_CODES})
"""Codes of errors that would bootstrap a different cluster than the user intended."""

_SIZE_CODES = frozenset({"MESH-1014", "MESH-1027"})
"""Codes of errors in which the file and the token disagree on the number of machines."""

_FORMED_CODES = SHAPE_CODES | _SIZE_CODES | {"MESH-1051"}
"""Codes of errors that become warnings once the cluster has formed. The k3s arguments in use are
known to work, whatever validation says, and k3s itself rejects other invalid ones.
"""

_NO_TOKEN = frozenset({MISSING_CODE, MISPLACED_CODE})

_BOUNDS_PATHS = frozenset(
    [
        *("p2p", "p2p.auto", "p2p.auto.ha", "p2p.auto.ha.enable", "p2p.auto.ha.master_nodes"),
        *("p2p.minimum_nodes", "p2p.meshd", "p2p.meshd.nodes_max"),
    ]
)
"""Keys that determine the network's size limits. If one is invalid, the limits are not checked."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Configuration:
    """Result of loading the configuration: validated values, errors, warnings and settings.

    Do not use `settings` while there are errors.
    """

    sources: Sources
    checked: CheckedConfig
    token: Token | None
    settings: Settings | None
    errors: tuple[Flaw, ...]
    findings: tuple[Flaw, ...]


def load_settings(
    paths: Sequence[Path] | None, env: Mapping[str, str], *, formed: bool = False
) -> Settings:
    """Load and return the daemon's settings.

    Args:
        paths: files and directories to read; None means the defaults of Kairos and meshd.
        env: environment variables, which override files. MESHD_TOKEN_FILE names a token file;
            the others each set one key.
        formed: this machine's cluster has been bootstrapped. Errors about the cluster's topology
            or k3s arguments are then only warnings, so that they keep no machine down.

    Raises:
        ConfigError: gives the file, line and column of the first error, and the error count.
    """
    found = read_configuration(paths, env)
    return _settings_or_raise(_downgrade_errors(found, _FORMED_CODES) if formed else found, paths)


def read_configuration(
    paths: Sequence[Path] | None, env: Mapping[str, str], *, files_only: bool = False
) -> Configuration:
    """Read and validate the configuration. Errors are returned in the result, never raised.

    Args:
        paths: as for `load_settings`, like `env`.
        files_only: ignore the kernel command line and the variables that set single keys.
    """
    sources = read_sources(paths)
    if not files_only:
        add_cmdline(sources, env)
        add_environment(sources, env)
    add_token_file(sources, env)
    return validate_sources(sources, {} if files_only else read_ranges())


def validate_sources(
    sources: Sources, k3s_ranges: Mapping[str, list[tuple[str, Origin]]] | None = None
) -> Configuration:
    """Validate the merged sources. `k3s_ranges` are the CIDRs from k3s' own config files."""
    checked = check(sources.content)
    checked.k3s_ranges = k3s_ranges or {}
    errors = [*sources.errors, *checked.errors, *inconsistencies(checked)]
    stages, about_stages = read_stages(sources.content)
    about_args = (*unknown_args(checked), *misleading_args(checked))
    findings = (*sources.findings, *checked.findings, *about_args, *about_stages)
    token = settings = None
    try:
        token = _token(checked, sources.content)
        if not checked.refused & _BOUNDS_PATHS:
            bounds, about_bounds = _bounds(token, checked, errors)
            settings = build_settings(token, bounds, checked, (*findings, *about_bounds))
            settings = replace(settings, stated=_configured_values(sources), stages=stages)
    except Misconfigured as error:
        # The token may be in an unreadable file; report that error, not the missing token.
        if error.finding.code not in _NO_TOKEN or not errors:
            errors.append(error.finding)
    errors += overlap_errors(checked, token.network.seeds if token is not None else ())
    findings = findings if settings is None else settings.findings
    return Configuration(
        sources=sources,
        checked=checked,
        token=token,
        settings=settings,
        errors=tuple(sorted(errors, key=lambda error: _sort_key(error, sources))),
        findings=_without_duplicates(findings, errors),
    )


def _without_duplicates(findings: Sequence[Flaw], errors: Sequence[Flaw]) -> tuple[Flaw, ...]:
    """Return the warnings that do not duplicate an error."""
    reported = {(error.fix, error.origin) for error in errors if error.fix and error.origin}
    return tuple(one for one in findings if (one.fix, one.origin) not in reported)


def _bounds(
    token: Token, checked: CheckedConfig, errors: list[Flaw]
) -> tuple[Bounds, tuple[Flaw, ...]]:
    """Return the network's size limits, and warnings about them.

    If the file contradicts the token, append an error and return the token's limits. A formed
    cluster needs nothing more, and its machines must still start.

    Raises:
        Misconfigured: no usable limits can be determined.
    """
    try:
        return decide_bounds(token, checked)
    except Misconfigured as error:
        if token.bounds is None or error.finding.code not in _SIZE_CODES:
            raise
        errors.append(error.finding)
        return token.bounds, ()


def _downgrade_errors(found: Configuration, codes: frozenset[str]) -> Configuration:
    """Downgrade errors with these codes to warnings, unless there are other errors too."""
    if found.settings is None or not all(error.code in codes for error in found.errors):
        return found
    settings = replace(found.settings, findings=(*found.findings, *found.errors))
    return replace(found, settings=settings, errors=(), findings=settings.findings)


def _configured_values(sources: Sources) -> tuple[ConfiguredValue, ...]:
    """Return every configured value with its source position, secrets redacted."""
    return tuple(
        ConfiguredValue(key=path, value=value, place=str(origin))
        for path, value, origin in flatten(redacted(sources.content))
    )


def load_join_token(
    paths: Sequence[Path] | None,
    env: Mapping[str, str],
    expires: date | None = None,
    *,
    cluster_of: Callable[[str], bytes] = lambda _: b"",
    replaced_by: Callable[[str], Token | None] = lambda _: None,
) -> Token:
    """Return a join token for this node's network. Machines that use a join token never vote.

    `cluster_of` maps a network id to its cluster's identifier, if known. `replaced_by` returns the
    current token if the configured token was rotated and no longer admits machines.

    An EdgeVPN token is converted to a meshd token, with the size limits from the files.

    Raises:
        ConfigError: the configuration is invalid.
        NotPermitted: this node's token is relay-only or limited.
    """
    configuration = _downgrade_errors(read_configuration(paths, env), _ADDRESS_CODES)
    settings, token = _settings_or_raise(configuration, paths), configuration.token
    assert token is not None
    if token.network.capability == "relay":
        raise NotPermitted("MESH-1016", "this machine's token is relay-only")
    if (newest := replaced_by(settings.network.network_id)) is not None:
        return join_token(newest, expires)
    if token.network.limits is not None:
        raise NotPermitted(
            "MESH-1016",
            "this machine's file has a limited token, which cannot create a join token",
            fix="run this command on a machine that has joined the cluster and runs meshd",
        )
    made = replace(token, bounds=settings.bounds, kind="meshd")
    return join_token(made, expires, cluster_of(settings.network.network_id))


def token_text_in(text: str, path: Path) -> str:
    """Return `p2p.network_token` of the cloud-config `text`. `path` is only used in errors.

    Raises:
        ConfigError: the text is not YAML, or has no token.
    """
    document = parse_yaml(text, path)
    if document.errors:
        raise Misconfigured(document.errors[0])
    tree = document.tree
    found = check(tree).get(Settings.NETWORK_TOKEN) if isinstance(tree, Table) else None
    if not found:
        raise ConfigError(
            MISSING_CODE, f"{path} sets no p2p.network_token", fix="name a file that does"
        )
    return found


def _settings_or_raise(configuration: Configuration, paths: Sequence[Path] | None) -> Settings:
    if configuration.errors:
        first, more = configuration.errors[0], len(configuration.errors) - 1
        cause = None
        if first.code == MISSING_CODE:
            cause = f"read: {', '.join(configuration.sources.names) or no_files_message(paths)}"
            # The intended file is often among the skipped ones.
            skipped = [one.located for one in configuration.findings if one.code == SKIPPED_CODE]
            cause = "; ".join([cause, *skipped])
        command = " ".join(["meshd config validate", *map(str, paths or ())])
        others = f" (and {more} more: `{command}` lists all)" if more else ""
        raise Misconfigured(first, cause=cause, others=others)
    assert configuration.settings is not None
    return configuration.settings


def _token(checked: CheckedConfig, content: Table) -> Token:
    """Parse the configured network token.

    Raises:
        Misconfigured: the token is missing or invalid.
    """
    path = "p2p.network_token"
    text = checked.get(Settings.NETWORK_TOKEN)
    if not text:
        for elsewhere, scalar in scalars_in(content):
            if is_token(scalar.text):
                message = f"{elsewhere} is a token, but meshd does not look for one there"
                fix = f"move it to {path}"
                raise Misconfigured(
                    Flaw(code=MISPLACED_CODE, origin=scalar.origin, text=message, fix=fix)
                )
        empty = checked.empty.get(path)
        raise Misconfigured(
            Flaw(
                code=MISSING_CODE,
                origin=empty,
                text=f"no network token: {path} is {'not set' if empty is None else 'empty'}",
                fix="put the other machines' token there; for a new cluster, `meshd config init "
                "meshd.yaml` writes a file with a new token, for every machine. If you have a "
                "file already, name it with --config",
            )
        )
    try:
        return parse_token(text)
    except ConfigError as error:
        for found in placeholder_flaws(Settings.NETWORK_TOKEN, checked.trees[path], refused=True):
            raise Misconfigured(found) from None
        raise Misconfigured(checked.flaw_at(path, error.code, error.what, error.fix)) from None


def _sort_key(error: Flaw, sources: Sources) -> tuple[int, int, int]:
    """Return a key that sorts errors by file, line and column."""
    origin = error.origin
    if origin is None or origin.path is None:
        return len(sources.files) + 1, 0, 0
    known = origin.path in sources.files
    number = sources.files.index(origin.path) if known else len(sources.files)
    return number, origin.line, origin.column
