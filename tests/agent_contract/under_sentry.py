"""Each kind of agent under Sentry's default integrations, which patch the frameworks for the whole process.

The program writes the file `report`: for each scenario its outcome, the tools that ran, and the events that Sentry got.
"""

import asyncio
import json
import logging
import os
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import sentry_sdk
from sentry_sdk.integrations.logging import LoggingIntegration

from converge.app import App, TaskFailed, Worker, tool
from converge.coordination.approvals import Approvals
from converge.core.errors import ToolFailed
from converge.core.task import Task
from converge.extensions.llm import AnthropicProvider, LLMAgent, OpenAIProvider
from converge.testing.llm import Answer, FunctionCall
from tests.llm.providers.loopback import LoopbackVendor

CART_SERVER = Path(__file__).parents[1] / "mcp/cart_server.py"
events = []
ran = []
app = App("memory")


class ToList(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        if (event := envelope.get_event()) is not None:
            events.append(event)


@tool
async def ship(order: int) -> str:
    """Ship an order."""
    ran.append(order)
    return "shipped"


async def refund(order: int) -> str:
    """Refund an order."""
    ran.append(order)
    return "refunded"


@tool
async def price(order: int) -> str:
    """Say what an order costs."""
    return {}["price"]


@tool(isolation="process")
def price_in_process(order: int) -> str:
    """Say what an order costs."""
    assert os.getpid() != int(os.environ["MAIN_PID"])
    return {}["price"]


@tool
async def pay(card: str) -> str:
    """Pay."""
    raise ValueError(f"{card} is blocked at https://bank.example/pay?api_key={os.environ['API_KEY']}")


@tool
async def decline(order: int) -> str:
    """Decline on purpose."""
    raise ToolFailed("no such order")


@app.task(timeout=0.5)
async def hang(signs_in: str = "") -> None:
    if signs_in:
        sentry_sdk.set_user({"id": signs_in})
    await asyncio.Event().wait()


@app.task
def crash() -> None:
    os._exit(3)


@app.task
def plain_bug() -> None:
    raise KeyError("price")


class Clerk(Worker):
    async def work(self, task):
        return await price(7)


def add_agents(openai_url, anthropic_url):
    import agents
    import pydantic_ai
    from langchain.agents import create_agent
    from langchain.agents.middleware import HumanInTheLoopMiddleware
    from langchain_openai import ChatOpenAI
    from openai import AsyncOpenAI
    from pydantic_ai.models.openai import OpenAIChatModel
    from pydantic_ai.providers.openai import OpenAIProvider as PydanticProvider

    class Hooks(agents.AgentHooks):
        async def on_tool_start(self, context, agent, tool):
            ran.append("hook")

    @agents.function_tool(failure_error_function=None)
    async def pay_or_fail() -> str:
        """Pay."""
        return await pay(os.environ["CARD"])

    tools = [ship, tool(approval=True)(refund), price]
    client = AsyncOpenAI(base_url=openai_url, api_key="key")
    sdk_model = agents.OpenAIChatCompletionsModel("gpt-4o", client)
    sdk_agent = agents.Agent("sdk", model=sdk_model, tools=[*map(agents.function_tool, tools)])
    pydantic_model = OpenAIChatModel("gpt-4o", provider=PydanticProvider(openai_client=client))
    graph_model = ChatOpenAI(model="gpt-4o", base_url=openai_url, api_key="key")
    review = HumanInTheLoopMiddleware({"refund": {"allowed_decisions": ["approve", "reject"]}})
    provider = OpenAIProvider("key", "gpt-4o", base_url=openai_url)
    cart = {"use": "mcp", "command": sys.executable, "args": [str(CART_SERVER), "."], "allow": ["add"]}
    cart["per"] = "app"
    return {
        "openai": app.add("openai", LLMAgent, provider, tools=tools),
        "anthropic": app.add("anthropic", LLMAgent, AnthropicProvider("key", base_url=anthropic_url), tools=tools),
        "pydantic-ai": app.add("pydantic-ai", pydantic_ai.Agent(pydantic_model, tools=tools)),
        "openai-agents": app.add("openai-agents", sdk_agent),
        "langgraph": app.add("langgraph", create_agent(graph_model, [ship, refund, price], middleware=[review])),
        "hooked": app.add("hooked", sdk_agent.clone(hooks=Hooks())),
        "paying": app.add("paying", sdk_agent.clone(tools=[pay_or_fail]), hidden=["card"]),
        "desk": app.add("desk", LLMAgent, provider, tools=[price_in_process, pay, decline, cart], hidden=["card"]),
    }


async def first_of(find):
    while True:
        if found := find():
            return found[0]
        await asyncio.sleep(0.02)


async def lose_worker():
    """Claim a task as a worker that is never heard of again, and wait until the others have failed it."""
    task = Task(required_capabilities=["elsewhere"], constraints={"max_attempts": 1, "claim_ttl_sec": 0.5})
    task.constraints["grants"] = [{"to": "elsewhere", "at": time.time(), "user": "ann"}]
    app.tasks.submit(task)
    assert app.tasks.claim("lost", task.id)
    return (await first_of(events.copy))["logentry"]["formatted"]


async def main(agents, clerk, vendors):
    report = {}

    async def record(name, handle):
        try:
            outcome = await handle
        except TaskFailed as failed:
            outcome = f"failed: {failed.reason}"
        report[name] = {"outcome": outcome, "ran": ran.copy(), "events": events.copy()}
        ran.clear()
        events.clear()

    def ask(kind, tool_name, arguments, **inputs):
        vendor = vendors["anthropic" if kind == "anthropic" else "openai"]
        vendor._script.clear()
        vendor.will(Answer("", (FunctionCall(tool_name, arguments),), finish="tool_calls"), Answer("Done."))
        return agents[kind].options(user="ann").submit("Go.", **inputs)

    async def approving(handle):
        approvals = Approvals(app.tasks.store)
        request = await first_of(approvals.waiting)
        ran.append("asked")
        approvals.approve(request.id, by="carol")
        return await handle

    for kind in ("openai", "anthropic", "pydantic-ai", "openai-agents", "langgraph"):
        await record(f"{kind} ships", ask(kind, "ship", {"order": 7}))
        await record(f"{kind} refunds", approving(ask(kind, "refund", {"order": 7})))
        await record(f"{kind} has a bug", ask(kind, "price", {"order": 7}))
        await record(f"{kind} gets invalid arguments", ask(kind, "ship", {"order": "seven"}))
    await record("hooks", ask("hooked", "ship", {"order": 7}))
    await record("process has a bug", ask("desk", "price_in_process", {"order": 7}))
    await record("secrets", ask("desk", "pay", {}, card=os.environ["CARD"]))
    await record("secrets in the SDK", ask("paying", "pay_or_fail", {}, card=os.environ["CARD"]))
    await record("on purpose", ask("desk", "decline", {"order": 7}))
    await record("mcp", ask("desk", "add", {"item": "tea"}))
    report["mcp"]["told"] = vendors["openai"].seen[-1].body["messages"][-1]["content"]
    await record("worker has a bug", clerk.options(user="ann").submit("Go."))
    await record("plain task has a bug", plain_bug.options(user="ann").submit())
    await record("timeout", hang.options(user="ann").submit())
    await record("timeout after set_user", hang.submit("bob"))
    await record("timeout without a user", hang.submit())
    await record("crash", crash.options(user="ann").submit())
    await record("lost worker", lose_worker())
    return report


if __name__ == "__main__":
    os.environ["MAIN_PID"] = str(os.getpid())
    sentry_sdk.init(transport=ToList(), integrations=[LoggingIntegration(level=None, event_level=logging.ERROR)])
    with ExitStack() as stack:
        vendors = {name: stack.enter_context(LoopbackVendor(name)) for name in ("openai", "anthropic")}
        agents = add_agents(vendors["openai"].url, vendors["anthropic"].url)
        report = app.run(main(agents, app.add("clerk", Clerk), vendors))
    Path("report").write_text(json.dumps(report))
