"""Each kind of Converge's own work, without retries."""

import sys
from pathlib import Path

from commands import main
from programs import await_program, run_program

from converge.app import App
from converge.core.tools import tool
from converge.extensions.llm import LLMAgent, Reply, ScriptedProvider, ToolCall

app = App()


@app.task
def plain(report: str) -> str:
    return run_program("plain")


@app.task
async def coroutine(report: str) -> str:
    return await await_program("coroutine")


@app.step
async def export() -> str:
    return await await_program("step")


@app.workflow
async def step(report: str) -> str:
    return await export()


@app.step
def refund() -> None:
    Path("refunded").touch()


@app.step(compensate=refund)
async def charge() -> None:
    pass


@app.task
async def deliver() -> str:
    return await await_program("order")


@app.workflow
async def order(report: str) -> str:
    await charge()
    return await deliver.submit()


@app.step
def undo() -> None:
    run_program("compensation")
    Path("undone").touch()


@app.step(compensate=undo)
async def book() -> None:
    pass


@app.workflow
async def compensation(report: str) -> str:
    await book()
    raise ValueError("sold out")


@tool
async def local() -> str:
    """Export."""
    return await await_program("tool")


def model_that_calls(name):
    def reply(messages):
        if messages[-1].role != "tool":
            return Reply("", (ToolCall("c1", name, {}),))
        return "exported" if "exported" in messages[-1].content else "failed"

    return ScriptedProvider(reply)


server = {"use": "mcp", "command": sys.executable, "args": ["server.py"], "allow": ["remote"]}
KINDS = {
    "plain": plain,
    "coroutine": coroutine,
    "step": step,
    "order": order,
    "compensation": compensation,
    "tool": app.add("clerk", LLMAgent, model_that_calls("local"), tools=[local]),
    "mcp": app.add("desk", LLMAgent, model_that_calls("remote"), tools=[server]),
}

if __name__ == "__main__":
    main(app, KINDS)
