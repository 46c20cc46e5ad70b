"""What a manager reads and keeps, and what it finds beyond the heads of its lanes."""

import gc
import tracemalloc
from contextlib import suppress
from itertools import count
from unittest.mock import patch

import pytest

from converge.coordination._tasks.known.lane_heads import HEAD
from converge.coordination._tasks.known.write_times import Sightings
from converge.coordination.task_manager import Filter, TaskManager
from converge.coordination.task_trust import TaskTrust
from converge.core._store.format import migrate
from converge.core.errors import OutcomeUnknown
from converge.core.plain import pack
from converge.core.task import Task
from converge.extensions.storage.memory import MemoryStore
from converge.extensions.storage.sqlite import SQLiteStore
from converge.inspection import StoreView, repair_records
from converge.policy.trust import TrustModel
from tests.core.coordination.conftest import ManualClock
from tests.core.coordination.test_migrations import Interrupted

LARGE = {"text": "x" * 100_000}


class Metered(SQLiteStore):
    """Counts the bytes of the values that pass."""

    received = sent = 0

    def __getattribute__(self, name):
        found = super().__getattribute__(name)
        if name not in ("get_versioned", "get_many", "changes", "list", "compare_and_set", "compare_and_set_many"):
            return found

        def call(*arguments):
            result = found(*arguments)
            self.sent += len(repr(arguments))
            self.received += len(repr(result))
            return result

        return call


@pytest.fixture
def metered(tmp_path):
    with Metered(tmp_path / "s.db", durability="process") as store:
        yield store


def ids(tasks):
    return [task.id for task in tasks]


def offered(manager):
    return manager._as_tasks(manager._offers(Filter(), 1)[0])


def finish(manager, task_id, result=None):
    assert manager.claim("a", task_id)
    manager.report("a", task_id, result)


def memory_of(work):
    """Return the bytes that the result of `work` keeps, and the most that it used."""
    tracemalloc.start()
    try:
        _kept = work()
        gc.collect(0)
        return tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()


@pytest.mark.guarantee("A worker's reads and memory")
def test_reads_and_memory_do_not_grow_with_the_backlog(metered):
    def work():
        metered.received = 0
        worker = TaskManager(metered)
        for task in worker._offers(Filter([], ["mine"]), 5)[0]:
            finish(worker, task.id)
        assert len(worker.list_pending_tasks_for_agent("a", [], ["mine"], limit=5)) == 5
        worker.release_expired_claims()

    costs = []
    for backlog in (600, 2_400):
        kinds = ["mine", "other"] * backlog
        TaskManager(metered).submit_many(Task(required_capabilities=[kind]) for kind in kinds)
        costs.append((memory_of(work)[1], metered.received))
    assert all(large < 1.2 * small for small, large in zip(*costs, strict=True))


@pytest.mark.guarantee("A worker's reads and memory")
def test_large_inputs_are_written_once_and_read_once(metered):
    TaskManager(metered).submit(Task(id="t", inputs=LARGE))
    worker = TaskManager(metered)
    assert offered(worker)[0].inputs == LARGE
    worker.claim("a", "t")
    worker.renew_claim("a", "t")
    assert worker.list_held_tasks("a")[0].inputs == LARGE
    assert ids(worker._own_records("a")) == ["t"]
    worker.report("a", "t", 7)
    assert TaskManager(metered)._ended_tasks(["t"])["t"].result == 7
    assert 100_000 < metered.sent < 110_000
    assert 100_000 < metered.received < 110_000


@pytest.mark.guarantee("A worker's reads and memory")
def test_a_bystander_reads_neither_inputs_nor_results(metered):
    worker, bystander = TaskManager(metered), TaskManager(metered)
    for step in (
        worker.sync,
        lambda: worker.submit(Task(id="t", inputs=LARGE, required_capabilities=["other"])),
        lambda: worker.claim("a", "t"),
        lambda: worker.report("a", "t", LARGE),
    ):
        step()
        assert bystander.list_pending_tasks_for_agent("b", [], []) == bystander.release_expired_claims() == []
    assert metered.received < 5_000


def test_no_worker_or_view_keeps_large_inputs_and_results(metered):
    def work():
        worker, view = TaskManager(metered), StoreView(metered)
        for _ in range(30):
            worker.submit(Task(inputs=LARGE))
            finish(worker, worker.submit(Task(inputs=LARGE)), LARGE)
            view.refresh()
            listed = view.tasks()
        assert listed[0].inputs == listed[0].to_task().result == LARGE
        return worker, view, listed

    assert memory_of(work)[1] < 2_000_000


def test_trust_reads_the_history_a_little_at_a_time(metered, monkeypatch):
    monkeypatch.setattr("converge.coordination.task_trust._READ_AT_ONCE", 2)
    worker = TaskManager(metered)
    for _ in range(30):
        finish(worker, worker.submit(Task()), LARGE)
    counted = []
    assert memory_of(lambda: counted.append(TaskTrust(metered, TrustModel()).poll()))[1] < 1_500_000
    assert counted == [30]


@pytest.mark.guarantee("Within a priority, the task")
@pytest.mark.parametrize("way", ["offers", "listings"])
def test_tasks_come_oldest_first_within_a_priority(manager, way):
    tasks = [Task(priority=n % 2, required_capabilities=["rare"] * (n % 9 == 0)) for n in range(HEAD + 150)]
    manager.submit_many(tasks)
    order = []
    while (
        some := manager._offers(Filter(), 70)[0]
        if way == "offers"
        else manager.list_pending_tasks_for_agent("a", limit=70)
    ):
        assert all(manager.claim_many("a", ids(some)))
        order += ids(some)
    assert order == ids(tasks[1::2] + tasks[::2])


def test_paging_skips_no_task_that_arrives_while_a_head_is_read(manager, open_manager):
    other = open_manager()
    other.submit(Task(id="first"))
    sync = manager._maintenance.sync

    def sync_and_submit():
        sync()
        other.submit_many([Task(id="second", pool_id="p"), Task(id="third")])

    with patch.object(manager._maintenance, "sync", sync_and_submit):
        tasks, place = manager.list_new_tasks("a")
    assert ids(tasks + manager.list_new_tasks("a", after=place)[0]) == ["first", "second", "third"]


@pytest.mark.parametrize("hours", [-1, pytest.param(1, marks=pytest.mark.soak)])
def test_more_pauses_than_a_head_holds_end_on_time_despite_a_wrong_clock(clock, hours):
    store = MemoryStore()
    here, there = TaskManager(store, clock=clock), TaskManager(store, clock=ManualClock(clock.time() + 3600 * hours))
    here.sync()
    task_ids = there.submit_many(Task() for _ in range(HEAD + 20))
    there.claim_many("a", task_ids)
    for task_id in task_ids:
        there.release_task("a", task_id, after_sec=60 if task_id == task_ids[-1] else 10)
    assert here.list_pending_tasks() == []
    assert here.due_in() == 10
    assert not here.claim("b", task_ids[-1])
    clock.advance(10)
    assert ids(here.list_pending_tasks()) == task_ids[:-1]
    assert here.due_in() == 50


@pytest.mark.parametrize("hours", [-1, 1])
def test_a_lease_in_skipped_changes_lasts_its_time_despite_a_wrong_clock(clock, hours):
    store = MemoryStore()
    here, there = TaskManager(store, clock=clock), TaskManager(store, clock=ManualClock(clock.time() + 3600 * hours))
    here.sync()
    there.claim("a", there.submit(Task(id="t", constraints={"claim_ttl_sec": 10})))
    for seconds, expired in ((9, []), (1, ["t"])):
        there.submit_many(Task() for _ in range(310))
        here.sync()
        clock.advance(seconds)
        assert here.release_expired_claims() == expired


def test_old_sightings_get_coarser_but_stay_true(clock):
    sightings, start = Sightings(clock), clock.monotonic()
    for version in range(5_000):
        sightings.add(version, clock.monotonic())
        clock.advance(1)
    assert all(sightings.of(n).after < start + n <= sightings.of(n).at for n in range(5_000))
    assert len(sightings._cursors) < 2_100


def test_more_deadlines_than_a_head_holds_are_all_missed(clock):
    manager = TaskManager(clock=clock)
    task_ids = manager.submit_many(Task(constraints={"deadline": clock.time() + 5}) for _ in range(HEAD + 20))
    clock.advance(5)
    assert manager.release_expired_claims() == task_ids
    assert manager.store.list("task-due:") == []


def test_unreadable_tasks_at_the_head_hold_up_nobody_and_are_reported_once(manager, open_manager):
    store = manager.store
    manager.submit_many([Task(id="odd"), Task(id="lost", inputs=LARGE)])
    store.put("task:odd", store.get("task:odd") | {"attempt": "x"})
    store.delete_many(store.list("input:"))
    manager.submit(Task(id="good"))
    for look in (
        lambda tasks: tasks.list_pending_tasks_for_agent("a", limit=1),
        lambda tasks: tasks.list_new_tasks("a", limit=1)[0],
        lambda tasks: offered(tasks) or offered(tasks),
    ):
        fresh = open_manager()
        assert ids(look(fresh)) == ids(look(fresh)) == ["good"]
        assert fresh.counters["foreign_records"] == 2


class Died(BaseException):
    pass


def die():
    raise Died


def interrupted(prepare, action, interruption):
    """Yield a new manager after `action` was interrupted at each of its store calls in turn."""
    for step in count(1):
        prepare(manager := TaskManager(store := Interrupted()))
        store.left, store.interruption = step, lambda store=store: interruption(TaskManager(store))
        with suppress(Died):
            action(manager)
        if store.left > 0:
            assert step > 2
            return
        yield TaskManager(store)


def fail_large(manager):
    manager.fail_task(manager.submit(Task(id="t", inputs=LARGE, constraints={"deadline": 1e11})), "no")


def forget_all(manager):
    manager.forget_ended(-1)


def test_a_crash_while_forgetting_leaves_the_whole_task_or_nothing():
    for manager in interrupted(fail_large, forget_all, lambda _: die()):
        assert len(manager.store.list("task") + manager.store.list("input:")) in (0, 4)


def test_a_task_that_is_submitted_again_while_it_is_being_forgotten_stays_whole():
    def again(other):
        other.forget("t")
        other.submit(Task(id="t", inputs=LARGE))

    for manager in interrupted(fail_large, forget_all, again):
        assert [task.inputs for task in manager.list_pending_tasks()] == [LARGE]
        assert len(manager.store.list("input:")) == 1


def test_a_task_that_is_retried_while_it_is_being_forgotten_is_not_left_without_inputs():
    for manager in interrupted(fail_large, forget_all, lambda other: other.get_task("t") and other.requeue("t")):
        assert len(manager.store.list("input:")) == len(manager.find_ids(""))


def test_the_next_process_releases_the_dependents_after_a_crash():
    def prepare(manager):
        manager.submit_many([Task(id="a"), Task(id="b", depends_on=["a"])])
        manager.claim("x", "a")

    for manager in interrupted(prepare, lambda manager: manager.report("x", "a", 1), lambda _: die()):
        assert ids(manager.list_pending_tasks()) == (["b"] if manager.get_task("a").result else [])


def test_a_failed_or_repeated_submission_leaves_no_inputs(manager):
    def write_half(writes):
        manager.store.compare_and_set(*writes[0])
        raise OSError(28, "No space left on device")

    with patch.object(manager.store, "compare_and_set_many", write_half), pytest.raises(OSError, match="No space"):
        manager.submit(Task(id="t", inputs=LARGE))
    for _ in range(2):
        TaskManager(manager.store).submit(Task(id="t", inputs=LARGE))
    assert len(manager.store.list("input:")) == 1


def test_repair_deletes_the_inputs_of_a_killed_submission(manager, open_manager):
    manager.submit(Task(id="t", inputs=LARGE))
    manager.store.put("input:of-the-user", {"a": 1})
    needed, killed = manager.store.list("input:"), open_manager()
    with patch.object(killed.store, "delete_many", side_effect=Died), pytest.raises(Died):
        killed.submit(Task(id="t", inputs=LARGE))
    assert [*repair_records(manager.store)] == []
    assert manager.store.list("input:") == needed


def test_a_submission_and_a_claim_that_appear_late_are_whole(manager):
    store, unknown = manager.store, OutcomeUnknown("no answer")
    manager.sync()
    for action in (lambda: manager.submit(Task(id="t", inputs=LARGE)), lambda: manager.claim("a", "t")):
        with (
            patch.object(store, "compare_and_set", side_effect=unknown),
            patch.object(store, "compare_and_set_many", side_effect=unknown) as write,
            pytest.raises(OutcomeUnknown),
        ):
            action()
        manager.sync()
        assert all(store.compare_and_set_many(*write.call_args.args))
    assert [task.inputs for task in manager.list_held_tasks("a")] == [LARGE]
    assert manager.claim("a", "t").attempt == 1


def test_a_cancellation_that_overtakes_the_answer_to_a_claim_is_noticed(manager, open_manager):
    manager.submit(Task(id="t"))
    write = manager._tasks.write_many

    def slowly(writes):
        versions = write(writes)
        open_manager().cancel_task("t")
        manager.sync()
        return versions

    with patch.object(manager._tasks, "write_many", slowly):
        manager.claim("a", "t")
    manager.sync()
    assert manager.claims_of("a") == []


def test_a_polled_manager_ends_tasks_without_a_query_and_misses_no_dependent(manager, open_manager):
    manager.submit(Task(id="a"))
    manager.tick()
    manager.poll()
    open_manager().submit(Task(id="b", depends_on=["a"]))
    with patch.object(manager._tasks.lanes, "names", side_effect=Died):
        finish(manager, "a")
    assert ids(manager.list_pending_tasks()) == ["b"]


def test_a_completed_dependency_still_counts_when_its_id_is_used_again(manager):
    manager.submit_many([Task(id="a"), Task(id="b"), Task(id="c", depends_on=["a", "b"])])
    finish(manager, "a")
    manager.forget("a")
    manager.submit(Task(id="a"))
    finish(manager, "b")
    assert ids(manager.list_pending_tasks()) == ["a", "c"]


def test_only_an_award_that_has_not_started_is_held_unclaimed(manager):
    manager.award(manager.submit(Task(id="t", constraints={"award_only": True})), "a")
    manager.sync()
    assert manager._holds_unclaimed("a")
    finish(manager, "t")
    assert not manager._holds_unclaimed("a")


def test_progress_counts_a_retried_task_once(manager):
    manager.submit_many([Task(id="a"), Task(id="b")])
    manager.sync()
    manager.fail_task("a", "no")
    assert manager.progress().failed == 1
    manager.fail_task("b", "no")
    manager.requeue("a")
    manager.requeue("b")
    assert manager.progress().failed == 2


def write_without_lanes(manager):
    tasks = {
        "z": {"inputs": LARGE},
        "done": {"state": "completed", "history": [[1.0, "completed", "ann", 1, None]]},
        "dead": {"state": "failed"},
        "a": {},
        "blocked": {"depends_on": ["z"]},
        "free": {"depends_on": ["done"]},
    }
    common = {"evaluator": "default", "state": "pending", "submitted_at": 1.0, "history": []}
    for name, fields in tasks.items():
        manager.store.put_many({f"open:{name}": 1.0, f"task:{name}": common | fields | {"id": name}})
    manager.store.put("dead:dead", None)


@pytest.mark.parametrize("interruption", [lambda _: die(), TaskManager.sync], ids=["crash", "second process"])
def test_the_migration_to_lanes_may_be_interrupted_at_any_step(interruption):
    for manager in interrupted(write_without_lanes, lambda manager: migrate(manager.store), interruption):
        assert ids(manager.list_pending_tasks()) == ["z", "a", "free"]
        assert ids(manager.list_dead()) == ["dead"]
        assert manager.get_task("z").inputs == LARGE
        assert (manager.progress().pending, manager.progress().done) == (4, 0)
        assert [len(manager.store.list(kind)) for kind in ("open:", "dead:", "input:", "task-needs:")] == [0, 0, 1, 1]


def test_trust_does_not_count_a_migrated_task_again(manager):
    write_without_lanes(manager)
    trust = TaskTrust(manager.store, TrustModel())
    assert trust.poll() == 1
    migrate(manager.store)
    assert trust.poll() == 0


@pytest.mark.parametrize("odd", [bytearray(), bytearray(b"x"), memoryview(b"x"), 2**63])
def test_a_time_in_a_record_hides_nothing_that_is_not_plain(odd):
    with pytest.raises(TypeError):
        pack([1_700_000_000.5, odd])


def test_a_listing_for_no_agent_starts_at_the_oldest_whoever_listed_before():
    tasks = TaskManager()
    tasks.submit_many(Task(f"t{n}") for n in range(20))
    firsts = [tasks.list_pending_tasks_for_agent(agent, limit=4)[0].id for agent in ("a", "", "b", "")]
    assert firsts == ["t0", "t0", "t4", "t0"]
