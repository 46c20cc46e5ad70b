"""Functions that are due again and again: one task for each period, whoever submits it and whenever."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING
from zoneinfo import ZoneInfo

import pytest

from converge.app import App
from converge.app._schedule import Schedule, Timetable
from converge.coordination.task_manager import TaskManager
from converge.core.task import Task
from converge.extensions.storage.memory import MemoryStore

if TYPE_CHECKING:
    from converge.core.store import Store

NOON = datetime(2026, 3, 1, 12, tzinfo=UTC).timestamp()
HOUR = 3600.0


class Process:
    """A process that follows the timetable of a function which is due every hour."""

    def __init__(self, store: Store) -> None:
        self.store, self.tasks = store, TaskManager(store)
        self.timetable = Timetable("report", Schedule(HOUR), lambda key: Task(idempotency_key=key))

    def look(self, now: float) -> int:
        """Submit what is due at `now`; how many tasks wait then."""
        self.timetable.submit_due(self.tasks, self.store, now)
        return len(self.tasks.list_pending_tasks())

    def work(self) -> None:
        for task in self.tasks.list_pending_tasks():
            assert self.tasks.claim("worker", task.id)
            self.tasks.report("worker", task.id, None)


def test_a_period_has_one_task_however_many_processes_look() -> None:
    store = MemoryStore()
    processes = [Process(store) for _ in range(3)]
    assert [process.look(NOON + 1) for process in processes] == [0, 0, 0], "a new schedule begins with its next period"
    assert [process.look(NOON + HOUR) for process in processes] == [1, 1, 1]
    processes[0].work()
    assert [process.look(NOON + HOUR + 60) for process in processes] == [0, 0, 0]
    assert [process.look(NOON + 2 * HOUR) for process in processes] == [1, 1, 1]


def test_what_was_missed_is_made_up_for_once() -> None:
    store = MemoryStore()
    assert Process(store).look(NOON) == 0
    late = Process(store)
    assert late.look(NOON + 50 * HOUR + 5) == 1
    late.work()
    assert late.look(NOON + 50 * HOUR + 10) == 0


def test_while_a_task_waits_for_a_worker_no_further_one_is_submitted() -> None:
    process = Process(MemoryStore())
    assert [process.look(NOON + hour * HOUR) for hour in range(5)] == [0, 1, 1, 1, 1]
    process.work()
    assert process.look(NOON + 4 * HOUR + 30) == 1, "the present period has had none"


def test_a_clock_that_was_ahead_does_not_stop_the_schedule() -> None:
    process = Process(MemoryStore())
    process.look(NOON + 1000 * HOUR)
    assert [process.look(NOON), process.look(NOON + HOUR)] == [0, 1]


def test_a_clock_that_is_set_back_does_not_stop_the_schedule_and_clocks_that_differ_call_nothing_twice() -> None:
    process = Process(MemoryStore())
    for hour in range(3):
        process.look(NOON + hour * HOUR)
        process.work()
    assert process.look(NOON + 2 * HOUR - 600) == 0, "another host, ten minutes behind"
    assert process.look(NOON) == 0, "two hours back"
    assert process.look(NOON + HOUR) == 1, "one o'clock comes a second time"


def test_intervals_are_the_same_in_every_process() -> None:
    for every in (HOUR, timedelta(hours=1), 3600):
        schedule = Schedule(every)
        assert (schedule.latest(NOON), schedule.latest(NOON + 1), schedule.following(NOON + 1)) == (
            NOON,
            NOON,
            NOON + HOUR,
        )


def test_expressions_are_read_in_their_time_zone() -> None:
    schedule = Schedule("30 9 * * mon-fri", "Europe/Berlin")
    monday = datetime(2026, 3, 30, 9, 30, tzinfo=ZoneInfo("Europe/Berlin"))  # the day after the clocks went forward
    friday = datetime(2026, 3, 27, 9, 30, tzinfo=ZoneInfo("Europe/Berlin"))
    assert schedule.latest(monday.timestamp()) == monday.timestamp()
    assert schedule.latest(monday.timestamp() - 1) == friday.timestamp()
    assert schedule.following(friday.timestamp()) == monday.timestamp()


def test_what_is_no_schedule_is_refused_at_the_decorator() -> None:
    app = App()
    for when, text in [
        ("* * * *", r"'\* \* \* \*' is not a cron expression: Wrong number of fields; write minute, hour"),
        ("0 0 30 2 *", "Bad day-of-month"),
        (0.5, "an interval must be at least 1 s, not 0.5"),
    ]:
        with pytest.raises(ValueError, match=text):
            app.every(when)  # type: ignore[arg-type]  # a mixed list
    with pytest.raises(ValueError, match="there is no time zone 'Berlin'; write one such as Europe/Berlin"):
        app.every("* * * * *", timezone="Berlin")
    with pytest.raises(TypeError, match=r"greet\(\): missing a required argument: 'name'"):

        @app.every(60)
        def greet(name: str) -> None: ...


def test_a_running_app_calls_the_function() -> None:
    app = App()
    calls: list[float] = []

    @app.every(1)
    async def tick() -> None:
        calls.append(datetime.now(UTC).timestamp())

    async def two_ticks() -> None:
        from tests.core.runtime.conftest import until

        await until(lambda: len(calls) == 2)

    app.run(two_ticks())
    assert int(calls[1]) == int(calls[0]) + 1


def test_without_overlaps_no_task_is_submitted_until_the_last_has_ended() -> None:
    process = Process(MemoryStore())
    process.timetable = Timetable("report", Schedule(HOUR), lambda key: Task(idempotency_key=key), overlaps=False)
    process.look(NOON)
    submit = process.tasks.submit

    def submit_and_die(task: Task) -> None:
        process.tasks.claim("worker", submit(task))
        raise SystemExit

    process.tasks.submit = submit_and_die
    with pytest.raises(SystemExit):
        process.look(NOON + HOUR)
    process.tasks.submit = submit
    assert process.look(NOON + 2 * HOUR) == 0
    process.tasks.report("worker", process.tasks.claims_of("worker")[0].task_id, None)
    assert process.look(NOON + 3 * HOUR) == 1
