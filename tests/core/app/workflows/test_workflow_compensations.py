"""Each call that a workflow has begun is compensated, newest first, and only after it has ended."""

import asyncio
import threading

import pytest

from converge.app import App, GiveUp, TaskFailed, current_call
from converge.coordination.approvals import Approvals
from converge.coordination.errors import InvalidTransition
from converge.extensions.storage.memory import MemoryStore
from converge.inspection import StoreView
from converge.runtime._work.job import Attempt
from tests.core.app.workflows import workflow_shop
from tests.core.app.workflows.durable_programs import program, virtual
from tests.core.app.workflows.workflow_shop import booking

shop = workflow_shop.shop
TWO = booking("await book('a')\nawait book('b')")
SUBTASK = "@app.task(compensate=back)\nasync def send(what: str = 's') -> int: return await world.do('send', what)"
SLOW = """
@app.step(compensate=back)
async def slow(what: str) -> int:
    request = asyncio.ensure_future(world.do("slow"))
    while not request.done():
        with contextlib.suppress(asyncio.CancelledError): await asyncio.shield(request)
    return request.result()
"""
HOUR = 3600


@pytest.mark.quick
@pytest.mark.parametrize("ending", ["cancel", "deadline", "failure"])
@virtual
async def test_each_ending_but_a_result_compensates_newest_first(shop, ending):
    shop.start(TWO + "\nawait receive('x', timeout=50)", deadline=20 if ending == "deadline" else None)
    await shop.work()
    if ending == "cancel":
        shop.cancel()
    await shop.work(100)
    assert shop.world.effects == "book:a book:b back:b=2 back:a=1"
    assert "~cleanup is done" in shop.why()
    assert [*map(list, shop.steps())][:2] == [["book", "undone"], ["book", "undone"]]


@pytest.mark.quick
@virtual
async def test_a_workflow_that_completes_is_not_compensated(shop):
    shop.start(TWO)
    await shop.finish()
    await shop.work()
    assert shop.world.effects == "book:a book:b"
    assert shop.tasks.get_task(shop.task_id + "~cleanup") is None


@pytest.mark.quick
@virtual
async def test_a_step_that_a_crash_has_cut_short_is_compensated_with_none(shop):
    shop.world.seconds["book:b"] = 100
    shop.start(TWO)
    await shop.crash()
    shop.cancel()
    await shop.work()
    assert shop.world.effects == "book:a book:b back:b=None back:a=1"


@virtual
async def test_only_the_last_failure_compensates_and_a_retry_redoes_exactly_that(shop):
    shop.world.failures["ship"] = 2
    shop.start(booking("await book('a')\nawait pay()\nreturn await ship()"), "retries=1")
    await shop.work(10)
    assert shop.world.effects == "book:a pay ship ship back:a=1"
    assert shop.steps() == [("book", "undone"), ("pay", "done"), ("ship", "failed"), ("back", "done")]
    shop.retry()
    await shop.finish()
    assert shop.world.effects == "book:a pay ship ship back:a=1 book:a ship"
    assert (len(shop.world.keys_of("book:a")), len(shop.world.keys_of("ship"))) == (2, 1)


@virtual
async def test_a_retry_after_a_deploy_still_has_to_fit_the_steps_that_stay(shop):
    text = booking("await book('a')\nif FIRST: await pay()\nelse: await mail()\nawait receive('x')")
    shop.start(text.replace("FIRST", "True"))
    await shop.work()
    shop.cancel()
    await shop.work()
    shop.edit(text.replace("FIRST", "False"))
    shop.retry()
    await shop.work()
    assert "calls mail where the task had called pay" in shop.why()
    shop.edit(text.replace("FIRST", "not changed('mail')"))
    await shop.work()
    assert shop.world.effects == "book:a pay back:a=1 book:a"


@virtual
async def test_a_failed_compensation_holds_up_no_other_and_is_retried_alone(shop):
    shop.world.failures["back:b=2"] = 1
    shop.start(TWO)
    await shop.work()
    shop.cancel()
    await shop.work()
    assert "Failed: back failed: ConnectionRefusedError" in shop.why("~cleanup")
    with pytest.raises(InvalidTransition, match="~cleanup first"):
        shop.retry()
    shop.tasks.requeue(shop.task_id + "~cleanup")
    await shop.work()
    assert shop.world.effects == "book:a book:b back:b=2 back:a=1 back:b=2"
    assert len(shop.world.keys_of("back:b=2")) == 1


@virtual
async def test_no_crash_of_a_cleanup_loses_a_compensation_or_changes_its_key(shop):
    shop.start(TWO)
    await shop.work()
    shop.cancel()
    for records in await shop.states_after_each_write():
        shop.restart_from(records, shop.file.read_text())
        await shop.work(60)
        assert "~cleanup is done" in shop.why()
    assert {*shop.world.labels} == {"book:a", "book:b", "back:a=1", "back:b=2"}
    assert len({*shop.world.keys}) == 4


@virtual
async def test_a_compensation_may_need_approval(shop):
    shop.start(TWO.replace("@app.step\n", "@app.step(approval=True)\n").replace("\nawait book('b')", ""))
    await shop.work()
    shop.cancel()
    await shop.work()
    assert "Waits for your approval of back(" in shop.why("~cleanup")
    (request,) = Approvals(shop.store).waiting()
    Approvals(shop.store).approve(request.id, by="ann")
    await shop.work()
    assert shop.world.effects == "book:a back:a=1"


@virtual
async def test_compensations_outlast_a_restart_and_then_only_a_fresh_retry_runs(shop):
    shop.start(booking("await book(str(turn))\nif not turn: await restart(1)"), "on_restart='carry'")
    await shop.work()
    shop.cancel()
    await shop.work()
    assert shop.world.effects == "book:0 book:1 back:1=2 back:0=1"
    shop.retry()
    await shop.fail("only `converge retry --fresh`")


@pytest.mark.parametrize("failures", [0, 1])
@virtual
async def test_a_finally_runs_first_and_its_failure_holds_up_no_compensation(shop, failures):
    shop.world.failures["alert"] = failures
    shop.start(booking("try:\n    await book('a')\n    await receive('x')\nfinally:\n    await alert()"))
    await shop.work()
    shop.cancel()
    await shop.work(5)
    assert shop.world.effects == "book:a alert back:a=1"
    assert ("~cleanup failed" if failures else "~cleanup is done") in shop.why()


@virtual
async def test_a_misfit_is_compensated_without_its_function(shop):
    shop.start(TWO)
    await shop.work()
    shop.edit(booking("await mail()"))
    shop.cancel()
    await shop.work()
    assert shop.world.effects == "book:a book:b back:b=2 back:a=1"


@pytest.mark.parametrize("way_out", ["rollback", "accept"])
@virtual
async def test_the_cleanup_of_a_misfit_with_a_finally_waits(shop, way_out):
    text = booking("try:\n    await book('a')\n    pass\n    await receive('x')\nfinally:\n    await alert(); mail")
    shop.start(text)
    await shop.work()
    shop.edit(text.replace("pass", "await mail()"))
    shop.cancel()
    await shop.work(5)
    assert shop.world.effects == "book:a"
    assert "calls mail where the task had called receive('x')" in shop.why("~cleanup")
    if way_out == "rollback":
        shop.edit(text)
    else:
        shop.tasks.requeue(shop.task_id + "~cleanup", changed=True)
    await shop.work(5)
    assert shop.world.effects == "book:a alert back:a=1"


@virtual
async def test_code_without_the_compensation_does_not_fit(shop):
    shop.start(TWO)
    await shop.work()
    shop.edit(TWO.replace("def back", "def release").replace("=back", "=release"))
    shop.cancel()
    await shop.work()
    assert "this code has no step back" in shop.why("~cleanup")


@virtual
async def test_a_waiting_task_moves_from_a_handler_to_a_compensation(shop):
    old = booking("try:\n    await book('a')\n    await receive('x')\nexcept BaseException:\n    await back('a', 0)")
    shop.deploy(program(old.replace("compensate=back", "")))
    shop.task_id = shop.module.job.submit().id
    await shop.work()
    shop.edit(booking("await book('a')\nawait receive('x')"))
    shop.cancel()
    await shop.work(5)
    assert shop.world.effects == "book:a back:a=1"


@virtual
async def test_a_subtask_is_compensated_and_redone_only_through_its_parent(shop):
    shop.start(booking("await send.submit()\nawait book('a')", SUBTASK))
    await shop.work(5)
    shop.cancel()
    await shop.work()
    assert shop.world.effects == "send:s book:a back:a=2 back:s=1"
    shop.retry()
    await shop.finish()
    assert len(shop.world.keys_of("send:s")) == 2


@virtual
async def test_a_subtask_that_was_running_is_compensated_after_its_lease(shop):
    shop.world.seconds["send:s"] = 1000
    shop.start(booking("await send.submit()", SUBTASK))
    async with shop.module.app.workers():
        await asyncio.sleep(5)
        shop.cancel()
        await asyncio.sleep(20)
        assert shop.world.effects == "send:s"
        await asyncio.sleep(10)
    assert shop.world.effects == "send:s back:s=None"


@virtual
async def test_a_subtask_cleans_up_before_its_parent(shop):
    inner = "@app.workflow(compensate=back)\nasync def inner(what: str): await book('in'); await receive('x')"
    shop.world.seconds["back:in=1"] = 10
    shop.start(booking("await inner.submit('out')", inner))
    await shop.work(5)
    shop.cancel()
    await shop.work(30)
    assert shop.world.effects == "book:in back:in=1 back:out=None"
    assert shop.world.times[2] - shop.world.times[1] >= 10


@virtual
async def test_a_step_that_ignores_the_cancel_keeps_its_lease_and_gives_its_result(shop):
    shop.world.seconds["slow"] = 100
    shop.start(booking("await slow('s')", SLOW))
    async with shop.module.app.workers():
        await asyncio.sleep(1)
        shop.cancel()
        await asyncio.sleep(90)
        assert "Waits for the end of slow, which may still run" in shop.why("~cleanup")
        await asyncio.sleep(11)
    assert shop.world.effects == "slow back:s=1"


@virtual
async def test_the_cleanup_waits_for_the_lease_of_a_worker_that_has_died(shop):
    shop.world.seconds["book:a"] = 1000
    shop.start(TWO)
    async with shop.module.app.workers():
        await asyncio.sleep(1)
        records = shop.records()
    shop.store = type(shop.store)()
    shop.store.put_many(records)
    shop.deploy(shop.file.read_text())
    shop.cancel()
    await shop.work(20)
    assert shop.world.effects == "book:a"
    await shop.work(10)
    assert shop.world.effects == "book:a back:a=None"


@pytest.mark.parametrize("ending", ["cancel", "timeout"])
@virtual
async def test_a_short_timeout_of_the_task_does_not_shorten_the_lease_of_its_step(shop, ending):
    shop.world.seconds["slow"] = 100
    shop.start(booking("await slow('s')", SLOW), options="timeout=2")
    async with shop.module.app.workers():
        await asyncio.sleep(1 if ending == "cancel" else 3)
        records = shop.records()
    # From here on the worker is silent: before it has noticed the cancel, or after it has reported its step.
    shop.store = type(shop.store)()
    shop.store.put_many(records)
    shop.deploy(shop.file.read_text())
    if ending == "cancel":
        shop.cancel()
    await shop.work(15)
    assert shop.world.effects == "slow"
    await shop.work(15)
    assert shop.world.effects == "slow back:s=None"


def time_out(attempt):
    """Let the hour of this attempt be over. A short timeout could end it before its step has begun."""
    attempt.context.tasks.begin_in(attempt.agent.id, attempt.task.id, -HOUR)
    attempt.context.tasks.renew_claims(attempt.agent.id)


def is_cleanup_waiting(store, task_id):
    view = StoreView(store)
    cleanup = view.task(f"{task_id}~cleanup")
    return cleanup is not None and "the end of charge, which may still run" in view.sentence(cleanup)


@pytest.mark.guarantee("A workflow runs no step")
@pytest.mark.parametrize("ending", ["cancel", "timeout of the step", "timeout of the task"])
def test_no_undo_overtakes_the_thread_of_its_step(ending):
    store, seen, attempts = MemoryStore(), [], []
    app = App(store=store)
    has_begun, may_end, has_refunded = threading.Event(), threading.Event(), threading.Event()

    @app.step
    async def refund(result: str | None = None) -> None:
        seen.append(f"refund {result}")
        has_refunded.set()

    @app.step(compensate=refund, timeout=0.05 if ending == "timeout of the step" else None)
    def charge() -> str:
        has_begun.set()
        may_end.wait(30)
        seen.append("charged")
        return "payment"

    @app.workflow(timeout=HOUR if ending == "timeout of the task" else None)
    async def order() -> None:
        attempts.append(Attempt.current())
        await charge()

    async def main():
        handle = order.submit()
        assert await asyncio.to_thread(has_begun.wait, 30)
        if ending == "cancel":
            handle.cancel()
        if ending == "timeout of the task":
            time_out(attempts[0])
        async with asyncio.timeout(20):
            while not seen and not is_cleanup_waiting(store, handle.id):  # noqa: ASYNC110  # it is a state of the store
                await asyncio.sleep(0.01)
        await asyncio.sleep(0.05)  # for an undo that does not wait to show itself; one that waits needs no pause
        may_end.set()
        await asyncio.to_thread(has_refunded.wait, 20)

    app.run(main())
    assert seen == ["charged", "refund payment"]


def test_a_compensation_that_could_not_work_is_refused_when_it_is_declared():
    app = App()

    @app.step
    async def release(trip: str, result: int | None) -> None: ...

    @app.step(compensate=release)
    async def book(trip: str) -> int: ...

    @app.step
    async def strict(result: int) -> None: ...

    async def hold(journey: str) -> int: ...

    for options, problem in [
        ({"compensate": release}, "needs 'trip', but gets only these, by name: journey, result"),
        ({"compensate": strict}, "must accept None as its result"),
        ({"compensate": book}, "has a compensation itself"),
        ({"compensate": hold}, "takes a function with @app.step"),
    ]:
        with pytest.raises(TypeError, match=problem):
            app.step(**options)(hold)


@pytest.mark.parametrize(
    ("body", "problem"),
    [
        ("await outer()", "call it from the body of an @app.workflow"),
        ("await send.options(key='k').submit()", "cannot have a key"),
        ("await foreign()", "no step of the app that runs this task"),
    ],
)
@virtual
async def test_a_call_that_could_not_be_compensated_is_refused_before_its_effect(shop, body, problem):
    definitions = """
@app.step
async def outer(): await book('a')
library = App(store)
@library.step
async def take_back(): ...
@library.step(compensate=take_back)
async def foreign(): await world.do('foreign')
"""
    shop.start(booking(body, SUBTASK + definitions))
    await shop.fail(problem)
    assert shop.world.effects == ""


def test_the_sandbox_can_crash_a_workflow_and_its_cleanup_at_each_step(converge_sandbox):
    app, keys = App(), {}

    @app.step
    async def release(what: str) -> None:
        keys.setdefault(current_call().once_key, f"release {what}")

    @app.step(compensate=release)
    async def hold(what: str) -> None:
        keys.setdefault(current_call().once_key, f"hold {what}")

    @app.workflow
    async def trip() -> None:
        await hold("a")
        await hold("b")
        raise GiveUp("no seat")

    async def main():
        with pytest.raises(TaskFailed):
            await trip.submit()
        await asyncio.sleep(100)

    def scenario():
        keys.clear()
        app.run(main())
        assert [*keys.values()] == ["hold a", "hold b", "release b", "release a"]

    converge_sandbox.crash_at_every_step(scenario)


RENAMES = "@app.step\nasync def NAME(): await world.do('note')"


@pytest.mark.parametrize("when", ["before the cleanup", "while the retry books again"])
@virtual
async def test_a_step_that_stays_is_not_repeated_under_a_new_name_by_a_retry(shop, when):
    text = booking("await book('a')\nawait NAME()", RENAMES)
    shop.start(text.replace("NAME", "note"))
    await shop.work()
    shop.cancel()
    if when == "before the cleanup":
        shop.edit(text.replace("NAME", "remark"))
    await shop.work()
    shop.retry()
    shop.world.seconds["book:a"] = 10
    await shop.crash()
    shop.edit(text.replace("NAME", "remark"))
    await shop.work(300)
    assert shop.world.labels.count("note") == 1
    assert "Waits for code that fits it" in shop.why()


@virtual
async def test_a_step_in_finally_is_not_repeated_under_a_new_name_by_a_retry(shop):
    harmless = RENAMES.replace("@app.step", "@app.step(harmless=True)")
    text, options = booking("try: await pay()\nfinally: await NAME()", harmless), "retries=1, backoff=50"
    shop.world.failures["pay"] = 1
    shop.start(text.replace("NAME", "note"), options)
    await shop.work()
    shop.edit(text.replace("NAME", "remark"), options)
    await shop.work(100)
    assert shop.world.effects == "pay note"
    assert "this code has no function note" in shop.why()


@virtual
async def test_compensations_wait_for_the_retries_of_a_finally(shop):
    shop.world.failures["alert"] = 1
    shop.start(booking("await book('a')\ntry: await receive('x')\nfinally: await alert()"), "retries=1")
    await shop.work()
    shop.cancel()
    await shop.work(10)
    assert shop.world.effects == "book:a alert alert back:a=1"


def test_a_script_on_the_memory_store_compensates_before_it_ends(converge_sandbox):
    app, undone = App(), []

    @app.step(retries=1, backoff=5)
    async def undo() -> None:
        undone.append(True)
        if len(undone) == 1:
            raise ConnectionError

    @app.step(compensate=undo)
    async def do() -> None: ...

    @app.workflow
    async def fail() -> None:
        await do()
        raise GiveUp("on purpose")

    with pytest.raises(TaskFailed, match="on purpose"):
        app.run(fail.submit())
    assert undone == [True, True]
