"""The numbers that a model writes reach a `Decimal` with all their digits."""

import json
from dataclasses import dataclass
from decimal import Decimal

import pydantic
import pytest

from converge.app import App
from converge.core.tools import tool
from converge.extensions.llm import LLMAgent, Reply, ToolCall
from converge.extensions.storage.memory import MemoryStore
from tests.core.app.workflows.running import finish, virtual
from tests.llm.agent.conftest import Model

LONG = "1.234567890123456789"
FIELDS = f'{{"prices": [{LONG}, 1.10], "kg": {LONG}, "count": 9007199254740993.0}}'


@dataclass
class Bill:
    prices: list[Decimal]
    kg: float
    count: int


class Invoice(pydantic.BaseModel):
    prices: list[Decimal]
    kg: float
    count: int


@pytest.fixture
def app():
    return App(MemoryStore())


def calling(name, raw):
    return Reply("", (ToolCall("c", name, json.loads(raw), raw),), finish="tool_calls")


def assert_whole(value):
    assert (value.prices, value.kg, value.count) == ([Decimal(LONG), Decimal("1.1")], float(LONG), 2**53 + 1)
    assert isinstance(value, Invoice) or str(value.prices[1]) == "1.10"  # pydantic's schema does not mark decimals


@pytest.mark.soak_except("call-Bill", "text-Invoice")
@pytest.mark.parametrize("kind", [Bill, Invoice])
@pytest.mark.parametrize(
    "reply",
    [calling("pay", f'{{"bill": {FIELDS}}}'), f'{{"name": "pay", "arguments": {{"bill": {FIELDS}}}}}'],
    ids=["call", "text"],
)
@virtual
async def test_in_the_arguments_of_a_tool(app, kind, reply):
    paid = []

    @tool(isolation="inline")
    async def pay(bill: kind) -> None:
        paid.append(bill)

    await finish(app, app.add("desk", LLMAgent, Model(reply, "Done."), tools=[pay]).ask("Pay."))
    assert_whole(*paid)


@pytest.mark.soak_except("text-Invoice", "call-Bill")
@pytest.mark.parametrize("kind", [Bill, Invoice])
@pytest.mark.parametrize("reply", [FIELDS, calling("ReportTask", f'{{"result": {FIELDS}}}')], ids=["text", "call"])
@virtual
async def test_in_a_typed_result(app, kind, reply):
    assert_whole(await finish(app, app.add("desk", LLMAgent, Model(reply)).returning(kind).ask("Read.")))


@virtual
async def test_a_result_without_a_type_has_floats(app):
    assert await finish(app, app.add("desk", LLMAgent, Model('{"kg": 1.10}')).ask("Read.")) == {"kg": 1.1}
