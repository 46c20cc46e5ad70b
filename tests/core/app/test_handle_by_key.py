"""`handle(key=…)`, and handles with a key after a retry."""

import asyncio

import pytest

from converge.app import App, GiveUp, TaskFailed, Worker, answer, emit, receive, set_state
from converge.coordination.errors import UnknownTask
from converge.core.task import TaskState


class Shop:
    """The first try of each order fails."""

    def __init__(self):
        app = self.app = App()
        tried = set()

        @app.step
        async def reserve(order: str) -> None:
            if order not in tried:
                tried.add(order)
                raise GiveUp("the warehouse is down")

        @app.workflow
        async def ship(order: str) -> str:
            await reserve(order)
            await set_state("reserved")
            await emit("reserved")
            await answer("weight", lambda: 3)
            return await receive("address", str)

        self.ship = ship

    async def fail(self, order):
        first = self.ship.options(key=order).submit(order)
        with pytest.raises(TaskFailed):
            await first
        return first

    async def retry(self, handle):
        retry_id = self.app.tasks.requeue(handle.id)
        await asyncio.sleep(60)
        return retry_id

    def state_of(self, task_id):
        return self.app.tasks.get_task(task_id).state


async def use(handle):
    seen = [handle.status().is_final, handle.state(), await handle.ask("weight")]
    await handle.send("address", "Rome")
    return [*seen, await handle, handle.status().value]


USED = [False, "reserved", 3, "Rome", "completed"]


@pytest.mark.quick
async def test_each_method_follows_a_retry(converge_sandbox):
    shop = Shop()
    async with shop.app:
        first = await shop.fail("tea")
        await shop.retry(first)
        handle = shop.ship.handle(key="tea")
        assert handle.id == first.id
        assert await use(handle) == USED
        assert [item async for _, item in handle.stream()] == ["reserved"]
        assert [item async for _, item in first.stream()] == ["reserved"]


def test_result_follows_a_retry(converge_sandbox):
    app = App()
    errors = [GiveUp("down")]

    @app.task
    async def count() -> int:
        if errors:
            raise errors.pop()
        return 7

    with pytest.raises(TaskFailed):
        count.options(key="k").submit().result()
    app.tasks.requeue(count.handle(key="k").id)
    assert count.handle(key="k").result() == 7


async def test_each_method_follows_a_retry_in_a_workflow_and_is_recorded(converge_sandbox):
    shop = Shop()

    @shop.app.workflow
    async def track() -> list:
        seen = await use(shop.ship.handle(key="tea"))
        await receive("go")
        return seen

    async with shop.app:
        await shop.retry(await shop.fail("tea"))
        tracking = track.submit()
        await asyncio.sleep(3600)  # it is parked, and its replay could no longer ask or send
        await tracking.send("go")
        assert await tracking == USED


async def test_a_workflow_is_parked_until_the_retry_ends_and_its_own_retry_looks_again(converge_sandbox):
    shop = Shop()

    @shop.app.workflow
    async def track() -> str:
        return await shop.ship.handle(key="tea")

    async with shop.app:
        first = await shop.fail("tea")
        tracking = track.options(key="t").submit()
        with pytest.raises(TaskFailed, match="warehouse"):
            await tracking
        await shop.retry(first)
        tracking_again = await shop.retry(tracking)
        await asyncio.sleep(3600)
        assert shop.state_of(tracking_again) is TaskState.PENDING
        await use(shop.ship.handle(key="tea"))
        assert await tracking == "Rome"


@pytest.mark.parametrize("who", ["submitter", "key", "workflow", "id"])
async def test_only_a_handle_with_a_key_cancels_the_retry(converge_sandbox, who):
    shop = Shop()

    @shop.app.workflow
    async def stop() -> None:
        shop.ship.handle(key="tea").cancel()

    async with shop.app:
        first = await shop.fail("tea")
        by_id = shop.ship.handle(first.id)
        with pytest.raises(TaskFailed):
            await by_id  # which shows it the task's key
        retry_id = await shop.retry(first)
        if who == "workflow":
            await stop.submit()
        else:
            {"submitter": first, "key": shop.ship.handle(key="tea"), "id": by_id}[who].cancel()
        await asyncio.sleep(60)
        assert (shop.state_of(retry_id) is TaskState.CANCELLED) == (who != "id")


async def test_a_key_finds_the_task_of_an_agent(converge_sandbox):
    class Echo(Worker):
        async def work(self, task):
            return task.objective

    app = App()
    echo = app.add("echo", Echo)
    async with app:
        await echo.options(key="k", user="ann").submit([1, 2]).stored()
        assert await echo.handle(key="k") == [1, 2]
        assert await echo.returning(tuple[int, int]).handle(key="k") == (1, 2)


READS = {
    "status": lambda handle: handle.status(),
    "state": lambda handle: handle.state(),
    "stored": lambda handle: handle.stored(),
    "send": lambda handle: handle.send("address", "Rome"),
    "ask": lambda handle: handle.ask("weight"),
    "stream": lambda handle: anext(aiter(handle.stream())),
    "await": lambda handle: handle,
}


@pytest.mark.parametrize("method", READS)
async def test_an_unknown_key_is_named_and_starts_nothing(converge_sandbox, method):
    shop = Shop()

    @shop.app.workflow
    async def read() -> str:
        with pytest.raises(UnknownTask) as unknown:
            await READS[method](shop.ship.handle(key="eve"))
        return str(unknown.value)

    async with shop.app:
        assert "ship has no task with the key 'eve'" in await read()
        assert "ship has no task with the key 'eve'" in await read.submit()
        assert shop.app.tasks.get_task(shop.ship.handle(key="eve").id) is None


def test_result_names_an_unknown_key(tmp_path):
    @App(f"sqlite:{tmp_path}/store.db").task
    def count() -> None: ...

    with pytest.raises(UnknownTask, match="count has no task with the key 'eve'"):
        count.handle(key="eve").result(timeout=60)


@pytest.mark.parametrize(
    ("given", "kind", "text"),
    [
        ({}, TypeError, "needs the id of a task or key="),
        ({"task_id": "a", "key": "b"}, TypeError, "not both"),
        ({"key": 7}, TypeError, "the key must be a str, not int"),
        ({"key": ""}, ValueError, "the key cannot be empty"),
    ],
)
def test_a_handle_needs_either_an_id_or_a_key(given, kind, text):
    shop = Shop()
    agent = shop.app.add("agent", Worker)
    for owner in (shop.ship, agent, agent.returning(int)):
        with pytest.raises(kind, match=text):
            owner.handle(**given)


async def test_the_subtask_of_a_workflow_with_a_key_cancels_the_retry(converge_sandbox):
    shop = Shop()

    @shop.app.workflow
    async def stop() -> None:
        handle = await shop.ship.options(key="tea").submit("tea").stored()
        handle.cancel()
        await receive("go")

    async with shop.app:
        retry_id = await shop.retry(await shop.fail("tea"))
        stop.submit()
        await asyncio.sleep(60)
        assert shop.state_of(retry_id) is TaskState.CANCELLED


def test_a_plain_loop_reads_the_stream_of_a_retry_in_the_sandbox(converge_sandbox):
    app = App()
    errors = [GiveUp("down")]

    @app.task
    async def count() -> None:
        if errors:
            raise errors.pop()
        await emit(7)

    first = count.options(key="k").submit()
    with pytest.raises(TaskFailed):
        first.result()
    app.tasks.requeue(first.id)
    assert [*count.handle(key="k").stream()] == [(1, 7)]


async def test_cancelling_an_unknown_task_raises(converge_sandbox):
    shop = Shop()
    async with shop.app:
        for handle in (shop.ship.handle("typo"), shop.ship.handle(key="typo")):
            with pytest.raises(UnknownTask, match=r"typo.*outbox"):
                handle.cancel()


async def test_a_workflow_can_catch_the_cancel_of_an_unknown_task_in_each_replay(converge_sandbox):
    shop = Shop()

    @shop.app.workflow
    async def stop() -> str:
        try:
            shop.ship.handle(key="tea").cancel()
        except UnknownTask:
            await asyncio.sleep(3600)
            return "unknown"
        return "cancelled"

    async with shop.app:
        stopping = stop.submit()
        await asyncio.sleep(600)
        later = shop.ship.options(key="tea", delay=7200).submit("tea")
        assert await stopping == "unknown"
        assert later.status().value == "pending"


@pytest.mark.parametrize("in_workflow", [False, True])
async def test_a_cancel_by_key_does_not_overtake_the_submission(tmp_path, in_workflow):
    app = App(f"sqlite:{tmp_path}/shop.db")

    @app.task
    async def ship() -> None: ...

    async def regret() -> str:
        submitted = ship.options(key="tea", delay=3600).submit()
        ship.handle(key="tea").cancel()
        with pytest.raises(TaskFailed) as failure:
            await submitted
        return failure.value.state.value

    call = app.workflow(regret).submit if in_workflow else regret
    async with app.workers():
        assert await call() == "cancelled"
