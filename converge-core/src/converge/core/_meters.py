"""Meters charge to a task's budget what it spends through other libraries. `converge-llm` registers one."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import cache


@contextmanager
def metered() -> Iterator[None]:
    """Enclose work that has a budget."""
    with ExitStack() as stack:
        for meter in _meters():
            stack.enter_context(meter())
        yield


@cache
def _meters() -> list[Callable[[], AbstractContextManager[None]]]:
    from importlib_metadata import entry_points  # slow, and most tasks have no budget

    return [point.load() for point in entry_points(group="converge.meters")]
