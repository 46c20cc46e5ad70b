"""A company whose agents do everything that the pages show: a support chat, and orders with a vote and an auction."""

import asyncio
from contextlib import asynccontextmanager, suppress
from typing import Literal

from converge.app import App, Member, TaskFailed, receive, sleep, tool
from converge.extensions.llm import Budget, LLMAgent, Reply, ScriptedProvider, ToolCall, Usage
from converge.inspection import StoreView
from tests.dashboard.browser import wait_until

USAGE = Usage(input_tokens=1200, output_tokens=80)


def calling(name, **arguments):
    return Reply("", (ToolCall(name, name, arguments),), usage=USAGE)


class Carrier(Member):
    def __init__(self, identity, price):
        super().__init__(identity)
        self.price = price

    def bid(self, item):
        return self.price

    def vote(self, question, options):
        return "yes" if self.price < 9 else "no"


def build(store, note="", pace=0.0):
    """`note` is added to what people, models and steps say. A step takes a few times `pace` seconds."""
    app, budget = App(store), Budget(input_price=3, output_price=15)

    @tool
    async def find_order(number: int) -> str:
        """Look up an order."""
        await asyncio.sleep(pace)
        return f"A desk lamp for 19.90, delivered on Monday.{note}"

    @tool(approval=True)
    async def refund(number: int, amount: float) -> str:
        """Pay an order back."""
        return "paid"

    def greet(messages):
        is_for_billing = "order" in messages[-1].content
        return calling("transfer_to_billing") if is_for_billing else Reply(f"Hello! How can I help?{note}", usage=USAGE)

    def bill(messages):
        if messages[-1].role != "tool":
            wants_refund = "refund" in messages[-1].content.rpartition("\n")[2]
            return calling("refund", number=7, amount=19.9) if wants_refund else calling("find_order", number=7)
        if "paid" in messages[-1].content:
            return Reply("Done. The **19.90** will be back on your card in three days.", usage=USAGE)
        return Reply(f"I am sorry about the **desk lamp**. I can:\n\n- send a new one\n- refund it{note}", usage=USAGE)

    support = app.add("support", LLMAgent, ScriptedProvider(greet), handoffs=["billing"], budget=budget)
    app.add("billing", LLMAgent, ScriptedProvider(bill), tools=[find_order, refund], budget=budget)
    carriers = app.pool("carriers", governance="democratic")
    for name, price in {"post": 5, "courier": 8, "drone": 12}.items():
        carriers.add(app.add(name, Carrier, price))

    @app.step
    async def put_back(item: str) -> None:
        await asyncio.sleep(pace)

    @app.step(compensate=put_back)
    async def reserve(item: str) -> str:
        await asyncio.sleep(2 * pace)
        return f"shelf 12{note}"

    @app.step
    async def charge(customer: str) -> None:
        await asyncio.sleep(3 * pace)
        if customer == "bob":
            raise ValueError(f"the card was declined{note}")

    @app.task
    async def label(item: str) -> str:
        await asyncio.sleep(4 * pace)
        return f"label.pdf{note}"

    @app.workflow
    async def order(customer: str, item: str = "lamp", speed: Literal["normal", "express"] = "normal") -> str:
        await reserve(item)
        await asyncio.gather(label.submit(item), support.ask("Write a greeting."))
        await carriers.vote(f"Ship it today?{note}", ["yes", "no"])
        await carriers.auction(f"{item}{note}", reverse=True)
        await sleep("packing", 2 * pace)
        await charge(customer)
        return await receive("delivered", str)

    @app.every("0 3 * * *")
    async def report() -> str:
        return "sent"

    return app, support, order


@asynccontextmanager
async def open_company(store, note="", pace=0.0):
    """Ann's chat waits for an approval, and her order for an event. Bob's order has failed. Yields the orders' ids."""
    app, support, order = build(store, note, pace)
    view = StoreView(store)

    def both_wait():
        view.refresh()
        return view.approvals() and "delivered" in view.sentence(view.task(waiting.id))

    async with app.workers():
        waiting, failed = await order.submit("ann").stored(), order.submit("bob")
        chat = support.options(session=f"ann{note}")
        await chat.ask(f"Hi{note}")
        await chat.ask("My order 7 arrived broken.")
        await chat.submit("A refund, please.").stored()
        with suppress(TaskFailed):
            await failed
        await asyncio.to_thread(wait_until, both_wait)
        yield {"waiting": waiting.id, "failed": failed.id}
