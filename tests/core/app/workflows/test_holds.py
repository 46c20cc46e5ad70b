"""A workflow is held, and shown as a need, where going on would undo or miss something."""

import asyncio
import re

import pytest

from converge.app import App
from converge.coordination.task_io import dismiss_unreceived
from converge.core.tools import ToolCall
from converge.inspection import StoreView
from tests.core.app.workflows import workflow_shop
from tests.core.app.workflows.durable_programs import virtual
from tests.core.app.workflows.workflow_shop import booking

shop = workflow_shop.shop
CHECKOUT = """
try:
  - euros = await receive("paid", int, timeout=60)
  + euros = await receive("paid", float, timeout=60)
except TimeoutError:
    euros = "not paid"
return euros
"""


def needs(shop):
    return [(need.kind, need.text) for need in StoreView(shop.store).needs()]


async def why_while_working(shop, seconds):
    """Return what `why` says and the kinds of the needs, while the workers still run."""
    async with shop.module.app.workers():
        await asyncio.sleep(seconds)
        return shop.why(), [kind for kind, _ in needs(shop)]


def result(shop):
    return shop.tasks.get_task(shop.task_id).result


async def held_checkout(shop):
    shop.start(CHECKOUT)
    await shop.handle.send("paid", 25.5)
    why, kinds = await why_while_working(shop, 10)
    assert (f"Send one that fits with `converge event {shop.task_id[:8]} paid VALUE`" in why, kinds) == (
        True,
        ["stuck"],
    )
    why, kinds = await why_while_working(shop, 100)
    assert why.startswith("Is held, as its time is up, and an event that came in time does not fit: 'paid': Expected")
    assert re.search(rf"`converge retry --question \w{{8}} {shop.task_id[:8]}`", why)
    assert kinds == ["stuck"]


@virtual
async def test_code_that_takes_the_event_frees_a_held_timeout_and_other_code_does_not(shop):
    await held_checkout(shop)
    shop.deploy(shop.file.read_text() + "\n# another version")
    assert (await why_while_working(shop, 100))[0].startswith("Is held")
    shop.edit(CHECKOUT)
    await shop.work()
    assert (result(shop), needs(shop)) == (25.5, [])


@virtual
async def test_a_retry_lets_the_timeout_fire_and_a_late_event_is_a_need_until_its_task_is_deleted(shop):
    await held_checkout(shop)
    await shop.handle.send("paid", 25)
    shop.retry()
    await shop.work()
    assert (result(shop), needs(shop)) == ("not paid", [("event", "1 task of job ended without receiving an event.")])
    view = StoreView(shop.store)
    assert "2 of 'paid'" in view.unreceived_events(view.task(shop.task_id))
    shop.tasks.forget_ended(-1)
    assert (needs(shop), shop.store.list("event:")) == ([], [])


@pytest.mark.parametrize("again", ["continue", "await restart(turn + 1)"])
@virtual
async def test_an_event_that_a_person_has_passed_over_holds_no_later_timeout(shop, again):
    wait = "try: await receive('paid', int, timeout=60)\n    except TimeoutError: await pay('late')"
    shop.start(f"for _ in range(3 - turn):\n    {wait}\n    {again}\nreturn 'done'")
    await shop.handle.send("paid", "soon")
    await shop.work(500)
    assert shop.world.effects == ""
    shop.retry()
    await shop.work(500)
    assert result(shop) == "done"


@virtual
async def test_a_skipped_event_is_a_need_although_a_good_one_followed(shop):
    shop.start(CHECKOUT)
    await shop.handle.send("paid", 25.5)
    await shop.handle.send("paid", 10)
    await shop.work()
    assert (result(shop), [kind for kind, _ in needs(shop)]) == (10, ["event"])
    assert [dismiss_unreceived(shop.tasks, shop.task_id) for _ in range(2)] == [True, False]
    assert (result(shop), needs(shop)) == (10, [])


@virtual
async def test_workflows_that_are_held_for_one_cause_are_one_group(shop):
    shop.start(booking("await book('a')\nchrage()"))
    shop.module.job.submit()
    async with shop.module.app.workers():
        await asyncio.sleep(100)
        assert [count for _, count in StoreView(shop.store).groups()] == [2]


@virtual
async def test_the_need_of_a_failed_task_ends_when_its_retry_receives_the_event(shop):
    shop.start("raise ValueError('no')")
    await shop.handle.send("paid", 10)
    await shop.work()
    assert [kind for kind, _ in needs(shop)] == ["failed", "event"]
    shop.edit("return await receive('paid')")
    shop.retry()
    await shop.work()
    assert (result(shop), needs(shop)) == (10, [])


MONTHS = booking("await book(str(turn))\nif turn < 2: await restart(turn + 1)")


@pytest.mark.parametrize(("choice", "undone"), [("commit", "back:2=3"), ("carry", "back:2=3 back:1=2 back:0=1")])
@virtual
async def test_a_restart_that_owes_compensations_waits_for_a_choice(shop, choice, undone):
    shop.start(MONTHS)
    why, kinds = await why_while_working(shop, 100)
    assert why.startswith("Is held, as it calls restart() while it owes compensations: back. Deploy it with `on_rest")
    assert (shop.world.effects, kinds) == ("book:0", ["stuck"])
    shop.edit(MONTHS, f"on_restart={choice!r}")
    await shop.work(100)
    shop.cancel()
    await shop.work(100)
    assert shop.world.effects == f"book:0 book:1 book:2 {undone}"


@virtual
async def test_carried_compensations_stay_owed_until_a_commit(shop):
    text = booking("if turn == 0: await book('a')\nawait receive('next')\nawait restart(turn + 1)")
    shop.start(text, "on_restart='carry'")
    await shop.handle.send("next")
    await shop.work(100)
    shop.edit(text)
    await shop.handle.send("next")
    assert (await why_while_working(shop, 100))[0].startswith("Is held, as it calls restart()")
    shop.cancel()
    await shop.work(100)
    assert shop.world.effects == "book:a back:a=1"


def test_on_restart_is_applied_or_refused():
    async def job() -> None: ...

    with pytest.raises(ValueError, match='on_restart must be "commit" or "carry"'):
        App("memory").workflow(on_restart="keep")(job)
    with pytest.raises(TypeError, match="on_restart is for a workflow"):
        App("memory").task(on_restart="commit")(job)


STEPS = """
@app.step(retries=1)
async def ship():
    {}
    await world.do("ship")
@app.task
async def send():
    {}
    await world.do("ship")
"""
BRANCH = """\
async def branch():
    {}
    await ship()
async with asyncio.TaskGroup() as group: group.create_task(branch())"""
# The body, and the wrong line in its place `{}` or else in the step and the subtask.
SLIPS = {
    "a name in the body": ("{}\nawait ship()", "chrage()"),
    "an attribute in the body": ("{}\nawait ship()", "None.total"),
    "a wrong call of a step": ("{}\nawait ship()", "await ship(1)"),
    "a branch": (BRANCH, "None.total"),
    "a name in a step": ("await ship()", "chrage()"),
    "an import in a step": ("await ship()", "import no_such_module"),
    "a name in a subtask": ("await send.submit()", "chrage()"),
}


def trip(body, line):
    inner = "pass" if "{}" in body else line
    return booking(f"await book('a')\n{body.format(line)}\nreturn 'done'", STEPS.format(inner, inner))


@pytest.mark.parametrize("options", ["", "retries=2"])
@pytest.mark.parametrize("slip", SLIPS)
@virtual
async def test_a_slip_undoes_nothing_and_a_fix_lets_the_workflow_go_on(shop, slip, options):
    body, line = SLIPS[slip]
    shop.start(trip(body, line), options)
    why, kinds = await why_while_working(shop, 100)
    assert (why.startswith("Is held, as an error in its code would undo finished work: "), "stuck" in kinds) == (
        True,
        True,
    )
    shop.edit(trip(body, "pass"), options)
    await shop.work(100)
    assert (result(shop), shop.world.effects) == ("done", "book:a ship")


@pytest.mark.parametrize("slip", ["a name in the body", "a name in a step"])
@virtual
async def test_a_held_slip_is_held_again_after_a_retry_and_compensated_after_a_cancel(shop, slip):
    shop.start(trip(*SLIPS[slip]))
    await shop.work(100)
    shop.retry()
    assert (await why_while_working(shop, 100))[0].startswith("Is held")
    shop.cancel()
    await shop.work(100)
    assert shop.world.effects == "book:a back:a=1"


FAILURES = {
    "bad data in a step": ("await ship()", "None.total"),
    "a deliberate error": ("raise ValueError('no visa')", "pass"),
    "giving up after a slip": ("try: chrage()\nexcept NameError as error: raise GiveUp('no') from error", "pass"),
}


@pytest.mark.parametrize("failure", FAILURES)
@virtual
async def test_any_other_failure_is_compensated(shop, failure):
    shop.start(trip(*FAILURES[failure]))
    await shop.work(100)
    assert (shop.state, shop.world.effects) == ("failed", "book:a back:a=1")


@virtual
async def test_a_slip_fails_a_workflow_that_owes_nothing(shop):
    shop.start("await pay('a')\nchrage()")
    await shop.work(100)
    assert shop.state == "failed"


def test_the_call_has_one_key():
    with pytest.raises(AttributeError, match="no attribute 'idempotency_key'; use once_key"):
        _ = ToolCall("pay", "agent", "1").idempotency_key
