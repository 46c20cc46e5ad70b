"""What tasks have spent on models, by their journals."""

from __future__ import annotations

import heapq
from operator import attrgetter
from typing import TYPE_CHECKING

from converge.inspection._conversation import total_usage

if TYPE_CHECKING:
    from converge.inspection._view import StoreView

_MAX_COMPARED = 100  # open tasks of one agent


def costliest_open_task(view: StoreView, name: str) -> str | None:
    """Return the id of the open task in which the agent `name` has spent most, or None if none has cost anything.

    It compares up to 100 tasks that the view lists: the running ones first, and the oldest of them.
    """
    replicas = {agent.id for node in view.nodes() for agent in node.agents if agent.name == name}
    begun = [task for task in view._listing.load().values() if task.is_open and task.attempt]
    own = [task for task in begun if task.assigned_to in replicas or name in task.required_capabilities]
    compared = heapq.nsmallest(_MAX_COMPARED, own, key=attrgetter("is_pending", "submitted_at"))
    costs = {task.id: total_usage(view.store, [task])["cost"] for task in compared}
    return max(filter(costs.get, costs), key=costs.__getitem__, default=None)
