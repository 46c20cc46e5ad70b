"""A stop in a task, a tool or an agent that runs in another process."""

import subprocess
import sys

import pytest

PROGRAM = """
import asyncio, os, sys
from pathlib import Path

from converge.app import App, current_call, tool
from converge.extensions.llm import InnerCall, Reply, ScriptedProvider, ToolCall
from converge.inspection import StoreView

app = App("sqlite:shop.db", transport="store")
orders = app.topic("orders", str)


def book():
    try:
        line = current_call().once_key
    except Exception:
        line = "went on"
    with open("bank", "a") as bank:
        print(line, file=bank)


def word():
    return os.urandom(4).hex()


@app.task(isolation="process")
def pay(invoice: str) -> None:
    book()


@app.step
async def new_invoice() -> str:
    return word()


@app.workflow
async def subtask() -> None:
    await pay.submit(await new_invoice())


@tool(isolation="process")
def refund(reason: str) -> str:
    "Pay back."
    book()
    return "paid"


def reply(messages):
    return "done" if messages[-1].role == "tool" else Reply("", (ToolCall("1", "refund", {"reason": word()}),))


cashier = app.add("cashier", "llm", model=ScriptedProvider(reply), tools=[refund], system_prompt=[word])


@app.task(isolation="process")
def own_agent() -> None:
    with InnerCall("refund", {"reason": word()}):
        book()


@app.task(isolation="process")
def publisher() -> None:
    asyncio.run(orders.publish("A"))


@orders.subscribe(each="deployment")
async def bill(order: str) -> None:
    book()


@app.task(retries=1, backoff=0)
async def sell(how: str) -> None:
    await (cashier.ask("Refund.") if how == "tool" else globals()[how].submit())
    assert current_call().epoch > 1


async def main():
    Path("bank").touch()
    handle = await sell.submit(sys.argv[1]).stored()
    while len(Path("bank").read_text().splitlines()) < 2:
        for stop in StoreView(app.tasks.store).stops(handle.id):
            app.tasks.answer_stop(handle.id, same_as=1, question=stop["id"])
        await asyncio.sleep(0.05)
    await handle


if __name__ == "__main__":
    app.run(main())
"""


@pytest.mark.slow
@pytest.mark.parametrize("how", ["subtask", "tool", "own_agent", "publisher"])
def test_the_payment_stops_and_then_gets_the_earlier_key(tmp_path, how):
    (tmp_path / "shop.py").write_text(PROGRAM)
    subprocess.run([sys.executable, "shop.py", how], cwd=tmp_path, check=True, timeout=90)
    first, second = (tmp_path / "bank").read_text().splitlines()
    assert first == second != "went on"
