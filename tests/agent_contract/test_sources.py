"""The web pages that a vendor cites follow their text into the stream, with each provider and framework."""

import asyncio

import agents
import pydantic_ai
import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import after_model
from langchain_anthropic import ChatAnthropic
from langchain_core.messages import AIMessage
from langchain_openai import ChatOpenAI
from langgraph.graph import START, MessagesState, StateGraph
from openai import AsyncOpenAI
from pydantic_ai.models.anthropic import AnthropicModel
from pydantic_ai.models.openai import OpenAIResponsesModel
from pydantic_ai.providers.anthropic import AnthropicProvider as ClaudeOfPydantic
from pydantic_ai.providers.openai import OpenAIProvider as OpenAIOfPydantic

from converge.app import App, tool
from converge.extensions.llm import AnthropicProvider, LLMAgent, OpenAIProvider, Reply, ScriptedProvider
from converge.extensions.llm._providers.compatible import OpenRouterProvider
from converge.pydantic_ai import PydanticAIProvider, durable
from tests.llm.agent.chatting import calls, items_of, text_in
from tests.llm.providers.citing import ANSWER, PORT, SOURCES, TIDES, CitingVendor

CITING = Reply(ANSWER, sources=[(TIDES, "Tides"), (PORT, "")])


@pytest.fixture
def vendor():
    with CitingVendor() as vendor:
        yield vendor


def berth() -> int:
    """Return a free berth."""
    return 7


def sources_in(items):
    return [item for item in items if item["type"] == "source"]


async def stream_of(*definition, **options):
    app = App()
    scout = app.add("scout", *definition, **options)
    async with app.workers(), asyncio.timeout(30):
        return await items_of(scout.submit("When is high tide?"))


def pydantic_openai(url):
    return OpenAIResponsesModel("gpt-4o-mini", provider=OpenAIOfPydantic(base_url=url, api_key="key"))


def pydantic_claude(url):
    return AnthropicModel("claude-sonnet-5-5", provider=ClaudeOfPydantic(base_url=url, api_key="key"))


def sdk_agent(url, kind=agents.OpenAIResponsesModel, **options):
    return agents.Agent("scout", model=kind("gpt-4o-mini", AsyncOpenAI(base_url=url, api_key="key")), **options)


def chat_openai(url, **options):
    return ChatOpenAI(model="gpt-4o-mini", base_url=url, api_key="key", use_responses_api=True, **options)


def chat_claude(url, **options):
    return ChatAnthropic(model="claude-sonnet-5-5", base_url=url, api_key="key", **options)


SEARCH = {"type": "web_search_20250305", "name": "web_search"}
PROVIDERS = {
    "chat": lambda url: OpenAIProvider("key", "gpt-4o-mini", base_url=url, api="chat"),
    "responses": lambda url: OpenAIProvider("key", "gpt-4o-mini", base_url=url, api="responses"),
    "openrouter": lambda url: OpenRouterProvider("key", "openai/gpt-4o-mini", base_url=url),
    "anthropic": lambda url: AnthropicProvider("key", base_url=url, extra_body={"tools": [SEARCH]}),
}
FRAMEWORKS = {
    "pydantic openai": lambda url: pydantic_ai.Agent(pydantic_openai(url)),
    "pydantic claude": lambda url: pydantic_ai.Agent(pydantic_claude(url)),
    "sdk responses": sdk_agent,
    "sdk chat": lambda url: sdk_agent(url, agents.OpenAIChatCompletionsModel),
}


@pytest.mark.parametrize("is_whole", [False, True])
@pytest.mark.parametrize("name", PROVIDERS)
async def test_a_provider_cites(vendor, name, is_whole):
    vendor.ignores_stream = is_whole
    items = await stream_of(LLMAgent, PROVIDERS[name](vendor.root))
    assert items == [{"type": "turn", "turn": 1}, {"type": "text", "text": ANSWER}, *SOURCES]


async def test_a_model_of_pydantic_ai_cites_as_a_provider(vendor):
    assert sources_in(await stream_of(LLMAgent, PydanticAIProvider(pydantic_claude(vendor.root)))) == SOURCES


async def test_a_web_search_in_extra_body_is_offered_beside_the_agents_tools(vendor):
    await stream_of(LLMAgent, PROVIDERS["anthropic"](vendor.root), tools=[tool(berth)])
    assert {"berth", "web_search"} <= {tool["name"] for tool in vendor.seen[0].body["tools"]}


async def test_reasoning_goes_back_to_openai_with_the_search_that_followed_it(vendor):
    provider = PROVIDERS["responses"](vendor.root)
    reply = await provider.complete([Reply("Hello.").to_message()])
    await provider.complete([reply.to_message()])
    await provider.aclose()
    thought, search, said = vendor.seen[1].body["input"]
    assert (thought["id"], search["id"], said["content"]) == ("rs_1", "ws_1", ANSWER)
    assert search["action"] == {"type": "search", "query": "tides"}


@pytest.mark.parametrize("stream", [True, False])
@pytest.mark.parametrize("name", FRAMEWORKS)
async def test_a_framework_cites(vendor, name, stream):
    items = await stream_of(FRAMEWORKS[name](vendor.root), stream=stream)
    assert (text_in(items), items[-2:], sources_in(items)) == (ANSWER, SOURCES, SOURCES)


@pytest.mark.parametrize("stream", [True, False])
@pytest.mark.parametrize("model", [chat_openai, chat_claude])
async def test_a_prebuilt_graph_cites(vendor, model, stream):
    items = await stream_of(create_agent(model(vendor.root, disable_streaming=not stream), tools=[SEARCH]))
    assert (text_in(items), items[-2:], sources_in(items)) == (ANSWER, SOURCES, SOURCES)


def graph_of(node):
    return StateGraph(MessagesState).add_node("answer", node).add_edge(START, "answer").compile()


@pytest.mark.parametrize(
    ("live", "returns_reply", "sources"), [(True, False, SOURCES), (False, True, SOURCES), (False, False, [])]
)
async def test_a_node_cites_only_with_text_that_is_streamed(vendor, live, returns_reply, sources):
    async def answer(state):
        reply = await chat_openai(vendor.root).ainvoke(state["messages"])
        return {"messages": [reply if returns_reply else AIMessage("Noon.")]}

    assert sources_in(await stream_of(graph_of(answer), live=live)) == sources


def block(_text):
    raise ValueError("blocked")


def checked_by_pydantic(url, check):
    agent = pydantic_ai.Agent(pydantic_claude(url))
    agent.output_validator(lambda text: check(text))  # it inspects the signature
    return agent


def checked_by_graph(url, check):
    @after_model
    def review(state, _runtime):
        reply = state["messages"][-1]
        text = check(str(reply.text))
        return None if text == reply.text else {"messages": [AIMessage(text, id=reply.id)]}

    return create_agent(chat_openai(url), middleware=[review])


@pytest.mark.parametrize("checked", [checked_by_pydantic, checked_by_graph])
@pytest.mark.parametrize(
    ("check", "text", "sources"), [(str.strip, ANSWER, SOURCES), (lambda _: "Masked.", "Masked.", []), (block, "", [])]
)
async def test_sources_wait_for_a_check_and_go_with_their_text(vendor, checked, check, text, sources):
    items = await stream_of(checked(vendor.root, check), retries=0)
    assert (text_in(items), sources_in(items)) == (text, sources)


@pytest.mark.parametrize("trips", [False, True])
@pytest.mark.parametrize("kind", ["input", "output"])
async def test_sources_wait_for_a_guardrail(vendor, kind, trips):
    async def guardrail(*_):
        await asyncio.sleep(0.3)  # the model replies meanwhile
        return agents.GuardrailFunctionOutput(None, tripwire_triggered=trips)

    wrapped = {"input": agents.InputGuardrail, "output": agents.OutputGuardrail}[kind](guardrail)
    items = await stream_of(sdk_agent(vendor.root, **{f"{kind}_guardrails": [wrapped]}))
    assert (text_in(items), sources_in(items)) == (("", []) if trips else (ANSWER, SOURCES))


async def test_an_agent_that_is_a_tool_cites_nothing(converge_sandbox):
    app = App()
    inner = agents.Agent("inner", model="gpt-4o-mini")
    outer = app.add("outer", agents.Agent("outer", model="gpt-4o-mini", tools=[inner.as_tool("ask", "Ask.")]))
    converge_sandbox.replace_model(outer, [calls("ask", input="Tide?"), CITING, "Noon."])
    async with app.workers():
        items = await items_of(outer.submit("When is high tide?"))
    assert (text_in(items), sources_in(items)) == ("Noon.", [])


async def test_an_agent_in_the_task_of_a_workflow_cites_nothing(vendor):
    app = App()
    agent = pydantic_ai.Agent(pydantic_claude(vendor.root), name="scout")

    @app.workflow
    async def plan() -> str:
        return (await durable(agent).run("When is high tide?")).output

    async with app.workers():
        handle = plan.submit()
        assert (await handle, await items_of(handle)) == (ANSWER, [])


def script(messages):
    if messages[-1].role == "tool":
        return CITING
    return Reply("One moment.", calls("berth").tool_calls, finish="tool_calls", sources=[(TIDES, "Tides")])


def scripted_graph():
    def node(*pages):
        notes = [{"type": "citation", "url": page["url"], "title": page["title"]} for page in pages]
        return lambda _: {"messages": [AIMessage([{"type": "text", "text": ANSWER, "annotations": notes}])]}

    graph = StateGraph(MessagesState).add_sequence([("first", node(SOURCES[0])), ("second", node(*SOURCES))])
    return graph.add_edge(START, "first").compile()


CRASHING = {
    "llm": lambda app: app.add("scout", LLMAgent, ScriptedProvider([]), tools=[tool(berth)]),
    "checked": lambda app: app.add(
        "scout", LLMAgent, ScriptedProvider([]), tools=[tool(berth)], check_answer=lambda text: text
    ),
    "pydantic": lambda app: app.add("scout", pydantic_ai.Agent("test", tools=[berth])),
    "sdk": lambda app: app.add("scout", agents.Agent("scout", model="gpt-4o", tools=[agents.function_tool(berth)])),
    "graph": lambda app: app.add("scout", scripted_graph()),
}


@pytest.mark.parametrize("name", CRASHING)
def test_a_crash_neither_loses_nor_repeats_a_source(converge_sandbox, name):
    app = App()
    scout = CRASHING[name](app)
    if name != "graph":
        converge_sandbox.replace_model(scout, ScriptedProvider(script))

    def scenario():
        handle = scout.submit("When is high tide?")
        assert app.run(handle) == ANSWER
        assert sources_in(item for _, item in handle.stream()) == SOURCES

    assert len(converge_sandbox.crash_at_every_step(scenario)) > 3
