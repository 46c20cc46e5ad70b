"""`on_process_start` and `around_task`."""

import os
from contextlib import contextmanager, suppress

import pytest

from converge.app import App, TaskFailed
from tests.core.app import hooked, hooked_elsewhere  # noqa: F401  # it adds a hook


async def test_hooks_run_in_the_process_and_thread_of_the_function():
    async with hooked.app.workers():
        await hooked.plain.submit()
        there = [each.split() for each in await hooked.plain.submit()]
        assert hooked.events == []
        await hooked.flow.submit()
    call = ["outer:plain", "inner", "body", "left"]
    assert [text for text, _, _ in there] == ["start", *call, *call]
    assert len({(pid, thread) for _, pid, thread in there}) == 1
    assert int(there[0][1]) != os.getpid()
    texts, _, threads = zip(*map(str.split, hooked.events), strict=True)
    assert texts == ("start", "outer:flow", "async", "inner", "outer:step", "inner", "step", "left", "left")
    assert threads[4] == threads[6] == threads[7] != threads[1]


async def test_a_failing_hook_is_named_and_a_task_keeps_its_own_error():
    app, starts = App(), []

    @app.on_process_start
    def connect():
        starts.append(1)
        if len(starts) == 1:
            raise OSError("no database")

    @app.around_task
    def swallow():
        with suppress(ValueError):
            yield

    @app.task
    def fail() -> None:
        raise ValueError("its own")

    async with app:
        with pytest.raises(TaskFailed, match="the on_process_start hook connect failed: OSError: no database"):
            await fail.submit()
        with pytest.raises(TaskFailed, match=r"^ValueError: its own"):
            await fail.submit()

        @app.around_task
        def empty():
            yield from ()

        with pytest.raises(TaskFailed, match="the around_task hook empty failed: RuntimeError: generator didn't yield"):
            await fail.submit()
    assert starts == [1, 1]


async def test_an_outer_hook_that_swallows_the_error_of_an_inner_one_keeps_only_a_result():
    app, fails_before = App(), []

    @app.around_task
    async def swallow():
        with suppress(RuntimeError):
            yield

    @app.around_task
    def broken():
        if fails_before:
            raise OSError("before")
        yield
        raise OSError("after")

    @app.task
    async def one() -> int:
        return 1

    async with app:
        assert await one.submit() == 1
        fails_before.append(True)
        with pytest.raises(TaskFailed, match="the around_task hook broken failed: OSError: before"):
            await one.submit()


def test_a_hook_of_the_wrong_kind_is_refused():
    def generator():
        yield

    with pytest.raises(TypeError, match="on_process_start generator: expected a plain function"):
        App().on_process_start(generator)
    with pytest.raises(TypeError, match="expected a generator function with one `yield` and no @contextmanager"):
        App().around_task(contextmanager(generator))
    with pytest.raises(TypeError, match="a hook is called without arguments"):
        App().on_process_start(lambda app: None)
