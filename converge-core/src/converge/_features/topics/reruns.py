"""Warning when code that has published runs again, and publishes again. Its events are then new ones.

Before a task, a step or a tool first publishes to a topic, it attaches a flag to its task, named after its `once_key`
and the topic. A rerun has the same `once_key`, and so it finds the flag. The body of a workflow needs none: its events
are steps, whose ids follow from their keys.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from contextlib import asynccontextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Final, NamedTuple, cast

from converge.app._client.caller import in_tool
from converge.coordination._attachments import swap_flag
from converge.core._lineage import digest
from converge.core.tools import current_call
from converge.runtime._work.job import RemoteJob, current_job

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable

    from converge.core.tools import ToolCall
    from converge.runtime._work.job import Job

_WARNING: Final = (
    "{function} runs again and publishes to the topic {topic!r} again, so an effect may be doubled. Publish in the "
    "body of a workflow, or give the event an id by which its subscribers skip a repeat"
)
_log = logging.getLogger(__name__)


class Delivery(NamedTuple):
    """One try of a `subscriber` with `each="machine"` at an event. It has no task, so its flags are in memory."""

    subscriber: str
    published: set[str]
    """The topics to which this try has published."""
    published_before: set[str]
    """Those of the earlier tries."""


current_delivery: ContextVar[Delivery | None] = ContextVar("converge_current_delivery", default=None)


@asynccontextmanager
async def warning_of_rerun(topic: str) -> AsyncIterator[None]:
    """Enclose one publication to `topic`, and warn if an earlier run of the calling code has published there."""
    job = current_job.get()
    call = current_call() if in_tool() else None
    if job is not None and call is not None and call.task_id is not None:
        async with _PublishedFlag.of(job, call, topic).publishing():
            yield
        return

    yield
    delivery = current_delivery.get()
    if job is not None and delivery is not None and topic not in delivery.published:
        delivery.published.add(topic)
        if topic in delivery.published_before:
            text = _WARNING.format(function=delivery.subscriber, topic=topic)
            job.warn_of_effects(delivery.subscriber, text)


class _PublishedFlag:
    """The flag of one topic, as one run of a task, a step or a tool sees it. Its threads may share it."""

    def __init__(self, job: Job, call: ToolCall, topic: str) -> None:
        self._job = job
        self._function = call.tool
        self._topic = topic
        self._name = f"published-{digest(call.once_key, topic)}"
        self._lock = threading.Lock()
        self._publications = 0  # that have begun, and have not raised
        self._was_set: bool | None = None  # by an earlier run; None until this run has set it
        self._has_published = False

    @classmethod
    def of(cls, job: Job, call: ToolCall, topic: str) -> _PublishedFlag:
        """Return the flag that `call` keeps for `topic`. A rerun has a new `ToolCall`."""
        return cast("_PublishedFlag", call._memos.setdefault(f"published to {topic}", cls(job, call, topic)))

    @asynccontextmanager
    async def publishing(self) -> AsyncIterator[None]:
        """Enclose a publication. The flag is stored first, as a crash may follow the event at once."""
        if self._has_published and self._was_set is not None:  # further events cost nothing
            yield
            return
        await self._outside_loop(self._begin)
        try:
            yield
        except Exception:  # no subscriber gets the event
            await self._outside_loop(self._take_back)
            raise
        self._has_published = True

    async def _outside_loop(self, access: Callable[[], None]) -> None:
        tasks = self._job.tasks
        if tasks is None or tasks.blocking:
            await asyncio.to_thread(access)
        else:
            access()

    def _begin(self) -> None:
        """Set the flag, unless this run has done so. Warn if an earlier run has."""
        with self._lock:
            self._publications += 1
            if self._was_set is not None:
                return
            self._was_set = self._swap(is_set=True)
            if self._was_set:
                text = _WARNING.format(function=self._function, topic=self._topic)
                self._job.warn_of_effects(self._function, text)

    def _take_back(self) -> None:
        """Clear the flag if it stands for no event, so that the next run is the first to publish."""
        with self._lock:
            self._publications -= 1
            if self._publications == 0 and self._was_set is False:
                self._swap(is_set=False)
                self._was_set = None

    def _swap(self, *, is_set: bool) -> bool | None:
        """Call `swap_flag` where the store is. Return None if that fails, which must not keep the event back."""
        job = self._job
        try:
            if isinstance(job, RemoteJob):
                return cast("bool", job.request("flag", self._name, is_set))
            if job.tasks is None or job.task_id is None:  # it has no store to remember in
                return False
            return swap_flag(job.tasks._tasks, job.task_id, self._name, is_set)
        except Exception as error:  # noqa: BLE001  # the next publication tries again
            _log.info("task %s cannot note that it publishes to %r: %s", job.task_id, self._topic, error)
            return None
