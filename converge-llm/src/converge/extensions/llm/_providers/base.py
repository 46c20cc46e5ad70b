"""The base class of all providers here, and the adapter that makes a blocking provider asynchronous."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextvars
import threading
from abc import ABC, abstractmethod
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any, cast

from attrs import frozen

from converge.extensions.llm._providers.blocking import BlockingChat, close
from converge.extensions.llm.chat import ChatMessage, Reply, ToolSpec

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence

    from converge.extensions.llm.chat import ChatProvider, LLMProvider

__all__ = ["Provider", "Request", "as_chat_provider", "check_ready", "takes_schema"]


@frozen
class Request:
    """One request to a model: the arguments of `complete` and `stream`."""

    messages: tuple[ChatMessage, ...]
    tools: tuple[ToolSpec, ...] = ()
    max_output_tokens: int | None = None
    temperature: float | None = None
    schema: dict[str, Any] | None = None

    async def send(self, provider: ChatProvider) -> Reply:
        """Return the reply of `provider`."""
        return await provider.complete(self.messages, **self._options(provider))

    @asynccontextmanager
    async def stream(self, provider: ChatProvider) -> AsyncIterator[AsyncIterator[str | Reply]]:
        """Open the streamed reply of `provider`, and close it when the block exits."""
        pieces = provider.stream(self.messages, **self._options(provider))
        try:
            yield pieces
        finally:
            await close(pieces)

    def _options(self, provider: ChatProvider) -> dict[str, Any]:
        options = {
            "tools": self.tools,
            "max_output_tokens": self.max_output_tokens,
            "temperature": self.temperature,
        }
        return options | {"schema": self.schema} if self.schema is not None and takes_schema(provider) else options


def takes_schema(provider: object) -> bool:
    """Whether `provider` supports structured output (`ChatProvider`)."""
    return getattr(provider, "takes_schema", False) is True


class Provider(BlockingChat, ABC):
    """A provider that answers a `Request`, with or without streaming."""

    async def complete(
        self,
        messages: Sequence[ChatMessage],
        *,
        tools: Sequence[ToolSpec] = (),
        schema: dict[str, Any] | None = None,
        max_output_tokens: int | None = None,
        temperature: float | None = None,
    ) -> Reply:
        """Return the reply to `messages`. Raises `ProviderError`, whose class says whether a retry can help.

        `schema` is the JSON schema of an object; the text of the reply follows it unless the model calls a tool. A
        provider without `takes_schema` ignores it.
        """
        return await self._reply(Request(tuple(messages), tuple(tools), max_output_tokens, temperature, schema))

    def stream(
        self,
        messages: Sequence[ChatMessage],
        *,
        tools: Sequence[ToolSpec] = (),
        schema: dict[str, Any] | None = None,
        max_output_tokens: int | None = None,
        temperature: float | None = None,
    ) -> AsyncGenerator[str | Reply, None]:
        """Yield the text as it arrives, and then the whole `Reply`. To leave early, `aclose()` the stream.

        A truncated reply raises `BadReply` after the pieces that arrived.
        """
        return self._stream(Request(tuple(messages), tuple(tools), max_output_tokens, temperature, schema))

    @abstractmethod
    async def _reply(self, request: Request) -> Reply:
        """Return the reply to `request`."""

    @abstractmethod
    def _stream(self, request: Request) -> AsyncGenerator[str | Reply, None]:
        """Yield the reply to `request` in pieces, then the complete `Reply`."""


def as_chat_provider(provider: object) -> ChatProvider:
    """Return `provider` itself if it has `complete`, else an adapter that calls its `chat` in a thread."""
    if callable(getattr(provider, "complete", None)):
        return cast("ChatProvider", provider)
    if callable(getattr(provider, "chat", None)):
        return _Threaded(cast("LLMProvider", provider))
    raise TypeError(
        f"{type(provider).__name__} is not a provider: it has neither chat(messages) nor complete(messages)"
    )


def check_ready(provider: object) -> None:
    """Raise an error such as `KeyMissing` if `provider` is not ready. Makes no request.

    Providers that have no method `check_ready()` pass.
    """
    check = getattr(provider, "check_ready", None)
    if callable(check):
        check()


class _Threaded(Provider):
    def __init__(self, provider: LLMProvider) -> None:
        self._provider = provider
        self.model = str(getattr(provider, "model", ""))

    async def _reply(self, request: Request) -> Reply:
        messages = [{"role": message.role, "content": message.content} for message in request.messages]
        return Reply(cast("str", await _in_thread(lambda: self._provider.chat(messages))), model=self.model)

    async def _stream(self, request: Request) -> AsyncGenerator[str | Reply, None]:
        reply = await self._reply(request)
        if reply.text:
            yield reply.text
        yield reply


async def _in_thread(call: Callable[[], object]) -> object:
    """Run `call` in a new daemon thread, so that a hang blocks neither other calls nor interpreter exit."""
    result: concurrent.futures.Future[object] = concurrent.futures.Future()
    result.set_running_or_notify_cancel()  # from now on, cancelling the wait does not change `result`

    def run() -> None:
        try:
            result.set_result(call())
        except BaseException as error:  # noqa: BLE001  # raised again where the result is awaited
            if not isinstance(error, Exception) or isinstance(error, StopIteration):
                error = RuntimeError(f"the provider raised {type(error).__name__}: {error}")
            result.set_exception(error)

    threading.Thread(target=contextvars.copy_context().run, args=(run,), name="converge-llm", daemon=True).start()
    return await asyncio.wrap_future(result)
