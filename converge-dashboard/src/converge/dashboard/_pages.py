"""What each page shows. The markup is in `pages.html`, which has a macro for each page."""

from __future__ import annotations

import math
import threading
import time
from collections import Counter, defaultdict
from itertools import groupby, zip_longest
from operator import attrgetter
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import jinja2

from converge.core.text import printable, readable_json, shorten_ids
from converge.dashboard._replay import REPLAY_KEY, summarize
from converge.inspection import Level, Reason, StoreView, TaskSummary, Time

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from converge.core.store import Store

__all__ = ["Pages"]

_HISTORY = 1_000  # tasks of each final state
_ROWS = 50
_MIN_AGE_SEC = 0.2  # all browsers share one reading of the store for this long
_MAX_AGE_SEC = 5.0  # leases and pauses end without a write
_SLOTS, _SLOT_SEC = 240, 5  # the timeline
_GRAPH_DEPTH, _GRAPH_ROWS = 2, 8
_Context = dict[str, Any]


class _Group(NamedTuple):
    """Tasks that are where they are for the same reason, and how many others wait for them."""

    reason: Reason
    tasks: list[TaskSummary]
    blocked: int


class Pages:
    """Renders the pages of one store, and never writes to it. Thread-safe."""

    def __init__(self, store: Store, names: Mapping[str, str] | None = None) -> None:
        self._view = view = StoreView(store, history=_HISTORY, names=names)
        self._lock = threading.Lock()
        self._cursor, self._read_at = -1, -math.inf
        self._rendered: dict[object, str] = {}  # since the last reading
        self._contexts: dict[str, Callable[[Mapping[str, str]], _Context]] = {
            "now": self._now,
            "tasks": self._tasks,
            "task": self._task,
            "agents": self._agents,
            "approvals": self._approvals,
            "pools": self._pools,
            "messages": self._messages,
        }
        environment = jinja2.Environment(
            loader=jinja2.FileSystemLoader(Path(__file__).parent),
            autoescape=True,
            finalize=_visible,
            undefined=jinja2.StrictUndefined,
            trim_blocks=True,
            lstrip_blocks=True,
        )
        environment.filters |= {"json": readable_json, "number": "{:,}".format, "short": shorten_ids}
        self._macros = vars(environment.get_template("pages.html").make_module({"view": view, "ROWS": _ROWS}))

    def render(self, page: str, query: Mapping[str, str]) -> str:
        """The HTML of a page with its navigation. Raises what the store raises."""
        with self._lock:
            self._refresh()
            key = page, *query.items()
            if key not in self._rendered:
                context = self._contexts.get(page)
                content = self._macros["not_found"]() if context is None else self._macros[page](**context(query))
                self._rendered[key] = str(self._macros["layout"](page, content))
            return self._rendered[key]

    def _refresh(self) -> None:
        age = time.monotonic() - self._read_at
        if age < _MIN_AGE_SEC:
            return
        cursor, _ = self._view.store.changes()
        if cursor != self._cursor or age > _MAX_AGE_SEC:
            self._view.refresh()
            self._cursor, self._read_at, self._rendered = cursor, time.monotonic(), {}

    def _now(self, _query: Mapping[str, str]) -> _Context:
        view = self._view
        tasks, counts = view.tasks(), view.counts()
        groups = _group(
            (task, view.why(task)) for task in reversed(tasks) if task.is_open or view.status(task) == "failed"
        )
        agents = {agent.id for node in view.nodes() for agent in node.agents}
        bars, held = _timeline(tasks, view), _by_holder(tasks)
        done = [task.changed_at for task in tasks if task.state == "completed"]
        is_partial = len(done) >= _HISTORY and done[-1] > view.now - _SLOTS * _SLOT_SEC
        return {
            "counts": counts,
            "asked": view.approvals(),
            "stuck": [each for each in groups if each.reason.level >= Level.STUCK and each.reason.code != "approval"],
            "waiting": [each for each in groups if each.reason.level is Level.WAITING],
            "running": agents,
            "lanes": [
                (agent_id, bars.get(agent_id, []), held[agent_id])
                for agent_id in sorted({*agents, *bars}, key=lambda each: (each not in bars, view.name(each), each))
            ],
            "complete_since": done[-1] if is_partial else None,
            "polls": view.describe_polls(limit=0),
        }

    def _tasks(self, query: Mapping[str, str]) -> _Context:
        view, text = self._view, query.get("q", "").strip()
        tasks = view.tasks(pool=query.get("pool"))
        if agent_id := query.get("agent"):
            tasks = [task for task in tasks if agent_id in (task.assigned_to, task.submitted_by)]
        if text:
            words = text.casefold().split()
            tasks = [task for task in tasks if all(map(self._searchable(task).__contains__, words))]
            tasks = tasks or view.find(text, limit=_ROWS)
        counts = Counter(map(view.status, tasks))
        if status := query.get("status"):
            tasks = [task for task in tasks if view.status(task) == status]
        start = int(query["start"][:9]) if query.get("start", "").isdecimal() else 0
        return {"found": tasks, "counts": counts, "start": start, "query": query, "history": _HISTORY}

    def _searchable(self, task: TaskSummary) -> str:
        return f"{task.id} {task.objective!r} {task.inputs} {self._view.sentence(task)}".casefold()

    def _task(self, query: Mapping[str, str]) -> _Context:
        task = self._view.task(query.get("id", ""))
        if task is None:
            return {"task": None, "graph": None, "work": None}
        return {"task": task, "graph": _graph(task, self._view), "work": self._view.describe_work(task, limit=_ROWS)}

    def _agents(self, _query: Mapping[str, str]) -> _Context:
        return {"nodes": self._view.nodes(), "held": _by_holder(self._view.tasks("running"))}

    def _approvals(self, query: Mapping[str, str]) -> _Context:
        waiting, answered = (
            [each for each in self._view.approvals(waiting=waiting) if query.get("id") in (None, each.id)]
            for waiting in (True, False)
        )
        return {"waiting": waiting, "answered": answered[::-1], "is_filtered": "id" in query}

    def _pools(self, _query: Mapping[str, str]) -> _Context:
        view = self._view
        return {
            "counts": Counter((task.pool_id, view.status(task)) for task in view.tasks()),
            "described": [*filter(None, (view.describe_pool(pool.id) for pool in view.pools()))],
            "polls": view.describe_polls(limit=_ROWS + 1),
        }

    def _messages(self, _query: Mapping[str, str]) -> _Context:
        return {
            "backlog": self._view.backlog().most_common(),
            "dead": self._view.dead_letters(),
            "summarize": summarize,
            "log": self._view.store.get(REPLAY_KEY),
        }


def _group(explained: Iterable[tuple[TaskSummary, Reason]]) -> list[_Group]:
    """Tasks of one kind whose sentences differ only in times. Those behind a stuck task are counted with that one."""
    groups: dict[object, tuple[Reason, list[TaskSummary]]] = {}
    blocked: Counter[str] = Counter()
    for task, reason in explained:
        if reason.blocker is not None and reason.level is Level.STUCK:
            blocked[reason.blocker] += 1
            continue
        words = [part for part in reason.parts if not isinstance(part, Time)]
        key = task.id if task.state == "assigned" else (*task.required_capabilities, *words)
        groups.setdefault(key, (reason, []))[1].append(task)
    found = [_Group(reason, tasks, sum(blocked.get(task.id, 0) for task in tasks)) for reason, tasks in groups.values()]
    return sorted(found, key=attrgetter("reason.level"))


def _by_holder(tasks: Iterable[TaskSummary]) -> defaultdict[str | None, list[TaskSummary]]:
    held = defaultdict(list)
    for task in tasks:
        if task.state == "assigned":
            held[task.assigned_to].append(task)
    return held


def _timeline(tasks: Iterable[TaskSummary], view: StoreView) -> dict[str, list[tuple[float, float, Level]]]:
    """The bars of each agent as start, width (both in percent) and level. Where attempts overlap, the worst shows."""
    origin = (view.now // _SLOT_SEC + 1 - _SLOTS) * _SLOT_SEC
    lanes: defaultdict[str, list[int]] = defaultdict(lambda: [-1] * _SLOTS)
    for task in tasks:
        if not task.attempt or (task.changed_at < origin and task.state != "assigned"):
            continue
        events = task.events(readable=True)
        for start, end in zip_longest(events, events[1:]):
            if start.event not in ("claimed", "started", "resumed"):
                continue
            if end is None:
                until, level = view.now, view.why(task).level
            else:
                until, level = end.at, Level.FAILED if end.event in ("failed", "timed out", "expired") else Level.ENDED
            first, last = (int((at - origin) // _SLOT_SEC) for at in (start.at, until))
            for slot in range(max(first, 0), min(last + 1, _SLOTS)):
                lane = lanes[start.agent_id or ""]
                lane[slot] = max(lane[slot], level)
    return {agent_id: _bars(lane) for agent_id, lane in lanes.items()}


def _bars(lane: list[int]) -> list[tuple[float, float, Level]]:
    runs = ((level, [*slots]) for level, slots in groupby(range(_SLOTS), lane.__getitem__) if level >= 0)
    return [(100 * slots[0] / _SLOTS, 100 * len(slots) / _SLOTS, Level(level)) for level, slots in runs]


class _Graph(NamedTuple):
    """The tasks around one task: `places` has the column and row of each, and `hidden` counts neighbours left out."""

    places: dict[str, tuple[int, int]]
    hidden: int


def _graph(task: TaskSummary, view: StoreView) -> _Graph:
    dependents = defaultdict(list)
    for other in view.tasks():
        for name in other.depends_on:
            dependents[name].append(other.id)
    places, seen = {task.id: (0, 0)}, {task.id}
    for direction in (-1, 1):
        column = [task]
        for distance in range(1, _GRAPH_DEPTH + 2):  # the last column is only counted
            ids = {name for each in column for name in (each.depends_on if direction < 0 else dependents[each.id])}
            found = view.tasks_by_id(ids - seen)
            seen.update(each.id for each in found)
            if distance <= _GRAPH_DEPTH:
                column = sorted(found, key=lambda each: (-view.why(each).level, each.id))[:_GRAPH_ROWS]
                places |= {each.id: (direction * distance, row) for row, each in enumerate(column)}
    left = min(x for x, _ in places.values())
    return _Graph({name: (x - left, y) for name, (x, y) in places.items()}, len(seen) - len(places))


def _visible(value: object) -> object:
    """Spell out the characters that could hide or reorder text. Markup from a macro has been through this already."""
    return printable(value, lines=True) if type(value) is str else value
