"""A model on loopback, as the default of the SDK."""

import json
import os

import pytest
from attrs import evolve
lazy import agents
lazy from agents.models import _openai_shared
lazy from openai import AsyncOpenAI

from converge.extensions.llm.testing._completions import Completion, error_body, events
from converge.extensions.llm.testing._server import LoopbackServer, Raw

os.environ["OPENAI_AGENTS_DISABLE_TRACING"] = "1"  # the SDK would upload them
CLOSE = {"Connection": "close"}


class Vendor(LoopbackServer):
    """Speaks both APIs. `replies` has a list for each model: texts, lists of calls, statuses, and "cut"."""

    def __init__(self):
        super().__init__()
        self.replies = {}
        self.requests = []

    def asked(self, model):
        return [each for each in self.requests if each["model"] == model]

    def respond(self, seen):
        body = seen.body
        self.requests.append(body)
        reply = self.replies[body["model"]].pop(0)
        if isinstance(reply, int):
            return Raw(json.dumps(error_body(reply, "No.")).encode(), status=reply, headers=CLOSE)
        completion = Completion(body["model"], reply, (), "stop", 100, 10)
        if isinstance(reply, list):
            calls = tuple((f"call_{name}_{at}", name, given) for at, (name, given) in enumerate(reply))
            completion = evolve(completion, text="", calls=calls, finish="tool_calls")
        whole, parts = completion.whole(), completion.chunks()
        if seen.path.endswith("/responses"):
            whole, parts = response_of(completion)
        if body.get("stream"):
            return Raw(b"".join(events(parts[:1] if reply == "cut" else parts)), "text/event-stream", headers=CLOSE)
        return Raw(json.dumps(whole).encode(), headers=CLOSE)


def response_of(completion):
    output = [{"type": "reasoning", "id": "rs_1", "summary": [], "encrypted_content": "opaque"}]
    for call_id, name, given in completion.calls:
        output.append({"type": "function_call", "call_id": call_id, "name": name, "arguments": json.dumps(given)})
    if completion.text:
        content = [{"type": "output_text", "text": completion.text, "annotations": []}]
        output.append({"type": "message", "id": "m_1", "role": "assistant", "status": "completed", "content": content})
    usage = {"input_tokens": 100, "output_tokens": 10, "total_tokens": 110}
    usage |= {"input_tokens_details": {"cached_tokens": 60}, "output_tokens_details": {"reasoning_tokens": 4}}
    whole = {"id": "resp_1", "object": "response", "status": "completed", "output": output, "usage": usage}
    if completion.text == "too long":
        whole |= {"status": "incomplete", "incomplete_details": {"reason": "max_output_tokens"}}
    delta = {"type": "response.output_text.delta", "delta": completion.text}
    return whole, [delta, {"type": f"response.{whole['status']}", "response": whole}]


@pytest.fixture(params=["responses"])
async def vendor(request, monkeypatch):
    """Answers for every model that an agent names. Indirect parameters choose the API."""

    for name in ("_default_openai_client", "_use_responses_by_default"):
        monkeypatch.setattr(_openai_shared, name, getattr(_openai_shared, name))  # restores it
    with Vendor() as server:
        async with AsyncOpenAI(base_url=f"{server.root}/v1", api_key="key", max_retries=0) as client:
            agents.set_default_openai_client(client, use_for_tracing=False)
            agents.set_default_openai_api(request.param)
            yield server
