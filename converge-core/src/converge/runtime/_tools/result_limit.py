"""How large the result of a tool may be, if the user has set no `max_result_bytes`."""

import re
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Final
lazy from collections.abc import Iterator

from converge.core.errors import ToolFailed
from converge.runtime._tools.limits import MAX_RESULT_BYTES


class _DefaultLimit(int):
    """The default, which can be told from the same number when a user gives it."""


DEFAULT_RESULT_BYTES: Final[int] = _DefaultLimit(MAX_RESULT_BYTES)
_LONG_RESULT_BYTES: Final = 8 * 2**20 - 1024  # a step holds 8 MiB, including the outcome around the result
# This error may have crossed a process, so only its text is left.
_TOO_LONG: Final = re.compile(rf"ValueError: the result takes (\d+) bytes, and at most {_LONG_RESULT_BYTES} are")
_allows_long_results = ContextVar("converge_allows_long_results", default=False)


@contextmanager
def allowing_long_results() -> Iterator[None]:
    """Raise the default limit to 8 MiB for the calls in this block, whose caller can show a result in parts."""
    token = _allows_long_results.set(True)
    try:
        yield
    finally:
        with suppress(ValueError):  # the event loop has ended
            _allows_long_results.reset(token)


def result_limit(max_result_bytes: int) -> int:
    """Return the limit for the present call, given the `max_result_bytes` of its executor."""
    if isinstance(max_result_bytes, _DefaultLimit) and _allows_long_results.get():
        return _LONG_RESULT_BYTES
    return int(max_result_bytes)


def refuse_too_long_result(error: ToolFailed) -> None:
    """If `error` is about a result over 8 MiB, raise one that does not name a setting: none allows more."""
    if too_long := _TOO_LONG.match(str(error)):
        problem = f"the tool has run, but its result has {int(too_long[1]):,} bytes, and the limit is 8 MiB"
        raise ToolFailed(f"{problem}; ask for less") from None
