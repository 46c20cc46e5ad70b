"""A scripted model, so that the example needs no key. For a real one: `model = AnthropicProvider()`."""

import re
from collections.abc import Sequence

from converge.extensions.llm import ChatMessage, Reply, ScriptedProvider, ToolCall

PLAN = ("find_order", "send_label", "refund")


def reply(messages: Sequence[ChatMessage]) -> Reply | str:
    said = [message.content for message in messages if message.role == "user"]
    results = [message.content for message in messages if message.role == "tool"]
    orders = re.findall(r"\d+", " ".join(said))
    if not orders:
        return "What is the number of your order?"
    if "refund" not in said[-1].lower():
        return f"Would you like a refund for order {orders[-1]}?"
    if len(results) < len(PLAN):
        step = PLAN[len(results)]
        return Reply("", (ToolCall(step, step, {"number": int(orders[-1])}),))
    return f"Order {orders[-1]} is refunded." if results[-1] == '"paid"' else "Sorry, the refund was declined."


model = ScriptedProvider(reply)
