"""Functions that are due again and again: one task for each period, whoever submits it and whenever."""

import random
from bisect import bisect_right
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest

from converge.app import App
from converge.app._schedules.timetable import Schedule, Timetable
from converge.coordination.task_manager import TaskManager
from converge.core.task import Task
from converge.extensions.storage.memory import MemoryStore
from tests.core.runtime.conftest import until
from tests.thorough import THOROUGH, examples
lazy from converge.core.store import Store

NOON = datetime(2026, 3, 1, 12, tzinfo=UTC).timestamp()
HOUR = 3600.0


class Process:
    """A process that follows the timetable of a function which is due every hour."""

    def __init__(self, store: Store, when=HOUR, zone="UTC", **options) -> None:
        self.store, self.tasks = store, TaskManager(store)
        self.timetable = Timetable("report", Schedule(when, zone), lambda key: Task(idempotency_key=key), **options)

    def look(self, now: float) -> int:
        """Submit what is due at `now`; how many tasks wait then."""
        self.timetable.submit_due(self.tasks, self.store, now)
        return len(self.tasks.list_pending_tasks())

    def work(self) -> None:
        for task in self.tasks.list_pending_tasks():
            assert self.tasks.claim("worker", task.id)
            self.tasks.report("worker", task.id, None)

    def runs(self, *hours: float) -> list[float]:
        """Look and work at these hours after noon; return those at which a task ran."""
        return [hour for hour in hours if (self.look(NOON + hour * HOUR), self.work())[0]]


@pytest.mark.quick
@pytest.mark.guarantee("A scheduled function gets at")
def test_a_period_has_one_task_however_many_processes_look() -> None:
    store = MemoryStore()
    processes = [Process(store) for _ in range(3)]
    assert [process.look(NOON + 1) for process in processes] == [0, 0, 0], "a new schedule begins with its next period"
    assert [process.look(NOON + HOUR) for process in processes] == [1, 1, 1]
    processes[0].work()
    assert [process.look(NOON + HOUR + 60) for process in processes] == [0, 0, 0]
    assert [process.look(NOON + 2 * HOUR) for process in processes] == [1, 1, 1]


@pytest.mark.quick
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
    assert process.look(NOON + 4 * HOUR + 30) == 0, "a skipped period does not run late"
    assert process.look(NOON + 5 * HOUR) == 1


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


@pytest.mark.quick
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
        ("@reboot", "'@reboot' names no time; submit the task when your program starts"),
        ("@often", "the nicknames are @hourly, @daily"),
        (0.5, "an interval must be at least 1 s, not 0.5"),
    ]:
        with pytest.raises(ValueError, match=text):
            app.every(when)  # type: ignore[arg-type]  # a mixed list
    with pytest.raises(ValueError, match="there is no time zone 'Berlin'; write one such as Europe/Berlin"):
        app.every("* * * * *", timezone="Berlin")
    with pytest.raises(TypeError, match=r"greet\(\): missing a required argument: 'name'"):

        @app.every(60)
        def greet(name: str) -> None: ...


@pytest.mark.quick
def test_a_running_app_calls_the_function() -> None:
    app = App()
    calls: list[float] = []

    @app.every(1)
    async def tick() -> None:
        calls.append(datetime.now(UTC).timestamp())

    async def two_ticks() -> None:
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


def test_a_period_that_is_skipped_for_overlap_does_not_run_late():
    process = Process(MemoryStore(), overlaps=False)
    assert [process.look(NOON), process.look(NOON + HOUR)] == [0, 1]
    (task,) = process.tasks.list_pending_tasks()
    process.tasks.claim("worker", task.id)
    assert process.look(NOON + 2 * HOUR) == 0
    process.tasks.report("worker", task.id, None)
    assert Process(process.store, overlaps=False).runs(2.5) + process.runs(2.6, 3) == [3]


@pytest.mark.parametrize(
    ("old", "new", "first"),
    [
        (("0 9 * * *",), ("0 11 * * *",), 23),
        ((86400,), (3 * HOUR,), 3),
        (("0 9 * * *",), ("0 9 * * *", "Etc/GMT+1"), 22),
    ],
)
@pytest.mark.parametrize("by_release", [False, True])
def test_an_edited_schedule_begins_with_its_next_time(old, new, first, by_release):
    store = MemoryStore()
    Process(store, *old).look(NOON)
    if by_release:
        store.put("schedule:report", {key: store.get("schedule:report")[key] for key in ("at", "next", "task", "era")})
    assert Schedule(*new).latest(NOON) > Schedule(*old).latest(NOON)
    assert Process(store, *new).runs(0.1, first - 0.1, first) == [first]


def test_a_record_of_a_release_catches_up_after_downtime():
    store = MemoryStore()
    store.put("schedule:report", {"at": NOON, "next": NOON + HOUR, "task": "", "era": 0})
    assert Process(store).runs(5.5, 5.6, 6) == [5.5, 6]


def test_two_versions_side_by_side_run_at_their_own_times_and_once_at_a_shared_one():
    store = MemoryStore()
    old, new = Process(store, "0 13,15 * * *"), Process(store, "0 11,14,15,17 * * *")
    ran = [(name, *one.runs(hour)) for hour in (0, 1, 2, 3, 4) for name, one in (("old", old), ("new", new))]
    assert [each for each in ran if len(each) > 1] == [("old", 1), ("new", 2), ("old", 3)]
    assert Process(store, "0 11,14,15,17 * * *").runs(5.5) == [5.5], "both were down at 17:00"


@pytest.mark.parametrize("side_by_side", [False, True])
def test_a_version_that_comes_back_does_not_catch_up_on_the_time_of_another(side_by_side):
    store = MemoryStore()
    old, new = Process(store), Process(store, "@yearly")
    assert old.runs(0) + new.runs(0.1) + (old.runs(0.2) + new.runs(1.5) if side_by_side else []) == []
    assert Process(store).runs(5.5, 6) == [6]


def test_a_clock_that_is_set_forward_causes_one_run():
    assert Process(MemoryStore()).runs(0, 100.5, 100.6, 101) == [100.5, 101]


@pytest.mark.parametrize("interval", [1.1, 1.5, 7 / 3, 1.0000001])
def test_a_fractional_interval_runs_once_at_each_multiple(interval):
    process, schedule, now = Process(MemoryStore(), interval), Schedule(interval), NOON
    process.look(now)
    for _ in range(30):
        before, now = now, schedule.following(now)
        assert 0 < now - before < interval + 1e-6
        assert (process.look(now - 1e-3), process.look(now), process.work(), process.look(now)) == (0, 1, None, 0)


def test_nicknames_are_their_expressions():
    firsts = {
        "@hourly": (2026, 3, 1, 13),
        "@daily": (2026, 3, 2),
        "@Midnight": (2026, 3, 2),
        "@weekly": (2026, 3, 8),
        "@monthly": (2026, 4, 1),
        "@yearly": (2027, 1, 1),
        "@annually": (2027, 1, 1),
    }
    for name, first in firsts.items():
        assert Schedule(name).following(NOON) == datetime(*first, tzinfo=UTC).timestamp()


def test_a_time_zone_with_an_interval_is_refused():
    with pytest.raises(ValueError, match="takes no timezone='Europe/Berlin'; remove that"):
        App().every(86400, timezone="Europe/Berlin")


CLOCK_CHANGES = {  # by an hour, half an hour, two hours, at midnight, and by a whole day
    "Europe/Berlin": ["2027-03-28", "2027-10-31"],
    "Australia/Lord_Howe": ["2027-04-03", "2027-10-02"],
    "Antarctica/Troll": ["2024-03-31", "2024-10-27"],
    "America/Havana": ["2024-03-10", "2024-11-03"],
    "America/Santiago": ["2024-04-07", "2024-09-08"],
    "Pacific/Apia": ["2011-12-30"] if THOROUGH else [],
}
MINUTES = {"*/15": {0, 15, 30, 45}, "0": {0}, "30": {30}, "15,45": {15, 45}}
HOURS = {"*": range(24), "*/2": range(0, 24, 2), "0": {0}, "1": {1}, "2": {2}, "23": {23}, "0-3": range(4)}
QUARTER = timedelta(minutes=15)


def named_times(minute, hour, zone, grid):
    """Walk the wall clock: a wildcard is due whenever it shows a match, a fixed time when it first gets that far."""
    reached = datetime.fromtimestamp(grid[0], zone).replace(tzinfo=None)
    for at in grid[1:]:
        shown = datetime.fromtimestamp(at, zone).replace(tzinfo=None)
        passed = [reached + QUARTER * (step + 1) for step in range((shown - reached) // QUARTER)]
        reached = max(reached, shown)
        if any(
            t.minute in MINUTES[minute] and t.hour in HOURS[hour] for t in ([shown] if "*" in minute + hour else passed)
        ):
            yield at


@pytest.mark.parametrize(("zone", "day"), [(zone, day) for zone, days in CLOCK_CHANGES.items() for day in days])
def test_across_a_clock_change_a_schedule_runs_when_the_wall_clock_says(zone, day):
    rng, midnight = random.Random(zone + day), int(datetime.fromisoformat(day + "T00:00Z").timestamp())
    grid = range(midnight - 3 * 86400, midnight + 4 * 86400, 900)
    change = next(
        at for at in grid if len({datetime.fromtimestamp(t, ZoneInfo(zone)).utcoffset() for t in (grid[0], at)}) > 1
    )
    for minute, hour in rng.sample([(minute, hour) for minute in MINUTES for hour in HOURS], examples(28)):
        when = f"{rng.choice(['', '0 '])}{minute} {hour} * * *"
        times, schedule = [*named_times(minute, hour, ZoneInfo(zone), grid)], Schedule(when, zone)
        process, before = Process(MemoryStore(), when, zone), None
        for now in sorted(
            change + 900 * step + rng.choice([0, 0, -0.5, 400]) for step in rng.sample(range(-14, 14), 20)
        ):
            index = bisect_right(times, now)
            assert (schedule.latest(now), schedule.following(now)) == (times[index - 1], times[index]), (when, now)
            assert process.look(now) == (before not in (None, index)), (when, now)
            process.work()
            before = index


@pytest.mark.parametrize("is_removed", [False, True])
def test_a_schedule_that_was_removed_does_not_catch_up_when_it_comes_back(is_removed):
    store = MemoryStore()

    def deploy(*, is_scheduled):
        app = App(store)

        @app.task
        async def other() -> None: ...

        async def report() -> None: ...

        if is_scheduled:
            app.every(HOUR)(report)
        app.run(until(lambda: store.list("schedule:")))

    deploy(is_scheduled=True)
    deploy(is_scheduled=not is_removed)
    assert Process(store).look(store.get("schedule:report")["at"] + 5.5 * HOUR) == (not is_removed)
