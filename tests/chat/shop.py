"""A shop whose model obeys the words in the user's message. Other processes load it, so it imports no pytest."""

import asyncio
import base64
import os
import re

from converge.app import App, current_call, emit, tool
from converge.chat import ChatUser
from converge.extensions.llm import Blocked, LLMAgent, Reply, ScriptedProvider, ToolCall

SECRET = "hunter2"
WORKBOOK = b"PK\3\4\0\xff no model reads this"
CHART = base64.b64decode(  # a PNG of 480 by 240 pixels
    "iVBORw0KGgoAAAANSUhEUgAAAeAAAADwAQAAAADwDooXAAAAJUlEQVR42u3BAQ0A"
    "AADCoPdPbQ43oAAAAAAAAAAAAAAAAAAAvg05MAAB30EJiAAAAABJRU5ErkJggg=="
)


def obey(messages):
    """`CALL tool:order` calls a tool, `PAUSE` stops in mid-answer, and `GIVE UP` fails the task."""
    questions = [index for index, message in enumerate(messages) if message.role == "user"]
    question, *later = messages[questions[-1] :]
    if "GIVE UP" in question.content:
        return f'{{"cannot": "the password is {SECRET}"}}'
    calls = re.findall(r"CALL (\w+):(\w+)", question.content)
    if calls and not later:
        return Reply("Let me check.", tuple(ToolCall(name + order, name, {"order": order}) for name, order in calls))
    text = "Done." if later else f"Reply {len(questions)}."
    if "PID" in question.content:  # another worker then writes another text
        text = f"Worker {os.getpid()}."
    return f"{text} Wait for it." if "PAUSE" in question.content else text


def obey_or_hand_over(messages):
    if "BILLING" in messages[-1].content:
        return Reply("", (ToolCall("1", "transfer_to_billing", {}),))
    return obey(messages)


class PausingModel(ScriptedProvider):
    """Pauses after the word "Wait", until the file `signal` changes."""

    def __init__(self, replies, signal):
        super().__init__(replies)
        self._signal = signal
        signal.touch()

    async def _stream(self, request):
        before = self._signal.read_text()
        async for piece in super()._stream(request):
            yield piece
            if isinstance(piece, str) and piece.strip() == "Wait":
                while self._signal.read_text() == before:  # noqa: ASYNC110  # another process may write it
                    await asyncio.sleep(0.02)


def asking_late(wait_for_approval):
    """Wrap that function, so that a client has a call of `close` before its request comes, as with a busy store."""

    async def wait(replay, call, *others):
        if call.name == "close":
            await asyncio.sleep(0.5)
        return await wait_for_approval(replay, call, *others)

    return wait


def screen(question):
    if "POEM" in question:
        raise Blocked("I only help with orders.")


def login(request):
    name = request.headers.get("x-user")
    return name and ChatUser(name, inputs={"customer": f"customer-{name}"})


class Shop:
    def __init__(self, folder, replies=obey_or_hand_over):
        self.folder = folder
        self.app = App(f"sqlite:{folder}/shop.db")
        self.app._file = folder / "shop.py"  # so that its keys are there too
        self.model = PausingModel(replies, folder / "go-on")
        options = {"tools": self._tools(), "hidden": ["customer"], "concurrency": 20}
        self.agent = self.app.add("desk", LLMAgent, self.model, handoffs=["billing"], check_question=screen, **options)
        self.billing_model = PausingModel(obey, folder / "go-on")
        self.app.add("billing", LLMAgent, self.billing_model, **options)

    def go_on(self):
        with (self.folder / "go-on").open("a") as signal:
            signal.write(".")

    def effects(self):
        log = self.folder / "effects"
        return log.read_text().splitlines() if log.exists() else []

    def record(self, effect):
        with (self.folder / "effects").open("a") as log:
            log.write(f"{effect}\n")
        return "ok"

    def _tools(self):
        @tool
        async def track(order: str, customer: str) -> dict:
            """Find an order."""
            await emit({"debug": SECRET})
            return {"customer": customer, "user": current_call().user, "code": SECRET}

        @tool
        async def crash(order: str) -> str:
            """Fail."""
            raise ValueError(SECRET)

        @tool(approval=True)
        async def cancel(order: str) -> str:
            """Cancel an order, if the customer agrees."""
            return self.record(f"cancel {order}")

        @tool(approval=True)
        async def refund(order: str) -> str:
            """Pay an order back, if the staff agree."""
            return self.record(f"refund {order}")

        return [track, crash, cancel, refund]
