"""Saves the answers that no client has read to their end, before retention deletes their tasks."""

import asyncio
import logging
from contextvars import Context
from typing import Final

lazy from converge.chat._answer import Answer
lazy from converge.chat._thread import Thread

# Tasks are kept for days, so a turn that waits long for a person is checked seldom.
_FIRST_PAUSE_SEC: Final = 10.0
_MAX_PAUSE_SEC: Final = 600.0
_log = logging.getLogger("converge.chat")


class Archiver:
    """Watches the open answers that this process has served. After a restart, a thread's next request saves them."""

    def __init__(self) -> None:
        self._watches: dict[str, asyncio.Task[None]] = {}  # by the id of the answer

    def watch(self, thread: Thread, answer: Answer) -> None:
        """Make sure that this answer is saved when it has ended."""
        if answer.is_open and answer.id not in self._watches:
            # An empty context, or the watch would keep the request's variables alive.
            self._watches[answer.id] = asyncio.create_task(self._watch(thread, answer.id), context=Context())

    async def _watch(self, thread: Thread, answer_id: str) -> None:
        pause = _FIRST_PAUSE_SEC
        is_open = True
        try:
            while is_open:
                await asyncio.sleep(pause)
                if answer_id in thread.archived_ids:  # as usual, since the response has read it to its end
                    return
                pause = min(2 * pause, _MAX_PAUSE_SEC)
                try:
                    is_open = answer_id in await asyncio.to_thread(thread.archive)
                except ConnectionError as error:
                    _log.warning("the answer of task %s will be saved when the store is back: %s", answer_id, error)
        except Exception:  # noqa: BLE001  # nobody awaits this task
            _log.exception("could not save the answer of task %s; its thread's next request tries again", answer_id)
        finally:
            del self._watches[answer_id]
