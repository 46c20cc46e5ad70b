"""The program, the page and the tests that `converge init --chat` writes."""

_DESK = '''\
"""The agent and its tools. `web.py` says who may use them, and within which limits."""

import os

from converge.app import App, current_call, tool
from converge.extensions.llm import LLMAgent

from stand_in import stand_in

MODEL = os.environ.get("DESK_MODEL")  # such as "openai:gpt-5.4-mini"

app = App()


@tool
async def refund(euros: int) -> str:
    """Pay the customer back."""
    # A call that a crash interrupts runs again, so give your payment service `current_call().once_key`.
    return f"paid {euros} euros to {current_call().user}"


@tool(approval=True)
async def cancel_order(order: int) -> str:
    """Cancel an order. The page asks the customer to confirm."""
    # The model chooses `order`, but never the user. So look only among that user's orders.
    return f"cancelled order {order} for {current_call().user}"


desk = app.add(
    "desk",
    LLMAgent,
    MODEL or stand_in,
    "You serve the customers of a shop. Answer briefly.",
    tools=[refund, cancel_order],  # list a new tool in `MAY` of web.py too, or its calls are refused
    concurrency=50,  # chats at a time, in each worker
)
'''

_STAND_IN = '''\
"""Stands in for a model while DESK_MODEL is not set. It goes by keywords, and needs no key."""

import json
import re

from converge.extensions.llm import Reply, ScriptedProvider, ToolCall

HELP = (
    "I am a stand-in for a model, and know only two requests, with whole numbers. "
    'Try "refund 30", "refund 900" or "cancel order 7". For a real model, set DESK_MODEL.'
)


def reply(messages):
    last = messages[-1]
    if last.role == "tool":
        return report(last.content)
    text = last.content.lower()
    numbers = [int(word) for word in re.findall(r"-?\\d+(?:[.,]\\d+)*", text) if word.isdecimal()]
    if numbers and "cancel" in text:
        return Reply("", (ToolCall("1", "cancel_order", {"order": numbers[0]}),))
    if numbers and "refund" in text:
        return Reply("", (ToolCall("1", "refund", {"euros": numbers[0]}),))
    return HELP


def report(content):
    result = json.loads(content)
    if isinstance(result, dict) and "error" in result:
        return f"(Stand-in model) Not done: {result['error']}."
    return f"(Stand-in model) Done: {result}."


stand_in = ScriptedProvider(reply)
'''

_WEB = '''\
"""The chat page, and its login.

On your machine:  python web.py
In a deployment:  export DESK_MODEL=openai:gpt-5.4-mini
                  converge run
                  uvicorn web:create_web --factory --timeout-graceful-shutdown 5
"""

from pathlib import Path

from converge.chat import ChatUser, chat_api, try_chat

from desk import MODEL, app, desk

# What the model may do for one customer. Converge enforces it, whatever the model is told. List each new tool here.
MAY = {"cancel_order": {}, "refund": {"euros": {"max": 50, "total": 80, "per": 86400}}}
# What one customer may spend on the model each day, so that nobody can use it up for the others.
# If your model has a known price, you can limit US dollars too: add "money": 0.50.
BUDGET = {"requests": 200, "tokens": 500_000, "per": 86400}
# The calls that customers approve themselves. Other approvals wait for your staff: `converge approvals list`.
MAY_APPROVE = ["cancel_order"]


def customer(name: str) -> ChatUser:
    return ChatUser(name, may=MAY, budget=BUDGET)


# The sample login: everybody on this machine is Ann. A deployment refuses to start with it. Replace it with:
#
#     def login(request):
#         name = ...  # look up the session in request.cookies
#         return customer(name) if name else None
login = customer("ann")


def create_web():
    # With `if_busy`, a new message stops an open answer. With `rewind`, customers can edit a message, or ask again.
    # With `may_delete`, they can delete their chats. Leave it out if you have to keep those.
    web = chat_api(
        app,
        desk,
        user=login,  # type: ignore[arg-type]  # the sample login is no function; with yours, delete this comment
        may_approve=MAY_APPROVE,
        if_busy="stop",
        rewind=True,
        may_delete=True,
        page=True,
    )
    if not MODEL:
        raise RuntimeError("a stand-in would answer your customers; set DESK_MODEL for this server and for the workers")
    return web


if __name__ == "__main__":
    # This page suggests messages to try. For your customers, edit it and give it to `chat_api` too.
    page = Path(__file__).with_name("page")
    try_chat(app, desk, user=login, may_approve=MAY_APPROVE, if_busy="stop", rewind=True, may_delete=True, page=page)
'''

_TEST = '''\
"""Run with `pytest`. With `converge_sandbox`, the app has an empty store in memory, and waiting takes no time."""

import asyncio

from converge.coordination.approvals import Approvals
from converge.extensions.llm import Reply, ToolCall

from desk import app, desk
from stand_in import stand_in
from web import BUDGET, MAY


def chat_of(name):
    return desk.options(session=name, user=name, may=MAY, budget=BUDGET)


async def test_each_customer_has_a_limit_on_refunds(converge_sandbox):
    converge_sandbox.replace_model(desk, stand_in)  # for this test, even if DESK_MODEL names a real model
    async with app:
        assert "from 0 to 50" in await chat_of("ann").ask("Refund 900 euros.")
        assert "paid 50 euros to ann" in await chat_of("ann").ask("Refund 50 euros.")
        assert "30 is left" in await chat_of("ann").ask("Refund 50 more.")
        assert "paid 50 euros to bob" in await chat_of("bob").ask("Refund 50 euros.")


async def test_a_cancellation_waits_for_an_approval(converge_sandbox):
    cancel = Reply("", (ToolCall("1", "cancel_order", {"order": 7}),))
    model = converge_sandbox.replace_model(desk, [cancel, "It is cancelled."])  # one reply for each call
    async with app:
        answer = await chat_of("ann").submit("Cancel order 7.").stored()
        await asyncio.sleep(1)  # lets the agent come to its request
        approvals = Approvals(app.tasks.store)
        (request,) = approvals.waiting()
        approvals.approve(request.id, by="ann")
        assert await answer == "It is cancelled."
    assert "cancelled order 7 for ann" in model.asked[-1].messages[-1].content  # what the tool told the model
'''

# The page of converge-chat, with another welcome. Its scripts and styles come from that package.
_PAGE = """\
<!doctype html>
<html lang="en">
<head>
  <meta charset="utf-8">
  <meta name="viewport" content="width=device-width, initial-scale=1, interactive-widget=resizes-content">
  <meta http-equiv="Content-Security-Policy" content="default-src 'self'; img-src data:">
  <title>Chat</title>
  <link rel="icon" href="data:,">
  <link rel="stylesheet" href="builtin/messages.css">
  <link rel="stylesheet" href="style.css">
  <script type="module" src="page.js"></script>
</head>
<body>
  <header>
    <button id="show-chats" type="button" popovertarget="earlier-chats" aria-label="Your chats"></button>
    <h1>Chat</h1>
    <a id="new-chat" class="button" href="./">New chat</a>
  </header>
  <nav id="earlier-chats" aria-label="Your chats" popover>
    <h2>Your chats</h2>
    <ul></ul>
  </nav>
  <main>
    <div id="messages" role="log"></div>
    <div id="welcome">
      <h2>How can we help?</h2>
      <p>Try <q>refund 30</q>, then <q>refund 900</q> or <q>cancel order 7</q>.</p>
    </div>
  </main>
  <footer>
    <p id="problem" role="alert"></p>
    <form>
      <input id="files" type="file" multiple hidden>
      <button id="attach" type="button">Attach</button>
      <textarea id="text" rows="1" dir="auto" aria-label="Message" placeholder="Write a message" autofocus></textarea>
      <button id="send" class="primary">Send</button>
      <button id="stop" type="button" hidden>Stop</button>
    </form>
  </footer>
</body>
</html>
"""

FILES = {"desk.py": _DESK, "stand_in.py": _STAND_IN, "web.py": _WEB, "page/index.html": _PAGE, "test_desk.py": _TEST}
