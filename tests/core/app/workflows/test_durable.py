"""Durable tasks, task trees and the options of a call, through `converge.app` in virtual time."""

import asyncio
import gc
import time
import uuid
import weakref
from datetime import timedelta

import pytest

from converge.app import App, GiveUp, Member, NotStored, TaskFailed, Worker, current_journal, receive, sleep
from converge.app._workflows.identity import call_identity
from converge.coordination._journal import JournalLog, read_calls
from converge.coordination.approvals import Approvals
from converge.coordination.errors import ClaimLost, UnknownTask
from converge.core.decisions import InvokeTool
from converge.core.task import TaskState
from converge.core.tools import current_call, tool
from converge.extensions.storage.memory import MemoryStore
from tests.core.app.workflows.running import finish, virtual, work

pytestmark = pytest.mark.quick


@pytest.fixture
def app():
    return App(MemoryStore())


@pytest.fixture
def paid():
    return []


@pytest.fixture
def pay(app, paid):
    @app.step
    async def pay(order: str) -> int:
        paid.append(order)
        return len(paid)

    return pay


def state(app, handle):
    return app.tasks.get_task(handle.id).state


@pytest.mark.guarantee("A workflow repeats no finished")
@virtual
async def test_deploys_repeat_no_finished_call_start_no_cleanup_and_use_up_no_attempt(app, pay, paid):
    @app.task
    async def child() -> str:
        paid.append("child")
        return "c"

    @app.agent
    async def clerk() -> int:
        paid.append("clerk")
        return len(paid)

    @app.workflow
    async def job() -> list:
        try:
            found = [await pay("a"), await pay("a"), await child.submit()]
            found += sorted(await asyncio.gather(clerk.ask(), clerk.ask()))
            await asyncio.sleep(5)
        finally:
            await pay("cleanup")
        return found

    handle = job.submit()
    for _ in range(22):
        await work(app, 0.3)
    assert await finish(app, handle) == [1, 2, "c", 4, 5]
    assert paid == ["a", "a", "child", "clerk", "clerk", "cleanup"]


async def test_many_branches_on_a_real_event_loop_are_not_taken_for_a_stop(app, pay, paid):
    async def busy():
        for number in range(500):
            await pay(str(number))

    @app.workflow
    async def job() -> None:
        await asyncio.gather(sleep("beside it", 0.1), busy())

    await finish(app, job.submit())
    assert len(paid) == 500


@virtual
async def test_two_branches_may_make_equal_calls_but_not_with_one_key(app, pay):
    async def branch(key):
        return await (pay.options(key=key) if key else pay)("same")

    @app.workflow
    async def job(keys: list) -> list:
        return await asyncio.gather(*map(branch, keys), return_exceptions=True)

    assert await finish(app, job.submit(["a", "b"])) == [1, 2]
    assert await finish(app, job.submit([None, None])) == [3, 4]
    with pytest.raises(TaskFailed, match=r"two branches .* step 'pay' with the same key.* give each a key of its own"):
        await finish(app, job.submit(["a", "a"]))


@pytest.mark.parametrize("seconds", [0, 5], ids=["finished", "in flight"])
@pytest.mark.parametrize("kind", ["step", "task"])
@virtual
async def test_a_replay_with_other_arguments_fails_instead_of_paying_twice(app, seconds, kind):
    keys = set()

    async def charge(reference: str) -> None:
        keys.add(current_call().once_key)
        await asyncio.sleep(seconds)

    call = app.step(charge) if kind == "step" else app.task(charge).submit

    @app.workflow(retries=3)
    async def job() -> None:
        await call(str(uuid.uuid4()))
        await asyncio.sleep(5)

    handle = job.submit()
    await work(app)
    with pytest.raises(TaskFailed, match="calls charge with other arguments than the task had"):
        await finish(app, handle)
    assert len(keys) == 1


@virtual
async def test_the_order_of_results_and_a_timeout_replay_as_they_happened(app, pay, paid):
    @app.step
    async def fetch(seconds: int) -> int:
        await asyncio.sleep(0 if paid else seconds)
        return seconds

    @app.workflow
    async def job() -> None:
        order = [await each for each in asyncio.as_completed([fetch(3), fetch(1), fetch(2)])]
        try:
            async with asyncio.timeout(1):
                order.append(await fetch(9))
        except TimeoutError:
            order.append("late")
        await pay(str(order))
        await sleep("a while", 10)

    await finish(app, job.submit())
    assert paid == ["[1, 2, 3, 'late']"]


@pytest.mark.parametrize("kind", ["step", "task"])
@virtual
async def test_a_retry_repeats_the_failure_that_escaped_and_replays_the_handled_one(app, pay, paid, kind):
    tried = []

    async def flaky(name: str) -> None:
        tried.append((name, current_call().once_key))
        if tried.count(tried[-1]) == 1:
            raise ValueError(name)

    call = app.step(flaky) if kind == "step" else app.task(flaky).submit

    @app.step(harmless=True)
    async def alert() -> None:
        paid.append("alert")

    @app.workflow(retries=1)
    async def job() -> None:
        with pytest.raises(TaskFailed, match="ValueError: handled"):
            await call("handled")
        try:
            await call("escapes")
        except TaskFailed:
            await alert()
            raise
        await pay("done")

    await finish(app, job.submit())
    assert [name for name, _ in tried] == ["handled", "escapes", "escapes"]
    assert paid == ["alert", "done"]


@pytest.mark.parametrize(("fresh", "payments"), [(False, 1), (True, 2)])
@virtual
async def test_a_task_that_an_operator_retries_resumes_unless_it_is_fresh(app, pay, paid, fresh, payments):
    keys = []

    @app.step
    async def ship() -> None:
        keys.append(current_call().once_key)
        if len(keys) == 1:
            raise GiveUp("no stock")

    @app.workflow(retries=5)
    async def job() -> None:
        await pay("a")
        await ship()

    with pytest.raises(TaskFailed, match=r"^ship failed: no stock$") as failed:
        await finish(app, job.submit())
    copy = app.tasks.requeue(failed.value.task_id, fresh=fresh)
    app.tasks.forget(failed.value.task_id)
    await finish(app, job.handle(copy))
    assert len(paid) == len({*keys}) == payments


@virtual
async def test_waiting_tasks_hold_no_worker_and_wake_on_time(app):
    @app.workflow(concurrency=1)
    async def nap(depth: int) -> None:
        await (nap.submit(depth - 1) if depth else sleep("nap", timedelta(minutes=1)))

    began, handle = time.time(), nap.submit(2)
    async with app.workers():
        await asyncio.sleep(10)
        assert (app.tasks.progress().pending, app.tasks.progress().claimed) == (3, 0)
        assert app.tasks._cache.claims.task_ids() == []
    await finish(app, handle)
    assert 60 <= time.time() - began < 62


@virtual
async def test_a_replay_repeats_no_auction_vote_or_event(app):
    asked = []

    class Fickle(Member):
        def bid(self, item):
            asked.append(item)
            return len(asked)

        def vote(self, question, options):
            asked.append(question)
            return options[len(asked) % 2]

    board = app.pool("board", governance="democratic")
    board.add(app.add("ann", Fickle))
    news = app.topic("news", str)

    @news.subscribe(each="machine")
    async def reader(text: str) -> None:
        asked.append(text)

    @app.workflow
    async def job() -> list:
        sale, choice = await board.auction("GPU"), await board.vote("Sell?", ["yes", "no"])
        await news.publish("sold")
        await sleep("parked", 60)
        return [sale.winner, sale.price, choice]

    async with app.workers():
        assert await job.submit() == ["ann", 1, "yes"]
    assert asked == ["GPU", "Sell?", "sold"]


@virtual
async def test_a_parked_task_is_freed_without_the_garbage_collector(app):
    replays = weakref.WeakSet()

    @app.workflow
    async def nap() -> None:
        replays.add(current_journal()._replay)
        await sleep("nap", timedelta(days=1))

    nap.submit()
    gc.disable()
    try:
        async with app.workers():
            await asyncio.sleep(0.01)
            assert len(replays) == 1
            await asyncio.sleep(10)
            assert not replays
    finally:
        gc.enable()


@virtual
async def test_a_task_is_not_parked_while_a_branch_does_unrecorded_work(app, pay, paid):
    done = asyncio.get_running_loop().create_future()

    async def notify():
        await pay(await done)

    @app.workflow
    async def job() -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(receive("answer"))
            group.create_task(notify())

    async with app.workers():
        handle = job.submit()
        await asyncio.sleep(5)
        assert state(app, handle) is TaskState.ASSIGNED
        done.set_result("asked")
        await asyncio.sleep(1)
        assert (state(app, handle), paid) == (TaskState.PENDING, ["asked"])


@virtual
async def test_events_come_in_order_whether_early_or_late_and_a_timeout_uses_up_none(app, caplog):
    @app.workflow
    async def job() -> list:
        first = await receive("n", int)
        with pytest.raises(TimeoutError, match="no event 'n'"):
            await receive("n", int, timeout=5)
        return [first, await receive("n", int)]

    async with app.workers():
        handle = job.options(delay=2).submit()
        await handle.send("n", 1)
        await asyncio.sleep(1)
        assert app.tasks.get_task(handle.id).attempt == 0
        await asyncio.sleep(10)
        await handle.send("n", "two")
        await job.handle(handle.id).send("n", 2)
        assert await asyncio.wait_for(handle, 1) == [1, 2]
    assert "skips an event 'n'" in caplog.text


@pytest.mark.parametrize("answer", ["approve", "deny", "cancel"])
@virtual
async def test_an_approval_is_asked_once_and_waits_without_a_worker(app, paid, answer):
    @app.step(approval=True)
    async def refund(amount: int) -> None:
        paid.append(amount)

    @app.workflow(retries=2)
    async def job() -> None:
        await asyncio.gather(refund(5), sleep("wakes it meanwhile", 3))

    handle, approvals = job.submit(), Approvals(app.tasks.store)
    await work(app)
    async with app.workers():
        await asyncio.sleep(5)
        (asked,) = approvals.waiting()
        assert (state(app, handle), asked.decision["params"], paid) == (TaskState.PENDING, {"amount": 5}, [])
        handle.cancel() if answer == "cancel" else getattr(approvals, answer)(asked.id, by="ann")
        await asyncio.sleep(1)
    assert state(app, handle).value == {"approve": "completed", "deny": "failed", "cancel": "cancelled"}[answer]
    assert (paid, approvals.waiting(), len(approvals.all())) == ([5] if answer == "approve" else [], [], 1)
    with pytest.raises(GiveUp, match="needs approval"):
        await refund(5)


@pytest.mark.parametrize("durable", [True, False])
@virtual
async def test_cancelling_reaches_all_descendants_but_detached_ones_without_any_worker(app, durable):
    @app.task(durable=durable)
    async def node(depth: int) -> None:
        if depth:
            node.submit(depth - 1)
        if depth == 2:
            node.options(detached=True).submit(0)
        await asyncio.sleep(100)

    root = node.submit(2)
    await work(app)
    root.cancel()
    (left,) = app.tasks.list_tasks(TaskState.PENDING)
    assert (left.parent_id, len(app.tasks.list_tasks(TaskState.CANCELLED))) == (root.id, 3)


@virtual
async def test_a_dead_attempt_loses_the_subtasks_that_it_awaited_or_that_are_submitted_again(app, monkeypatch):
    ran = []
    monkeypatch.setattr(app._client, "abandon", lambda *_: None)  # as in a killed process

    @app.task
    async def child(name: str) -> None:
        await asyncio.sleep(5)
        ran.append(name)

    @app.task
    async def parent() -> None:
        attempt = current_call().epoch
        child.submit("in each attempt")
        if attempt == 1:
            child.submit("only once")
        await child.submit(f"awaited by {attempt}")

    parent.submit()
    await work(app)
    await work(app, 10)
    assert sorted(ran) == ["awaited by 2", "in each attempt", "only once"]
    same = [each for each in app.tasks.list_tasks() if each.inputs == {"name": "in each attempt"}]
    assert (len(same), len({each.constraints["once_key"] for each in same})) == (2, 1)


@virtual
async def test_retention_keeps_what_an_open_parent_needs_and_then_deletes_everything(app):
    @app.task
    async def large() -> str:
        return "x" * 100_000

    @app.workflow
    async def job() -> int:
        return len(await large.submit()) + await receive("go", int)

    async with app.workers():
        handle = job.submit()
        await asyncio.sleep(5)
        assert app.tasks.forget_ended(0) == 0
        await handle.send("go", 1)
        assert await handle == 100_001
        await asyncio.sleep(1)
    assert app.tasks.forget_ended(0) == 2
    assert [key for key in app.tasks.store.list() if key.startswith(("task", "journal", "event", "child"))] == []


@pytest.mark.guarantee("A workflow repeats no finished")
def test_a_replaced_attempt_cannot_record_a_step():
    store = MemoryStore()
    old, new = JournalLog(store, "t"), JournalLog(store, "t")
    assert old.append("t", 1, [("a", {"name": "pay"})])
    new.fence("t", 2)
    assert not old.append("t", 1, [("a", {"result": 1})])
    with pytest.raises(ClaimLost):
        old.fence("t", 1)
    assert read_calls(store, "t") == {"a": {"name": "pay"}}


@virtual
async def test_a_worker_class_uses_the_same_journal(app, pay, paid):
    class Clerk(Worker):
        durable = True

        async def work(self, task):
            number = await current_journal().step("draw", {}, lambda: pay("drawn"))
            await sleep("pause", 5)
            return [number, await pay("after")]

    assert await finish(app, app.add("clerk", Clerk).submit("go")) == [1, 2]
    assert paid == ["drawn", "after"]


@virtual
async def test_the_turns_of_a_session_run_in_order_and_delay_no_other_session(app):
    class Chat(Worker):
        durable, concurrency = True, 10

        async def work(self, task):
            history = [*(await current_journal().load_session() or ()), task.objective]
            await current_journal().save_session(history)
            await sleep("think", task.objective)
            return history

    chat = app.add("chat", Chat).returning(tuple[int, ...])
    turns = [chat.options(session="a", priority=-seconds).submit(seconds) for seconds in (9, 5, 3, 0)]
    async with app.workers():
        assert await asyncio.wait_for(chat.options(session="b").ask(1), 2) == (1,)
        turns[2].cancel()
    assert await finish(app, turns[3]) == (9, 5, 0)


@virtual
async def test_equal_tool_calls_of_a_worker_run_once_each_under_keys_of_their_own(app, paid):
    @tool
    async def charge() -> timedelta:
        paid.append(current_call().once_key)
        return timedelta(days=1)

    class Clerk(Worker):
        durable, tools, needs_approval = True, (charge,), ("InvokeTool:charge",)

        async def work(self, task):
            outcomes = [await current_journal().execute(InvokeTool("charge"), key=key) for key in "abc"]
            return [each.value or each.status for each in outcomes]

    handle, approvals = app.add("clerk", Clerk).submit("go"), Approvals(app.tasks.store)
    for answer in (approvals.approve, approvals.deny, approvals.approve):
        await work(app)
        answer(approvals.waiting()[0].id, by="ann")
    assert await finish(app, handle) == ["P1D", "refused", "P1D"]
    assert len(paid) == len({*paid}) == 2


@virtual
async def test_limits_of_the_journal_and_misuse_are_refused(app, pay, monkeypatch):
    monkeypatch.setattr(call_identity, "MAX_CALLS", 3)

    @app.step
    async def huge() -> bytes:
        return bytes(9 * 2**20)

    cases = {
        "the limit is 8 MiB": huge,
        "can make 3 calls": lambda: pay("a"),
    }

    @app.workflow
    async def job(case: str) -> None:
        for _ in range(4):
            await cases[case]()

    for case in cases:
        with pytest.raises(TaskFailed, match=case):
            await finish(app, job.submit(case))
    with pytest.raises(RuntimeError, match=r"@app\.workflow"):
        sleep("outside", 1)
    with pytest.raises(TypeError, match="async def"):
        app.workflow(lambda: None)


@virtual
async def test_options_set_the_key_priority_and_delay_of_one_call(app):
    ran = []

    @app.task(concurrency=1)
    async def note(tags: set[int]) -> None:
        ran.append(min(tags))

    late = note.options(key="hook", delay=timedelta(seconds=5)).submit({0, 8})
    assert note.options(key="hook", priority=1).submit({8, 0}).id == late.id
    note.submit({2})
    note.options(priority=5).submit({1})
    async with app.workers():
        with pytest.raises((ValueError, NotStored), match="another task"):
            await note.options(key="hook").submit({3}).stored()
        for shared in (late, note.handle(late.id)):
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(shared, 1)
        await late
        with pytest.raises(UnknownTask):
            await note.handle("unknown")
    assert ran == [1, 2, 0]
    with pytest.raises(TypeError, match="Did you mean 'priority'"):
        note.options(priorty=1)
