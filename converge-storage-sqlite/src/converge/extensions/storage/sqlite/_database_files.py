"""Opening the files of a store: the folder, the database and its schema."""

import os
from typing import Literal
lazy from pathlib import Path

import apsw

from converge.core.errors import StoreError
from converge.extensions.storage.sqlite._errors import StoreFormatError
from converge.extensions.storage.sqlite._rows import TOUCH
from converge.extensions.storage.sqlite._schema import create, schema_of

BUSY_MS = 10_000
_FIXED_WAL = (3, 51, 3)


def require_sound_wal(version: str) -> None:
    """Raise `StoreError` if SQLite is older than 3.51.3.

    3.7.0 to 3.51.2 can corrupt a WAL database that two connections share (sqlite.org/wal.html#walresetbug).
    """
    if tuple(int(part) for part in version.split(".")[:3]) < _FIXED_WAL:
        raise StoreError(
            f"apsw runs SQLite {version}, which can corrupt a database that several connections share; "
            "a SQLite store needs 3.51.3 or later: pip install --upgrade apsw (its wheels carry their own SQLite)"
        )


def make_folder(folder: Path) -> None:
    """Create `folder` and its missing parents durably."""
    missing = [path for path in (folder, *folder.parents) if not path.exists()]
    folder.mkdir(parents=True, exist_ok=True)
    for path in missing:
        sync_folder(path.parent)


def open_lock_file(path: Path) -> int:
    """Open `<path>.lock`, creating it with mode 0600, and return the descriptor. Writers hold `flock` on it."""
    return os.open(f"{path}.lock", os.O_RDWR | os.O_CREAT | getattr(os, "O_BINARY", 0), 0o600)


def prepare(path: Path, shown: Path, durability: Literal["power", "process"]) -> apsw.Connection:
    """Return the write connection to `path`, creating the file and schema if needed. Call it under the lock.

    A database that is not a Converge store is rejected without being changed.
    """
    created = create_file(path)
    connection = connect(path)
    try:
        schema = schema_if_any(connection, shown)
        if connection.pragma("journal_mode", "wal") != "wal":
            raise StoreFormatError(str(shown), "SQLite cannot use a write-ahead log here; use a local disk")
        connection.pragma("synchronous", "FULL" if durability == "power" else "NORMAL")
        connection.pragma("secure_delete", True)  # or the bytes of deleted and replaced values would stay in the file
        connection.pragma("fullfsync", durability == "power")
        connection.pragma("temp_store", "MEMORY")  # a statement with a trigger has a journal, which must need no file
        _write_something(connection, schema)
        if created:
            sync_folder(path.parent)
    except BaseException:
        connection.close()
        raise
    return connection


def connect(path: Path, *, reads_only: bool = False) -> apsw.Connection:
    """Return a connection to the existing file `path` that waits for a busy database and trusts no schema."""
    connection = apsw.Connection(sqlite_name(path), flags=apsw.SQLITE_OPEN_READWRITE)
    try:
        configure(connection, reads_only=reads_only)
    except BaseException:
        connection.close()
        raise
    return connection


def configure(connection: apsw.Connection, *, reads_only: bool) -> None:
    """Let `connection` wait for a busy database, and trust no schema."""
    connection.set_busy_timeout(BUSY_MS)
    connection.pragma("trusted_schema", False)
    connection.config(apsw.SQLITE_DBCONFIG_ENABLE_QPSG, 1)  # or a bound range or limit compiles its query again
    if reads_only:
        connection.pragma("query_only", True)


def schema_if_any(connection: apsw.Connection, shown: Path) -> int | None:
    """Return the number of the schema, or None for an empty database. Raises `StoreFormatError` for a foreign one."""
    tables = {row[0] for row in connection.execute("SELECT name FROM sqlite_master")}
    if tables and not {"kv", "meta"} <= tables:
        raise StoreFormatError(str(shown), "this SQLite database is not a Converge store; name another path")
    return schema_of(connection, shown) if tables else None


def sqlite_name(path: Path | str) -> str:
    """Return `path` for SQLite, which encodes names as UTF-8 whatever the locale is."""
    return os.fsencode(path).decode(errors="surrogateescape")


def create_file(path: Path) -> bool:
    """Create an empty database with mode 0600. Return False if the file exists."""
    # Only a file that was not there may be opened and closed here: closing any descriptor of a database drops the
    # POSIX locks that SQLite holds on it elsewhere in this process (sqlite.org/howtocorrupt.html, section 2.2).
    try:
        os.close(os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600))
    except FileExistsError:
        return False
    return True


def _write_something(connection: apsw.Connection, schema: int | None) -> None:
    """Give a new database its schema, and write something to an old one.

    SQLite silently opens a file or log read-only if it is not writable, even briefly. Every later write on that
    connection would then fail.
    """
    connection.execute("BEGIN IMMEDIATE")
    try:
        if schema is None:
            create(connection)
        else:
            connection.execute("UPDATE meta SET floor = floor" if schema in (1, 2) else TOUCH)
        connection.execute("COMMIT")
    finally:
        if connection.in_transaction:
            connection.execute("ROLLBACK")


def sync_folder(folder: Path) -> None:
    """Make the names in `folder` durable."""
    if not hasattr(os, "O_DIRECTORY"):
        return  # Windows cannot open a folder to flush it
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
