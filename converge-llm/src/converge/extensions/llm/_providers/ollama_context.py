"""Finds the prompts that an Ollama server has cut. It answers them like any other, from their end alone.

The size of the context comes from Ollama's `/api/ps`. If it is not listed there, the provider's `context_tokens`
counts, or else 4,096.
"""

from typing import Any, Final
lazy from collections.abc import Awaitable, Callable

from converge.extensions.llm._providers.context import BYTES_PER_TOKEN, size_of, size_of_tools
from converge.extensions.llm.errors import ContextFull
lazy from converge.extensions.llm._providers.base import Request
lazy from converge.extensions.llm.chat import Reply

OLLAMA_PORT: Final = 11434
_SMALLEST_TOKENS: Final = 2_048  # the default of Ollama's early releases
_DEFAULT_TOKENS: Final = 4_096
_IMAGE_TOKENS: Final = 768  # as Ollama counts when it cuts


class OllamaContext:
    """The context of one `model`. `given_tokens` is the provider's `context_tokens`, for a server that does not tell.

    `list_loaded` returns the body of `/api/ps`, or None if the server has no such page.
    """

    def __init__(self, model: str, given_tokens: int | None, list_loaded: Callable[[], Awaitable[Any]]) -> None:
        self._model = model
        self._given_tokens = given_tokens
        self._list_loaded = list_loaded
        self._tokens: int | None = None  # as the server has told, while that has been enough

    async def check_request(self, request: Request) -> None:
        """Raise `ContextFull` if `request` is too long. Call it after sending, since only then is the model loaded."""
        images = sum(len(message.attachments) for message in request.messages)
        size = size_of(request.messages) + size_of_tools(request.tools) + images * _IMAGE_TOKENS * BYTES_PER_TOKEN
        # No token is shorter than a byte.
        if size <= _SMALLEST_TOKENS:
            return
        if self._tokens is not None and size <= self._tokens * BYTES_PER_TOKEN:
            return
        self._tokens = _context_in(await self._list_loaded(), self._model)
        tokens = self._tokens or self._given_tokens or _DEFAULT_TOKENS
        if size > tokens * BYTES_PER_TOKEN:
            raise self._refuse(tokens)

    def check_reply(self, reply: Reply) -> None:
        """Raise `ContextFull` if the reply's input tokens show that its prompt has filled the context.

        `check_request` only estimates, and misses a prompt with many digits, which take more tokens.
        """
        if self._tokens is not None and self._tokens - 1 <= reply.usage.input_tokens <= self._tokens:
            raise self._refuse(self._tokens)

    def _refuse(self, tokens: int) -> ContextFull:
        """Return the error, and forget the size: the user may now restart the server with a larger one."""
        advice = "start the server with a larger OLLAMA_CONTEXT_LENGTH"
        if self._tokens is None:
            advice = "the server does not list the size at /api/ps, so set context_tokens if it is larger"
        self._tokens = None
        problem = f"the prompt exceeds the context of {tokens} tokens"
        return ContextFull(f"{problem}; {advice}", context_tokens=tokens)


def _context_in(listing: Any, model: str) -> int | None:  # noqa: ANN401  # any JSON
    """Return the size of the context of `model` in the body of `/api/ps`."""
    names = (model.lower(), f"{model.lower()}:latest")
    match listing:
        case {"models": list(loaded)}:
            for entry in loaded:
                match entry:
                    case {"name": str(name), "context_length": int(tokens)} if name.lower() in names and tokens > 0:
                        return tokens
    return None
