"""The ways to run code: the plugin, the tool as a function, and a function for the user's own code."""

import asyncio
import threading
from collections.abc import Awaitable, Sequence
from importlib.util import find_spec
from typing import Final

from converge.core.tools import FunctionTool, Tool, tool
from converge.sandbox._call import run_on_chat_files
from converge.sandbox._errors import ProgramFailed, SandboxUnavailable
from converge.sandbox._limits import Limits
from converge.sandbox._process import run_program

type _PythonTool = FunctionTool[[str], Awaitable[str]]

_DEFAULTS: Final = Limits()
_MAX_WAIT_SEC: Final = 600  # for a free core
_KNOWN_PACKAGES: Final = ("numpy", "pandas", "polars", "scipy", "sklearn", "matplotlib", "seaborn", "openpyxl", "pypdf")


class Python:
    """The tool plugin `python`. Where the sandbox cannot work, it stops the start with `SandboxUnavailable`.

    A call may run for `timeout_sec` seconds. Its processes and its files may have `memory_mb` MiB together.
    A worker runs one call for each of its cores, and further calls wait for up to ten minutes.

    In a chat, a changed upload gets a new name, so that the original stays. A program that fails hands over no file,
    since that file may be half written. Outside a chat, the program has no files, and none is kept. Nor does a
    backtest have any: if the model writes other code than before, the backtest shows that code, but no answer.
    """

    converge_options = Limits

    def __init__(self, timeout_sec: float = _DEFAULTS.timeout_sec, memory_mb: int = _DEFAULTS.memory_mb) -> None:
        self._tool = python_tool(timeout_sec=timeout_sec, memory_mb=memory_mb)

    async def open(self) -> Sequence[Tool]:
        """Try the sandbox, and return the tool."""
        outcome = await asyncio.to_thread(run_program, "import json", {}, _DEFAULTS, threading.Event())
        if outcome.failure is not None:
            printed = outcome.printed.decode(errors="replace")
            raise SandboxUnavailable(f"Python does not work in the sandbox: {outcome.failure}\n{printed}")
        return [self._tool]

    async def close(self) -> None:
        """Do nothing, as no sandbox outlasts its call."""


def python_tool(*, timeout_sec: float = _DEFAULTS.timeout_sec, memory_mb: int = _DEFAULTS.memory_mb) -> _PythonTool:
    """Return the tool with the options of `Python`, as a function for Pydantic AI, LangGraph and others.

    `converge.sandbox.python` is this function with the defaults. Where the sandbox cannot work, each call raises
    `SandboxUnavailable`.
    """
    limits = Limits(timeout_sec, memory_mb)

    async def python(code: str) -> str:
        report = await run_on_chat_files(code, limits)
        return report.for_model()

    # Other frameworks take the description from the function.
    python.__doc__ = description = _describe()
    made = tool(description=description, timeout_sec=timeout_sec + _MAX_WAIT_SEC)(python)
    vars(made)["converge_inline"] = True  # it makes its own processes, and only the worker can count the calls
    return made


def _describe() -> str:
    installed = ["the standard library", *filter(find_spec, _KNOWN_PACKAGES)]
    return (
        "Run a Python program, and return what it prints. The files of this chat are in its current folder. "
        "Each file that it saves there is given to the user, so write no link to it. "
        "Keep scratch files in /tmp. Each call starts anew, with no variables. "
        f"It has {', '.join(installed)}, but no network and no pip."
    )


python: Final = python_tool()
"""The tool that `python_tool` returns with its defaults."""


async def run_python(
    code: str, *, timeout_sec: float = _DEFAULTS.timeout_sec, memory_mb: int = _DEFAULTS.memory_mb
) -> str:
    """Run `code` as the tool does, and return all that it has printed, without the notes for a model.

    Raises `ProgramFailed` if the code raises, exceeds a limit, or writes files that its chat cannot take. Raises
    `SandboxUnavailable` where the sandbox cannot work. A workflow calls it inside a step.
    """
    report = await run_on_chat_files(code, Limits(timeout_sec, memory_mb))
    if report.has_failed:
        raise ProgramFailed(report.for_model())
    return report.printed.decode(errors="replace")
