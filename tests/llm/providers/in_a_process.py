"""A tool that calls a provider in a worker process."""

from contextlib import suppress

from converge.app import App
from converge.core.tools import tool
from converge.extensions.llm import LLMAgent, OverBudget, Reply, ScriptedProvider, ToolCall

app = App("memory")


@tool(isolation="process")
def consult() -> None:
    model = ScriptedProvider(lambda _: "Yes.")
    with suppress(OverBudget):
        for _ in range(2):
            list(model.chat_stream([{"role": "user", "content": "Well?"}]))


outer = ScriptedProvider(lambda _: Reply("", (ToolCall("1", "consult", {}),)))
desk = app.add("desk", LLMAgent, outer, tools=[consult])


@app.task(budget={"requests": 4})
async def job() -> None:
    await desk.ask("Well?")
