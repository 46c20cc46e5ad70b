"""Replies and the outputs of tools as plain data."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any, get_type_hints

import agents
from agents.usage import deserialize_usage, serialize_usage
from openai.types.responses import Response, ResponseCompletedEvent
from pydantic import TypeAdapter
from pydantic_core import to_json

if TYPE_CHECKING:
    from agents.tool_context import ToolContext

__all__ = ["completed_event", "dump", "dump_output", "load", "load_output"]


def dump(response: agents.ModelResponse) -> dict[str, Any]:
    """Return `response` as plain data."""
    output = [item.to_dict(mode="json", warnings=False) for item in response.output]
    return {"output": output, "usage": serialize_usage(response.usage), "id": response.response_id}


def load(stored: dict[str, Any]) -> agents.ModelResponse:
    """The inverse of `dump`. Like the vendor's client, it does not validate the items."""
    output = Response.model_construct(output=stored["output"]).output
    return agents.ModelResponse(output, deserialize_usage(stored["usage"]), stored["id"])


def completed_event(stored: dict[str, Any]) -> ResponseCompletedEvent:
    """Return the last event of the stream of a stored reply."""
    usage = stored["usage"] | {key: value[0] for key, value in stored["usage"].items() if key.endswith("_details")}
    return ResponseCompletedEvent.model_construct(type="response.completed", response=stored | {"usage": usage})


def dump_output(ctx: ToolContext[Any], output: object) -> dict[str, Any]:
    """Return the `text` that the model gets, unless the output is files, and the `json` of one that is no text."""
    stored = {"text": text} if isinstance(text := _sent(ctx, output), str) else {}
    if not isinstance(output, str):
        with suppress(ValueError):
            stored["json"] = to_json(output).decode()
    return stored


def load_output(ctx: ToolContext[Any], tool: agents.FunctionTool, stored: dict[str, Any]) -> object:
    """Return the object that the tool has returned, for guardrails and hooks, or else what the model got of it."""
    kinds: list[Any] = [Any]
    with suppress(AttributeError, KeyError, NameError, TypeError):
        kinds.insert(0, get_type_hints(tool.__wrapped__)["return"])
    for kind in kinds if "json" in stored else ():
        with suppress(ValueError, TypeError, RuntimeError):  # pydantic does not know the type
            output = TypeAdapter(kind).validate_json(stored["json"])
            if "text" not in stored or _sent(ctx, output) == stored["text"]:
                return output
    return stored["text"]


def _sent(ctx: ToolContext[Any], output: object) -> object:
    assert ctx.tool_call is not None  # the runner sets it
    return agents.ItemHelpers.tool_call_output_item(ctx.tool_call, output)["output"]
