"""Looking through tracers, such as Datadog's and OpenTelemetry's, so that a journal is the same with and without one.

A tracer wraps asyncio's functions, and may wrap the coroutine of each asyncio task in one of its own.
"""

import asyncio
from typing import Any
lazy from collections.abc import Coroutine
lazy from types import CoroutineType, FrameType

from converge.app._current_replay import name_in_journal

# Nothing in a frame tells a wrapper of `create_task` from a library that starts a task for itself, so they are listed.
_PACKAGES = frozenset({"ddtrace", "elasticapm", "instana", "newrelic", "opentelemetry", "sentry_sdk", "wrapt"})
_WRAPPER_OF_OPENTELEMETRY = "AsyncioInstrumentor.trace_coroutine"


def is_tracer_module(name: object) -> bool:
    """Return whether the module with this name belongs to a tracer, wherever that is installed."""
    return str(name).partition(".")[0] in _PACKAGES


def is_tracer_frame(frame: FrameType) -> bool:
    """Return whether a frame runs a tracer's code."""
    return is_tracer_module(frame.f_globals.get("__name__"))


def without_tracers(coro: Coroutine[Any, Any, Any]) -> Coroutine[Any, Any, Any]:
    """Return the coroutine that tracers have wrapped in `coro`, or else `coro` itself."""
    frame = getattr(coro, "cr_frame", None)
    if frame is None or not is_tracer_frame(frame):
        return coro
    wrapped = [value for value in frame.f_locals.values() if asyncio.iscoroutine(value)]
    return without_tracers(wrapped[0]) if len(wrapped) == 1 else coro


def name_under_tracer(coro: CoroutineType[Any, Any, Any]) -> str:
    """Return the function after which a journal may have named the branch of `coro`: a tracer's wrapper."""
    if asyncio.gather is asyncio.tasks.gather:  # OpenTelemetry replaces the first, and may have been switched off
        return _WRAPPER_OF_OPENTELEMETRY
    return name_in_journal(coro)


def is_work_of_tracer(coro: Coroutine[Any, Any, Any]) -> bool:
    """Return whether a coroutine that wraps no other is a tracer's own work, such as sending its spans."""
    frame = getattr(coro, "cr_frame", None)
    if frame is None or not is_tracer_frame(frame):
        return False
    # A tracer's decorator gives its wrapper the name of the user's function.
    return bool(getattr(coro, "__qualname__", None) == frame.f_code.co_qualname)
