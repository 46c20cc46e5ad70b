"""A full disk pauses a task that streams, and fails none."""

import errno
from collections import Counter

import pytest

from converge.app import App, TaskFailed, answer, emit, receive, set_state
from converge.coordination.task_io import TaskStream
from converge.coordination.task_manager import TaskManager
from converge.core.decisions import InvokeTool
from converge.core.errors import StoreCorruption, StoreError
from converge.core.task import Task
from converge.core.tools import ToolRegistry
from converge.extensions.storage.memory import MemoryStore
from converge.extensions.storage.sqlite import StoreFileError
from converge.runtime._work import stream_writer as writer
from converge.runtime.executor import StandardExecutor
from tests.core.coordination.streams import emitters

FULL = {
    "sqlite": StoreFileError("shop.db", "the disk is full", errno.ENOSPC),
    "file": OSError(errno.ENOSPC, "No space left on device"),
    "postgres": StoreError("could not extend file: No space left on device"),
}


class FillingStore(MemoryStore):
    """Refuses the first write of each record under `prefix`."""

    def __init__(self, prefix, error):
        super().__init__()
        self._prefix = prefix
        self._error = error
        self.tries = Counter()

    def _refuse_once(self, keys):
        wanted = [key for key in keys if key.startswith(self._prefix)]
        self.tries.update(wanted)
        if any(self.tries[key] == 1 for key in wanted):
            raise self._error

    def put(self, key, value):
        self._refuse_once([key])
        super().put(key, value)

    def compare_and_set_many(self, writes):
        writes = [*writes]
        self._refuse_once([key for key, _, _ in writes])
        return super().compare_and_set_many(writes)


@pytest.fixture(autouse=True)
def _no_pause(monkeypatch):
    monkeypatch.setattr(writer, "_RETRY_SEC", 0)


@pytest.mark.guarantee("A full disk pauses work")
@pytest.mark.parametrize("kind", FULL)
async def test_a_task_that_emits_waits_for_space(kind):
    store = FillingStore("stream:", FULL[kind])
    app = App(store)

    @app.task(retries=0)
    async def work() -> str:
        await emit("a")
        await emit("b")
        return "done"

    async with app.workers():
        handle = work.submit()
        assert await handle == "done"
        assert [item async for _, item in handle.stream()] == ["a", "b"]
    assert min(store.tries.values()) == 2


@pytest.mark.parametrize("isolation", ["thread", pytest.param("process", marks=pytest.mark.slow)])
async def test_a_tool_that_emits_waits_for_space(isolation):
    tasks = TaskManager(FillingStore("stream:", FULL["file"]))
    tools = ToolRegistry()
    tools.register(emitters.counting)
    executor = StandardExecutor("a", task_manager=tasks, tool_registry=tools, tool_isolation=isolation)
    tasks.claim("a", tasks.submit(Task("t")))

    (outcome,) = await executor.execute([InvokeTool("counting", {"size": 1})])
    await executor.close()

    assert outcome.value == "done"
    assert TaskStream(tasks, "t").read() == [(1, 1), (2, "x")]


@pytest.mark.guarantee("A full disk pauses work")
async def test_states_events_questions_and_replies_wait_for_space():
    app = App(FillingStore("event:", FULL["postgres"]))

    @app.workflow(retries=0)
    async def order() -> str:
        await set_state("open")
        await answer("double", lambda number: 2 * number)
        return await receive("note", str)

    @app.task(retries=0)
    async def customer(order_id: str) -> int:
        await order.handle(order_id).send("note", "thanks")
        return await order.handle(order_id).ask("double", 21)

    async with app.workers():
        handle = order.submit()
        assert await customer.submit(handle.id) == 42
        assert await handle == "thanks"


async def test_damage_still_fails_a_task_that_emits():
    app = App(FillingStore("stream:", StoreCorruption("stream:0", "shop.db", "the checksum does not match")))

    @app.task(retries=0)
    async def work() -> None:
        await emit("a")

    async with app.workers():
        with pytest.raises(TaskFailed, match="is corrupt"):
            await work.submit()
