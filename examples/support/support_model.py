"""Scripted models, so that the example needs no key. To use a real one, give each agent `AnthropicProvider()`."""

import re
from collections.abc import Sequence

from converge.extensions.llm import ChatMessage, Reply, ScriptedProvider, ToolCall


def call(name: str, **arguments: float) -> Reply:
    return Reply("", (ToolCall(name, name, dict(arguments)),))


def said_by_customer(messages: Sequence[ChatMessage]) -> list[str]:
    return [message.content.lower() for message in messages if message.role == "user"]


def topic(messages: Sequence[ChatMessage]) -> str | None:
    """Return whom the latest message is for. After a handoff, the conversation so far stands above it."""
    latest = said_by_customer(messages)[-1].rpartition("\n")[2]
    if "wifi" in latest:
        return "wifi"
    return "billing" if "order" in latest or "refund" in latest else None


def triage(messages: Sequence[ChatMessage]) -> Reply | str:
    specialist = topic(messages)
    return "Is it about an order, or about your wifi?" if specialist is None else call(f"transfer_to_{specialist}")


def billing(messages: Sequence[ChatMessage]) -> Reply | str:
    if topic(messages) != "billing":
        return call("transfer_to_triage")
    said = said_by_customer(messages)
    orders = re.findall(r"order (\d+)", " ".join(said))
    if not orders:
        return 'Which order is it? Write it like "order 7".'
    number = int(orders[-1])
    if "refund" not in said[-1].rpartition("\n")[2]:
        return f"Would you like a refund for order {number}?"
    match [message.content for message in messages if message.role == "tool"]:
        case []:
            return call("find_order", number=number)
        case [total]:
            return call("refund", number=number, amount=float(total))
        case [_, '"paid"']:
            return f"Order {number} is refunded."
        case _:
            return "Sorry, the refund was declined."


def wifi(messages: Sequence[ChatMessage]) -> Reply | str:
    return "Please restart your router." if topic(messages) == "wifi" else call("transfer_to_triage")


triage_model = ScriptedProvider(triage)
billing_model = ScriptedProvider(billing)
wifi_model = ScriptedProvider(wifi)
