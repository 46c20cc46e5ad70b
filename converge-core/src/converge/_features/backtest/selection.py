"""Which tasks a backtest tries. It blocks, and only reads."""

from __future__ import annotations

import heapq
from collections import defaultdict
from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple

from attrs import evolve

from converge.core._lineage import first_id
from converge.runtime.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Sequence

    from converge.inspection import Selector, Status, StoreView, TaskSummary

_ENDED: Final[tuple[Status, ...]] = ("done", "failed", "declined")
_MAX_MATCHES: Final = 100


class Chosen(NamedTuple):
    """A task to try, without its inputs."""

    changed_at: float
    id: str
    name: str
    session: str | None


def by_ids(view: StoreView, starts: Sequence[str]) -> list[Chosen]:
    """Return the tasks whose ids start like this, or their latest retries. Raises `ConfigError` for an unclear id."""
    chosen = {}
    for start in starts:
        exact = view.task(start)
        found = view.find(start, limit=_MAX_MATCHES) if exact is None else [exact]
        if not found:
            raise ConfigError(start, "no task has an id that starts like this; `converge tasks` lists them")
        if len({first_id(task.id) for task in found}) > 1:
            raise ConfigError(start, "several tasks have an id that starts like this; give more of it")
        task = view.latest_retry(found[0].id) or found[0]
        chosen[task.id] = _chosen(task)
    return sorted(chosen.values())


def latest(view: StoreView, selector: Selector, names: Collection[str], limit: int) -> list[Chosen]:
    """Return the `limit` latest tasks that match, oldest first. Unless the selector has a name, `names` count."""
    # A subtask is tried with its parent, unless the user has asked for its agent or its session.
    wants_subtasks = selector.name is not None or selector.session is not None

    def newest(name: str, status: Status) -> Iterator[Chosen]:
        matches = view.select(evolve(selector, name=name, statuses=[status]))
        tasks = (task for task in matches if "cleans_up" not in task._record.constraints)
        return map(_chosen, islice((task for task in tasks if wants_subtasks or task.parent_id is None), limit))

    searched = sorted(names) if selector.name is None else [selector.name]
    found = {task for name in searched for status in selector.statuses or _ENDED for task in newest(name, status)}
    return sorted(heapq.nlargest(limit, found))


def by_session(tasks: list[Chosen]) -> list[list[Chosen]]:
    """Return `tasks` in groups. The turns of one session stay together and in order, so its history is built once."""
    groups: defaultdict[object, list[Chosen]] = defaultdict(list)
    for task in tasks:
        groups[task.id if task.session is None else (task.name, task.session)].append(task)
    return [*groups.values()]


def _chosen(task: TaskSummary) -> Chosen:
    name = ",".join(task._record.required_capabilities)
    return Chosen(task.changed_at, task.id, name, task.session)
