"""Abandoning the tasks that plain code awaits, when its tool or step times out.

A timeout cancels a coroutine, whose handle then abandons its task. But a thread cannot be cancelled, and a process is
killed before it could tell the store. So plain code leaves a way to abandon its task with each timeout around it.
"""

from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Final

from converge.core._user_code import call_user_code

NOBODY_WAITS: Final = "cancelled, as nobody waits for it any more"
"""The reason with which a task is abandoned."""
type Abandon = Callable[[], object]
"""Cancels a task, unless others need it. That of a thread is plain, and that of a process is a coroutine function."""


class PlainWaits(dict[str, Abandon]):
    """The present waits of plain code within one tool call or one try of a step, by the id of the awaited task."""

    has_timed_out = False
    abandon_for_process: Callable[[str], Awaitable[None]] | None = None
    """For a tool call: abandons a task by its id, in place of the handle that the tool's process has."""

    async def time_out(self) -> None:
        """Abandon the awaited tasks."""
        self.has_timed_out = True  # first, so that a wait which begins now is either in the list or sees this
        for abandon in [*self.values()]:
            await call_user_code(abandon)


enclosing_waits: ContextVar[tuple[PlainWaits, ...]] = ContextVar("converge_enclosing_waits", default=())
"""Those of the tools and steps around the calling code. Whoever applies a timeout adds one for its duration."""


def add_wait(task_id: str, abandon: Abandon) -> bool:
    """Have `abandon` called at a timeout around the calling code. Return whether one has passed already."""
    for waits in enclosing_waits.get():
        waits[task_id] = abandon
    return any(waits.has_timed_out for waits in enclosing_waits.get())


def remove_wait(task_id: str) -> None:
    """Undo `add_wait`, if it was called."""
    for waits in enclosing_waits.get():
        waits.pop(task_id, None)
