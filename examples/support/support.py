"""A support desk: one model talks to many customers at once, and a person approves each refund."""

from dataclasses import dataclass
from decimal import Decimal

from support_model import model

from converge.app import App
from converge.core.tools import current_call, tool
from converge.extensions.llm import LLMAgent

app = App()


@dataclass
class Order:
    number: int
    total: Decimal


@tool
async def find_order(number: int) -> Order:
    """Look up an order."""
    return Order(number, Decimal("19.90"))


@tool
async def send_label(number: int) -> str:
    """Send the customer a return label."""
    return "sent"


@tool
async def refund(number: int) -> str:
    """Pay an order back."""
    print(f"refund of order {number}, idempotency key {current_call().once_key}", flush=True)
    return "paid"


tools = [find_order, send_label, refund]
desk = app.add("desk", LLMAgent, model, "You help the customers of a shop.", tools=tools, concurrency=50)
