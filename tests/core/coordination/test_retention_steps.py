"""A step of retention reads little, however much the store keeps, and each kind of record has its turn."""

import time
from collections import Counter

import pytest

from converge.app import App, current_journal
from converge.coordination.approvals import Approvals
from converge.coordination.retention import Retention, Sweeper
from converge.coordination.task_io import SessionNotes
from converge.coordination.task_manager import TaskManager
from converge.core._store.task_layout import JOURNAL, owned, session_name
from converge.core.decisions import InvokeTool
from converge.core.task import Task
from converge.extensions.storage.memory import MemoryStore
from converge.extensions.storage.sqlite import SQLiteStore
from tests.core.coordination.conftest import ManualClock
from tests.core.coordination.test_retention import DAY, finish, stored_tasks, sweep
from tests.core.coordination.test_task_cleanups import begin
from tests.core.coordination.test_task_cleanups import finish as finish_durable

HOUR = 3_600.0
FILE = "x" * 100_000


class CountingStore(SQLiteStore):
    """Counts the "records" and the "keys" that it returns, and the "files" among those records."""

    def __init__(self, path):
        super().__init__(path, durability="process")
        self.counts = Counter()

    def get_many(self, keys):
        found = super().get_many(keys)
        self.counts.update(records=len(found), files=sum(FILE in repr(value) for value in found.values()))
        return found

    def get_versioned(self, key):
        found = super().get_versioned(key)
        self.counts.update(records=1, files=FILE in repr(found))
        return found

    def list(self, prefix=""):
        keys = super().list(prefix)
        self.counts.update(keys=len(keys))
        return keys

    def _list_page(self, prefix, after, limit):
        keys = super()._list_page(prefix, after, limit)
        self.counts.update(keys=len(keys))
        return keys


@pytest.fixture
def store(tmp_path):
    with CountingStore(tmp_path / "tasks.db") as opened:
        yield opened


@pytest.fixture
def clock():
    return ManualClock(time.time())  # notes and approvals have the real time


def steps_after(seconds, sweeper, store, clock):
    """Return what each step of a sweep reads, that long from now."""
    clock.advance(seconds)
    store.delete("retention:turn")  # or the jump of the clock would skip a turn
    steps = []
    has_more = True
    while has_more:
        store.counts.clear()
        has_more = sweeper.step()
        steps.append(store.counts.copy())
    return steps


def most(steps, what):
    return max(step[what] for step in steps)


def add_sleepers(tasks, count, first_result=None):
    """Store open durable parents, each with a journal and a completed subtask."""
    parents = [f"trial {number}" for number in range(count)]
    tasks.submit_many([Task(id=parent) for parent in parents])
    tasks.store.put_many({f"{owned(JOURNAL, parent)}0": {"calls": [first_result]} for parent in parents})
    subtasks = [Task(id=f"mail of {parent}", constraints={"parent": [parent, None]}) for parent in parents]
    tasks.submit_many(subtasks)
    finish(tasks, *(subtask.id for subtask in subtasks))


def test_a_step_reads_a_page_of_the_subtasks_that_have_to_stay(store, clock):
    tasks = TaskManager(store, clock=clock)
    add_sleepers(tasks, 450)
    clock.advance(1)
    finish(tasks, tasks.submit(Task(id="behind them")))

    steps = steps_after(8 * DAY, Sweeper(store, clock=clock), store, clock)

    assert most(steps, "records") <= 310  # a subtask, its parent, and the first page of that journal
    assert len(stored_tasks(store)) == 900
    assert tasks.get_task("behind them") is None


def test_kept_subtasks_are_read_again_once_an_hour_and_go_when_their_parent_has_ended(store, clock):
    tasks = TaskManager(store, clock=clock)
    add_sleepers(tasks, 450)
    sweeper = Sweeper(store, clock=clock)
    steps_after(8 * DAY, sweeper, store, clock)
    finish(tasks, "trial 440")

    assert sum(step["records"] for step in steps_after(60, sweeper, store, clock)) < 10
    steps_after(HOUR, sweeper, store, clock)
    assert tasks.get_task("mail of trial 440") is None
    assert len(stored_tasks(store)) == 899


def test_a_sweep_is_slow_only_while_it_reads_again_what_has_to_stay(store, clock):
    tasks = TaskManager(store, clock=clock)
    add_sleepers(tasks, 800)
    clock.advance(2 * HOUR)
    finish(tasks, *tasks.submit_many([Task(id=f"later {number}") for number in range(200)]))
    sweeper = Sweeper(store, clock=clock)
    clock.advance(7 * DAY - HOUR - 30)

    while sweeper.step():
        assert not sweeper._may_go_slowly
    clock.advance(HOUR)
    for _ in range(1 + 3):  # in the first, the job that folds the ledger is still open
        assert sweeper.step()
    assert sweeper._may_go_slowly

    clock.advance(60)  # further tasks expire, and do not wait for the end of that pass
    while tasks.get_task("later 199") is not None:
        assert sweeper.step()
        assert not sweeper._may_go_slowly


def test_a_step_lists_a_page_of_the_other_records(store, clock):
    store.put_many({f"budget:{number}": {"used_at": clock.time() + number % 2 * DAY} for number in range(1_500)})

    steps = steps_after(32.5 * DAY, Sweeper(store, clock=clock), store, clock)

    assert most(steps, "keys") <= 500
    assert most(steps, "records") <= 110
    assert len(store.list("budget:")) == 750


@pytest.mark.guarantee("Retention holds up no work")
def test_each_kind_has_its_turn_while_completed_tasks_keep_expiring(store, clock):
    tasks = TaskManager(store, clock=clock)
    tasks.fail_task(tasks.submit(Task(id="failed")), "broken")
    tasks.cancel_task(tasks.submit(Task(id="cancelled")))
    store.put_many({"agent-session:ann": {"used_at": clock.time()}, "dead-letter:1": {"since": clock.time()}})
    finish(tasks, *tasks.submit_many([Task() for _ in range(800)]))
    clock.advance(31 * DAY)
    sweeper = Sweeper(store, clock=clock)

    for _ in range(5):
        sweeper.step()

    assert len(stored_tasks(store)) > 300
    assert not store.versions_of(["task:failed", "task:cancelled", "agent-session:ann", "dead-letter:1"])


def test_an_error_in_one_kind_of_records_holds_up_no_other(clock):
    class Broken(MemoryStore):
        def list(self, prefix=""):
            if prefix == "budget:":
                raise OSError("unreadable")
            return super().list(prefix)

    store = Broken()
    store.put("dead-letter:1", {"since": 0})
    sweeper = Sweeper(store, Retention(), clock=clock)
    with pytest.raises(OSError, match="unreadable"):
        sweeper.step()
    sweeper.step()
    assert store.list("dead-letter:") == []


def test_what_was_written_for_forgotten_tasks_is_found_in_small_steps(store, clock):
    tasks = TaskManager(store, clock=clock)
    approvals = Approvals(store, clock=clock)
    for number in range(400):
        approvals.ask(f"desk {number}", InvokeTool("refund", {}), task_id=f"other {number}", timeout_sec=DAY)
    ids = [f"late {number}" for number in range(30)]
    for task_id in ids:
        tasks.claim("a", tasks.submit(Task(id=task_id)))
        tasks.cancel_task(task_id)
        tasks.forget_work([task_id])
        approvals.ask("desk", InvokeTool("refund", {"order": task_id}), task_id=task_id, timeout_sec=DAY)
        store.put(f"{owned(JOURNAL, task_id)}0", {})
    tasks.submit(Task(id="late 0"))  # the id is in use again

    steps = steps_after(2 * HOUR, Sweeper(store, clock=clock), store, clock)

    assert most(steps, "records") <= 110
    assert len(store.list("approval:")) == 401
    assert store.list("journal:") == [f"{owned(JOURNAL, 'late 0')}0"]
    assert store.list("forgotten:") == []


def save_history(store, session, used_at):
    store.put(session_name(["desk"], session), {"state": "Thanks.", "used_at": used_at})


def test_the_files_of_a_chat_expire_with_its_history_unread(store, clock):
    notes = SessionNotes(TaskManager(store), "desk", "ann")
    notes.update("file", lambda _: FILE)
    save_history(store, "ann", clock.time())
    notes.update("transcript", lambda _: "Thanks.")

    young = steps_after(29 * DAY, Sweeper(store, clock=clock), store, clock)
    assert len(store.list("agent-session:")) == 3
    old = steps_after(2 * DAY, Sweeper(store, clock=clock), store, clock)
    assert store.list("agent-session:") == []
    assert most(young + old, "files") == 0


def test_the_files_of_a_chat_without_a_history_are_not_read_while_they_are_young(store, clock):
    notes = SessionNotes(TaskManager(store), "desk", "ann")
    notes.update("file", lambda _: FILE)
    notes.update("transcript", lambda _: "The answer has failed.")
    sweeper = Sweeper(store, clock=clock)

    assert most(steps_after(29 * DAY, sweeper, store, clock), "files") == 0
    assert len(store.list("agent-session:")) == 2
    steps_after(2 * DAY, sweeper, store, clock)
    assert store.list("agent-session:") == []


async def test_a_history_that_holds_a_file_is_not_read_while_it_is_young(store, clock):
    app = App(store)

    @app.workflow
    async def turn() -> None:
        await current_journal().save_session(FILE)

    async with app.workers():
        await turn.options(session="ann").submit()
    sweeper = Sweeper(store, Retention(sessions_sec=30 * DAY), clock=clock)

    assert most(steps_after(29 * DAY, sweeper, store, clock), "files") == 0
    assert len(store.list("agent-session:")) == 1
    steps_after(2 * DAY, sweeper, store, clock)
    assert store.list("agent-session:") == []


def test_a_note_that_is_younger_than_its_history_stays_for_its_own_time(store, clock):
    notes = SessionNotes(TaskManager(store), "desk", "ann")
    save_history(store, "ann", clock.time() - 20 * DAY)
    notes.update("file", lambda _: FILE)

    steps_after(11 * DAY, Sweeper(store, clock=clock), store, clock)

    assert len(store.list("agent-session:")) == 1
    assert notes.get("file") == FILE


def test_a_chat_that_goes_on_just_as_it_expires_keeps_its_files(clock):
    class Racing(MemoryStore):
        def delete_unchanged(self, versions):
            save_history(self, "ann", clock.time())
            return super().delete_unchanged(versions)

    store = Racing()
    notes = SessionNotes(TaskManager(store), "desk", "ann")
    notes.update("file", lambda _: FILE)
    save_history(store, "ann", clock.time())
    clock.advance(31 * DAY)

    sweep(Sweeper(store, clock=clock), clock)

    assert notes.get("file") == FILE


def test_a_file_in_the_journal_of_a_sleeping_workflow_is_not_read(store, clock):
    add_sleepers(TaskManager(store, clock=clock), 3, first_result=FILE)

    steps = steps_after(8 * DAY, Sweeper(store, clock=clock), store, clock)

    assert most(steps, "files") == 0
    assert len(stored_tasks(store)) == 6


@pytest.mark.parametrize("has_failed", [False, True])
def test_a_budget_stays_for_as_long_as_its_task_is_stored(store, clock, has_failed):
    tasks = TaskManager(store, clock=clock)
    tasks.submit(Task(id="trial"))
    store.put_many({f"budget:{name}": {"used_at": clock.time()} for name in ("trial", "deleted")})
    sweeper = Sweeper(store, clock=clock)

    steps_after(20 * DAY, sweeper, store, clock)
    if has_failed:  # its retry would spend from the same budget
        tasks.fail_task("trial", "broken")
    steps_after(20 * DAY, sweeper, store, clock)
    assert store.list("budget:") == ["budget:trial"]

    if not has_failed:
        finish(tasks, "trial")
    steps_after(20 * DAY, sweeper, store, clock)
    steps_after(HOUR, sweeper, store, clock)
    assert store.list("budget:") == []


def test_a_failed_cleanup_stays_until_it_is_retried_or_forgotten(store, clock):
    tasks = TaskManager(store, clock=clock)
    for task_id in ("owed", "retried", "failed twice"):
        begin(tasks, task_id)
        tasks.cancel_task(task_id)
        tasks.fail_task(f"{task_id}~cleanup", "the bank is down")
    finish_durable(tasks, tasks.requeue("retried~cleanup"))
    second_try = tasks.requeue("failed twice~cleanup")
    tasks.fail_task(second_try, "the bank is still down")

    sweeper = Sweeper(store, clock=clock)
    for days in (8, 23):
        steps_after(days * DAY, sweeper, store, clock)
    assert sorted(tasks.find_ids("")) == ["failed twice~cleanup", second_try, "owed~cleanup"]

    finish_durable(tasks, tasks.requeue("owed~cleanup"))
    tasks.forget_work([second_try])
    for days in (8, 23):
        steps_after(days * DAY, sweeper, store, clock)
    assert tasks.find_ids("") == []
