"""The limits of a function, the queues in which its tasks wait, and who has a permit. No I/O.

Limits are plain data: a list of dicts with `running`, `per_second`, `per`, and the `default` of that parameter.
An operator may add the digests of the values that a limit is `only` for, or that it is for all `but`.

A limit with `per` applies to each value of that parameter. The tasks with the same such values share a queue, whose
name has their digests. A task leaves its queue when it gets a permit; `admission` gives those out.
"""

import math
from collections import Counter
from functools import lru_cache
from typing import Any, NamedTuple, cast
from urllib.parse import parse_qsl, urlencode
lazy from collections.abc import Container, Iterable, Mapping

from converge.core._lineage import digest
from converge.core._store.task_layout import LIMITED, MISSING, field_of
lazy from converge.core.plain import Plain

type Limits = list[dict[str, Any]]
_START_SEC = 0.02  # a job begins a little after its claim


class Permit(NamedTuple):
    """The permission for one attempt at a task."""

    attempt: int
    submitted_at: float  # an id may be used again
    queue: str
    has_started: bool = False
    withdrawals: int = 0  # those of the task when it got the permit; the next one makes the permit void


class _Quota(NamedTuple):
    """One number of a limit, and how much of it is used."""

    per: str  # the parameter, or "" for the whole function
    most: int
    used: Counter[str | None]  # by the digest of the value; None without one
    limit: Mapping[str, Any]
    is_rate: bool


def check_limits(limits: object, capabilities: list[str]) -> Limits:
    """Return the limits of a new task that requires `capabilities`. Raises `ValueError` if they name no queue."""
    match limits:
        case [*rules] if capabilities and all(map(_names_queue, rules)):
            return cast("Limits", rules)
    raise ValueError("the constraint limits is invalid; set it with @app.task(limits=[Limit(…)])")


def _names_queue(limit: object) -> bool:
    """Return whether a limit is a dict whose `per`, if it has one, is a name."""
    return type(limit) is dict and type(limit.get("per", "")) is str


@lru_cache(1024)
def queues_of(function: str) -> str:
    """Return how the names of a function's queues begin."""
    return f"{LIMITED}{digest(function)[:16]}/"


def queue_for(function: str, limits: Limits, inputs: Mapping[str, Plain], before: str | None = None) -> str:
    """Return the queue of a call.

    It keeps the values of `before`, the task's present queue, so two versions of a function can agree on one.
    """
    values = {}
    for limit in limits:
        if "per" in limit:
            value = field_of(inputs, {"limits": limits}, limit["per"])
            values[limit["per"]] = digest_of(None if value is MISSING else value)
    values |= values_of(before or "")
    return queues_of(function) + urlencode(sorted(values.items()))


def digest_of(value: Plain) -> str:
    """Return what stands for an argument in the name of a queue."""
    return digest(value)[:16]


@lru_cache(4096)
def values_of(queue: str) -> dict[str, str]:
    """Return the digests of the arguments that the tasks of a queue share, by parameter."""
    return dict(parse_qsl(queue.rpartition("/")[2]))


def windows(limits: Limits) -> list[float]:
    """Return for how many seconds a start counts, for each rate."""
    rates = [_starts_per_window(limit["per_second"]) for limit in limits if "per_second" in limit]
    return [seconds for _most, seconds in rates]


class LimitUsage:
    """How much of each limit is used by `permits` and by `starts`, which are (Unix time, queue).

    A permit counts as a start until its task has started. So tasks that waited for a worker cannot start in a burst.
    `borrowed` has the `per` and the queue of each permit that shares its place with another; see `loans`.
    """

    def __init__(
        self,
        limits: Limits,
        permits: Iterable[Permit],
        starts: list[tuple[float, str]],
        now: float,
        borrowed: Iterable[tuple[str, str]] = (),
    ) -> None:
        permits = [*permits]
        self._quotas: list[_Quota] = []
        for limit in limits:
            if "running" in limit:
                self._add_quota(limit, limit["running"], [permit.queue for permit in permits], is_rate=False)
            if "per_second" in limit:
                most, seconds = _starts_per_window(limit["per_second"])
                recent = [queue for at, queue in starts if at + seconds > now]
                self._add_quota(
                    limit, most, recent + [permit.queue for permit in permits if not permit.has_started], is_rate=True
                )
        for per, queue in borrowed:
            self.share_place(per, queue)

    def overall_room(self) -> float:
        """Return how many more tasks the limits without `per` allow."""
        rooms = [max(0, quota.most - quota.used[None]) for quota in self._quotas if not quota.per]
        return min(rooms, default=math.inf)

    def room(self, queue: str, borrowed: Container[str] = ()) -> float:
        """Return how many more tasks of `queue` may get a permit, if they have a place for each `per` in `borrowed`."""
        room = math.inf
        for per, most, used, limit, is_rate in self._quotas:
            value = values_of(queue).get(per)
            is_exempt = value in limit.get("but", ()) or value not in limit.get("only", (value,))
            has_place = per in borrowed and not is_rate and most > 0  # a limit of 0 is a pause
            if is_exempt or has_place:
                continue
            taken = used[None]  # a permit from before the limit had this parameter counts for all values
            if value:
                taken += used[value]
            room = min(room, most - taken)
        return max(0, room)

    def add(self, queue: str) -> None:
        """Count a new permit."""
        for quota in self._quotas:
            value = values_of(queue).get(quota.per)
            quota.used[value] += 1

    def share_place(self, per: str, queue: str) -> None:
        """Stop counting a permit of `queue` against the limits on running tasks that have this `per`."""
        for quota in self._quotas:
            if quota.per == per and not quota.is_rate:
                quota.used[values_of(queue).get(per)] -= 1

    def _add_quota(self, limit: Mapping[str, Any], most: int, queues: list[str], *, is_rate: bool) -> None:
        """Add a quota of `most`. Each item of `queues` is the queue of one permit or start that uses it."""
        per = limit.get("per", "")
        used = Counter(values_of(queue).get(per) for queue in queues)
        self._quotas.append(_Quota(per, most, used, limit, is_rate))


def _starts_per_window(per_second: float) -> tuple[int, float]:
    """Return a rate as a whole number of starts in so many seconds."""
    most = max(1, int(per_second))
    return most, most / per_second + _START_SEC
