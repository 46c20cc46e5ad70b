"""The journal of a workflow outlasts a failover, a slow batch and a forgotten task."""

import asyncio

import pytest

from converge.core._store.task_layout import JOURNAL
from tests.core.app.workflows import workflow_shop
from tests.core.app.workflows.durable_programs import virtual

shop = workflow_shop.shop


def page_keys(shop):
    return sorted(shop.store.list(JOURNAL), key=lambda key: int(key.rpartition(":")[2]))


@pytest.mark.parametrize("lost", [slice(0, 2), slice(5, 6), slice(15, 16), slice(3, 90)])
@virtual
async def test_the_steps_behind_lost_pages_are_repeated_under_their_keys(shop, lost):
    shop.world.seconds = {f"pay:{number}": 0.01 for number in range(60)}
    shop.start("for number in range(60): await pay(number)\nawait receive('go')\nawait sleep('s', 9)\nreturn 1")
    await shop.work(2)
    assert len(page_keys(shop)) > 91
    shop.store.delete_many(page_keys(shop)[lost])
    assert await shop.finish() == 1
    assert len({*shop.world.keys}) == 60


@pytest.mark.parametrize(
    "wait", ["await child.submit_many(range(8))", "await gather(*(child.submit(row) for row in range(8)))"]
)
@virtual
async def test_a_slow_batch_costs_one_replay(shop, wait):
    shop.world.seconds = {f"child:{row}": 60 * (row + 1) for row in range(8)}
    shop.start(f"await world.do('start', has_key=False)\nreturn len({wait})")
    assert await shop.finish() == 8
    assert shop.world.labels.count("start") == 2


@virtual
async def test_the_first_failure_in_a_gather_wakes_its_parent(shop):
    shop.world.seconds, shop.world.failures["child:0"] = {"child:0": 60, "child:1": 900}, 1
    shop.start("await gather(child.submit(0), child.submit(1))")
    await shop.work(70)
    assert shop.state == "failed"


@pytest.mark.parametrize("seconds", [3, 20])
@virtual
async def test_nothing_is_stored_for_a_forgotten_task(shop, seconds):
    text = f"""
        @app.step
        async def look_up() -> str:
            with contextlib.suppress(asyncio.CancelledError): await asyncio.sleep(1000)
            request = asyncio.ensure_future(asyncio.sleep({seconds}))
            while not request.done():
                with contextlib.suppress(asyncio.CancelledError): await asyncio.shield(request)
            with contextlib.suppress(Exception): await emit("private")
            return "private"
        ---
        await look_up()
        """
    shop.start(text)
    async with shop.module.app.workers():
        await asyncio.sleep(1)
        shop.cancel()
        await asyncio.sleep(2)
        assert shop.tasks.forget_work([shop.task_id]) == (1, {})
        await asyncio.sleep(60)
    assert [key for key, value in shop.records().items() if "private" in repr(value) or JOURNAL in key] == []


@pytest.mark.quick
@virtual
async def test_the_step_that_failed_is_shown_as_failed_also_after_a_retry_has_run_it(shop):
    shop.world.failures["ship"] = 1
    shop.start("await pay()\nawait ship()")
    await shop.fail("ship failed")
    assert shop.steps() == [("pay", "done"), ("ship", "failed")]
    first_id = shop.task_id
    shop.retry()
    await shop.work()
    assert shop.steps()[:2] == [("pay", "done"), ("ship", "done")]
    shop.task_id = first_id
    assert shop.steps() == [("pay", "done"), ("ship", "failed")]


KEYLESS = "@app.step\nasync def look(what: int): await world.do('look', what, has_key=False)\n---\n"


@pytest.mark.parametrize(
    ("step", "seconds", "pages_for_each"), [("look", 0.001, 1), ("look", 0.01, 2), ("pay", 0.001, 2)]
)
@virtual
async def test_only_a_step_that_pays_or_takes_a_while_stores_its_beginning_apart(shop, step, seconds, pages_for_each):
    shop.world.seconds = {f"{step}:{number}": seconds for number in range(50)}
    shop.start(f"{KEYLESS}for number in range(50): await {step}(number)\nawait receive('go')")
    await shop.work(2)
    assert round(len(page_keys(shop)) / 50) == pages_for_each


@virtual
async def test_a_step_that_a_stop_cancels_in_its_first_moment_is_stored_as_begun(shop):
    shop.world.seconds["look:2"] = 100
    shop.start(f"{KEYLESS}await look(1)\nawait look(2)\nreturn 1")
    async with shop.module.app.workers():
        while "look:2" not in shop.world.labels:  # noqa: ASYNC110  # in virtual time
            await asyncio.sleep(0.000_1)
        assert [name for name, _ in shop.steps()] == ["look"], "its beginning waits for its result"
    assert [name for name, _ in shop.steps()] == ["look", "look"]
