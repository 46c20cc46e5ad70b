"""Ollama answers a prompt that is too long from its end alone. No such answer may be used."""

import base64
import json
import re
from contextlib import aclosing
from http.server import BaseHTTPRequestHandler

import pytest

from converge.app import App, TaskFailed
from converge.extensions.llm import Attachment, ChatMessage, LLMAgent, ToolCall, ToolSpec
from converge.extensions.llm._providers.compatible import OllamaProvider
from converge.extensions.llm.testing._completions import Completion, events
from converge.extensions.llm.testing._server import LoopbackServer, Raw

LONG = "The tenant waters the plants. " * 1_000
TOKEN = re.compile(r"\d|[A-Za-z]+")


class Ollama(LoopbackServer):
    """Each word and each digit is a token."""

    def __init__(self):
        super().__init__()
        self.context = 4_096
        self.is_behind_proxy = False
        self.trials = []
        self.prompt = ""

    def list_loaded(self, handler):
        body = json.dumps({"models": [{"name": "qwen3:latest", "context_length": self.context}]}).encode()
        handler.send_response(200 if handler.path == "/api/ps" else 404)
        handler.send_header("Content-Type", "application/json")
        handler.send_header("Content-Length", str(len(body)))
        handler.end_headers()
        handler.wfile.write(body)

    def respond(self, seen):
        tokens = TOKEN.findall(" ".join(str(message.get("content")) for message in seen.body["messages"]))
        if seen.path == "/api/chat":
            self.trials.append(seen.body)
            if self.is_behind_proxy:
                return Raw(b"not found", "text/plain", status=404)
            if len(tokens) > self.context and seen.body["truncate"] is False:
                return Raw(b'{"error": "the input length exceeds the context length"}', status=400)
            return Raw(b'{"done": true}')
        self.prompt = " ".join(tokens[-self.context :])
        reply = Completion("qwen3", "risky" if "PENALTY" in self.prompt else "harmless", (), "stop", len(tokens), 5)
        if seen.body.get("stream"):
            return Raw(b"".join(events(reply.chunks())), "text/event-stream")
        return Raw(json.dumps(reply.whole()).encode())


@pytest.fixture
def ollama(monkeypatch):
    with Ollama() as server:
        monkeypatch.setattr(
            BaseHTTPRequestHandler, "do_GET", lambda handler: server.list_loaded(handler), raising=False
        )
        yield server


def lawyer_at(ollama):
    app = App("memory")
    return app, app.add("lawyer", LLMAgent, {"use": "ollama:qwen3", "base_url": f"{ollama.root}/v1"})


@pytest.mark.parametrize("text", [LONG, "7" * 5_000], ids=["prose", "digits"])
async def test_a_request_that_would_be_cut_fails_until_the_context_is_enlarged(ollama, text):
    app, lawyer = lawyer_at(ollama)
    async with app:
        with pytest.raises(TaskFailed, match=r"4096 tokens.*OLLAMA_CONTEXT_LENGTH"):
            await lawyer.ask(f"PENALTY {text}")
        assert not ollama.prompt
        ollama.context = 32_768
        assert await lawyer.ask(f"PENALTY {text}") == "risky"


async def test_a_text_with_few_tokens_for_its_bytes_is_read(ollama):
    app, lawyer = lawyer_at(ollama)
    async with app:
        assert await lawyer.ask("PENALTY " + "indemnification " * 2_000) == "risky"


async def test_a_chat_goes_on_and_its_model_is_told_of_the_turns_that_do_not_fit(ollama):
    app, lawyer = lawyer_at(ollama)
    async with app:
        for _ in range(5):
            await lawyer.options(session="s").ask(LONG[:6_000])
    assert "are left out" in ollama.prompt


async def test_a_proxy_that_hides_the_question_gets_no_check(ollama):
    ollama.is_behind_proxy = True
    app, lawyer = lawyer_at(ollama)
    async with app:
        assert await lawyer.ask(f"PENALTY {LONG[:6_000]}") == "risky"


async def test_the_question_has_all_that_takes_room_and_a_short_prompt_needs_none(ollama):
    messages = [
        ChatMessage("user", "Look."),
        ChatMessage("assistant", "", (ToolCall("1", "photo", {"zoom": 2}),)),
        ChatMessage("tool", "Taken.", tool_call_id="1"),
    ]
    image = ChatMessage("user", "And this?", attachments=(Attachment(b"PNG", "image/png"),))
    tools = [ToolSpec("photo", "Take a photo.", {"type": "object"})]
    async with aclosing(OllamaProvider(None, model="qwen3", base_url=f"{ollama.root}/v1")) as provider:
        await provider.complete(messages, tools=tools)
        assert not ollama.trials
        await provider.complete([*messages, image], tools=tools)

    [trial] = ollama.trials
    assert trial["messages"][1]["tool_calls"] == [{"function": {"name": "photo", "arguments": {"zoom": 2}}}]
    assert trial["messages"][3]["images"] == [base64.b64encode(b"PNG").decode()]
    assert trial["tools"][0]["function"]["description"] == "Take a photo."
    assert trial["options"] == {"num_predict": 1}
