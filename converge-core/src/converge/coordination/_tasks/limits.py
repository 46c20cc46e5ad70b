"""The limits of a function, the queues in which its tasks wait, and who has a slot. No I/O.

Limits are plain data: a list of dicts with `running`, `per_second`, `per`, and the `default` of that parameter.
A control may add the digests of the values that a limit is `only` for, or that it is for all `but`.
"""

from __future__ import annotations

import math
from collections import Counter
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias, cast
from urllib.parse import parse_qsl, urlencode

from converge.core._lineage import digest
from converge.core._store.task_layout import LIMITED, MISSING, field_of

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from converge.core.plain import Plain

LIMITS: Final = "limits"
"""The constraint. On a task it only chooses the queue: the numbers that apply are those of the running workers."""

Limits: TypeAlias = list[dict[str, Any]]
_START_SEC = 0.02  # a job begins a little after its claim


class Slot(NamedTuple):
    """The permission for one attempt at a task."""

    attempt: int
    submitted_at: float  # an id may be used again
    queue: str
    has_started: bool = False
    withdrawals: int = 0  # those of the task when it got the slot; the next one makes the slot void


def check_limits(limits: object, capabilities: list[str]) -> Limits:
    """Return the limits of a new task that requires `capabilities`. Raises `ValueError` if they name no queue."""
    match limits:
        case [*rules] if capabilities and all(
            type(each) is dict and type(each.get("per", "")) is str for each in rules
        ):
            return cast("Limits", rules)
    raise ValueError(f"the constraint {LIMITS} is invalid; set it with @app.task(limits=[Limit(…)])")


@lru_cache(1024)
def queues_of(function: str) -> str:
    """Return how the names of a function's queues begin."""
    return f"{LIMITED}{digest(function)[:16]}/"


def queue_for(function: str, limits: Limits, inputs: Mapping[str, Plain], before: str | None = None) -> str:
    """Return the queue of a call. It keeps the values of `before`, so two versions of a function can agree on one."""
    found = {each["per"]: field_of(inputs, {LIMITS: limits}, each["per"]) for each in limits if "per" in each}
    values = {name: digest_of(None if value is MISSING else value) for name, value in found.items()}
    return queues_of(function) + urlencode(sorted((values | values_of(before or "")).items()))


def digest_of(value: Plain) -> str:
    """Return what stands for an argument in the name of a queue."""
    return digest(value)[:16]


@lru_cache(4096)
def values_of(queue: str) -> dict[str, str]:
    """Return the digests of the arguments that the tasks of a queue share, by parameter."""
    return dict(parse_qsl(queue.rpartition("/")[2]))


def windows(limits: Limits) -> list[float]:
    """Return for how many seconds a start counts, for each rate."""
    return [_rate(each["per_second"])[1] for each in limits if "per_second" in each]


class Usage:
    """How much of each limit is used by `slots` and by `starts`, which are (Unix time, queue).

    A slot counts as a start until its task has started. So tasks that waited for a worker cannot start in a burst.
    """

    def __init__(self, limits: Limits, slots: Iterable[Slot], starts: list[tuple[float, str]], now: float) -> None:
        slots = [*slots]
        self._counts: list[
            tuple[str, int, Counter[str | None], Mapping[str, Any]]
        ] = []  # parameter, maximum, use, rule
        for limit in limits:
            if "running" in limit:
                self._count(limit, limit["running"], [slot.queue for slot in slots])
            if "per_second" in limit:
                most, seconds = _rate(limit["per_second"])
                recent = [queue for at, queue in starts if at + seconds > now]
                self._count(limit, most, recent + [slot.queue for slot in slots if not slot.has_started])

    def overall_room(self) -> float:
        """Return how many more tasks the limits without `per` allow."""
        return min((max(0, most - used[None]) for per, most, used, _ in self._counts if not per), default=math.inf)

    def room(self, queue: str) -> float:
        """Return how many more tasks of `queue` may get a slot."""
        room = math.inf
        for per, most, used, limit in self._counts:
            value = values_of(queue).get(per)  # a slot from before the limit had this parameter counts for all values
            if value in limit.get("but", ()) or value not in limit.get("only", (value,)):
                continue
            room = min(room, most - used[None] - (used[value] if value else 0))
        return max(0, room)

    def add(self, queue: str) -> None:
        """Count a new slot."""
        for per, _, used, _ in self._counts:
            used[values_of(queue).get(per)] += 1

    def _count(self, limit: Mapping[str, Any], most: int, queues: list[str]) -> None:
        per = limit.get("per", "")
        self._counts.append((per, most, Counter(values_of(queue).get(per) for queue in queues), limit))


def _rate(per_second: float) -> tuple[int, float]:
    """Return a rate as a whole number of starts in so many seconds."""
    most = max(1, int(per_second))
    return most, most / per_second + _START_SEC
