"""When its caller starts over, an added agent gets the replies of its model that have led to a payment again."""

import asyncio
import json

import pytest
from langchain_core.messages import HumanMessage
from langchain_core.messages.content import create_text_block
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, tools_condition

from converge.app import App, Retry, current_call
from converge.extensions.llm.testing._completions import Completion, events
from converge.extensions.llm.testing._server import LoopbackServer, Raw
from converge.inspection import StoreView
from tests.agent_contract import test_llm_agent
from tests.agent_contract.test_grants import LANGGRAPH, PYDANTIC_AI, SDK, chat
from tests.mcp.conftest import eventually

LLM_AGENT = test_llm_agent.TestLLMAgent()
LONG_TEXT = "Let me see. " * 500  # more than a step keeps for views


class RewordingModel(LoopbackServer):
    """Looks the order up, refunds it, and answers. No two replies have the same words or ids."""

    def __init__(self):
        super().__init__()
        self.url = f"{self.root}/v1"
        self.rounds = []

    def respond(self, seen):
        done = sum(message["role"] == "tool" for message in seen.body["messages"])
        self.rounds.append(done)
        number = len(self.rounds)
        planned = [("look_up", {}), ("refund", {"reason": f"reason {number}"})]
        calls = tuple((f"call_{number}", *call) for call in planned[done : done + 1])
        text = f"{LONG_TEXT}Reply {number}." if calls else f"Answer {number}."
        reply = Completion("gpt-4o-mini", text, calls, "tool_calls" if calls else "stop", 10, 5)
        if seen.body.get("stream"):
            return Raw(b"".join(events(reply.chunks())), "text/event-stream", headers={"Connection": "close"})
        return Raw(json.dumps(reply.whole()).encode(), headers={"Connection": "close"})


def add_built(framework):
    def add(app, model, tools):
        return framework.add(app, "cashier", framework.build(model.url, "Help.", tools, ()))

    return add


def add_graph(call_model):
    def add(app, model, tools):
        bound = chat(model).bind_tools(tools)
        builder = StateGraph(MessagesState).add_node("think", call_model(bound)).add_node("tools", ToolNode(tools))
        builder.add_edge(START, "think").add_edge("tools", "think").add_conditional_edges("think", tools_condition)
        return app.add("cashier", builder.compile())

    return add


def invoking(model):
    def think(state):
        hint = HumanMessage(content_blocks=[create_text_block("Be brief.")])  # which has a random id
        return {"messages": [model.invoke([hint, *state["messages"]])]}

    return think


def streaming(model):
    async def think(state):
        first, *others = [chunk async for chunk in model.astream(state["messages"])]
        return {"messages": [first + others]}

    return think


KINDS = {
    "llm": add_built(LLM_AGENT),
    "pydantic-ai": add_built(PYDANTIC_AI),
    "openai-agents": add_built(SDK),
    "create_agent": add_built(LANGGRAPH),
    "sync graph": add_graph(invoking),
    "streaming graph": add_graph(streaming),
}


def as_workflow(app, function):
    step = app.step(name="transfer")(function)

    @app.workflow
    async def refund(reason: str) -> str:
        """Pay back."""
        return await step(reason)

    return refund


class Shop:
    """An agent with its tools. `runs` has the handle of each task of that agent."""

    def __init__(self, app, model, add, *, has_workflow):
        self.app = app
        self.model = model
        self.status = "broken"
        self.pays = True
        self.lookups = 0
        self.payments = []
        self.runs = []
        self.hangs = False

        async def look_up() -> str:
            """Find the order."""
            self.lookups += 1
            return self.status

        async def refund(reason: str) -> str:
            """Pay back."""
            if self.pays:
                self.payments.append((reason, current_call().once_key))
            if self.hangs:
                await asyncio.Event().wait()
            return "paid"

        self.cashier = add(app, model, [look_up, as_workflow(app, refund) if has_workflow else refund])

    async def ask_in_each_attempt(self, attempts, *, error=ConnectionError, between=lambda: None, **options):
        """Return the answer that the caller gets in its last attempt."""

        @self.app.task(retries=attempts - 1, backoff=0, **options)
        async def complaint() -> str:
            self.runs.append(self.cashier.submit("Go."))
            answer = await self.runs[-1]
            if len(self.runs) < attempts:
                between()
                raise error
            return answer

        async with self.app.workers():
            return await complaint.submit()


@pytest.fixture
def has_workflow():
    return False


@pytest.fixture(params=KINDS)
def shop(request, tmp_path, has_workflow):
    with RewordingModel() as model:
        yield Shop(App(f"sqlite:{tmp_path}/store.db"), model, KINDS[request.param], has_workflow=has_workflow)


@pytest.mark.parametrize("has_workflow", [False, True], ids=["tool", "workflow"])
async def test_a_rewording_model_pays_once_and_only_its_later_replies_are_new(shop):
    assert await shop.ask_in_each_attempt(3) == "Answer 5."
    assert shop.model.rounds == [0, 1, 2, 2, 2]
    assert shop.lookups == 3
    assert shop.payments == [shop.payments[0]] * 3


async def test_a_run_that_is_cancelled_inside_its_payment_needs_no_person(shop):
    @shop.app.task(retries=1, backoff=0)
    async def complaint() -> str:
        answer = shop.cashier.submit("Go.")
        if shop.hangs:
            await eventually(lambda: shop.payments)
            shop.hangs = False
            raise ConnectionError
        return await answer

    shop.hangs = True
    async with shop.app.workers():
        assert await complaint.submit() == "Answer 3."
    assert shop.payments == [shop.payments[0]] * 2


async def test_a_reused_reply_is_streamed_and_is_no_spending(shop):
    await shop.ask_in_each_attempt(2, budget={"requests": 4})
    rerun = shop.cashier.handle(shop.runs[1].id)
    items = [item async for _, item in rerun.stream()]
    text = "".join(item["text"] for item in items if item["type"] == "text")
    assert text == f"{LONG_TEXT}Reply 1.{LONG_TEXT}Reply 2.Answer 4."
    assert [item["turn"] for item in items if item["type"] == "turn"] == [1, 2, 3]

    view = StoreView(shop.app.tasks.store)
    usage = view.describe_work(view.task(rerun.id))["usage"]
    assert (usage["calls"], usage["input_tokens"], usage["output_tokens"]) == (1, 10, 5)


async def test_replies_that_no_payment_has_followed_are_new(shop):
    shop.pays = False
    await shop.ask_in_each_attempt(2)
    assert shop.model.rounds == [0, 1, 2, 0, 1, 2]


async def test_the_model_is_asked_once_a_tool_answers_otherwise(shop):
    def repair():
        shop.status = "repaired"
        shop.pays = False

    await shop.ask_in_each_attempt(2, between=repair)
    assert shop.model.rounds == [0, 1, 2, 1, 2]


async def test_after_retry_all_replies_are_new(shop):
    def stop_paying():
        shop.pays = False

    await shop.ask_in_each_attempt(2, error=Retry, between=stop_paying)
    assert shop.model.rounds == [0, 1, 2, 0, 1, 2]


async def test_each_of_two_equal_requests_gets_its_own_reply(tmp_path):
    app = App(f"sqlite:{tmp_path}/store.db")
    drafts = []
    with RewordingModel() as model:

        async def draft(_state):
            drafts.append((await chat(model).ainvoke("Draft a letter.")).text)

        def post(_state):
            current_call().once_key  # noqa: B018  # which counts as a payment

        builder = StateGraph(MessagesState).add_sequence([("first", draft), ("second", draft), post])
        writer = app.add("writer", builder.add_edge(START, "first").compile())

        @app.task(retries=1, backoff=0)
        async def write() -> None:
            await writer.returning(dict).submit("Go.")
            assert len(drafts) == 4

        async with app.workers():
            await write.submit()
    first, second = drafts[:2]
    assert first != second
    assert drafts[2:] == [first, second]
