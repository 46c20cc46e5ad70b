"""The connections of one store: a few sessions that reconnect and retry, and one that listens for writes."""

from __future__ import annotations

import logging
import os
import queue
import secrets
import threading
import time
from contextlib import closing
from typing import TYPE_CHECKING, TypeVar

import psycopg

from converge.core.errors import OutcomeUnknown, StoreError, StoreUnavailable
from converge.extensions.storage.postgres._connection import Connection, Row, lock_timeout_ms
from converge.extensions.storage.postgres._failures import is_outage, retry_pauses, store_error, was_rolled_back
from converge.extensions.storage.postgres._listener import Listener
from converge.extensions.storage.postgres._schema import MIGRATIONS, format_of, migrate, statement

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from converge.core.store import Notices
    from converge.extensions.storage.postgres._address import Address

__all__ = ["Server"]

_SESSIONS = 4
_T = TypeVar("_T")
_log = logging.getLogger(__name__)


class _Session:
    """Makes one call at a time, on one connection after the other. Its id and a number name each of its writes."""

    def __init__(self) -> None:
        self.id, self.number = secrets.randbits(63), 0
        self.connection: Connection | None = None

    def disconnect(self) -> None:
        connection, self.connection = self.connection, None
        if connection is not None:
            connection.close()


class Server:
    """The server at `address`. With `create`, a missing store is created in format 1. Thread-safe."""

    def __init__(self, address: Address, listen_at: Address | None, timeout_sec: float, *, create: bool) -> None:
        self._address, self._timeout_sec = address, timeout_sec
        self._process, self._closed = os.getpid(), threading.Event()
        self._lock = threading.Lock()
        self.reconnects = 0
        self._has_warned_of_polling = False
        self._primary: tuple[str, str] | None = None  # its host, and when it started
        self._idle: queue.LifoQueue[_Session] = queue.LifoQueue()  # so that only overlapping calls connect again
        for _ in range(_SESSIONS):
            self._idle.put(session := _Session())
        try:
            session.connection = self._connect()
            self.format = migrate(session.connection, address, 1 if create else 0)  # as last seen
        except BaseException as error:
            session.disconnect()
            if isinstance(error, psycopg.Error):
                raise store_error(address, error) from error
            raise
        can_listen = listen_at is not None or not session.connection.is_pooled
        self._listener = Listener(listen_at or address, timeout_sec) if can_listen else None
        if not self.format:
            _log.warning("%s: there is no store here yet; it is empty until the first write", address)

    def has_format(self, number: int) -> bool:
        """Whether the store has at least this format. Asks the server until it has."""
        if self.format < number:
            found = self._call(lambda connection, _: format_of(connection, self._address))
            self.format = max(self.format, found)
        return self.format >= number

    def read(self, query: str, values: Sequence[bytes | int] = (), *, needs: int = 1) -> list[Row]:
        """The rows of a statement that is safe to repeat; none while the store is below the format that it `needs`."""
        if not self.has_format(needs):
            return []
        text = statement(query, self._address.schema)
        return self._call(lambda connection, _: connection.execute(text, values))

    def write(self, query: str, values: Sequence[bytes | int]) -> list[Row]:
        """Migrate the store if needed, and return the rows of a write.

        It gets three more values: the lock timeout, and the session's id and a number, which identify a repeat.
        """
        if self.format < len(MIGRATIONS):
            self.format = self._call(lambda connection, _: migrate(connection, self._address, len(MIGRATIONS)))
        text, values = statement(query, self._address.schema), (*values, lock_timeout_ms(self._timeout_sec))
        return self._call(
            lambda connection, session: connection.execute(text, (*values, session.id, session.number)), writes=True
        )

    def _call(self, work: Callable[[Connection, _Session], _T], *, writes: bool = False) -> _T:
        """Run `work` in a free session, and repeat it on a new connection until the timeout."""
        self.require_usable()
        try:
            session = self._idle.get(timeout=self._timeout_sec)
        except queue.Empty:
            raise StoreUnavailable(f"{self._address}: timed out after {self._timeout_sec:g} s") from None
        try:
            session.number += 1
            return self._retry(session, work, writes=writes)
        except BaseException:
            session.disconnect()  # after a Ctrl-C, it may be in the middle of the statement
            raise
        finally:
            self._idle.put(session)
            if self._closed.is_set():
                self.close()

    def _retry(self, session: _Session, work: Callable[[Connection, _Session], _T], *, writes: bool) -> _T:
        pauses, may_be_stored, deadline = retry_pauses(), False, None
        while True:
            try:
                if session.connection is None:
                    session.connection = self._connect()
                return work(session.connection, session)
            except psycopg.Error as error:
                may_be_stored |= writes and session.connection is not None and not was_rolled_back(error)
                session.disconnect()
                self.reconnects += is_outage(error)
                deadline = deadline or time.monotonic() + self._timeout_sec
                if is_outage(error) and time.monotonic() < deadline and not self._closed.wait(next(pauses)):
                    _log.debug("%s: reconnecting after: %s", self._address, error)
                    continue
                if may_be_stored:
                    raise OutcomeUnknown(
                        f"{store_error(self._address, error)}; the write may or may not be stored"
                    ) from error
                raise store_error(self._address, error) from error

    def maintain(self, command: str) -> None:
        """Run a command that may take long, on a connection of its own."""
        self.require_usable()
        try:
            with closing(self._connect()) as connection:
                connection.timeout_sec = None
                connection.script(statement(command, self._address.schema))
        except psycopg.Error as error:
            raise store_error(self._address, error) from error

    def notices(self, prefix: bytes) -> Notices | None:
        """Signals of the writes from now on; None behind a pooler, where LISTEN would stay on a shared backend."""
        self.require_usable()
        if self._listener is not None:
            return self._listener.notices(prefix)
        if not self._has_warned_of_polling:
            self._has_warned_of_polling = True
            _log.warning("%s is a pooler, so the store is polled; set listen_url to the direct URL", self._address)
        return None

    def close(self) -> None:
        """Close all connections; those in use when their calls end."""
        if os.getpid() != self._process:
            return  # a forked child must not touch its parent's connections
        self._closed.set()
        if self._listener is not None:
            self._listener.close()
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

    def _connect(self) -> Connection:
        connection = Connection(self._address.parameters, self._timeout_sec)
        with self._lock:
            before, self._primary = self._primary, (connection.host, connection.server_started_at)
        if before is not None and before[1] != connection.server_started_at:
            if before[0] == connection.host:
                _log.warning("%s: the server at %s has restarted or failed over", self._address, connection.host)
            else:
                _log.warning("%s: failed over from %s to %s", self._address, before[0], connection.host)
        return connection
