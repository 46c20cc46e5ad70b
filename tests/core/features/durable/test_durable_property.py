"""A generated workflow that crashes at any write gives the result of an undisturbed run, and repeats nothing."""

import importlib
from pathlib import Path
from random import Random
from unittest.mock import patch

import pytest

from converge._features.durable.identity import Calls
from converge.coordination._journal import read_calls
from converge.core._lineage import journal_id
from converge.core.task import TaskState
from converge.testing.simulation import Faults, Simulation, _simulation
from converge.testing.simulation._world import SimulatedStore

PROGRAM = Path(__file__).with_name("generated_workflows.py")
WRITES = [
    "put",
    "put_many",
    "put_if_absent",
    "compare_and_set",
    "compare_and_set_many",
    "delete",
    "delete_many",
    "delete_unchanged",
]


@pytest.fixture
def program(monkeypatch):
    monkeypatch.syspath_prepend(PROGRAM.parent)
    with patch.dict("os.environ"):
        yield importlib.import_module(PROGRAM.stem)


def store_that_calls(hook):
    """Return a store class that calls `hook` with the number of its process before and after each write."""

    def wrap(write):
        def wrapped(store, *args, **kwargs):
            store._require_open()
            hook(store._process.number)
            result = write(store, *args, **kwargs)
            hook(store._process.number)
            store._require_open()
            return result

        return wrapped

    return type("CrashingStore", (SimulatedStore,), {name: wrap(getattr(SimulatedStore, name)) for name in WRITES})


def stored_outcomes(tasks):
    for task in tasks.list_tasks(limit=1000):
        yield f"{task.result} {task.error}"
        for call in read_calls(tasks.store, journal_id(task.id, task.constraints)).values():
            yield f"{call.get('result')} {call.get('error')}"


def run(program, seed, crashes=(), plan=None):
    """Run the workflow of `seed`, and crash at these points. Return its result, and how many points it passed."""
    service = program.service = program.Service()
    plan = plan or program.generate(Random(seed))
    processes, faults = 1 + seed % 2, Faults(store_delay_sec=0.01 if seed % 3 else 0)
    simulation = Simulation(PROGRAM, seed=seed, faults=faults, settings=[f"run.processes={processes}"])
    points, is_working, where = 0, False, f"seed {seed}, crashes at {crashes}"

    def pass_point(process):
        nonlocal points
        points += is_working
        if is_working and points in crashes:
            simulation.crash(process)
            service.finished.update(stored_outcomes(simulation.tasks))

    def has_ended():
        for process in range(processes):
            if seed % 4 != 3 or points >= max(crashes, default=0) > min(
                crashes, default=0
            ):  # else the other takes over
                simulation.restart(process)
        return simulation.tasks.get_task(task.id).state.is_final

    with patch.object(_simulation, "SimulatedStore", store_that_calls(pass_point)), simulation:
        task = program.workflow._task({"plan": plan, "value": ""})
        simulation.tasks.submit(task)
        is_working = True
        simulation.run_until(has_ended, timeout_sec=300)
        is_working = False
        ended = simulation.tasks.get_task(task.id)
        assert ended.state is TaskState.COMPLETED, f"{where}: {ended.error}"
        assert not service.repeated, f"{where}: repeated calls"
        assert all(each.state.is_final for each in simulation.tasks.list_tasks(limit=1000)), f"{where}: orphans"
    return ended.result, points


def check(program, seed, *, samples=None, plan=None):
    """Crash at each point, or at some. Every other run crashes again while it recovers."""
    expected, points = run(program, seed, plan=plan)
    random = Random(seed)
    for point in random.sample(range(1, points + 1), min(samples or points, points)):
        crashes = (point, point + random.randint(1, 40))[: random.randint(1, 2)]
        result, passed = run(program, seed, crashes, plan)
        assert passed >= point, "it did not crash"
        assert result == expected, f"seed {seed}, crashes at {crashes}: wrong result"


@pytest.mark.parametrize("seed", [pytest.param(seed, marks=pytest.mark.soak if seed else ()) for seed in range(60)])
def test_crashes_at_random_writes_change_nothing(program, seed):
    check(program, seed, samples=3)


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(100, 104))
def test_a_crash_at_each_write_changes_nothing(program, seed):
    check(program, seed)


@pytest.mark.soak
def test_it_catches_identity_by_position(program, monkeypatch):
    plan = ["gather", "p", [["late step", f"p{number}", []] for number in range(4)]]
    monkeypatch.setattr("converge._features.durable.loop_events._MAX_ORDERED_SLEEPS", 0)  # or the positions would recur
    check(program, 0, samples=10, plan=plan)
    identify = Calls.identify

    def by_position(calls, request, branch, _site):
        calls._branches.clear()
        return identify(calls, request._replace(arguments=None, earlier=tuple), branch, None)

    monkeypatch.setattr(Calls, "identify", by_position)

    with pytest.raises(AssertionError, match=r"crashes at \(\d.*: (wrong result|repeated calls)"):
        check(program, 0, samples=10, plan=plan)
