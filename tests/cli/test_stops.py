"""A stop in `converge why`, `task`, `alerts` and `doctor`, and its answer with `converge retry`."""

import asyncio
import json
import re
import shlex
from itertools import count
from unittest.mock import patch

import pytest

from converge.app import App, TaskFailed, current_call, receive
from converge.coordination._tasks.ends.retries import Retries
from converge.coordination.errors import InvalidTransition
from converge.extensions.storage.sqlite import SQLiteStore
from converge.inspection import StoreView, current_user
from converge.ops import Operator
from tests.core.app.workflows.paying import Bank


class Shop:
    """`sell` pays the orders A and B, fails, and then stops before it pays B with another invoice."""

    def __init__(self, store):
        self.app = app = App(store=store)
        self.bank = bank = Bank()
        invoices = count(1)

        @app.step
        async def new_invoice() -> int:
            return next(invoices)

        @app.step
        async def charge(order: str, invoice: int) -> None:
            bank.book(order)

        @app.workflow
        async def checkout() -> None:
            invoice = await new_invoice()
            for order in ["<b>A", "B"] if invoice == 1 else ["B"]:
                await charge(order, invoice)

        @app.task(retries=1, backoff=0)
        async def sell() -> None:
            await checkout.submit()
            assert len(bank.keys) > 2

        self.sell = sell

    async def run_until_stop(self):
        """Return the handle of `sell`, and the id of the task that has stopped. Workers have to run."""
        handle = await self.sell.submit().stored()
        async with asyncio.timeout(60):
            while "stopped" not in (view := StoreView(self.app.tasks.store)).sentence(view.task(handle.id)):  # noqa: ASYNC110
                await asyncio.sleep(0.02)
        return handle, view.stops(handle.id)[0]["task_id"]


class Basket:
    """`sell` pays for goods and shipping, fails, and stops before each as it pays other amounts."""

    def __init__(self, store):
        self.app = app = App(store=store)
        self.bank = bank = Bank()

        @app.step
        async def charge(item: str, euros: int) -> None:
            bank.book(item, euros)

        @app.workflow
        async def checkout(extra: int) -> None:
            await charge("goods", 50 + extra)
            await charge("shipping", 7 + extra)

        @app.task(retries=1, backoff=0)
        async def sell() -> None:
            await checkout.submit(current_call().epoch - 1)
            assert current_call().epoch > 1

        self.sell = sell

    async def stop_before(self, task_id, item):
        """Return the question about `item`, once the task that asks it is parked. Workers have to run."""
        async with asyncio.timeout(60):
            while True:
                view = StoreView(self.app.tasks.store)
                for stop in view.stops(task_id):
                    if item in stop["call"] and view.task(stop["task_id"]).state == "pending":
                        return stop
                await asyncio.sleep(0.02)


GOODS_REPEAT = "charge(item='goods', euros=51) repeats charge(item='goods', euros=50)"


def printed_command(text, option):
    return shlex.split(re.search(rf"converge (retry {option} [^`\n]*)", text)[1])


@pytest.fixture
def shop(tmp_path, monkeypatch):
    monkeypatch.setenv("CONVERGE_STORE", "sqlite:run.db")
    with SQLiteStore(tmp_path / "run.db") as store:
        yield Shop(store)


async def test_why_shows_the_calls_side_by_side_and_the_alerts_lead_there_without_arguments(converge, shop):
    async with shop.app.workers():
        handle, stopped_id = await shop.run_until_stop()
        question_id = StoreView(shop.app.tasks.store).stops(handle.id)[0]["id"]
        for command in ("why", "task"):
            for task_id in (handle.id, stopped_id):
                out = converge(command, task_id).out
                assert "has stopped, because its call of charge may repeat an earlier payment" in out.lower()
                assert (
                    "  now:       charge(order='B', invoice=2)\n  earlier 1: charge(order='B', invoice=1) in task"
                    in out
                )
                assert "  earlier 2: charge(order='<b>A', invoice=1) in task" in out
                assert f"converge retry --same --question {question_id} {stopped_id[:8]}\n" in out
        explained = json.loads(converge("why", stopped_id, "--json").out)
        assert (explained["why_code"], explained["stops"][0]["task_id"]) == ("stopped", stopped_id)

        (need,) = json.loads(converge("alerts", "--json").out)
        question = "is its call of charge the same as an earlier call of charge, or a new payment?"
        question += f" That is question {question_id}."
        assert (need["kind"], need["text"]) == ("payment", f"checkout has 1 task stopped: {question}")
        assert "See `converge why " in converge("alerts").out
        assert question in " ".join(converge("doctor").out.split())


async def test_a_stop_is_a_need_however_many_tasks_sleep(converge, shop):
    async with shop.app.workers():
        await shop.run_until_stop()
        handles = [shop.sell.options(delay=3_600).submit() for _ in range(300)]
        await handles[-1].stored()
        view = StoreView(shop.app.tasks.store, open_limit=100)
        assert not view.has_all_open
        assert [(need.kind, need.count) for need in view.needs()] == [("payment", 1)]


@pytest.mark.parametrize(("answer", "repeated"), [(["--same"], 1), (["--same-as", "2"], 0), (["--new"], 2)])
async def test_retry_answers_for_the_stopped_task_or_its_caller(converge, shop, answer, repeated):
    async with shop.app.workers():
        handle, stopped_id = await shop.run_until_stop()
        task_id = stopped_id if repeated else handle.id
        done = converge("retry", task_id, *answer, "--reason", "checked")
        assert (done.code, done.out) == (0, f"{task_id}\n")
        await handle
    assert shop.bank.keys.index(shop.bank.keys[2]) == repeated
    assert "checked" in converge("audit").out
    assert json.loads(converge("alerts", "--json").out) == []


async def test_retry_refuses_what_is_no_answer(converge, shop):
    async with shop.app.workers():
        handle, stopped_id = await shop.run_until_stop()
        (stop,) = StoreView(shop.app.tasks.store).stops(handle.id)
        for options, text in [
            ([], "add --same or --new"),
            (["--same-as", "3"], "choose an earlier payment from 1 to 2, not 3"),
            (["--same", "--new"], "choose one of"),
            (["--new", "--fresh"], "choose one of"),
            (["--question", stop["id"]], "is about a payment; add --same or --new"),
            (["--new", "--question", "12345678"], "does not ask question 12345678, or no longer"),
            (["--new", "--question", "12345678", handle.id], "--question takes the id of one task"),
        ]:
            done = converge("retry", stopped_id, *options)
            assert done.code != 0
            assert text in done.err
        assert converge("retry", stopped_id, "--new").code == 0
        await handle
    assert "This was already answered by " in converge("retry", handle.id, "--new").err
    assert converge("forget", handle.id).code == 0
    assert shop.app.tasks.store.list("memo:") == []


async def test_a_late_answer_is_refused_and_does_not_meet_the_next_question(converge, shop):
    basket = Basket(shop.app.tasks.store)
    async with basket.app.workers():
        handle = await basket.sell.submit().stored()
        goods = await basket.stop_before(handle.id, "goods")
        shown = converge("why", handle.id).out
        Operator(basket.app.tasks.store, user="ann").answer_stop(handle.id, same_as=1)
        await basket.stop_before(handle.id, "shipping")

        for option in ("--new", "--same"):
            late = converge(*printed_command(shown, option))
            assert (late.code, late.err) == (1, f"Error: This was already answered by ann: {GOODS_REPEAT}\n")
        for task_id in (handle.id, goods["task_id"]):
            unnamed = converge("retry", task_id, "--same")
            assert unnamed.code == 1
            assert "answered by ann. It now asks whether charge(item='shipping', euros=8) repeats" in unnamed.err
        assert converge(*printed_command(unnamed.err, "--same")).code == 0
        await handle
    assert basket.bank.balances == {"goods": 50, "shipping": 7}

    for command in (["audit"], ["audit", "--json"], ["task", handle.id], ["task", goods["task_id"]]):
        out = converge(*command).out
        assert GOODS_REPEAT in out
        assert "charge(item='shipping', euros=8) repeats charge(item='shipping', euros=7)" in out
    assert re.search(r"answered +ann +charge", out)
    # The audit trail never expires, so the arguments have to go with their task.
    assert converge("forget", handle.id).code == 0
    assert "euros" not in converge("audit").out
    assert f"--same-as 1 --question {goods['id']}" in converge("audit").out


@pytest.mark.parametrize("by_selector", [False, True])
async def test_retry_asks_about_a_step_in_except_until_it_gets_same(converge, shop, by_selector):
    @shop.app.step
    async def pay() -> None:
        shop.bank.book("A")

    @shop.app.step
    async def alert(text: str) -> None:
        alerts.append(text)

    @shop.app.workflow
    async def order() -> None:
        await pay()
        try:
            assert alerts
        except AssertionError:
            await alert("it has failed")
            raise

    alerts = []
    async with shop.app.workers():
        handle = order.submit()
        await asyncio.gather(handle, return_exceptions=True)
        which = ["--name", "order", "--yes"] if by_selector else [handle.id]
        refused = converge("retry", *which)
        assert refused.code == 1
        assert "alert ran after a failure, and may have taken back pay" in refused.err
        assert converge("retry", *which, "--same").code == 0
        await order.handle(f"{handle.id}~2")
    assert len(shop.bank.keys) == 1


async def test_a_late_release_does_not_end_the_next_hold(converge, shop):
    @shop.app.workflow
    async def collect() -> list[str]:
        missed = []
        for name in ("deposit", "rest"):
            try:
                await receive(name, int, timeout=0.01)
            except TimeoutError:
                missed.append(name)
        return missed

    async def why_held_for(name):
        async with asyncio.timeout(60):
            while f"does not fit: {name!r}" not in (why := converge("why", handle.id).out):  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        return why

    handle = await collect.submit().stored()
    for name in ("deposit", "rest"):
        await handle.send(name, "no number")
    async with shop.app.workers():
        first = printed_command(await why_held_for("deposit"), "--question")
        shop.app.tasks.requeue(handle.id, by="ann")
        second = printed_command(await why_held_for("rest"), "--question")

        late = converge(*first)
        assert (late.code, "This was already answered by ann" in late.err) == (1, True)
        unnamed = converge("retry", handle.id)
        assert (unnamed.code, printed_command(unnamed.err, "--question")[:3]) == (1, second[:3])
        assert "does not fit: 'rest'" in converge("why", handle.id).out
        assert converge(*second).code == 0
        assert await handle == ["deposit", "rest"]
    assert "This was already answered by " in converge(*second).err


class Trip:
    """`travel` pays for two nights, fails to send the tickets, and refunds the second night in `except`."""

    def __init__(self, store):
        self.app = app = App(store=store)
        self.bank = bank = Bank()
        self.is_mail_down = True

        @app.step
        async def plan() -> None: ...

        @app.step
        async def charge(night: str) -> None:
            bank.book(night)

        @app.step
        async def refund(night: str) -> None:
            bank.book(night, -10)

        @app.step
        async def send_tickets() -> None:
            assert not self.is_mail_down

        @app.workflow
        async def travel() -> None:
            await plan()
            await charge("first")
            await charge("second")
            try:
                await send_tickets()
            except TaskFailed:
                await refund("second")
                raise

        self.travel = travel

    async def fail(self):
        """Return the id of a task that asks whether a step was taken back. Workers have to run."""
        with pytest.raises(TaskFailed):
            await (handle := self.travel.submit())
        self.is_mail_down = False
        return handle.id


REDO = ["--same", "--redo", "charge:2", "--yes"]


@pytest.mark.parametrize(("first", "second_night"), [(["--same"], 0), (REDO, 10)], ids=["same", "redo"])
async def test_the_question_about_a_refund_takes_one_answer(converge, shop, first, second_night):
    trip = Trip(shop.app.tasks.store)
    async with trip.app.workers():
        task_id = await trip.fail()
        assert converge("retry", task_id, *first).code == 0
        for late in (["--same"], REDO):
            done = converge("retry", task_id, *late)
            assert (done.code, f"This was already answered by {current_user()}: " in done.err) == (1, True)
        await trip.travel.handle(f"{task_id}~2")
    assert trip.bank.balances == {"first": 10, "second": second_night}


@pytest.mark.parametrize(
    ("first", "other", "second_night"), [([], ["charge:2"], 0), (["charge:2"], [], 10)], ids=["same", "redo"]
)
async def test_an_answer_about_a_refund_shuts_out_another_before_its_retry_is_stored(shop, first, other, second_night):
    trip = Trip(shop.app.tasks.store)
    async with trip.app.workers():
        task_id = await trip.fail()
        with patch.object(Retries, "_submit_retries", side_effect=KeyboardInterrupt), pytest.raises(KeyboardInterrupt):
            trip.app.tasks.requeue(task_id, same=True, redo=first, by="ann")
        with pytest.raises(InvalidTransition, match="This was already answered by ann"):
            trip.app.tasks.requeue(task_id, same=True, redo=other, by="bob")
        await trip.travel.handle(trip.app.tasks.requeue(task_id, same=True, redo=first, by="ann"))
    assert trip.bank.balances == {"first": 10, "second": second_night}


async def test_the_answer_for_a_parent_does_not_meet_a_later_question_of_its_subtask(shop):
    trip = Trip(shop.app.tasks.store)

    @trip.app.workflow
    async def holiday() -> None:
        await trip.travel.submit()

    tasks = trip.app.tasks
    async with trip.app.workers():
        with pytest.raises(TaskFailed):
            await (parent := holiday.submit())
        (subtask,) = [task for task in tasks.list_tasks() if task.objective == "travel"]
        retry_id = tasks.requeue(subtask.id, redo=["charge:2"])
        with pytest.raises(TaskFailed):
            await trip.travel.handle(retry_id)
        with pytest.raises(InvalidTransition, match=f"task {retry_id} is not resumed, as refund ran after a failure"):
            tasks.requeue(parent.id, same=True)
