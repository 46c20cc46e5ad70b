"""`converge_sandbox.replace_model` for the added agents of Pydantic AI and of the OpenAI Agents SDK."""

import asyncio
from dataclasses import dataclass
lazy from unittest.mock import Mock

import pytest
from pydantic import BaseModel
lazy from agents import OpenAIChatCompletionsModel
lazy from agents.testing import ScriptedModel, assistant_message
lazy from agents.tracing.provider import DefaultTraceProvider
lazy from openai import AsyncOpenAI
lazy from pydantic_ai import Agent, NativeOutput, PromptedOutput, Tool
lazy from pydantic_ai.capabilities import ModelFallback, WebSearch
lazy from pydantic_ai.models.fallback import FallbackModel
lazy from pydantic_ai.models.openai import OpenAIChatModel
lazy from pydantic_ai.models.test import TestModel
lazy from pydantic_ai.providers.openai import OpenAIProvider

from converge.app import App, TaskFailed
from converge.coordination.approvals import Approvals
from converge.extensions.llm import Attachment, Overloaded, Reply, ScriptedProvider, ToolCall, Usage
lazy from converge.openai_agents import OpenAIAgent
lazy from converge.pydantic_ai import PydanticAIAgent

MODEL = "gpt-5.4-mini"


@dataclass
class Ticket:
    urgent: bool
    note: str = ""


class Label(BaseModel):
    label: str


async def price(item: str) -> int:
    """Return the price of an item."""
    return len(item)


def call(name, **arguments):
    return Reply("", (ToolCall("1", name, arguments),))


class PydanticAI:
    name = f"openai:{MODEL}"
    run_option = "run"

    def agent(self, model=name, *, approval=False, **options):
        tools = [Tool(price, requires_approval=approval)]
        return Agent(model, instructions="Be brief.", tools=tools, defer_model_check=True, **options)

    def real_model(self):
        return OpenAIChatModel(MODEL, provider=OpenAIProvider(api_key="none"))

    def model_that_says(self, text):
        return TestModel(call_tools=[], custom_output_text=text)


class AgentsSDK:
    name = MODEL
    run_option = "run_config"

    def agent(self, model=name, *, approval=False, **options):
        from agents import Agent, function_tool

        tools = [function_tool(price, needs_approval=approval)]
        return Agent("desk", model=model, instructions="Be brief.", tools=tools, **options)

    def real_model(self):
        return OpenAIChatCompletionsModel(MODEL, AsyncOpenAI(api_key="none"))

    def model_that_says(self, text):
        return ScriptedModel([[assistant_message(text)]])


@pytest.fixture(autouse=True)
def _no_keys(monkeypatch):
    monkeypatch.delenv("OPENAI_API_KEY", raising=False)
    monkeypatch.delenv("ANTHROPIC_API_KEY", raising=False)


@pytest.fixture(params=[PydanticAI, AgentsSDK])
def framework(request):
    return request.param()


@pytest.mark.quick
def test_a_script_calls_tools_and_shows_what_was_sent(converge_sandbox, framework):
    app = App()
    desk = app.add("desk", framework.agent())
    model = converge_sandbox.replace_model(desk, [call("price", item="tea"), call("price", item="cake"), "7 euros."])
    assert app.run(desk.ask("Tea and cake?")) == "7 euros."
    sent = model.asked[-1].messages
    assert [message.role for message in sent] == ["system", "user", "assistant", "tool", "assistant", "tool"]
    assert [message.content for message in sent] == ["Be brief.", "Tea and cake?", "", "3", "", "4"]
    assert sent[4].tool_calls[0].id == sent[5].tool_call_id
    assert [tool.name for tool in model.asked[0].tools] == ["price"]


@pytest.mark.soak_except("PydanticAI-False-False", "PydanticAI-True-False", "AgentsSDK-True-True")
@pytest.mark.parametrize("is_in_run", [False, True])
@pytest.mark.parametrize("is_object", [False, True])
def test_a_budget_counts_at_the_prices_of_the_real_model(converge_sandbox, framework, is_object, is_in_run):
    app = App()
    real = framework.real_model() if is_object else framework.name
    options = {framework.run_option: {"model": real}} if is_in_run else {}
    desk = app.add("desk", framework.agent(None if is_in_run else real), **options)
    costly = Reply("", call("price", item="tea").tool_calls, Usage(0, 1_000_000))
    model = converge_sandbox.replace_model(desk, [costly, "Affordable.", costly, "Too late."])
    assert app.run(desk.options(budget={"money": 5.0}).ask("Tea?")) == "Affordable."
    with pytest.raises(TaskFailed, match="budget"):
        app.run(desk.options(budget={"money": 4.0}).ask("Tea?"))
    assert len(model.asked) == 3


@pytest.mark.soak_except(
    "PydanticAI-Ticket-False",
    "PydanticAI-list-False",
    "AgentsSDK-Ticket-True",
    "AgentsSDK-Label-False",
    "AgentsSDK-int-False",
    "AgentsSDK-str-False",
)
@pytest.mark.parametrize("is_own_type", [False, True])
@pytest.mark.parametrize(
    ("kind", "text", "result"),
    [
        (Ticket, '{"urgent": true}', Ticket(urgent=True)),
        (Label, '{"result": {"label": "spam"}}', Label(label="spam")),
        (list[int], "[1, 2]", [1, 2]),
        (int, '{"result": 3}', 3),
        (str, "42", "42"),
    ],
    ids=["Ticket", "Label", "list", "int", "str"],
)
def test_a_typed_result_is_written_as_json(converge_sandbox, framework, is_own_type, kind, text, result):
    app = App()
    desk = app.add("desk", framework.agent(output_type=kind if is_own_type else bool))
    converge_sandbox.replace_model(desk, [text])
    assert app.run(desk.returning(kind).ask("Sort it.")) == result


@pytest.mark.soak_except("PydanticAI")
async def test_a_text_is_a_vote_or_a_bid(converge_sandbox, framework):
    app = App()
    pool = app.pool("board", governance="democratic")
    pool.add(app.add("ada", framework.agent()))
    converge_sandbox.replace_model("ada", ["yes", "No.", '{"result": "yes"}', "40"])
    async with app:
        assert [await pool.vote("Ship?", ["yes", "no"]) for _ in range(3)] == ["yes", "no", "yes"]
        assert (await pool.bidding("a piano")).bids == {"ada": 40}


async def test_a_task_that_waits_for_approval_gets_the_next_model(converge_sandbox, framework):
    app = App()
    desk = app.add("desk", framework.agent(approval=True))
    async with app:
        converge_sandbox.replace_model(desk, [call("price", item="tea")])
        handle = await desk.submit("Tea?").stored()
        await asyncio.sleep(1)
        converge_sandbox.replace_model(desk, lambda messages: f"{messages[-1].content} euros.")
        approvals = Approvals(app.tasks.store)
        (request,) = approvals.waiting()
        approvals.approve(request.id, by="carol")
        assert await handle == "3 euros."


def test_a_grant_hides_and_refuses_a_tool(converge_sandbox, framework):
    app = App()
    desk = app.add("desk", framework.agent())
    model = converge_sandbox.replace_model(desk, [call("price", item="tea"), "Sorry."])
    assert app.run(desk.options(user="ann", may=[]).ask("Tea?")) == "Sorry."
    assert not model.asked[0].tools
    assert "price" in model.asked[1].messages[-1].content


async def test_a_session_remembers_and_a_stream_is_live(converge_sandbox, framework):
    class Slow(ScriptedProvider):
        async def stream(self, messages, **options):
            async for piece in super().stream(messages, **options):
                await asyncio.sleep(2)
                yield piece

    app = App()
    ann = app.add("desk", framework.agent()).options(session="ann")
    tea = call("price", item="tea")
    model = converge_sandbox.replace_model(ann, Slow([tea, "3 euros.", tea, "Still 3."]))
    async with app:
        await ann.ask("Tea?")
        pieces = [item["text"] async for _, item in ann.submit("Now?").stream() if item["type"] == "text"]
    assert pieces == ["Still", " 3."]
    assert [message.content for message in model.asked[-1].messages[3:]] == ["3", "3 euros.", "Now?", "", "3"]


def test_the_model_is_sent_a_picture(converge_sandbox, framework):
    app, picture = App(), b"\x89PNG\r\n\x1a\n" + bytes(32)
    desk = app.add("desk", framework.agent())
    model = converge_sandbox.replace_model(desk, ["A cat."])
    assert app.run(desk.ask("What is this?", photo=picture)) == "A cat."
    assert model.asked[0].messages[-1].attachments == (Attachment(picture, "image/png"),)


@pytest.mark.soak_except("AgentsSDK")
def test_a_provider_needs_only_complete(converge_sandbox, framework):
    class Plain:
        async def complete(self, messages, *, tools, max_output_tokens, temperature):
            return Reply("4")

    app = App()
    desk = app.add("desk", framework.agent())
    converge_sandbox.replace_model(desk, Plain())
    assert app.run(desk.ask("Tea?")) == "4"
    assert app.run(desk.returning(int).ask("Tea?")) == 4


@pytest.mark.soak_except("PydanticAI")
def test_the_same_object_keeps_its_model_under_another_name(converge_sandbox, framework):
    app, agent = App(), framework.agent(framework.model_that_says("own"))
    desk, twin = app.add("desk", agent), app.add("twin", agent)
    converge_sandbox.replace_model(desk, ["replaced"])
    assert [app.run(added.ask("Hi")) for added in (desk, twin)] == ["replaced", "own"]


@pytest.mark.soak_except("PydanticAI")
def test_the_trait_undoes_a_replacement(converge_sandbox, framework):

    def build(identity):
        adapter = PydanticAIAgent if isinstance(framework, PydanticAI) else OpenAIAgent
        agent = adapter(identity, agent=framework.agent(framework.model_that_says("own")))
        undo = agent.converge_traits.replace_model(agent, ScriptedProvider(["replaced"]))
        undo()
        return agent

    app = App()
    assert app.run(app.add("desk", build).ask("Hi")) == "own"


@pytest.mark.soak_except("AgentsSDK")
def test_an_outage_is_retried_but_an_exhausted_script_is_not(converge_sandbox, framework):
    app = App()
    desk = app.add("desk", framework.agent(), retries=3)
    model = converge_sandbox.replace_model(desk, [Overloaded("busy"), call("price", item="tea")])
    with pytest.raises(TaskFailed, match=r"the script has 2 replies; this is call 3.*Add replies"):
        app.run(desk.ask("Tea?"))
    assert len(model.asked) == 3


@pytest.mark.soak_except("AgentsSDK")
def test_a_replacement_lasts_through_all_crashes(converge_sandbox, framework):
    app = App()
    desk = app.add("desk", framework.agent())
    converge_sandbox.replace_model(desk, lambda sent: "3" if sent[-1].role == "tool" else call("price", item="tea"))

    def scenario():
        assert app.run(desk.ask("Tea?")) == "3"

    assert converge_sandbox.crash_at_every_step(scenario)


def test_one_script_serves_handoffs_and_agents_as_tools(converge_sandbox):
    from agents import Agent

    clerk = Agent("clerk", model="litellm/anthropic/claude-sonnet-5-5")
    billing = Agent("billing", tools=[clerk.as_tool("clerk", "Finds a bill.", on_stream=lambda _event: None)])
    app = App()
    desk = app.add("desk", AgentsSDK().agent(handoffs=[billing]))
    calls = [call("transfer_to_billing"), call("clerk", input="Bill 7?")]
    model = converge_sandbox.replace_model(desk, [*calls, "paid", "It is paid.", *calls])
    assert app.run(desk.ask("My bill?")) == "It is paid."
    assert [request.messages[-1].content for request in model.asked[2:]] == ["Bill 7?", "paid"]
    with pytest.raises(TaskFailed, match="this is call 7"):
        app.run(desk.ask("My bill?"))
    assert len(model.asked) == 7


def test_the_sdk_makes_no_trace_of_a_replaced_agent(converge_sandbox, monkeypatch):
    traces, processor = DefaultTraceProvider(), Mock()
    traces.set_disabled(False)
    traces.set_processors([processor])
    monkeypatch.setattr("agents.tracing.setup.GLOBAL_TRACE_PROVIDER", traces)
    app, agent = App(), AgentsSDK().agent(AgentsSDK().model_that_says("own"))
    desk, twin = app.add("desk", agent), app.add("twin", agent)
    converge_sandbox.replace_model(desk, [call("price", item="tea"), "3"])
    app.run(desk.ask("Tea?"))
    assert not processor.method_calls
    app.run(twin.ask("Tea?"))
    assert processor.method_calls


def test_the_options_of_pydantic_ai_take_the_same_script(converge_sandbox):

    async def read_events(_context, events):
        async for _event in events:
            pass

    framework = PydanticAI()
    for options, run in [
        ({"output_type": NativeOutput(Label)}, {}),
        ({"output_type": PromptedOutput(Label)}, {}),
        ({"output_type": [Ticket, Label]}, {}),
        ({"model": FallbackModel(framework.real_model(), framework.real_model())}, {}),
        ({"model": f"openai-chat:{MODEL}"}, {}),
        ({"capabilities": [ModelFallback("anthropic:claude-sonnet-5-5")]}, {}),
        ({"capabilities": [WebSearch()]}, {}),
        ({}, {"event_stream_handler": read_events}),
        ({}, {"usage_limits": {"count_tokens_before_request": True, "input_tokens_limit": 1000}}),
    ]:
        app = App()
        desk = app.add("desk", framework.agent(**{"output_type": Label} | options), run=run, budget={"money": 1.0})
        converge_sandbox.replace_model(desk, ['{"label": "spam"}'])
        assert app.run(desk.ask("You won!")) == {"label": "spam"}
