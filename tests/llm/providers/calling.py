"""Ways to call a provider, and stand-ins for its vendor."""

import asyncio
import json
import re
import time
from contextlib import aclosing, asynccontextmanager, suppress
from typing import Any

import httpx2
import pytest

from converge.app import App
from converge.core.identity import Identity
from converge.core.tools import tool
from converge.extensions.llm import (
    AnthropicProvider,
    ChatMessage,
    LLMAgent,
    MistralProvider,
    OpenAIProvider,
    OverBudget,
    guarded,
)
from converge.extensions.storage.memory import MemoryStore
from converge.network.transport.local import LocalTransport, LocalTransportRegistry
from converge.runtime.loop import AgentRuntime
from converge.testing.llm import Answer
from converge.testing.simulation import run_in_virtual_time
from tests.core.app.workflows.running import finish
from tests.llm.providers.loopback import LoopbackVendor, Raw
from tests.llm.providers.wires import Wire

KINDS = {"openai": OpenAIProvider, "anthropic": AnthropicProvider, "mistral": MistralProvider}
HELLO = ChatMessage("user", "Hello")


@asynccontextmanager
async def asking(vendor, **options):
    with LoopbackVendor(vendor) as server:
        async with aclosing(KINDS[vendor]("key", base_url=server.url, **options)) as provider:
            yield server, provider


def raw(status_code=200, **body):
    return Raw(json.dumps(body).encode(), status=status_code)


DONE = {"status": "completed", "output": [{"type": "message", "content": [{"type": "output_text", "text": "Done."}]}]}


@pytest.fixture
def slow(monkeypatch):
    """`slow(vendor, *pauses)` serves "Done." after those seconds of silence, with a ping after each if it streams."""
    real, skipped = time.monotonic, [0.0]
    monkeypatch.setattr(time, "monotonic", lambda: real() + skipped[0])

    @asynccontextmanager
    async def serve(vendor, *pauses):
        async def respond(reader, writer):
            with suppress(OSError, asyncio.CancelledError):
                head = (await reader.readuntil(b"\r\n\r\n")).decode()
                body = json.loads(await reader.readexactly(int(re.search(r"(?i)content-length: (\d+)", head)[1])))
                is_stream = body.get("stream")
                kind = b"text/event-stream" if is_stream else b"application/json"
                writer.write(b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Type: %s\r\n\r\n" % kind)
                for pause in pauses:
                    await asyncio.sleep(0.02)
                    skipped[0] += pause
                    await asyncio.sleep(0.01)
                    writer.write(b": ping\n\n" if is_stream else b"")
                wire, answer = Wire(vendor), Answer("Done.")
                if "input" in body:
                    writer.write(
                        b"data: %s\n\n" % json.dumps({"type": "response.completed", "response": DONE}).encode()
                    )
                else:
                    writer.write(
                        b"".join(wire.events(answer)) if is_stream else json.dumps(wire.whole(answer)).encode()
                    )
            writer.close()

        async with await asyncio.start_server(respond, "127.0.0.1", 0) as server:
            yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"

    return serve


async def text_of(provider):
    async with aclosing(provider):
        return (await provider.complete([HELLO])).text


async def answer_of(provider, **options):
    """The answer of an agent that has only one attempt."""
    app = App(MemoryStore())
    desk = app.add("desk", LLMAgent, provider, **options)
    async with aclosing(provider), app:
        return await desk.options(budget={"requests": 1}).ask("Hello")


def virtual(test):
    return lambda: run_in_virtual_time(test())


POLICY = "Follow the refund policy."


async def ask(provider, task_budget=None, **options):
    app = App(MemoryStore())
    desk = app.add("desk", LLMAgent, provider, **options)
    async with app:
        return await (desk.options(budget=task_budget) if task_budget else desk).ask("Hello")


PLAIN = [{"role": "user", "content": "Hello"}]


async def read(model):
    return [piece async for piece in model.stream([HELLO])]


async def leave_early(model):
    async with aclosing(model.stream([HELLO])) as pieces:
        await anext(pieces)


WAYS = {
    "complete": lambda model: model.complete([HELLO]),
    "stream": read,
    "a stream that is left": leave_early,
    "chat": lambda model: asyncio.to_thread(model.chat, PLAIN),
    "chat_stream": lambda model: asyncio.to_thread(list, model.chat_stream(PLAIN)),
}


async def calls_allowed(call):
    for made in range(5):
        try:
            await call()
        except OverBudget:
            return made
    return None


async def in_a_task(body, **options):
    app = App("memory")

    @app.task(**options)
    async def work() -> object:
        return await body()

    return await finish(app, work.submit())


@tool
def refund(order: str) -> str:
    return order


async def started(provider: Any) -> None:
    agent = LLMAgent(Identity.generate(), provider)
    async with AgentRuntime(agent, LocalTransport(agent.id, LocalTransportRegistry())):
        pass


CONTEXT = httpx2.create_ssl_context()  # each client would read the certificates again


def client(kind):
    return guarded(kind(verify=CONTEXT, trust_env=False))
