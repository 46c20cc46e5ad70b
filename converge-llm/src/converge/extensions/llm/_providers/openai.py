"""The provider for OpenAI and for any server with its chat completions API."""

from __future__ import annotations

import logging
from importlib import import_module
from typing import TYPE_CHECKING, Any, ClassVar, Final, Literal, Unpack
from urllib.parse import urlsplit

from attrs import frozen

from converge.extensions.llm._providers.completions import CompletionStream, completion_reply, request_arguments
from converge.extensions.llm._providers.responses import ResponseStream, response_arguments, response_reply
from converge.extensions.llm._providers.vendor import VendorOptions, VendorProvider, VendorSettings, http_options
from converge.extensions.llm._providers.vendor_errors import is_responses_api_refused

if TYPE_CHECKING:
    from collections.abc import Awaitable, Mapping

    from openai import AsyncOpenAI

    from converge.extensions.llm._providers.base import Request
    from converge.extensions.llm.chat import Reply
    from converge.plugins import Secret

__all__ = ["OpenAIOptions", "OpenAIProvider"]

_MODEL: Final = "gpt-5.4-mini"
_log = logging.getLogger(__name__)


@frozen
class OpenAIOptions(VendorOptions):
    """The options of `use = "openai"`."""

    model: str = _MODEL
    api: Literal["responses", "chat"] | None = None


class OpenAIProvider(VendorProvider):
    """Calls an OpenAI model or, with `base_url`, any server with the chat completions API: vLLM, Ollama, a gateway.

    The key is `api_key`, or `OPENAI_API_KEY`; a server at `base_url`, or `OPENAI_BASE_URL`, may need none. The other
    arguments are common to all vendors: `base_url`, `timeout_sec` (60), `max_output_tokens`, `max_concurrent` and
    `context_tokens`. `api` is "responses", the default for OpenAI itself, or "chat", the default for other servers.
    Without `api`, a key or a model that cannot use the Responses API falls back to Chat Completions, with a warning.
    """

    vendor = "openai"
    converge_options: ClassVar[type] = OpenAIOptions
    _sdk = "openai"
    _key_variable = "OPENAI_API_KEY"
    _url_variable = "OPENAI_BASE_URL"
    _preload = ("openai.resources.chat.completions.completions", "openai.pagination")

    def __init__(
        self,
        api_key: str | Secret | None = None,
        model: str = _MODEL,
        *,
        api: Literal["responses", "chat"] | None = None,
        **settings: Unpack[VendorSettings],
    ) -> None:
        super().__init__(api_key, model, **settings)
        if api not in ("responses", "chat", None):
            raise ValueError(f'api must be "responses" or "chat", not {api!r}')
        is_openai = self.base_url is None or f".{urlsplit(self.base_url).hostname}".endswith(".api.openai.com")
        self._api, self._uses_responses = api, is_openai if api is None else api == "responses"
        if self._uses_responses:
            import_module("openai.resources.responses")  # too slow for the first call

    def to_options(self) -> dict[str, object]:
        """Return the options that recreate this provider."""
        return super().to_options() | ({} if self._api is None else {"api": self._api})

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
        effort = self.reasoning_effort
        if self._uses_responses:
            return response_arguments(request, self.model, effort) | {"stream": stream}
        arguments = request_arguments(request, self.model, limit_name="max_completion_tokens", effort=effort)
        if self.base_url is not None and request.max_output_tokens is not None:
            arguments["max_tokens"] = request.max_output_tokens  # some servers know only this, and ignore the other
        return arguments | {"stream": True, "stream_options": {"include_usage": True}} if stream else arguments

    async def _send(self, request: Request, *, stream: bool) -> Any:  # noqa: ANN401  # a response of the library
        may_fall_back = self._uses_responses and self._api is None
        try:
            return await super()._send(request, stream=stream)
        except Exception as error:
            if not may_fall_back or not is_responses_api_refused(error):
                raise
        if self._uses_responses:
            self._uses_responses = False
            _log.warning(
                '%s: this key or model cannot use the Responses API, so Chat Completions is used; set api = "chat"',
                self._asked,
            )
        return await super()._send(request, stream=stream)

    def _call(self, client: AsyncOpenAI, arguments: dict[str, Any], *, stream: bool) -> Awaitable[Any]:
        api: Any = (
            client.responses if self._uses_responses else client.chat.completions
        )  # its overloads expect literals
        call: Awaitable[Any] = api.create(**arguments)
        return call

    @property
    def _stops_only_streams(self) -> bool:
        """True without TLS, which suggests a self-hosted server like llama.cpp. It may ignore the stream request."""
        return (self.base_url or "").startswith("http://")

    def _parse(self, body: Mapping[str, Any]) -> Reply:
        if self._uses_responses:
            return response_reply(body, asked=self._asked, key=self._key_or_none())
        return completion_reply(body, asked=self._asked)

    def _stream_parser(self) -> CompletionStream | ResponseStream:
        if self._uses_responses:
            return ResponseStream(asked=self._asked, key=self._key_or_none())
        return CompletionStream(asked=self._asked)
