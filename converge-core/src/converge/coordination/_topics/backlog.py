"""The events that a subscriber had yet to handle as messages when a deploy gave it `each="deployment"`."""

import asyncio
import logging
from typing import TYPE_CHECKING

from converge.coordination._membership.names import SILENT_SEC, Names
from converge.core.topic import Topic
from converge.network.nodes import NodeDirectory
lazy from converge.coordination._topics.subscriptions import Subscription
lazy from converge.coordination.task_manager import TaskManager
lazy from converge.core.message import Message

if TYPE_CHECKING:  # a higher layer: named, never loaded
    from converge.runtime.context import AgentContext

_LOOK_SEC = 5.0
_log = logging.getLogger(__name__)


async def follow_backlog(
    context: "AgentContext",  # noqa: UP037  # so that a signature can be read
    subscription: Subscription,
    origin: str,
) -> None:
    """Turn the events in the mailboxes of its former replicas into tasks, each once that replica has stopped."""
    while True:
        try:
            if not await _adopt(context, subscription, origin):
                return
        except Exception as error:  # noqa: BLE001  # the store or the transport may be down; retry
            _log.warning("%s cannot take over its earlier events now: %s", subscription.name, error)
        await asyncio.sleep(_LOOK_SEC)


async def _adopt(context: AgentContext, subscription: Subscription, origin: str) -> bool:
    """End the subscriptions of the stopped replicas, and submit a task for each event that waits in their mailboxes.

    Return whether any of the replicas still runs.
    """
    tasks, transport, topic = context.tasks, context.network.transport, Topic(subscription.topic)
    assert tasks is not None  # a worker has them
    on_store = context.node.caller(tasks)

    async def submit(messages: list[Message]) -> None:
        events = {
            message.id: message
            for message in messages
            if topic in message.topics and "event" in message.payload and message.verify()
        }
        await on_store(tasks.submit_many, [subscription.task(message) for message in events.values()])

    is_running: dict[str, bool] = await on_store(_replica_liveness, tasks, subscription.name, origin)
    for key in is_running:
        if not is_running[key]:
            await transport.forget(key)
            await transport.inherit(key, topics=[topic], peers=is_running.keys(), into=submit)
    return any(is_running.values())


def _replica_liveness(tasks: TaskManager, name: str, origin: str) -> dict[str, bool]:
    """Return the keys that have run the subscriber, and whether each still does."""
    if (record := Names(tasks.store).find([name]).get(name)) is None:
        return {}
    alive = {node for node, seconds in NodeDirectory(tasks.store)._last_heard().items() if seconds < SILENT_SEC}
    return {key: replica.runs_on(alive) for key, replica in record.replicas.items() if replica.origin == origin}
