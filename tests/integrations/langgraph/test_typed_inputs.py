"""The inputs of a graph arrive as they were sent. JSON is converted to the type of its field."""

from dataclasses import dataclass
from datetime import date, datetime
from decimal import Decimal
from typing import Any, TypedDict
from zoneinfo import ZoneInfo

import pytest
from langchain_core.messages import AIMessage, HumanMessage
from langgraph.func import entrypoint
from langgraph.graph import START, MessagesState, StateGraph
from pydantic import BaseModel, field_validator

from converge.app import App, TaskFailed

DAY = date(2027, 1, 5)


class Price(BaseModel):
    cents: int

    @field_validator("cents")
    @classmethod
    def from_euros(cls, euros):
        return euros * 100


class Address(TypedDict):
    city: str


class Bill(TypedDict, total=False):
    amount: Decimal
    day: date
    price: Price
    address: Address
    label: str
    anything: Any


class BillModel(BaseModel):
    amount: Decimal
    price: Price


class Chat(MessagesState):
    amount: Decimal


@dataclass
class Settings:
    limit: Decimal = Decimal(0)


async def received(schema, objective, options=None, /, **inputs):
    """Return the state, the context and the `configurable` that a node gets."""
    seen = []

    def look(state, config, runtime):
        seen.append((state, runtime.context, config["configurable"]))
        return {"messages": [AIMessage("Done.")]} if schema is Chat else {}

    graph = StateGraph(schema, context_schema=Settings).add_node(look).add_edge(START, "look").compile()
    app = App("memory")
    agent = app.add("bills", graph, retries=0, **options or {})
    async with app:
        await agent.ask(objective, **inputs)
    return seen[0]


@pytest.mark.parametrize("is_objective", [False, True], ids=["keywords", "dict"])
async def test_objects_arrive_as_they_were_sent(is_objective):
    noon = datetime(2027, 1, 5, 12, tzinfo=ZoneInfo("Europe/Berlin"))
    sent = {"amount": Decimal(15), "day": DAY, "price": Price(cents=25), "anything": [noon, Decimal("1.10")]}
    state, _, _ = await (received(Bill, sent) if is_objective else received(Bill, "", **sent))
    assert repr(state) == repr(sent)


async def test_the_objective_fills_the_first_field_with_its_type():
    state, _, _ = await received(Bill, Decimal(15))
    assert state["amount"] * 2 == 30


async def test_a_model_as_the_state_validates_no_object_again():
    state, _, _ = await received(BillModel, BillModel(amount=15, price=Price(cents=25)))
    assert (state.amount, state.price.cents) == (15, 2_500)


async def test_json_is_converted_unless_that_would_drop_a_key():
    address = {"city": "Bern", "floor": 3}
    state, _, _ = await received(Bill, "", amount="15", day="2027-01-05", address=address, anything="15")
    assert state == {"amount": Decimal(15), "day": DAY, "address": address, "anything": "15"}


async def test_a_field_for_a_text_gets_the_text_of_a_date():
    state, _, _ = await received(Bill, "", label=DAY)
    assert state == {"label": "2027-01-05"}


async def test_an_object_of_another_type_is_refused():
    with pytest.raises(TaskFailed, match="amount cannot reach the graph as it was sent"):
        await received(Bill, "", amount=DAY)


async def test_settings_get_objects_and_a_message_gets_json():
    tasks = []
    options = {"hidden": ["since"], "run": {"context": tasks.append}}
    inputs = {"amount": Decimal(15), "limit": Decimal(9), "since": DAY, "until": DAY}
    state, context, configurable = await received(Chat, "Pay.", options, messages=[HumanMessage("Hello.")], **inputs)
    assert (state["amount"], context.limit, configurable["since"]) == (15, 9, DAY)
    assert [message.text for message in state["messages"]] == ["Hello.", 'Pay.\n\n{"until": "2027-01-05"}']
    assert tasks[0].inputs["limit"] == "9"


async def test_neither_a_checkpoint_nor_returning_validates_an_object_again():
    class Quote(TypedDict):
        price: Price

    graph = StateGraph(Quote).add_node("repeat", lambda state: state).add_edge(START, "repeat").compile()
    app = App("memory")
    quotes = app.add("quotes", graph, retries=0).options(session="s")
    async with app:
        await quotes.ask("", price=Price(cents=25))
        assert await quotes.ask("") == {"price": {"cents": 2_500}}
        assert (await quotes.returning(Price).ask("")).cents == 2_500


async def test_an_entrypoint_gets_the_object():
    @entrypoint()
    def double(price: Price) -> int:
        return price.cents * 2

    app = App("memory")
    agent = app.add("double", double, retries=0)
    async with app:
        assert await agent.ask(Price(cents=25)) == 5_000
