"""`emit`, `Handle.stream` and `Handle.send`."""

import asyncio
import os
from dataclasses import dataclass
from datetime import date

import pytest

from converge.app import App, NotOpen, TaskFailed, emit, receive
from converge.coordination._streams import pages as _streams
from converge.coordination.task_io import TaskStream
from converge.coordination.task_manager import TaskManager
from converge.core.decisions import InvokeTool
from converge.core.task import Task
from converge.core.tools import ToolRegistry
from converge.runtime.executor import StandardExecutor
from tests.core.coordination.streams import emitters


@dataclass
class Review:
    day: date


async def items(handle, after=None):
    return [item async for _, item in handle.stream(after=after)]


@pytest.mark.quick
async def test_items_arrive_while_the_task_runs_and_all_before_the_stream_ends():
    app, seen = App(), asyncio.Event()

    @app.task
    async def work() -> None:
        await emit(Review(date(2030, 1, 2)))
        await seen.wait()
        reused = [0]
        for reused[0] in range(1_200):
            await emit(reused)
        await asyncio.to_thread(emit, "last")
        raise OSError

    async with app:
        handle, got = work.submit(), []
        async for _, item in handle.stream():
            got.append(item)
            seen.set()
        assert got == [{"day": "2030-01-02"}, *([number] for number in range(1_200)), "last"]
        assert await asyncio.to_thread(lambda: [*work.handle(handle.id).stream(after="1201")]) == [(1_202, "last")]
        with pytest.raises(RuntimeError, match="write `async for`"):
            list(handle.stream())


async def test_a_plain_function_emits_from_its_process():
    async with emitters.app:
        process, text = await items(emitters.working.submit(250_000))
        assert process != os.getpid()
        assert text == "x" * 250_000
        with pytest.raises(TaskFailed, match="the item takes 1000005 bytes, and the limit is 262144"):
            await emitters.working.submit(1_000_000)


@pytest.mark.parametrize("isolation", ["inline", "thread", pytest.param("process", marks=pytest.mark.soak)])
async def test_a_tool_emits_for_its_task(isolation):
    tasks, tools = TaskManager(), ToolRegistry()
    tools.register(emitters.counting)
    executor = StandardExecutor("a", task_manager=tasks, tool_registry=tools, tool_isolation=isolation)
    (without,) = await executor.execute([InvokeTool("counting", {"size": 1})])
    tasks.claim("a", tasks.submit(Task("t")))
    (within,) = await executor.execute([InvokeTool("counting", {"size": 1})])
    stored = TaskStream(tasks, "t").read()
    await executor.close()
    assert "emit() needs a running task" in str(without.error)
    assert (within.value, stored) == ("done", [(1, 1), (2, "x")])


async def test_a_replay_emits_and_sends_nothing_twice():
    app, runs = App(), []

    @app.workflow
    async def listen() -> list[int]:
        return [(await receive("review", Review)).day.day for _ in range(2)]

    @app.step
    async def step() -> None:
        await emit("step")

    @app.workflow(retries=1, backoff=0)
    async def work(listener: str) -> None:
        await asyncio.gather(emit("same"), emit("same"))
        await step()
        await listen.handle(listener).send("review", Review(date(2030, 1, 1)))
        runs.append(1)
        if len(runs) == 1:
            raise OSError
        await emit("same")

    async with app:
        listener = await listen.submit().stored()
        assert await items(work.submit(listener.id)) == ["same", "same", "step", "same"]
        await asyncio.to_thread(listener.send, "review", {"day": "2030-01-02"})
        assert await listener == [1, 2]


@pytest.mark.parametrize("limit", ["MAX_ITEMS", "MAX_STREAM_BYTES"])
async def test_a_full_stream_fails_its_task(monkeypatch, limit):
    monkeypatch.setattr(_streams, limit, 1)
    app = App()

    @app.task
    async def work() -> None:
        await emit(1)
        await emit(2)

    async with app:
        with pytest.raises(TaskFailed, match="is full: it holds at most"):
            await work.submit()


def test_mistakes_are_refused():
    with pytest.raises(RuntimeError, match="needs a running task"):
        emit(1)
    with pytest.raises(TypeError, match="the item must be plain data or a typed value"):
        emit(object())
    handle = emitters.working.submit(1)
    with pytest.raises(ValueError, match="an integer from 0, not 'x'"):
        handle.stream(after="x")
    with pytest.raises(NotOpen, match="nobody works on this task"):
        list(handle.stream())
    handle.cancel()
