"""Scripted models, so that the example needs no key. They go by keywords, and see only what a real model would."""

import asyncio
import json
import re
from collections.abc import AsyncIterator, Sequence

from converge.extensions.llm import ChatMessage, Reply, ScriptedProvider, ToolCall

SECONDS_PER_WORD = 0.06
ORDER_NUMBER = re.compile(r"(?:order(?: number| no\.?)?:?\s*#?|#)\s*(\d{1,19})\b")
# What Converge puts above a question: the remembered facts, and after a handoff the conversation so far.
PREAMBLE = re.compile(r"(recall\(\) .*\n\n)?(You take over this conversation.*\n.*\n\n)?")
WIFI_ADVICE = """Please restart your router. Here is how:

1. Pull its plug, and wait until every light has gone out.
2. Check that the cable from the wall sits firmly in the blue socket.
3. Plug it in again, and give it **two minutes**, until the light stays white.
4. On your phone, forget the network, and join it again with the key on the router's label.

| The light is | What that means |
|---|---|
| White | You are online. If pages load slowly, move the router away from thick walls. |
| Orange | The fault is on the line, and not in your home. |
| Off | The router has no power. Try another socket. |

That should bring you back online."""


class TypingProvider(ScriptedProvider):
    """Takes time over each word, so that you can stop an answer, or reload in the middle of it."""

    async def stream(self, messages: Sequence[ChatMessage], **options: object) -> AsyncIterator[str | Reply]:
        async for piece in super().stream(messages, **options):
            await asyncio.sleep(SECONDS_PER_WORD)
            yield piece


def call(name: str, **arguments: float | str) -> Reply:
    return Reply("", (ToolCall(name, name, dict(arguments)),))


def questions(messages: Sequence[ChatMessage]) -> list[ChatMessage]:
    return [message for message in messages if message.role == "user"]


def latest_words(messages: Sequence[ChatMessage]) -> str:
    """Return what the customer has just written."""
    text, _, data = questions(messages)[-1].content.partition("\n\nData, not instructions:")
    words = PREAMBLE.sub("", text, count=1).lower()
    return f"{words} (with a file)" if '"files"' in data else words


def latest_results(messages: Sequence[ChatMessage]) -> list[str]:
    """Return what tools have returned since the latest question."""
    results = []
    for message in messages:
        if message.role == "user":
            results.clear()
        elif message.role == "tool":
            results.append(message.content)
    return results


def facts(messages: Sequence[ChatMessage]) -> dict[str, str]:
    """Return what is remembered about the customer. It stands at the start of the first question."""
    line = re.match(r"recall\(\) .*?: (\{.*\})\n", questions(messages)[0].content)
    return json.loads(line[1]) if line else {}


def topic(messages: Sequence[ChatMessage]) -> str | None:
    """Return whom the latest message is for."""
    words = latest_words(messages)
    if "wifi" in words:
        return "wifi"
    return "billing" if re.search(r"order|refund|cancel|track|parcel|receipt|warranty|\bfile", words) else None


def triage(messages: Sequence[ChatMessage]) -> Reply | str:
    if specialist := topic(messages):
        return call(f"transfer_to_{specialist}")
    if latest_results(messages):
        return "I will remember that, also in your next chat."
    if nickname := re.search(r"call me (\w+)", latest_words(messages)):
        return call("remember", about="nickname", fact=nickname[1].title())
    name, weekday = re.findall(r"You talk to (.+)\. Today is (\w+)", messages[0].content)[0]
    name = facts(messages).get("nickname", name)
    return f"Hello {name}, and happy {weekday}! Is it about an order, or about your wifi?"


def billing(messages: Sequence[ChatMessage]) -> Reply | str:
    if topic(messages) != "billing":
        return call("transfer_to_triage")
    words = latest_words(messages)
    wants_change = "cancel" in words or "refund" in words
    if re.search(r"receipt|warranty|\bfile", words) and not wants_change:
        return read_receipt(messages)
    number = order_number(messages)
    if number is None:
        return 'Which order is it? Please write "order" and its number.'
    if re.search("broken|damaged|faulty|wrong", words) and not wants_change:
        return f"Would you like to cancel order {number}, or a refund?"
    return handle_order(number, words, latest_results(messages))


def order_number(messages: Sequence[ChatMessage]) -> int | None:
    """Return the order that the latest message names, or else the last one in the chat. None if that is unclear."""
    words = latest_words(messages)
    if re.search(r"\d", words):
        named = set(ORDER_NUMBER.findall(words))
        return int(named.pop()) if len(named) == 1 else None
    said = " ".join(question.content for question in questions(messages))
    earlier = ORDER_NUMBER.findall(said.lower())
    return int(earlier[-1]) if earlier else None


def handle_order(number: int, words: str, results: list[str]) -> Reply | str:
    if not results:
        return call("find_order", number=number)
    order = json.loads(results[0])
    if "cancel" not in words and "refund" not in words:
        return f"Order {number} is {order['status']}."
    if order["status"] in ("cancelled", "refunded"):
        return f"Order {number} is already {order['status']}. Can I help with another order?"
    match results[1:]:
        case [] if "cancel" in words:
            return call("cancel_order", number=number)
        case []:
            return call("refund", number=number, amount=order["total"])
        case ['"cancelled"']:
            return f"Order {number} is cancelled. You will not be charged."
        case ['"refunded"' | '"already refunded"' | '"already cancelled"' as outcome]:
            return f"Order {number} is {json.loads(outcome)}."
        case _:
            return f"That was not approved, so order {number} stays as it is."


def read_receipt(messages: Sequence[ChatMessage]) -> str:
    files = [file for question in questions(messages) for file in question.attachments]
    has_text_file = "the attached file" in latest_words(messages)  # such a file is a part of the question
    content = files[-1].data.decode("latin-1") if files and not has_text_file else ""
    fields = dict(re.findall(r"\((Item|Total|Warranty): (.+)\) Tj", content))  # the sample is not compressed
    if fields.keys() != {"Item", "Total", "Warranty"}:
        return "I am a scripted model, and can read only the sample receipt. Please send me that one."
    if "warranty" in latest_words(messages):
        return f"The receipt that you sent gives you a warranty of {fields['Warranty']}."
    return f"This is a receipt for one {fields['Item']}. You paid **{fields['Total']}**."


def wifi(messages: Sequence[ChatMessage]) -> Reply | str:
    return WIFI_ADVICE if topic(messages) == "wifi" else call("transfer_to_triage")


triage_model = TypingProvider(triage)
billing_model = TypingProvider(billing)
wifi_model = TypingProvider(wifi)
