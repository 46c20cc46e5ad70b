"""What a child process and a detached call share: the span of a tool's call, and the form of its result or failure."""

from contextlib import nullcontext
from traceback import walk_tb
from typing import Any, Final
lazy from contextlib import AbstractContextManager

from converge.core._types.typed_values import as_plain
from converge.core._user_code import as_exception
from converge.core.errors import CallFailed
from converge.core.plain import pack
from converge.core.text import _MAX_ERROR_CHARS, shorten_error
from converge.runtime._tools.limits import UNSTORABLE_REMEDY
lazy from converge.core.tools import ToolCall
lazy from converge.observability.tracing import continuing

_NO_SPAN: Final = nullcontext()


class UnfitResult(Exception):
    """A tool has run, but its result cannot be sent back. The text is that of the failed call."""


def pack_result(value: object, max_bytes: int) -> bytes:
    """Return `value` packed. Raises `UnfitResult` if it cannot be made plain data, or exceeds `max_bytes`."""
    try:
        try:
            packed = pack(value, "the result")
        except TypeError:
            packed = pack(as_plain(value, "the result"))
    except TypeError as error:
        other_way = "only an agent with a decide of its own can get other objects, with isolation='thread'"
        raise UnfitResult(f"TypeError: {error}; {UNSTORABLE_REMEDY}; {other_way}") from None
    if len(packed) > max_bytes:
        size = f"the result takes {len(packed)} bytes, and at most {max_bytes} are allowed"
        raise UnfitResult(f"ValueError: {size}; store it, and return its key")
    return packed


def as_failure(error: BaseException) -> Exception:
    """Like `as_exception`, in a process without input. There a debugger exits as soon as it asks for a command."""
    if isinstance(error, SystemExit):
        modules = {frame.f_globals.get("__name__") for frame, _ in walk_tb(error.__traceback__)}
        if "pdb" in modules:
            cure = 'to debug the function, give it isolation="thread"'
            return CallFailed(f"it has reached a breakpoint in a process that has no keyboard; {cure}")
    return as_exception(error)


def failure_texts(text: str, traceback: str = "") -> list[str]:
    """Return the text and the traceback of a failed call, shortened and made valid UTF-8."""
    parts = shorten_error(text), shorten_error(traceback, 2 * _MAX_ERROR_CHARS)
    return [part.encode(errors="backslashreplace").decode() for part in parts]


def span_of(call: ToolCall) -> AbstractContextManager[None]:
    """Return a block inside the trace of the call, which was started in the runtime's process."""
    if call.traceparent is None:
        return _NO_SPAN

    return continuing(call.traceparent)


async def as_coroutine(value: Any) -> object:  # noqa: ANN401  # any awaitable
    """Wrap any awaitable in a coroutine, which `asyncio.run` requires."""
    return await value
