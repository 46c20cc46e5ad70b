"""Tasks are counted by kind, in bounded memory."""

import pytest

from converge.coordination.controls import Control
from converge.coordination.task_manager import TaskManager
from converge.core.task import Task
from converge.extensions.storage.memory import MemoryStore
from converge.observability.metrics import MetricsCollector
from tests.core.coordination.conftest import ManualClock

pytestmark = pytest.mark.quick


def counted(tasks: TaskManager) -> dict[str, float]:
    metrics = MetricsCollector()
    metrics.add_source(tasks.samples)
    return metrics.snapshot()["counters"]


def test_a_task_is_counted_where_it_was_ended_with_its_time() -> None:
    clock = ManualClock()
    store = MemoryStore()
    here, there = TaskManager(store, clock=clock), TaskManager(store, clock=clock)
    here.submit_many([Task("1", "add"), Task("2", "add"), Task("3", "x" * 100, required_capabilities=["read"])])
    here.claim("a", "1")
    clock.advance(2.5)
    here.report("a", "1", 3)
    here.fail_task("2", "no reason")
    there.cancel_task("3")
    assert counted(here) == {
        'converge_tasks_ended_total{kind="add",state="completed"}': 1,
        'converge_task_seconds_total{kind="add",state="completed"}': pytest.approx(2.5),
        'converge_tasks_ended_total{kind="add",state="failed"}': 1,
        'converge_task_seconds_total{kind="add",state="failed"}': 0,
    }
    assert counted(there)['converge_tasks_ended_total{kind="read",state="cancelled"}'] == 1


def test_the_oldest_pending_task_of_each_kind_is_known() -> None:
    clock = ManualClock()
    tasks = TaskManager(clock=clock)
    tasks.submit(Task("1", "add"))
    clock.advance(10)
    tasks.submit_many([Task("2", "add"), Task("3", "read")])
    assert tasks.oldest_pending() == {"add": pytest.approx(10), "read": 0}
    tasks.claim("a", "1")
    assert tasks.oldest_pending() == {"add": 0, "read": 0}


def test_many_kinds_are_counted_as_others() -> None:
    tasks = TaskManager()
    tasks.submit_many([Task(str(n), f"page {n}") for n in range(60)])
    assert len(tasks.oldest_pending()) == 51
    for n in range(60):
        tasks.cancel_task(str(n))
    assert counted(tasks)['converge_tasks_ended_total{kind="other",state="cancelled"}'] == 10


def test_a_prompt_is_no_kind_and_kinds_do_not_crowd_out_a_function():
    tasks = TaskManager()
    asked = {"required_capabilities": ["support"]}
    tasks.submit_many(
        [
            Task("app", "hunter2", constraints={"claim_ttl_sec": 27.0}, **asked),
            Task("chat", "hunter2", constraints={"session": "s"}, **asked),
            Task("remote", "Reset my password", submitted_by="ann", **asked),
            Task("kind", "sort the mail", **asked),
        ]
    )
    assert tasks.oldest_pending().keys() == {"support", "sort the mail"}
    pages = tasks.submit_many([Task(objective=f"page {n}") for n in range(60)])
    for task_id in (*pages, "app", "chat", "remote"):
        tasks.cancel_task(task_id)
    assert counted(tasks)['converge_tasks_ended_total{kind="support",state="cancelled"}'] == 3


def test_only_the_time_in_which_a_task_could_run_is_its_age():
    clock = ManualClock()
    tasks = TaskManager(clock=clock)
    tasks.submit(Task("1", "late", constraints={"delay_sec": 100}))
    tasks.submit(Task("2", "paused", required_capabilities=["paused"]))
    tasks.submit(Task("3", "blocked", depends_on=["1"]))
    Control(name="paused", at=clock.time(), until=clock.time() + 80).save(tasks.store)
    clock.advance(50)
    assert tasks.oldest_pending() == {"late": 0, "paused": 0, "blocked": 0}
    clock.advance(60)
    assert tasks.oldest_pending() == pytest.approx({"late": 10, "paused": 30, "blocked": 0})
