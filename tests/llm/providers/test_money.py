"""A budget is charged the vendor's own figure, or else the list price of its whole usage, on every route."""

import attrs
import httpx2
import pytest
from pydantic_ai.models.openrouter import OpenRouterModel
from pydantic_ai.providers.openrouter import OpenRouterProvider

from converge.app import App
from converge.core.identity import Identity
from converge.extensions.llm import LLMAgent, relay
from converge.extensions.storage.memory import MemoryStore
from converge.pydantic_ai import PydanticAIProvider
from converge.testing.llm import Answer
from tests.llm.providers.calling import CONTEXT, HELLO, PLAIN, asking, client, raw
from tests.llm.providers.loopback import LoopbackVendor
from tests.llm.providers.raw_replies import stream
from tests.llm.providers.wires import Wire

CHAT = {"prompt_tokens": 1000, "completion_tokens": 100}
MESSAGES = {"input_tokens": 1000, "output_tokens": 100}
ONE_HOUR = {"cache_creation_input_tokens": 1000, "cache_creation": {"ephemeral_1h_input_tokens": 1000}}
OWN_KEY = {"cost": 0.001, "is_byok": True}
# The model, what its usage has besides those counts, and the millionths of a dollar that the call costs.
CALLS = {
    "plain": ("gpt-5", {}, 1250 + 1000),
    "thinking in the total": ("gpt-5", {"total_tokens": 1400}, 1250 + 4000),
    "cache": ("gpt-5", {"prompt_cache_hit_tokens": 1000}, 125 + 1000),
    "flex": ("gpt-5", {"service_tier": "flex"}, 1125),
    "priority": ("gpt-5", {"service_tier": "priority"}, 4500),
    "audio": ("gemini-2.0-flash", {"prompt_tokens_details": {"audio_tokens": 1000}}, 700 + 40),
    "cached audio": (
        "gemini-2.0-flash",
        {"prompt_tokens_details": {"audio_tokens": 1000, "cached_tokens": 500}},
        477.5,
    ),
    "impossible audio": ("gemini-2.0-flash", {"prompt_tokens_details": {"audio_tokens": 5000}}, 100 + 40),
    "billed": ("gpt-5", {"cost": 0.02}, 20_000),
    "free": ("gpt-5", {"cost": 0}, 0),
    "negative": ("gpt-5", {"cost": -1}, 2250),
    "ticks": ("gpt-5", {"cost_in_usd_ticks": 30_000}, 3),
    "total cost": ("gpt-5", {"cost": {"total_cost": 0.02}}, 20_000),
    "own key": ("gpt-5", OWN_KEY | {"cost_details": {"upstream_inference_cost": 0.02}}, 21_000),
    "only the fee": ("gpt-5", OWN_KEY, 2250),
    "one-hour cache": ("claude-haiku-4-5", ONE_HOUR, 1000 + 2000 + 500),
    "search": ("claude-haiku-4-5", {"server_tool_use": {"web_search_requests": 2}}, 1500 + 20_000),
}


def reply_with(model, usage):
    if model.startswith("claude"):
        return raw(**Wire("anthropic").whole(Answer("Done.")) | {"model": model, "usage": MESSAGES | usage})
    usage = CHAT | {"total_tokens": 1100} | usage
    choice = {"index": 0, "delta": {"content": "Done."}, "finish_reason": "stop"}
    head = {"id": "1", "created": 1, "object": "chat.completion.chunk", "model": model, "provider": "any"}
    first = head | {"choices": [choice], "service_tier": usage.pop("service_tier", None)}
    return stream(first, head | {"choices": [], "usage": usage})


async def millionths_charged(route, provider=None, url="", path="", request=None, **options):
    store = MemoryStore()
    app = App(store)

    @app.task(budget={"money": 1.0})
    async def call(question: str) -> None:
        if route == "provider":
            await provider.complete([HELLO])
        elif route == "guarded":
            async with client(httpx2.AsyncClient) as http:
                await http.post(url + path, json=request)
        else:
            async with relay(url) as relayed, httpx2.AsyncClient(verify=CONTEXT, trust_env=False) as http:
                await http.post(relayed + path, json=request)

    worker = call
    if route == "agent":
        worker = app.add("desk", "llm", model=provider, **options).options(budget={"money": 1.0})
    async with app:
        await worker.submit("Hello")
    (record,) = (store.get(key) for key in store.list("") if "budget" in key and "reserved" in store.get(key))
    return pytest.approx(record["spent"]["money"] * 1e6)


@pytest.mark.soak_except(
    "plain-relay",
    "thinking in the total-guarded",
    "cache-guarded",
    "flex-guarded",
    "priority-provider",
    "audio-agent",
    "cached audio-guarded",
    "impossible audio-guarded",
    "billed-provider",
    "free-relay",
    "negative-guarded",
    "ticks-guarded",
    "total cost-guarded",
    "own key-relay",
    "only the fee-provider",
    "one-hour cache-provider",
    "search-guarded",
)
@pytest.mark.parametrize("route", ["agent", "provider", "guarded", "relay"])
@pytest.mark.parametrize("name", CALLS)
async def test_a_call_costs_what_the_vendor_bills(name, route):
    model, usage, cost = CALLS[name]
    vendor = "anthropic" if model.startswith("claude") else "openai"
    path = "/v1/messages" if vendor == "anthropic" else "/chat/completions"
    async with asking(vendor, model=model) as (server, provider):
        server.will(reply_with(model, usage))
        assert await millionths_charged(route, provider, server.url, path, {"model": model, "messages": PLAIN}) == cost


async def test_the_audio_and_the_thinking_of_geminis_own_api_count():
    audio = [{"modality": "AUDIO", "tokenCount": 1000}]
    usage = {"promptTokenCount": 1000, "promptTokensDetails": audio, "thoughtsTokenCount": 100}
    with LoopbackVendor("openai") as server:
        server.will(raw(candidates=[{"finishReason": "STOP"}], usageMetadata=usage))
        path = "/models/gemini-2.0-flash:generateContent"
        assert await millionths_charged("guarded", url=server.url, path=path, request={"contents": []}) == 740


async def test_the_users_prices_go_before_the_vendors_figure():
    async with asking("openai") as (server, provider):
        server.will(reply_with("gpt-5", {"cost": 0.02}))
        assert await millionths_charged("agent", provider, budget={"input_price": 1, "output_price": 2}) == 1200


@pytest.mark.soak_except("usage0-2250-agent", "usage1-20000-provider")
@pytest.mark.parametrize("route", ["agent", "provider"])
@pytest.mark.parametrize(("usage", "cost"), [({}, 2250), ({"cost": 0.02}, 20_000)])
async def test_a_model_of_pydantic_ai_has_the_prices_of_its_vendor(usage, cost, route):
    with LoopbackVendor("openai") as server:
        server.will(reply_with("openai/gpt-5", usage))
        gateway = OpenRouterProvider(api_key="key", base_url=server.url)
        async with OpenRouterModel("openai/gpt-5", provider=gateway) as model:
            assert await millionths_charged(route, PydanticAIProvider(model), budget={"money": 1.0}) == cost


@pytest.mark.parametrize("name", ["groq:openai/gpt-oss-120b", "gemini:gemini-3.5-flash", "deepseek:deepseek-v4-flash"])
def test_a_named_model_has_a_price_for_a_budget_of_money(name):
    LLMAgent(Identity.generate(), model=name, budget={"money": 1.0})
    with pytest.raises(ValueError, match="no known price"):
        LLMAgent(Identity.generate(), model=name.partition(":")[0] + ":unheard-of", budget={"money": 1.0})


async def test_a_usage_is_stored_with_the_fields_that_0_4_reads():
    async with asking("openai") as (server, provider):
        server.will(reply_with("gpt-5", {"cost": 0.02}))
        reply = await provider.complete([HELLO])
    assert attrs.asdict(reply.usage) == MESSAGES | {"cached_tokens": 0, "cache_write_tokens": 0}
