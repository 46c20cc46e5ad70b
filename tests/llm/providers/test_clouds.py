"""A guarded client keeps a budget, or says that it cannot, whichever cloud serves the model."""

import json

import anthropic
import httpx2
import openai
import pytest

from converge.app import TaskFailed
from converge.extensions.llm._guard.http import _warn_of_api
from converge.testing.llm import Answer
from tests.llm.providers.calling import PLAIN, client, in_a_task
from tests.llm.providers.loopback import LoopbackVendor, Raw
from tests.llm.providers.raw_replies import TEXT, piece, whole

CLOUDS = {
    "vertex": (anthropic.AsyncAnthropicVertex, {"region": "global", "project_id": "p", "access_token": "t"}),
    "bedrock": (anthropic.AsyncAnthropicBedrock, {"aws_region": "us-east-1", "api_key": "t"}),
    "foundry": (anthropic.AsyncAnthropicFoundry, {"api_key": "t"}),
    "azure": (openai.AsyncAzureOpenAI, {"api_key": "t", "api_version": "2025-04-01-preview"}),
}
BILLED = Answer(TEXT, input_tokens=100_000, output_tokens=10)


@pytest.mark.soak_except(
    "vertex-claude-sonnet-4-5@20250929-True-budget0",
    "bedrock-global.anthropic.claude-sonnet-4-5-20250929-v1:0-False-budget2",
    "foundry-claude-sonnet-4-6-False-budget1",
    "azure-gpt-4o-True-budget1",
)
@pytest.mark.parametrize("budget", [{"requests": 2}, {"tokens": 150_000}, {"money": 0.4}])
@pytest.mark.parametrize(
    ("cloud", "model", "stream"),
    [
        ("vertex", "claude-sonnet-4-5@20250929", False),
        ("vertex", "claude-sonnet-4-5@20250929", True),
        ("bedrock", "global.anthropic.claude-sonnet-4-5-20250929-v1:0", False),
        ("foundry", "claude-sonnet-4-6", False),
        ("azure", "gpt-4o", True),
    ],
)
async def test_the_client_of_a_cloud_keeps_a_budget(cloud, model, stream, budget):
    kind, options = CLOUDS[cloud]

    async def body():
        async with kind(base_url=vendor.url, http_client=client(httpx2.AsyncClient), **options) as sdk:
            create = (sdk.chat.completions if cloud == "azure" else sdk.messages).create
            for _ in range(3):
                reply = await create(model=model, messages=PLAIN, max_tokens=100, stream=stream)
                text = "".join([piece(event) async for event in reply]) if stream else whole(reply)
                assert text == TEXT

    with LoopbackVendor("openai" if cloud == "azure" else "anthropic") as vendor:
        vendor.will(*[BILLED] * 3)
        with pytest.raises(TaskFailed, match="used up"):
            await in_a_task(body, budget=budget, retries=0)
    assert len(vendor.seen) == 2


@pytest.mark.parametrize(
    ("path", "request_", "outcome"),
    [
        ("/publishers/mistralai/models/mistral-small:rawPredict", {"messages": PLAIN}, "kept"),
        ("/deployments/ours/chat/completions", {"messages": PLAIN}, "kept"),
        ("/model/amazon.nova-pro-v1:0/converse", {"messages": PLAIN}, "said"),
        ("/model/meta.llama3/invoke", {"prompt": "Hello"}, "said"),
        ("/model/anthropic.claude/invoke-with-response-stream", {"messages": PLAIN}, "said"),
        ("/publishers/meta/models/llama:predict", {"instances": []}, "said"),
        ("/chat/completions", {"messages": PLAIN}, "said"),
        ("/rerank", {"model": "m", "query": "Hello"}, "said"),
        ("/publishers/anthropic/models/count-tokens:rawPredict", {"model": "m", "messages": PLAIN}, "free"),
        ("/vector_stores", {"name": "notes"}, "free"),
    ],
)
async def test_any_other_model_call_is_charged_or_named_once(path, request_, outcome, caplog):
    _warn_of_api.cache_clear()

    async def body():
        async with client(httpx2.AsyncClient) as http:
            return [(await http.post(f"{vendor.url}{path}?key=secret", json=request_)).status_code for _ in range(2)]

    with LoopbackVendor("openai") as vendor:
        vendor.will(*[BILLED] * 4)
        assert await in_a_task(body) == [200, 200]
        assert await in_a_task(body, budget={"requests": 1}) == [200, 402 if outcome == "kept" else 200]
    assert caplog.text.count(f"does not cover POST 127.0.0.1/openai/v1{path},") == (outcome == "said")


async def test_a_signed_request_is_charged_and_not_changed():
    request = {"model": "m", "messages": PLAIN, "stream": True}

    async def body():
        async with client(httpx2.AsyncClient) as http:
            signed = {"json": request, "headers": {"authorization": "AWS4-HMAC-SHA256 Signature=1"}}
            return [(await http.post(f"{vendor.url}/chat/completions", **signed)).status_code for _ in range(2)]

    with LoopbackVendor("openai") as vendor:
        vendor.will(BILLED, Raw(json.dumps({}).encode()))
        assert await in_a_task(body, budget={"tokens": 50}) == [200, 402]
    assert [seen.body for seen in vendor.seen] == [request]
