"""The tool calls of an agent inside a tool have keys of their own and obey approvals, whichever two frameworks meet."""

import asyncio
import json
import os

import pytest
from langchain.agents import create_agent
from langchain_core.tools import StructuredTool, ToolException
from langchain_openai import ChatOpenAI
from langgraph.checkpoint.memory import InMemorySaver
from pydantic_ai import DeferredToolRequests, ModelRetry

from converge.app import App, TaskFailed, current_call, tool
from converge.coordination.approvals import Approvals
from converge.extensions.llm import InnerCall, LLMAgent, OpenAIProvider
from converge.extensions.llm.testing._model import Model
from converge.runtime.errors import Refused
from tests.agent_contract import nesting_tools, test_langgraph, test_llm_agent, test_openai_agents, test_pydantic_ai
from tests.agent_contract.test_stopped_agents import wait_for_stop
from tests.integrations.langgraph.conftest import eventually


class GraphWithoutCheckpoints(test_langgraph.TestLangGraph):
    def build(self, url, instructions, tools, needs_approval):
        return create_agent(ChatOpenAI(model="gpt-4o-mini", base_url=url, api_key="key"), tools, checkpointer=False)


class GraphWithOwnThread(test_langgraph.TestLangGraph):
    async def run_alone(self, agent, prompt):
        apart = agent.copy({"checkpointer": InMemorySaver()})
        state = await apart.ainvoke({"messages": [("user", prompt)]}, {"configurable": {"thread_id": "1"}})
        return state["messages"][-1].text


KINDS = {
    "pydantic-ai": test_pydantic_ai.TestPydanticAI(),
    "langgraph": test_langgraph.TestLangGraph(),
    "openai-agents": test_openai_agents.TestOpenAIAgents(),
    "llm": test_llm_agent.TestLLMAgent(),
    "no checkpoints": GraphWithoutCheckpoints(),
    "own thread": GraphWithOwnThread(),
}
FRAMEWORKS = ["pydantic-ai", "langgraph", "openai-agents"]
PAIRS = [(outer, inner) for outer in [*FRAMEWORKS, "llm"] for inner in FRAMEWORKS]
UNRECORDED = [pair for pair in PAIRS if pair != ("langgraph", "langgraph")]
UNRECORDED += [("langgraph", "no checkpoints"), ("langgraph", "own thread")]
TEA = ("pay", "tea")
CAKE = ("pay", "cake")


@pytest.fixture
def model():
    with Model() as model:
        yield model


class Shop:
    """An `outer` agent whose tool `consult` runs an `inner` one, which has the tool `pay` with these `marks`."""

    def __init__(self, model, outer, inner, *, marks=None, **options):
        self.app = App("memory")
        self.payments = []
        self.errors = []  # `pay` raises each once, after it has paid
        self._model = model
        self._rounds_after_interruption = None

        async def pay(text: str) -> str:
            """Pay."""
            self.payments.append((text, current_call().once_key))
            if self.errors:
                raise self.errors.pop()
            return "paid"

        async def consult(text: str) -> str:
            """Ask a specialist."""
            specialist = KINDS[inner].build(model.url, "Help.", [tool(pay, **marks) if marks else pay], ())
            answer = await KINDS[inner].run_alone(specialist, text)
            if (rounds := self._rounds_after_interruption) is not None:
                self._rounds_after_interruption = None
                model.script("inner", *rounds)
                self.app.tasks.release_task(current_call().agent_id, current_call().task_id)
                await asyncio.Future()
            return answer

        built = KINDS[outer].build(model.url, "Delegate.", [consult], ())
        self.agent = KINDS[outer].add(self.app, "clerk", built, **options)

    @property
    def keys(self):
        return {key for _, key in self.payments}

    def script(self, *rounds, then=None):
        """Let the inner model make these `rounds`. With `then`, the attempt ends there, and the next one gets those."""
        self._rounds_after_interruption = then
        self.inner = self._model.script("inner", *rounds)
        return self._model.script("outer", ("consult", self.inner.prompt))

    async def ask(self, *rounds, then=None):
        outer = self.script(*rounds, then=then)
        async with self.app:
            assert await self.agent.ask(outer.prompt) == outer.answer


@pytest.mark.guarantee("If a tool runs a")
@pytest.mark.parametrize(("outer", "inner"), [*UNRECORDED, ("langgraph", "langgraph")])
async def test_no_two_calls_share_a_key(model, outer, inner):
    shop = Shop(model, outer, inner)
    await shop.ask(TEA, [CAKE, TEA])
    assert len(shop.keys) == len(shop.payments) == 3


@pytest.mark.soak_except("langgraph-no checkpoints")
@pytest.mark.parametrize(("outer", "inner"), UNRECORDED)
async def test_a_call_keeps_its_key_in_another_round_of_the_next_attempt(model, outer, inner):
    shop = Shop(model, outer, inner)
    await shop.ask(TEA, CAKE, then=[CAKE, TEA, ("pay", "jam")])
    assert [text for text, _ in shop.payments] == ["tea", "cake", "cake", "tea", "jam"]
    assert len(set(shop.payments)) == len(shop.keys) == 3


@pytest.mark.soak_cases("pydantic-ai-pydantic-ai", "pydantic-ai-openai-agents", "langgraph-pydantic-ai")
@pytest.mark.guarantee("If a tool runs a")
@pytest.mark.parametrize(("outer", "inner"), UNRECORDED)
async def test_a_call_in_other_words_stops_the_task_until_a_person_gives_it_the_earlier_key(model, outer, inner):
    shop = Shop(model, outer, inner)
    outer_script = shop.script(TEA, CAKE, then=[TEA, ("pay", "a cake")])
    async with shop.app:
        handle = shop.agent.submit(outer_script.prompt)
        stop = await wait_for_stop(shop.app, handle)
        assert (stop["call"], [call["call"] for call in stop["earlier"]]) == (
            "pay(text='a cake')",
            ["pay(text='cake')"],
        )
        assert [text for text, _ in shop.payments] == ["tea", "cake", "tea"]
        assert len(outer_script.requests) == 1
        shop.app.tasks.answer_stop(handle.id, same_as=1)
        assert await handle == outer_script.answer
    (_, tea), (_, cake), *_ = shop.payments
    assert shop.payments[3:] == [("tea", tea), ("a cake", cake)]


@pytest.mark.soak_except("langgraph")
@pytest.mark.parametrize("inner", FRAMEWORKS)
async def test_a_read_only_tool_may_be_called_in_other_words(model, inner):
    shop = Shop(model, "pydantic-ai", inner, marks={"read_only": True})
    await shop.ask(TEA, then=[CAKE])
    assert [text for text, _ in shop.payments] == ["tea", "cake"]


@pytest.mark.parametrize(("inner", "error"), [("pydantic-ai", ModelRetry), ("openai-agents", ConnectionError)])
async def test_the_repeat_of_a_failed_call_has_its_key(model, inner, error):
    shop = Shop(model, "pydantic-ai", inner)
    shop.errors.append(error("the answer of the bank is lost"))
    await shop.ask(TEA, TEA, TEA)
    first, repeat, another = (key for _, key in shop.payments)
    assert first == repeat != another


async def test_the_repeat_of_a_call_whose_error_langchain_has_handled_has_its_key(model, monkeypatch):
    class Handling(test_langgraph.TestLangGraph):
        def build(self, url, instructions, tools, needs_approval):
            handled = [StructuredTool.from_function(coroutine=tools[0], handle_tool_error=True)]
            return super().build(url, instructions, handled, needs_approval)

    monkeypatch.setitem(KINDS, "handling", Handling())
    shop = Shop(model, "pydantic-ai", "handling")
    shop.errors.append(ToolException("the answer of the bank is lost"))
    await shop.ask(TEA, TEA)
    assert (len(shop.payments), len(shop.keys)) == (2, 1)


def assert_refused(shop, caplog):
    assert shop.payments == []
    assert "pay needs a person's approval" in shop.inner.requests[-1].text
    assert "has called pay, which needs approval, so the call is refused. Give that tool" in caplog.text


@pytest.mark.soak_except("llm-openai-agents")
@pytest.mark.parametrize(("outer", "inner"), PAIRS)
async def test_a_tool_that_is_marked_for_approval_is_refused(model, caplog, outer, inner):
    shop = Shop(model, outer, inner, marks={"approval": True})
    await shop.ask(TEA)
    assert_refused(shop, caplog)


@pytest.mark.guarantee("If a tool runs a")
@pytest.mark.parametrize("inner", FRAMEWORKS)
@pytest.mark.parametrize("outer", ["pydantic-ai", "openai-agents", "llm"])  # a graph takes no such rule
async def test_a_tool_that_a_rule_names_is_refused(model, caplog, outer, inner):
    shop = Shop(model, outer, inner, approvals={"needed_for": ["InvokeTool:pay"], "optional_tools": ["pay"]})
    await shop.ask(TEA)
    assert_refused(shop, caplog)


@pytest.mark.parametrize("output_type", [str, [str, DeferredToolRequests], str | DeferredToolRequests])
async def test_pydantic_ais_own_approval_is_refused_unless_the_caller_takes_it(model, caplog, monkeypatch, output_type):
    outputs = []

    class Asking(test_pydantic_ai.TestPydanticAI):
        def build(self, url, instructions, tools, needs_approval):
            return super().build(url, instructions, tools, ["pay"])

        async def run_alone(self, agent, prompt):
            outputs.append((await agent.run(prompt, output_type=output_type)).output)
            return "done"

    monkeypatch.setitem(KINDS, "asking", Asking())
    shop = Shop(model, "pydantic-ai", "asking")
    await shop.ask(TEA)
    if output_type is str:
        assert_refused(shop, caplog)
    else:
        assert [call.tool_name for call in outputs[0].approvals] == ["pay"]


@pytest.mark.parametrize("outer", [pytest.param("pydantic-ai", marks=pytest.mark.soak), "llm"])
async def test_the_next_turn_learns_that_a_failed_call_may_have_paid(model, outer):
    async def pay(text: str) -> str:
        """Pay."""
        return "paid"

    async def consult(text: str) -> str:
        """Ask a specialist."""
        return await KINDS["pydantic-ai"].run_alone(KINDS["pydantic-ai"].build(model.url, "Help.", [pay], ()), text)

    app = App("memory")
    ann = KINDS[outer].add(app, "clerk", KINDS[outer].build(model.url, "Delegate.", [consult], ())).options(session="a")
    inner = model.script("inner", TEA, faults={1: ["400"]})
    later = model.script("later")
    async with app:
        with pytest.raises(TaskFailed):
            await ann.ask(model.script("outer", ("consult", inner.prompt), faults={1: ["400"] * 9}).prompt)
        await ann.ask(later.prompt)
    assert "failed, perhaps after a part of its work; check what took effect" in later.requests[0].text


@pytest.mark.soak_except("llm")
@pytest.mark.parametrize("outer", ["pydantic-ai", "langgraph", "llm"])
async def test_an_added_agent_that_a_tool_asks_with_its_key_is_not_started_again(model, outer):
    payments = []
    calls = []

    async def pay(text: str) -> str:
        """Pay."""
        payments.append(text)
        return "paid"

    async def consult(text: str) -> str:
        """Ask the cashier."""
        calls.append(current_call())
        return await cashier.options(key=current_call().once_key).ask(text)

    app = App("memory")
    cashier = app.add("cashier", KINDS["pydantic-ai"].build(model.url, "Pay.", [pay], ()))
    clerk = KINDS[outer].add(app, "clerk", KINDS[outer].build(model.url, "Delegate.", [consult], ()))
    inner = model.script("inner", TEA, CAKE, faults={1: ["hold"]})
    script = model.script("outer", ("consult", inner.prompt))
    async with app:
        handle = clerk.submit(script.prompt)
        await eventually(inner.is_held)
        app.tasks.release_task(calls[0].agent_id, handle.id)
        await eventually(lambda: len(calls) == 2)
        model.release()
        assert await handle == script.answer
    assert payments == ["tea", "cake"]


async def test_an_approved_tool_may_wrap_a_tool_of_langchain_with_the_same_name(model):
    paid = []
    wrapped = StructuredTool.from_function(lambda text: paid.append(text), name="pay", description="Pay.")

    async def pay(text: str) -> None:
        """Pay."""
        await wrapped.ainvoke({"text": text})

    app = App("memory")
    agent = app.add("clerk", KINDS["pydantic-ai"].build(model.url, "Pay.", [tool(pay, approval=True)], ()))
    approvals = Approvals(app.tasks.store)
    async with app:
        handle = agent.submit(model.script("order", TEA).prompt)
        [request] = await eventually(approvals.waiting)
        approvals.approve(request.id, by="ann")
        await handle
    assert paid == ["tea"]


async def test_an_agent_in_the_process_of_a_plain_tool_has_keys_and_rules_too(model, tmp_path):
    app = App(f"sqlite:{tmp_path / 'shop.db'}")
    provider = OpenAIProvider("key", "gpt-4o-mini", base_url=model.url)
    rules = {"needed_for": ["InvokeTool:delete"], "optional_tools": ["delete"]}
    agent = app.add("clerk", LLMAgent, provider, tools=[nesting_tools.consult], approvals=rules)
    inner = model.script("inner", TEA, CAKE, ("delete", "all"))
    outer = model.script("outer", ("consult", f"{model.url} {inner.prompt}"))
    async with app.workers():
        await agent.ask(outer.prompt)
    process_id, *keys = json.loads(outer.requests[-1].body["messages"][-1]["content"])
    assert process_id != os.getpid()
    assert len(set(keys)) == len(keys) == 2
    assert "delete needs a person's approval" in inner.requests[-1].text


async def test_outside_an_agents_task_an_inner_call_has_its_own_key_and_refuses_too():
    app = App("memory")

    @app.task
    async def plain() -> bool:
        outer = current_call()
        with pytest.raises(Refused, match="needs a person's approval"), InnerCall("pay", {}, needs_approval=True):
            return False
        async with InnerCall("pay", {}):
            return current_call().once_key != outer.once_key

    with InnerCall("pay", {}):
        assert not InnerCall.is_needed()
    async with app:
        assert await plain.submit()


async def test_a_loop_of_ones_own_gets_keys_and_refusals_from_inner_call(model):
    keys = []

    async def consult(text: str) -> str:
        """Ask a specialist."""
        for order in (1, 2):
            async with InnerCall("pay", {"order": order}):
                keys.append(current_call().once_key)
        keys.append(current_call().once_key)
        with pytest.raises(Refused, match="needs a person's approval"), InnerCall("delete", {}, needs_approval=True):
            keys.clear()
        return "done"

    app = App("memory")
    agent = app.add("clerk", KINDS["pydantic-ai"].build(model.url, "Delegate.", [consult], ()))
    async with app:
        await agent.ask(model.script("outer", ("consult", "")).prompt)
    assert len(set(keys)) == 3
