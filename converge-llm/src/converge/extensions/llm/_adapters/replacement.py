"""`ModelReplacement`: what each adapter with the trait `replace_model` has in common."""

import json
from contextlib import aclosing, contextmanager, suppress
from contextvars import ContextVar
from typing import Any
lazy from collections.abc import Callable, Iterator, Mapping, Sequence

from converge.app import GiveUp
from converge.extensions.llm._providers.base import as_chat_provider
from converge.extensions.llm._providers.retries import FallbackProvider
from converge.extensions.llm.chat import Reply
from converge.extensions.llm.errors import ScriptExhausted
lazy from converge.extensions.llm.chat import ChatMessage

_current: ContextVar[ModelReplacement | None] = ContextVar("converge_model_replacement", default=None)


class ModelReplacement:
    """Holds the provider that a test has given to one worker. `adapter` is any name for the worker's adapter.

    Call `set` from the trait `replace_model`, and enclose the worker's `work` in `applying()`. Before each request,
    read `ModelReplacement.current(adapter)`. If that is not None, await its `ask` in place of the vendor.
    """

    def __init__(self, adapter: str) -> None:
        self._adapter_name = adapter
        self._provider: FallbackProvider | None = None

    def set(self, provider: object) -> Callable[[], None]:
        """Take the provider from `AgentTraits.replace_model`, and return the function that undoes this."""
        former = self._provider
        # The wrapper has `stream` and takes `schema`, which a user's provider need not.
        self._provider = FallbackProvider([as_chat_provider(provider)])

        def undo() -> None:
            self._provider = former

        return undo

    @contextmanager
    def applying(self) -> Iterator[None]:
        """Enclose a task of the worker, so that `current` finds this replacement."""
        token = _current.set(self)
        try:
            yield
        finally:
            with suppress(ValueError):  # the coroutine is closed in another context
                _current.reset(token)

    @staticmethod
    def current(adapter: str) -> ModelReplacement | None:
        """Return the replacement of the running task, if its worker belongs to `adapter` and a test has set one."""
        found = _current.get()
        if found is None or found._provider is None:
            return None
        return found if found._adapter_name == adapter else None

    async def ask(
        self, messages: Sequence[ChatMessage], on_text: Callable[[str], None] | None = None, **options: Any
    ) -> Reply:
        """Return the provider's reply, which is streamed to `on_text`. Raises `GiveUp` if a script has run out.

        `options` are those of `ChatProvider.complete`, and `schema`.
        """
        provider = self._provider
        if provider is None:
            raise GiveUp("this model was replaced only for a test that has ended")
        try:
            if on_text is None:
                return await provider.complete(messages, **options)
            reply = Reply("", finish="")  # for a stream that breaks off
            async with aclosing(provider.stream(messages, **options)) as pieces:
                async for piece in pieces:
                    if isinstance(piece, Reply):
                        reply = piece
                    else:
                        on_text(piece)
        except ScriptExhausted as error:  # no retry can help
            raise GiveUp(f"ScriptExhausted: {error}") from error
        return reply

    @staticmethod
    def result_json(text: str, schema: Mapping[str, Any]) -> str:
        """Return a typed result as JSON for `schema`, which may enclose the value in a field "result" or "response".

        As for an `LLMAgent`, a script's `text` is the value as JSON, `{"result": value}`, or a string without quotes.
        """
        fields = schema.get("properties", {})
        value: object = text
        with suppress(ValueError):
            value = json.loads(text)
        if isinstance(value, dict) and value.keys() == {"result"} and "result" not in fields:
            text = text.partition(":")[2].rpartition("}")[0]  # keeps all digits of a number
            value = value["result"]
        has_all_fields = isinstance(value, dict) and value.keys() == fields.keys()
        if has_all_fields or list(fields) not in (["response"], ["result"]):
            return text
        [(name, inner)] = fields.items()
        if isinstance(value, str):
            text = json.dumps(value)
        elif inner.get("type") == "string":
            text = json.dumps(text)
        return f'{{"{name}": {text}}}'
