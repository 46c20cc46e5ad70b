"""A generated workflow that crashes at any write gives the result of an undisturbed run, and repeats nothing."""

import importlib
from pathlib import Path
from random import Random
from unittest.mock import patch

import pytest

from converge.app._options import with_options
from converge.app._workflows.identity.call_identity import Calls
from converge.coordination._journal import read_calls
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
        for call in read_calls(tasks.store, task.journal_id).values():
            yield f"{call.get('result')} {call.get('error')}"


class OneWorkflow:
    """A task that follows one plan, and completes."""

    def __init__(self, program, seed, plan=None):
        self._task = program.workflow._task({"plan": plan or program.generate(Random(seed)), "value": ""})

    def submit(self, tasks):
        tasks.submit(self._task)

    def has_ended(self, tasks):
        return tasks.get_task(self._task.id).state.is_final

    def result(self, tasks, where):
        ended = tasks.get_task(self._task.id)
        assert ended.state is TaskState.COMPLETED, f"{where}: {ended.error}"
        return ended.result


class Session:
    """Two tasks of a session that restart, and pay under a grant. The first fails in the end, and is compensated."""

    def __init__(self, program, seed, plan=None):
        random = Random(seed)
        self._program = program
        self._rounds = {name: program.generate_rounds(random, name) for name in "ab"}

    def submit(self, tasks):
        for name, rounds in self._rounds.items():
            task = self._program.subscription._task({"rounds": rounds, "value": "", "fails": name == "a"})
            task.id = name
            tasks.submit(with_options(task, {"session": "ann", "user": "ann", "may": self._program.GRANT}))

    def has_ended(self, tasks):
        return tasks.get_task("b").state.is_final

    def result(self, tasks, where):
        service = self._program.service
        failed, completed = tasks.get_task("a"), tasks.get_task("b")
        assert (failed.state, completed.state) == (TaskState.FAILED, TaskState.COMPLETED), f"{where}: {completed.error}"
        assert service.turns == sorted(service.turns), f"{where}: out of turn"

        kinds = {label: kind for plan in self._rounds["a"] for kind, label, _ in plan[2]}
        paid = {label for label, kind in kinds.items() if kind.startswith("paid")}
        # Nobody can tell whether a worker that has crashed had begun its task.
        in_doubt = {task.inputs.get("label") for task in tasks.list_tasks(limit=1000) if task.attempt > 1}
        assert paid <= service.refunded <= paid | (in_doubt & kinds.keys()), f"{where}: wrong compensations"
        assert not any(kinds.get(label, "").startswith("refused") for label in service.keys), f"{where}: not refused"
        return failed.error, completed.result


def run(program, seed, crashes=(), plan=None, kind=OneWorkflow):
    """Run the workflow of `seed`, and crash at these points. Return its result, and how many points it passed."""
    service = program.service = program.Service()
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
        return work.has_ended(simulation.tasks)

    with patch.object(_simulation, "SimulatedStore", store_that_calls(pass_point)), simulation:
        work = kind(program, seed, plan)
        work.submit(simulation.tasks)
        is_working = True
        simulation.run_until(has_ended, timeout_sec=3_000)
        is_working = False
        result = work.result(simulation.tasks, where)
        assert not service.repeated, f"{where}: repeated calls"
        assert all(each.state.is_final for each in simulation.tasks.list_tasks(limit=1000)), f"{where}: orphans"
    return result, points


def check(program, seed, *, samples=None, plan=None, kind=OneWorkflow):
    """Crash at each point, or at some. Every other run crashes again while it recovers."""
    expected, points = run(program, seed, plan=plan, kind=kind)
    random = Random(seed)
    for point in random.sample(range(1, points + 1), min(samples or points, points)):
        crashes = (point, point + random.randint(1, 40))[: random.randint(1, 2)]
        result, passed = run(program, seed, crashes, plan, kind)
        assert passed >= point, "it did not crash"
        assert result == expected, f"seed {seed}, crashes at {crashes}: wrong result"


@pytest.mark.parametrize("seed", [pytest.param(seed, marks=pytest.mark.soak if seed else ()) for seed in range(60)])
def test_crashes_at_random_writes_change_nothing(program, seed):
    check(program, seed, samples=3)


@pytest.mark.parametrize("seed", [pytest.param(seed, marks=pytest.mark.soak if seed else ()) for seed in range(30)])
def test_nor_with_long_timers_equal_calls_and_handlers(program, seed):
    plan = program.generate(Random(seed), leaves=[*program.LEAVES, *program.HABITS * 3])
    check(program, seed, samples=3, plan=plan)


def test_a_failed_subtask_is_retried_before_the_call_to_which_it_had_left_its_semaphore(program):
    plan = ["semaphore", "p", [["flaky subtask", "p0", []], ["subtask", "p1", []]]]
    check(program, 1, samples=3, plan=plan)


@pytest.mark.parametrize("kind", ["sequence", "gather", "as_completed"])
def test_the_branch_of_a_retried_call_ends_before_the_call_to_which_it_had_left_its_semaphore(program, kind):
    holder = [kind, "p0", [["flaky subtask", "p00", []], ["sleep", "p01", []], ["late step", "p02", []]]]
    check(program, 1, samples=3, plan=["semaphore", "p", [holder, ["subtask", "p1", []]]])


@pytest.mark.parametrize(
    "seed", [pytest.param(seed, marks=() if seed == 54 else pytest.mark.soak) for seed in range(60)]
)
def test_nor_under_a_semaphore(program, seed):
    random = Random(seed)
    parts = [program.generate(random, 2, f"p{number}") for number in range(random.randint(2, 3))]
    check(program, seed, samples=1, plan=["semaphore", "p", parts])


@pytest.mark.guarantee("A workflow runs no step")
@pytest.mark.parametrize("seed", [pytest.param(seed, marks=pytest.mark.soak if seed else ()) for seed in range(30)])
def test_nor_in_a_session_with_restarts_and_refused_calls(program, seed):
    check(program, seed, samples=3, kind=Session)


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(100, 104))
def test_a_crash_at_each_write_changes_nothing(program, seed):
    check(program, seed)


@pytest.mark.soak
def test_it_catches_identity_by_position(program, monkeypatch):
    plan = ["gather", "p", [["late step", f"p{number}", []] for number in range(4)]]
    # Otherwise the positions would recur.
    monkeypatch.setattr("converge.app._workflows.concurrency.loop_events._MAX_ORDERED_SLEEPS", 0)
    check(program, 0, samples=10, plan=plan)
    identify = Calls.identify

    def by_position(calls, request, branch, _site):
        calls._branches.clear()
        return identify(calls, request._replace(arguments=None, earlier=tuple), branch, None)

    monkeypatch.setattr(Calls, "identify", by_position)

    with pytest.raises(AssertionError, match=r"crashes at \(\d.*: (wrong result|repeated calls)"):
        check(program, 0, samples=10, plan=plan)
