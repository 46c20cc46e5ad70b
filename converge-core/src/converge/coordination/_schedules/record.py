"""The record of a schedule that a program has made, and the task of each of its times."""

import os
from functools import lru_cache
from typing import Any, Final, NamedTuple, Self, TypedDict
lazy from datetime import timedelta

from attrs import asdict, evolve, frozen
lazy import msgspec

from converge.coordination._schedules.overlap import Overlap
from converge.coordination._schedules.times import Schedule, task_key
from converge.core._grants.accounts import grants_of, with_account
from converge.core._grants.chain import Grants, check_grants, user_of
from converge.core._lineage import digest
from converge.core._store.lanes import LANE
from converge.core._store.records import decoded
from converge.core._store.schedule_layout import BY_NAME, NEXT_RUNS, PAUSED, SCHEDULE, by_user, links_of, spenders_of
from converge.core._store.task_layout import milliseconds, user_lane
from converge.core._store.updates import with_unknown_fields
from converge.core.errors import ForeignRecord, StoreCorruption
from converge.core.store import Write
from converge.core.task import Task
lazy from converge.coordination._tasks.record import TaskRecord
lazy from converge.core.plain import Plain

SEPARATOR: Final = "\x1f"
"""Between the function and the name, in the name of a lane. It sorts before every character that those may have."""

GRANT_ENDS_FIRST: Final = "its grant will have expired before its next run"
"""Why a schedule is paused although its grant is still valid."""

_SUBMITTER: Final = "the schedule "
_parse = lru_cache(1024)(Schedule.parse)  # many schedules have the same times


def schedule_key(function: str, name: str) -> str:
    """Return the key of a schedule in the store."""
    return SCHEDULE + digest(function, name)


def schedule_key_of(task: TaskRecord) -> str | None:
    """Return the key of the stored schedule that has submitted `task`, or None if none has."""
    submitter = task.submitted_by or ""
    if not submitter.startswith(_SUBMITTER) or not task.required_capabilities:
        return None
    return schedule_key(task.required_capabilities[0], submitter.removeprefix(_SUBMITTER))


@frozen(kw_only=True)
class Template:
    """The fields of `Task` that all runs of a schedule share."""

    objective: Any
    inputs: dict[str, Any]
    outputs: dict[str, Any] | None
    constraints: dict[str, Any]
    """Not `Constraints`, or msgspec would drop the keys that only another release knows."""
    required_capabilities: list[str]
    pool_id: str | None
    priority: int

    @classmethod
    def of(cls, task: Task, key: str) -> Self:
        """Return the template of the schedule `key`. All runs get one account, or each would have fresh totals."""
        constraints: dict[str, Any] = {**task.constraints}
        if "grants" in constraints and "session" in constraints:
            constraints["grants"] = grants_of(task, task.required_capabilities)
        elif "grants" in constraints:
            constraints["grants"] = with_account(constraints["grants"], key, holder=key)
        return cls(
            objective=task.objective,
            inputs=task.inputs,
            outputs=task.outputs,
            constraints=constraints,
            required_capabilities=task.required_capabilities,
            pool_id=task.pool_id,
            priority=task.priority,
        )


@frozen(kw_only=True)
class ScheduleRecord:
    """The record under `task-schedule:`. Times are Unix seconds."""

    function: str
    name: str
    user: str | None
    when: str
    """The `str` of its `Schedule`."""
    template: Template
    token: str
    """In the keys of its links."""
    next_at: float
    """Its first time that has been neither run nor skipped."""
    last_task: str | None = None
    paused: str | None = None
    """Why a person or the program has paused it. Only `resume` ends that."""
    grant_ended: str | None = None
    """`GRANT_ENDS_FIRST`, or how its grant has ended once a worker has seen that. Only another `set` ends that."""

    @classmethod
    def new(cls, function: str, name: str, when: str | float | timedelta, timezone: str, task: Task) -> Self:
        """Return a schedule of tasks like `task`, still without a next time. Raises `ValueError` for invalid times."""
        times = Schedule(when, timezone)
        times.warn_of_misreading()
        return cls(
            function=function,
            name=name,
            user=user_of(task.constraints.get("grants")),
            when=str(times),
            template=Template.of(task, schedule_key(function, name)),
            token=os.urandom(8).hex(),
            next_at=0.0,
        )

    @classmethod
    def from_plain(cls, data: object) -> Self:
        """Parse a stored record. Raises `ValueError` if this process cannot use it."""
        try:
            record = msgspec.convert(data, cls)
        except msgspec.ValidationError as error:
            raise ValueError(str(error)) from None
        _parse(record.when)
        if "grants" in record.template.constraints:
            check_grants(record.template.constraints["grants"])
        return record

    def to_plain(self) -> dict[str, Plain]:
        """Return the record as plain data, with its lane."""
        lane: Plain = [PAUSED, 0] if self.is_paused else [NEXT_RUNS, milliseconds(self.next_at)]
        return asdict(self, recurse=False) | {"template": asdict(self.template, recurse=False), LANE: lane}

    @property
    def id(self) -> str:
        """The key without its prefix."""
        return self.key.removeprefix(SCHEDULE)

    @property
    def key(self) -> str:
        """Its key in the store."""
        return schedule_key(self.function, self.name)

    @property
    def is_paused(self) -> bool:
        """Whether workers leave it alone."""
        return self.paused is not None or self.grant_ended is not None

    @property
    def times(self) -> Schedule:
        """When it is due."""
        return _parse(self.when)

    @property
    def grants(self) -> Grants:
        """The grants of its tasks."""
        return Grants.of(self.template.constraints.get("grants"))

    @property
    def overlap(self) -> Overlap:
        """What its previous task may still be doing when the next one is submitted."""
        match self.template.constraints.get("if_busy"):
            case "join":
                return Overlap.NONE
            case "replace":
                return Overlap.ANY
            case _:
                return Overlap.RUNNING_OR_PARKED

    def paused_if_grant_ends_first(self) -> Self:
        """Return this record, paused if its grant will have expired when its next task could begin."""
        begins_at = self.next_at + self.template.constraints.get("delay_sec", 0.0)
        if self.grant_ended is None and self.grants.has_expired(begins_at):
            return evolve(self, grant_ended=GRANT_ENDS_FIRST)
        return self

    def task_at(self, at: float) -> Task:
        """Return the task for a time. Its id is the same in every process."""
        return Task(
            **asdict(self.template, recurse=False),
            evaluator=self.times.evaluator(at),
            idempotency_key=task_key(f"schedule {digest(self.function, self.name, self.user)}", at, era=0),
            submitted_by=_SUBMITTER + self.name,
        )

    def replacing(self, old: ScheduleRecord | None, now: float) -> Self:
        """Return this new record with what it keeps of `old`. While the times stay, a time that is due stays due."""
        next_at = self.times.following(now)
        if old is None:
            return evolve(self, next_at=next_at)
        if old.when == self.when and old.grant_ended is None:
            next_at = min(next_at, old.next_at)
        return evolve(self, next_at=next_at, last_task=old.last_task, paused=old.paused)

    def links(self) -> dict[str, Plain]:
        """Return its links by key. That of its user is written first, because an erasure finds the others by it."""
        place = self.function + SEPARATOR + self.name
        lanes = [] if self.user is None else [by_user(user_lane(self.user)) + place]
        lanes.append(BY_NAME + place)
        holders = {grant.holder for grant in self.grants.chain if grant.holder is not None}
        budgets = {f"budget:{task_id}" for task_id in self.template.constraints.get("inherited_budgets", ())}
        lanes += map(spenders_of, sorted(holders | budgets))
        return {f"{links_of(self.key)}{self.token}:{number}": {LANE: [lane, 0]} for number, lane in enumerate(lanes)}


class Link(TypedDict):
    """The record under `task-schedule-link:`, for `store check`."""

    _lane: tuple[str, int]


class Found(NamedTuple):
    """A record as it was read."""

    record: ScheduleRecord
    stored: Plain
    version: int

    @classmethod
    def of(cls, key: str, stored: Plain | StoreCorruption, version: int) -> Found:
        """Parse a result of `read_some`. Raises `ForeignRecord`."""
        if isinstance(stored, StoreCorruption):
            raise ForeignRecord(key, str(stored))
        return cls(decoded(key, SCHEDULE, stored, ScheduleRecord.from_plain), stored, version)

    def write(self, changed: ScheduleRecord) -> Write:
        """Return the write that stores `changed`, unless another write comes first."""
        value = with_unknown_fields(changed.to_plain(), self.record.to_plain(), self.stored)
        return Write(changed.key, value, self.version)
