"""A model that orders one item in each turn, and the loop of an agent, written with the vendors' own SDKs."""

import json

import anthropic
import httpx2
import openai

from converge.app import App
from converge.testing.llm import Answer, FunctionCall
from tests.llm.providers.loopback import LoopbackVendor

KEY = "sk-a-secret-key"
ITEMS = ["tea", "toast", "tea"]
CONTEXT = httpx2.create_ssl_context()  # each client would read the certificates again


class Model(LoopbackVendor):
    """`before(turn)` may block, or return what to send in place of the reply. `turns` has that of each request."""

    def __init__(self, vendor="openai"):
        super().__init__(vendor)
        self.turns = []
        self.before = lambda turn: None

    def _next(self, seen):
        turn = sum(message["role"] == "assistant" for message in seen.body["messages"])
        self.seen.append(seen)
        self.turns.append(turn)
        if (instead := self.before(turn)) is not None:
            return instead
        if turn >= len(ITEMS):
            return Answer("Done.")
        return Answer("", (FunctionCall("order", {"item": ITEMS[turn]}),), finish="tool_calls")


def sdk(url, kind=openai.OpenAI, **options):
    http = httpx2.AsyncClient if kind.__name__.startswith("Async") else httpx2.Client
    return kind(base_url=url, api_key=KEY, http_client=http(verify=CONTEXT), **({"max_retries": 0} | options))


def run_agent(url, tool, *, vendor="openai", stream=False, prompt="Order breakfast."):
    messages = [{"role": "user", "content": prompt}]
    with sdk(url, openai.OpenAI if vendor == "openai" else anthropic.Anthropic) as client:
        while True:
            text, arguments = (_chat if vendor == "openai" else _message)(client, messages, stream)
            if arguments is None:
                return text
            messages += [{"role": "assistant", "content": "Ordering."}, {"role": "user", "content": tool(**arguments)}]


def _chat(client, messages, stream):
    if stream:
        with client.chat.completions.stream(model="gpt-4o", messages=messages) as events:
            reply = events.get_final_completion().choices[0].message
    else:
        reply = client.chat.completions.create(model="gpt-4o", messages=messages).choices[0].message
    return reply.content, json.loads(reply.tool_calls[0].function.arguments) if reply.tool_calls else None


def _message(client, messages, stream):
    request = {"model": "a-model", "messages": messages, "max_tokens": 100}
    if stream:
        with client.messages.stream(**request) as events:
            block = events.get_final_message().content[0]
    else:
        block = client.messages.create(**request).content[0]
    return (block.text, None) if block.type == "text" else ("", block.input)


async def in_a_task(body, app=None, **options):
    app = app or App("memory")

    @app.task(**({"backoff": 0} if "retries" in options else {}), **options)
    async def work() -> object:
        return await body()

    async with app.workers():
        return await work.submit()
