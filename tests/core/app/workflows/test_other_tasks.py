"""A replay depends only on its journal: not on other tasks, and not on which copy of its task runs it."""

import asyncio
import logging
import time

import pytest

from converge.app import App, TaskFailed, check_workflows
from converge.core.task import Task, TaskState
from tests.core.app.workflows import workflow_shop
from tests.core.app.workflows.durable_programs import cases, virtual

shop = workflow_shop.shop

OTHER = """\
import logging
from converge.coordination.errors import InvalidTransition, UnknownTask
@app.workflow
async def partner() -> int:
    await set_state("open")
    asyncio.create_task(answer("double", lambda number: 2 * number))
    return 6 // await receive("n", int)
other = partner.handle("other")
---
"""


def start(shop, body, options=""):
    shop.start(OTHER + body, options)
    submit_other(shop)


def submit_other(shop):
    shop.tasks.submit(Task("other", "partner", required_capabilities=["partner"]))


def delete_other(shop):
    shop.tasks.cancel_task("other")
    assert shop.tasks.forget("other")


def rewrite_as_0_4(shop):
    """Take out of the journal what only later releases write."""
    for key in shop.store.list("journal:"):
        page = shop.store.get(key)
        page["marks"] = [mark for mark in page.get("marks", []) if not mark[0].startswith("#other:")]
        shop.store.put(key, page)


LEARNED = {
    "send": ("a = await other.send('n', 2)", None),
    "send with a key": ("a = await other.send('n', 2, key='k')", None),
    "stored": ("a = (await other.stored()).id", "other"),
    "await": ("await other.send('n', 2)\na = await other", 3),
    "a failure": (
        "await other.send('n', 0)\ntry: await other\nexcept TaskFailed as error: a = error.raised(ZeroDivisionError)",
        True,
    ),
    "status": ("await sleep('s', 5)\na = other.status().value", "pending"),
    "state": ("await sleep('s', 5)\na = other.state()", "open"),
    "ask": ("a = await other.ask('double', 4)", 8),
    "a refused event": (
        "await other.send('n', 2)\nawait other\ntry: await other.send('n', 3)\n"
        "except InvalidTransition as error: a = error.task_id",
        "other",
    ),
}


@pytest.mark.guarantee("Deleting old tasks cannot change")
@cases(("body", "learned"), LEARNED)
@virtual
async def test_what_was_learned_outlasts_the_other_task(shop, body, learned):
    start(shop, f"{body}\nawait pay(a)")
    await shop.work(30)
    delete_other(shop)
    shop.deploy(shop.file.read_text() + "# another version, so that a dry run comes first\n")
    assert await shop.finish() == {"a": learned}
    assert shop.world.effects == f"pay:{learned}"


@virtual
async def test_a_replay_does_not_cancel_a_later_task_of_the_same_id(shop):
    start(shop, "other.cancel()")
    await shop.work()
    assert shop.tasks.forget("other")
    submit_other(shop)
    await shop.finish()
    assert not shop.tasks.get_task("other").state.is_final


@pytest.mark.quick
@virtual
async def test_a_wait_for_another_task_parks_and_passes_a_check(shop, monkeypatch):
    monkeypatch.syspath_prepend(shop.file.parent)
    start(shop, "await pay()\nreturn await other")
    async with shop.module.app.workers():
        await asyncio.sleep(10)
        assert shop.state == "pending"
        assert "the end of task other" in shop.why()
        shop.store.shared = True
        assert [verdict["misfit"] async for verdict in check_workflows(str(shop.file))] == [None, None]
        await shop.module.other.send("n", 3)
        assert await shop.handle == 2


RACE = """\
racers = [asyncio.ensure_future(other), asyncio.ensure_future(sleep('s', 100))]
racers[0].add_done_callback(lambda racer: racer.cancelled() or racer.exception())
done, pending = await asyncio.wait(racers, return_when='FIRST_COMPLETED')
await pay([racers.index(racer) for racer in done])
"""


@pytest.mark.parametrize(("ends_after", "winner"), [(10, 0), (200, 1)])
@virtual
async def test_a_race_goes_to_what_ended_first_in_each_replay(shop, ends_after, winner):
    start(shop, RACE)
    await shop.work(5)
    await asyncio.sleep(ends_after)
    shop.tasks.cancel_task("other")
    await asyncio.sleep(200)
    await shop.work(5)
    delete_other(shop)
    await shop.finish()
    assert shop.world.effects == f"pay:[{winner}]"


@virtual
async def test_a_cleanup_does_not_go_past_a_wait_that_has_ended_since(shop):
    start(shop, "try:\n    await pay()\n    await other\nexcept asyncio.CancelledError:\n    await mail()\n    raise")
    await shop.work(5)
    shop.cancel()
    shop.tasks.cancel_task("other")
    await shop.work(60)
    assert shop.world.effects == "pay mail"


@virtual
async def test_a_workflow_that_polls_with_retry_sees_the_new_status(shop):
    start(shop, "await pay()\nif not other.status().is_final: raise Retry(after=5)")
    await shop.work(12)
    await shop.module.other.send("n", 1)
    assert await shop.finish() == {}


@virtual
async def test_a_retry_sends_the_event_that_was_refused(shop):
    shop.start(OTHER + "await pay()\nawait other.send('n', 2)\nreturn await other")
    await shop.fail("there is no task 'other'")
    submit_other(shop)
    shop.retry()
    assert await shop.finish() == 3


@pytest.mark.parametrize("line", ["", "await other", "other.status()"])
@virtual
async def test_a_journal_of_0_4_fits(shop, line):
    start(shop, f"await other.send('n', 2)\n{line}\nawait pay()")
    await shop.work(5)
    rewrite_as_0_4(shop)
    if not line:  # only an event can be taken as sent
        delete_other(shop)
    shop.deploy(shop.file.read_text() + "# upgraded\n")
    await shop.finish()
    assert shop.world.effects == "pay"


@virtual
async def test_the_body_keeps_its_id_in_retries_and_cleanups_and_steps_have_that_of_the_copy(shop):
    step = "@app.step\nasync def who(body: str): await world.do(body[36:] + '/' + current_call().task_id[36:])\n---\n"
    ask = "await who(current_call().task_id)"
    shop.start(f"{step}{ask}\nawait pay()\n{ask}\ntry: await receive('never')\nfinally: {ask}")
    shop.world.failures["pay"] = 1
    await shop.work()
    shop.retry()
    await shop.work()
    shop.cancel()
    await shop.work(60)
    assert shop.world.effects == "/ pay pay /~2 /~2~cleanup"


@virtual
async def test_each_branch_of_a_helper_keeps_its_own_sleep(shop):
    helper = "async def nap(seconds):\n    await sleep('nap', seconds)\n    await pay(seconds)\n---\n"
    shop.start(helper + "await gather(nap(300), nap(100), nap(200))")
    began = time.time()
    await shop.crash(150)
    await shop.finish()
    assert shop.world.effects == "pay:100 pay:200 pay:300"
    assert [at - began for at in shop.world.times] == pytest.approx([100, 200, 300], abs=3)


DIARY = """\
log = logging.getLogger('diary').warning
try:
    for day in range(5):
        log(str(day))
        await sleep('day', 100)
    handle = child.submit()
    log('submitted')
    await handle
    log('waits')
    await other
finally:
    log('ends')
"""


@virtual
async def test_a_line_is_logged_once(shop, caplog):
    start(shop, DIARY)
    shop.world.seconds["child"] = 20
    await shop.work(250)
    shop.deploy(shop.file.read_text() + "# another version\n")
    await shop.work(500)
    await shop.module.other.send("n", 1)
    await shop.work(10)
    await shop.finish()
    lines = [text for name, level, text in caplog.record_tuples if (name, level) == ("diary", logging.WARNING)]
    assert lines == [*"01234", "submitted", "waits", "ends"]


def test_a_key_leads_to_the_retry_of_its_task():
    app = App()
    runs = []

    @app.task
    async def invoice() -> str:
        runs.append(1)
        if len(runs) < 3:
            raise ConnectionError("down")
        return "written"

    keyed = invoice.options(key="7")

    @app.workflow
    async def parent() -> str:
        return await keyed.submit()

    def in_plain_code():
        handle = keyed.submit()
        return handle.result(10), handle.status()

    async def main():
        task_id = keyed.submit().id
        for _ in range(2):
            with pytest.raises(TaskFailed) as failed:
                await keyed.submit()
            assert failed.value.task_id == task_id
            task_id = app.tasks.requeue(task_id)
        return await keyed.submit(), await parent.submit(), *await asyncio.to_thread(in_plain_code)

    assert app.run(main()) == ("written", "written", "written", TaskState.COMPLETED)
    assert len(runs) == 3
