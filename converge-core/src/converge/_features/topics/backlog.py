"""The events that a subscriber had yet to handle as messages when a deploy gave it `each="deployment"`."""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING

from converge.coordination._membership.names import SILENT_SEC, Names
from converge.core.topic import Topic
from converge.network.nodes import NodeDirectory
from converge.network.transport._inheritance import close_mailbox, unread_in

if TYPE_CHECKING:
    from converge._features.topics.subscriptions import Subscription
    from converge.coordination.task_manager import TaskManager
    from converge.runtime.context import AgentContext

_LOOK_SEC = 5.0
_log = logging.getLogger("converge.app._backlog")


async def follow_backlog(context: AgentContext, subscription: Subscription, origin: str) -> None:
    """Turn the events in the mailboxes of its former replicas into tasks, each once that replica has stopped."""
    tasks = context.tasks
    assert tasks is not None  # a worker has them
    while True:
        try:
            if not await context.node.caller(tasks)(_adopt, tasks, subscription, origin):
                return
        except Exception as error:  # noqa: BLE001  # the store may be down; retry
            _log.warning("%s cannot take over its earlier events now: %s", subscription.name, error)
        await asyncio.sleep(_LOOK_SEC)


def _adopt(tasks: TaskManager, subscription: Subscription, origin: str) -> bool:
    """Submit the events of the replicas that have stopped, and close their mailboxes. Return whether others run."""
    names = Names(tasks.store)
    if (record := names.find([subscription.name]).get(subscription.name)) is None:
        return False
    alive = {node for node, seconds in NodeDirectory(names.store)._last_heard().items() if seconds < SILENT_SEC}
    runs = {key: each.runs_on(alive) for key, each in record.replicas.items() if each.origin == origin}
    stopped = [key for key in runs if not runs[key]]
    events = {
        message.id: message.payload["event"]
        for message in unread_in(names.store, stopped, runs)
        if Topic(subscription.topic) in message.topics and "event" in message.payload and message.verify()
    }
    if events:
        tasks.submit_many(subscription.task(event_id, event) for event_id, event in events.items())
    for key in stopped:
        close_mailbox(names.store, key, keeps_digests=any(runs.values()))  # for the backlog of those that still run
    return any(runs.values())
