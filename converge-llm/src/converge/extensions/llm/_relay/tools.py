"""`once`: tools whose finished calls the next attempt of a task does not repeat."""

from __future__ import annotations

import asyncio
import inspect
import json
import logging
import sys
from contextlib import contextmanager
from contextvars import Context, ContextVar, copy_context
from dataclasses import is_dataclass
from datetime import date, time, timedelta
from enum import Enum
from functools import wraps
from numbers import Number
from pathlib import PurePath
from typing import TYPE_CHECKING, Any, TypeVar, cast
from uuid import UUID

from attrs import evolve

from converge.app import GiveUp, Memo, attempt_state
from converge.core.tools import calling, current_call
from converge.extensions.llm._guard.http import is_in_task, warn_of_thread

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

_Tool = TypeVar("_Tool", bound="Callable[..., object]")
called_tools: ContextVar[set[str]] = ContextVar("converge_llm_called_tools")
"""In the block of a relay: the names of the marked tools that have been called."""
_log = logging.getLogger(__name__)


def once(tool: _Tool, *, key: str = "") -> _Tool:
    """Return `tool`, a function or coroutine function, whose results the running task keeps for its next attempt.

    A call is known by the tool's name, its arguments, and how many equal calls came before it. Give each of several
    parallel runs a `key`, or they may swap the results of equal calls. A call that raises, or that a crash interrupts,
    runs again with the same `current_call().once_key`. Outside a task, the tool just runs.
    """
    if not inspect.isroutine(tool) or inspect.isgeneratorfunction(tool) or inspect.isasyncgenfunction(tool):
        raise TypeError(f"once() takes a function that returns, not {tool!r:.80}; apply it before a framework's @tool")
    block = copy_context() if called_tools.get(None) is not None else None

    def run(*args: object, **kwargs: object) -> object:
        with _tool_call(tool, key, args, kwargs) as memo:
            if (kept := memo.get()) is None:
                kept = [tool(*args, **kwargs)]
                keep(memo, kept)
            return kept[0]

    async def run_async(*args: object, **kwargs: object) -> object:
        with _tool_call(tool, key, args, kwargs) as memo:
            if (kept := await asyncio.to_thread(memo.get)) is None:
                kept = [await cast("Any", tool)(*args, **kwargs)]
                await asyncio.to_thread(keep, memo, kept)
            return kept[0]

    def marked(*args: object, **kwargs: object) -> object:
        context = _task_context(tool, block)
        return tool(*args, **kwargs) if context is None else context.run(run, *args, **kwargs)

    async def marked_async(*args: object, **kwargs: object) -> object:
        if (context := _task_context(tool, block)) is None:
            return await cast("Any", tool)(*args, **kwargs)
        return await asyncio.create_task(run_async(*args, **kwargs), context=context)

    return cast("_Tool", wraps(tool)(marked_async if inspect.iscoroutinefunction(tool) else marked))


def keep(memo: Memo, value: Any) -> None:  # noqa: ANN401  # a reply, or a list with the result of a tool
    """Store `value`, or else log why not. What has been done or paid for is used in any case."""
    try:
        try:
            memo.put(value)
        except TypeError as error:  # most frameworks give their model the text of a result anyway
            _log.warning("the next attempt gets the result of %s as text: %s", current_call().tool, error)
            memo.put([str(value[0]).encode(errors="replace").decode()])
    except Exception:  # noqa: BLE001  # a store may raise anything
        _log.exception("a result in %s could not be stored, so the next attempt repeats its call", current_call().tool)


def _task_context(tool: Callable[..., object], block: Context | None) -> Context | None:
    """Return the context of the calling task. A framework's own thread has none, so it gets that of the `block`."""
    if is_in_task():
        return copy_context()
    if block is None:
        warn_of_thread(f"the tool {tool.__name__} is marked outside the block of a relay, and called")
    return None if block is None else block.copy()


@contextmanager
def _tool_call(
    tool: Callable[..., object], key: str, args: tuple[object, ...], kwargs: dict[str, object]
) -> Iterator[Memo]:
    name = tool.__name__
    if attempt_state() in ("ended", "lost"):
        raise GiveUp(f"{name} is not called, because its task has ended or was cancelled")
    called_tools.get(set()).add(name)
    arguments = inspect.signature(tool).bind(*args, **kwargs).arguments
    arguments.pop("self", None)
    memo = Memo("once", [name, key, json.dumps(arguments, sort_keys=True, default=_described)])
    try:
        with calling(evolve(current_call(), tool=name, once_key=memo.key)):
            yield memo
    except BaseException:
        memo.release()  # if the model tries again, the next attempt finds that result at its first try
        raise


def _described(argument: Any) -> object:  # noqa: ANN401  # what JSON does not have
    """Return what the model has chosen. An object that a framework adds, such as its context, differs in each run."""
    kind = type(argument)
    if isinstance(argument, date | time | timedelta | Enum | Number | PurePath | UUID | bytes):
        return str(argument)
    if isinstance(argument, set | frozenset):
        return sorted(map(str, argument))
    is_of_library = "-packages" in (getattr(sys.modules.get(kind.__module__), "__file__", None) or "")
    if hasattr(kind, "model_fields") or (is_dataclass(kind) and not is_of_library):
        return {
            name: getattr(argument, name) for name in getattr(kind, "model_fields", None) or kind.__dataclass_fields__
        }
    return kind.__name__
