"""The keys that subscribers get if their publisher starts over."""

import asyncio
from itertools import count

import pytest

from converge.app import App, Retry
from converge.coordination.errors import InvalidTransition
from converge.coordination.retention import Retention, Sweeper
from tests.core.app.workflows.paying import NEW, SAME, Bank, run_and_answer

pytestmark = pytest.mark.usefixtures("converge_sandbox")
AGAIN = {"retries": 1, "backoff": 0}


class Shop:
    def __init__(self):
        self.app = App()
        self.bank = Bank()
        self.orders = self.app.topic("orders", str)
        self.runs = count()
        self.seen = []

        @self.orders.subscribe(each="deployment")
        async def invoice(order: str) -> None:
            self.bank.book(order)

        @self.orders.subscribe(each="deployment")
        async def log(order: str) -> None:
            self.seen.append(order)

    async def publish(self, *scripts, error=ConnectionError):
        """Publish the letters of the next script, and raise unless it is the last."""
        run = next(self.runs)
        for order in scripts[run]:
            await self.orders.publish(order)
        await asyncio.sleep(1)
        if run + 1 < len(scripts):
            raise error


@pytest.fixture
def shop(converge_sandbox):
    return Shop()


def in_a_task(shop, work):
    return shop.app.task(**AGAIN, name="place")(work)


def in_a_step_of(kind):
    def define(shop, work):
        step = shop.app.step(retries=1, backoff=30, name="place")(work)

        async def caller() -> None:
            await step()

        return getattr(shop.app, kind)(caller)

    return define


def in_a_subtask(shop, work):
    subtask = shop.app.task(name="place")(work)

    @shop.app.task(**AGAIN)
    async def caller() -> None:
        await subtask.submit()

    return caller


def in_a_step_of_a_callee(shop, work):
    step = shop.app.step(name="place")(work)

    @shop.app.workflow
    async def callee() -> None:
        await step()

    @shop.app.task(**AGAIN)
    async def caller() -> None:
        await callee.submit()

    return caller


PLACES = [in_a_task, in_a_step_of("workflow"), in_a_step_of("task"), in_a_subtask, in_a_step_of_a_callee]


@pytest.mark.parametrize("place", PLACES)
def test_after_an_error_an_equal_event_keeps_its_key(shop, place):
    async def work() -> None:
        await shop.publish("AAB", "ABAC")

    run_and_answer(shop.app, place(shop, work).submit, [])
    assert shop.bank.balances == {"A": 20, "B": 10, "C": 10}
    assert len(shop.bank.keys) == 7


@pytest.mark.parametrize("place", PLACES[:3])
def test_after_retry_an_equal_event_stops_wherever_it_is_published(shop, place):
    async def work() -> None:
        await shop.publish("A", "A", error=Retry(after=1))

    (stop,) = run_and_answer(shop.app, place(shop, work).submit, [NEW])
    assert "put an id into the event" in stop["reason"]
    assert shop.bank.balances == {"A": 20}


def test_an_equal_event_stops_if_retry_has_followed_the_error(shop):
    @shop.app.task(**AGAIN)
    async def place() -> None:
        await shop.publish("A", "", "A", error=Retry(after=1) if shop.seen else ConnectionError)

    run_and_answer(shop.app, place.submit, [NEW])
    assert shop.bank.balances == {"A": 20}


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("answer", [SAME, NEW])
def test_after_an_error_another_event_stops_its_subscriber_when_that_reads_its_key(shop, place, answer):
    async def work() -> None:
        await shop.publish("A", "B")

    (stop,) = run_and_answer(shop.app, place(shop, work).submit, [answer])
    assert (stop["call"], stop["earlier"][0]["call"]) == (
        "orders/invoice(event='B')",
        "orders/invoice(event='A')",
    )
    assert sum(shop.bank.balances.values()) == (10 if answer == SAME else 20)
    assert shop.seen == ["A", "B"]


@pytest.mark.parametrize(("second", "answers"), [("AB", []), ("BAC", []), ("CAB", [NEW])])
def test_after_a_crash_an_equal_event_keeps_its_key(shop, second, answers):
    @shop.app.task
    async def place() -> None:
        run = next(shop.runs)
        for order in ("AB", second)[run]:
            await shop.orders.publish(order)
        await asyncio.sleep(0 if run else 3_600)

    async def interrupted():
        handle = place.submit()
        await asyncio.sleep(5)
        return handle

    handle = shop.app.run(interrupted())
    run_and_answer(shop.app, lambda: place.handle(handle.id), answers)
    assert shop.bank.balances == dict.fromkeys(second, 10)
    assert len(shop.bank.keys) == 2 + len(second)


@pytest.mark.parametrize(("rounds", "answers"), [("ABC", []), ("ABA", [NEW])])
def test_after_retry_only_an_equal_event_stops(shop, rounds, answers):
    @shop.app.task
    async def place() -> None:
        await shop.publish(*rounds, error=Retry(after=1))

    run_and_answer(shop.app, place.submit, answers)
    assert sum(shop.bank.balances.values()) == 30


def test_one_answer_for_the_publisher_settles_all_its_equal_events(shop):
    @shop.app.task(**AGAIN)
    async def place() -> None:
        await shop.publish("ABC", "ABC", error=Retry(after=1))

    async def main():
        await (handle := place.submit())
        assert len(shop.app.tasks.answer_stop(handle.id, same_as=1)) == 3
        await asyncio.sleep(5)

    shop.app.run(main())
    assert (len(shop.bank.keys), shop.bank.balances) == (6, dict.fromkeys("ABC", 10))


def test_one_answer_is_refused_for_events_that_need_several(shop):
    @shop.app.task(**AGAIN)
    async def place() -> None:
        await shop.publish("AB", "CD")

    async def main():
        await (handle := place.submit())
        with pytest.raises(InvalidTransition, match=r"2 subtasks of task .* have stopped, so answer for each"):
            shop.app.tasks.answer_stop(handle.id, same_as=SAME)

    shop.app.run(main())
    assert len(shop.bank.keys) == 2


def test_one_answer_is_refused_for_the_events_of_several_rounds(shop):
    @shop.app.task
    async def place() -> None:
        await shop.publish("AB", "A", "B", error=Retry(after=1))

    async def main():
        await (handle := place.submit())
        with pytest.raises(InvalidTransition, match=r"2 subtasks of task .* have stopped, so answer for each"):
            shop.app.tasks.answer_stop(handle.id, same_as=NEW)

    shop.app.run(main())
    assert len(shop.bank.keys) == 2


@pytest.mark.parametrize(
    ("second", "answers", "paid"),
    [
        ("A", [], {"A": 10}),
        ("AAB", [], {"A": 20, "B": 10}),
        ("B", [SAME], {"A": 10}),
        ("B", [NEW], {"A": 10, "B": 10}),
    ],
)
def test_the_next_try_of_a_subscriber_on_each_machine_stops_only_for_another_event(shop, second, answers, paid):
    requests = shop.app.topic("requests", int)

    @requests.subscribe(each="machine")
    async def place(request: int) -> None:
        await shop.publish("A", second)

    @shop.app.task
    async def request() -> None:
        await requests.publish(1)
        await asyncio.sleep(120)

    run_and_answer(shop.app, request.submit, answers)
    assert shop.bank.balances == paid


def test_a_workflow_publishes_once_in_its_replays_and_when_it_runs_anew(shop):
    @shop.app.workflow(**AGAIN)
    async def place() -> None:
        await shop.orders.publish("A")
        if next(shop.runs) == 0:
            raise ConnectionError

    @shop.app.task(**AGAIN)
    async def caller() -> None:
        await place.submit()
        if next(shop.runs) == 2:
            raise ConnectionError

    run_and_answer(shop.app, caller.submit)
    assert (next(shop.runs), shop.seen) == (5, ["A"])


def test_the_event_outlasts_a_cancel_of_its_publisher(shop):
    slow = shop.app.topic("slow", str)

    @slow.subscribe(each="deployment")
    async def bill_slowly(order: str) -> None:
        await asyncio.sleep(60)
        shop.bank.book(order)

    @shop.app.task
    async def place() -> None:
        await slow.publish("A")
        await asyncio.sleep(3_600)

    async def main():
        handle = place.submit()
        await asyncio.sleep(5)
        handle.cancel()
        await asyncio.sleep(120)

    shop.app.run(main())
    assert shop.bank.balances == {"A": 10}


def test_retention_deletes_the_events_of_a_publisher_that_still_runs(shop):
    @shop.app.task
    async def place() -> None:
        await shop.orders.publish("A")
        await asyncio.sleep(3_600)

    async def main():
        handle = place.submit()
        await asyncio.sleep(60)
        sweeper = Sweeper(shop.app.tasks.store, Retention(completed_tasks_sec=10))
        while sweeper.step():
            pass
        await asyncio.sleep(900)
        return handle.id, [task.id for task in shop.app.tasks.list_tasks()]

    publisher_id, left = shop.app.run(main())
    assert (shop.seen, left) == (["A"], [publisher_id])
