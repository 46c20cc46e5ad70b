"""An agent that starts over stops before a payment in doubt, and goes on with the key that a person has chosen."""

import asyncio
from itertools import count

import pytest
from langgraph.graph import START, StateGraph
from langgraph.types import interrupt
from typing_extensions import TypedDict

from converge.app import App, current_call
from converge.coordination.errors import InvalidTransition
from converge.inspection import StoreView
from tests.agent_contract.test_called_again import LOOK, look_up
from tests.agent_contract.test_grants import PYDANTIC_AI, Model, refunds
from tests.agent_contract.test_reused_replies import LLM_AGENT
from tests.agent_contract.test_ways_to_a_tool import FRAMEWORKS
from tests.core.app.workflows.paying import NEW, SAME, Bank
from tests.mcp.conftest import eventually

any_answer = pytest.mark.parametrize("answer", [SAME, NEW], ids=["same", "new"])


@pytest.fixture
def model():
    with Model() as model:
        yield model


@pytest.fixture
def app(tmp_path):
    return App(f"sqlite:{tmp_path}/store.db")


@pytest.fixture
def bank():
    return Bank()


def plain_refund(bank):
    def refund(euros: int) -> str:
        """Pay back."""
        bank.book("A", euros)
        return "paid"

    return refund


def async_refund(bank):
    async def refund(euros: int) -> str:
        """Pay back."""
        bank.book("A", euros)
        return "paid"

    return refund


def added(framework):
    def prepare(app, model, tools):
        cashier = framework.add(app, "cashier", framework.build(model.url, "Help.", tools, ()))
        return lambda: cashier.ask("Go.")

    return prepare


def run_by_task(framework):
    def prepare(_app, model, tools):
        return lambda: framework.run_alone(framework.build(model.url, "Help.", tools, ()), "Go.")

    return prepare


WAYS = {
    **{f"added {name}": added(framework) for name, framework in (FRAMEWORKS | {"llm": LLM_AGENT}).items()},
    **{f"{name} in a task": run_by_task(framework) for name, framework in FRAMEWORKS.items()},
}


def submit_twice(app, work, *, between=lambda: None):
    """Submit a task that fails once after `work`, and so starts over."""
    ended = count()

    @app.task(retries=1, backoff=0)
    async def complaint() -> None:
        await work()
        if next(ended) == 0:
            between()
            raise ConnectionError

    return complaint.submit


async def wait_for_stop(app, handle):
    """Return the question of a task or of its subtask, once the task that asks it is parked."""
    view = StoreView(app.tasks.store)
    await handle.stored()
    await eventually(lambda: view.stops(handle.id) or app.tasks.get_task(handle.id).state.is_final)
    (stop,) = view.stops(handle.id)
    await eventually(lambda: app.tasks.get_task(stop["task_id"]).assigned_to is None)
    return stop


async def stop_and_answer(app, model, bank, work, answer):
    """Have the model refund 10 euros, and 11 in the rerun."""
    model.calls = [LOOK, *refunds(10)]

    def reword():
        model.calls = [LOOK, *refunds(11)]
        model.bodies.clear()

    submit = submit_twice(app, work, between=reword)
    async with app.workers():
        handle = submit()
        stop = await wait_for_stop(app, handle)
        assert (stop["call"], [call["call"] for call in stop["earlier"]]) == ("refund(euros=11)", ["refund(euros=10)"])
        assert len(bank.requests) == 1
        # The model has been told the result of the lookup, and nothing of the refund.
        assert max(sum(message["role"] == "tool" for message in body["messages"]) for body in model.bodies) == 1
        asked_before = len(model.bodies)
        await asyncio.sleep(0.1)
        assert len(model.bodies) == asked_before

        app.tasks.answer_stop(handle.id, same_as=answer)
        await handle
    assert [euros for _key, _order, euros in bank.requests] == [10, 11]
    assert bank.balances == {"A": 10 if answer == SAME else 21}


@any_answer
@pytest.mark.parametrize("make_refund", [async_refund, plain_refund], ids=["async", "plain"])
@pytest.mark.parametrize("prepare", WAYS.values(), ids=WAYS)
async def test_the_model_is_not_asked_after_a_stop_and_the_answer_decides_the_key(
    app, model, bank, prepare, make_refund, answer
):
    await stop_and_answer(app, model, bank, prepare(app, model, [look_up, make_refund(bank)]), answer)


def add_with_unrecorded_refund(app, model, refund):
    agent = PYDANTIC_AI.build(model.url, "Help.", [look_up], ())
    agent.tool_plain(durable=False)(refund)
    return app.add("cashier", agent)


@pytest.mark.parametrize("make_refund", [async_refund, plain_refund], ids=["async", "plain"])
async def test_a_tool_that_is_not_durable_keeps_its_key_in_another_round_of_a_rerun(app, model, bank, make_refund):
    cashier = add_with_unrecorded_refund(app, model, make_refund(bank))
    model.calls = [LOOK, *refunds(10, 20)]

    def reorder():
        model.calls = [LOOK, LOOK, *refunds(20, 10)]

    submit = submit_twice(app, lambda: cashier.ask("Go."), between=reorder)
    async with app.workers():
        await submit()
    assert [euros for _key, _order, euros in bank.requests] == [10, 20, 20, 10]
    assert bank.balances == {"A": 30}


@any_answer
async def test_a_tool_that_is_not_durable_stops_with_other_arguments(app, model, bank, answer):
    cashier = add_with_unrecorded_refund(app, model, async_refund(bank))
    await stop_and_answer(app, model, bank, lambda: cashier.ask("Go."), answer)


class Order(TypedDict):
    checks: int


def pay_in_node(_app, _model, bank):
    def charge(_order: Order) -> None:
        bank.book("A")

    return charge


def pay_in_workflow(app, _model, bank):
    transfer = app.step(async_refund(bank))

    @app.workflow
    async def collect() -> None:
        await transfer(10)

    async def charge(_order: Order) -> None:
        await collect.submit()

    return charge


def pay_in_agent(_app, model, bank):
    model.calls = refunds(10)

    async def charge(_order: Order) -> None:
        await PYDANTIC_AI.run_alone(PYDANTIC_AI.build(model.url, "Help.", [async_refund(bank)], ()), "Go.")

    return charge


any_node = pytest.mark.parametrize("make_node", [pay_in_node, pay_in_workflow, pay_in_agent])


def add_graph(app, charge, checks, *last_nodes):
    """The node `charge` comes after as many other nodes as `checks` has for that run."""
    runs = count()
    builder = StateGraph(Order).add_node("check", lambda order: {"checks": order["checks"] - 1})
    builder.add_node("plan", lambda _order: {"checks": checks[next(runs)]}).add_sequence([charge, *last_nodes])
    builder.add_edge(START, "plan").add_edge("plan", "check")
    builder.add_conditional_edges("check", lambda order: "check" if order["checks"] else "charge")
    return app.add("order", builder.compile())


def submit_graph_twice(app, charge, checks, *last_nodes):
    order = add_graph(app, charge, checks, *last_nodes)
    return submit_twice(app, lambda: order.submit({"checks": 0}))


@any_node
async def test_a_node_that_a_rerun_reaches_on_the_same_path_keeps_its_key(app, model, bank, make_node):
    submit = submit_graph_twice(app, make_node(app, model, bank), [2, 2])
    async with app.workers():
        await submit()
    assert (len(bank.requests), bank.balances) == (2, {"A": 10})


@any_answer
@any_node
@pytest.mark.parametrize("checks", [[1, 2], [2, 1]], ids=["longer", "shorter"])
async def test_a_node_that_a_rerun_reaches_on_another_path_stops(app, model, bank, make_node, checks, answer):
    submit = submit_graph_twice(app, make_node(app, model, bank), checks)
    async with app.workers():
        handle = submit()
        stop = await wait_for_stop(app, handle)
        assert [payment["call"] for payment in stop["earlier"]] == [stop["call"]]
        assert len(bank.requests) == 1
        app.tasks.answer_stop(handle.id, same_as=answer)
        await handle
    assert (len(bank.requests), bank.balances) == (2, {"A": 10 if answer == SAME else 20})


async def test_the_answer_same_is_refused_if_the_earlier_node_has_left_no_key(app, bank, monkeypatch):
    # A worker that is killed inside a step notes nothing of its payments.
    monkeypatch.setattr("converge.app._workflows.api.journal.note_payments", lambda *_: None)

    async def charge(_order: Order) -> None:
        bank.book("A")
        await asyncio.Event().wait()

    async def order_until_paid():
        order.submit({"checks": 0})
        await (asyncio.Event().wait() if bank.requests else eventually(lambda: bank.requests))

    order = add_graph(app, charge, [1, 2])
    submit = submit_twice(app, order_until_paid)
    async with app.workers():
        handle = submit()
        await wait_for_stop(app, handle)
        with pytest.raises(InvalidTransition, match="the key of the earlier payment is not known"):
            app.tasks.answer_stop(handle.id, same_as=SAME)
        app.tasks.cancel_task(handle.id)
    assert len(bank.requests) == 1


async def test_a_node_keeps_the_answered_key_when_it_starts_again_after_an_interrupt(app, bank):
    def charge(_order: Order) -> None:
        bank.book("A")
        task_ids.append(current_call().task_id)
        if len(task_ids) > 1:
            interrupt("Ship it?")

    def tip(_order: Order) -> None:
        bank.book("tip", 1)

    task_ids = []
    submit = submit_graph_twice(app, charge, [1, 2], tip)
    async with app.workers():
        handle = submit()
        await wait_for_stop(app, handle)
        app.tasks.answer_stop(handle.id, same_as=SAME)
        await eventually(lambda: len(task_ids) == 2)
        await app.agents["order"].handle(task_ids[1]).send("charge", "yes")
        stop = await wait_for_stop(app, handle)
        assert [payment["call"] for payment in stop["earlier"]] == [stop["call"]] == ["node tip()"]
        app.tasks.answer_stop(handle.id, same_as=SAME, question=stop["id"])
        await handle
    assert (len(bank.requests), bank.balances) == (5, {"A": 10, "tip": 1})


async def test_a_node_keeps_its_key_if_only_the_steps_before_it_differ(app, bank):
    delays = [0.0, 0.2]

    async def weigh(_order: Order) -> None:
        # A node that ends later than the one beside it takes one more step.
        if delay := delays.pop(0):
            await asyncio.sleep(delay)

    async def count_items(_order: Order) -> None:
        pass

    builder = StateGraph(Order).add_node(weigh).add_node(count_items).add_node(pay_in_node(app, None, bank))
    builder.add_edge(START, "weigh").add_edge(START, "count_items").add_edge(["weigh", "count_items"], "charge")
    order = app.add("order", builder.compile())
    submit = submit_twice(app, lambda: order.submit({"checks": 0}))
    async with app.workers():
        await submit()
    assert (len(bank.requests), bank.balances) == (2, {"A": 10})
