"""What a step calls in its next try has the keys that it had in the first."""

import asyncio

import pytest

from converge.app import App, Memo, current_call
from converge.app._current_replay import lasting_subtasks
from converge.extensions.storage.memory import MemoryStore
from tests.core.app.workflows.durable_programs import virtual


class Till:
    """An app whose step `bill` notes the keys of all that it calls. Its first `failures` tries fail after that."""

    def __init__(self, *, failures, is_plain=False, timeout=None):
        app = self.app = App(MemoryStore())
        self.tries = []

        @app.task
        async def charge() -> str:
            return current_call().once_key

        @app.step
        async def inner() -> str:
            return current_call().once_key

        def note(*keys):
            call = current_call()
            self.tries.append((call.once_key, Memo("note").key, *keys, call._inner_calls.take_id("pay", "7")))
            if len(self.tries) <= failures:
                raise ConnectionError("the mail server is down")

        async def bill() -> None:
            note(await charge.submit(), await charge.submit(), await inner())

        def bill_plainly() -> None:
            note(charge.submit().result(), charge.submit().result(), asyncio.run(inner()))

        self.charge = charge
        self.bill = app.step(retries=2, backoff=0, timeout=timeout)(bill_plainly if is_plain else bill)


@pytest.mark.soak_except("task-default", "workflow-plain", "step-timeout")
@pytest.mark.parametrize(
    "options", [{}, {"timeout": 60}, {"is_plain": True, "timeout": 60}], ids=["default", "timeout", "plain"]
)
@pytest.mark.parametrize("caller", ["task", "workflow", "step"])
async def test_the_tries_of_a_call_share_their_keys_and_the_next_call_has_others(caller, options):
    till = Till(failures=2, **options)

    async def bill_twice() -> None:
        await till.bill()
        await till.bill()

    body = till.app.step(name="both")(bill_twice) if caller == "step" else bill_twice

    async def order() -> None:
        await body()

    function = till.app.task(order) if caller == "task" else till.app.workflow(order)
    async with till.app.workers(), asyncio.timeout(60):
        await function.submit()
    *first_call, second_call = till.tries
    assert first_call == [first_call[0]] * 3
    assert len({*first_call[0][:-1], *second_call[:-1]}) == 10


@virtual
async def test_later_calls_have_the_same_keys_however_many_tries_a_step_has_needed():
    till = Till(failures=1)
    later = []

    @till.app.task(retries=1)
    async def order() -> None:
        await till.bill()
        later.append(await till.charge.submit())
        await till.bill()
        assert len(later) == 2

    async with till.app.workers():
        await order.submit()
    failed, first, second, first_again, second_again = till.tries
    assert failed == first == first_again != second == second_again
    assert later[0] == later[1]


@virtual
async def test_the_next_try_within_a_hook_does_not_find_the_subtask_that_has_failed():
    app = App(MemoryStore())
    keys = []

    @app.task
    async def charge() -> None:
        keys.append(current_call().once_key)
        assert len(keys) == 2

    @app.step(retries=1)
    async def bill() -> None:
        await charge.submit()

    @app.task
    async def hook() -> None:
        lasting_subtasks.set("salt")  # as the hook of an agent does
        await bill()

    async with app.workers():
        await hook.submit()
    assert keys[0] == keys[1]


async def test_in_a_retried_task_the_next_try_gets_no_stale_result():
    app = App("memory")
    lookups = []

    @app.task
    async def look() -> int:
        lookups.append(current_call().once_key)
        return len(lookups)

    @app.step(retries=1, backoff=0)
    async def wait_for_news() -> int:
        seen = await look.submit()
        assert seen > 1
        return seen

    @app.task
    async def parent() -> int:
        assert "~" in current_call().task_id  # only its retry gets further
        return await wait_for_news()

    async with app:
        handle = parent.submit()
        await asyncio.gather(handle, return_exceptions=True)
        assert await parent.handle(app.tasks.requeue(handle.id)) == 2
    assert lookups[0] == lookups[1]
