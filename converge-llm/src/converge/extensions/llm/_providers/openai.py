"""The provider for OpenAI and for any server with its chat completions API."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, ClassVar, Final, Unpack

from attrs import frozen

from converge.extensions.llm._providers.completions import CompletionStream, completion_reply, request_arguments
from converge.extensions.llm._providers.vendor import VendorOptions, VendorProvider, VendorSettings, http_options

if TYPE_CHECKING:
    from collections.abc import Awaitable, Mapping

    from openai import AsyncOpenAI

    from converge.extensions.llm._providers.base import Request
    from converge.extensions.llm.chat import Reply
    from converge.plugins import Secret

__all__ = ["OpenAIOptions", "OpenAIProvider"]

_MODEL: Final = "gpt-5.4-mini"


@frozen
class OpenAIOptions(VendorOptions):
    """The options of `use = "openai"`."""

    model: str = _MODEL


class OpenAIProvider(VendorProvider):
    """Calls an OpenAI model or, with `base_url`, any server with the chat completions API: vLLM, Ollama, a gateway.

    The key is `api_key`, or `OPENAI_API_KEY`; a server at `base_url`, or `OPENAI_BASE_URL`, may need none. The other
    arguments are common to all vendors: `base_url`, `timeout_sec` (60), `max_output_tokens`, `max_concurrent` and
    `context_tokens`.
    """

    vendor = "openai"
    converge_options: ClassVar[type] = OpenAIOptions
    _sdk = "openai"
    _key_variable = "OPENAI_API_KEY"
    _url_variable = "OPENAI_BASE_URL"
    _preload = ("openai.resources.chat.completions.completions", "openai.pagination")

    def __init__(
        self, api_key: str | Secret | None = None, model: str = _MODEL, **settings: Unpack[VendorSettings]
    ) -> None:
        super().__init__(api_key, model, **settings)

    def _default_key(self) -> str | None:
        return None if self.base_url is None else "none"

    def _connect(self, key: str) -> AsyncOpenAI:
        client: AsyncOpenAI = self._library.AsyncOpenAI(
            api_key=key,
            base_url=self.base_url,
            max_retries=0,
            timeout=self.timeout_sec,
            http_client=self._library.DefaultAsyncHttpxClient(**http_options(self.base_url)),
        )
        return client

    def _arguments(self, request: Request, *, stream: bool) -> dict[str, Any]:
        arguments = request_arguments(request, self.model, limit_name="max_completion_tokens")
        if self.base_url is not None and request.max_output_tokens is not None:
            arguments["max_tokens"] = request.max_output_tokens  # some servers know only this, and ignore the other
        return arguments | {"stream": True, "stream_options": {"include_usage": True}} if stream else arguments

    def _call(self, client: AsyncOpenAI, arguments: dict[str, Any], *, stream: bool) -> Awaitable[Any]:
        create: Any = client.chat.completions.create  # its overloads expect literals
        call: Awaitable[Any] = create(**arguments)
        return call

    @property
    def _stops_only_streams(self) -> bool:
        """True without TLS, which suggests a self-hosted server like llama.cpp. It may ignore the stream request."""
        return (self.base_url or "").startswith("http://")

    def _parse(self, body: Mapping[str, Any]) -> Reply:
        return completion_reply(body, asked=self._asked)

    def _stream_parser(self) -> CompletionStream:
        return CompletionStream(asked=self._asked)
