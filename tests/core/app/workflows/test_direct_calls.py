"""A durable function that is called directly runs, or says why it cannot."""

import asyncio
import inspect
from types import SimpleNamespace

import pytest

from converge.app import App, GiveUp, NotOpen, TaskFailed, changed, receive, restart, sleep
from converge.core.task import TaskState
from converge.extensions.storage.memory import MemoryStore
from converge.testing.simulation import run_in_virtual_time


def shop(store="memory"):
    app = App(store)

    @app.step
    async def price() -> int:
        return 1

    @app.step(approval=True)
    async def pay() -> int:
        return 1

    @app.task
    async def ship(seconds: float = 0) -> int:
        await asyncio.sleep(seconds)
        return 1

    @app.agent
    async def clerk() -> int:
        return 1

    calls = {
        "step": price,
        "approval": pay,
        "subtask": ship.submit,
        "slow subtask": lambda: ship.submit(0.3),
        "ask": clerk.ask,
        "sleep": lambda: sleep("wait", 1),
        "receive": lambda: receive("event"),
        "changed": lambda: asyncio.sleep(0, changed("fee")),
        "restart": lambda: restart("step"),
    }

    @app.workflow
    async def order(call: str) -> object:
        return await calls[call]()

    @app.task
    async def outer(call: str) -> object:
        return await order(call)

    @app.workflow
    async def durable_outer(call: str) -> object:
        return await order(call)

    return SimpleNamespace(app=app, order=order, outer=outer, durable_outer=durable_outer)


@pytest.mark.parametrize("call", ["sleep", "receive", "changed", "restart"])
def test_what_needs_a_journal_names_the_function_that_was_called_directly(call):
    own, text = shop(), r"order was called directly; write `await order\.submit"

    async def main():
        with pytest.raises(RuntimeError, match=text):
            await own.order(call)
        async with own.app:
            with pytest.raises(TaskFailed, match=text):
                await own.outer.submit(call)
            await own.durable_outer.submit("changed" if call == "receive" else call)

    run_in_virtual_time(main())


@pytest.mark.quick
def test_steps_run_anywhere_and_subtasks_and_questions_in_an_open_app():
    own = shop()

    async def main():
        assert await own.order("step") == 1
        with pytest.raises(GiveUp, match="pay needs approval"):
            await own.order("approval")
        for call in ("subtask", "ask"):
            with pytest.raises(NotOpen, match="async with app"):
                await own.order(call)
        async with own.app:
            return [await how(call) for how in (own.order, own.outer.submit) for call in ("step", "subtask", "ask")]

    assert own.app.tasks.list_tasks() == []
    assert run_in_virtual_time(main()) == [1] * 6


async def test_a_subtask_on_a_shared_store_needs_a_worker(tmp_path, monkeypatch):
    monkeypatch.setattr("converge.app._client.waits._UNCLAIMED_SEC", 0.1)
    own, elsewhere = (shop(f"sqlite:{tmp_path / 'shop.db'}") for _ in range(2))
    with pytest.raises(NotOpen, match="order was called directly, and no worker runs for its subtask ship"):
        await own.order("subtask")
    assert [task.state for task in own.app.tasks.list_tasks()] == [TaskState.CANCELLED]
    async with elsewhere.app.workers():
        assert await own.order("slow subtask") == 1
    monkeypatch.delenv("PYTEST_CURRENT_TEST")  # a program on a store in use waits for the end of a deploy
    call = asyncio.create_task(own.order("subtask"))
    assert not (await asyncio.wait([call], timeout=0.3))[0]
    async with elsewhere.app.workers():
        assert await call == 1


def test_a_direct_call_is_still_a_coroutine_that_checks_its_arguments_at_once():
    own = shop(MemoryStore())
    call = own.order("step")
    assert inspect.iscoroutine(call)
    call.close()  # a warning would fail the test
    with pytest.raises(TypeError, match="missing 1 required"):
        own.order()
