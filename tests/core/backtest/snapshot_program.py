"""The agents of `test_snapshots.py`. Their models note each request, and do what the last message says."""

import asyncio
import os
import random

from converge.app import App, tool
from converge.extensions.llm import LLMAgent, Reply, ScriptedProvider, ToolCall
from tests.core.backtest.generated_notes import note

FRAMEWORKS = os.environ.get("FRAMEWORKS", "").split()  # their imports take seconds
SHORT = {"messages": 6, "files": 1_000_000}
UNLIMITED = {"messages": 100_000, "bytes": 8_000_000}

app = App(globals().get("store"))


@tool
async def refund(order: int) -> str:
    """Pay money back, slowly."""
    await asyncio.sleep(100)
    return "paid"


def answer(name):
    note("requests", name)
    return f"Answer {random.randrange(10**6)}."


def add_agent(name, **options):
    async def reply(messages):
        text = messages[-1].content.rpartition("\n")[2]
        answered = answer(name)
        if text.startswith("Refund"):
            return Reply("One moment.", (ToolCall("1", "refund", {"order": 4}),))
        if name == "front" and text.startswith("Invoice"):
            return Reply("", (ToolCall("1", "transfer_to_billing", {}),))
        if text.startswith("Slow"):  # so that a crash can come between
            await asyncio.sleep(1)
        return "rude" if text.startswith("Fail") else answered

    options = {"tools": [refund], "budget": {"requests_per_minute": None}, "check_answer": refuse_rude} | options
    return app.add(name, LLMAgent, ScriptedProvider(reply), "Help.", **options)


def refuse_rude(text):
    if text == "rude":
        raise ValueError("too rude")
    return text


def summarize(_text):
    return f"Summary {random.randrange(10**6)}."


agents = {
    "plain": add_agent("plain", memory=SHORT, check_answer=None),  # it streams its text
    "short": add_agent("short", memory=SHORT, hidden=["account"]),
    "unlimited": add_agent("unlimited", memory=UNLIMITED),
    "summary": add_agent("summary", memory={"messages": 6}, summarize=summarize),
    "front": add_agent("front", memory=SHORT, handoffs=["billing"]),
}
add_agent("billing", memory=SHORT)


def add_pydantic_ai():
    from pydantic_ai import Agent, ModelResponse, TextPart
    from pydantic_ai.models.function import FunctionModel

    async def reply(_messages, _info):
        return ModelResponse([TextPart(answer("pydantic"))])

    agents["pydantic"] = app.add("pydantic", Agent(FunctionModel(reply)), memory=SHORT)


def add_openai():
    import agents as sdk
    from openai.types.responses import ResponseOutputMessage, ResponseOutputText

    class Scripted(sdk.Model):
        async def get_response(self, *_arguments, **_options):
            text = ResponseOutputText(type="output_text", text=answer("openai"), annotations=[])
            fields = {"id": "m", "type": "message", "role": "assistant", "status": "completed", "content": [text]}
            return sdk.ModelResponse([ResponseOutputMessage(**fields)], sdk.Usage(), None)

        def stream_response(self, *_arguments, **_options):
            raise NotImplementedError

    sdk.set_tracing_disabled(True)
    agents["openai"] = app.add("openai", sdk.Agent("desk", model=Scripted()), memory=SHORT, stream=False)


if "pydantic" in FRAMEWORKS:
    add_pydantic_ai()
if "openai" in FRAMEWORKS:
    add_openai()
