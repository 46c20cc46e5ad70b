"""Stand-ins for the bank, the warehouse, the mail and the model, so that the example needs no account."""

import os
import sqlite3
from collections.abc import Sequence
from contextlib import closing

from converge.extensions.llm import ChatMessage, Reply, ScriptedProvider, ToolCall

LEDGER = os.environ.get("SHOP_LEDGER", "ledger.db")


async def request(action: str, subject: object, detail: object = None, *, key: str) -> None:
    """Write an effect to the ledger. Like a payment service, it ignores a key that it has seen."""
    with closing(sqlite3.connect(LEDGER, timeout=60)) as ledger, ledger:
        ledger.execute("CREATE TABLE IF NOT EXISTS effects (action, subject, detail, key UNIQUE)")
        ledger.execute("INSERT OR IGNORE INTO effects VALUES (?, ?, ?, ?)", (action, subject, detail, key))


def reply(messages: Sequence[ChatMessage]) -> Reply | str:
    if messages[-1].role == "tool":
        return "A voucher is on its way." if messages[-1].content == '"sent"' else "Sorry, we cannot help."
    number = int(messages[-1].content.partition("Order ")[2].partition(":")[0])
    return Reply("", (ToolCall("voucher", "give_voucher", {"number": number}),))


model = ScriptedProvider(reply)  # for a real one: AnthropicProvider()
