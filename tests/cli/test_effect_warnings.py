"""Warnings that an effect may be doubled or lost: the log, its limits, the store, `converge task` and needs."""

import json

import pytest

from converge.app import App
from converge.coordination.retention import Sweeper
from converge.coordination.task_manager import TaskManager
from converge.core.errors import StoreUnavailable
from converge.core.task import Task
from converge.extensions.storage.sqlite import SQLiteStore
from converge.inspection import StoreView, unreadable_records
from converge.runtime._work.job import Job

TEXT = "pay runs again, so an effect may be doubled"
KEY = "effect-warnings:recent"
DAY = 86_400


class Clock:
    now = 1_000.0

    def time(self):
        return self.now

    monotonic = time


@pytest.fixture
def store(tmp_path, monkeypatch):
    monkeypatch.setenv("CONVERGE_STORE", "sqlite:run.db")
    with SQLiteStore(tmp_path / "run.db") as store:
        yield store


@pytest.fixture
def clock():
    return Clock()


@pytest.fixture
def tasks(store, clock):
    return TaskManager(store, clock=clock)


def lines(caplog):
    return [record.getMessage() for record in caplog.records if record.name.endswith("._effect_warnings")]


async def test_a_warning_is_logged_once_and_shown_for_its_task_and_each_ancestor(converge, store, caplog):
    app = App(store=store)
    ids = {}

    @app.task(retries=1, backoff=0, isolation="thread")
    def pay() -> None:
        Job.current().warn_of_effects("pay", TEXT)
        if "pay" not in ids:
            ids["pay"] = Job.current().task_id
            raise ConnectionError

    @app.task
    async def order() -> None:
        ids["order"] = Job.current().task_id
        await pay.submit()

    @app.task
    async def day() -> None:
        await order.submit()

    async with app.workers():
        root = day.submit()
        await root

    assert lines(caplog) == [f"task {ids['pay']}: {TEXT}"]
    assert f"\nwarning: {TEXT}\n" in converge("task", ids["pay"]).out
    assert f"\nwarning in task {ids['pay'][:8]}: {TEXT}\n" in converge("task", root.id).out
    for task_id in (root.id, *ids.values()):
        (warning,) = json.loads(converge("task", task_id, "--json").out)["warnings"]
        assert (warning["task_id"], warning["text"]) == (ids["pay"], TEXT)

    assert converge("forget", root.id).code == 0
    assert store.list("memo:") == []


def test_the_log_takes_fifteen_warnings_of_a_function_in_ten_minutes(converge, tasks, clock, caplog):
    ids = tasks.submit_many(Task(f"pay-{number:02}") for number in range(20))
    for task_id in ids[:18]:
        tasks._effect_warnings.add(task_id, "pay", TEXT)
        clock.now += 1
    *logged, notice = lines(caplog)
    assert logged == [f"task {task_id}: {TEXT}" for task_id in ids[:15]]
    assert notice.endswith("`converge task ID` shows them")
    assert TEXT in converge("task", ids[17]).out

    caplog.clear()
    tasks._effect_warnings.add(ids[0], "ship", "ship differs")
    clock.now = 1_600.0  # only the first line is ten minutes old
    tasks._effect_warnings.add(ids[18], "pay", TEXT)
    tasks._effect_warnings.add(ids[19], "pay", TEXT)
    assert lines(caplog) == [f"task {ids[0]}: ship differs", f"task {ids[18]}: {TEXT}"]


def test_a_fan_out_stops_writing_to_its_parent_and_leaves_room_for_its_own_warning(converge, store, tasks):
    tasks.claim("w", tasks.submit(Task("top")))
    ids = tasks.submit_many(Task(f"sub-{number}", constraints={"parent": ["top", 1]}) for number in range(30))
    tasks._effect_warnings.add(ids[0], "pay", TEXT)
    written = store.versions_of(store.list("memo:"))
    for task_id in ids[1:10]:
        tasks._effect_warnings.add(task_id, "pay", TEXT)
    assert store.versions_of(written) == written

    for task_id in ids[10:]:
        tasks._effect_warnings.add(task_id, "pay", f"{task_id} differs")
    tasks._effect_warnings.add("top", "top", "its own")
    texts = [warning["text"] for warning in json.loads(converge("task", "top", "--json").out)["warnings"]]
    assert texts == ["its own", TEXT, *[f"{task_id} differs" for task_id in ids[10:19]]]


def test_a_deleted_task_or_a_store_that_is_down_leaves_only_the_log(store, tasks, caplog, monkeypatch):
    def refuse(*_):
        raise StoreUnavailable("down")

    tasks._effect_warnings.add("deleted", "pay", TEXT)
    tasks.submit(Task("open"))
    monkeypatch.setattr(SQLiteStore, "put", refuse)
    tasks._effect_warnings.add("open", "pay", TEXT)
    assert lines(caplog) == [f"task deleted: {TEXT}", f"task open: {TEXT}"]
    assert store.list("memo:") == []


def effects(store, clock):
    return {need.id: need.task_ids for need in StoreView(store, clock=clock).needs() if need.kind == "effect"}


async def test_a_function_with_warnings_is_one_need_until_its_tasks_are_forgotten(converge, store):
    app = App(store=store)

    @app.task
    async def pay(card: str) -> None:
        Job.current().warn_of_effects("pay", TEXT)

    async with app.workers():
        await (first := pay.options(user="ann@example.org").submit("4111-2222"))
        await (second := pay.submit("5500-0000"))

    (need,) = json.loads(converge("alerts", "--json").out)
    assert (need["kind"], need["id"], need["task_ids"]) == ("effect", "pay", [second.id, first.id])
    assert need["text"] in converge("top", "--once").out
    assert need["text"] in converge("doctor").out
    assert f"`converge task {second.id}`" in converge("alerts").out
    counts = {sample.labels: sample.value for sample in StoreView(store).samples() if sample.name == "converge_needs"}
    assert counts[("kind", "effect"),] == 1
    assert [text for text in ("ann@", "4111-2222", TEXT) if text in repr(store.get(KEY))] == []
    assert converge("store", "check").code == 0

    converge("forget", second.id)
    assert f"`converge task {first.id}`" in converge("alerts").out
    converge("forget", first.id)
    TaskManager(store).submit(Task(first.id))
    assert "effect" not in converge("alerts").out


def test_a_need_lasts_for_a_day_and_then_retention_deletes_its_record(store, tasks, clock):
    def sweep_after(seconds):
        for _ in range(seconds // 21_600):  # a longer jump of the clock would pause retention
            clock.now += 21_600
            while sweeper.step():
                pass

    sweeper = Sweeper(store, tasks=tasks, clock=clock)
    tasks._effect_warnings.add(tasks.submit(Task("a")), "pay", TEXT)
    sweep_after(DAY // 2)
    tasks._effect_warnings.add(None, "subscriber", TEXT)
    assert effects(store, clock) == {"pay": ("a",), "subscriber": ()}

    sweep_after(DAY // 2)
    assert effects(store, clock) == {"subscriber": ()}
    assert "pay" not in repr(store.get(KEY))
    sweep_after(DAY // 2)
    assert effects(store, clock) == {}
    assert store.get(KEY) is None


def test_the_record_of_needs_is_bounded_and_a_flood_writes_it_rarely(store, tasks, clock):
    ids = tasks.submit_many(Task(f"pay-{number:02}") for number in range(20))
    for task_id in ids[:5]:
        tasks._effect_warnings.add(task_id, "pay", TEXT)
    written = store.versions_of([KEY])
    for task_id in ids[5:19]:
        tasks._effect_warnings.add(task_id, "pay", TEXT)
    assert store.versions_of([KEY]) == written

    clock.now += 61  # the log still leaves this one out
    tasks._effect_warnings.add(ids[19], "pay", TEXT)
    assert effects(store, clock) == {"pay": (ids[19], *reversed(ids[1:5]))}

    for number in range(101):
        tasks._effect_warnings.add(None, f"function-{number}", TEXT)
    assert [*effects(store, clock)] == [f"function-{number}" for number in range(1, 101)]


@pytest.mark.parametrize("damaged", ["text", [{"function": "pay"}], {"pay": 1}])
def test_a_damaged_record_of_needs_is_reported_and_then_replaced(store, tasks, clock, damaged):
    store.put(KEY, damaged)
    assert effects(store, clock) == {}
    assert [error.key for error in unreadable_records(store)] == [KEY]
    tasks._effect_warnings.add(None, "pay", TEXT)
    assert effects(store, clock) == {"pay": ()}
