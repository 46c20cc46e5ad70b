"""Asks an Ollama server whether a prompt fits. Its Chat Completions would drop the start of one that does not.

Its own API can be told not to cut. The server keeps a prompt that fits in its cache, so the question costs little.
"""

import base64
import re
from typing import Any, Final

from converge.extensions.llm._providers.context import size_of, size_of_tools
from converge.extensions.llm.errors import ContextFull
lazy from converge.extensions.llm._providers.base import Request
lazy from converge.extensions.llm.chat import ChatMessage

OLLAMA_PORT: Final = 11434
_SMALLEST_TOKENS: Final = 2_048  # the default context of Ollama's early releases
_ABOUT_CONTEXT: Final = re.compile(r"context[ _](length|size|window)", re.IGNORECASE)


def may_exceed_context(request: Request) -> bool:
    """Return whether `request` may be too long for any Ollama. No token is shorter than a byte."""
    has_images = any(message.attachments for message in request.messages)
    return has_images or size_of(request.messages) + size_of_tools(request.tools) > _SMALLEST_TOKENS


def trial_body(request: Request, model: str) -> dict[str, Any]:
    """Return the body for `/api/chat` that has `model` read the whole of `request`, and write one token."""
    functions = [
        {"name": tool.name, "description": tool.description, "parameters": tool.parameters} for tool in request.tools
    ]
    return {
        "model": model,
        "messages": [*map(_native_message, request.messages)],
        "tools": [{"type": "function", "function": function} for function in functions],
        "stream": False,
        "truncate": False,
        "options": {"num_predict": 1},
    }


def is_about_context(status: int, text: str) -> bool:
    """Return whether an error of `/api/chat` says that the prompt is too long."""
    return status == 400 and _ABOUT_CONTEXT.search(text) is not None


def context_full(listing: object, model: str) -> ContextFull:
    """Return the error for a prompt that is too long. `listing` is the body of `/api/ps`, which has the size."""
    tokens = _context_in(listing, model)
    context = "the model's context" if tokens is None else f"the context of {tokens} tokens"
    advice = "start the server with a larger OLLAMA_CONTEXT_LENGTH"
    return ContextFull(f"the prompt exceeds {context}; {advice}", context_tokens=tokens)


def _native_message(message: ChatMessage) -> dict[str, Any]:
    native: dict[str, Any] = {"role": message.role, "content": message.content}
    images = [file.data for file in message.attachments if file.media_type.startswith("image/")]
    if images:
        native["images"] = [base64.b64encode(image).decode() for image in images]
    if message.tool_calls:
        functions = [{"name": call.name, "arguments": call.arguments or {}} for call in message.tool_calls]
        native["tool_calls"] = [{"function": function} for function in functions]
    # The model's reasoning goes back to the server too, and takes room.
    match message.extra:
        case {"message": {"reasoning": str(reasoning)}}:
            native["thinking"] = reasoning
    return native


def _context_in(listing: object, model: str) -> int | None:
    names = (model.lower(), f"{model.lower()}:latest")
    match listing:
        case {"models": list(loaded)}:
            for entry in loaded:
                match entry:
                    case {"name": str(name), "context_length": int(tokens)} if name.lower() in names and tokens > 0:
                        return tokens
    return None
