"""Ollama answers a prompt that is too long from its end alone. No such answer may be used."""

import json
from http.server import BaseHTTPRequestHandler

import pytest

from converge.app import App, TaskFailed
from converge.extensions.llm import LLMAgent
from converge.extensions.llm.testing._completions import Completion, events
from converge.extensions.llm.testing._server import LoopbackServer, Raw

LONG = "The tenant waters the plants. " * 800


class Ollama(LoopbackServer):
    def __init__(self):
        super().__init__()
        self.context = 4_096
        self.is_listed = True
        self.bytes_per_token = 4
        self.listings = 0
        self.prompt = ""

    def list_loaded(self, handler):
        self.listings += 1
        body = json.dumps({"models": [{"name": "qwen3:latest", "context_length": self.context}]}).encode()
        handler.send_response(200 if self.is_listed and handler.path == "/api/ps" else 404)
        handler.send_header("Content-Type", "application/json")
        handler.send_header("Content-Length", str(len(body)))
        handler.end_headers()
        handler.wfile.write(body)

    def respond(self, seen):
        self.prompt = json.dumps(seen.body["messages"])[-self.context * self.bytes_per_token :]
        verdict = "risky" if "PENALTY" in self.prompt else "harmless"
        reply = Completion("qwen3", verdict, (), "stop", len(self.prompt) // self.bytes_per_token, 5)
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


def lawyer_at(ollama, **options):
    app = App("memory")
    return app, app.add("lawyer", LLMAgent, {"use": "ollama:qwen3", "base_url": f"{ollama.root}/v1", **options})


async def test_a_cut_request_fails_until_the_context_is_enlarged_and_that_size_is_remembered(ollama):
    app, lawyer = lawyer_at(ollama)
    async with app:
        assert await lawyer.ask("PENALTY") == "risky"
        assert ollama.listings == 0
        with pytest.raises(TaskFailed, match=r"4096 tokens.*OLLAMA_CONTEXT_LENGTH"):
            await lawyer.ask(f"PENALTY {LONG}")
        ollama.context = 32_768
        ollama.listings = 0
        assert [await lawyer.ask(f"PENALTY {LONG}") for _ in range(3)] == ["risky"] * 3
    assert ollama.listings == 1


async def test_a_request_with_more_tokens_than_its_bytes_suggest_fails_too(ollama):
    ollama.bytes_per_token = 1
    app, lawyer = lawyer_at(ollama)
    async with app:
        with pytest.raises(TaskFailed, match="4096 tokens"):
            await lawyer.ask("PENALTY " + "7" * 6_000)


async def test_a_chat_goes_on_and_its_model_is_told_of_the_turns_that_do_not_fit(ollama):
    app, lawyer = lawyer_at(ollama)
    async with app:
        for _ in range(5):
            await lawyer.options(session="s").ask(LONG[:4_000])
    assert "are left out" in ollama.prompt


async def test_a_server_that_lists_no_size_needs_context_tokens_for_a_long_request(ollama):
    ollama.context = 32_768
    ollama.is_listed = False
    app, lawyer = lawyer_at(ollama)
    async with app:
        with pytest.raises(TaskFailed, match="set context_tokens"):
            await lawyer.ask(f"PENALTY {LONG}")
    app, lawyer = lawyer_at(ollama, context_tokens=32_768)
    async with app:
        assert await lawyer.ask(f"PENALTY {LONG}") == "risky"
