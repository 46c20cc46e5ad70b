"""Telling the user that chats queue behind the `concurrency` of their agent."""

import asyncio
import logging
from contextlib import suppress

lazy from converge.runtime._work.slots import Slots
lazy from converge.runtime._work.source import SourceParts

_LOOK_SEC = 0.5  # a task that is pending at two looks has not been taken by another worker either
_SAMPLE = 8
_ADVISED_CONCURRENCY = 50
_log = logging.getLogger("converge.runtime.loop")  # the public name that users configure


async def warn_of_queue(parts: SourceParts, slots: Slots) -> None:
    """Look at the pending tasks of a worker while all its `slots` are taken, and warn if one stays there."""
    seen: set[str] = set()
    with suppress(Exception):  # of the store, which the runtime reports
        while True:
            await asyncio.sleep(_LOOK_SEC)
            is_full = not slots.room and not parts.agent.context.is_draining
            waiting = await parts.on_store(_startable_chat_ids, parts, slots.sessions()) if is_full else set()
            if not waiting:
                return
            if waiting & seen:
                slots.has_warned_of_queue = True
                _log.warning(
                    "%(name)s: tasks are waiting, because its concurrency is %(now)s. To serve more at once, write "
                    "app.add(%(name)r, …, concurrency=%(more)s), or set concurrency in its class or [[agents]] entry",
                    {
                        "name": parts.agent.name,
                        "now": slots.concurrency(),
                        "more": max(_ADVISED_CONCURRENCY, 2 * slots.concurrency()),
                    },
                )
                return
            seen = waiting


def _startable_chat_ids(parts: SourceParts, running_sessions: list[object]) -> set[str]:
    """Return the ids of some chats that a free slot would start. A running session's next turn waits anyway."""
    assert parts.tasks is not None  # a worker that is offered tasks has them
    agent = parts.agent
    pools = None if parts.pools is None else parts.pools.get_pools_for_agent(agent.id)
    wanted = pools, agent.capabilities.names(), agent.topics or None
    pending = parts.tasks.list_pending_tasks_for_agent(agent.id, *wanted, _SAMPLE)
    chats = [task for task in pending if task.required_capabilities]  # the others are a backlog for any worker
    return {task.id for task in chats if task.session not in running_sessions}
