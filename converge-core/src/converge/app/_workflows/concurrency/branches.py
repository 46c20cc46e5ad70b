"""The branches of a durable body, with names that a replay gives them again.

A name is a path. The body itself is "", and each branch adds `/<checksum of its function>.<count>` to the name of its
parent.
"""

from collections import Counter
from typing import Any
lazy from collections.abc import Awaitable, Callable, Coroutine, Iterable
lazy from types import CoroutineType

from converge.app._workflows.identity.syntax import checksum
lazy from converge.app._workflows.identity.call_sites import Stack


class Branch:
    """One asyncio task of a body. `stack` is where it was started, after `born` calls of the body had failed."""

    def __init__(self, parent: Branch | None = None, function: str = "", stack: Stack = (), born: int = 0) -> None:
        self.parent = parent
        self.stack = stack
        self.born = born
        self.name: str = ""
        self.kind: tuple[object, ...] = ()
        """Equal for the branches of one fan-out. It has one item for each level below the body."""
        if parent is not None:
            self.name = f"{parent.name}/{_short_checksum(function)}.{parent.count(function)}"
            self.kind = (*parent.kind, (function, born))
        self.is_cleanup = False
        self.is_own = False
        """Whether the project has started it, and it is more than a call."""
        self.has_made_calls = False
        self.recorded_name: str | None = None
        """Its name in the journal, once it has made a recorded call that no other branch has made."""
        self.handled_errors: tuple[BaseException, ...] = ()
        """The errors in whose `except` or `finally` it was started, or one of its ancestors."""
        self.latest_entry_key: str | None = None
        """That of the latest call which the branch has made."""
        self.error: BaseException | None = None
        """The error with which the branch has ended, if any."""
        self._counts: Counter[object] = Counter()

    def count(self, what: object) -> int:
        """Count one more occurrence of `what` in this branch, and return the total."""
        self._counts[what] += 1
        return self._counts[what]

    def is_in_line_with(self, name: str) -> bool:
        """Return whether the branch `name` is this one, an ancestor or a descendant."""
        return are_in_line(self.name, name)

    def line(self) -> list[Branch]:
        """Return this branch and its ancestors."""
        return [self] if self.parent is None else [self, *self.parent.line()]


def _short_checksum(function: str) -> str:
    return f"{checksum(function) >> 12:x}"  # the top 20 of 32 bits


def is_named_after(function: str, names: Iterable[str]) -> bool:
    """Return whether one of these branches, or one of their ancestors, runs `function`."""
    part = f"/{_short_checksum(function)}."
    return any(part in name for name in names)


def are_in_line(name: str, other: str) -> bool:
    """Return whether two names are of the same branch, or of a branch and its ancestor."""
    return is_within(name, other) or is_within(other, name)


def is_within(name: str, outer: str) -> bool:
    """Return whether the branch `name` is the branch `outer`, or a descendant of it."""
    return f"{name}/".startswith(f"{outer}/")


def is_call(coro: CoroutineType[Any, Any, Any]) -> bool:
    """Return whether a branch does nothing but await a step, a subtask or a wait."""
    module = "" if coro.cr_frame is None else coro.cr_frame.f_globals.get("__name__", "")
    # `_wrap_awaitable` is how asyncio runs an awaitable that is no coroutine, such as a handle.
    return bool(module.startswith("converge.")) or coro.__name__ == "_wrap_awaitable"


def holding_end(
    coro: CoroutineType[Any, Any, Any], wait_to_end: Callable[[], Awaitable[object]]
) -> Coroutine[Any, Any, Any]:
    """Return a coroutine like `coro` that awaits `wait_to_end` before it returns or fails."""

    async def held() -> object:
        try:
            result = await coro
        except Exception:
            await wait_to_end()
            raise
        await wait_to_end()
        return result

    held.__name__ = coro.__name__
    held.__qualname__ = coro.__qualname__
    return held()
