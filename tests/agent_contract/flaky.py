"""A vendor that fails as it is told, and each kind of agent with the real library for each API that it speaks."""

import json
import socket
from collections import Counter

import agents
import anthropic
import httpx2
import openai
import pydantic_ai
from attrs import Factory, frozen
from langchain_openai import ChatOpenAI
from langgraph.graph import START, MessagesState, StateGraph
from pydantic_ai.models.anthropic import AnthropicModel
from pydantic_ai.models.openai import OpenAIChatModel, OpenAIResponsesModel
from pydantic_ai.providers.anthropic import AnthropicProvider as PydanticAnthropic
from pydantic_ai.providers.openai import OpenAIProvider as PydanticOpenAI

from converge.extensions.llm import AnthropicProvider, LLMAgent, OpenAIProvider
from converge.extensions.llm.testing._server import LoopbackServer, Raw
from tests.llm.providers.calling import CONTEXT

ANSWER = "Hello."
BILLED_TOKENS = 15
KINDS = [
    *[("llm", api) for api in ("chat", "responses", "messages")],
    *[("pydantic", api) for api in ("chat", "responses", "messages")],
    *[("langgraph", api) for api in ("chat", "responses")],
    *[("sdk", api) for api in ("chat", "responses")],
]
NAMES = [f"{framework}-{api}" for framework, api in KINDS]


@frozen
class Status:
    """An error before any stream."""

    status: int
    error: dict = Factory(lambda: {"message": "Not now."})
    headers: dict | None = None


@frozen
class Stream:
    """A stream that has `text` and the `arguments` of a tool call, and then its `end`.

    That is "whole", "cut" with or "closed" without a broken connection, "silence", or "error". The Responses API has
    the error in `response.failed`, or else in an "error event".
    """

    end: str
    error: dict | None = None
    text: str = ""
    arguments: str = ""


WHOLE = Stream("whole", text=ANSWER)
DROPPED = "the connection is closed before any response"
SILENT = "there is never a response"


class FlakyVendor(LoopbackServer):
    """Gives each caller the outcomes in `script`, and then the answer. The caller's name begins the path."""

    def __init__(self, *script):
        super().__init__()
        self.script = script
        self.requests = Counter()

    def refuse_connections(self):
        """Keep the port, but do not listen on it until the `with` block begins."""
        address = self._server.server_address
        self._server.socket.close()
        self._server.socket = socket.socket()
        self._server.socket.bind(address)

    def __enter__(self):
        self._server.server_activate()
        return super().__enter__()

    def respond(self, seen):
        name = seen.path.split("/")[1]
        number = self.requests[name]
        self.requests[name] += 1
        outcome = self.script[number] if number < len(self.script) else WHOLE
        if outcome is SILENT:
            self.closing.wait()
        if outcome in (SILENT, DROPPED):
            return None
        if isinstance(outcome, Status):
            body = json.dumps({"error": outcome.error}).encode()
            return Raw(body, status=outcome.status, headers={"Connection": "close", **(outcome.headers or {})})
        api = seen.path.partition("?")[0].rpartition("/")[2]
        if not seen.body.get("stream"):
            return Raw(json.dumps(_WHOLE_COMPLETION).encode(), headers={"Connection": "close"})
        events = {"completions": _chat, "responses": _responses, "messages": _messages}[api](outcome)
        body = b"".join(map(_encode, events))
        if outcome.end == "silence":  # the last chunk of the body never comes
            return Raw(b"%x\r\n%s\r\n" % (len(body), body), "text/event-stream", headers=_CHUNKED)
        return Raw(body, "text/event-stream", headers={"Connection": "close"}, missing=int(outcome.end == "cut"))


_CHUNKED = {"Transfer-Encoding": "chunked", "Connection": "keep-alive"}
_HEAD = {"id": "1", "created": 1, "model": "gpt-4o"}
_CHAT_USAGE = {"prompt_tokens": 10, "completion_tokens": 5, "total_tokens": BILLED_TOKENS}
_WHOLE_COMPLETION = _HEAD | {
    "object": "chat.completion",
    "usage": _CHAT_USAGE,
    "choices": [{"index": 0, "message": {"role": "assistant", "content": ANSWER}, "finish_reason": "stop"}],
}


def _encode(event):
    name = f"event: {event['type']}\n" if "type" in event else ""
    return f"{name}data: {json.dumps(event)}\n\n".encode()


def _chat(stream):
    def chunk(delta, reason=None):
        choice = {"index": 0, "delta": delta, "finish_reason": reason}
        return _HEAD | {"object": "chat.completion.chunk", "choices": [choice]}

    yield chunk({"role": "assistant", "content": ""})
    if stream.text:
        yield chunk({"content": stream.text})
    if stream.arguments:
        function = {"name": "save", "arguments": stream.arguments}
        yield chunk({"tool_calls": [{"index": 0, "id": "c1", "type": "function", "function": function}]})
    if stream.error:
        yield {"error": stream.error}
    if stream.end == "whole":
        yield chunk({}, "stop") | {"usage": _CHAT_USAGE}


def _responses(stream):
    response = {"id": "r1", "object": "response", "created_at": 1, "model": "gpt-4o", "status": "in_progress"}
    response |= {"output": [], "tools": [], "tool_choice": "auto", "parallel_tool_calls": True}
    response["text"] = {"format": {"type": "text"}}
    message = {"type": "message", "id": "m1", "role": "assistant", "status": "completed", "content": []}
    place = {"output_index": 0, "item_id": "m1", "content_index": 0, "sequence_number": 1}

    yield {"type": "response.created", "response": response, "sequence_number": 0}
    if stream.text:
        yield place | {"type": "response.output_item.added", "item": message}
        yield place | {"type": "response.output_text.delta", "delta": stream.text, "logprobs": []}
    if stream.arguments:
        call = {"type": "function_call", "id": "m1", "call_id": "c1", "name": "save", "arguments": ""}
        yield place | {"type": "response.output_item.added", "item": call}
        yield place | {"type": "response.function_call_arguments.delta", "delta": stream.arguments}
    if stream.error:
        error = {"code": stream.error.get("code") or stream.error["type"], "message": stream.error["message"]}
        failed = {"type": "response.failed", "response": response | {"status": "failed", "error": error}}
        yield (failed if stream.end == "error" else {"type": "error", **error}) | {"sequence_number": 2}
    if stream.end == "whole":
        message["content"] = [{"type": "output_text", "text": stream.text, "annotations": []}]
        usage = {"input_tokens": 10, "output_tokens": 5, "total_tokens": BILLED_TOKENS}
        usage |= {"input_tokens_details": {"cached_tokens": 0}, "output_tokens_details": {"reasoning_tokens": 0}}
        whole = response | {"status": "completed", "output": [message], "usage": usage}
        yield place | {"type": "response.output_item.done", "item": message}
        yield {"type": "response.completed", "response": whole, "sequence_number": 2}


def _messages(stream):
    message = {"id": "m1", "type": "message", "role": "assistant", "model": "a-model", "content": []}
    yield {"type": "message_start", "message": message | {"usage": {"input_tokens": 10, "output_tokens": 1}}}
    if stream.text:
        yield {"type": "content_block_start", "index": 0, "content_block": {"type": "text", "text": ""}}
        yield {"type": "content_block_delta", "index": 0, "delta": {"type": "text_delta", "text": stream.text}}
    if stream.arguments:
        block = {"type": "tool_use", "id": "c1", "name": "save", "input": {}}
        delta = {"type": "input_json_delta", "partial_json": stream.arguments}
        yield {"type": "content_block_start", "index": 0, "content_block": block}
        yield {"type": "content_block_delta", "index": 0, "delta": delta}
    if stream.error:
        yield {"type": "error", "error": stream.error}
    if stream.end == "whole":
        yield {"type": "content_block_stop", "index": 0}
        yield {"type": "message_delta", "delta": {"stop_reason": "end_turn"}, "usage": {"output_tokens": 5}}
        yield {"type": "message_stop"}


def library_client(api, url, *, timeout=60, http=None, max_retries=0):
    """Return a client of the vendor's library. Without its own retries, each request is one try of Converge."""
    library = anthropic.AsyncAnthropic if api == "messages" else openai.AsyncOpenAI
    http = http or httpx2.AsyncClient(verify=CONTEXT, trust_env=False)
    return library(base_url=url, api_key="key", max_retries=max_retries, timeout=timeout, http_client=http)


def pydantic_model(api, client):
    if api == "messages":
        return AnthropicModel("a-model", provider=PydanticAnthropic(anthropic_client=client))
    kind = OpenAIChatModel if api == "chat" else OpenAIResponsesModel
    return kind("gpt-4o", provider=PydanticOpenAI(openai_client=client))


def sdk_model(api, client):
    kind = agents.OpenAIChatCompletionsModel if api == "chat" else agents.OpenAIResponsesModel
    return kind("gpt-4o", client)


def langchain_model(api, client, **options):
    clients = {"root_async_client": client, "async_client": client.chat.completions, "client": object()}
    options |= {"use_responses_api": api == "responses", "stream_usage": True}
    return ChatOpenAI(model="gpt-4o", api_key="key", **clients, **options)


def provider(api, client):
    if api == "messages":
        return AnthropicProvider(model="a-model", client=client)
    return OpenAIProvider(model="gpt-4o", client=client, api=api)


def graph_of(model):
    async def ask(state):
        return {"messages": [await model.ainvoke(state["messages"])]}

    return StateGraph(MessagesState).add_node("ask", ask).add_edge(START, "ask").compile()


def add_agents(app, root, timeout=60):
    """Add an agent of each of `KINDS` that calls the server at `root`. Return them by name."""
    added = {}
    for name, (framework, api) in zip(NAMES, KINDS, strict=True):
        client = library_client(api, f"{root}/{name}", timeout=timeout)
        if framework == "llm":
            added[name] = app.add(name, LLMAgent, provider(api, client))
        elif framework == "pydantic":
            added[name] = app.add(name, pydantic_ai.Agent(pydantic_model(api, client)))
        elif framework == "langgraph":
            added[name] = app.add(name, graph_of(langchain_model(api, client)), live=True)
        else:
            added[name] = app.add(name, agents.Agent("desk", model=sdk_model(api, client)))
    return added


def hurry_pauses(monkeypatch):
    monkeypatch.setattr("converge.extensions.llm._guard.pauses._FIRST_PAUSE_SEC", 0.001)
    monkeypatch.setattr("converge.extensions.llm._guard.pauses._FIRST_AFTER_CUT_SEC", 0.001)
