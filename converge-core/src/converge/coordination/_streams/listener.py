"""Listening to a store's notices of pages and of tasks, so that readers need not poll a silent stream.

The gain is the delay of the first token in benchmarks/chat_race.py.
"""

import asyncio
import logging
import threading
import weakref
from contextlib import ExitStack, suppress
from contextvars import Context
from typing import Final
lazy from collections.abc import Callable

from converge.core._store.task_layout import PREFIX, STREAM
lazy from converge.core.store import Notices, VersionedStore

_IDLE_CHECK_SEC: Final = 1.0  # a reader that has got items soon comes back, and opening takes a thread
_log = logging.getLogger(__name__)


class WriteListener:
    """Calls `on_write` with `STREAM` or `PREFIX` after a page or a task may have been written. Use it from one loop.

    It closes once it has been idle for a second or two. Refer to it weakly: the event loop holds it, and so releases
    the notices when the loop closes. A task in its place would be left pending by `run_until_complete`.
    """

    def __init__(self, store: VersionedStore, on_write: Callable[[str], None], is_needed: Callable[[], bool]) -> None:
        self.is_listening = False
        """False while the notices are being opened, if the store or the loop cannot have any, and once closed."""
        self.is_closed = False
        self._loop = asyncio.get_running_loop()
        self._on_write = on_write
        self._is_needed = is_needed
        self._notices: dict[str, Notices] = {}  # by prefix
        self._watched: dict[str, int] = {}  # the descriptors for which the loop waits, by prefix
        self._was_used = False  # since the last check
        self._opened = ExitStack()
        self._close_notices = weakref.finalize(self, self._opened.close)
        self._close_notices.atexit = False
        _start_thread(lambda: self._open_notices(store))  # it may wait for a connection, and the first read must not

    def expect_writes(self) -> None:
        """Report the next write of each kind. Call it before a poll: that poll covers the writes so far."""
        self._was_used = True
        if not self.is_listening:
            return
        try:
            for prefix in self._notices.keys() - self._watched.keys():
                notices = self._notices[prefix]
                notices.clear()
                self._loop.add_reader(notices.fileno(), self._report_write, prefix)
                self._watched[prefix] = notices.fileno()
        except (NotImplementedError, OSError, ValueError) as error:  # the usual loop of Windows has no `add_reader`
            _log.debug("cannot wait for notices, so streams are polled: %r", error)
            self._stop_listening()

    def _open_notices(self, store: VersionedStore) -> None:
        """Open the notices of both kinds, and hand them to the loop. It blocks."""
        opened: dict[str, Notices] = {}
        try:
            for prefix in (STREAM, PREFIX):
                notices = store.notices_under(prefix)
                if notices is None:
                    break
                self._opened.callback(notices.close)
                if not notices.is_after_commit:  # one poll for each notice could come too early
                    break
                opened[prefix] = notices
        except Exception as error:  # noqa: BLE001  # if the store is down or closed, the poll tells the readers
            _log.debug("cannot open notices, so streams are polled: %r", error)
        if PREFIX not in opened:
            opened.clear()
            self._close_notices()
        with suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(self._start_listening, opened, context=Context())

    def _start_listening(self, notices: dict[str, Notices]) -> None:
        self._notices = notices
        self.is_listening = bool(notices)
        self._loop.call_later(_IDLE_CHECK_SEC, self._close_if_idle)
        for prefix in notices:  # for the writes while nobody listened
            self._on_write(prefix)

    def _report_write(self, prefix: str) -> None:
        self._loop.remove_reader(self._watched.pop(prefix))  # more notices say nothing new until the next poll
        self._on_write(prefix)

    def _close_if_idle(self) -> None:
        if self._was_used or self._is_needed():
            self._was_used = False
            self._loop.call_later(_IDLE_CHECK_SEC, self._close_if_idle)
        else:
            self.is_closed = True
            self._stop_listening()

    def _stop_listening(self) -> None:
        self.is_listening = False
        for descriptor in self._watched.values():
            self._loop.remove_reader(descriptor)
        self._watched.clear()
        if self._close_notices.detach() is not None:
            _start_thread(self._opened.close)  # closing the notices of a file blocks for 10 to 20 ms


def _start_thread(work: Callable[[], None]) -> None:
    try:
        threading.Thread(target=work, name="converge-stream", daemon=True).start()
    except RuntimeError:  # no thread is left, or the interpreter is exiting
        work()
