"""Meters hold what a task does through other libraries to its budget and its grants. `converge-llm` registers one."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import cache


@contextmanager
def metered() -> Iterator[None]:
    """Enclose work that has a budget or a grant."""
    with ExitStack() as stack:
        for meter in _load_meters():
            stack.enter_context(meter())
        yield


@cache
def _load_meters() -> list[Callable[[], AbstractContextManager[None]]]:
    from importlib_metadata import entry_points  # slow, and most tasks have neither

    return [point.load() for point in entry_points(group="converge.meters")]
