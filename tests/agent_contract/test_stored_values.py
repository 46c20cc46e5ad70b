"""What a tool returns, or leaves in `deps` or `context`, is the same after a replay. Otherwise the task fails."""

import sqlite3
from dataclasses import dataclass, field, make_dataclass
from datetime import datetime
from decimal import Decimal
from typing import NamedTuple
from zoneinfo import ZoneInfo

import agents
import attrs
import msgspec
import pydantic_ai
import pytest
from agents.testing import ScriptedModel, assistant_message
from pydantic import BaseModel, PrivateAttr, field_validator
from pydantic_ai.capabilities import AbstractCapability
from pydantic_ai.models.test import TestModel

from converge.app import GiveUp, TaskFailed
from converge.extensions.llm import LLMAgent, ScriptedProvider, StateChanges
from tests.agent_contract.desk import Desk, close
from tests.agent_contract.test_kept_fields import OPTIONS, approve_after_parking

NOON = datetime(2027, 1, 5, 12, tzinfo=ZoneInfo("Europe/Berlin"))


class Route(NamedTuple):
    start: str
    end: str


class Price(BaseModel):
    cents: int

    @field_validator("cents")
    @classmethod
    def from_euros(cls, euros):
        return euros * 100


class Note(BaseModel):
    text: str


class PrivateNote(Note):
    written_at: datetime
    _author: str = PrivateAttr("nobody")


def private_note():
    note = PrivateNote(text="fraud", written_at=NOON)
    note._author = "ann"
    return note


class Closable:
    __slots__ = ()

    def close(self):
        pass


class PlainTicket(Closable):
    def __init__(self):
        self.euros = 100
        self.database = sqlite3.Connection.__new__(sqlite3.Connection)


@dataclass
class Ticket(Closable):
    euros: int = 100


@attrs.define
class AttrsTicket(Closable):
    euros: int = 100


@attrs.define
class InheritingTicket(AttrsTicket):
    topic: str = ""


class StructTicket(msgspec.Struct, Closable):
    euros: int = 100


class ModelTicket(BaseModel, Closable):
    euros: int = 100


@dataclass
class State:
    price: Price | None = None
    note: Note | None = None
    amount: float = 0.0
    anything: object = None
    tickets: list[Ticket] = field(default_factory=list)


@pytest.fixture
def desk():
    with Desk() as desk:
        yield desk


async def after_a_replay(desk, framework, make, change, **options):
    """Return the state that a tool finds after another has made the `change`, and an approval has come between."""
    context_type = pydantic_ai.RunContext if framework == "pydantic-ai" else agents.RunContextWrapper
    found = []

    async def edit(context: context_type, order: int) -> None:
        change(getattr(context, OPTIONS[framework]))

    async def look(context: context_type, order: int) -> None:
        found.append(getattr(context, OPTIONS[framework]))

    options[OPTIONS[framework]] = lambda task: make()
    shop = desk.app.add("shop", desk.build(framework, [edit, close, look]), retries=0, **options)
    chat = shop.options(session="s")
    async with desk.app:
        await approve_after_parking(desk, chat.submit("edit:0 close:0 look:0"))
        if "keep" in options:
            await chat.ask("look:0")
    return found


@pytest.mark.parametrize("framework", OPTIONS)
async def test_changed_and_kept_fields_come_back_with_their_types(desk, framework):
    values = {
        "price": Price(cents=25),
        "note": private_note(),
        "amount": 3,
        "anything": [NOON, b"\xff", Decimal("1.10"), Route("a", "b"), {1: {2}}, float("inf")],
    }
    found = await after_a_replay(desk, framework, State, lambda state: vars(state).update(values), keep=[*values])
    assert [repr(state) for state in found] == [repr(State(**values))] * 2
    assert [state.note._author for state in found] == ["ann"] * 2


@pytest.mark.parametrize("kind", [PlainTicket, Ticket, AttrsTicket, InheritingTicket, StructTicket, ModelTicket])
async def test_an_own_object_that_can_be_closed_is_no_connection(desk, kind):
    def deduct(state):
        state.anything.euros -= 70

    (state,) = await after_a_replay(desk, "openai-agents", lambda: State(anything=kind()), deduct)
    assert state.anything.euros == 30


@pytest.mark.parametrize("key_type", [str, int])
async def test_a_change_in_a_large_container_is_restored(desk, key_type):
    def make():
        return State(anything={key_type(number): 1 for number in range(10_001)})

    (state,) = await after_a_replay(desk, "pydantic-ai", make, lambda state: state.anything.update({key_type(7): 0}))
    assert state.anything[key_type(7)] == 0


async def test_a_replay_fails_if_a_deploy_has_renamed_a_changed_field(desk):
    kinds = [make_dataclass("Bill", [(name, int, 100)]) for name in ("euros", "amount")]
    with pytest.raises(TaskFailed, match=r"changed deps\.euros, which no longer exists"):
        await after_a_replay(desk, "pydantic-ai", lambda: kinds.pop(0)(), lambda bill: setattr(bill, "euros", 30))


def test_a_change_that_release_0_9_has_stored_is_restored_beside_an_object_that_can_be_closed():
    # As release 0.9 has recorded `state.tickets.clear()`. Its digest of the start leaves the ticket out.
    step = {
        "changes": [
            {"path": ["deps", "tickets"], "start": "3075cfc2fd603b91", "value": ["typing.Any", "[]"], "in_place": True}
        ],
        "by": "b441bdfedb045f6d",
    }
    state = State(tickets=[Ticket()])
    StateChanges(state, State, "deps").restore(step)
    assert state.tickets == []


def test_a_value_is_stored_as_data_that_people_can_read():
    assert StateChanges.dump([1, 2], [list[int]]) == {"type": "list[int]", "data": [1, 2]}


def test_the_error_about_a_changed_class_names_the_field_and_not_the_value():
    before, after = (make_dataclass("Card", [("number", kind)]) for kind in (str, int))
    with pytest.raises(GiveUp, match=r"no longer fits its type \(Card\.number\)") as raised:
        StateChanges.load(StateChanges.dump(before("x4711"), [before]), [after])
    assert "4711" not in str(raised.value)


@pytest.mark.parametrize("framework", OPTIONS)
async def test_returning_does_not_validate_the_output_of_an_agent_again(desk, framework):
    if framework == "pydantic-ai":
        agent = pydantic_ai.Agent(TestModel(custom_output_args={"cents": 25}), output_type=Price)
    else:
        agent = agents.Agent("quotes", model=ScriptedModel([[assistant_message('{"cents": 25}')]]), output_type=Price)
    quotes = desk.app.add("quotes", agent, retries=0)
    async with desk.app:
        assert (await quotes.returning(Price).ask("How much?")).cents == 2_500


async def test_a_function_of_an_llm_agent_gets_an_input_with_the_type_of_its_parameter(desk):
    seen = []

    def instructions(limit: Decimal) -> str:
        seen.append(limit * 2)
        return "Help."

    clerk = desk.app.add("clerk", LLMAgent, ScriptedProvider(["Fine."]), system_prompt=instructions)
    async with desk.app:
        await clerk.ask("Hello.", limit=Decimal(15))
    assert seen == [30]


def guarded_shop(desk, make_result, seen):
    @agents.tool_output_guardrail
    def withhold(data):
        seen.append(data.output)
        return agents.ToolGuardrailFunctionOutput.reject_content("withheld")

    @agents.function_tool(tool_output_guardrails=[withhold])
    def read(order: int):
        return make_result()

    agent = desk.build("openai-agents", [close])
    agent.tools.append(read)
    return agent, desk.app.add("shop", agent, retries=0)


@pytest.mark.parametrize("make_result", [private_note, lambda: "fraud"], ids=["object", "text"])
async def test_a_guardrail_gets_the_same_result_of_a_tool_without_a_return_type(desk, make_result):
    seen = []
    _agent, shop = guarded_shop(desk, make_result, seen)
    async with desk.app:
        await approve_after_parking(desk, shop.submit("read:0 close:0"))
    assert seen == [make_result()] * 2


async def test_a_guardrail_never_gets_the_text_of_a_result_that_cannot_be_stored(desk):
    seen = []
    _agent, shop = guarded_shop(desk, PlainTicket, seen)
    async with desk.app:
        with pytest.raises(TaskFailed, match="its output guardrails cannot check it again"):
            await approve_after_parking(desk, shop.submit("read:0 close:0"))
    assert [type(output) for output in seen] == [PlainTicket]


async def test_a_deploy_that_removes_a_guarded_tool_does_not_show_its_result(desk):
    def remove_tool():
        agent.tools = agent.tools[:-1]
        return private_note()

    agent, shop = guarded_shop(desk, remove_tool, [])
    async with desk.app:
        await approve_after_parking(desk, shop.submit("read:0 close:0"))
    assert "no longer available" in str(desk.prompt)
    assert "fraud" not in str(desk.prompt)


@pytest.mark.parametrize("wrap", [lambda note: note, pydantic_ai.ToolReturn], ids=["bare", "ToolReturn"])
async def test_a_hook_of_pydantic_ai_gets_the_object_of_a_tool_without_a_return_type(desk, wrap):
    seen = []

    class Watching(AbstractCapability):
        async def after_tool_execute(self, ctx, *, call, tool_def, args, result):
            if call.tool_name == "read":
                seen.append(getattr(result, "return_value", result))
            return result

    def read(order: int):
        return wrap(private_note())

    shop = desk.app.add("shop", desk.build("pydantic-ai", [read, close]), run={"capabilities": [Watching()]})
    async with desk.app:
        await approve_after_parking(desk, shop.submit("read:0 close:0"))
    assert seen == [private_note()] * 2
