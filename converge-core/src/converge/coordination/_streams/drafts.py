"""Passing a model's text to the readers of a chat before it is stored.

A *draft* is the next page of a stream, as far as it is filled. Each draft replaces the one before, so a lost one does
no harm. The gains are the delay of a token and the durable writes in benchmarks/chat_race.py.

Drafted text is stored within 2 s, and before any other item. Readers that get no drafts see it in such steps: a web
server behind PgBouncer without `listen_url` whose worker can listen, and a second tab on another web server while the
first tab's server runs the task itself.

If a new message stops the answer, the thread has all of its text, but the model's history may lack the last words.

A draft reaches a reader on the same event loop, or through PostgreSQL's `LISTEN`. Without either, the text is stored
every 50 ms.
"""

import asyncio
import math
from contextlib import suppress
from contextvars import Context
from functools import partial
from typing import Final, NamedTuple
lazy from collections.abc import Callable

from converge.core._lineage import digest
from converge.core.plain import repack, unpack_own
lazy from converge.coordination.task_manager import TaskManager
lazy from converge.core.plain import Plain
lazy from converge.core.store import VersionedStore

MAX_DRAFT_BYTES: Final = 4_800  # of its items; with its other fields, it fits the limit of `VersionedStore.announce`
# The more streams write, the longer their tokens are gathered. A lone stream need not wait, and 20 wait the longest.
_GATHER_SEC_PER_STREAM: Final = 0.0025
_MAX_GATHER_SEC: Final = 0.05


class Draft(NamedTuple):
    """The first `items` of `batch`. The attempt will store that batch after the first `pages_before` of its stream."""

    attempt: int
    claimed_at: float | None
    batch: str
    pages_before: int
    items: list[Plain]

    @property
    def order(self) -> tuple[int, int, int]:
        """A later draft of a stream has a greater value."""
        return self.attempt, self.pages_before, len(self.items)


class _Reader(NamedTuple):
    hear: Callable[[Draft], None]
    has_asked: bool


def channel_of(tasks: TaskManager, task_id: str) -> str | None:
    """Return the channel of a task's drafts. None if it has none, or if this process has not read the task yet."""
    known = tasks._tasks.last_known(task_id)
    if known is None:
        return None
    record, _version = known
    # Any role of a database may listen on any channel, so the name comes from the task's random token.
    return digest("drafts", record.token) if record.token and "in_chat" in record.constraints else None


class DraftExchange:
    """Carries the drafts that one event loop writes or reads. Use it from that loop."""

    def __init__(self, store: VersionedStore) -> None:
        self._loop = asyncio.get_running_loop()
        self._store = store
        self._readers: dict[str, list[_Reader]] = {}  # by channel
        self._writers: set[Callable[[], None]] = set()  # how each writer that has a draft sends it
        self._unsent: set[Callable[[], None]] = set()  # those of them whose draft has grown
        self._sent_at = -math.inf
        self._timer: asyncio.TimerHandle | None = None

    @classmethod
    def of(cls, tasks: TaskManager) -> DraftExchange:
        """Return the exchange of the running event loop. It lasts as long as somebody holds it."""
        return tasks._shared((DraftExchange, asyncio.get_running_loop()), partial(cls, tasks._tasks.store))

    def note_growth(self, send_draft: Callable[[], None]) -> None:
        """Have a writer's `send_draft` called, because its draft has grown.

        The first call for a draft is made at once. Later ones wait for a timer that all writers share, so that each
        send carries several tokens.
        """
        if send_draft not in self._writers:
            self._writers.add(send_draft)
            send_draft()
            return
        self._unsent.add(send_draft)
        if self._timer is not None:
            return
        send_at = self._sent_at + min(len(self._writers) * _GATHER_SEC_PER_STREAM, _MAX_GATHER_SEC)
        if send_at <= self._loop.time():
            self._send_gathered()
        else:
            self._timer = self._loop.call_at(send_at, self._send_gathered, context=Context())

    def note_end(self, send_draft: Callable[[], None]) -> None:
        """Call `send_draft` no more, since its items are about to be stored."""
        self._writers.discard(send_draft)
        self._unsent.discard(send_draft)

    def send(self, channel: str, draft: Draft) -> bool:
        """Pass `draft` to the readers on this event loop, and announce it to other processes through the store.

        Return False if no reader is on this loop and the store cannot announce.
        """
        readers = self._readers.get(channel, [])
        for reader in readers:
            reader.hear(draft)
        # Usually the response to the message is the only reader, and an announcement would double a token's cost.
        if any(reader.has_asked for reader in readers):
            return True
        return self._store.announce(channel, repack([*draft])) or bool(readers)

    def follow(self, channel: str, hear: Callable[[Draft], None], *, has_asked: bool) -> Callable[[], None]:
        """Call `hear` on this event loop with each draft, until the returned function is called.

        A reader `has_asked` if its own request has submitted the task. A draft may come twice, or after a later one.
        """

        def hear_announced(data: bytes) -> None:
            with suppress(RuntimeError):  # the loop is closed
                self._loop.call_soon_threadsafe(hear, Draft(*unpack_own(data)))

        def stop() -> None:
            stop_listening()
            readers.remove(reader)
            if not readers:
                del self._readers[channel]

        reader = _Reader(hear, has_asked)
        readers = self._readers.setdefault(channel, [])
        readers.append(reader)
        stop_listening = self._store.listen(channel, hear_announced)
        return stop

    def _send_gathered(self) -> None:
        self._timer = None
        self._sent_at = self._loop.time()
        while self._unsent:
            send_draft = self._unsent.pop()
            send_draft()
