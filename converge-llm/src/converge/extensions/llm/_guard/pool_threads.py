"""Lets a thread of a `ThreadPoolExecutor` know for which task it works, so that its calls of an SDK are billed.

`pool.map` and `loop.run_in_executor` give a function no context variables. This leaves it so, since a program may rely
on that. It only keeps the submitter's context where the SDKs' hooks and `once` find it.
"""

from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import Context, ContextVar, copy_context
from functools import cache, wraps
from typing import Any
lazy from collections.abc import Callable

from converge.extensions.llm._budgets.reservation import needs_charge

_submitter: ContextVar[Context | None] = ContextVar("converge_llm_submitter", default=None)


def find_submitter() -> Context | None:
    """Return a copy of the context that has submitted the running function, unless that has a context of its own."""
    submitter = _submitter.get()
    return None if submitter is None else submitter.copy()


@cache  # once
def follow_submitters() -> None:
    """Hook `ThreadPoolExecutor.submit`."""
    original: Callable[..., Future[Any]] = ThreadPoolExecutor.submit

    @wraps(original)
    def submit(pool: ThreadPoolExecutor, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        submitter = _submitter.get()
        if submitter is None and needs_charge():
            submitter = copy_context()
        # A subclass may pickle what it is given, as that for interpreters does.
        if submitter is None or type(pool) is not ThreadPoolExecutor:
            return original(pool, function, *args, **kwargs)
        return original(pool, _run_for, submitter, function, *args, **kwargs)

    ThreadPoolExecutor.submit = submit  # type: ignore[method-assign,assignment]  # the hook


def _run_for(submitter: Context, function: Callable[..., object], /, *args: object, **kwargs: object) -> object:
    with _submitter.set(submitter):
        return function(*args, **kwargs)
