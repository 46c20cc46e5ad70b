"""The `once_key`s of a workflow or agent whose caller runs again."""

import asyncio
import random
from collections import Counter
from contextlib import suppress
from itertools import count, repeat

import pytest

from converge.app import App, Retry, TaskFailed, restart, sleep, tool
from converge.extensions.llm import LLMAgent, Reply, ScriptedProvider, ToolCall
from tests.core.app.workflows.paying import LEAVE, NEW, SAME, Bank, run_again

pytestmark = pytest.mark.usefixtures("converge_sandbox")


@pytest.fixture
def bank():
    return Bank()


@pytest.fixture
def app(converge_sandbox):
    return App()


def add_cashier(app, bank, *scripts):
    """Add an agent whose n-th run follows the n-th script: a letter pays that order, `?` looks, and `-` waits."""

    @tool
    async def pay(order: str) -> str:
        """Pay an order."""
        bank.book(order)
        return "paid"

    @tool(read_only=True)
    async def look(at: int) -> str:
        """Look at the orders."""
        return "due"

    @tool
    async def wait() -> str:
        """Do nothing, without saying so."""
        return "waited"

    runs = iter(scripts)
    numbers = count()
    left = []

    def reply(messages):
        if messages[-1].role == "user":
            left[:] = next(runs)
        if not left:
            return "done"
        letter = left.pop(0)
        call = {"?": ("look", {"at": next(numbers)}), "-": ("wait", {})}.get(letter, ("pay", {"order": letter}))
        return Reply("", (ToolCall(str(next(numbers)), *call),))

    def instructions() -> str:
        return f"Request {next(numbers)}."  # so that no earlier reply is reused

    return app.add("cashier", LLMAgent, ScriptedProvider(reply), tools=[pay, look, wait], system_prompt=instructions)


# -- agents


@pytest.mark.quick
@pytest.mark.guarantee("In a rerun, a call")
@pytest.mark.parametrize(
    ("scripts", "keys"),
    [
        (["AB", "AB"], "abab"),
        (["AB", "?A??B"], "abab"),
        (["?A?B", "BA"], "abba"),
        (["AA", "?AA"], "abab"),  # the n-th equal call gets the n-th key
        (["A", "?AB"], "aab"),
        (["?A", "AB"], "aab"),  # B stands where A stood, and so needs a new key
        (["A", "?A", "??A", "A"], "aaaa"),
    ],
)
def test_an_equal_call_gets_its_earlier_key_wherever_it_stands(app, bank, scripts, keys):
    cashier = add_cashier(app, bank, *scripts)
    run_again(app, lambda: cashier.ask("Pay."), *[ConnectionError()] * (len(scripts) - 1))
    letters = dict(zip(dict.fromkeys(bank.keys), "abc", strict=False))
    assert "".join(letters[key] for key in bank.keys) == keys


@pytest.mark.guarantee("Until a rerun has repeated")
@pytest.mark.parametrize("scripts", [["A", "B"], ["A", "?B"], ["A", "-B"], ["AC", "AB"]])
@pytest.mark.parametrize(("answer", "paid"), [(SAME, 0), (NEW, 10)])
def test_another_payment_stops_until_the_earlier_ones_are_repeated(app, bank, scripts, answer, paid):
    cashier = add_cashier(app, bank, *scripts)
    (stop,) = run_again(app, lambda: cashier.ask("Pay."), ConnectionError(), answers=[answer])
    assert stop["call"] == "pay(order='B')"
    assert [payment["call"] for payment in stop["earlier"]] == [f"pay(order='{scripts[0][-1]}')"]
    assert bank.balances == dict.fromkeys(scripts[0], 10) | ({"B": paid} if paid else {})


@pytest.mark.parametrize("scripts", [["AB", "A"], ["-", "A"], ["A-", "AB"], ["A", "-A"]])
def test_a_run_may_leave_out_payments_and_differ_in_calls_that_read_no_key(app, bank, scripts):
    cashier = add_cashier(app, bank, *scripts)
    run_again(app, lambda: cashier.ask("Pay."), ConnectionError())
    assert bank.balances == dict.fromkeys("".join(scripts).replace("-", ""), 10)


def test_a_stop_shows_no_hidden_input(app, bank):
    @tool
    async def pay(reason: str, card: str) -> str:
        """Pay."""
        bank.book("A")
        return "paid"

    numbers = count()

    def reply(messages):
        call = ToolCall("1", "pay", {"reason": f"wording {next(numbers)}"})
        return "done" if messages[-1].role == "tool" else Reply("", (call,))

    def instructions() -> str:
        return f"Request {next(numbers)}."

    model = ScriptedProvider(reply)
    cashier = app.add("cashier", LLMAgent, model, tools=[pay], system_prompt=instructions, hidden=["card"])
    (stop,) = run_again(app, lambda: cashier.ask("Pay.", card="4111-1111"), ConnectionError(), answers=[SAME])
    assert "wording" in stop["call"]
    assert "4111" not in str(stop)


def test_lookups_may_differ(app, bank):
    cashier = add_cashier(app, bank, "??A?", "A")
    run_again(app, lambda: cashier.ask("Pay."), ConnectionError())
    assert bank.balances == {"A": 10}


def test_after_retry_an_equal_call_in_another_place_asks_and_the_answer_holds_after_the_next_error(app, bank):
    cashier = add_cashier(app, bank, "A", "?A", "??A")
    run_again(app, lambda: cashier.ask("Pay."), Retry(after=1), ConnectionError(), answers=[NEW])
    first, second, third = bank.keys
    assert first != second == third


def test_a_payment_keeps_its_key_through_many_runs_that_pay_others(app, bank):
    others = [f"?{letter}" + "?" * place + letter.lower() for place, letter in enumerate("CDEFGHIJKLMN")]
    cashier = add_cashier(app, bank, "A", *others, "???A")
    run_again(app, lambda: cashier.ask("Pay."), *[ConnectionError()] * 13, answers=[NEW] * 12)
    assert bank.keys[0] == bank.keys[-1]


@pytest.mark.parametrize(("answer", "paid"), [(SAME, 10), (NEW, 20)])
def test_other_arguments_stop_only_if_the_earlier_run_has_paid(app, bank, answer, paid):
    cashier = add_cashier(app, bank, "?-", "A", "A")
    tries = count(1)

    def work():
        return cashier.ask(f"Pay, try {next(tries)}.")

    (stop,) = run_again(app, work, ConnectionError(), ConnectionError(), answers=[answer])
    assert (stop["call"], stop["earlier"][0]["call"]) == ("pay(order='A')", "pay(order='A')")
    assert bank.balances == {"A": paid}


def test_after_retry_other_arguments_are_other_work(app, bank):
    cashier = add_cashier(app, bank, "A", "A")
    tries = count(1)
    run_again(app, lambda: cashier.ask(f"Pay, round {next(tries)}."), Retry(after=1))
    assert bank.balances == {"A": 20}


def test_a_step_that_is_tried_again_compares_only_with_its_own_questions(app, bank):
    cashier = add_cashier(app, bank, "A", "B", "?B", "C")
    tries = Counter()

    @app.step(retries=1)
    async def ask(question: str) -> None:
        tries[question] += 1
        if question != "third" or tries[question] > 1:
            await cashier.ask(question)
        if question != "first" and tries[question] == 1:
            raise ConnectionError

    @app.workflow
    async def flow() -> None:
        for question in ("first", "second", "third"):
            await ask(question)

    app.run(flow.submit())
    assert bank.balances == {"A": 10, "B": 10, "C": 10}


@pytest.mark.parametrize("between", ["task", "workflow", "workflow task", "task workflow step", "unrecorded"])
def test_keys_follow_the_call_through_any_nesting(app, bank, between):
    cashier = add_cashier(app, bank, "A", "?A", "??A")

    def around(kind, inner, name):
        async def call() -> None:
            await inner()

        if kind in ("step", "unrecorded"):
            return app.step(name=name)(call)
        return getattr(app, kind)(name=name)(call).submit

    def work():
        return cashier.ask("Pay.")

    for number, kind in enumerate(reversed(between.split())):
        work = around(kind, work, f"level_{number}")
    run_again(app, work, ConnectionError(), ConnectionError())
    assert (bank.balances, len(bank.keys)) == ({"A": 10}, 3)


def test_the_next_try_of_a_step_without_a_journal_is_a_rerun(app, bank):
    cashier = add_cashier(app, bank, "A", "?A")

    @app.step(retries=1)
    async def ask() -> None:
        await cashier.ask("Pay.")
        assert len(bank.keys) == 2

    run_again(app, ask)
    assert bank.balances == {"A": 10}


@pytest.mark.soak_cases("7", "11", "14", "17", "23")
@pytest.mark.guarantee("In a rerun, a call")
@pytest.mark.parametrize("seed", range(25))
def test_whatever_a_model_does_in_its_runs_the_bank_is_right_once_the_stops_are_answered(app, bank, seed):
    chance = random.Random(seed)
    wanted = chance.choices("ABC", k=3)
    scripts = []
    for _ in range(4):
        calls = chance.sample([*wanted, "?", "-"], 5) if chance.random() < 0.5 else ["?"] * chance.randrange(3) + wanted
        scripts.append(calls[: chance.randrange(1, 6)])
    scripts.append(chance.sample([*wanted, "?"], 4))
    cashier = add_cashier(app, bank, *scripts)
    # This model never rewords, so each call that equals no earlier one is a new payment.
    run_again(app, lambda: cashier.ask("Pay."), *[ConnectionError()] * 4, answers=repeat(NEW))
    assert bank.balances == {order: 10 * wanted.count(order) for order in wanted}


# -- workflows


class Shop:
    """The steps of an order. `ship` raises the first `failures` times."""

    def __init__(self, app, bank, failures=0):
        self.shipments = 0

        @app.step
        async def refund(order: str) -> None:
            bank.book(order, -10)

        @app.step(compensate=refund)
        async def deposit(order: str) -> None:
            bank.book(order)

        @app.step
        async def charge(order: str) -> None:
            bank.book(order)

        @app.step
        async def uncharge(order: str) -> None:
            bank.book(order, -10)

        @app.step
        async def ship() -> None:
            self.shipments += 1
            if self.shipments <= failures:
                raise ConnectionError

        self.deposit, self.charge, self.uncharge, self.ship = deposit, charge, uncharge, ship


def until_settled(app, work, *errors, answers=()):
    async def work_and_wait():
        await work()
        await asyncio.sleep(120)  # for the cleanups of earlier runs

    return run_again(app, work_and_wait, *errors, answers=answers)


def failed_cleanups(app):
    return [task for task in app.tasks.list_tasks() if task.id.endswith("~cleanup") and task.state.value == "failed"]


@pytest.mark.quick
@pytest.mark.guarantee("In a rerun, a call")
def test_a_compensated_key_is_never_used_again_and_the_one_that_stands_is_kept(app, bank):
    shop = Shop(app, bank, failures=3)

    @app.workflow
    async def order() -> None:
        await shop.deposit("A")
        await shop.ship()

    until_settled(app, order.submit, ConnectionError(), Retry(after=1))
    charges = [key for key, _order, euros in bank.requests if euros > 0]
    assert (len(charges), len({*charges})) == (6, 4)
    assert bank.balances == {"A": 10}


def test_the_cleanup_of_a_rerun_that_fails_stops_before_it_refunds_the_run_before_it(app, bank):
    shop = Shop(app, bank)
    runs = count(1)

    @app.step
    async def check() -> None:
        assert next(runs) != 2

    @app.workflow
    async def order() -> None:
        await shop.deposit("A")
        await check()

    until_settled(app, order.submit, ConnectionError())
    assert (len(bank.keys), len({*bank.keys}), bank.balances) == (3, 1, {"A": 10})
    (cleanup,) = failed_cleanups(app)
    assert "it has stopped before it takes back deposit" in cleanup.error


@pytest.mark.parametrize("ending", ["failure", "cancel"])
def test_retrying_that_cleanup_refunds_and_a_retry_of_the_caller_then_pays_anew(app, bank, ending):
    shop = Shop(app, bank)
    runs = count(1)

    @app.step
    async def check() -> None:
        if next(runs) == 2:
            await asyncio.sleep(60 if ending == "cancel" else 0)
            raise ConnectionError

    @app.workflow
    async def order() -> None:
        await shop.deposit("A")
        await check()

    @app.task(retries=1, backoff=0)
    async def caller() -> None:
        await order.submit()
        assert len(bank.keys) > 1

    async def main():
        handle = caller.submit()
        await asyncio.sleep(20)
        handle.cancel()
        await asyncio.sleep(100)
        assert bank.balances == {"A": 10}
        (cleanup,) = failed_cleanups(app)
        app.tasks.requeue(cleanup.id)
        await asyncio.sleep(100)
        assert bank.balances == {"A": 0}
        await caller.handle(app.tasks.requeue(handle.id))

    app.run(main())
    assert bank.balances == {"A": 10}


@pytest.mark.parametrize("is_subtask", [False, True])
def test_a_call_that_has_stopped_is_not_compensated(app, bank, is_subtask):
    @app.step
    async def refund(order: str) -> None:
        bank.book(order, -10)

    @(app.task if is_subtask else app.step)(compensate=refund)
    async def charge(order: str, invoice: int) -> None:
        bank.book(order)

    invoices = count(1)

    @app.step
    async def new_invoice() -> int:
        return next(invoices)

    @app.workflow
    async def order() -> None:
        await (charge.submit if is_subtask else charge)("A", await new_invoice())

    async def work():
        with suppress(TimeoutError):
            await asyncio.wait_for(order.submit(), 30)

    until_settled(app, work, ConnectionError(), answers=[LEAVE])
    assert (len(bank.keys), bank.balances, failed_cleanups(app)) == (1, {"A": 10}, [])


@pytest.mark.parametrize(("answer", "balance"), [(SAME, 0), (NEW, 10)])
def test_a_payment_that_a_step_in_except_may_have_refunded_stops_in_the_next_run(app, bank, answer, balance):
    shop = Shop(app, bank, failures=1)

    @app.workflow
    async def order() -> None:
        await shop.charge("A")
        try:
            await shop.ship()
        except TaskFailed:
            await shop.uncharge("A")
            raise

    (stop,) = run_again(app, order.submit, answers=[answer])
    assert "may have refunded" in stop["reason"]
    assert bank.balances == {"A": balance}


def test_an_undo_of_the_callers_payment_keeps_its_key(app, bank):
    shop = Shop(app, bank)

    @app.workflow
    async def cancel_order() -> None:
        await shop.uncharge("A")

    run_again(app, cancel_order.submit, ConnectionError())
    assert bank.balances == {"A": -10}


@pytest.mark.parametrize("is_nested", [False, True])
def test_a_rerun_right_after_a_cancel_does_not_rely_on_what_is_about_to_be_undone(app, bank, is_nested):
    shop = Shop(app, bank)
    runs = count(1)

    @app.step
    async def pack() -> None:
        await asyncio.sleep(60 if next(runs) == 1 else 0)

    @app.workflow(concurrency=1)
    async def order() -> None:
        await shop.deposit("A")
        await pack()

    @app.workflow
    async def outer() -> None:
        await order.submit()

    async def work():
        await asyncio.wait_for((outer if is_nested else order).submit(), 200 if bank.keys else 5)

    until_settled(app, work)
    assert len(bank.keys) == 3
    assert bank.balances == {"A": 10}


def test_a_rerun_beside_a_run_that_may_still_undo_its_payment_fails(app, bank):
    shop = Shop(app, bank)
    runs = count(1)

    @app.step
    async def days_to_wait() -> int:
        return 1 if next(runs) == 1 else 0

    @app.workflow
    async def order() -> None:
        await shop.deposit("A")
        await sleep("delivery", 86_400 * await days_to_wait())

    errors = []

    async def work():
        try:
            await asyncio.wait_for(order.options(detached=True).submit(), 30)
        except (TimeoutError, TaskFailed) as error:
            errors.append(str(error))

    until_settled(app, work, ConnectionError())
    assert bank.balances == {"A": 10}
    assert "may take back deposit" in errors[1]


def test_a_new_key_outlasts_the_restart_of_its_run(app, bank):
    shop = Shop(app, bank, failures=1)

    @app.workflow(on_restart="carry")
    async def order(is_paid: bool = False) -> None:
        if not is_paid:
            await shop.deposit("A")
            await restart(is_paid=True)
        await shop.ship()

    until_settled(app, order.submit, ConnectionError())
    assert shop.shipments == 3
    assert bank.balances == {"A": 10}


def test_a_redo_in_a_rerun_gets_a_new_key(app, bank):
    runs = count(1)
    ids = []

    @app.step
    async def charge() -> None:
        bank.book("A")

    @app.step
    async def check() -> None:
        assert next(runs) > 2

    @app.workflow
    async def order() -> None:
        await charge()
        await check()

    async def work():
        handle = order.submit()
        try:
            await handle
        except TaskFailed:
            if len(bank.keys) == 1:
                raise
            ids.append(app.tasks.requeue(handle.id, redo=["charge"]))
            await asyncio.sleep(10)

    run_again(app, work)
    assert app.tasks.get_task(*ids).state.value == "completed"
    assert bank.balances == {"A": 20}
