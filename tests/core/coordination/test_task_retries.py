"""A task, its subtasks and its retries are one piece of work."""

from contextlib import suppress

import pytest

from converge.coordination._journal import JournalLog
from converge.coordination.approvals import Approvals
from converge.coordination.errors import InvalidTransition, UnknownTask
from converge.coordination.retention import Sweeper
from converge.coordination.task_io import send_event
from converge.coordination.task_manager import CancelMove, TaskManager
from converge.core.decisions import InvokeTool
from converge.core.task import Task
from converge.extensions.storage.memory import MemoryStore
from converge.inspection import StoreView
from tests.core.coordination.test_task_cleanups import begin
from tests.core.coordination.test_task_lanes import die, interrupted

DAY = 86_400


def finish(manager, task_id, result=None):
    assert manager.claim("worker", task_id)
    manager.report("worker", task_id, result)


def fail(manager, task_id):
    manager.submit(Task(task_id))
    manager.fail_task(task_id, "no")


def call(manager, task_id, parent):
    """Submit a subtask as a running parent that is not durable does."""
    attempt = manager.claim("x", parent).attempt
    manager.submit(Task(task_id, constraints={"parent": [parent, attempt], "once_key": "the call"}))
    return manager.get_task(task_id)


def fail_both(manager):
    manager.submit(Task("order"))
    call(manager, "pay", "order")
    manager.fail_task("pay", "no")
    manager.fail_task("order", "no")


def ready(manager):
    return [each.id for each in manager.list_pending_tasks()]


def sweep(manager, clock, days):
    sweeper = Sweeper(manager.store, clock=clock)
    for _ in range(days):
        clock.advance(DAY)
        while sweeper.step():
            pass
    return manager.find_ids("")


@pytest.mark.parametrize("ids", [["order", "pay"], ["pay", "order"]])
def test_a_subtask_is_left_to_its_parent(manager, ids):
    fail_both(manager)
    assert manager.requeue_many(ids) == {"order": "order~2", "pay": "order~2"}
    assert manager.requeue("pay") == "order~2"
    call(manager, "again", "order~2")
    assert (ready(manager), manager.list_dead(), manager.requeue("pay")) == (["again"], [], "again")


def test_a_parent_waits_for_the_retry_of_its_subtask_and_takes_its_result(manager, clock):
    fail_both(manager)
    manager.requeue("pay")
    call(manager, "again", manager.requeue("order"))
    assert ready(manager) == ["pay~2"]
    finish(manager, "pay~2", 7)
    assert (manager.get_task("again").result, ready(manager)) == (7, [])
    view = StoreView(manager.store, clock=clock)
    assert "completed" in view.sentence(view.task("again")).lower()


def test_a_subtask_runs_itself_if_the_retry_that_it_waits_for_fails(manager):
    fail_both(manager)
    manager.requeue("pay")
    call(manager, "again", manager.requeue("order"))
    manager.fail_task("pay~2", "no")
    assert (ready(manager), manager.requeue("pay~2"), manager.list_dead()) == (["again"], "again", [])


def test_only_one_of_the_subtasks_that_wait_for_a_failed_run_takes_over(manager):
    manager.submit(Task("order"))
    call(manager, "pay", "order")
    for parent, name in (("order", "second"), ("order~2", "third")):
        manager.fail_task(parent, "no")
        call(manager, name, manager.requeue(parent))
    manager.fail_task("pay", "no")
    assert ready(manager) == ["second"]
    finish(manager, "second", 7)
    assert manager.get_task("third").result == 7


def test_the_subtasks_of_several_attempts_are_retried_as_one(manager):
    manager.submit(Task("order", constraints={"max_retries": 1}))
    for name in ("first", "second"):
        call(manager, name, "order")
        manager.fail_task(name, "no")
        manager.fail_task("order", "no", agent_id="x")
    manager.requeue_many(["second", "first"])
    assert ready(manager) == ["second~2"]


def test_two_operators_retry_a_subtask_and_its_parent_at_once():
    def other_operator(other):
        call(other, "again", other.requeue("order"))

    for manager in interrupted(fail_both, lambda manager: manager.requeue("pay"), other_operator):
        assert ready(manager) in (["again"], ["pay~2"])


def test_retention_keeps_a_completed_subtask_for_the_retry_of_its_parent(manager, clock):
    manager.submit(Task("order"))
    call(manager, "pay", "order")
    finish(manager, "pay", 7)
    manager.fail_task("order", "no")
    assert sweep(manager, clock, 9) == ["order", "pay"]
    assert call(manager, "again", manager.requeue("order")).result == 7


@pytest.mark.soak_except("memory")
def test_an_original_and_its_retries_expire_together(manager, clock):
    fail(manager, "a")
    finish(manager, manager.requeue("a"))
    manager.cancel_task(manager.submit(Task("b")))
    manager.fail_task(manager.requeue("b"), "no")
    assert sweep(manager, clock, 29) == ["a", "a~2", "b", "b~2"]
    assert sweep(manager, clock, 2) == []


@pytest.mark.parametrize("end", [TaskManager.fail_task, TaskManager.cancel_task])
@pytest.mark.parametrize("order", [("a~2", "a~3"), ("a~3", "a~2")])
def test_a_deleted_retry_that_has_succeeded_is_not_repeated(manager, end, order):
    end(manager, manager.submit(Task("a")), "no")
    end(manager, manager.requeue("a"), "no")
    finish(manager, manager.requeue("a~2"))
    manager.forget(order[0])
    assert manager.requeue("a") == order[1]
    manager.forget(order[1])
    with pytest.raises(InvalidTransition, match=r"retried as a~3, which has completed and has been deleted.*--fresh"):
        manager.requeue("a")
    assert manager.requeue("a", fresh=True) == "a~2"


def test_a_deleted_retry_that_has_failed_can_be_made_again_unless_it_took_the_journal(manager):
    fail(manager, "a")
    for _ in range(2):
        manager.fail_task(manager.requeue("a"), "no")
        assert manager.forget("a~2")
    JournalLog(manager.store, "a").append("a", 1, [])
    manager.fail_task(manager.requeue("a"), "no")
    manager.forget("a~2")
    with pytest.raises(InvalidTransition, match="deleted with its journal"):
        manager.requeue("a")


def test_no_crash_lets_a_retry_succeed_twice():
    def retry_and_forget(manager):
        finish(manager, manager.requeue("a"))
        manager.forget("a~2")

    for manager in interrupted(lambda manager: fail(manager, "a"), retry_and_forget, lambda _: die()):
        has_begun = manager.store.list("retry:") or manager.get_task("a~2")
        before = manager.find_ids("")
        with suppress(InvalidTransition):
            manager.requeue("a")
        assert manager.find_ids("") == (before if has_begun else ["a", "a~2"])


def test_a_batch_retries_dependencies_first_and_says_what_it_cannot_retry(manager):
    manager.submit_many([Task("a"), Task("b", depends_on=["a"]), Task("open")])
    manager.fail_task("a", "no")
    results = manager.requeue_many(["b", "open", "a", "none"])
    assert [type(each) for each in results.values()] == [str, InvalidTransition, str, UnknownTask]
    assert manager.get_task("b~2").depends_on == ["a~2"]


def test_only_the_pause_after_an_attempt_is_ended(manager):
    manager.submit(Task("a", constraints={"max_retries": 1, "retry_backoff_sec": 100}))
    manager.submit(Task("later", constraints={"delay_sec": 100}))
    manager.claim("x", "a")
    manager.fail_task("a", "no", agent_id="x")
    assert (manager.end_backoffs(["later", "a", "none"]), ready(manager)) == (["a"], ["a"])


def test_forgetting_work_lists_what_it_leaves(manager):
    begin(manager)
    send_event(manager, "a", "paid", 1)
    Approvals(manager.store).ask("ann", InvokeTool("refund", {"account": "x"}), task_id="a")
    manager.store.put("budget:a", {"used_at": 0})
    below = {"parent": ["a", None]}
    manager.submit_many([Task("own", constraints=below), Task("apart", constraints=below | {"detached": True})])
    keyed = manager.submit(Task(idempotency_key="k", constraints=below))
    assert manager.forget_work(["a"]) == (0, {"a": "it is assigned; cancel it first"})
    manager.cancel_task("a")
    count, left = manager.forget_work(["a"])
    assert (count, {*left}) == (1, {"a~cleanup", "own", "apart", keyed})
    for task_id in ("a~cleanup", "apart"):
        finish(manager, task_id)
    count, left = manager.forget_work(["a~cleanup"])
    assert (count, left["apart"], left[keyed][:12]) == (2, "it is detached; forget it by its own id", "it has a key")
    assert manager.forget_work(left) == (2, {})
    assert not [key for key in manager.store.list() if key.startswith(("task:", "task-", "approval", "budget", "jou"))]


def test_retention_deletes_what_a_worker_writes_for_forgotten_work(manager, clock):
    manager.submit(Task("a"))
    manager.claim("worker", "a")
    journal = JournalLog(manager.store, "a")
    journal.append("a", 1, [])
    manager.cancel_task("a")
    assert manager.forget_work(["a"]) == (1, {})
    journal.append("a", 1, [("step", {"result": "private"})])
    sweep(manager, clock, 1)
    assert manager.store.list("journal:") + manager.store.list("forgotten:") == []


def test_many_tasks_cost_few_commits():
    class Counting(MemoryStore):
        commits = 0

        def compare_and_set_many(self, writes):
            self.commits += 1
            return super().compare_and_set_many(writes)

        def delete_unchanged(self, versions):
            self.commits += 1
            return super().delete_unchanged(versions)

    manager = TaskManager(store := Counting())
    ids = manager.submit_many(Task(f"t{number}") for number in range(200))
    manager.carry_out([CancelMove(None, each) for each in ids])
    store.commits = 0
    copies = manager.requeue_many(ids).values()
    manager.carry_out([CancelMove(None, each) for each in copies])
    assert (manager.forget_work(ids), store.commits) == ((400, {}), 3)
