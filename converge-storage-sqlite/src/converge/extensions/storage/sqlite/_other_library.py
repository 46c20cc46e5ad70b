"""Keeps Python's `sqlite3` and a store from having the same file open in one process.

The store uses the copy of SQLite in apsw. POSIX locks belong to the process, so two copies neither see nor keep each
other's locks: one deletes the log while the other writes to it (sqlite.org/howtocorrupt.html, section 2.2.1).

- `sqlite3` comes second: an audit hook sees the connection before it opens. It is refused while a run uses the store.
  Otherwise the store disconnects, and connects again for its next operation.
- The store comes second, or connects again: `require_no_sqlite3` looks for the file among the open descriptors. So it
  also finds connections of other threads, and those that are older than this module.

A read-only connection cannot delete the log, and only gets a warning.
"""

import gc
import logging
import os
import sys
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import parse_qsl, unquote, urlsplit
lazy import sqlite3

import apsw

from converge.core.errors import StoreError
from converge.extensions.storage.sqlite._base import databases

try:
    import fcntl
except ModuleNotFoundError:  # on Windows, a lock belongs to its handle
    _HAS_POSIX_LOCKS = False
else:
    _HAS_POSIX_LOCKS = True

_DANGER = "two SQLite libraries in one process drop each other's locks, which can lose data"
_PROBE_VFS = "converge-probe"
_log = logging.getLogger("converge.extensions.storage.sqlite")


class _Target(NamedTuple):
    """What a call of `sqlite3.connect` opens."""

    path: str
    can_write: bool


@cache
def watch_sqlite3() -> None:
    """Install the audit hook, once. It slows every audited call a little, so not before a store is opened."""
    if _HAS_POSIX_LOCKS:
        sys.addaudithook(_audit)


def require_no_sqlite3(real: Path, shown: Path) -> None:
    """Raise `StoreError` if `sqlite3` has the file `real` open for writing. Call it before the store connects."""
    if not _HAS_POSIX_LOCKS or "_sqlite3" not in sys.modules:
        return
    if not _access_modes(real) or _is_open_in_apsw(real) or _is_same_library():
        return
    gc.collect()  # a connection that nothing refers to stays open until it is collected
    modes = _access_modes(real)
    if os.O_RDWR in modes:
        raise _refusal(shown, "has this file open, so the store cannot use it")
    if modes:
        _warn_of_reader(shown)


def _audit(event: str, arguments: tuple[Any, ...]) -> None:
    if event == "sqlite3.connect":
        _before_connect(arguments[0])


def _before_connect(name: str | bytes | os.PathLike[str]) -> None:
    """Disconnect the stores of the file that `sqlite3` is about to open. Raises `StoreError` if one is in use."""
    target = _target_of(name)
    if target is None:
        return
    for database in list(databases):
        is_at_risk = _is_same_file(target.path, database._real) and not _is_same_library()
        if not is_at_risk or database.make_way():
            continue
        if target.can_write:
            raise _refusal(database.path, "cannot open this file while Converge uses it as its store")
        _warn_of_reader(database.path)


def _target_of(name: str | bytes | os.PathLike[str]) -> _Target | None:
    """Return what `sqlite3.connect(name)` opens, or None if that is no file."""
    try:
        text = os.fsdecode(name)
        uri = urlsplit(text) if text.startswith("file:") else None
    except TypeError, ValueError:  # `sqlite3` reports a bad name itself
        return None
    if uri is None:
        return _Target(text, can_write=True)
    options = dict(parse_qsl(uri.query))
    if options.get("mode") == "memory":
        return None
    is_immutable = options.get("immutable", "").lower() in ("1", "true", "yes", "on")
    is_read_only = is_immutable or options.get("mode") == "ro"
    return _Target(unquote(uri.path), can_write=not is_read_only)


def _is_same_file(path: str, real: Path) -> bool:
    try:
        return real.samefile(path)
    except OSError, ValueError:  # such as ":memory:", or a new file
        return False


def _access_modes(real: Path) -> set[int]:
    """Return the modes, such as `os.O_RDWR`, in which this process has the file open."""
    try:
        wanted = real.stat()
        descriptors = [int(entry.name) for entry in Path("/dev/fd").iterdir()]
    except OSError:  # a new store, or a system that does not list them
        return set()
    modes = set()
    for descriptor in descriptors:
        with suppress(OSError):  # closed meanwhile
            if os.path.samestat(os.fstat(descriptor), wanted):
                modes.add(fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE)
    return modes


def _is_open_in_apsw(real: Path) -> bool:
    """Return whether the descriptors may be apsw's own. Another store that has the file was checked already."""
    for connection in apsw.connections():
        try:
            if _is_same_file(connection.filename, real):
                return True
        except apsw.ConnectionClosedError:
            continue
        except apsw.ThreadingViolationError:  # it gives no name while another thread uses it
            return True
    return False


@cache
def _is_same_library() -> bool:
    """Return whether `sqlite3` and apsw share one SQLite, as those of conda-forge do. Then nothing can go wrong."""
    probe = apsw.VFS(_PROBE_VFS, "")  # only the library of apsw knows it
    try:
        sqlite3.connect(f"file:probe?mode=memory&vfs={_PROBE_VFS}", uri=True).close()
    except sqlite3.OperationalError:
        return False
    finally:
        probe.unregister()
    return True


def _refusal(shown: Path, problem: str) -> StoreError:
    remedy = "Give your database a file of its own; to inspect the store, connect and close between runs"
    return StoreError(f"{shown}: Python's sqlite3 {problem}: {_DANGER}. {remedy}")


@cache  # once for each file, as a program may connect for every request
def _warn_of_reader(shown: Path) -> None:
    remedy = "Read the store from another process, and give your database a file of its own"
    _log.warning("%s: Python's sqlite3 reads this file while Converge uses it: %s. %s", shown, _DANGER, remedy)
