"""What single vendors demand: cache marks, the reasoning of earlier replies, and replies that go back whole."""

import json
from contextlib import aclosing

import httpx2
import openai
import pytest

from converge.app import App, tool
from converge.extensions.llm import ChatMessage, OpenAIProvider, Rejected, ToolCall, as_chat_provider
from converge.testing.llm import Answer
from tests.llm.providers.strict_vendors import VENDORS, Anthropic, DeepSeek, OpenAIChat, OpenAIResponses, blocks_of
from tests.llm.providers.wires import Wire

CLAUDE = "anthropic/claude-sonnet-5.5"
FOR_AN_HOUR = {"type": "ephemeral", "ttl": "1h"}
QUESTION = ChatMessage("user", "Read.")
CALL = ChatMessage("assistant", "", (ToolCall("c", "read_page", {}),))
RESULT = ChatMessage("tool", "", tool_call_id="c")


@pytest.fixture(autouse=True)
def _key(monkeypatch):
    monkeypatch.setenv("STRICT_KEY", "key")


@tool(read_only=True)
async def read_page(number: int) -> dict:
    """Return a page."""
    return {"page": number}


def pages_in(prompt):
    return [call.arguments["number"] for call in prompt.calls if '"page"' in call.result]


def reading(count):
    """Return a model that asks at once for all of `count` pages that it lacks."""

    def model(prompt):
        missing = [number for number in range(count) if number not in pages_in(prompt)]
        calls = tuple(ToolCall("", "read_page", {"number": number}) for number in missing)
        return Answer("" if calls else "Done.", calls)

    return model


async def chat(settings, *questions):
    app = App("memory")
    reader = app.add("reader", "llm", model=settings, tools=[read_page], system_prompt="Be brief.")
    async with app:
        return [await reader.options(session="one").ask(question) for question in questions]


def marked_roles(body):
    messages = body["messages"]
    return [
        message["role"] for message in messages for part in blocks_of(message["content"]) if "cache_control" in part
    ]


@pytest.mark.parametrize("kind", VENDORS)
@pytest.mark.parametrize(
    ("messages", "complaint"),
    [
        ([QUESTION, CALL, QUESTION], "Not the same number"),
        ([QUESTION, RESULT], "Unexpected tool call id"),
        ([QUESTION, CALL, RESULT, CALL, RESULT], "must be unique"),
    ],
)
async def test_each_stand_in_refuses_calls_and_results_that_do_not_pair_up(kind, messages, complaint):
    with kind(reading(0)) as vendor:
        async with aclosing(as_chat_provider(vendor.settings())) as provider:
            with pytest.raises(Rejected, match=complaint):
                await provider.complete(messages)
    assert len(vendor.refusals) == 1


async def test_claude_through_openrouter_gets_marks_after_the_instructions_and_at_the_end():
    with OpenAIChat(reading(2)) as vendor:
        await chat(vendor.settings(use=f"openrouter:{CLAUDE}"), "Read.")
    first, second = (prompt.body for prompt in vendor.prompts)
    assert (marked_roles(first), marked_roles(second)) == (["system", "user"], ["system", "tool"])
    assert "cache_control" in second["messages"][-1]["content"][-1]
    assert "cache_control" not in second


@pytest.mark.parametrize(
    ("model", "extra_body", "sent"),
    [
        (f"openrouter:{CLAUDE}", {"cache_control": FOR_AN_HOUR}, FOR_AN_HOUR),
        (f"openrouter:{CLAUDE}", {"cache_control": None}, None),
        ("openrouter:qwen/qwen3-32b", {}, None),
        (f"openai:{CLAUDE}", {}, None),
    ],
)
async def test_another_model_or_server_or_an_own_setting_gets_no_marks(model, extra_body, sent):
    with OpenAIChat(reading(0)) as vendor:
        await chat(vendor.settings(use=model, extra_body=extra_body), "Hello.")
    body = vendor.prompts[0].body
    assert body.get("cache_control") == sent
    assert json.dumps(body).count("cache_control") == (sent is not None)


async def test_openrouter_is_known_by_its_address_and_is_asked_without_marks_if_it_rejects_them():
    bodies = []

    def answer(request):
        bodies.append(json.loads(request.content))
        if marked_roles(bodies[-1]):
            return httpx2.Response(400, json=Wire("openai").error(400, "cache_control is not permitted"))
        return httpx2.Response(200, json=Wire("openai").whole(Answer("Done.")))

    http = httpx2.AsyncClient(transport=httpx2.MockTransport(answer), trust_env=False)
    async with openai.AsyncOpenAI(api_key="key", base_url="https://openrouter.ai/api/v1", http_client=http) as client:
        assert (await OpenAIProvider(client=client, model=CLAUDE).complete([QUESTION, CALL, RESULT])).text == "Done."
    assert [marked_roles(body) for body in bodies] == [["user"], []]  # an empty result cannot have a mark


@pytest.mark.parametrize(("model", "refusals"), [(DeepSeek.use, 0), ("openai:behind-a-gateway", 1)])
async def test_deepseek_gets_a_reasoning_field_in_each_earlier_reply(model, refusals):
    with DeepSeek(reading(0)) as vendor:
        assert await chat(vendor.settings(use=model), "One.", "Two.", "Three.") == ["Done."] * 3
    assert len(vendor.refusals) == refusals


@pytest.mark.soak_except("OpenAIResponses")
@pytest.mark.parametrize("kind", VENDORS)
async def test_the_calls_beyond_32_are_made_in_the_next_round(kind):
    with kind(reading(40)) as vendor:
        assert await chat(vendor.settings(), "Read.") == ["Done."]
    assert vendor.refusals == []
    assert [len(pages_in(prompt)) for prompt in vendor.prompts] == [0, 32, 40]


@pytest.mark.parametrize(("kind", "thoughts"), [(Anthropic, [0, 40, 48]), (OpenAIResponses, [0, 32, 40])])
async def test_thinking_between_more_than_32_calls_goes_back(kind, thoughts):
    with kind(reading(40), interleaves=True) as vendor:
        assert await chat(vendor.settings(), "Read.") == ["Done."]
    assert vendor.refusals == []
    assert [len(pages_in(prompt)) for prompt in vendor.prompts] == [0, 32, 40]
    assert [prompt.thoughts for prompt in vendor.prompts] == thoughts
