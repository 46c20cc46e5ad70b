"""The thread that listens for writes, and signals those who wait for their keys."""

from __future__ import annotations

import logging
import os
import selectors
import socket
import threading
from contextlib import closing, suppress
from typing import TYPE_CHECKING

import psycopg

from converge.core.store import Notifier
from converge.extensions.storage.postgres._connection import Connection
from converge.extensions.storage.postgres._failures import MAX_PAUSE_SEC, is_full, retry_pauses, store_error
from converge.extensions.storage.postgres._schema import FAMILY_BYTES, statement

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from converge.core.store import Notices
    from converge.extensions.storage.postgres._address import Address

__all__ = ["Listener", "payload"]

_MAX_FAMILIES = 100  # a payload has at most 8,000 bytes
_FULL_PAUSE_SEC = 5.0  # before it asks a full server again
_POLL_SEC = 0.05
_log = logging.getLogger(__name__)


def payload(keys: Iterable[bytes]) -> bytes:
    """Return the notification for a write of `keys`. An empty one stands for any key."""
    families = {key[:FAMILY_BYTES] for key in keys}
    return b"".join(map(_tag, families)) if len(families) <= _MAX_FAMILIES else b""


class Listener:
    """Listens at `address` from the first call of `notices` until `close`. Thread-safe.

    While the server has no connection for it, it calls `on_refused` and signals at short intervals instead.
    """

    def __init__(self, address: Address, timeout_sec: float, on_refused: Callable[[psycopg.Error], None]) -> None:
        self._address, self._timeout_sec = address, timeout_sec
        self._on_refused = on_refused
        self._is_listening = False
        self._lock, self._process = threading.Lock(), os.getpid()
        self._notifiers: dict[bytes, Notifier] = {}
        self._stop: socket.socket | None = None
        self._has_tried, self._closed = threading.Event(), threading.Event()

    def notices(self, prefix: bytes) -> Notices:
        """Return signals of the writes from now on, for the family of `prefix`."""
        with self._lock:
            notifier = self._notifiers.setdefault(_tag(prefix[:FAMILY_BYTES]), Notifier())
            if self._stop is None and not self._closed.is_set():
                self._stop, stop = socket.socketpair()
                threading.Thread(target=self._run, args=(stop,), name="converge-postgres", daemon=True).start()
        self._has_tried.wait(MAX_PAUSE_SEC)  # if it takes longer, it signals once it has connected
        return notifier.notices()

    def give_way(self) -> None:
        """Disconnect for a while, because calls need the place on the server."""
        with self._lock, suppress(OSError):
            if self._is_listening and self._stop is not None:
                self._is_listening = False
                self._stop.send(b"!")

    def close(self) -> None:
        """Stop listening."""
        with self._lock:
            self._closed.set()
            if self._stop is not None:
                with suppress(OSError), self._stop:
                    self._stop.shutdown(socket.SHUT_RDWR)  # closing is not enough while a forked child has a copy

    def _run(self, stop: socket.socket) -> None:
        pauses = retry_pauses()
        with stop:
            while self._is_wanted():
                try:
                    with closing(Connection(self._address.parameters, self._timeout_sec)) as connection:
                        connection.script(statement("LISTEN {schema}", self._address.schema))
                        pauses = retry_pauses()
                        self._listen(connection, stop)
                    self._poll()
                except (psycopg.Error, OSError) as error:
                    if isinstance(error, psycopg.Error) and is_full(error):
                        self._on_refused(error)
                        self._has_tried.set()
                        self._poll()
                        continue
                    level = logging.INFO if self._has_tried.is_set() else logging.WARNING  # the URL may be wrong
                    reason = store_error(self._address, error) if isinstance(error, psycopg.Error) else error
                    _log.log(level, "not listening for writes, trying again: %s", reason)
                    self._has_tried.set()
                    self._closed.wait(next(pauses))
        if os.getpid() != self._process:
            threading.Event().wait()  # `threading` has forgotten this greenlet, and would fail at its end

    def _listen(self, connection: Connection, stop: socket.socket) -> None:
        self._signal(b"")  # for the writes while nobody listened
        self._is_listening = True
        self._has_tried.set()
        with selectors.DefaultSelector() as selector:
            selector.register(stop, selectors.EVENT_READ)
            selector.register(connection.fileno(), selectors.EVENT_READ)
            try:
                while (ready := selector.select()) and self._is_wanted():
                    if any(key.fileobj is stop for key, _ in ready):
                        stop.recv(1024)
                        return
                    for tags in {*connection.notifications()}:
                        self._signal(tags)
            finally:
                self._is_listening = False

    def _poll(self) -> None:
        for _ in range(int(_FULL_PAUSE_SEC / _POLL_SEC)):
            if not self._is_wanted() or self._closed.wait(_POLL_SEC):
                return
            self._signal(b"")

    def _is_wanted(self) -> bool:
        return not self._closed.is_set() and os.getpid() == self._process  # under gevent, this thread survives a fork

    def _signal(self, tags: bytes) -> None:
        for tag, notifier in self._notifiers.copy().items():
            if not tags or tag in tags:
                notifier.notify()


def _tag(family: bytes) -> bytes:
    return b"," + family.hex().encode()
