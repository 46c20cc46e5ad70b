"""Each way to start a subtask, beside each way for its parent to end. The subtask runs to its end or is cancelled."""

import asyncio
import itertools

import pytest

from converge.app import App
from converge.core.task import TaskState
from converge.core.tools import current_call
from converge.extensions.storage.memory import MemoryStore
from converge.testing.simulation import run_in_virtual_time

FOR_EVER = 10_000


async def awaited(child):
    await child.submit()


async def gathered(child):
    await asyncio.gather(awaited(child), asyncio.sleep(0))


async def in_a_group(child):
    async with asyncio.TaskGroup() as group:
        group.create_task(gathered(child))


async def with_a_timeout(child):
    await asyncio.wait_for(in_a_group(child), FOR_EVER)


async def in_a_batch(child):
    await child.submit_many([0])


async def as_a_fallback(child):
    try:
        raise LookupError
    except LookupError:
        await child.submit()


async def not_awaited(child):
    child.submit()
    await asyncio.sleep(FOR_EVER)


def shielded(way):
    async def run(child):
        await asyncio.shield(way(child))

    run.__name__ = f"shielded_{way.__name__}"
    return run


async def shielded_handle(child):
    await asyncio.shield(child.submit())


async def shielded_later(child):
    handle = await child.submit().stored()
    await asyncio.wait([asyncio.ensure_future(handle.stored())])
    await asyncio.sleep(0.5)
    await asyncio.shield(asyncio.gather(handle))


async def second_under_a_shield(child):
    async def both():
        await child.submit(1, seconds=3)
        await child.submit()

    await asyncio.shield(both())


async def in_finally(child):
    try:
        await asyncio.sleep(FOR_EVER)
    finally:
        child.submit()


async def awaited_in_finally(child):
    try:
        await asyncio.sleep(FOR_EVER)
    finally:
        await child.submit()


async def gathered_in_finally(child):
    try:
        await asyncio.sleep(FOR_EVER)
    except asyncio.CancelledError:
        await gathered(child)
        raise


async def after_an_error(child):
    try:
        raise LookupError
    except LookupError:
        child.submit()
    await asyncio.sleep(FOR_EVER)


TIED = [awaited, gathered, in_a_group, with_a_timeout, in_a_batch, as_a_fallback]
PROTECTED = [*map(shielded, TIED), shielded_handle, shielded_later, after_an_error]
ONLY_WITHOUT_JOURNAL = [second_under_a_shield, in_finally, awaited_in_finally, gathered_in_finally]
ENDINGS = ["cancel", "cancel while stopped", "timeout", "error", "retry", "stop"]


def goes_on(way, ending, durable):
    if way in PROTECTED or way in ONLY_WITHOUT_JOURNAL:
        return True
    if ending.startswith("cancel"):
        return False
    if durable:  # a resumed parent finds its subtasks again, unless its own code has cancelled the wait
        return ending == "stop" or (ending == "retry" and way is not_awaited)
    return way is not_awaited and ending in ("timeout", "error")  # otherwise the next attempt replaces it


def combinations():
    ways = [*TIED, not_awaited, *PROTECTED, *ONLY_WITHOUT_JOURNAL]
    for number, (way, ending, durable) in enumerate(itertools.product(ways, ENDINGS, [False, True])):
        if durable and way in ONLY_WITHOUT_JOURNAL:
            continue
        if way is second_under_a_shield and "stop" in ending:  # the coroutine ends with its event loop
            continue
        name = f"{way.__name__}-{ending}-{'durable' if durable else 'plain'}"
        yield pytest.param(way, ending, durable, id=name, marks=pytest.mark.soak if number % 11 else ())


@pytest.mark.soak_cases(
    "awaited-cancel-plain",
    "shielded_awaited-timeout-plain",
    "shielded_gathered-cancel while stopped-durable",
    "shielded_in_a_batch-cancel-plain",
    "shielded_in_a_batch-stop-durable",
    "shielded_as_a_fallback-stop-plain",
)
@pytest.mark.parametrize(("way", "ending", "durable"), [*combinations()])
def test_a_subtask_outlives_its_parent_if_it_is_shielded_or_cleans_up(way, ending, durable):
    app = App(MemoryStore())
    assert not app.tasks.blocking  # opened here, so that no real thread writes the first task

    @app.task
    async def child(number: int = 0, seconds: float = 6) -> None:
        await asyncio.sleep(seconds)

    @app.task(durable=durable, retries=int(ending == "retry"), timeout=2 if ending == "timeout" else None)
    async def parent() -> None:
        gives_up = ending == "error" or (ending == "retry" and current_call().epoch == 1)
        async with asyncio.timeout(2 if gives_up else None):
            await way(child)

    async def main():
        async with app.workers():
            handle = parent.submit()
            await asyncio.sleep(2)
            if ending == "cancel":
                handle.cancel()
            if "stop" not in ending:
                await asyncio.sleep(9)
        if ending == "cancel while stopped":
            handle.cancel()
        async with app.workers():
            await asyncio.sleep(7 * ("stop" in ending))
            return handle.id

    parent_id = run_in_virtual_time(main())
    children = [
        each for each in app.tasks.list_tasks() if each.parent_id == parent_id and not each.inputs.get("number")
    ]
    first = min(children, key=lambda each: (each.constraints["parent"][1] or 0, len(each.id)))
    assert first.state is (TaskState.COMPLETED if goes_on(way, ending, durable) else TaskState.CANCELLED), first.error


def test_an_app_that_runs_inside_an_except_block_takes_no_subtask_for_a_cleanup():
    app = App(MemoryStore())
    assert not app.tasks.blocking

    @app.task
    async def child() -> None:
        await asyncio.sleep(20)

    @app.task
    async def parent() -> None:
        await not_awaited(child)

    async def main():
        async with app.workers():
            handle = parent.submit()
            await asyncio.sleep(1)
            handle.cancel()

    try:
        raise ImportError
    except ImportError:
        run_in_virtual_time(main())
    assert [each.state for each in app.tasks.list_tasks()] == [TaskState.CANCELLED] * 2
