"""`PartialReply`: what a model has written in a call. The vendor bills it even if the call is stopped or fails."""

from contextlib import suppress
from contextvars import ContextVar
from typing import Final, NamedTuple, Self
lazy from collections.abc import Awaitable, Callable

from attrs import evolve

from converge.extensions.llm._budgets.prices import url_of, vendor_of
from converge.extensions.llm._providers.failures.failure_policy import is_unbilled
from converge.extensions.llm.chat import Usage
from converge.observability.logging import logged_agent
lazy from converge.extensions.llm._providers.base import Request

_MAX_SHARES: Final = 1_000
_current: ContextVar[PartialReply | None] = ContextVar("converge_llm_partial_reply", default=None)
# How much of its input the last finished call has read from the vendor's cache, by agent and model. It belongs to the
# process, since a task's own SDK call has no object that outlasts the task. OpenAI reports nothing before the end of a
# call, so the estimate for an unfinished one takes this share.
_cached_shares: dict[tuple[str | None, str], float] = {}


class BilledAttempt(NamedTuple):
    """One request that a vendor bills. `model`, `url` and `vendor` select its list price."""

    usage: Usage
    model: str
    url: str | None
    vendor: str | None


class PartialReply:
    """Collects the output of the call that is made inside `with partial_reply:`, through any wrappers of its provider.

    Any provider streams `text`. The vendors' providers also report `written_chars`, which includes reasoning and the
    arguments of tool calls, even if their caller has asked for no stream.
    """

    def __init__(self, model: str) -> None:
        self.written_chars = 0
        self.reported = Usage()
        """What the vendor has reported so far. Claude's first event has the input, and OpenAI's the service tier."""
        self.earlier_attempts: list[BilledAttempt] = []
        """Those that were repeated within the call."""
        self.is_replayed = False
        """Whether a recording has answered the latest attempt, so that no vendor bills it."""
        self._pieces: list[str] = []
        self._agent_and_model = logged_agent.get(), model

    def __enter__(self) -> Self:
        self._token = _current.set(self)
        return self

    def __exit__(self, *_: object) -> None:
        with suppress(ValueError):  # the event loop has ended
            _current.reset(self._token)

    @staticmethod
    def note_stream(written_chars: int, reported: Usage) -> None:
        """Add the size and the usage of a stream that has ended to the partial reply of the running call, if any."""
        if (partial_reply := _current.get()) is not None:
            partial_reply.written_chars += written_chars
            partial_reply.reported = reported

    @staticmethod
    def note_repeat(provider: object, request: Request, error: Exception) -> None:
        """Note that a wrapper sends `request` again, after an attempt with `provider` has failed with `error`."""
        partial_reply = _current.get()
        if partial_reply is None:
            return
        is_billed = partial_reply.written_chars > 0 or not is_unbilled(error)
        if is_billed and not partial_reply.is_replayed:
            usage = partial_reply._usage_with(request, text="")
            model = str(getattr(provider, "model", ""))
            partial_reply.earlier_attempts.append(BilledAttempt(usage, model, url_of(provider), vendor_of(provider)))
        partial_reply.written_chars = 0
        partial_reply.reported = Usage()
        partial_reply.is_replayed = False

    @staticmethod
    def note_replay() -> None:
        """Note that a recording answers the running attempt."""
        if (partial_reply := _current.get()) is not None:
            partial_reply.is_replayed = True

    def note_finished(self, usage: Usage) -> None:
        """Note the usage of the whole reply, by which the agent's next unfinished call is estimated."""
        cached_tokens = getattr(usage, "cached_tokens", 0)  # a user's provider may have a class of its own
        if len(_cached_shares) >= _MAX_SHARES:
            _cached_shares.clear()
        if usage.input_tokens:
            _cached_shares[self._agent_and_model] = min(max(cached_tokens / usage.input_tokens, 0.0), 1.0)

    def unfinished_usage(self, request: Request) -> Usage:
        """Return the usage of a call that has ended early: what the vendor has reported, and estimates for the rest."""
        return self._usage_with(request, text=self.text)

    def _usage_with(self, request: Request, *, text: str) -> Usage:
        estimate = request.estimated_usage(text, self.written_chars)
        usage = self.reported
        if not usage.input_tokens:
            cached_tokens = int(estimate.input_tokens * _cached_shares.get(self._agent_and_model, 0.0))
            usage = evolve(usage, input_tokens=estimate.input_tokens, cached_tokens=cached_tokens)
        usage = evolve(usage, output_tokens=usage.output_tokens or estimate.output_tokens)
        return usage._attach(self.reported._bill)

    def add_text(self, text: str) -> None:
        """Keep a piece of text that is passed on."""
        self._pieces.append(text)

    @property
    def text(self) -> str:
        """The text that was passed on."""
        return "".join(self._pieces)

    @property
    def has_text(self) -> bool:
        """Whether any text was passed on."""
        return bool(self._pieces)

    @property
    def is_begun(self) -> bool:
        """Whether the model has written anything."""
        return bool(self._pieces or self.written_chars or self.reported.output_tokens)

    def pass_on(self, on_text: Callable[[str | None], Awaitable[None]], text: str | None) -> Awaitable[None]:
        """Keep a piece of text, and return the call of `on_text` with it."""
        if text:
            self.add_text(text)
        return on_text(text)
