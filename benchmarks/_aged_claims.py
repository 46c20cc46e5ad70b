"""Two workers run steps all through a pass of retention over an aged store, a little way from their database."""

import time
from collections import Counter, defaultdict
from itertools import pairwise
from typing import NamedTuple
lazy from collections.abc import Iterator

from _aged_jobs import CONVERGE, ShiftedClock
from _aged_store import AGE_DAYS, DAY, PROGRAM
from _figures import Figure, Measurement
from latency import delayed, wait_for
lazy from _aged_store import AgedStore

from converge.coordination.task_manager import TaskManager
from converge.core.task import Task, TaskState
lazy from converge.core.plain import Plain

_DELAY_SEC = 0.002
_WORKERS = 2
_SHIFTS = 8  # workflows; a worker takes four
_PASS_SEC = 1_800
# Each has expired, and sorts last among its kind. Workers read those kinds in the order of their keys.
_LAST_RECORDS: dict[str, Plain] = {
    "agent-session:~": {"used_at": 1.0},
    "budget:~": {"used_at": 1.0},
    "grant-total:~": {"counts_until": 1.0},
    "question-ticket:~": {"since": 1.0},
}


class StepRun(NamedTuple):
    """A line that the step `work` has written."""

    task_id: str
    number: int
    process_id: int
    at: float  # by the monotonic clock


def claims(aged: AgedStore) -> Iterator[Figure | Measurement]:
    shop = aged.shop
    assert shop.server is not None
    tasks = TaskManager(aged.store)
    markers = _store_markers(aged)

    with delayed(shop.server, _DELAY_SEC) as far:
        url = shop.store.replace(f":{shop.server.port}/", f":{far.port}/")
        started_at = time.monotonic()
        shop.spawn(["env", f"CONVERGE_STORE={url}", CONVERGE, "run", PROGRAM, "--processes", str(_WORKERS)])
        shifts: list[str] = shop.call("submit_shifts", _SHIFTS)
        wait_for("each workflow's first step", lambda: len({run.task_id for run in _step_runs(aged)}) == _SHIFTS)
        if len(aged.store.versions_of(markers)) < len(markers):
            raise RuntimeError("the pass has begun before the steps")
        _wait_until_deleted(aged, markers)
        pass_ended_at = time.monotonic()
        (shop.folder / "end").touch()
        wait_for("the end of the workflows", lambda: not tasks.open_among(shifts))
        shop.stop()

    runs = _step_runs(aged)
    if len({run.process_id for run in runs}) < _WORKERS:
        raise RuntimeError(f"the steps did not run in {_WORKERS} processes: {shop.log.read_text()[-1500:]}")
    if (subtasks := len(aged.store.list("child:"))) < aged.users:
        raise RuntimeError(f"only {subtasks} of {aged.users} sleeping workflows have kept their subtask")

    events = Counter(event.event for task_id in shifts for event in tasks.history(task_id))
    steps = {(run.task_id, run.number) for run in runs}
    yield Measurement("s from the start of the workers to the end of the pass", pass_ended_at - started_at)
    yield Measurement("steps of workflows in that time", len(steps))
    yield Measurement("longest s from one step of 0.5 s to the next", _longest_gap(runs))
    yield Figure("claims lost during a pass", 0, 0, events["claimed"] - _SHIFTS)
    yield Figure("steps that ran again during a pass", 0, 0, len(runs) - len(steps))
    for task_id in shifts:
        task = tasks.get_task(task_id)
        if task is None or task.state is not TaskState.COMPLETED:
            raise RuntimeError(f"a workflow has not completed: {task}")


def _store_markers(aged: AgedStore) -> list[str]:
    """Store expired records that only a whole pass reaches, and return their keys.

    One is a task that has completed a day after the subtasks of the sleeping workflows, so retention reads those first.
    """
    earlier = TaskManager(aged.store, clock=ShiftedClock(-(AGE_DAYS - 1) * DAY))
    task_id = earlier.submit(Task(required_capabilities=["marker"]))
    earlier.claim("benchmark", task_id)
    earlier.report("benchmark", task_id, None)
    aged.store.put_many(_LAST_RECORDS)
    return [f"task:{task_id}", *_LAST_RECORDS]


def _wait_until_deleted(aged: AgedStore, keys: list[str]) -> None:
    deadline = time.monotonic() + _PASS_SEC
    while left := aged.store.versions_of(keys):
        has_stopped = any(process.poll() is not None for process in aged.shop.running)
        if has_stopped or time.monotonic() > deadline:
            raise RuntimeError(f"retention has not reached {', '.join(left)}: {aged.shop.log.read_text()[-1500:]}")
        time.sleep(1)


def _step_runs(aged: AgedStore) -> list[StepRun]:
    file = aged.shop.folder / "steps"
    lines = file.read_text().splitlines() if file.exists() else []
    return [StepRun(task_id, int(number), int(pid), float(at)) for task_id, number, pid, at in map(str.split, lines)]


def _longest_gap(runs: list[StepRun]) -> float:
    """Return the most seconds between the beginnings of two steps of one workflow."""
    times = defaultdict(list)
    for run in runs:
        times[run.task_id].append(run.at)
    return max(later - earlier for of_task in times.values() for earlier, later in pairwise(of_task))
