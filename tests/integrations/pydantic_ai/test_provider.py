"""`LLMAgent` and direct callers reach a model of Pydantic AI through `PydanticAIProvider`."""

import json
import sys
from contextlib import aclosing
from dataclasses import dataclass

import pytest
from pydantic_ai import exceptions
from pydantic_ai.messages import BinaryContent, ModelResponse, TextPart, ThinkingPart, ToolCallPart
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.function import DeltaThinkingPart, DeltaToolCall, FunctionModel
from pydantic_ai.usage import RequestUsage

from converge.app import App
from converge.core.tools import tool
from converge.extensions import llm
from converge.extensions.llm import Attachment, ChatMessage, LLMAgent, ToolCall
from converge.pydantic_ai import PydanticAIProvider
from converge.testing.llm import Answer, Failure
from tests.core.app.workflows.running import finish
from tests.integrations.pydantic_ai.scripted import Scripted
from tests.llm.providers.calling import WAYS, calls_allowed
from tests.llm.providers.loopback import LoopbackVendor

HELLO = ChatMessage("user", "Hello")


@pytest.fixture
def vendor(monkeypatch):
    with LoopbackVendor("openai") as vendor:
        monkeypatch.setenv("OPENAI_BASE_URL", vendor.url)
        monkeypatch.setenv("OPENAI_API_KEY", "sk-test")
        yield vendor


async def test_an_agent_calls_a_tool_sends_the_thoughts_back_and_returns_a_typed_result():
    @dataclass
    class Forecast:
        sky: str

    @tool
    def weather(city: str) -> str:
        return f"sun in {city}"

    seen = []

    async def model(messages, info):
        seen.append(messages)
        if len(messages) == 1:
            yield {0: DeltaThinkingPart(content="I should look.", signature="signed")}
            yield {1: DeltaToolCall("weather", '{"city": "Oslo"}', tool_call_id="first")}
        else:
            yield {0: DeltaToolCall(info.function_tools[-1].name, '{"sky": "clear"}')}

    app = App("memory")
    desk = app.add("desk", LLMAgent, PydanticAIProvider(FunctionModel(stream_function=model)), tools=[weather])
    async with app:
        assert await desk.returning(Forecast).ask("What is the weather?") == Forecast("clear")
    _, said, answered = seen[1]
    assert [type(part) for part in said.parts] == [ThinkingPart, ToolCallPart]
    assert said.parts[0].signature == "signed"
    assert (answered.parts[0].tool_name, answered.parts[0].tool_call_id) == ("weather", "first")
    assert "sun in Oslo" in answered.parts[0].content


@pytest.mark.parametrize(("name", "signatures"), [("first", [{"thought_signature": "abc"}]), ("other", [None])])
async def test_the_signature_of_a_call_goes_back_only_to_its_model(name, signatures):
    signed = ToolCallPart("look", {}, "1", provider_name="function", provider_details={"thought_signature": "abc"})
    reply = await PydanticAIProvider(Scripted(ModelResponse([signed]), model_name="first")).complete([HELLO])
    renamed = ChatMessage("assistant", "", (ToolCall("2", "look", {}),), extra=json.loads(json.dumps(reply.extra)))
    model = Scripted(model_name=name)
    await PydanticAIProvider(model).complete([HELLO, renamed, ChatMessage("tool", "found", tool_call_id="2")])
    calls = model.asked[0][0][1].parts
    assert [(call.tool_call_id, call.provider_details) for call in calls] == [("2", *signatures)]


async def test_instructions_attachments_and_limits_arrive():
    model, picture = Scripted(), Attachment(b"\x89PNG", "image/png")
    messages = [
        ChatMessage("system", "Be brief."),
        ChatMessage("user", "What is it?", attachments=(picture,)),
        ChatMessage("assistant", "", (ToolCall("1", "zoom", {}),)),
        ChatMessage("tool", "Closer.", tool_call_id="1", attachments=(picture,)),
    ]
    await PydanticAIProvider(model).complete(messages, max_output_tokens=9, temperature=0.0)
    [((asked, _, answered), info)] = model.asked
    file = BinaryContent(b"\x89PNG", media_type="image/png")
    assert (asked.parts[0].content, answered.parts[0].content) == (["What is it?", file], ["Closer.", file])
    assert info.instructions == "Be brief."
    assert info.model_settings == {"max_tokens": 9, "temperature": 0.0, "max_retries": 0}


@pytest.mark.parametrize(
    ("value", "mode"),
    [
        ({"type": "array", "items": {"type": "integer"}}, "native"),
        ({"type": "object", "additionalProperties": {"type": "integer"}}, "prompted"),
        ({"type": "string", "format": "date-time"}, "prompted"),
        ({}, "prompted"),
    ],
)
async def test_a_schema_is_enforced_only_where_that_excludes_no_value(value, mode):
    model, schema = Scripted(), {"type": "object", "properties": {"value": value}}
    await PydanticAIProvider(model).complete([HELLO], schema=schema)
    parameters = model.asked[0][1].model_request_parameters
    assert (parameters.output_mode, parameters.output_object.json_schema["properties"]) == (mode, {"value": value})


async def test_usage_has_the_cached_tokens():
    usage = RequestUsage(input_tokens=100, output_tokens=5, cache_read_tokens=70, cache_write_tokens=20)
    used = (await PydanticAIProvider(Scripted(ModelResponse([TextPart("Hi")], usage=usage))).complete([HELLO])).usage
    assert (used.input_tokens, used.output_tokens, used.cached_tokens, used.cache_write_tokens) == (100, 5, 70, 20)


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"finish_reason": "stop"}, "tool_calls"),
        ({"finish_reason": "length"}, "length"),
        ({"finish_reason": "content_filter"}, "refused"),
        ({"finish_reason": "error"}, "invalid"),
        ({"provider_details": {"finish_reason": "OTHER"}}, "invalid"),
        ({"state": "suspended"}, "invalid"),
    ],
)
async def test_a_reply_that_did_not_end_well_says_so_although_it_has_a_call(fields, expected):
    model = Scripted(ModelResponse([ToolCallPart("pay", '{"sum": 1')], **fields))
    reply = await PydanticAIProvider(model).complete([HELLO])
    assert (reply.finish, reply.tool_calls[0].arguments, reply.tool_calls[0].raw) == (expected, None, '{"sum": 1')


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (exceptions.ModelRateLimitError("m", "slow down", retry_after=3), llm.RateLimited),
        (exceptions.ModelQuotaExceededError("m", "daily quota"), llm.RateLimited),
        (exceptions.ModelHTTPError(400, "m", {"message": "Your credit balance is too low"}), llm.RateLimited),
        (exceptions.ModelContextWindowExceededError("m", "too long"), llm.ContextFull),
        (exceptions.ModelOverloadedError("m", "busy", retry_after=3), llm.Overloaded),
        (exceptions.ModelConnectionError("m", "no route"), llm.Overloaded),
        (exceptions.ModelTimeoutError("m", "slow"), llm.ProviderTimeout),
        (exceptions.ModelEmptyResponseError("m", "empty"), llm.BadReply),
        (exceptions.UserError("PDFs are not supported"), llm.Rejected),
    ],
)
@pytest.mark.parametrize("wrap", [lambda model: model, FallbackModel], ids=["alone", "fallback"])
async def test_errors_say_whether_to_wait(error, expected, wrap):
    with pytest.raises(llm.ProviderError) as caught:
        await PydanticAIProvider(wrap(Scripted(error))).complete([HELLO])
    assert type(caught.value) is expected
    assert getattr(caught.value, "retry_after", None) == getattr(error, "retry_after", None)


async def test_a_real_model_is_asked_once_for_each_call_and_its_failures_are_ours(vendor):
    failures = {"overloaded": llm.Overloaded, "no_key": llm.Rejected, "broken": llm.BadReply, "garbage": llm.BadReply}
    async with aclosing(PydanticAIProvider("openai-chat:gpt-4o")) as provider:
        for call in (WAYS["complete"], WAYS["stream"]):
            for kind, expected in failures.items():
                vendor.will(Failure(kind))
                with pytest.raises(expected) as caught:
                    await call(provider)
                assert "sk-test" not in str(caught.value)
        vendor.will(Answer("Paris."))
        *pieces, reply = await WAYS["stream"](provider)
    assert ("".join(pieces), reply.text, reply.usage, len(vendor.seen)) == ("Paris.", "Paris.", llm.Usage(12, 7), 9)


@pytest.mark.soak_cases("alone-complete", "alone-stream", "wrapped-chat", "wrapped-chat_stream")
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("wrap", [lambda provider: provider, llm.retrying], ids=["alone", "wrapped"])
async def test_a_direct_call_is_charged_once(way, wrap):
    app, model = App("memory"), Scripted()
    provider = wrap(PydanticAIProvider(model))

    @app.task(budget={"requests": 2})
    async def chatter() -> int | None:
        return await calls_allowed(lambda: WAYS[way](provider))

    assert await finish(app, chatter.submit()) == len(model.asked) == 2


async def test_a_call_while_a_stream_is_read_is_charged_too_and_so_is_a_stream_that_fails():
    app, failing = App("memory"), PydanticAIProvider(Scripted(exceptions.ModelOverloadedError("m", "busy")))
    provider = PydanticAIProvider(Scripted())

    @app.task(budget={"requests": 3})
    async def chatter() -> int | None:
        async with aclosing(failing.stream([HELLO])) as pieces:
            await anext(pieces)
            await provider.complete([HELLO])
            with pytest.raises(llm.Overloaded):
                await anext(pieces)
        return await calls_allowed(lambda: provider.complete([HELLO]))

    assert await finish(app, chatter.submit()) == 1


async def test_a_call_asks_for_no_more_tokens_than_the_budget_has_left():
    app, model = App("memory"), Scripted()

    @app.task(budget={"tokens": 50})
    async def chatter() -> None:
        await PydanticAIProvider(model).complete([HELLO])

    await finish(app, chatter.submit())
    assert 0 < model.asked[0][1].model_settings["max_tokens"] <= 50


def test_a_missing_key_is_named_at_start(monkeypatch):
    for name in ("OPENAI_API_KEY", "OPENAI_BASE_URL"):
        monkeypatch.delenv(name, raising=False)
    agent = LLMAgent(None, PydanticAIProvider("openai:gpt-4o"))
    with pytest.raises(llm.KeyMissing, match="OPENAI_API_KEY"):
        agent.on_start()


def test_a_missing_library_and_an_unknown_vendor_are_named_at_once(monkeypatch):
    monkeypatch.setitem(sys.modules, "groq", None)
    with pytest.raises(llm.SDKMissing, match=r"pydantic-ai-slim\[groq\]"):
        PydanticAIProvider("groq:llama")
    with pytest.raises(llm.Rejected, match=r'Unknown model: gogle:gemini.*"vendor:model"'):
        PydanticAIProvider("gogle:gemini")
