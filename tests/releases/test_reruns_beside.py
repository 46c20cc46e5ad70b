"""Workers of two releases share the runs of a callee whose caller runs again.

The callers, the callees and the judge are those of tests/matrix.
"""

import signal
import sys
import time
from contextlib import contextmanager
from functools import cache
from itertools import chain

import pytest

from converge.core.task import TaskState
from scripts import add_release
from tests.matrix.batches import Batch
from tests.matrix.cells import Cell, cells_of
from tests.matrix.deployment import Deployment, mentions
from tests.matrix.expectations import assert_as_expected
from tests.matrix.interruptions import hold_after, hold_inside, is_waiting, lose_reply, raise_after, raise_inside
from tests.matrix.judge import Verdict, judge
from tests.matrix.machine import PATIENCE_SEC
from tests.matrix.shop.settings import USER, Settings
from tests.matrix.shop.world import Place, Trap
from tests.matrix.vendor import DEFAULT_MODEL
from tests.releases.side_by_side import (
    SIDE_BY_SIDE,
    beside_0_7,
    beside_0_7_and_the_previous_release,
    beside_the_previous_release,
    closed_ids_by_the_doctor,
    stored,
)

pytestmark = SIDE_BY_SIDE
on_sqlite = pytest.mark.parametrize("kind", ["sqlite"])

ADDED_AGENTS = ["llm", "pydantic", "sdk", "graph"]
SHOW_EACH_TASK = """
from click.testing import CliRunner

from converge.app import App
from converge.cli.main import cli

commands = [["task", task.id] for task in App().tasks.list_tasks(limit=1000)]
for command in [*commands, ["tasks"], ["store", "check"]]:
    result = CliRunner().invoke(cli, command, catch_exceptions=False)
    assert result.exit_code == 0, (command, result.output)
"""
EXPIRE = """
from converge.app import App
from converge.coordination.retention import Retention, Sweeper

store = App().tasks.store
retention = Retention(completed_tasks_sec=0, cancelled_tasks_sec=0, failed_tasks_sec=0, budgets_sec=0)
for _ in range(3):  # some records go only once their tasks are gone
    store.delete("retention:turn")  # or an earlier process has the turn to delete for another minute
    sweeper = Sweeper(store, retention)
    while sweeper.step():
        pass
"""


@cache
def add_langchain(python):
    add_release.run(sys.executable, "-m", "pip", "--python", python, "install", "-q", "langchain", "langchain-openai")


@pytest.fixture
def old_python(release, install):
    python, _ = install(release)
    add_langchain(python)
    return python


def deploy_between(deployment, first_python, second_python, set_trap):
    """Hold each cell under one release, and finish it under another. Return the facts."""
    first = deployment.add_machine("first", first_python)
    second = deployment.add_machine("second", second_python)
    for cell in deployment.cells:
        set_trap(deployment.world, cell)
    first.start_worker()
    deployment.start_cells(first)
    deployment.wait_until("the traps", is_waiting)
    first.end_worker(signal.SIGTERM)
    second.start_worker()
    return deployment.finish()


@beside_0_7
@pytest.mark.parametrize(("set_trap", "kind"), [(hold_inside, "sqlite"), (hold_after, "postgres")])
def test_a_rerun_keeps_the_keys_of_a_run_that_0_7_has_made(old_python, address, tmp_path, set_trap):
    batch = Batch("deploy_in", cells_of(["task", "step", "llm_tool"], ["workflow", "saga", *ADDED_AGENTS]))
    with Deployment(tmp_path, address, batch.cells, Settings()) as deployment:
        all_facts = deploy_between(deployment, old_python, sys.executable, set_trap)
        deployment.machines[0].run("-c", SHOW_EACH_TASK)

    for facts in all_facts:
        assert [note["machine"] for note in facts.noted("start")] == ["first", "second"], facts.describe()
    # 0.7 has not recorded the calls of a graph's tools, so there a warning has to do.
    unwarned = [facts for facts in all_facts if not (facts.cell.callee_name == "graph" and facts.warnings)]
    assert_as_expected(batch, unwarned)


@beside_0_7
@on_sqlite
def test_a_rerun_on_0_7_is_no_worse_than_if_0_7_had_made_the_first_run(old_python, address, tmp_path):
    def verdicts_after(first_python, folder, store):
        folder.mkdir()
        # With this model, 0.7 is right wherever its keys go by position.
        with Deployment(folder, store, cells, Settings(), model="same") as deployment:
            all_facts = deploy_between(deployment, first_python, old_python, hold_inside)
            deployment.machines[1].run("-c", SHOW_EACH_TASK)
        return [(judge("deploy_in", facts), facts) for facts in all_facts]

    cells = cells_of(["task", "workflow", "step", "llm_tool"], ["task", "workflow", "saga", *ADDED_AGENTS])
    alone = verdicts_after(old_python, tmp_path / "alone", f"sqlite:{tmp_path / 'alone.db'}")
    mixed = verdicts_after(sys.executable, tmp_path / "mixed", address)

    assert {verdict for verdict, _ in alone} == {Verdict.RIGHT, Verdict.DOUBLED, Verdict.LOST}
    for (verdict_alone, _), (verdict, facts) in zip(alone, mixed, strict=True):
        assert verdict in (Verdict.RIGHT, verdict_alone), f"{facts.cell} {verdict.value}\n{facts.describe()}"


@beside_the_previous_release
@pytest.mark.parametrize("is_upgrade", [True, False])
@pytest.mark.parametrize(("set_trap", "kind"), [(hold_inside, "sqlite"), (hold_after, "postgres")])
def test_a_rerun_keeps_the_keys_of_a_run_of_the_other_release(old_python, address, tmp_path, set_trap, is_upgrade):
    pythons = (old_python, sys.executable) if is_upgrade else (sys.executable, old_python)
    batch = Batch("deploy_in", cells_of(["task", "step", "llm_tool"], ["workflow", "saga", *ADDED_AGENTS]))
    with Deployment(tmp_path, address, batch.cells, Settings()) as deployment:
        all_facts = deploy_between(deployment, *pythons, set_trap)
        deployment.machines[0].run("-c", SHOW_EACH_TASK)

    for facts in all_facts:
        assert [note["machine"] for note in facts.noted("start")] == ["first", "second"], facts.describe()
    assert_as_expected(batch, all_facts)


class Rollback:
    """The callers stay on a worker of the present release. The callees have workers of their own: `new` and `old`."""

    def __init__(self, deployment, old_python):
        self.deployment = deployment
        self.new = deployment.add_machine("new")
        self.old = deployment.add_machine("old", old_python)
        self._callers = deployment.add_machine("callers")

    def start_callees(self, machine):
        machine.start_worker(*(f"--only=pay_{cell.callee_name}" for cell in self.deployment.cells))

    def stop_in_held_calls(self, machine):
        """Start the cells, with the callees on `machine`. Return the id of each open callee, by its kind."""
        self._callers.start_worker("--only=by_task")
        self.start_callees(machine)
        self.deployment.start_cells(self._callers)
        all_facts = self.deployment.wait_until("the held calls", lambda facts: facts.is_held and is_alone(facts))
        for facts in all_facts:
            assert facts.is_held, f"{facts.cell} has ended before its trap\n{facts.describe()}"
        machine.end_worker(signal.SIGTERM)
        return {facts.cell.callee_name: open_callees(facts)[0].id for facts in all_facts}


def open_callees(facts):
    return [task for task in facts.tasks if not task.state.is_final and task.id != facts.caller_task.id]


def is_alone(facts):
    """Return whether the earlier run of the callee has ended, with its compensations."""
    return len(open_callees(facts)) == 1


@contextmanager
def rollback_of(callees, old_python, address, folder, model=DEFAULT_MODEL):
    with Deployment(folder, address, cells_of(["task"], callees), Settings(retries=1), model) as deployment:
        yield Rollback(deployment, old_python)


def hold_second_payment_of_a(world, cell):
    world.set_trap(cell, Place.PAID_A, Trap.HOLD, visit=2)


def payments_of(facts, order):
    return [request for request in facts.requests if request["order"] == order and request["euros"] > 0]


def wait_until_left_alone(machine, task_id):
    deadline = time.monotonic() + PATIENCE_SEC
    while "of release 0.8 or later" not in (why := machine.converge("why", task_id).stdout):
        assert time.monotonic() < deadline, why


OTHER_KEYS = {
    "the keys of an earlier run": (raise_after, ADDED_AGENTS),
    "a new key in place of a compensated one": (raise_inside, ["saga"]),
    "the key of a failed call": (lose_reply, ["pydantic", "sdk", "graph"]),
}


@beside_0_7
@pytest.mark.parametrize("kind", ["sqlite", "postgres"])
@pytest.mark.parametrize("case", OTHER_KEYS)
def test_0_7_leaves_a_callee_alone_that_has_used_other_keys_than_it_would(old_python, address, tmp_path, case):
    set_trap, callees = OTHER_KEYS[case]
    first_run = Cell("task", "workflow")  # it shows that the worker of 0.7 takes what it may
    with rollback_of([*callees, first_run.callee_name], old_python, address, tmp_path) as rollback:
        deployment = rollback.deployment
        hold_inside(deployment.world, first_run)
        for cell in cells_of(["task"], callees):
            set_trap(deployment.world, cell)
            hold_second_payment_of_a(deployment.world, cell)
        open_ids = rollback.stop_in_held_calls(rollback.new)
        closed_ids = [open_ids[callee] for callee in callees]
        assert sorted(closed_ids_by_the_doctor(rollback.new)) == sorted(closed_ids), open_ids

        rollback.start_callees(rollback.old)
        deployment.wait_until("0.7 to finish the first run", lambda facts: facts.cell != first_run)
        for task_id in closed_ids:
            wait_until_left_alone(rollback.old, task_id)
        for facts in deployment.look()[:-1]:
            assert [task.state for task in open_callees(facts)] == [TaskState.PENDING], facts.describe()
        rollback.old.run("-c", SHOW_EACH_TASK)

        rollback.start_callees(rollback.new)
        *of_closed, of_first_run = deployment.finish()
        assert closed_ids_by_the_doctor(rollback.new) == []

    assert_as_expected(Batch("error_after", deployment.cells), [*of_closed, of_first_run])
    assert payments_of(of_first_run, "B")[0]["machine"] == "old"
    for facts in of_closed:
        _first, interrupted, finished = payments_of(facts, "A")
        assert finished["key"] == interrupted["key"], facts.describe()
        assert {request["machine"] for request in facts.requests} == {"new"}, facts.describe()


@beside_the_previous_release
@on_sqlite
@pytest.mark.parametrize("first", ["old", "new"])
@pytest.mark.parametrize("case", OTHER_KEYS)
def test_each_release_finishes_a_callee_that_has_used_other_keys(old_python, address, tmp_path, case, first):
    set_trap, callees = OTHER_KEYS[case]
    with rollback_of(callees, old_python, address, tmp_path) as rollback:
        deployment = rollback.deployment
        machines = {"old": rollback.old, "new": rollback.new}
        second = "new" if first == "old" else "old"
        for cell in deployment.cells:
            set_trap(deployment.world, cell)
            hold_second_payment_of_a(deployment.world, cell)
        open_ids = rollback.stop_in_held_calls(machines[first])
        assert sorted(closed_ids_by_the_doctor(rollback.new)) == sorted(open_ids.values())

        rollback.start_callees(machines[second])
        all_facts = deployment.finish()

    assert_as_expected(Batch("error_after", deployment.cells), all_facts)
    for facts in all_facts:
        _first, interrupted, finished = payments_of(facts, "A")
        assert finished["key"] == interrupted["key"], facts.describe()
        assert (interrupted["machine"], finished["machine"]) == (first, second), facts.describe()


@beside_0_7_and_the_previous_release
@on_sqlite
def test_an_older_release_finishes_a_rerun_that_has_only_the_usual_keys(old_python, address, tmp_path):
    with rollback_of(["workflow", "saga", "llm", "graph"], old_python, address, tmp_path, model="same") as rollback:
        deployment = rollback.deployment
        for cell in deployment.cells:
            raise_after(deployment.world, cell)
            hold_second_payment_of_a(deployment.world, cell)
        open_ids = rollback.stop_in_held_calls(rollback.new)
        assert closed_ids_by_the_doctor(rollback.new) == [], open_ids

        rollback.start_callees(rollback.old)
        all_facts = deployment.finish()

    assert_as_expected(Batch("error_after", deployment.cells), all_facts)
    for facts in all_facts:
        assert [request["machine"] for request in payments_of(facts, "B")] == ["new", "old"], facts.describe()


ERASURES = {"retention": ("-c", EXPIRE), "forget": ("-m", "converge.cli", "forget", "--user", USER, "--yes")}


@beside_0_7_and_the_previous_release
@on_sqlite
@pytest.mark.parametrize("erasure", ERASURES)
def test_an_older_release_erases_all_that_reruns_have_stored(old_python, address, tmp_path, erasure):
    def records_left_by(python, folder, store):
        """Run the cells under `python`, and erase them with `old_python`. Return the records, and the erased ids."""
        folder.mkdir()
        with Deployment(folder, store, cells, Settings(retries=1)) as deployment:
            machine = deployment.add_machine("worker", python)
            for cell in cells:
                set_trap = raise_inside if cell.callee_name == "saga" else raise_after
                set_trap(deployment.world, cell)
            machine.start_worker()
            deployment.start_cells(machine)
            tasks = chain.from_iterable(facts.tasks for facts in deployment.finish())
            machine.end_worker(signal.SIGTERM)
            deployment.add_machine("old", old_python).run(*ERASURES[erasure])
        # The tasks of an event have no user.
        erased_ids = [task.id for task in tasks if erasure == "retention" or "event" not in task.inputs]
        return stored(store, ""), erased_ids

    # These choose keys, close their tasks, and store warnings.
    cells = cells_of(["task", "step", "sdk_tool"], ["saga", "random_id", "publish", "sdk_run", *ADDED_AGENTS])
    usual_records, _ = records_left_by(old_python, tmp_path / "alone", f"sqlite:{tmp_path / 'alone.db'}")
    records, erased_ids = records_left_by(sys.executable, tmp_path / "mixed", address)

    # 0.8 does not know this list, so it must hold no data of a user.
    for warning in records.pop("effect-warnings:recent", []):
        assert warning.keys() <= {"function", "at", "task_id", "submitted_at"}

    # A worker of either release stores figures once a minute, so only some runs have them.
    usual_prefixes = {key.partition(":")[0] for key in usual_records} | {"figures"}
    assert [key for key in records if key.partition(":")[0] not in usual_prefixes] == []
    assert [key for key, value in records.items() if mentions(f"{key} {value}", erased_ids)] == []
