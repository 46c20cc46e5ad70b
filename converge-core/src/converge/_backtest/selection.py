"""Which tasks a backtest tries. It blocks, and only reads.

A backtest replays done, failed and declined tasks, but no cancelled ones. Of a retried task it takes the latest retry,
and of a workflow the last attempt. A subtask is replayed as a part of its parent. If the parent is not selected, or a
tool has started the subtask, the subtask is replayed by itself.
"""

import heapq
from collections import defaultdict
from typing import Final, NamedTuple
lazy from collections.abc import Collection, Sequence

from attrs import evolve

from converge.runtime.errors import ConfigError
lazy from converge.inspection import Selector, Status, StoreView, TaskSummary

_ENDED: Final[tuple[Status, ...]] = ("done", "failed", "declined")
_MAX_MATCHES: Final = 5


class Chosen(NamedTuple):
    """A task to try, without its inputs."""

    changed_at: float
    id: str
    name: str
    session: str | None


def by_ids(view: StoreView, given_ids: Sequence[str]) -> list[Chosen]:
    """Return the tasks that these ids name, or their latest retries. Raises `ConfigError` for an unclear id."""
    chosen = {}
    for given in given_ids:
        found = view.named_by(given, limit=_MAX_MATCHES)
        if not found:
            raise ConfigError(given, "no task has this id; `converge tasks` lists them")
        if len(found) > 1:
            raise ConfigError(given, f"it names several tasks; write one of {', '.join(task.id for task in found)}")
        task = view.latest_retry(found[0].id) or found[0]
        chosen[task.id] = _to_chosen(task)
    return sorted(chosen.values())


def latest(view: StoreView, selector: Selector, names: Collection[str], limit: int) -> list[Chosen]:
    """Return the `limit` latest tasks that match, oldest first. Unless the selector has a name, `names` count."""
    statuses = selector.statuses or _ENDED

    def is_tried_with_parent(task: TaskSummary) -> bool:
        link = task._record.parent
        if link is None or link.attempt is not None:  # a tool, a step or a plain function has submitted it
            return False
        parent = view.task(link.id)
        if parent is None or not {*parent._record.required_capabilities} <= {*names}:
            return False
        parent = view.latest_retry(parent.id) or parent
        return view.status(parent) in statuses and selector.matches(parent)

    searched = sorted(names) if selector.name is None else [selector.name]
    searches = [view.select(evolve(selector, name=name, statuses=[status])) for name in searched for status in statuses]
    chosen: set[Chosen] = set()
    for task in heapq.merge(*searches, key=lambda task: task.changed_at, reverse=True):
        if not task._record.is_cleanup and not is_tried_with_parent(task):
            chosen.add(_to_chosen(task))
        if len(chosen) == limit:
            break
    return sorted(chosen)


def by_session(tasks: list[Chosen]) -> list[list[Chosen]]:
    """Return `tasks` in groups. The turns of one session stay together and in order, so its history is built once."""
    groups: defaultdict[object, list[Chosen]] = defaultdict(list)
    for task in tasks:
        groups[task.id if task.session is None else (task.name, task.session)].append(task)
    return [*groups.values()]


def _to_chosen(task: TaskSummary) -> Chosen:
    name = ",".join(task._record.required_capabilities)
    return Chosen(task.changed_at, task.id, name, task.session)
