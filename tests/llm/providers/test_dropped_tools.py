"""A server that accepts tools, and does not show them to its model."""

import json
from decimal import Decimal

import jsonschema
import pytest

from converge.app import App, TaskFailed
from converge.core.tools import tool
from converge.extensions.llm import LLMAgent, ToolSpec, retrying
from converge.testing.llm import Answer
from tests.llm.providers.calling import HELLO, asking, raw
from tests.llm.providers.loopback import Raw
from tests.llm.providers.wires import Wire

TOOLS = [ToolSpec("look_up", "Look it up. " * 100, {"type": "object", "properties": {}})]


def llama_cpp(text):
    return Raw(b"".join(Wire("openai").events(Answer(text))), "text/event-stream", headers={"Server": "llama.cpp"})


@pytest.fixture(autouse=True)
def one_server_header(monkeypatch):
    monkeypatch.setattr(
        "http.server.BaseHTTPRequestHandler.send_response", lambda it, code: it.send_response_only(code)
    )


async def test_an_agent_uses_its_tools_through_the_prompt(caplog):
    paid = []

    @tool(isolation="inline")
    def pay(amount: Decimal) -> str:
        """Pay."""
        paid.append(amount)
        return "receipt 7"

    replies = ['{"name": "pay", "arguments": {"amount": 0.12345678901234567891}}', '{"result": "Paid."}']
    replies += ['{"cannot": "no money"}']
    async with asking("openai") as (server, provider):
        server.will(llama_cpp("A guess."), raw(prompt="Hello"), *map(llama_cpp, replies))
        app = App("memory")
        desk = app.add("desk", LLMAgent, retrying(provider), tools=[pay])
        async with app.workers():
            assert await desk.ask("Pay it.") == "Paid."
            with pytest.raises(TaskFailed, match="cannot do it: no money"):
                await desk.ask("Pay more.")
    assert paid == [Decimal("0.12345678901234567891")]
    _, probe, first, second, _ = server.seen
    assert probe.path == "/openai/apply-template"
    assert "tools" not in first.body
    assert '"name":"pay"' in first.body["messages"][0]["content"]
    assert [message["role"] for message in second.body["messages"]] == ["system", "user", "assistant", "user"]
    assert 'pay returned "receipt 7"' in second.body["messages"][-1]["content"]
    for reply in replies[1:]:
        jsonschema.validate(json.loads(reply), first.body["response_format"]["json_schema"]["schema"])
    assert caplog.text.count("does not show tools to its model") == 1


async def test_a_stream_has_the_answer_and_not_the_guess():
    async with asking("openai") as (server, provider):
        server.will(llama_cpp("A guess."), raw(prompt="Hello"), llama_cpp('{"result": "Hi."}'))
        text, reply = [piece async for piece in provider.stream([HELLO], tools=TOOLS)]
    assert text == reply.text == "Hi."


@pytest.mark.parametrize("probed", [raw(prompt="Tools: converge_probe. Hello"), raw(404, error="Not found")])
async def test_a_server_that_may_show_tools_keeps_getting_them(probed):
    async with asking("openai") as (server, provider):
        server.will(llama_cpp("One."), probed, llama_cpp("Two."))
        assert [(await provider.complete([HELLO], tools=TOOLS)).text for _ in range(2)] == ["One.", "Two."]
    assert "tools" in server.seen[2].body


@pytest.mark.parametrize(("tokens", "warnings"), [(30, 1), (300, 0)])
async def test_another_server_that_counts_too_few_tokens_is_reported(tokens, warnings, caplog):
    async with asking("openai") as (server, provider):
        server.will(*[Answer(input_tokens=tokens)] * 2)
        for _ in range(2):
            await provider.complete([HELLO], tools=TOOLS)
    assert caplog.text.count("may have dropped the tools; try native_calls = false") == warnings
