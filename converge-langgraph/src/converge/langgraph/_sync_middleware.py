"""Lets LangChain's `wrap_model_call` and `wrap_tool_call` be plain functions, although a task calls `astream`.

Such a wrapper runs in a thread, and its `handler` runs on the event loop. So the model, the tool and any async
middleware inside it work as they do without that wrapper.
"""

import asyncio
import threading
from concurrent.futures import CancelledError, Future, ThreadPoolExecutor
from contextvars import copy_context
from functools import cache, partial
from types import FunctionType
from typing import Any
lazy from collections.abc import Awaitable, Callable

from converge.extensions.llm import Guard

type _Handler = Callable[[object], Awaitable[object]]


@cache
def allow_sync_wrappers() -> None:
    """From now on, a middleware without an async wrapper uses its sync one in a task. Elsewhere nothing changes."""
    try:
        from langchain.agents.middleware import AgentMiddleware
    except ImportError:  # LangGraph does not require that distribution
        return
    for name in ("wrap_model_call", "wrap_tool_call"):
        default = getattr(AgentMiddleware, f"a{name}")  # it only raises `NotImplementedError`
        original = FunctionType(default.__code__, default.__globals__)
        # `create_agent` has bound this very function, also in agents that only a tool knows. A new attribute of the
        # class would not reach those.
        default.__kwdefaults__ = {"instead": partial(_run_wrapper, name, original)}
        default.__code__ = _async_wrapper.__code__


async def _async_wrapper(self: object, request: object, handler: _Handler, *, instead: Any) -> object:  # noqa: ANN401  # `_run_wrapper`
    # This code runs with the globals of LangChain's module, so it can use only its parameters.
    return await instead(self, request, handler)


async def _run_wrapper(
    name: str, original: Callable[..., Awaitable[object]], middleware: object, request: object, handler: _Handler
) -> object:
    """Return what the sync method `name` of `middleware` returns. Outside a task, call LangChain's `original`."""
    if Guard.current() is None:
        return await original(middleware, request, handler)
    blocking_handler = _BlockingHandler(handler)
    wrapper = partial(copy_context().run, getattr(middleware, name), request, blocking_handler)
    # In the loop's own pool, wrappers could take all threads, and then wait for sync tools that need one.
    executor = ThreadPoolExecutor(1, thread_name_prefix=name)
    try:
        return await asyncio.get_running_loop().run_in_executor(executor, wrapper)
    finally:
        blocking_handler.cancel()
        executor.shutdown(wait=False)


class _BlockingHandler:
    """Lets other threads call an async `handler` on the running event loop."""

    def __init__(self, handler: _Handler) -> None:
        self._handler = handler
        self._loop = asyncio.get_running_loop()
        self._lock = threading.Lock()
        self._calls: list[Future[object]] = []
        self._is_cancelled = False

    def __call__(self, request: object) -> object:
        with self._lock:
            if self._is_cancelled:
                raise asyncio.CancelledError
            call = asyncio.run_coroutine_threadsafe(self._handle(request), self._loop)
            self._calls.append(call)
        try:
            return call.result()
        except CancelledError:  # that class is an `Exception`, which a wrapper would catch to try again
            raise asyncio.CancelledError from None

    def cancel(self) -> None:
        """Cancel the calls that are running, and refuse later ones."""
        with self._lock:
            self._is_cancelled = True
        for call in self._calls:
            call.cancel()

    async def _handle(self, request: object) -> object:
        return await self._handler(request)
