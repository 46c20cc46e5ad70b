"""A hint may name a later class, or one that only type checkers import, with or without the future import."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.quick

HEAD = """
import asyncio, typing
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated

from converge.app import App, Worker, answer, tool
from converge.extensions.llm import LLMAgent, Reply, ScriptedProvider, ToolCall

if TYPE_CHECKING:
    from nowhere import Unknown

app = App()
"""
TAIL = """
@dataclass
class Order:
    euros: int

if __name__ == "__main__":
    print(app.run(main()))
"""
PROGRAMS = {
    "tasks": """
@app.task
def total(orders: list[Order] | None, extra: Annotated[Order, "more"]) -> Order:
    return Order(orders[0].euros + extra.euros)

@app.task
async def loose(order: Unknown) -> Unknown:
    return order

async def main():
    return (await total.submit([Order(40)], Order(await loose.submit(2)))).euros
""",
    "a wrapped task": """
import functools

def logged(function):
    @functools.wraps(function)
    async def wrapper(*args, **kwargs):
        return await function(*args, **kwargs)
    return wrapper

@app.task
@logged
async def double(order: Order) -> Order:
    return Order(2 * order.euros)

async def main():
    return (await double.submit(Order(21))).euros
""",
    "a local class": """
async def main():
    @app.task
    async def double(order: Local) -> Local:
        return Local(2 * order.euros)

    @dataclass
    class Local:
        euros: int

    return (await double.submit(Local(21))).euros
""",
    "a workflow": """
@app.on_process_start
def connect(client: Unknown = None) -> Unknown:
    pass

@app.step
def double(order: Order) -> Order:
    return Order(2 * order.euros)

@app.workflow
async def shop() -> None:
    async def price(order: Order) -> Order:
        return await double(order)

    await answer("price", price)

async def main():
    return (await shop.submit().ask("price", Order(21), returning=Order)).euros
""",
    "an agent": """
@tool
def double(order: Order) -> int:
    return 2 * order.euros

def check(question: Unknown) -> Unknown:
    return None

def model(messages):
    if messages[-1].role == "tool":
        return messages[-1].content
    return Reply("", (ToolCall("1", "double", {"order": {"euros": 21}}),))

desk = app.add("desk", LLMAgent, ScriptedProvider(model), tools=[double], check_question=check)

async def main():
    assert typing.get_type_hints(double) == {"order": Order, "return": int}  # as other frameworks read a tool
    return await desk.ask("Double it.")
""",
    "a class": """
class Clerk(Worker):
    def __init__(self, identity, client: Unknown = None):
        super().__init__(identity)

    async def work(self, task: Unknown) -> Unknown:
        return 42

clerk = app.add("clerk", Clerk, count=2)

async def main():
    return await clerk.ask("?")
""",
}
FIRST_LINES = {"plain": "", "future import": "from __future__ import annotations"}


@pytest.mark.parametrize("first_line", FIRST_LINES)
@pytest.mark.parametrize("name", PROGRAMS)
def test_a_hint_may_name_what_is_not_defined_yet(name, first_line, tmp_path):
    (tmp_path / "shop.py").write_text(FIRST_LINES[first_line] + HEAD + PROGRAMS[name] + TAIL)
    ran = subprocess.run([sys.executable, "shop.py"], cwd=tmp_path, capture_output=True, text=True, timeout=100)
    assert "42" in ran.stdout, ran.stderr
