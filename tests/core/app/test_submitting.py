"""A task is stored or its caller is told, from any event loop, whether or not the app is open."""

import asyncio
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from converge.app import App, NotOpen, TaskFailed, _stranded, _writes
from converge.app._writes import NotStored
from converge.coordination.task_manager import TaskManager
from converge.core.errors import StoreUnavailable
from converge.core.task import Task, TaskState
from converge.extensions.storage.memory import MemoryStore
from converge.extensions.storage.sqlite import SQLiteStore
from tests.core.runtime.conftest import until


class Disk(SQLiteStore):
    """Writes of tasks wait for `ready`, and then raise `error`, if there is one."""

    def __init__(self, path):
        super().__init__(path)
        self.error, self.ready = None, threading.Event()
        self.commits, self.good_commits = [], 0
        self.ready.set()

    def compare_and_set(self, key, *args, **kwargs):
        self.hold([key])
        return super().compare_and_set(key, *args, **kwargs)

    def compare_and_set_many(self, writes):
        writes = [*writes]
        self.hold([write.key for write in writes])
        return super().compare_and_set_many(writes)

    def hold(self, keys):
        if any(key.startswith("task:") for key in keys):
            assert self.ready.wait(20)
            if self.error and len(self.commits) >= self.good_commits:
                raise self.error
            self.commits.append(len(keys))


@pytest.fixture
def disk(tmp_path):
    with Disk(tmp_path / "tasks.db") as store:
        yield store
        store.ready.set()


@pytest.fixture(params=["memory", "sqlite"])
def store(request):
    return MemoryStore() if request.param == "memory" else request.getfixturevalue("disk")


def program(store, **options):
    app = App(store, **options)

    @app.task
    async def double(n: int) -> int:
        return 2 * n

    @app.agent(timeout=10)
    async def echo(n: int) -> int:
        return n

    return app, double, echo


def requests(view, count=3):
    """Call `view` as a WSGI server does: each request has a thread and an event loop."""
    with ThreadPoolExecutor(count) as threads:
        return [*threads.map(lambda n: asyncio.run(view(n)), range(count))]


async def test_submit_does_not_wait_for_the_disk_and_the_write_outlives_its_loop(disk):
    app, double, _ = program(disk)

    async def view(n):
        return double.submit(n)

    disk.ready.clear()
    handles = requests(view)
    assert app.tasks.get_tasks(handle.id for handle in handles) == []
    disk.ready.set()
    for handle in handles:
        assert await handle.stored() is handle
        assert app.tasks.get_task(handle.id).state is TaskState.PENDING


async def test_views_get_results_without_opening_the_app_or_loading_the_queue(disk):
    app, double, _ = program(disk)

    async def view(n):
        return await double.submit(n)

    async with program(disk)[0].workers():
        assert await asyncio.to_thread(requests, view) == [0, 2, 4]
    assert app.tasks.cursor is None


@pytest.mark.parametrize("hangs", [False, True])
async def test_stored_times_out_when_the_store_is_down(disk, monkeypatch, hangs):
    app, double, _ = program(disk)
    disk.error = StoreUnavailable("down")
    if hangs:
        disk.ready.clear()
    handle = double.submit(1)
    with monkeypatch.context() as patch:
        patch.setattr(_writes, "_STORED_TIMEOUT_SEC", 0.05)
        for waiting in (handle.stored(), handle):
            with pytest.raises(NotStored, match=rf"could not store {handle.id} \(double\): timed out after 0.05 s"):
                await waiting
    assert app.tasks.get_task(handle.id) is None


async def test_the_error_of_an_earlier_write_reaches_the_close_and_every_waiter(disk, caplog):
    app, double, _ = program(disk)
    disk.error = ValueError("too large")
    await app.__aenter__()
    handle = double.submit(1)
    await until(lambda: f"task {handle.id} (double) was not stored" in caplog.text)
    for waiting in (app.__aexit__(), handle, handle.stored(), asyncio.to_thread(handle.result)):
        with pytest.raises(NotStored, match="too large") as raised:
            await waiting
        assert raised.value.__cause__ is disk.error


async def test_a_store_that_cannot_be_opened_fails_the_wait():
    with pytest.raises(NotStored, match="nonesuch"):
        await program("nonesuch:x")[1].submit(1)


async def test_each_block_raises_for_its_own_unwritten_tasks(disk, monkeypatch):
    monkeypatch.setattr(_writes, "_CLOSE_TIMEOUT_SEC", 0.05)
    app, double, _ = program(disk)
    disk.error, ids = StoreUnavailable("down"), {}

    async def view(n):
        async with app:
            ids[n] = double.submit(n).id

    async with app:
        errors = await asyncio.gather(view(0), view(1), return_exceptions=True)
    assert [error.task_ids for error in errors] == [(ids[0],), (ids[1],)]
    with pytest.raises(NotStored, match="closing the app timed out") as raised:
        await view(2)
    assert ids[2] in str(raised.value)


async def test_the_first_block_may_end_before_the_second():
    app, double, echo = program(MemoryStore())
    entered = asyncio.Event()

    async def first():
        async with app:
            await entered.wait()

    other = asyncio.create_task(first())
    await asyncio.sleep(0)
    async with app:
        entered.set()
        await other
        assert await echo.ask(await double.submit(2)) == 4
    with pytest.raises(NotOpen):
        await echo.ask(1)


@pytest.mark.soak_except("memory")
async def test_blocks_nest_inside_workers_in_any_loop(store):
    app, double, echo = program(store, transport=None if store.shared else "store")
    advice = "write `async with app:`" if store.shared else 'transport="store".*write `async with app:`'

    async def view(n):
        async with app, app:
            return await echo.ask(await double.submit(n))

    async with app, app.workers():
        assert await asyncio.gather(*map(view, range(3))) == [0, 2, 4]
        with pytest.raises(NotOpen, match=advice):
            await asyncio.to_thread(requests, echo.ask)
        assert await asyncio.to_thread(requests, view) == [0, 2, 4]


def test_blocks_in_several_loops_work_on_one_memory_store():
    app, double, _ = program(MemoryStore())
    together = threading.Barrier(3)

    async def view(n):
        async with app:
            await asyncio.to_thread(together.wait, 20)
            return await double.submit(n)

    assert requests(view) == [0, 2, 4]


async def test_a_wait_outside_any_block_survives_the_close_of_another_request(disk):
    app, double, _ = program(disk)
    waiting = asyncio.ensure_future(await double.submit(2).stored())
    async with app:
        pass
    async with app.workers():
        assert await waiting == 4


async def test_tasks_left_in_memory_are_reported_soon_and_at_the_close(caplog, monkeypatch):
    monkeypatch.setattr(_stranded, "_GRACE_SEC", 0.01)
    app, double, _ = program(MemoryStore())

    @app.task
    async def hang() -> None:
        await asyncio.Event().wait()

    early = double.submit(1)
    await until(lambda: f"nobody works on {early.id} (double)" in caplog.text)
    async with app:
        late = hang.submit()
    assert f"nobody works on {late.id} (hang)" in caplog.text


@pytest.mark.parametrize("option", ["transport", "executor", "hooks"])
@pytest.mark.parametrize("entry", ["run", "open", "workers"])
def test_a_task_left_by_a_failed_start_is_reported_with_the_error_as_its_cause(caplog, entry, option):
    app = App(MemoryStore(), **{option: "nonsense"})

    @app.task
    async def work() -> None: ...

    async def enter():
        async with app if entry == "open" else app.workers():
            pass

    left = work.submit()
    with pytest.raises(Exception, match="nonsense") as failed:
        app.run(left) if entry == "run" else asyncio.run(enter())
    (report,) = [message for message in caplog.messages if message.startswith(f"nobody works on {left.id} (work)")]
    assert f"the app stopped with {failed.type.__name__}" in report
    assert "app.run" not in report


async def test_a_task_that_another_app_on_the_store_will_do_is_not_reported(caplog):
    store = MemoryStore()
    (working, _, _), (submitting, double, _) = program(store), program(store)
    async with working.workers():
        submitting.tasks.submit(Task(objective="unknown", required_capabilities=["unknown"]))
        double.submit(1)
        submitting._client.app_store.stranded.report()
        assert ("(unknown)" in caplog.text, "(double)" in caplog.text) == (True, False)


async def test_background_writes_share_commits_and_keep_their_order(disk):
    app, double, _ = program(disk)
    disk.ready.clear()
    handles = [double.submit(n) for n in range(50)]
    handles[-1].cancel()
    disk.ready.set()
    await until(lambda: handles[-1].status() is TaskState.CANCELLED)
    assert len(disk.commits) <= 3
    assert [task.inputs["n"] for task in app.tasks.list_pending_tasks()] == [*range(49)]


async def test_a_web_process_follows_the_handles_that_it_holds_and_not_the_queue(disk):
    app, double, _ = program(disk)
    async with app:
        handle = await double.submit(1).stored()
        assert TaskManager(disk).claim("worker", handle.id)
        await until(lambda: handle.status() is TaskState.ASSIGNED)
    assert app.tasks.cursor is None


@pytest.mark.soak_except("sqlite")
async def test_submit_many_maps_over_iterables_and_shares_keywords(store):
    app = App(store)

    @app.task
    async def divide(a: int, b: int = 1, *, plus: int = 0) -> int:
        return a // b + plus

    @app.task(concurrency=1)
    async def leaves(depth: int) -> int:
        return sum(await leaves.submit_many([depth - 1] * 2)) if depth else 1

    async with app.workers():
        assert await divide.submit_many(iter([6, 8]), [3, 2], plus=10) == [12, 14]
        assert await (await divide.submit_many([]).stored()) == []
        assert await leaves.submit(2) == 4
        batch = await divide.submit_many([1, 2], [0, 1]).stored()
        with pytest.raises(TaskFailed, match="ZeroDivisionError"):
            await batch
        assert [each.status() for each in batch] == [TaskState.FAILED, TaskState.COMPLETED]


@pytest.mark.parametrize(
    ("columns", "error", "text"),
    [
        (([1, "2"], ["a", "b"]), TypeError, "item 1: .*the argument 'n' .* no task was submitted"),
        (([1, 2], ["a"]), ValueError, "the iterable for 'text' has no item 1"),
        (([1, 2], "ab"), TypeError, r"got \(list, str\); give an iterable"),
        (([(1, "a")],), TypeError, "missing a required argument: 'text'; give an iterable for each parameter"),
    ],
)
def test_submit_many_names_a_bad_item_before_it_stores_any(columns, error, text):
    app = App(MemoryStore())

    @app.task
    def repeat(n: int, text: str) -> None: ...

    with pytest.raises(error, match=text):
        repeat.submit_many(*columns)
    assert app.tasks.find_ids("") == []


@pytest.mark.parametrize("is_async", [False, True])
async def test_submit_many_names_the_tasks_that_the_store_did_not_take(disk, is_async):
    app, double, _ = program(disk)
    disk.error, disk.good_commits = ValueError("no room"), 1
    items = range(1002)
    with pytest.raises(NotStored, match="no room" if is_async else "the first 1000 of 1002 tasks are stored") as raised:
        await (double.submit_many(items).stored() if is_async else asyncio.to_thread(double.submit_many, items))
    assert (len(raised.value.task_ids), disk.commits) == (2, [1000])
    assert app.tasks.get_tasks(raised.value.task_ids) == []


async def test_changing_an_argument_after_submit_does_not_change_the_task(disk):
    app = App(disk)

    @app.task
    def total(numbers: list[int]) -> None: ...

    numbers = []
    batch = await total.submit_many(numbers.append(n) or numbers for n in range(2)).stored()
    assert [app.tasks.get_task(each.id).inputs["numbers"] for each in batch] == [[0], [0, 1]]


SCRIPT = """
import asyncio, sys
from converge.app import App

app = App(sys.argv[1])

@app.task
async def work() -> None: ...

async def view():
    print(work.submit().id, end="")

asyncio.run(view())
"""


@pytest.mark.parametrize("name", [pytest.param("memory", marks=pytest.mark.soak), "sqlite:tasks.db"])
def test_a_task_submitted_just_before_the_exit_is_stored_or_reported(tmp_path, name):
    ran = subprocess.run([sys.executable, "-c", SCRIPT, name], cwd=tmp_path, capture_output=True, text=True, timeout=60)
    if name == "memory":
        assert ran.stderr.startswith(f"nobody works on {ran.stdout} (work), which will be lost")
    else:
        assert ran.stderr == ""
        with SQLiteStore(tmp_path / "tasks.db") as store:
            assert TaskManager(store).get_task(ran.stdout) is not None
