"""A payment in doubt stops its task, which waits with its callers until a person answers."""

import asyncio
import threading
from contextlib import suppress
from itertools import count

import pytest

from converge.app import App, TaskFailed, current_call
from converge.coordination._journal import read_calls
from converge.coordination._payments.stops import Stops
from converge.coordination.errors import InvalidTransition
from converge.extensions.llm import InnerCall
from converge.inspection import StoreView
from tests.core.app.workflows.paying import NEW, SAME, Bank, run_again

pytestmark = pytest.mark.usefixtures("converge_sandbox")
ANSWERS = pytest.mark.parametrize(("answer", "paid"), [(SAME, 10), (NEW, 20)])


class Shop:
    """`new_invoice` gives another number in each run, so that the calls which get it differ."""

    def __init__(self):
        self.app = app = App()
        self.bank = bank = Bank()
        numbers = count(1)

        @app.step
        async def new_invoice() -> int:
            return next(numbers)

        @app.step
        async def charge(order: str, invoice: int) -> None:
            bank.book(order)

        self.new_invoice, self.charge = new_invoice, charge

    def workflow_of(self, pay):
        @self.app.workflow
        async def checkout() -> None:
            await pay(await self.new_invoice())

        return checkout

    def run_twice(self, pay, answers=()):
        return run_again(self.app, self.workflow_of(pay).submit, ConnectionError(), answers=answers)


@pytest.fixture
def shop(converge_sandbox):
    return Shop()


def calls_in(stop):
    return stop["call"], [payment["call"] for payment in stop["earlier"]]


# -- where the payment is


def in_a_step(shop):
    return lambda invoice: shop.charge("A", invoice)


def in_a_plain_step(shop):
    @shop.app.step
    def pay(invoice: int) -> None:
        shop.bank.book("A")

    return pay


def in_a_subtask(shop):
    @shop.app.task
    async def pay(invoice: int) -> None:
        shop.bank.book("A")

    return pay.submit


def in_a_step_of_a_subtask(shop):
    @shop.app.workflow
    async def pay(invoice: int) -> None:
        await shop.charge("A", invoice)

    return pay.submit


def in_the_body_of_a_subtask(shop):
    @shop.app.workflow
    async def pay(invoice: int) -> None:
        shop.bank.book("A")
        await shop.new_invoice()

    return pay.submit


def in_a_subtask_of_a_step(shop):
    submit = in_a_subtask(shop)

    @shop.app.step
    async def order_payment(invoice: int) -> None:
        await submit(invoice)

    return order_payment


def in_an_agent_within_a_step(shop):
    @shop.app.step
    async def ask_clerk(invoice: int) -> None:
        async with InnerCall("refund", {"order": "A"}):
            shop.bank.book("A")

    return ask_clerk


def in_a_subscriber(shop):
    billed = shop.app.topic("billed", int)

    @billed.subscribe(each="deployment")
    async def bill(invoice: int) -> None:
        shop.bank.book("A")

    return billed.publish


PLACES = [
    in_a_step,
    in_a_plain_step,
    in_a_subtask,
    in_a_step_of_a_subtask,
    in_the_body_of_a_subtask,
    in_a_subtask_of_a_step,
    in_an_agent_within_a_step,
    in_a_subscriber,
]


@pytest.mark.guarantee("Until a rerun has repeated")
@ANSWERS
@pytest.mark.parametrize("place", PLACES)
def test_a_payment_in_other_words_stops_and_the_answer_gives_it_its_key(shop, place, answer, paid):
    (stop,) = shop.run_twice(place(shop), answers=[answer])
    assert len(stop["earlier"]) == 1
    assert (len(shop.bank.keys), shop.bank.balances) == (2, {"A": paid})


@pytest.mark.parametrize("place", PLACES)
def test_a_third_wording_asks_again(shop, place):
    checkout = shop.workflow_of(place(shop))
    run_again(shop.app, checkout.submit, ConnectionError(), ConnectionError(), answers=[SAME, SAME])
    assert (len(shop.bank.keys), shop.bank.balances) == (3, {"A": 10})


@ANSWERS
@pytest.mark.parametrize("place", PLACES)
def test_an_answer_holds_for_an_equal_call_in_the_next_run(shop, place, answer, paid):
    pay = place(shop)
    checkout = shop.workflow_of(lambda invoice: pay(min(invoice, 2)))
    run_again(shop.app, checkout.submit, ConnectionError(), ConnectionError(), answers=[answer])
    assert shop.bank.balances == {"A": paid}


@pytest.mark.parametrize("place", [in_a_step, in_a_step_of_a_subtask])
def test_another_function_stops_too(shop, place):
    by_card = place(shop)

    @shop.app.step
    async def transfer(order: str) -> None:
        shop.bank.book(order)

    (stop,) = shop.run_twice(lambda invoice: by_card(invoice) if invoice == 1 else transfer("A"), answers=[SAME])
    assert calls_in(stop) == ("transfer(order='A')", ["charge(order='A', invoice=1)"])
    assert shop.bank.balances == {"A": 10}


@pytest.mark.parametrize("place", [in_a_step, in_a_subtask, in_a_step_of_a_subtask, in_an_agent_within_a_step])
def test_a_callee_with_other_arguments_stops_at_its_first_payment(shop, place):
    pay = place(shop)

    @shop.app.workflow
    async def checkout(invoice: int) -> None:
        await pay(invoice)

    invoices = count(1)
    run_again(shop.app, lambda: checkout.submit(next(invoices)), ConnectionError(), answers=[SAME])
    assert (len(shop.bank.keys), shop.bank.balances) == (2, {"A": 10})


def test_all_callees_with_other_arguments_are_compared(shop):
    @shop.app.workflow
    async def checkout(number: int, run: int) -> None:
        if number == 0:
            await shop.charge("A", run)

    runs = count(1)

    async def work():
        run = next(runs)
        for number in range(30):
            await checkout.submit(number, run)

    run_again(shop.app, work, ConnectionError(), answers=[SAME])
    assert shop.bank.balances == {"A": 10}


def test_a_callee_with_other_arguments_is_new_work_once_the_left_out_one_is_repeated(shop):
    @shop.app.workflow
    async def checkout(order: str) -> None:
        if order.isupper():
            await shop.charge(order, 0)

    scripts = iter(["A", "bAC"])

    async def work():
        for order in next(scripts):
            await checkout.submit(order)

    run_again(shop.app, work, ConnectionError())
    assert shop.bank.balances == {"A": 10, "C": 10}


def test_a_key_that_a_bare_thread_reads_counts_as_read_and_stops(shop, converge_sandbox):
    keys = []

    def read(call):
        with suppress(asyncio.CancelledError):
            keys.append(call.once_key)

    @shop.app.step
    async def pay(invoice: int) -> None:
        thread = threading.Thread(target=read, args=[current_call()])
        thread.start()
        thread.join()

    (stop,) = shop.run_twice(pay, answers=[SAME])
    assert calls_in(stop) == ("pay(invoice=2)", ["pay(invoice=1)"])
    assert keys[0] == keys[1]


# -- the stop


@pytest.mark.guarantee("Until a rerun has repeated")
def test_no_except_block_goes_on_from_a_stop_and_the_callers_wait(shop):
    seen = []

    @shop.app.step
    async def pay(invoice: int) -> None:
        try:
            shop.bank.book("A")
        except Exception:
            seen.append("in the step")

    @shop.app.step
    async def apologize() -> None:
        seen.append("in the body")

    async def pay_or_apologize(invoice):
        try:
            await pay(invoice)
        except BaseException:
            await apologize()

    checkout = shop.workflow_of(pay_or_apologize)

    @shop.app.task(retries=1, backoff=0)
    async def sell() -> None:
        await checkout.submit()
        assert len(shop.bank.keys) == 2

    async def main():
        handle = sell.submit()
        await asyncio.sleep(3_600)
        view = StoreView(shop.app.tasks.store)
        assert "which has stopped, because its call of pay may repeat" in view.sentence(view.task(handle.id))
        (stop,) = view.stops(handle.id)
        with pytest.raises(InvalidTransition, match="add --same or --new"):
            shop.app.tasks.requeue(stop["task_id"])
        assert shop.app.tasks.answer_stop(handle.id, same_as=1) == [stop["task_id"]]
        await handle

    shop.app.run(main())
    assert (seen, shop.bank.balances) == ([], {"A": 10})


def test_a_test_that_gives_no_answer_fails_soon_and_says_so(shop):
    checkout = shop.workflow_of(in_a_step(shop))

    @shop.app.task(retries=1, backoff=0)
    async def sell() -> None:
        await checkout.submit()
        raise ConnectionError

    with pytest.raises(RuntimeError, match=r"answer_stop`; checkout waits for an answer about its call of charge"):
        shop.app.run(sell.submit())


def test_a_step_that_is_known_to_pay_stores_its_arguments_before_a_crash_can_lose_them(shop):
    stored = []

    @shop.app.step
    async def pay(order: str) -> None:
        await asyncio.sleep(1)
        stored.append([call.get("shown") for call in read_calls(shop.app.tasks.store, current_call().task_id).values()])
        shop.bank.book(order)

    @shop.app.workflow
    async def checkout(order: str) -> None:
        await pay(order)

    async def work():
        await checkout.submit("A")
        await checkout.submit("B")

    run_again(shop.app, work)
    assert stored == [[None], ["pay(order='B')"]]


def test_a_step_that_swallows_the_stop_gets_no_outcome(shop):
    results = []

    @shop.app.step
    async def pay(invoice: int) -> str:
        with suppress(BaseException):
            shop.bank.book("A")
            return "paid"
        return "unpaid"

    async def pay_and_note(invoice):
        results.append(await pay(invoice))

    shop.run_twice(pay_and_note, answers=[SAME])
    assert results == ["paid", "paid"]


def test_one_answer_new_releases_a_whole_batch(shop):
    pay = in_a_subtask(shop)
    shop.run_twice(lambda invoice: asyncio.gather(*(pay(100 * invoice + row) for row in range(15))), answers=[NEW])
    assert shop.bank.balances == {"A": 300}


def test_the_most_similar_payment_is_listed_first_and_none_is_given_to_two_calls(shop):
    async def pay(invoice):
        for order in "ABC" if invoice == 1 else "CABD":
            await shop.charge(order, invoice)

    stops = shop.run_twice(pay, answers=[SAME, SAME, SAME])
    listed = ["".join(payment["call"].split("'")[1] for payment in stop["earlier"]) for stop in stops]
    assert listed == ["CAB", "AB", "B"]
    assert shop.bank.balances == dict.fromkeys("ABCD", 10)


def test_a_payment_after_the_repeats_within_a_subtask_needs_no_answer(shop):
    @shop.app.workflow
    async def pay(invoice: int) -> None:
        for order in "AB"[:invoice]:
            await shop.charge(order, invoice)

    shop.run_twice(pay.submit, answers=[SAME])
    assert shop.bank.balances == {"A": 10, "B": 10}


@pytest.mark.parametrize("is_in_step", [False, True])
def test_under_gather_a_new_payment_waits_for_the_branch_that_repeats(shop, is_in_step):
    @shop.app.step
    async def look_up() -> None:
        await asyncio.sleep(100)

    async def slowly():
        await (look_up() if is_in_step else asyncio.sleep(20))
        await shop.charge("A", 0)

    async def pay(invoice):
        async with asyncio.timeout(500):
            await asyncio.gather(slowly(), *[shop.charge("B", 0) for _ in range(invoice - 1)])

    shop.run_twice(pay)
    assert shop.bank.balances == {"A": 10, "B": 10}


def test_a_caller_that_fails_while_it_waits_takes_the_answer_into_its_retry(shop):
    checkout = shop.workflow_of(lambda invoice: shop.charge("A", min(invoice, 2)))

    @shop.app.task(retries=1, backoff=0, timeout=60)
    async def sell() -> None:
        await checkout.submit()
        assert current_call().task_id.endswith("~2")

    async def main():
        handle = sell.submit()
        with pytest.raises(TaskFailed):
            await handle
        await asyncio.sleep(60)
        assert shop.app.tasks.answer_stop(handle.id, same_as=1) == []
        await sell.handle(shop.app.tasks.requeue(handle.id))

    shop.app.run(main())
    assert shop.bank.balances == {"A": 10}


# -- an agent that a task runs itself


def run_clerk(shop, *scripts, answers=()):
    """The n-th run follows the n-th script, or else the last: a capital pays, and another letter looks."""
    runs = count()

    async def work():
        for letter in scripts[min(next(runs), len(scripts) - 1)]:
            async with InnerCall(
                "transfer" if letter == "T" else "refund" if letter.isupper() else "find", {"of": letter}
            ):
                if letter.isupper():
                    shop.bank.book(letter)

    return run_again(shop.app, work, *[ConnectionError()] * (len(scripts) - 1), answers=answers)


@pytest.mark.parametrize("scripts", [["AB"], ["AB", "BA"], ["aAbB", "cABC"], ["a", "A"]])
def test_each_call_of_an_agent_that_a_task_runs_itself_has_its_own_key(shop, scripts):
    run_clerk(shop, *scripts)
    assert shop.bank.balances == {letter: 10 for letter in scripts[-1] if letter.isupper()}


@pytest.mark.parametrize("other", ["B", "T"])
@pytest.mark.parametrize("answer", [SAME, NEW])
def test_its_differing_call_of_any_tool_stops(shop, other, answer):
    (stop,) = run_clerk(shop, "A", other, answers=[answer])
    assert calls_in(stop)[1] == ["refund(of='A')"]
    assert shop.bank.balances == ({"A": 10} if answer == SAME else {"A": 10, other: 10})


@pytest.mark.parametrize("is_parallel", [False, True])
def test_after_the_first_answer_it_is_not_started_over_for_each_further_wording(shop, is_parallel):
    runs = count()

    async def pay(order, run):
        async with InnerCall("refund", {"order": order, "reason": f"wording {run}"}):
            shop.bank.book(order)

    async def work():
        run = next(runs)
        for orders in ["AB"] if is_parallel else "AB":
            await asyncio.gather(*(pay(order, run) for order in orders))

    run_again(shop.app, work, ConnectionError(), answers=[SAME, SAME, SAME])
    assert (next(runs), shop.bank.balances) == (3, {"A": 10, "B": 10})


def test_such_a_wait_is_a_need_and_gives_up_its_worker_after_ten_minutes(shop):
    runs = count()

    @shop.app.task(retries=1, backoff=0)
    async def clerk() -> None:
        async with InnerCall("refund", {"reason": f"wording {next(runs)}"}):
            shop.bank.book("A")
        raise ConnectionError

    async def main():
        handle = clerk.submit()
        await asyncio.sleep(10)
        shop.app.tasks.answer_stop(handle.id, same_as=1)
        for seconds, state in [(60, "assigned"), (600, "pending")]:
            await asyncio.sleep(seconds)
            view = StoreView(shop.app.tasks.store)
            assert (view.task(handle.id).state, [need.kind for need in view.needs()]) == (state, ["payment"])

    shop.app.run(main())
    assert len(shop.bank.keys) == 1


def test_its_lookups_write_nothing(shop):
    run_clerk(shop, "abc")
    assert shop.app.tasks.store.list("memo:") == []


# -- an answer belongs to its question


@pytest.mark.parametrize(("first", "second", "paid"), [(SAME, NEW, 10), (NEW, SAME, 20)])
def test_of_two_answers_at_one_moment_only_the_first_is_taken(shop, monkeypatch, first, second, paid):
    checkout = shop.workflow_of(in_a_step(shop))
    store_answer = Stops.change_answers

    @shop.app.task(retries=1, backoff=0)
    async def sell() -> None:
        await checkout.submit()
        assert current_call().epoch > 1

    async def main():
        handle = sell.submit()
        await asyncio.sleep(60)

        def let_ann_be_faster(stops, change):
            monkeypatch.setattr(Stops, "change_answers", store_answer)
            shop.app.tasks.answer_stop(handle.id, same_as=first, by="ann")
            return store_answer(stops, change)

        monkeypatch.setattr(Stops, "change_answers", let_ann_be_faster)
        with pytest.raises(InvalidTransition, match="This was already answered by ann: charge"):
            shop.app.tasks.answer_stop(handle.id, same_as=second, by="bob")
        await handle

    shop.app.run(main())
    assert shop.bank.balances == {"A": paid}


def test_an_answer_does_not_meet_the_question_that_has_replaced_an_unanswered_one(shop):
    checkout = shop.workflow_of(in_a_step(shop))

    @shop.app.task(retries=2, backoff=0, timeout=100)
    async def sell() -> None:
        await checkout.submit()
        assert current_call().epoch > 1

    async def main():
        handle = sell.submit()
        await asyncio.sleep(60)
        (read,) = StoreView(shop.app.tasks.store).stops(handle.id)
        await asyncio.sleep(90)
        (asked,) = StoreView(shop.app.tasks.store).stops(handle.id)
        with pytest.raises(InvalidTransition, match=f"does not ask question {read['id']}, or no longer"):
            shop.app.tasks.answer_stop(handle.id, same_as=NEW, question=read["id"])
        with pytest.raises(InvalidTransition, match=f"`converge retry --new --question {asked['id']} {handle.id}`"):
            shop.app.tasks.answer_stop(handle.id, same_as=NEW)
        shop.app.tasks.answer_stop(handle.id, same_as=SAME, question=asked["id"])
        await handle

    shop.app.run(main())
    assert shop.bank.balances == {"A": 10}


@pytest.mark.parametrize("has_keys", [False, True])
def test_a_task_that_pays_what_is_still_unpaid_stops_and_is_told_of_keys_which_let_it_go_on(shop, has_keys):
    @shop.app.workflow
    async def pay(order: str) -> None:
        await shop.charge(order, 1)

    async def pay_next():
        order = "B" if shop.bank.keys else "A"
        await (pay.options(key=f"{current_call().once_key}:{order}") if has_keys else pay).submit(order)

    stops = run_again(shop.app, pay_next, ConnectionError(), answers=[] if has_keys else [NEW])
    assert all('options(key=f"{current_call().once_key}:{invoice}")' in stop["reason"] for stop in stops)
    assert shop.bank.balances == {"A": 10, "B": 10}
