"""Stops a body that opens a connection, starts or uses a process, asks a model, or writes to an SQLite file."""

import sys
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from functools import partial
from multiprocessing.pool import Pool
from multiprocessing.process import BaseProcess
from typing import Any, Final
lazy from collections.abc import Callable
lazy from types import ModuleType

from converge._backtest.guards.hand_overs import POOL_METHODS
from converge._backtest.guards.origins import Refused, current_origin, refuse
from converge._backtest.guards.patches import wrap

_SOCKET_EVENTS: Final = frozenset({"socket.connect", "socket.sendto", "socket.sendmsg"})
_PROCESS_EVENTS: Final = frozenset(
    {"subprocess.Popen", "os.system", "os.posix_spawn", "os.spawn", "os.exec", "os.fork"}
)
_ACTIONS: Final = {
    **dict.fromkeys(_SOCKET_EVENTS, "opens a connection"),
    **dict.fromkeys(_PROCESS_EVENTS, "starts a process"),
    # converge-llm raises this event, since a model's client may use a connection that a step has left open.
    "converge.model_call": "asks a model",
}


def guard_connections() -> None:
    """Skip each trial whose body does so, and prevent it. Call this after `HandOvers.install`."""
    sys.addaudithook(_refuse_event)
    wrap(BaseProcess, "start", partial(_call_unless_in_body, "starts a process"))  # "spawn" raises no audit event
    use_process = partial(_call_unless_in_body, "gives work to another process")
    wrap(ProcessPoolExecutor, "submit", use_process)
    for name in POOL_METHODS:
        wrap(Pool, name, use_process)  # `ThreadPool` has methods of its own by now
    with suppress(ImportError):  # Python can be built without it
        import sqlite3

        for module in (sqlite3, sqlite3.dbapi2):
            wrap(module, "connect", partial(_connect_sqlite, sqlite3))


def _refuse_event(event: str, _arguments: object) -> None:
    what = _ACTIONS.get(event)
    if what is not None and (origin := current_origin()) is not None:
        refuse(origin, what)


def _call_unless_in_body(what: str, function: Callable[..., object], /, *args: Any, **kwargs: Any) -> object:
    if (origin := current_origin()) is not None:
        refuse(origin, what)
    return function(*args, **kwargs)


def _connect_sqlite(sqlite3: ModuleType, connect: Callable[..., Any], /, *args: Any, **kwargs: Any) -> object:
    """Open a connection that is read-only for bodies, even if an import or the set-up has opened it."""
    if len(args) <= 1:
        kwargs["cached_statements"] = 0  # SQLite does not ask again about a statement that it has prepared
    connection = connect(*args, **kwargs)
    database = str(args[0] if args else kwargs["database"])
    is_in_memory = database == "" or ":memory:" in database or "mode=memory" in database
    if not is_in_memory:
        connection.set_authorizer(partial(_authorize, sqlite3))
    return connection


def _authorize(sqlite3: ModuleType, action: int, table: str, _column: str, schema: str, _trigger: str) -> object:
    changes_rows = action in (sqlite3.SQLITE_INSERT, sqlite3.SQLITE_UPDATE, sqlite3.SQLITE_DELETE)
    # `CREATE TABLE IF NOT EXISTS` asks about the table `sqlite_master`, even if it has nothing to do.
    is_lasting = changes_rows and schema != "temp" and not table.startswith("sqlite_")
    if is_lasting and (origin := current_origin()) is not None:
        with suppress(Refused):  # SQLite raises an error of its own
            refuse(origin, f"writes to the table {table}")
        return sqlite3.SQLITE_DENY
    return sqlite3.SQLITE_OK
