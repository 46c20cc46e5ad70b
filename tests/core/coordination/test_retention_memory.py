"""A sweep holds one large record at a time, and still reads small records in batches."""

import time
import tracemalloc

import pytest

from converge.app import App, TaskFailed, current_journal, emit
from converge.coordination._sessions.notes import SessionNotes
from converge.coordination.retention import Sweeper
from converge.coordination.task_manager import TaskManager
from converge.core.task import Task
from converge.extensions.storage.file import FileStore
from converge.extensions.storage.memory import MemoryStore
from converge.extensions.storage.sqlite import SQLiteStore
from tests.core.coordination.conftest import ManualClock
from tests.core.coordination.test_retention import DAY, sweep

COUNT = 16
LARGE = "x" * 600_000
PEAK_BYTES = 7 * len(LARGE)  # a record is held as bytes and as a value, and so may the one before it


@pytest.fixture(params=["memory", "sqlite", "file"])
def store(request, tmp_path):
    kinds = {
        "memory": MemoryStore,
        "sqlite": lambda: SQLiteStore(tmp_path / "tasks.db", durability="process"),
        "file": lambda: FileStore(tmp_path / "tasks"),
    }
    with kinds[request.param]() as opened:
        yield opened


def peak_of_sweep(store, *, after_days):
    clock = ManualClock(time.time() + after_days * DAY)
    sweeper = Sweeper(store, clock=clock)
    Sweeper(MemoryStore()).step()  # imports the features
    store.delete("retention:turn")
    tracemalloc.start()
    try:
        sweep(sweeper, clock)
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@pytest.mark.soak_except("file-0-48", "file-31-0")
@pytest.mark.parametrize(("after_days", "left"), [(0, 3 * COUNT), (31, 0)])
def test_a_sweep_holds_few_files_of_threads_at_once(store, after_days, left):
    tasks = TaskManager(store)
    for number in range(COUNT):
        SessionNotes(tasks, "desk", f"small {number}").update("transcript", lambda _: "Hello.")
        SessionNotes(tasks, "desk", f"thread {number}").update("file", lambda _: LARGE)
        store.put(f"agent-session:{number}", {"state": LARGE, "used_at": time.time()})

    assert peak_of_sweep(store, after_days=after_days) < PEAK_BYTES
    assert len(store.list("agent-session:")) == left


@pytest.mark.soak_except("memory")
def test_a_sweep_holds_few_inputs_results_and_errors_at_once(store):
    tasks = TaskManager(store)
    for number in range(COUNT):
        tasks.claim("a", tasks.submit(Task(f"done {number}", inputs={"text": LARGE})))
        tasks.report("a", f"done {number}", LARGE)
        tasks.fail_task(tasks.submit(Task(f"failed {number}")), LARGE)

    assert peak_of_sweep(store, after_days=31) < PEAK_BYTES
    assert store.list("task") == []


async def test_a_sweep_holds_little_of_the_journal_and_the_stream_of_a_failed_turn(store):
    app = App(store)

    @app.step
    async def fetch(number: int) -> str:
        await emit(LARGE[:250_000])
        return LARGE

    @app.workflow(retries=0)
    async def turn() -> None:
        await current_journal().load_session()
        for number in range(COUNT):
            await fetch(number)
        raise ValueError("broken")

    async with app.workers():
        with pytest.raises(TaskFailed, match="broken"):
            await turn.options(session="ann").submit()

    assert peak_of_sweep(store, after_days=31) < PEAK_BYTES
    assert store.list("journal:") == store.list("stream:") == []


def test_small_records_are_read_a_hundred_at_a_time(tmp_path):
    reads = []

    class Counting(SQLiteStore):
        def get_many(self, keys):
            reads.append(keys)
            return super().get_many(keys)

    with Counting(tmp_path / "tasks.db", durability="process") as store:
        store.put_many({f"budget:{number}": {"used_at": time.time()} for number in range(300)})
        peak_of_sweep(store, after_days=0)

    assert [len(keys) for keys in reads] == [100, 100, 100]
