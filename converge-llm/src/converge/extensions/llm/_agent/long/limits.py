"""The defaults of an agent with `long_tasks=True`. What the user has set stays."""

from typing import Final, NamedTuple

from converge.extensions.llm._budgets.prices import listed_context
from converge.extensions.llm._providers.base import DEFAULT_OUTPUT_TOKENS, settings_of
from converge.extensions.llm._providers.context import room_in_context

LONG_CALLS_IN_A_ROW: Final = 2_000
LONG_LOOKUP_TRIES: Final = 3
_LONG_REPLY_TOKENS: Final = 16_384
_USUAL_CONTEXT_TOKENS: Final = 128_000


class LongLimits(NamedTuple):
    """What follows from the size of a model's context."""

    room: int
    """The bytes for a prompt, tools included."""
    default_reply_tokens: int
    """The longest reply, unless the agent or its provider has a `max_output_tokens`."""


def long_limits(provider: object, max_output_tokens: int | None, *, is_default: bool) -> LongLimits:
    """Return the limits for an agent with this `provider`. `is_default` says that no `max_output_tokens` was given."""
    context_tokens = min(settings_of(provider, "context_tokens"), default=None)
    context_tokens = context_tokens or listed_context(str(getattr(provider, "model", ""))) or _USUAL_CONTEXT_TOKENS
    own_limit = max(settings_of(provider, "max_output_tokens"), default=None)
    if not is_default or own_limit is not None:
        reply_tokens = own_limit if is_default else max_output_tokens or own_limit
        return LongLimits(room_in_context(context_tokens, reply_tokens), DEFAULT_OUTPUT_TOKENS)
    raised = reply_tokens_for(context_tokens)
    return LongLimits(room_in_context(context_tokens, raised), raised)


def reply_tokens_for(context_tokens: int) -> int:
    """Return the raised default for the length of a reply. It takes at most a quarter of the context."""
    return max(min(_LONG_REPLY_TOKENS, context_tokens // 4), DEFAULT_OUTPUT_TOKENS)
