"""Schema and validation of `meshd.db`: create or migrate its tables, check its owner and integrity.

A rejected database is never modified. A database that has lost votes is used, but never for voting.
"""

from __future__ import annotations

import errno
import sqlite3
from contextlib import closing, suppress
from pathlib import Path

from meshd.errors import MeshdError, rejoin_fix
from meshd.storage.journal_head import HEAD_NAME, chained_digest, head_file, read_head, write_head

SCHEMA_VERSION = 2  # Version 1 had no digest of the votes.

_TABLES = """
CREATE TABLE meta (key TEXT PRIMARY KEY, value TEXT NOT NULL) STRICT;
CREATE TABLE entries (
  author TEXT NOT NULL, key TEXT NOT NULL, entry BLOB NOT NULL, PRIMARY KEY (author, key)
) STRICT;
CREATE TABLE votes (key TEXT PRIMARY KEY, vote BLOB NOT NULL) STRICT;
CREATE TABLE peers (node TEXT PRIMARY KEY, addresses TEXT NOT NULL, seen INTEGER NOT NULL) STRICT;
CREATE TABLE history (
  id INTEGER PRIMARY KEY, wall_ms INTEGER NOT NULL, kind TEXT NOT NULL, text TEXT NOT NULL,
  nodes TEXT NOT NULL DEFAULT '', key TEXT NOT NULL DEFAULT ''
) STRICT;
"""

_ADDED_COLUMNS = {
    "nodes": "ALTER TABLE history ADD COLUMN nodes TEXT NOT NULL DEFAULT ''",
    "key": "ALTER TABLE history ADD COLUMN key TEXT NOT NULL DEFAULT ''",
}
"""Columns that a version 2 database may lack. An older meshd can still insert rows without them."""

UPSERT_VOTE = "INSERT OR REPLACE INTO votes VALUES (?, ?)"
_UPSERT_META = "INSERT OR REPLACE INTO meta VALUES (?, ?)"
_DIGEST, _DIGEST_BEFORE = "votes digest", "votes digest before"


DATABASE_ERRORS = (sqlite3.Error, OSError, UnicodeDecodeError)
"""Errors of database access. UnicodeDecodeError: corrupt text, or an SQLite message quoting it."""


def prepare_database(
    connection: sqlite3.Connection, path: Path, belongs: dict[str, str], *, is_new: bool
) -> None:
    """Create the tables of a new database, or validate and migrate an existing one.

    Args:
        connection: must be in autocommit mode.
        belongs: the expected `owner` and `network`.
        is_new: the file was just created.

    Raises:
        MeshdError: the database is from a newer version, another node or another network.
        sqlite3.Error: the database is corrupt, or the disk failed.
        OSError: likewise.
    """
    (version,) = connection.execute("PRAGMA user_version").fetchone()
    if version > SCHEMA_VERSION:
        raise MeshdError(
            "MESH-2004",
            f"{path} was written by a newer meshd (schema version {version}; this meshd supports "
            f"{SCHEMA_VERSION})",
        )
    if version == 0 and not is_new:
        raise sqlite3.DatabaseError("the database is empty")
    connection.execute("PRAGMA journal_mode = WAL")
    connection.execute("PRAGMA synchronous = FULL")
    connection.execute("PRAGMA foreign_keys = ON")
    # Not `quick_check`, which misses a row absent from an index; ordered reads would skip that row.
    (verdict,) = connection.execute("PRAGMA integrity_check(1)").fetchone()
    if verdict != "ok":
        raise sqlite3.DatabaseError(verdict)
    if version == 0:
        connection.execute("BEGIN IMMEDIATE")
        for statement in _TABLES.split(";")[:-1]:
            connection.execute(statement)
        connection.executemany(_UPSERT_META, sorted(belongs.items()))
    _refuse_foreign(connection, path, belongs)
    if version == 1:
        connection.execute("BEGIN IMMEDIATE")
    if version < SCHEMA_VERSION:
        before = " ".join(belongs[name] for name in sorted(belongs))
        digest = chained_digest(before, votes_in(connection))
        connection.executemany(_UPSERT_META, [(_DIGEST_BEFORE, before), (_DIGEST, digest)])
        # Before the commit, so that a database with a digest has a head file after any power cut.
        write_head(head_file(path.parent), digest)
        connection.execute(f"PRAGMA user_version = {SCHEMA_VERSION}")
        connection.execute("COMMIT")
    there = {row[1] for row in connection.execute("PRAGMA table_info(history)")}
    for column, statement in _ADDED_COLUMNS.items():
        if column not in there:
            connection.execute(statement)


def _refuse_foreign(connection: sqlite3.Connection, path: Path, belongs: dict[str, str]) -> None:
    """Raise if the database is another node's or another network's."""
    found = dict(connection.execute("SELECT key, value FROM meta"))
    if found.get("owner") != belongs["owner"]:
        raise MeshdError(
            "MESH-2005",
            f"{path} belongs to node {found.get('owner', 'unknown')}, but identity.key beside it "
            f"is {belongs['owner']}",
            cause="two machines' state files were mixed; votes cannot change identity",
            fix=f"restore the matching identity.key; if it is lost, {rejoin_fix(path.parent)}",
        )
    if found.get("network") != belongs["network"]:
        raise MeshdError(
            "MESH-2014",
            f"this machine's state has network id {found.get('network', 'unknown')}, but its "
            f"token has network id {belongs['network']}",
            cause="a machine's votes and membership are valid only in the cluster that it joined",
            fix="restore the original token to keep the machine in its cluster. To remove it "
            f"from that cluster: {rejoin_fix(path.parent)}",
        )


def check_for_lost_votes(connection: sqlite3.Connection, head: Path) -> None:
    """Permanently disable voting on this node if any committed vote is missing.

    Raises:
        OSError: the head file cannot be read.
    """
    digest, before = digests_in(connection)
    stored = read_head(head)
    if chained_digest(before, votes_in(connection)) != digest:
        reason = "the votes in meshd.db are not those that were committed"
    elif stored is None:
        reason = f"{HEAD_NAME} is missing, which says what the newest vote in meshd.db must be"
    elif stored not in (digest, before):
        reason = (
            f"{HEAD_NAME} names a newer vote than any in meshd.db: its newest were lost, or an "
            "older copy of one of the two files was put back"
        )
    else:
        return
    connection.execute("BEGIN IMMEDIATE")
    # Keep an existing reason: it is older, and closer to the cause.
    connection.execute("INSERT OR IGNORE INTO votes VALUES (?, ?)", ("doubt", reason.encode()))
    chain_votes(connection)
    connection.execute("COMMIT")


def votes_in(connection: sqlite3.Connection) -> tuple[tuple[str, bytes], ...]:
    """Return all rows of the vote journal, sorted by key."""
    rows = connection.execute("SELECT key, vote FROM votes ORDER BY key")
    return tuple((key, vote) for key, vote in rows)


def digests_in(connection: sqlite3.Connection) -> tuple[str, str]:
    """Return the current digest of the votes, and the digest before the last commit of votes."""
    found = dict(connection.execute("SELECT key, value FROM meta"))
    return found.get(_DIGEST, ""), found.get(_DIGEST_BEFORE, "")


def chain_votes(connection: sqlite3.Connection) -> None:
    """Update the chained digest of the votes. Call it in the transaction that changes them."""
    before, _ = digests_in(connection)
    rows = [(_DIGEST_BEFORE, before), (_DIGEST, chained_digest(before, votes_in(connection)))]
    connection.executemany(_UPSERT_META, rows)


def read_network(path: Path) -> str | None:
    """Return the network id of a database; "" if it has none, and None without a database."""
    if not path.exists():
        return None
    with suppress(*DATABASE_ERRORS), closing(sqlite3.connect(path)) as connection:
        return str(dict(connection.execute("SELECT key, value FROM meta")).get("network", ""))
    return ""


def refuse_if_used(path: Path) -> None:
    """Raise `MeshdError` if the database contains any vote or ledger entry."""
    try:
        # Not `ro`: a daemon killed while creating the file leaves a journal to roll back.
        with closing(sqlite3.connect(f"file:{path}?mode=rw", uri=True)) as connection:
            tables = "SELECT name FROM sqlite_master WHERE name IN ('votes', 'entries')"
            rows = [
                connection.execute(f"SELECT 1 FROM {name} LIMIT 1").fetchone()  # noqa: S608
                for (name,) in connection.execute(tables).fetchall()
            ]
    except DATABASE_ERRORS as error:
        raise storage_error(path, error) from error
    if any(rows):
        raise MeshdError(
            "MESH-2015",
            f"identity.key is missing beside {path}, which is in use",
            cause="the database holds votes that are unusable without the key that signed them",
            fix=f"restore identity.key; if it is lost, {rejoin_fix(path.parent)}",
        )


def storage_error(path: Path, error: sqlite3.Error | OSError | UnicodeDecodeError) -> MeshdError:
    """Convert an SQLite or disk error into a `MeshdError` for the operator."""
    if isinstance(error, OSError):
        text = f"{error.strerror}: {error.filename or HEAD_NAME}"
        is_full, forbids = error.errno in (errno.ENOSPC, errno.EDQUOT), True
    else:
        text = f"SQLite: {error}"
        is_full = "full" in text or getattr(error, "sqlite_errorname", "") == "SQLITE_FULL"
        forbids = any(word in text for word in ("readonly", "unable to open", "I/O"))
    if is_full:
        return MeshdError("MESH-2006", f"the disk that holds {path} is full", cause=text)
    if "locked" in text or "busy" in text:
        return MeshdError("MESH-2009", f"another process has locked {path}", cause=text)
    if forbids:
        return MeshdError("MESH-2001", f"{path} cannot be written", cause=text)
    return MeshdError(
        "MESH-2003",
        f"{path} is damaged; meshd has not changed it",
        cause=text,
        fix=f"{rejoin_fix(path.parent)}. To keep its identity instead, restore a backup of the "
        "whole directory. It must date from after the cluster formed: an earlier one lacks votes",
    )
