"""The `once_key`s of a workflow or agent whose caller runs again."""

import asyncio
import random
from collections import Counter
from contextlib import suppress
from itertools import count

import pytest

from converge.app import App, Retry, TaskFailed, current_call, restart, sleep, tool
from converge.extensions.llm import LLMAgent, Reply, ScriptedProvider, ToolCall

pytestmark = pytest.mark.usefixtures("converge_sandbox")


class Bank:
    """Ignores each request whose key it has seen."""

    def __init__(self):
        self.requests = []

    def book(self, order, euros=10):
        self.requests.append((current_call().once_key, order, euros))

    @property
    def keys(self):
        return [key for key, _order, _euros in self.requests]

    @property
    def balances(self):
        first = {key: (order, euros) for key, order, euros in reversed(self.requests)}
        balances = Counter()
        for order, euros in first.values():
            balances[order] += euros
        return dict(balances)


@pytest.fixture
def bank():
    return Bank()


@pytest.fixture
def app(converge_sandbox):
    return App()


@pytest.fixture
def warnings(caplog):
    return lambda: [record.getMessage() for record in caplog.records if "may be doubled" in record.getMessage()]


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

    return app.add("cashier", LLMAgent, ScriptedProvider(reply), tools=[pay, look, wait])


def run_again(app, work, *errors):
    """Run `work` in a task that raises each of `errors` in turn after it, and then succeeds."""
    left = [*errors]

    @app.task(retries=len(errors) + 5, backoff=0.1)
    async def caller() -> None:
        await work()
        if left:
            raise left.pop(0)

    app.run(caller.submit())


# -- agents


@pytest.mark.guarantee("In a rerun, an equal")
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
def test_an_equal_call_gets_its_earlier_key_wherever_it_stands(app, bank, warnings, scripts, keys):
    cashier = add_cashier(app, bank, *scripts)
    run_again(app, lambda: cashier.ask("Pay."), *[ConnectionError()] * (len(scripts) - 1))
    letters = dict(zip(dict.fromkeys(bank.keys), "abc", strict=False))
    assert "".join(letters[key] for key in bank.keys) == keys
    assert warnings() == []


@pytest.mark.parametrize(
    ("scripts", "balances"),
    [
        (["A", "B"], {"A": 10}),  # B may be A in other words
        (["A", "?B"], {"A": 10, "B": 10}),
        (["AB", "A"], {"A": 10, "B": 10}),
    ],
)
def test_a_rerun_that_omits_a_call_or_gives_its_key_away_warns(app, bank, warnings, scripts, balances):
    cashier = add_cashier(app, bank, *scripts)
    run_again(app, lambda: cashier.ask("Pay."), ConnectionError())
    assert bank.balances == balances
    (warning,) = warnings()
    assert "cashier runs anew" in warning
    assert "its calls of pay differ" in warning
    assert "call it from a workflow" in warning
    assert ("has the once_key of another" in warning) == (scripts == ["A", "B"])


def test_lookups_may_differ(app, bank, warnings):
    cashier = add_cashier(app, bank, "??A?", "A")
    run_again(app, lambda: cashier.ask("Pay."), ConnectionError())
    assert (bank.balances, warnings()) == ({"A": 10}, [])


def test_after_retry_an_equal_call_is_meant_anew_and_after_the_next_error_it_is_not(app, bank):
    cashier = add_cashier(app, bank, "A", "?A", "??A")
    run_again(app, lambda: cashier.ask("Pay."), Retry(after=1), ConnectionError())
    first, second, third = bank.keys
    assert first != second == third


def test_a_payment_keeps_its_key_through_many_runs_that_pay_others(app, bank):
    others = [f"?{letter}" + "?" * place + letter.lower() for place, letter in enumerate("CDEFGHIJKLMN")]
    cashier = add_cashier(app, bank, "A", *others, "???A")
    run_again(app, lambda: cashier.ask("Pay."), *[ConnectionError()] * 13)
    assert bank.keys[0] == bank.keys[-1]


def test_other_arguments_warn_only_if_the_earlier_run_has_acted(app, bank, warnings):
    cashier = add_cashier(app, bank, "?", "A", "A")
    seen = []

    async def work():
        await cashier.ask(f"Pay, try {len(seen)}.")
        seen.append(len(warnings()))

    run_again(app, work, ConnectionError(), ConnectionError())
    assert seen == [0, 0, 1]
    assert "its arguments differ from those of an earlier run, which has called pay" in warnings()[0]


def test_a_step_that_is_tried_again_compares_only_with_its_own_questions(app, bank, warnings):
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
    assert (bank.balances, warnings()) == ({"A": 10, "B": 10, "C": 10}, [])


@pytest.mark.parametrize("between", ["task", "workflow", "workflow task", "task workflow step", "unrecorded"])
def test_keys_follow_the_call_through_any_nesting(app, bank, warnings, between):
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
    assert (bank.balances, len(bank.keys), warnings()) == ({"A": 10}, 3, [])


def test_the_next_try_of_a_step_without_a_journal_is_a_rerun(app, bank):
    cashier = add_cashier(app, bank, "A", "?A")

    @app.step(retries=1)
    async def ask() -> None:
        await cashier.ask("Pay.")
        assert len(bank.keys) == 2

    run_again(app, ask)
    assert bank.balances == {"A": 10}


@pytest.mark.guarantee("In a rerun, an equal")
@pytest.mark.parametrize("seed", range(25))
def test_whatever_a_model_does_in_its_runs_the_bank_is_right_or_there_is_a_warning(app, bank, warnings, seed):
    chance = random.Random(seed)
    wanted = chance.choices("ABC", k=3)
    scripts = []
    for _ in range(4):
        calls = chance.sample([*wanted, "?", "?"], 5) if chance.random() < 0.5 else ["?"] * chance.randrange(3) + wanted
        scripts.append(calls[: chance.randrange(1, 6)])
    scripts.append(chance.sample([*wanted, "?"], 4))
    cashier = add_cashier(app, bank, *scripts)
    run_again(app, lambda: cashier.ask("Pay."), *[ConnectionError()] * 4)
    assert max(Counter(bank.balances) - Counter({order: 10 * wanted.count(order) for order in wanted}), default=0) == 0
    assert warnings() or bank.balances == {order: 10 * wanted.count(order) for order in wanted}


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

        @app.step(undoes=charge)
        async def uncharge(order: str) -> None:
            bank.book(order, -10)

        @app.step
        async def ship() -> None:
            self.shipments += 1
            if self.shipments <= failures:
                raise ConnectionError

        self.deposit, self.charge, self.uncharge, self.ship = deposit, charge, uncharge, ship


def until_settled(app, work, *errors):
    async def work_and_wait():
        await work()
        await asyncio.sleep(120)  # for the cleanups of earlier runs

    run_again(app, work_and_wait, *errors)


@pytest.mark.guarantee("In a rerun, an equal")
def test_a_compensated_key_is_never_used_again_and_the_one_that_stands_is_kept(app, bank, warnings):
    shop = Shop(app, bank, failures=3)

    @app.workflow
    async def order() -> None:
        await shop.deposit("A")
        await shop.ship()

    until_settled(app, order.submit, ConnectionError(), Retry(after=1))
    charges = [key for key, _order, euros in bank.requests if euros > 0]
    assert (len(charges), len({*charges})) == (6, 4)
    assert (bank.balances, warnings()) == ({"A": 10}, [])


def test_a_rerun_that_fails_takes_back_the_payment_of_the_run_before_it_and_warns(app, bank, warnings):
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
    assert bank.keys[0] == bank.keys[1]
    assert bank.balances == {"A": 10}  # the third run has paid anew
    (warning,) = warnings()
    assert "its failure or cancel takes back the calls of deposit in an earlier run" in warning


@pytest.mark.parametrize("kind", ["compensation", "undo"])
@pytest.mark.parametrize("ending", ["failure", "cancel"])
def test_a_retry_does_not_take_the_result_of_a_run_whose_payment_was_taken_back(app, bank, warnings, kind, ending):
    shop = Shop(app, bank)
    runs = count(1)

    @app.step
    async def check() -> None:
        if next(runs) == 2:
            await asyncio.sleep(60 if ending == "cancel" else 0)
            raise ConnectionError

    @app.workflow
    async def order() -> None:
        await (shop.deposit if kind == "compensation" else shop.charge)("A")
        try:
            await check()
        except BaseException:
            if kind == "undo":
                await shop.uncharge("A")
            raise

    @app.task(retries=1, backoff=0)
    async def caller() -> None:
        await order.submit()
        assert len(bank.keys) > 1

    async def main():
        handle = caller.submit()
        await asyncio.sleep(20)
        handle.cancel()
        await asyncio.sleep(100)
        assert bank.balances == {"A": 0}
        await caller.handle(app.tasks.requeue(handle.id))

    app.run(main())
    assert bank.balances == {"A": 10}
    (warning,) = warnings()
    assert "takes back the calls of" in warning


def test_an_undo_in_a_body_that_returns_spends_only_the_key_that_it_takes_back(app, bank, warnings):
    shop = Shop(app, bank, failures=2)

    @app.workflow
    async def order() -> None:
        await shop.charge("A")
        await shop.charge("B")
        try:
            await shop.ship()
        except TaskFailed:
            await shop.uncharge("A")

    run_again(app, order.submit, ConnectionError(), ConnectionError())
    assert (bank.balances, warnings()) == ({"A": 10, "B": 10}, [])


def test_an_undo_of_the_callers_payment_keeps_its_key(app, bank):
    shop = Shop(app, bank)

    @app.workflow
    async def cancel_order() -> None:
        await shop.uncharge("A")

    run_again(app, cancel_order.submit, ConnectionError())
    assert bank.balances == {"A": -10}


@pytest.mark.parametrize("kind", ["compensation", "undo in a cleanup"])
@pytest.mark.parametrize("is_nested", [False, True])
def test_a_rerun_right_after_a_cancel_does_not_rely_on_what_is_about_to_be_undone(app, bank, warnings, kind, is_nested):
    shop = Shop(app, bank)
    runs = count(1)

    @app.step
    async def pack() -> None:
        await asyncio.sleep(60 if next(runs) == 1 else 0)

    @app.workflow(concurrency=1)
    async def order() -> None:
        if kind == "compensation":
            await shop.deposit("A")
            await pack()
            return
        await shop.charge("A")
        try:
            await pack()
        except asyncio.CancelledError:
            await shop.uncharge("A")
            raise

    @app.workflow
    async def outer() -> None:
        await order.submit()

    async def work():
        await asyncio.wait_for((outer if is_nested else order).submit(), 200 if bank.keys else 5)

    until_settled(app, work)
    assert len(bank.keys) == 3
    assert (bank.balances, warnings()) == ({"A": 10}, [])


def test_a_rerun_beside_a_run_that_may_still_undo_its_payment_warns(app, bank, warnings):
    shop = Shop(app, bank)
    runs = count(1)

    @app.step
    async def days_to_wait() -> int:
        return 1 if next(runs) == 1 else 0

    @app.workflow
    async def order() -> None:
        await shop.deposit("A")
        await sleep("delivery", 86_400 * await days_to_wait())

    async def work():
        with suppress(TimeoutError):
            await asyncio.wait_for(order.options(detached=True).submit(), 30)

    run_again(app, work, ConnectionError())
    assert bank.balances == {"A": 10}
    (warning,) = warnings()
    assert "may take back its calls of deposit" in warning


def test_a_new_key_outlasts_the_restart_of_its_run(app, bank, warnings):
    shop = Shop(app, bank, failures=1)

    @app.workflow
    async def order(is_paid: bool = False) -> None:
        if not is_paid:
            await shop.deposit("A")
            await restart(is_paid=True)
        await shop.ship()

    until_settled(app, order.submit, ConnectionError())
    assert shop.shipments == 3
    assert (bank.balances, warnings()) == ({"A": 10}, [])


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


def test_a_rerun_that_fails_warns_only_of_calls_that_it_has_made_otherwise(app, bank, warnings):
    shop = Shop(app, bank)
    orders = iter(["A", "A", "B"])
    seen = []

    @app.step
    async def next_order() -> str:
        return next(orders)

    @app.workflow
    async def order() -> None:
        await shop.charge(await next_order())
        assert not seen
        await shop.ship()

    async def work():
        with suppress(TaskFailed):
            await order.submit()
        seen.append(len(warnings()))

    run_again(app, work, ConnectionError(), ConnectionError())
    assert seen == [0, 0, 1]
    assert "its calls of charge differ" in warnings()[0]
