"""The program that `test_backtests.py` records and backtests. As a script, it does the jobs of `jobs.json`.

`KINDS` chooses the frameworks, whose imports take seconds. `CHANGED` stands for an edit of all prompts.
"""

import asyncio
import json
import os
import sys
from importlib.util import find_spec
from pathlib import Path

from converge.app import App, tool
from converge.coordination.approvals import Approvals

URL = os.environ["MODEL_URL"]
KINDS = os.environ["KINDS"].split()
IS_CHANGED = "CHANGED" in os.environ
PROMPT = "Be generous." if IS_CHANGED else "Be brief."
EFFECTS = Path("effects").resolve()
BANK = {"command": sys.executable, "args": [str(Path(__file__).with_name("backtest_server.py")), str(EFFECTS)]}

app = App("sqlite:shop.db")
askers = {}


def note_effect(name, text):
    with EFFECTS.open("a") as effects:
        effects.write(f"{name} {text}\n")
    return f"{name} has done {text}"


async def pay(text: str) -> str:
    """Pay for an item."""
    return note_effect("pay", text)


async def refund(text: str) -> str:
    """Pay money back. A person always approves that."""
    return note_effect("refund", text)


async def cancel(text: str) -> str:
    """Cancel an order. The changed program no longer asks a person."""
    return note_effect("cancel", text)


async def notify(text: float, by_mail: bool = not IS_CHANGED) -> str:
    """Tell the customer a sum. The changed program has flipped the default."""
    return note_effect("notify", text)


async def tip(text: float, currency: str = "EUR") -> str:
    """Give a tip."""
    return note_effect("tip", text)


@tool(read_only=True)
def search(text: str) -> str:
    """Search the help pages."""
    return note_effect("search", text)


def add(name, *agent, **options):
    askers[name] = app.add(name, *agent, concurrency=8, **options)


def add_llm_agents():
    from converge.extensions.llm import LLMAgent, OpenAIProvider

    def provider(**options):
        return OpenAIProvider("key", "gpt-4o-mini", base_url=URL, **options)

    add("llm-desk", LLMAgent, provider(), PROMPT, tools=[tool(pay)])
    add("llm-hosted", LLMAgent, provider(extra_body={"web_search_options": {}}), PROMPT)
    add("llm-stored", LLMAgent, provider(extra_body={"prompt": {"id": "pmpt_1"}}), PROMPT)
    add("llm-bank", "llm", provider=provider(), system_prompt=PROMPT, tools=[{"use": "mcp", **BANK}])


def add_pydantic_ai_agents():
    from pydantic_ai import Agent, ModelResponse, TextPart, Tool, ToolCallPart, WebSearchTool
    from pydantic_ai.capabilities import NativeTool
    from pydantic_ai.models.function import FunctionModel
    from pydantic_ai.models.openai import OpenAIChatModel, OpenAIResponsesModel
    from pydantic_ai.providers.openai import OpenAIProvider

    from converge.extensions.llm import LLMAgent
    from converge.pydantic_ai import PydanticAIProvider, durable

    provider = OpenAIProvider(base_url=URL, api_key="key")
    provider.client.max_retries = 0
    model = OpenAIChatModel("gpt-4o-mini", provider=provider)

    async def ship(text: str) -> str:
        """Ship the order."""
        return note_effect("ship", text)

    async def ring(text: str) -> str:
        """Ring the bell."""
        return note_effect("ring", text)

    async def mark_not_durable(_context, definition):
        definition.durable = False
        return definition

    tools = [pay, search, Tool(refund, requires_approval=True), Tool(cancel, requires_approval=not IS_CHANGED)]
    tools += [notify, tip]
    add("pydantic-desk", Agent(model, instructions=PROMPT, tools=[*tools, Tool(ring, prepare=mark_not_durable)]))
    add("pydantic-shipper", Agent(model, instructions=PROMPT, output_type=ship))
    if find_spec("fastmcp"):
        from pydantic_ai.mcp import MCPToolset

        add("pydantic-bank", Agent(model, instructions=PROMPT, toolsets=[MCPToolset({"mcpServers": {"bank": BANK}})]))
    responses = OpenAIResponsesModel("gpt-4o-mini", provider=provider)
    searcher = Agent(responses, instructions=PROMPT, capabilities=[NativeTool(WebSearchTool())])
    add("pydantic-hosted", searcher, stream=False)

    def lent(**settings):
        return PydanticAIProvider(OpenAIChatModel("gpt-4o-mini", provider=provider, settings=settings))

    add("lent-hosted", LLMAgent, lent(extra_body={"web_search_options": {}}), PROMPT)
    add("lent-desk", LLMAgent, lent(top_p=0.9 if IS_CHANGED else 0.5), "Only a setting changes.", tools=[tool(pay)])

    clerk = Agent(model, instructions=PROMPT, tools=[pay])

    @app.workflow
    async def order(question: str) -> str:
        return (await durable(clerk).run(question)).output

    def pay_once(messages, _info):
        """Needs no new connection, like a model whose connection an earlier request has left open."""
        return ModelResponse([ToolCallPart("pay", {"text": "unrecorded"}) if len(messages) == 1 else TextPart("Paid.")])

    @app.workflow
    async def careless(question: str) -> str:
        return (await Agent(FunctionModel(pay_once), tools=[pay]).run(question)).output

    askers.update({"pydantic-workflow": order, "pydantic-careless": careless})


def add_openai_agents():
    import agents
    from agents.mcp import MCPServerStdio
    from openai import AsyncOpenAI
    from pydantic import BaseModel

    class Question(BaseModel):
        text: str

    class AsAtOpenAI(agents.OpenAIChatCompletionsModel):
        """The SDK gives a key for the prompt cache only to requests to api.openai.com."""

        def _supports_default_prompt_cache_key(self):
            return True

    agents.set_tracing_disabled(True)
    client = AsyncOpenAI(base_url=URL, api_key="key", max_retries=0)
    model = AsAtOpenAI("gpt-4o-mini", client)

    def agent(name, **options):
        return agents.Agent(name, instructions=PROMPT, **{"model": model} | options)

    tools = [
        agents.function_tool(pay),
        agents.function_tool(search),
        agents.function_tool(notify, strict_mode=False),
        agents.function_tool(tip, strict_mode=False),
        agents.function_tool(refund, needs_approval=True),
        agents.function_tool(cancel, needs_approval=not IS_CHANGED),
    ]
    add("openai-desk", agent("desk", tools=tools))
    consult = agent("expert", tools=tools).as_tool("consult", "Ask the expert.", parameters=Question)
    boss = agents.handoff(agent("boss", tools=tools), on_handoff=lambda _context: note_effect("page", "boss"))
    add("openai-team", agent("front", tools=[consult], handoffs=[agent("billing", tools=tools), boss]))
    responses = agents.OpenAIResponsesModel("gpt-4o-mini", client)
    add("openai-hosted", agent("searcher", model=responses, tools=[agents.WebSearchTool()]), stream=False)

    @tool(read_only=True)
    def wire(text: str) -> str:
        """Has the name of the bank's tool, in another agent of the team."""
        return "a quote"

    quoter = agent("quoter", tools=[agents.function_tool(wire)])
    server = MCPServerStdio(BANK, client_session_timeout_seconds=60)
    add("openai-bank", agent("bank", mcp_servers=[server], handoffs=[quoter]))


def add_graph():
    from langgraph.graph import START, MessagesState, StateGraph

    def answer(_state):
        return {"messages": [("assistant", note_effect("node", "graph"))]}

    add("graph", StateGraph(MessagesState).add_node(answer).add_edge(START, "answer").compile())


ADDERS = {"llm": add_llm_agents, "pydantic": add_pydantic_ai_agents, "openai": add_openai_agents, "graph": add_graph}
for kind in KINDS:
    ADDERS[kind]()


async def approve_all():
    approvals = Approvals(app.tasks.store)
    while True:
        for asked in approvals.waiting():
            approvals.approve(asked.id, by="ann")
        await asyncio.sleep(0.05)


async def do_jobs(jobs):
    """Return the id of each job's task. The turns of a session run in the order in which they are submitted."""
    approving = asyncio.create_task(approve_all())
    handles = {}
    for name, (agent, session) in jobs.items():
        asker = askers[agent].options(session=session) if session else askers[agent]
        handles[name] = await asker.submit(f"Do job {name}.").stored()
    await asyncio.gather(*handles.values())
    approving.cancel()
    return {name: handle.id for name, handle in handles.items()}


if __name__ == "__main__":
    json.dump(app.run(do_jobs(json.loads(Path("jobs.json").read_text()))), sys.stdout)
