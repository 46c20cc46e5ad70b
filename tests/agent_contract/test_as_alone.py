"""What a framework takes or gives alone works in an app too, or is refused with the line to write."""

import subprocess
import sys
from argparse import ArgumentParser
from dataclasses import dataclass
from typing import Any, TypedDict

import agents
import numpy as np
import pydantic_ai
import pytest
from agents.testing import ScriptedModel, assistant_message, function_call
from langchain_core.messages import HumanMessage
from langgraph.graph import START, StateGraph
from langgraph.types import Send

from converge.app import App, TaskFailed, current_call
from converge.coordination.approvals import Approvals
from converge.extensions.llm import Blocked
from converge.runtime.errors import ConfigError
from tests.agent_contract.desk import FRAMEWORKS, Desk
from tests.mcp.conftest import eventually

URL = "https://shop.example/a.png"
BLOCKS = [{"type": "text", "text": "What is it?"}, {"type": "image_url", "image_url": {"url": URL}}]
OWN_PROMPTS = {
    "pydantic-ai": [
        ["What is it?", pydantic_ai.ImageUrl(URL)],
        ["What is it?", pydantic_ai.BinaryContent(b"RIFF", media_type="audio/wav")],
        ["What is it?", {"kind": "document-url", "url": URL}],
        pydantic_ai.VideoUrl(URL),
        [pydantic_ai.ModelRequest.user_text_prompt("Hi")],
    ],
    "openai-agents": [
        [{"role": "user", "content": "Hi"}],
        [{"role": "user", "content": [{"type": "input_image", "image_url": URL}]}],
        [{"type": "input_text", "text": "Hi"}],
        [{"type": "function_call_output", "call_id": "1", "output": "3"}],
    ],
    "langgraph": [
        HumanMessage(BLOCKS),
        [HumanMessage("Hi")],
        [("system", "Be brief."), ("user", "Hi")],
        [{"role": "user", "content": "Hi"}],
        BLOCKS,
        ["What is it?", {"type": "image", "url": URL}],
    ],
}
DATA = [
    [["user", "walnut"], ["admin", "bob"]],
    [{"role": "user", "content": "walnut", "votes": 3}],
    [{"type": "image", "kind": "binary", "name": "walnut", "url": URL}],
]


class Listener(Desk):
    """Its model takes no word of a question for a tool call."""

    def respond(self, seen):
        prompt = seen.body["messages"][1:]
        seen.body["messages"] = [{"role": "user", "content": "Hi"}]
        reply = super().respond(seen)
        self.prompt = prompt
        return reply


@pytest.mark.parametrize("framework", FRAMEWORKS)
async def test_a_question_in_the_frameworks_own_form_is_refused_and_data_is_not(framework):
    with Listener() as desk:
        agent = desk.app.add("desk", desk.build(framework))
        async with desk.app:
            for prompt in OWN_PROMPTS[framework]:
                with pytest.raises(TaskFailed, match=r"image=image_bytes.*history=.*data="):
                    await agent.ask(prompt)
            assert desk.prompt == []
            for rows in DATA:
                await agent.ask(rows)
                assert "walnut" in desk.prompt[0]["content"]
            await agent.ask("Sum it up.", data=OWN_PROMPTS[framework][0])


async def test_a_graph_takes_messages_under_their_key_but_names_a_key_that_it_lacks():
    with Listener() as desk:
        agent = desk.app.add("desk", desk.build("langgraph"))
        async with desk.app:
            await agent.ask({"messages": [HumanMessage(BLOCKS)]})
            assert desk.prompt[0]["content"] == BLOCKS
            with pytest.raises(TaskFailed, match="the graph has no input 'customer'"):
                await agent.ask({"messages": [("user", "Hi")], "customer": "ann"})


@dataclass
class Fit:
    weights: Any
    loss: Any


def numbers():
    days = np.array(["2030-01-02"], "datetime64[D]")
    return {"fit": Fit(np.eye(2, dtype="f4"), np.float64(0.5)), "counts": {np.int64(1): np.True_}, "days": days}


PLAIN_NUMBERS = {"fit": {"weights": [[1, 0], [0, 1]], "loss": 0.5}, "counts": {"1": True}, "days": ["2030-01-02"]}


class Study(TypedDict):
    found: Any
    seen: str


@pytest.mark.quick
async def test_a_graph_gets_its_numpy_values_back_after_a_retry_and_returns_plain_ones():
    def look(state):
        if current_call().epoch == 1:
            raise ConnectionError
        return {"seen": repr(state["found"])}

    graph = StateGraph(Study).add_node("measure", lambda _: {"found": numbers()}).add_node(look)
    graph.add_edge(START, "measure").add_conditional_edges("measure", lambda state: [Send("look", state)])
    app = App("memory")
    study = app.add("study", graph.compile(), retries=1)
    async with app:
        assert await study.ask({"found": np.arange(2)}) == {"found": PLAIN_NUMBERS, "seen": repr(numbers())}


def agent_that_returns(framework, function):
    """Return an agent whose result is `function(its deps or context)`."""

    def report(context: pydantic_ai.RunContext):
        return function(context.deps)

    if framework == "pydantic-ai":
        return pydantic_ai.Agent("test", output_type=report)
    return agents.Agent(
        "reporter",
        model=ScriptedModel([[function_call("look", {}, call_id="1")]]),
        tools=[agents.function_tool(lambda: "", name_override="look")],
        tool_use_behavior=lambda context, _: agents.ToolsToFinalOutputResult(True, function(context.context)),
        output_type=int,
    )


@pytest.mark.parametrize(("framework", "option"), [("pydantic-ai", "deps"), ("openai-agents", "context")])
class TestAgents:
    async def test_a_text_is_given_as_it_is_and_numpy_values_return_as_plain_ones(self, framework, option):
        app = App("memory")
        agent = app.add("desk", agent_that_returns(framework, lambda name: {name: numbers()}), **{option: "Anne"})
        async with app:
            assert await agent.ask("Hi") == {"Anne": PLAIN_NUMBERS}

    @pytest.mark.parametrize("text", ["customer:anne", "shop.make_deps"])
    async def test_a_text_that_may_name_an_object_is_told_both_lines(self, framework, option, text):
        app = App("memory")
        app.add("desk", agent_that_returns(framework, str), **{option: text})
        with pytest.raises(ConfigError, match=f'{option}="module:name".*{option}=lambda task: {text!r}'):
            async with app:
                pass


async def test_deps_that_cannot_be_stored_are_told_of_a_tool_that_runs_again():
    def analyst(*, durable):
        agent = pydantic_ai.Agent("test", deps_type=dict)

        @agent.tool(durable=durable)
        def load(context: pydantic_ai.RunContext[dict]) -> None:
            context.deps["table"] = ArgumentParser("sales")

        @agent.output_validator
        def read(context: pydantic_ai.RunContext[dict], _answer: str) -> str:
            if current_call().epoch == 1:
                raise ConnectionError
            return context.deps["table"].prog

        return app.add(f"analyst-{durable}", agent, deps=lambda _: {}, retries=1)

    app = App("memory")
    recorded, repeated = analyst(durable=True), analyst(durable=False)
    async with app:
        with pytest.raises(TaskFailed, match=r"deps\.table.*@agent\.tool\(durable=False\)"):
            await recorded.ask("Hi")
        assert await repeated.ask("Hi") == "sales"


def test_a_program_without_arrays_does_not_import_numpy():
    program = """
import sys, decimal
from converge.adapters import dump_value, load_value
load_value(dump_value({1: (decimal.Decimal(2),)}))
assert "numpy" not in sys.modules
"""
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.parametrize("kind", ["input", "output"])
def test_a_tripwire_names_its_guardrail_and_its_class_but_not_what_it_has_found(kind):
    def no_homework(_context, _agent, _text):
        return agents.GuardrailFunctionOutput(output_info="card 4111", tripwire_triggered=True)

    guardrails = {f"{kind}_guardrails": [getattr(agents, f"{kind}_guardrail")(no_homework)]}
    app = App()
    desk = app.add("desk", agents.Agent("desk", model=ScriptedModel([[assistant_message("4")]]), **guardrails))
    with pytest.raises(TaskFailed, match=r"no_homework") as failed:
        app.run(desk.ask("2 + 2?"))
    assert failed.value.raised(Blocked)
    assert failed.value.raised(getattr(agents, f"{kind.title()}GuardrailTripwireTriggered"))
    assert "4111" not in failed.value.reason


def test_a_guardrail_of_the_agents_sdk_can_block_with_words_for_the_user():
    @agents.input_guardrail
    def no_homework(_context, _agent, _text):
        raise Blocked("No homework, please.")

    app = App()
    model = ScriptedModel([[assistant_message("4")]])
    desk = app.add("desk", agents.Agent("desk", model=model, input_guardrails=[no_homework]))
    with pytest.raises(TaskFailed) as failed:
        app.run(desk.ask("2 + 2?"))
    assert (failed.value.reason, failed.value.raised(Blocked)) == ("No homework, please.", True)


def test_the_caller_recognises_the_limit_of_a_framework():
    def look() -> str:
        """Look."""
        return "nothing"

    model = ScriptedModel([[function_call("look", {}, call_id="1")]])
    limits = {"usage_limits": pydantic_ai.UsageLimits(request_limit=1)}
    app = App()
    first = app.add("first", agents.Agent("first", model=model, tools=[agents.function_tool(look)]), max_turns=1)
    second = app.add("second", pydantic_ai.Agent("test", tools=[look]), run=limits)
    for desk, kind in [(first, agents.MaxTurnsExceeded), (second, pydantic_ai.UsageLimitExceeded)]:
        with pytest.raises(TaskFailed) as failed:
            app.run(desk.ask("Look."))
        assert failed.value.raised(kind)


async def test_the_formatter_of_the_agents_sdk_words_a_denial():
    @agents.function_tool(needs_approval=True)
    def mail() -> str:
        return "sent"

    model = ScriptedModel([[function_call("mail", {}, call_id="1")]])
    agent = agents.Agent("desk", model=model, tools=[mail], tool_use_behavior="stop_on_first_tool")
    config = agents.RunConfig(tool_error_formatter=lambda error: f"{error.kind}: no {error.tool_name}")
    app = App()
    desk = app.add("desk", agent, run_config=config)
    async with app.workers():
        handle = desk.submit("Write to her.")
        approvals = Approvals(app.tasks.store)
        await eventually(approvals.waiting)
        approvals.deny(approvals.waiting()[0].id, by="carol")
        assert await handle == "approval_rejected: no mail"


STRICT_GRAPH = """
from typing import TypedDict
from langgraph.graph import START, StateGraph
from langgraph.types import interrupt
from pydantic import BaseModel
from converge.app import App

class Part(BaseModel):
    title: str

class Outer(TypedDict):
    topic: str

class Inner(Outer):
    part: Part

def plan(state):
    return {"part": Part(title=state["topic"])}

def write(state):
    return {"topic": interrupt("Which word?") + state["part"].title}

inner = StateGraph(Inner).add_sequence([plan, write]).add_edge(START, "plan").compile()
app = App()
writer = app.add("writer", StateGraph(Outer).add_node("draft", inner).add_edge(START, "draft").compile())

async def main():
    handle = await writer.submit("tea").stored()
    await handle.send("draft", "green ")
    print(await handle)

app.run(main())
"""


def test_a_graph_gets_the_classes_of_its_state_back_under_strict_msgpack(monkeypatch):
    monkeypatch.setenv("LANGGRAPH_STRICT_MSGPACK", "true")
    ran = subprocess.run([sys.executable, "-c", STRICT_GRAPH], capture_output=True, text=True, check=False)
    assert (ran.stdout, ran.stderr) == ("{'topic': 'green tea'}\n", "")
