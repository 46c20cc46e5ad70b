"""Sends a request of ADK through a `Guard`, which charges budgets, waits out failures and streams the text."""

import hashlib
import json
from collections.abc import AsyncGenerator
from contextlib import aclosing

from google.adk.models import BaseLlm, LlmRequest, LlmResponse
from google.genai import types
from pydantic import TypeAdapter

from adk_adapter import messages
from converge.adapters import Rights
from converge.extensions.llm import Guard, ModelCall, ToolSpec
from converge.extensions.llm.adapters import Conversation, OfferedTools


def prepare_call(guard: Guard, model: BaseLlm, request: LlmRequest, *, turn: int | None) -> ModelCall:
    """Tell `guard` what is about to be sent. Only a call with a `turn` appears in the task's stream."""
    groups = _tool_groups(request)
    specs = []
    for group in groups:
        for function in group.function_declarations or ():
            schema = function.parameters_json_schema or {}
            specs.append(ToolSpec(function.name or "", function.description or "", schema))
    return guard.call(
        model.model,
        messages.from_request(request),
        tools=specs,
        max_tokens=request.config.max_output_tokens,
        emits=turn is not None,
        turn=turn,
        offered=OfferedTools.from_json([messages.dump(group) for group in groups]),
        digest=_digest(model, request),
    )


async def stream_reply(
    call: ModelCall, model: BaseLlm, request: LlmRequest, *, stream: bool
) -> AsyncGenerator[LlmResponse]:
    """Make one attempt at `call`. Yield the pieces of the reply, and at last the whole of it."""
    request.config.max_output_tokens = call.max_tokens  # a budget may have lowered it
    whole = LlmResponse()
    async with aclosing(model.generate_content_async(request, stream=stream)) as responses:
        async for response in responses:
            if response.partial:
                call.add_text(messages.text_of(response.content))
                yield response
            else:
                whole = response
    call.finish(messages.to_reply(whole, model.model))  # raises if the reply was cut off
    yield whole


async def fetch_reply(call: ModelCall, model: BaseLlm, request: LlmRequest, *, stream: bool) -> LlmResponse:
    """Like `stream_reply`, but ADK sees no piece, so that a broken stream can be requested again."""
    responses = [response async for response in stream_reply(call, model, request, stream=stream)]
    return responses[-1]


def drop_unlisted_tools(request: LlmRequest, rights: Rights) -> None:
    """Offer the model only the functions that the task's grants list."""
    if not rights.has_may:
        return
    kept: types.ToolListUnion = []
    for group in _tool_groups(request):
        functions = group.function_declarations or []
        listed = [function for function in functions if rights.lists(function.name or "")]
        smaller = group.model_copy(update={"function_declarations": listed or None})
        if messages.dump(smaller):  # a vendor rejects an empty group
            kept.append(smaller)
    request.config.tools = kept or None


def drop_older_turns(request: LlmRequest) -> bool:
    """Replace the older half of the turns by a notice, as the context is full. Return whether there were any."""
    notice = messages.load_turn(Conversation.GAP)
    questions = [index for index, content in enumerate(request.contents) if messages.is_question(content)]
    starts = [index for index in questions if request.contents[index] != notice[0]]
    if len(starts) < 2:
        return False
    first_kept = starts[len(starts) // 2]
    request.contents[:first_kept] = notice
    return True


def _tool_groups(request: LlmRequest) -> list[types.Tool]:
    return [types.Tool.model_validate(group) for group in request.config.tools or ()]


def _digest(model: BaseLlm, request: LlmRequest) -> str:
    """Return a hash of all that is sent. A backtest reuses the stored reply while it stays the same."""
    schema = request.config.response_schema
    if isinstance(schema, type):
        schema = TypeAdapter(schema).json_schema()
    config = request.config.model_dump(mode="json", exclude_none=True, exclude={"response_schema", "http_options"})
    contents = [messages.dump(content) for content in request.contents]
    sent = json.dumps([model.model, config, schema, contents], sort_keys=True, default=repr)
    return hashlib.sha256(sent.encode()).hexdigest()
