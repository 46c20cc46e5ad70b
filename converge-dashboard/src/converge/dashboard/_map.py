"""The map of who works with whom: functions, agents, pools and topics in columns, with an arrow for each direction."""

from collections import Counter, defaultdict
from typing import Any, NamedTuple
lazy from collections.abc import Collection, Iterator

from converge.dashboard._replay import REPLAY_KEY
from converge.dashboard._timeline import function_of, is_handoff
lazy from converge.inspection import StoreView, TaskSummary

_MAX_ARROWS = 40
_MAX_POLLS = 100


class _Node(NamedTuple):
    name: str
    kind: str = "agent"  # which includes functions; or else "pool" or "topic"


class Map(NamedTuple):
    """The column and row of each node, and what went along each arrow. `hidden` counts the arrows left out."""

    places: dict[_Node, tuple[int, float]]
    arrows: dict[tuple[_Node, _Node], Counter[str]]
    hidden: int


def draw_map(view: StoreView, tasks: list[TaskSummary]) -> Map:
    """Return the map of these tasks, of the latest ballots and auctions, and of the replay log."""
    arrows: defaultdict[tuple[_Node, _Node], Counter[str]] = defaultdict(Counter)
    for source, target, what in _contacts(view, tasks):
        if source != target:
            arrows[source, target][what] += 1
    busiest = sorted(arrows, key=lambda pair: (-arrows[pair].total(), pair))[:_MAX_ARROWS]
    return Map(_places(busiest), {pair: arrows[pair] for pair in sorted(busiest)}, len(arrows) - len(busiest))


def _contacts(view: StoreView, tasks: list[TaskSummary]) -> Iterator[tuple[_Node, _Node, str]]:
    """Yield who asked, who was asked, and for what."""
    by_id = {task.id: task for task in tasks}
    handed = {task.session: task for task in tasks if is_handoff(task)}  # all later turns pass the same way
    for task in [*handed.values(), *(task for task in tasks if not is_handoff(task))]:
        if (parent := by_id.get(task.parent_id or "")) is not None:
            yield _Node(function_of(parent)), _Node(function_of(task)), "handoff" if is_handoff(task) else "subtask"
    for poll in view.describe_polls(limit=_MAX_POLLS):
        for answer in poll["answers"]:
            if answer["state"] in ("voted", "bid"):
                yield _Node(poll["pool_id"], "pool"), _Node(answer["name"]), poll["kind"]
    messages: Any = view.store.get(REPLAY_KEY) or []
    for message in messages:
        to_topic = _Node(message["topics"] or "everyone", "topic")
        target = _Node(view.name(message["recipient"])) if message["recipient"] else to_topic
        yield _Node(view.name(message["sender"])), target, "message"


def _places(arrows: Collection[tuple[_Node, _Node]]) -> dict[_Node, tuple[int, float]]:
    """Lay the nodes out as trees from left to right, each node beside the middle of those that it reaches first."""
    targets = defaultdict(list)
    for source, target in sorted(arrows):
        targets[source].append(target)
    asked = {target for _, target in arrows}
    places: dict[_Node, tuple[int, float]] = {}
    seen: set[_Node] = set()

    def place(node: _Node, column: int, row: int) -> int:
        """Place a node and its tree from `row` on, and return the next free row."""
        children = [target for target in targets.get(node, ()) if target not in seen]
        seen.update([node, *children])
        end = row
        for child in children:
            end = place(child, column + 1, end)
        end = max(end, row + 1)
        places[node] = column, (row + end - 1) / 2
        return end

    row = 0
    for root in sorted(targets, key=lambda node: (node in asked, -len(targets[node]), node)):  # a cycle has no root
        if root not in seen:
            row = place(root, 0, row)
    return places
