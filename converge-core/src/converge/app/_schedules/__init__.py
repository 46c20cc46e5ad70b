"""Functions that run on a schedule. `converge.coordination._schedules` has the times and the records.

- `timetable` submits the task of each period of `App.every`.
- `removed` notices that a deploy has removed a schedule, and `late` finds those that have stopped.
- `check` finds the stored schedules that new code could not run.
"""

import math
from contextlib import asynccontextmanager
from functools import cache
lazy from collections.abc import AsyncIterator, Iterable

from converge.core._store.schedule_layout import MISSED, NEXT_RUNS, SCHEDULE, SCHEDULE_LINK
from converge.plugins import Feature, RecordKind
lazy from converge.app._schedules.late import late_schedules
lazy from converge.app._schedules.removed import retire_removed_schedules
lazy from converge.application._services import RunContext
lazy from converge.coordination._schedules.runs import DueSchedules
lazy from converge.inspection import Need, StoreView
lazy from converge.runtime._lane_alarm import LaneAlarm


@asynccontextmanager
async def _serve(run: RunContext, _options: None) -> AsyncIterator[None]:
    await run._node.caller(run.store)(retire_removed_schedules, run._config, run.store)
    _follow_stored(run)
    yield


def _follow_stored(run: RunContext) -> None:
    """Once `run` has started, submit the tasks of the schedules that programs have stored, whenever they are due."""

    @cache
    def schedules() -> DueSchedules:
        return DueSchedules(run.tasks)

    def submit_due() -> float:
        has_workers = bool(run.tasks._terms.limits())  # a web process that only asks leaves this work to them
        return schedules().submit_batch() if has_workers else math.inf

    alarm = LaneAlarm(run.tasks, NEXT_RUNS, submit_due, run._node.caller(run.tasks))
    run._on_agents.append(alarm.wake)
    run._after_start(lambda: run._start_job(alarm.follow()))


def _needs(view: StoreView) -> Iterable[Need]:
    return late_schedules(view)


feature = Feature(
    records=[
        RecordKind("schedule:", "converge.app._schedules.timetable:Period"),
        RecordKind(MISSED, "converge.coordination._schedules.missed:Missed"),
        RecordKind(SCHEDULE, "converge.coordination._schedules.record:ScheduleRecord"),
        RecordKind(SCHEDULE_LINK, "converge.coordination._schedules.record:Link"),
    ],
    service=_serve,
    needs=_needs,
)
