"""Integrity checks and online backups of a database.

Another process can add tables to the file. `converge store copy` leaves those out, and `converge store check` reports
them as damage.
"""

import os
from pathlib import Path
lazy from collections.abc import Iterator

import apsw

from converge.core.errors import StoreCorruption, StoreError
from converge.extensions.storage.sqlite._database_files import sqlite_name, sync_folder
from converge.extensions.storage.sqlite._errors import (
    StoreFileError,
    StoreFormatError,
    again_if_corrupt,
    raise_if_unreadable,
    translated,
    translation,
)
from converge.extensions.storage.sqlite._rows import decode, floor_of, label_of, newest_of
from converge.extensions.storage.sqlite._schema import has_sound_tables
lazy from converge.extensions.storage.sqlite._base import BaseDatabase

_AT_ONCE = 500
_REPORTED = 100
_ODD_KEYS = "SELECT key FROM kv WHERE key < x''"  # non-blob values sort before all blobs
_ROWS = "SELECT key, version, crc, value FROM kv WHERE key > ? ORDER BY key LIMIT ?"
_LABELLED_ROWS = "SELECT key, version, crc, value, lane, rank FROM kv WHERE key > ? ORDER BY key LIMIT ?"
_WRONG_COUNTS = """SELECT 1 FROM (
    SELECT tag, -1 AS present FROM kv WHERE tag IS NOT NULL UNION ALL SELECT tag, present FROM tally
) GROUP BY tag HAVING sum(present) IS NOT 0"""


def problems(database: BaseDatabase) -> Iterator[StoreError]:
    """Yield an error for each problem in the file's structure, indexes, metadata and records.

    Others may write meanwhile: no transaction spans more than one query. Raises `StoreFileError` on a disk read error.
    """
    place = str(database.path)
    if _structure(database) != ["ok"]:
        for found in _structure(database):  # check again: SQLite reports a transient read error as damage
            if found != "ok":
                raise_if_unreadable(database.path)
                yield _damaged_file_error(place, found)
    with database.apart() as connection:
        try:
            is_sound = again_if_corrupt(lambda: has_sound_tables(connection))
            if not is_sound:
                yield _damaged_file_error(place, "its tables are not those of a store")
            floor, newest = again_if_corrupt(lambda: (floor_of(connection), newest_of(connection)))
            if floor > newest:
                yield _damaged_file_error(
                    place, f"it claims to have forgotten deletions up to {floor}, but ends at {newest}"
                )
            yield from _records(place, connection, _LABELLED_ROWS if is_sound and database.has_lanes() else _ROWS)
            if is_sound and database.has_tags() and again_if_corrupt(lambda: connection.execute(_WRONG_COUNTS).get):
                yield _damaged_file_error(place, "its counts of tasks do not match its records")
        except (apsw.NotADBError, apsw.CorruptError, UnicodeDecodeError) as error:
            yield _as_store_error(translation(error, database.path))


def _structure(database: BaseDatabase) -> list[str]:
    """Run SQLite's integrity check on a new connection with an empty cache. Return `["ok"]` if it passes."""
    with database.apart() as connection:
        try:
            return [str(found) for (found,) in connection.execute(f"PRAGMA integrity_check({_REPORTED})").fetchall()]
        except apsw.CorruptError as error:
            return [str(error)]


def back_up(database: BaseDatabase, target: Path) -> None:
    """Write a consistent snapshot of the database. `target` appears only when it is complete and on disk.

    Raises `StoreFileError` if `target` already exists or the copy cannot be written.
    """
    temporary = target.with_name(f".{target.name}.{os.getpid()}-{os.urandom(4).hex()}.new")
    with translated(target):
        try:
            os.close(os.open(temporary, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600))
            with database.apart() as source, translated(target):
                _copy(source, temporary)
            _name(temporary, target)
        finally:
            for left in (temporary, Path(f"{temporary}-journal")):
                left.unlink(missing_ok=True)
        sync_folder(target.parent)


def _copy(source: apsw.Connection, temporary: Path) -> None:
    copy = apsw.Connection(sqlite_name(temporary), flags=apsw.SQLITE_OPEN_READWRITE)
    try:
        copy.pragma("synchronous", "FULL")
        with copy.backup("main", source, "main") as backup:
            backup.step(-1)  # one read transaction, which blocks no writer in WAL mode
    finally:
        copy.close()


def _name(temporary: Path, target: Path) -> None:
    try:
        target.hardlink_to(temporary)  # unlike a rename, it never replaces anything
    except FileExistsError as error:
        raise StoreFileError(str(target), "the file already exists; name another path", error.errno) from error


def _records(place: str, connection: apsw.Connection, query: str) -> Iterator[StoreError]:
    for (key,) in again_if_corrupt(lambda: connection.execute(_ODD_KEYS).fetchall()):
        yield StoreCorruption(repr(key), place, "the key is not a byte string")
    last = b""
    while rows := again_if_corrupt(lambda after=last: connection.execute(query, (after, _AT_ONCE)).fetchall()):  # type: ignore[misc]  # a default binds the loop's value
        for key, *row in rows:
            if not isinstance(key, bytes) or key <= last:
                yield _damaged_file_error(place, "its keys are out of order")
                return  # the walk would never end
            last = key
            try:
                value, _ = decode(place, key.decode(), row[:3])
                if row[3:] and tuple(row[3:]) != label_of(value):
                    yield StoreCorruption(key.decode(), place, "its indexed lane does not match its value")
            except UnicodeDecodeError:
                yield StoreCorruption(repr(key), place, "the key is not UTF-8")
            except StoreCorruption as error:
                yield error


def _damaged_file_error(place: str, what: str) -> StoreFormatError:
    return StoreFormatError(
        place, f"the file is damaged: {what}; copy what can be read to a new store, or restore a backup"
    )


def _as_store_error(error: Exception) -> StoreError:
    """Return `error` if it reports damage. Raise any other error, such as a disk read error."""
    if isinstance(error, StoreFileError) or not isinstance(error, StoreError):
        raise error
    return error
