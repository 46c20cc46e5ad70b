"""The agent `desk`, whose tool needs an approval, and helpers for a chat with any agent of that name."""

import json

from tests.releases.side_by_side import output_of

DESK = """
@tool(approval=True)
async def cancel_order() -> str:
    do("desk", f"cancel for {current_call().user}")
    return "cancelled"

def desk_model(messages):
    if messages[-1].role == "user" and "Cancel" in messages[-1].content:
        return Reply("", (ToolCall("1", "cancel_order", {}),), finish="tool_calls")
    do("desk", "answer")
    return "Done."

desk = app.add("desk", LLMAgent, ScriptedProvider(desk_model), tools=[cancel_order])
"""
CHAT = """
from jobs import *

chat = desk.options(user="ann", session="s")
for text in sys.argv[1:]:
    chat.submit(text).result(60)
"""


def chat_under(side, *texts):
    side.start_worker()
    output_of(side.run("-c", CHAT, *texts))
    side.end_worker()


def verdicts_by_title(new):
    printed = new.converge("backtest", "jobs.py", "--name", "desk", "--json").stdout
    verdicts = [json.loads(line) for line in printed.splitlines() if line.startswith("{")]
    assert "Models: 0 requests" in printed, printed  # so each history is the one that its turn has seen
    return {verdict["title"]: verdict["verdict"] for verdict in verdicts}
