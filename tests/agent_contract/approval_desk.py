"""The callers of a tool that needs approval. As a program, it is a worker with one of them."""

import asyncio
import sys
from functools import partial
from pathlib import Path

from converge.app import App, TaskFailed, tool
from converge.extensions.llm import LLMAgent, OpenAIProvider
from tests.agent_contract.test_grants import LANGGRAPH, PYDANTIC_AI, SDK


def add_step(app, url, function, approval):
    step = app.step(approval=approval)(function)

    @app.workflow
    async def cashier(text: str, euros: int) -> str:
        try:
            return await step(euros)
        except TaskFailed as failed:
            return failed.reason

    return cashier


def add_llm_agent(app, url, function, approval):
    model = OpenAIProvider("key", "gpt-4o-mini", base_url=url)
    return app.add("cashier", LLMAgent, model, "Help.", tools=[tool(approval=approval)(function)])


def add_framework(framework, app, url, function, approval):
    return app.add("cashier", framework.build(url, "Help.", [tool(approval=approval)(function)], ()))


AGENTS = {
    "LLMAgent": add_llm_agent,
    "pydantic-ai": partial(add_framework, PYDANTIC_AI),
    "openai-agents": partial(add_framework, SDK),
    "langgraph": partial(add_framework, LANGGRAPH),
}
CALLERS = {"step": add_step, **AGENTS}


def submit(cashier, caller, euros):
    return cashier.submit("Go.", euros) if caller == "step" else cashier.submit("Go.")


async def work(caller, url, store):
    async def refund(euros: int, days: int = 10) -> str:
        """Pay back."""
        await asyncio.to_thread(Path("began").write_text, f"{euros} {days}")
        await asyncio.Event().wait()

    app = App(store)
    cashier = CALLERS[caller](app, url, refund, lambda euros: euros > 100)
    async with app.workers():
        handle = await submit(cashier, caller, 400).stored()
        print(handle.id, flush=True)  # noqa: T201  # the test reads it
        await handle


if __name__ == "__main__":
    asyncio.run(work(*sys.argv[1:]))
