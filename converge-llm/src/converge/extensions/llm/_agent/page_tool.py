"""Declaring a tool that the page of a chat runs. `page_calls` makes its calls."""

import functools
import inspect
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final, get_type_hints, overload
lazy from collections.abc import Callable, Iterator

from converge.core.errors import ToolFailed
from converge.core.tools import as_plain, tool, value_validator
from converge.extensions.llm._agent.unknown_options import suggest_options
lazy from converge.core.plain import Plain
lazy from converge.core.task import Task
lazy from converge.core.tools import Tool

DEFAULT_TIMEOUT_SEC: Final = 600.0
PERMIT: Final = "$page"
"""The key under which the step of a permitted call records the arguments for the page."""
_has_page: ContextVar[bool] = ContextVar("converge_llm_has_page", default=False)


class PageTool:
    """What `page_tool` returns. The function gives the name, the description and the types, and is never called."""

    converge_inline = True  # `run` only checks a call, so no executor needs to isolate it
    _runs_on_page = True  # core reads this, to warn of the wrong names in `page_tools`

    def __init__(self, function: Callable[..., object], wait_sec: float) -> None:
        if not inspect.isfunction(function):
            raise TypeError(f"page_tool takes a plain function without other decorators, not {function!r:.80}")

        @functools.wraps(function)
        def arguments(**given: object) -> dict[str, object]:
            return given

        self._signature = tool(arguments)
        self.name = self._signature.name
        self.description = self._signature.description
        self.parameters = self._signature.parameters
        self.wait_sec = wait_sec  # an executor would take a `timeout_sec` for the limit on `run`
        self.validate_result = _result_validator(function)
        """None if the tool returns nothing."""

    async def run(self, params: dict[str, Any]) -> Plain:
        """Return a permit for valid `params`. Only the job of an `LLMAgent` can go on to ask the page."""
        arguments = self._validated_arguments(params)
        if not _has_page.get():
            raise ToolFailed(f"{self.name} runs on the page of a chat, and this task has no page that offers it")
        properties = self.parameters.get("properties", {})
        defaults = {name: schema["default"] for name, schema in properties.items() if "default" in schema}
        return {PERMIT: as_plain(defaults | arguments)}

    def _validated_arguments(self, params: dict[str, Any]) -> dict[str, Any]:
        """Return the arguments for the limits of a grant. Raises `ToolParameterError` for invalid ones."""
        arguments: dict[str, Any] = self._signature.run(params)
        return arguments

    @property
    def __name__(self) -> str:
        # Other frameworks ask for this first, so their users get the reason.
        raise AttributeError(f"the page tool {self.name!r} works only in the tools of an LLMAgent")

    def __repr__(self) -> str:
        return f"<page tool {self.name!r}>"


@overload
def page_tool(function: Callable[..., object], /) -> Tool: ...
@overload
def page_tool(*, timeout_sec: float = ...) -> Callable[[Callable[..., object]], Tool]: ...
@suggest_options
def page_tool(
    function: Callable[..., object] | None = None, /, *, timeout_sec: float = DEFAULT_TIMEOUT_SEC
) -> Tool | Callable[[Callable[..., object]], Tool]:
    """Declare a tool that the page of a chat runs. Give it to an `LLMAgent`, and name it in `chat_api`'s `page_tools`.

    The function is never called. Its name, its docstring and its type hints describe the tool, as with `tool`. The
    page's answer must have the return type, and counts as the user's words. A call waits `timeout_sec` seconds for that
    answer, without a worker, and then fails.

    Raises `TypeError` if a parameter or the result has no hint, or one without a JSON form, and `ValueError` for a
    `timeout_sec` that is no number above 0.

    ```python
    @page_tool(timeout_sec=300)
    def pick_size(sizes: list[str]) -> str:
        '''Let the customer choose a size.'''
        ...
    ```
    """
    if type(timeout_sec) not in (int, float) or not 0 < timeout_sec < float("inf"):
        raise ValueError(f"page_tool: timeout_sec must be a number of seconds above 0, not {timeout_sec!r:.80}")
    if function is None:
        return functools.partial(PageTool, wait_sec=timeout_sec)
    return PageTool(function, timeout_sec)


def tools_on_page(task: Task | None) -> frozenset[str]:
    """Return the names of the tools that the page which has sent `task` can run."""
    names = None if task is None else task.constraints.get("page_tools")
    return frozenset(map(str, names)) if isinstance(names, list) else frozenset()


@contextmanager
def with_page() -> Iterator[None]:
    """Let a `PageTool` in the block return a permit, because the caller will ask the page."""
    with _has_page.set(True):
        yield


def _result_validator(function: Callable[..., object]) -> Callable[[Plain], Plain] | None:
    name = function.__name__
    try:
        hints = get_type_hints(function, include_extras=True)
    except NameError as error:
        raise TypeError(f"a type hint of {name} cannot be read: {error}; define that type before the tool") from None
    if "return" not in hints:
        raise TypeError(f"{name} needs a hint of what the page returns; write `-> str`, or `-> None` for nothing")
    return None if hints["return"] is type(None) else value_validator(hints["return"])
