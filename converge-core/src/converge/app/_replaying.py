"""The replay of a durable task that the calling code belongs to."""

from __future__ import annotations

from contextvars import Context, ContextVar, copy_context
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from converge.app._durable.replay import Replay
    from converge.core.plain import Plain

__all__ = ["current_replay", "outside_replay", "replay_id"]

current_replay: ContextVar[Replay | None] = ContextVar("converge_current_replay", default=None)
"""Set in the body of a durable task, and not in its steps."""


def replay_id(kind: str, value: Plain) -> str | None:
    """In the body of a durable task, return an id for this effect that is the same in each replay."""
    replay = current_replay.get()
    return None if replay is None else replay.effect_id(kind, value)


def outside_replay() -> Context:
    """Return the present context for an asyncio task that is no branch of the durable body."""
    context = copy_context()
    context.run(current_replay.set, None)
    return context
