"""Headers that are functions: their values for the current call, and errors that never show a value."""

import inspect
import re
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from traceback import extract_tb

lazy from anyio import CapacityLimiter, to_thread

from converge.core.tools import current_call
from converge.extensions.mcp._errors import MCPToolError
from converge.plugins import Secret

type HeaderFunction = Callable[[], str | Awaitable[str | None] | None]

_PRINTABLE_ASCII = re.compile(r"[\t -~]*")


def functions_of(headers: Mapping[str, str | Secret | HeaderFunction]) -> dict[str, HeaderFunction]:
    """Return the headers that are functions."""
    return {name: value for name, value in headers.items() if callable(value)}


def fixed_of(headers: Mapping[str, str | Secret | HeaderFunction]) -> dict[str, str | Secret]:
    """Return the headers that are the same for every call."""
    return {name: value for name, value in headers.items() if not callable(value)}


def headers_text(headers: Mapping[str, object]) -> str:
    """Return the `repr` of `headers` without that of a function: a method or a partial may show its tokens."""
    return repr({name: "<function>" if callable(value) else value for name, value in headers.items()})


async def header_value(name: str, function: HeaderFunction) -> Secret | None:
    """Return the value of the header `name` for the current call, or None to leave the header out.

    Raises `MCPToolError` if `function` raises, or returns something that cannot be sent.
    """
    user = current_call().user
    whom = "without a user" if user is None else f"for the user {user!r}"
    subject = f"the function of the header {name!r}, called {whom},"
    try:
        value = await _result_of(function)
    except Exception as error:  # noqa: BLE001  # reported without its text, which may hold a token
        frame = extract_tb(error.__traceback__)[-1]
        location = f"{Path(frame.filename).name}, line {frame.lineno}"
        raise MCPToolError(f"{subject} raised {type(error).__name__} ({location})") from None
    if value is None:
        return None
    if not isinstance(value, str):
        raise MCPToolError(f"{subject} returned a value of type {type(value).__name__}; return a str or None")
    # The HTTP client would refuse such a value too, but with the value in its error.
    if value != value.strip() or not _PRINTABLE_ASCII.fullmatch(value):
        raise MCPToolError(f"{subject} returned an invalid value; return one line of ASCII, without spaces at its ends")
    return Secret(value)


async def _result_of(function: HeaderFunction) -> object:
    if inspect.iscoroutinefunction(function):
        return await function()
    # A limiter of its own: functions that hang for one user must not use up the threads of the others.
    result = await to_thread.run_sync(function, abandon_on_cancel=True, limiter=CapacityLimiter(1))
    return await result if inspect.isawaitable(result) else result
