"""The attempt that the calling code belongs to."""

from __future__ import annotations

import asyncio
import logging
import sys
from contextvars import Context, ContextVar, copy_context
from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from converge.app._durable.replay import Replay
    from converge.core.plain import Plain
    from converge.core.task import Task
    from converge.runtime.context import AgentContext

__all__ = ["SHORT_WAIT_SEC", "Attempt", "current_attempt", "current_replay", "outside_replay", "replay_id"]

SHORT_WAIT_SEC = 0.05
"""A subtask that ends within this time is not worth a write that ties it to the attempt which awaits it."""

current_attempt: ContextVar[Attempt | None] = ContextVar("converge_current_attempt", default=None)
current_replay: ContextVar[Replay | None] = ContextVar("converge_current_replay", default=None)
"""Set in the body of a durable task, and not in its steps."""
_log = logging.getLogger(__name__)


class _Stream(Protocol):
    async def flush(self) -> None: ...


class Attempt:
    """One attempt of a worker at `task`."""

    stream: _Stream | None = None
    _awaited: list[Task] | None = None
    _tying: asyncio.Task[None] | None = None

    def __init__(self, task: Task, context: AgentContext, job: asyncio.Task[Any] | None) -> None:
        self.task, self.context = task, context
        self.job = job
        self.outer_error = sys.exception()
        """What the code around the event loop is handling, if anything. The job sees it too."""

    def note_awaited(self, subtask: Task) -> None:
        """Have a subtask cancelled if this attempt does not complete, even if its process dies."""
        if self._awaited is None:
            self._awaited = []
            self._tying = asyncio.create_task(self._tie(self._awaited))
        self._awaited.append(subtask)

    def forget_awaited(self, subtask: Task) -> None:
        """Undo `note_awaited`, as far as the store does not know of it yet."""
        if self._awaited:
            self._awaited[:] = [each for each in self._awaited if each is not subtask]

    async def _tie(self, awaited: list[Task]) -> None:
        await asyncio.sleep(SHORT_WAIT_SEC)
        self._awaited, tasks = None, self.context.tasks
        pairs = [(self.task.id, each.id) for each in awaited if not each.state.is_final]
        try:
            if pairs and tasks is not None:
                await self.context.node.caller(tasks)(tasks._dependents.add, "abandon", pairs, self.task.attempt)
        except Exception as error:  # noqa: BLE001  # their replacements still cancel them
            _log.info("could not record what task %s awaits: %s", self.task.id, error)


def replay_id(kind: str, value: Plain) -> str | None:
    """In the body of a durable task, return an id for this effect that is the same in each replay."""
    replay = current_replay.get()
    return None if replay is None else replay.effect_id(kind, value)


def outside_replay() -> Context:
    """Return the present context for an asyncio task that is no branch of the durable body."""
    context = copy_context()
    context.run(current_replay.set, None)
    return context
