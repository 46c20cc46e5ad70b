"""Counts how often the process has died while an agent handled a message."""

import logging
import time
from typing import Any
lazy from collections.abc import Awaitable, Callable, Iterable, Sequence

from converge.runtime.dead_letters import _digest
lazy from converge.core.message import Message
lazy from converge.core.store import Store

MAX_CRASHES = 3
"""A message becomes a dead letter when the process has died that often while it was shown alone."""

_MAX_COUNTED = 1024
_log = logging.getLogger("converge.runtime.loop")  # the public name that users configure


class CrashRecord:
    """The record `deliveries:<agent id>`, for an agent, from its start to its stop, on a transport that redelivers.

    It is written before the first message and deleted by the stop, so a start that finds it follows a crash. Only then
    is each delivery counted in it beforehand, for the messages that are old enough to have been the cause. The count is
    removed if the process survives. Store errors are logged, and the message is shown all the same.
    """

    def __init__(self, agent_id: str, store: Store | None, on_store: Callable[..., Awaitable[Any]]) -> None:
        self._key = f"deliveries:{agent_id}"
        self._store = store
        self._on_store = on_store
        self._counts: dict[str, int] = {}  # by digest
        self._is_open = self._is_stored = False
        self._started_ms: float | None = None  # only after a crash

    async def open(self) -> None:
        """Read what the agent has left before this start."""
        if self._store is None:
            return
        self._is_open = True
        match await self._on_store(self._store.get, self._key):
            case {"counts": dict(counts)}:
                self._counts = dict([*counts.items()][-_MAX_COUNTED:])
                self._is_stored, self._started_ms = True, time.time() * 1000

    async def close(self) -> None:
        """Record a proper stop."""
        if self._store is not None and self._is_stored:
            await self._on_store(self._store.delete, self._key)

    def is_suspect(self, message: Message) -> bool:
        """Return whether `message` may have killed the agent before this start."""
        return self._started_ms is not None and (message.timestamp <= self._started_ms or self.count(message) > 0)

    def must_record(self, messages: Sequence[Message]) -> bool:
        """Return whether `begin` has to be called before `messages` are shown."""
        return self._is_open and (not self._is_stored or self.is_suspect(messages[0]))

    def count(self, message: Message) -> int:
        """Return how many deliveries of `message` have not ended."""
        return self._counts.get(_digest(message), 0)

    async def begin(self, message: Message) -> None:
        """Record that `message` is about to be shown."""
        if self.is_suspect(message):
            self._counts[_digest(message)] = self.count(message) + 1
        self._is_stored = True
        await self._save()

    async def survived(self, messages: Iterable[Message]) -> None:
        """Remove the counts of `messages`."""
        if self._counts and [each for each in messages if self._counts.pop(_digest(each), 0)]:
            await self._save()

    async def _save(self) -> None:
        assert self._store is not None  # otherwise it is not open
        record: Any = {"counts": {**self._counts}, "since": time.time()}
        try:
            await self._on_store(self._store.put, self._key, record)
        except Exception:  # noqa: BLE001  # whatever a store raises, the agent goes on
            _log.exception("failed to write %r; a crash may not be counted", self._key)
