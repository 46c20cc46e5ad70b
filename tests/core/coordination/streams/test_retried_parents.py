"""A retry of a parent submits its subtask again, and the new handle reaches the execution that has the work."""

import asyncio

import pytest

from converge.app import AnswerFailed, App, GiveUp, TaskFailed, answer, emit, receive, set_state
from converge.coordination._streams.events import SENDER, send_event
from converge.coordination._streams.reader import TaskStream
from converge.core.task import TaskState
from converge.extensions.storage.memory import MemoryStore
from tests.core.app.workflows.durable_programs import virtual


class Shop:
    """An app whose workflow `cart` collects items until it gets "end". `fail_once` stops the first run somewhere."""

    def __init__(self):
        app = self.app = App(MemoryStore())
        self.failed = set()
        self.handles = []

        @app.step
        async def check(item: str) -> None:
            if item == "bad":
                self.fail_once("cart")

        @app.workflow
        async def cart() -> list[str]:
            items = []
            while (item := await receive("add")) != "end":
                await check(item)
                items.append(item)
                await set_state(items)
                await emit(item)
            return items

        self.cart = cart
        self.check = check

    def fail_once(self, place):
        if place not in self.failed:
            self.failed.add(place)
            raise GiveUp(f"{place} has failed")

    async def submit_cart(self):
        self.handles.append(await self.cart.submit().stored())
        return self.handles[-1]

    async def retry(self, function, *, between=lambda: None, fresh=False):
        """Run `function` until it fails, and return the handle of its retry."""
        first = function.submit()
        with pytest.raises(TaskFailed):
            await first
        between()
        return function.handle(self.app.tasks.requeue(first.id, fresh=fresh))

    def state_of(self, handle):
        return self.app.tasks.get_task(handle.id).state


async def send_all(handle, *items):
    for item in items:
        await handle.send("add", item)


@pytest.mark.soak_except("open-0", "failed-0", "completed-2")
@pytest.mark.parametrize("depth", [0, 2])
@pytest.mark.parametrize("cart_is", ["open", "failed", "completed"])
@virtual
async def test_each_event_arrives_once_and_equal_ones_of_one_run_all_arrive(cart_is, depth):
    shop = Shop()
    second = "bad" if cart_is == "failed" else "pear"

    @shop.app.task
    async def buy(depth: int = depth) -> list:
        if depth:
            return await buy.submit(depth - 1)
        handle = await shop.submit_cart()
        await send_all(handle, "fig", second, "fig")
        await asyncio.sleep(1)
        if cart_is != "completed":
            shop.fail_once("buy")
        await send_all(handle, "fig", "end")
        streamed = [item async for _, item in handle.stream()]
        shop.fail_once("buy")
        return [await handle, streamed, handle.state()]

    async with shop.app.workers():
        assert await (await shop.retry(buy)) == [["fig", second, "fig", "fig"]] * 3


@pytest.mark.quick
@virtual
async def test_a_workflow_that_runs_anew_gets_all_events_again():
    shop = Shop()

    @shop.app.task(retries=1)
    async def buy() -> list[str]:
        handle = await shop.submit_cart()
        await send_all(handle, "fig", "end")
        items = await handle
        assert len(shop.handles) > 1
        shop.fail_once("buy")
        return items

    async with shop.app.workers():
        assert await (await shop.retry(buy, fresh=True)) == ["fig"]
    assert len({handle.id for handle in shop.handles}) > 2


@pytest.mark.parametrize("sender", ["person", "lookup", "parent on 0.7"])
@virtual
async def test_only_the_parents_own_events_count_as_sent(sender, caplog):
    shop = Shop()
    store = shop.app.tasks.store

    @shop.app.task
    async def buy() -> list[str]:
        handle = await shop.submit_cart()
        if sender != "person":
            await (shop.cart.handle(handle.id) if sender == "lookup" else handle).send("add", "fig")
        shop.fail_once("buy")
        await send_all(handle, *["fig"] * (sender == "person"), "end")
        return await handle

    def between():
        if sender == "person":
            send_event(shop.app.tasks, shop.handles[0].id, "add", "fig")
        if sender == "parent on 0.7":
            for key in store.list("event:"):
                store.put(key, {field: value for field, value in store.get(key).items() if field != SENDER})

    async with shop.app.workers():
        items = await (await shop.retry(buy, between=between))
    assert items == ["fig"] * (1 if sender == "parent on 0.7" else 2)
    assert ("an equal event has no recorded sender" in caplog.text) == (sender == "parent on 0.7")


@virtual
async def test_a_question_that_is_asked_again_gets_its_reply_and_a_failed_one_that_of_the_retry():
    shop = Shop()

    @shop.app.workflow
    async def counter() -> int:
        items = []

        async def add(item: str) -> int:
            await shop.check(item)
            items.append(item)
            return len(items)

        await asyncio.sleep(1)  # so that the retry's caller finds the failure before it is replaced
        while "end" not in items:
            await answer("add", add)
        return len(items)

    @shop.app.task
    async def count() -> list[int]:
        handle = counter.submit()
        try:
            return [await handle.ask("add", item) for item in ("fig", "fig", "bad", "fig", "end")] + [await handle]
        except AnswerFailed:
            await handle
            raise

    async with shop.app.workers():
        assert await (await shop.retry(count)) == [1, 2, 3, 4, 5, 5]


async def test_a_plain_parent_reaches_its_workflow_without_an_event_loop():
    shop = Shop()

    @shop.app.task(isolation="thread")
    def buy() -> list:
        handle = shop.cart.submit()
        handle.send("add", "fig")
        shop.fail_once("buy")
        handle.send("add", "end")
        return [[item for _, item in handle.stream()], handle.result(), handle.status().value]

    async with shop.app.workers(), asyncio.timeout(60):
        assert await (await shop.retry(buy)) == [["fig"], ["fig"], "completed"]


@virtual
async def test_the_id_of_the_new_subtask_shows_and_cancels_the_work():
    shop = Shop()

    @shop.app.task
    async def pack() -> None:
        for item in "abc":
            await emit(item)
        await asyncio.sleep(1000)

    @shop.app.task
    async def buy() -> None:
        shop.handles.append(await pack.submit().stored())
        shop.fail_once("buy")
        await shop.handles[-1]

    async with shop.app.workers():
        await shop.retry(buy)
        await asyncio.sleep(1)
        work, stand_in = shop.handles
        assert shop.state_of(stand_in) is TaskState.PENDING
        assert pack.handle(stand_in.id).status() is TaskState.ASSIGNED
        assert TaskStream(shop.app.tasks, stand_in.id, after=1).read() == [(2, "b"), (3, "c")]
        assert shop.app.tasks.cancel_task(stand_in.id)
        assert shop.state_of(work) is TaskState.CANCELLED


@virtual
async def test_the_stream_goes_on_when_the_new_subtask_takes_over_failed_work():
    shop = Shop()

    @shop.app.task
    async def pack() -> None:
        await emit("begun")
        await asyncio.sleep(5)
        shop.fail_once("pack")
        await emit("done")

    @shop.app.task
    async def buy() -> list:
        handle = await pack.submit().stored()
        shop.fail_once("buy")
        return [[*item] async for item in handle.stream()]

    async with shop.app.workers():
        assert await (await shop.retry(buy)) == [[1, "begun"], [2, "begun"], [3, "done"]]


@pytest.mark.parametrize(("ending", "state"), [("cancel", "cancelled"), ("timeout", "cancelled"), ("stop", "pending")])
@virtual
async def test_the_work_ends_if_the_retry_gives_it_up_and_outlasts_a_deploy(ending, state):
    shop = Shop()

    @shop.app.task
    async def buy() -> None:
        handle = await shop.submit_cart()
        shop.fail_once("buy")
        if ending == "cancel":
            handle.cancel()
        await asyncio.wait_for(handle, 1 if ending == "timeout" else None)

    async with shop.app.workers():
        await shop.retry(buy)
        await asyncio.sleep(5)
    work, stand_in = shop.handles
    assert shop.state_of(stand_in) is TaskState.CANCELLED
    assert shop.state_of(work).value == state


@virtual
async def test_the_retry_of_a_workflow_reads_the_stream_of_its_subtasks_retry():
    shop = Shop()

    @shop.app.workflow
    async def buy() -> list[str]:
        handle = shop.cart.submit()
        await send_all(handle, "fig", "bad", "end")
        streamed = [item async for _, item in handle.stream()]
        await handle
        return streamed

    async with shop.app.workers():
        assert await (await shop.retry(buy)) == ["fig", "bad"]
