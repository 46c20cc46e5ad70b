"""The connections of one store: a few sessions that reconnect and retry, and one that listens for writes."""

from __future__ import annotations

import itertools
import logging
import os
import queue
import random
import secrets
import selectors
import socket
import threading
import time
from functools import cached_property
from typing import TYPE_CHECKING, Any, TypeVar

import psycopg
from psycopg import errors
from psycopg.conninfo import make_conninfo

from converge.core.clock import backoff
from converge.core.errors import OutcomeUnknown, StoreError, StoreUnavailable
from converge.core.store import Notifier
from converge.extensions.storage.postgres._schema import migrate, statement

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from psycopg.abc import PQGen

    from converge.core.store import Notices
    from converge.extensions.storage.postgres._address import Address

__all__ = ["Server"]

_SESSIONS = 4
_FIRST_PAUSE_SEC, _MAX_PAUSE_SEC = 0.02, 1.0
# Whatever the defaults of the database are. Plans are kept, and one made for a table that was small must not scan it.
_SETTINGS = """
SET default_transaction_isolation = 'read committed';
SET plan_cache_mode = force_generic_plan; SET enable_seqscan = off; SET enable_bitmapscan = off; SET jit = off;
SET max_parallel_workers_per_gather = 0; SET statement_timeout = 0; SET lock_timeout = {timeout_ms};
SELECT set_config('synchronous_commit', 'on', false) WHERE current_setting('synchronous_commit') = 'off'
"""
_HINTS = {
    "not support SSL": "A remote server must use TLS; on a network that you trust, add ?sslmode=disable to the url",
    "certificate": "Name the authority that signed the server's certificate: add ?sslrootcert=ca.pem to the url",
    "password": 'Set PGPASSWORD, or name another variable in [store]: password = { env = "NAME" }',
    "permission denied for database": "Let the user own the schema, or GRANT CREATE ON DATABASE to it",
}
_T = TypeVar("_T")
_Row = tuple[Any, ...]
_log = logging.getLogger(__name__)


class _Connection(psycopg.Connection[_Row]):
    """A connection that gives up on a silent server. TCP does not notice one that hangs, or a proxy before it."""

    timeout_sec: float | None = None

    @cached_property
    def writer(self) -> psycopg.Cursor[_Row]:
        """The cursor of all writes: it keeps the adapters of their arrays, which are costly to set up."""
        return self.cursor()

    def wait(self, gen: PQGen[_T], interval: float = 0.1, timeout: float | None = None) -> _T:
        return super().wait(gen, interval, self.timeout_sec if timeout is None else timeout)


class _Session:
    """Makes one call at a time, on one connection after the other. Its id and a number name each of its writes."""

    def __init__(self) -> None:
        self.id, self.numbers = secrets.randbits(63), itertools.count(1)
        self.connection: _Connection | None = None

    def disconnect(self) -> None:
        connection, self.connection = self.connection, None
        if connection is not None:
            connection.close()


class Server:
    """The server at `address`, with the store's schema created or migrated. Thread-safe."""

    def __init__(self, address: Address, timeout_sec: float) -> None:
        self._address, self._timeout_sec = address, timeout_sec
        self._process, self._closed = os.getpid(), threading.Event()
        self._lock = threading.Lock()
        self.reconnects = 0
        self._notifier = Notifier()
        self._stop_listener: socket.socket | None = None
        self._listening = threading.Event()
        self._idle: queue.LifoQueue[_Session] = queue.LifoQueue()  # so that only overlapping calls connect again
        for _ in range(_SESSIONS):
            self._idle.put(session := _Session())
        try:
            session.connection = self._connect()
            migrate(session.connection, address.schema, str(address))
        except BaseException as error:
            session.disconnect()
            if isinstance(error, psycopg.Error):
                raise self._error(error) from error
            raise

    def execute(self, query: bytes, values: Sequence[object] = (), *, writes: bool = False) -> list[_Row]:
        """The rows of one statement, repeated on a new connection until the timeout.

        One that `writes` gets two more values, the session's id and a number, by which the server recognises a repeat.
        """
        self.require_usable()
        try:
            session = self._idle.get(timeout=self._timeout_sec)
        except queue.Empty:
            raise StoreUnavailable(f"{self._address}: timed out after {self._timeout_sec:g} s") from None
        try:
            if writes:
                values = (*values, session.id, next(session.numbers))
            return self._retry(session, query, values, writes=writes)
        except BaseException:
            session.disconnect()  # after a Ctrl-C, it may be in the middle of the statement
            raise
        finally:
            self._idle.put(session)
            if self._closed.is_set():
                self.close()

    def _retry(self, session: _Session, query: bytes, values: Sequence[object], *, writes: bool) -> list[_Row]:
        pauses, may_be_stored, deadline = _pauses(), False, None
        while True:
            try:
                if session.connection is None:
                    session.connection = self._connect()
                cursor = session.connection.writer if writes else session.connection.cursor()
                return cursor.execute(query, values, prepare=True, binary=True).fetchall()
            except psycopg.Error as error:
                may_be_stored |= writes and session.connection is not None and not _was_rolled_back(error)
                session.disconnect()
                self.reconnects += _is_outage(error)
                deadline = deadline or time.monotonic() + self._timeout_sec
                if _is_outage(error) and time.monotonic() < deadline and not self._closed.wait(next(pauses)):
                    _log.debug("%s: reconnecting after: %s", self._address, error)
                    continue
                if may_be_stored:
                    raise OutcomeUnknown(f"{self._error(error)}; the write may or may not be stored") from error
                raise self._error(error) from error

    def maintain(self, command: bytes) -> None:
        """Run a command that may take long, on a connection of its own."""
        self.require_usable()
        try:
            with self._connect() as connection:
                connection.timeout_sec = None
                connection.execute(command)
        except psycopg.Error as error:
            raise self._error(error) from error

    def notices(self) -> Notices:
        """Signals of the writes from now on. The first call starts a thread that listens until `close`."""
        self.require_usable()
        with self._lock:
            if self._stop_listener is None and not self._closed.is_set():
                self._stop_listener, stop = socket.socketpair()
                threading.Thread(target=self._listen, args=(stop,), name="converge-postgres", daemon=True).start()
        self._listening.wait(_MAX_PAUSE_SEC)  # if it takes longer, it signals once it has connected
        return self._notifier.notices()

    def _listen(self, stop: socket.socket) -> None:
        pauses = _pauses()
        with stop:
            while not self._closed.is_set():
                try:
                    with self._connect() as connection, selectors.DefaultSelector() as selector:
                        connection.execute(statement("LISTEN {schema}", self._address.schema))
                        self._notifier.notify()  # for the writes while nobody listened
                        self._listening.set()
                        pauses = _pauses()
                        selector.register(stop, selectors.EVENT_READ)
                        selector.register(connection.fileno(), selectors.EVENT_READ)
                        while selector.select() and not self._closed.is_set():
                            if [*connection.notifies(timeout=0)]:
                                self._notifier.notify()
                except (psycopg.Error, OSError) as error:
                    _log.info("%s: not listening for writes, trying again: %s", self._address, error)
                    self._closed.wait(next(pauses))

    def close(self) -> None:
        """Close all connections; those in use when their calls end."""
        if os.getpid() != self._process:
            return  # a forked child must not touch its parent's connections
        with self._lock:
            self._closed.set()
            if self._stop_listener is not None:
                self._stop_listener.close()
        while True:
            try:
                self._idle.get_nowait().disconnect()
            except queue.Empty:
                return

    def require_usable(self) -> None:
        """Raise `StoreError` after `close`, and in a forked child."""
        if os.getpid() != self._process:
            raise StoreError(f"{self._address}: this store was opened before a fork; open it again in the child")
        if self._closed.is_set():
            raise StoreError(f"{self._address}: this store is closed; open it again")

    def _connect(self) -> _Connection:
        connection = _Connection.connect(make_conninfo(**self._address.parameters), autocommit=True)
        connection.timeout_sec = self._timeout_sec
        try:
            connection.execute(_SETTINGS.format(timeout_ms=int(self._timeout_sec * 1000 / 2)))
        except BaseException:
            connection.close()
            raise
        return connection

    def _error(self, error: psycopg.Error) -> StoreError:
        reason = error.diag.message_primary or " ".join(str(error).partition("\n")[0].split())
        hints = [hint for words, hint in _HINTS.items() if words in reason]
        kind = StoreUnavailable if _is_outage(error) else StoreError
        return kind(f"{self._address}: {'. '.join([reason, *hints[-1:]])}")


def _pauses() -> Iterator[float]:
    """Exponential backoff with jitter, so that all hosts do not reconnect at the same instant."""
    for failures in itertools.count(1):
        pause = backoff(failures, _MAX_PAUSE_SEC, first=_FIRST_PAUSE_SEC)
        yield random.uniform(pause / 2, pause)  # noqa: S311  # not a secret


def _is_outage(error: psycopg.Error) -> bool:
    """Whether a new connection may succeed. Class 08 is a connection error, 57 an intervention such as a shutdown."""
    if error.sqlstate is None:
        return isinstance(error, psycopg.OperationalError)
    return error.sqlstate[:2] in ("08", "57") or isinstance(
        error, errors.LockNotAvailable | errors.ReadOnlySqlTransaction
    )


def _was_rolled_back(error: psycopg.Error) -> bool:
    """Whether the server reports that a write failed before its first commit: in the call, or in `apply`."""
    return isinstance(error, psycopg.ProgrammingError) or "apply(" in (error.diag.context or "")
