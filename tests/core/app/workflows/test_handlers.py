"""Which blocks are handlers, after whose steps only a person resumes a workflow."""

import asyncio

import pytest

from converge.app import App
from converge.coordination.errors import InvalidTransition
from tests.core.app.workflows import workflow_shop
from tests.core.app.workflows.durable_programs import program, virtual

shop = workflow_shop.shop

STEPS = """
@app.step
async def hold(what: str = "") -> int: return await world.do("hold", what, has_key=False)
@app.step
async def sell(what: str = "") -> int: return await world.do("sell", what, has_key=False)
@app.step
async def free(what: str = "") -> int: return await world.do("free", what, has_key=False)
@app.step(harmless=True)
async def tidy() -> int: return await world.do("tidy")
@contextlib.asynccontextmanager
async def held():
    await hold()
    try: yield
    finally: await free()
async def undo(): await free()
async def undo_after_error():
    try: raise KeyError
    except KeyError: await free()
---
"""
SELL = "await hold()\ntry: await sell()\n"
HANDLERS = {
    "except": SELL + "except TaskFailed: await free(); raise",
    "finally": SELL + "finally: await free()",
    "async with": "async with held(): await sell()",
    "an exit stack": "async with contextlib.AsyncExitStack() as stack:\n"
    "    await hold(); stack.push_async_callback(free); await sell()",
    "another error is raised": SELL + "except TaskFailed: await free(); raise ValueError('sell') from None",
    "a shield": SELL + "finally: await asyncio.shield(undo())",
    "a gather": SELL + "finally: await gather(undo())",
    "a branch of a branch": SELL + "finally: await asyncio.create_task(asyncio.wait_for(asyncio.shield(undo()), 9))",
    "an inner handler": SELL + "finally: await undo_after_error()",
    "an inner handler in a branch": SELL + "finally: await asyncio.shield(undo_after_error())",
    "the error of a branch": "await hold()\ntry: await gather(sell(), tidy())\nfinally: await free()",
    "after a gather": "await hold()\n[error] = await gather(sell(), return_exceptions=True)\nawait free(); raise error",
    "after except": SELL + "except TaskFailed as error: kept = error\nawait gather(undo())\nraise ValueError from kept",
    "a sibling that is cancelled": "async def wait():\n    async with held(): await receive('never')\n"
    "async def fail(): await sleep('a while', 5); await sell()\n"
    "async with asyncio.TaskGroup() as group: group.create_task(wait()); group.create_task(fail())",
}


@pytest.mark.quick
@pytest.mark.parametrize("body", HANDLERS.values(), ids=HANDLERS)
@virtual
async def test_after_a_step_in_a_handler_only_a_person_resumes(shop, body):
    shop.world.failures["sell"] = 1
    shop.start(STEPS + body, "retries=3")
    await shop.fail("it is not resumed, as free ran after a failure, and may have taken back hold")
    assert [label for label in shop.world.labels if label != "tidy"] == ["hold", "sell", "free"]
    with pytest.raises(InvalidTransition, match="free ran after a failure"):
        shop.retry()


@virtual
async def test_a_timeout_and_a_subtask_count_too(shop):
    shop.world.seconds["sell"] = 20
    body = "await hold()\ntry: await asyncio.wait_for(sell(), 5)\nexcept TimeoutError: await child.submit(); raise"
    shop.start(STEPS + body, "retries=3")
    await shop.fail("child ran after a failure, and may have taken back hold")


OTHER_WORK = {
    "a loop goes on": "errors = []\nfor item in 'abc':\n    try: await sell(item); await mail(item)\n"
    "    except TaskFailed as error: errors.append(error)\nif errors: raise errors[0]",
    "the failure is not awaited yet": "task = asyncio.create_task(sell('b'))\nawait pay(); await mail(); await task",
    "a sibling goes on": "async def other(): await pay(); await gather(asyncio.wait_for(mail(), 9))\n"
    "[error, _] = await gather(sell('b'), other(), return_exceptions=True)\n"
    "if isinstance(error, Exception): raise error",
}


@pytest.mark.parametrize("body", OTHER_WORK.values(), ids=OTHER_WORK)
@virtual
async def test_other_work_between_a_failure_and_its_end_is_no_handler(shop, body):
    shop.world.failures["sell:b"], shop.world.seconds["pay"] = 1, 1
    shop.start(f"{STEPS}await hold()\n{body}\nreturn 1", "retries=1")
    await shop.finish()
    assert [label for label in shop.world.labels if shop.world.labels.count(label) > 1] == ["sell:b", "sell:b"]


FALLBACKS = {
    "of a step": SELL + "except TaskFailed: await free()",
    "of the body's own error": "await hold()\ntry: {}['seat']\nexcept KeyError: await free()",
    "in a branch": SELL + "except TaskFailed: await gather(undo())",
}


@pytest.mark.parametrize("body", FALLBACKS.values(), ids=FALLBACKS)
@pytest.mark.parametrize("failing", ["free", "ship"])
@virtual
async def test_an_error_that_is_caught_for_good_has_no_handler(shop, body, failing):
    shop.world.failures.update(["sell", failing])
    shop.start(STEPS + body + "\nawait ship()", "retries=1")
    await shop.finish()
    assert shop.world.labels.count("hold") == 1
    assert shop.world.labels.count(failing) == 2


@virtual
async def test_a_retry_finishes_a_handler_whose_step_has_failed_and_then_stops(shop):
    shop.world.failures.update(["sell", "free"])
    shop.start(STEPS + HANDLERS["finally"], "retries=3")
    await shop.fail("sell failed: .*; it is not resumed")
    assert shop.world.effects == "hold sell free free"


@virtual
async def test_a_harmless_step_runs_after_each_failure_under_one_key(shop):
    shop.world.failures["sell"] = 2
    shop.start(STEPS + SELL + "finally: await tidy()", "retries=2")
    await shop.finish()
    assert shop.world.effects == "hold sell tidy sell tidy sell"
    assert len(shop.world.keys_of("tidy")) == 1


@virtual
async def test_a_step_of_the_journal_can_be_harmless(shop):
    shop.world.failures["sell"] = 1
    step = "current_journal().step('note', {}, lambda: world.do('note'), harmless=True)"
    shop.start(STEPS + SELL + f"finally: await {step}", "retries=1")
    await shop.finish()
    assert shop.world.effects == "hold sell note sell"


@pytest.mark.parametrize("is_harmless_now", [False, True])
@virtual
async def test_the_attempt_after_a_crash_has_the_error_and_reads_the_mark_from_its_own_code(shop, is_harmless_now):
    shop.world.failures["sell"], shop.world.seconds["free"] = 1, 2
    shop.start(STEPS + HANDLERS["except"], "retries=1")
    async with shop.module.app.workers():
        await asyncio.sleep(1)
        running = shop.records()
        await asyncio.sleep(5)
        journal = {key: shop.store.get(key) for key in shop.store.list("journal:")}
    source = shop.file.read_text()
    if is_harmless_now:
        source = source.replace("@app.step\nasync def free", "@app.step(harmless=True)\nasync def free")
    shop.restart_from(running | journal, source)

    if is_harmless_now:
        await shop.finish()
    else:
        error = await shop.fail("sell failed: ConnectionRefusedError: sell; it is not resumed")
        assert error.raised(ConnectionRefusedError)
    assert shop.world.effects == "hold sell free" + " sell" * is_harmless_now


@pytest.mark.parametrize("parent", ["@app.workflow", "@app.task"])
@virtual
async def test_the_retry_of_a_parent_does_not_go_past_the_payment(shop, parent):
    shop.world.failures["sell"] = 1
    definitions = (
        "@app.workflow\nasync def order():\n    await pay()\n    try: await sell()\n    finally: await free()\n"
        f"{parent}(retries=2)\nasync def caller(): await order.submit()\n"
    )
    shop.start(STEPS.replace("---", definitions + "---") + "await caller.submit()\nreturn 1")
    await shop.work(100)
    assert shop.state != "completed"
    # A rerun stops when its payment reads the key, which `world.do` does after it has noted the call.
    assert shop.world.labels[: len(shop.world.keys)] == ["pay", "sell", "free"]


@virtual
async def test_among_several_earlier_steps_a_redo_of_one_that_has_not_paid_needs_same_too(shop):
    shop.world.failures["sell"] = 2
    shop.start(STEPS + "await pay()\n" + HANDLERS["finally"] + "\nreturn 1")
    await shop.fail("may have taken back pay or hold. If so, use `converge retry --same --redo STEP")
    with pytest.raises(InvalidTransition, match="may have taken back pay or hold"):
        shop.retry(redo=["hold"])
    shop.retry(redo=["hold"], same=True)
    await shop.fail("not resumed")
    assert shop.world.effects == "pay hold sell free hold sell free"


def test_harmless_is_a_bool_and_no_compensation_has_it():
    app = App("memory")

    async def refund() -> None: ...

    async def charge() -> None: ...

    with pytest.raises(TypeError, match="refund: harmless must be True or False, not 'yes'"):
        app.step(harmless="yes")(refund)
    with pytest.raises(TypeError, match="its compensation refund takes a step back, so it is not harmless"):
        app.step(compensate=app.step(harmless=True)(refund))(charge)


def as_written_by_0_10(page):
    """That release has noted nothing about a step in a plain `finally`."""
    added = ("may_refund", "maybe_undone", "is_for_last_failure")
    calls = [[key, {name: fields[name] for name in fields if name not in added}] for key, fields in page["calls"]]
    marks = [mark for mark in page.get("marks", ()) if mark[0] != "#error"]
    return page | {"release": "0.10", "calls": calls, "marks": marks}


@pytest.mark.parametrize("is_harmless_now", [False, True])
@virtual
async def test_a_waiting_retry_of_0_10_asks_about_a_step_in_finally_unless_it_is_harmless_now(shop, is_harmless_now):
    shop.world.failures["sell"] = 1
    harmless = STEPS.replace("@app.step\nasync def free", "@app.step(harmless=True)\nasync def free")
    shop.start(harmless + HANDLERS["finally"], "retries=1, backoff=100")
    await shop.work()
    pages = {key: as_written_by_0_10(shop.store.get(key)) for key in shop.store.list("journal:")}
    steps = harmless if is_harmless_now else STEPS
    shop.restart_from(shop.records() | pages, program(steps + HANDLERS["finally"], options="retries=1"))

    if is_harmless_now:
        await shop.finish()
    else:
        await shop.fail("free ran after a failure, and may have taken back hold")
    assert shop.world.effects == "hold sell free" + " sell" * is_harmless_now
