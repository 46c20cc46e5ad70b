"""Several processes submit to one session at once, beside two workers."""

import json
import os
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import pytest
from local_postgres import LocalPostgres

from converge.application import named_store
from converge.coordination.task_io import send_event
from converge.coordination.task_manager import TaskManager
from converge.core.task import TaskState

PROGRAM = Path(__file__).with_name("session_racer.py")
ROUNDS = 10


class Race(ExitStack):
    def start(self, address, folder):
        self.effects_file = folder / "effects"
        self.tasks = TaskManager(self.enter_context(named_store(address).open(create=True)))
        options = {"cwd": folder, "env": os.environ | {"CONVERGE_STORE": address}, "encoding": "utf-8"}
        options |= {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        for _ in range(2):
            self.enter_context(subprocess.Popen([sys.executable, PROGRAM, "work"], **options))
        self.callers = [
            self.enter_context(subprocess.Popen([sys.executable, PROGRAM, "call"], **options)) for _ in range(5)
        ]

    def submit(self, name, text, count=None, **options):
        """Make the call in all processes, or in `count` of them, and return the ids of their handles."""
        callers = self.callers[:count]
        for number, caller in enumerate(callers):
            print(json.dumps([name, options, f"{text} {number}"]), file=caller.stdin, flush=True)
        return [caller.stdout.readline().strip() for caller in callers]

    def occupy(self, session):
        """Start a task that keeps its turn until it gets an event."""
        (task_id,) = self.submit("hold", f"hold {session}", count=1, session=session)
        while f"hold {session} 0" not in self.effects():
            time.sleep(0.01)
        return task_id

    def ended(self, task_ids):
        return [self.tasks.wait(task_id, 30) for task_id in task_ids]

    def effects(self):
        return self.effects_file.read_text("utf-8").splitlines()


@pytest.fixture(scope="module", params=["sqlite", "postgres"])
def processes(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("race")
    with Race() as race:
        if request.param == "sqlite":
            race.start(f"sqlite:{folder / 'tasks.db'}", folder)
        else:
            race.start(race.enter_context(LocalPostgres()).url, folder)
        yield race


@pytest.fixture
def race(processes):
    processes.effects_file.write_text("", "utf-8")
    processes.tasks.forget_ended(0)
    return processes


def test_of_racing_joins_one_runs_and_the_others_leave_nothing(race):
    for _ in range(ROUNDS):
        (task_id,) = {*race.submit("hold", "hold", session="join", if_busy="join")}
        send_event(race.tasks, task_id, "go", None)
        assert race.ended([task_id])[0].state is TaskState.COMPLETED
    assert len(race.effects()) == len(race.tasks.list_tasks()) == ROUNDS


@pytest.mark.soak_except("postgres")
def test_of_racing_replacements_the_last_stays(race):
    for number in range(ROUNDS):
        first = race.occupy(f"page {number}")
        task_ids = race.submit("hold", "edit", session=f"page {number}", if_busy="replace")
        send_event(race.tasks, first, "go", None)
        states = [task.state.value for task in race.ended([first, *task_ids])]
        assert states[0] == "completed"
        assert sorted(states[1:]) == ["cancelled"] * 4 + ["completed"]
    assert len(race.effects()) == 2 * ROUNDS


@pytest.mark.soak_except("postgres")
def test_of_racing_stops_one_stays_and_runs_after_the_cleanup(race):
    for number in range(3):
        session = f"chat {number}"
        first = race.occupy(session)
        task_ids = race.submit("hold", f"edit {number}", session=session, if_busy="stop", delay=0.5)
        tasks = race.ended([first, *task_ids])
        (last,) = [task.result for task in tasks if task.state is not TaskState.CANCELLED]
        assert race.effects()[-3:] == [f"hold {session} 0", f"undo hold {session} 0", last]


@pytest.mark.soak_cases("sqlite-in_thread-wait", "postgres-in_thread-wait")
@pytest.mark.parametrize("if_busy", ["wait", "join", "replace"])
@pytest.mark.parametrize("name", ["in_thread", "in_process"])
def test_tasks_that_begin_and_end_amid_the_calls_run_alone_and_to_their_end(race, name, if_busy):
    task_ids = set()
    for number in range(ROUNDS):
        task_ids.update(race.submit(name, str(number), session=if_busy, if_busy=if_busy))
    results = [task.result for task in race.ended(task_ids) if task.state is TaskState.COMPLETED]
    effects = race.effects()
    assert effects[::2] == effects[1::2]
    assert sorted(effects[::2]) == sorted(results)
    if if_busy == "replace":
        assert effects[-1].startswith(f"{ROUNDS - 1} ")
    else:
        assert len(results) == len(task_ids)


def test_a_cleanup_comes_before_the_next_task(race):
    first = race.occupy("a")
    task_ids = race.submit("hold", "next", session="a")
    race.tasks.cancel_task(first)
    race.ended(task_ids)
    assert race.effects()[:2] == ["hold a 0", "undo hold a 0"]
