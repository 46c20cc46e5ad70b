"""`PartialReply`: what a model has written in a call. The vendor bills it even if the call is stopped or fails."""

from contextlib import suppress
from contextvars import ContextVar
from typing import Self
lazy from collections.abc import Awaitable, Callable

from converge.extensions.llm._providers.failure_policy import is_unbilled
lazy from converge.extensions.llm._providers.base import Request
lazy from converge.extensions.llm.chat import Usage

_current: ContextVar[PartialReply | None] = ContextVar("converge_llm_partial_reply", default=None)


class PartialReply:
    """Collects the output of the call that is made inside `with partial_reply:`, through any wrappers of its provider.

    Any provider streams `text`. The vendors' providers also report `written_chars`, which includes reasoning and the
    arguments of tool calls, even if their caller has asked for no stream.
    """

    def __init__(self) -> None:
        self.written_chars = 0
        self._pieces: list[str] = []
        self._failed_attempts: list[tuple[str, Usage]] = []  # with their models
        self._is_replayed = False

    def __enter__(self) -> Self:
        self._token = _current.set(self)
        return self

    def __exit__(self, *_: object) -> None:
        with suppress(ValueError):  # the event loop has ended
            _current.reset(self._token)

    @staticmethod
    def note_stream(written_chars: int) -> None:
        """Add the size of a stream that has ended to the partial reply of the running call, if there is one."""
        if (partial_reply := _current.get()) is not None:
            partial_reply.written_chars += written_chars

    @staticmethod
    def note_repeat(model: str, request: Request, error: Exception) -> None:
        """Note that a wrapper sends `request` again, after an attempt at `model` has failed with `error`."""
        partial_reply = _current.get()
        if partial_reply is None:
            return
        is_billed = partial_reply.written_chars > 0 or not is_unbilled(error)
        if is_billed and not partial_reply._is_replayed:
            partial_reply._failed_attempts.append((model, request.unfinished_usage("", partial_reply.written_chars)))
        partial_reply.written_chars = 0
        partial_reply._is_replayed = False

    @staticmethod
    def note_replay() -> None:
        """Note that a recording answers the running attempt, so that no vendor bills it."""
        if (partial_reply := _current.get()) is not None:
            partial_reply._is_replayed = True

    def billed_calls(self, model: str, used: Usage | None) -> list[tuple[str, Usage]]:
        """Return the model and the usage of each attempt that a vendor bills, the failed ones first.

        `model` and `used` are those of the last attempt. It is left out if `used` is None, or a recording has answered.
        """
        if used is None or self._is_replayed:
            return self._failed_attempts
        return [*self._failed_attempts, (model, used)]

    def add_text(self, text: str) -> None:
        """Keep a piece of text that is passed on."""
        self._pieces.append(text)

    @property
    def text(self) -> str:
        """The text that was passed on."""
        return "".join(self._pieces)

    @property
    def is_begun(self) -> bool:
        """Whether the model has written anything."""
        return bool(self._pieces or self.written_chars)

    def pass_on(self, on_text: Callable[[str | None], Awaitable[None]], text: str | None) -> Awaitable[None]:
        """Keep a piece of text, and return the call of `on_text` with it."""
        if text:
            self.add_text(text)
        return on_text(text)
