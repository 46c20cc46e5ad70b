"""A task and a tool that run in worker processes."""

from contextlib import suppress
from datetime import date

from converge.app import App
from converge.core.tools import tool
from converge.extensions.llm import LLMAgent, OverBudget, Reply, ScriptedProvider, ToolCall

app = App("memory")


@app.task(budget={"requests": 2})
def chatter() -> int:
    model = ScriptedProvider(lambda _: "Yes.")
    with suppress(OverBudget):
        for _ in range(5):
            model.chat([{"role": "user", "content": "Well?"}])
    return len(model.asked)


@tool(isolation="process")
def due() -> date:
    return date(2031, 5, 4)


def repeat_the_tool(shown):
    return shown[-1].content if shown[-1].role == "tool" else Reply("", (ToolCall("1", "due", {}),))


desk = app.add("desk", LLMAgent, ScriptedProvider(repeat_the_tool), tools=[due])
