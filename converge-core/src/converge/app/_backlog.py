"""The events that a subscriber had yet to handle as messages when a deploy gave it `each="deployment"`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from converge.coordination._names import SILENT_SEC, Names
from converge.core.topic import Topic
from converge.network.nodes import NodeDirectory
from converge.network.transport._inheritance import close_mailbox, unread_in

if TYPE_CHECKING:
    from converge.coordination._subscriptions import Subscription
    from converge.coordination.task_manager import TaskManager

__all__ = ["adopt_backlog"]


def adopt_backlog(tasks: TaskManager, subscription: Subscription, origin: str) -> None:
    """Turn the events in the mailboxes of its stopped replicas into tasks, and close those mailboxes. Repeatable."""
    names = Names(tasks.store)
    if (record := names.find([subscription.name]).get(subscription.name)) is None:
        return
    alive = {node for node, seconds in NodeDirectory(names.store)._last_heard().items() if seconds < SILENT_SEC}
    keys = [key for key, each in record.replicas.items() if each.origin == origin and not each.runs_on(alive)]
    events = {
        message.id: message.payload["event"]
        for message in unread_in(names.store, keys)
        if Topic(subscription.topic) in message.topics and "event" in message.payload and message.verify()
    }
    if events:
        tasks.submit_many(subscription.task(event_id, event) for event_id, event in events.items())
    for key in keys:
        close_mailbox(names.store, key)
