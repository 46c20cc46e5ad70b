"""The hooks of an app: at the start of a process, and around each task."""

from __future__ import annotations

import inspect
import os
import threading
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager
from typing import TYPE_CHECKING, Any

from converge.app._endings import GiveUp, Retry
from converge.app._redefinition import is_redefinition
from converge.core._user_code import as_exception, describe

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Iterator, Sequence

    Hook = Callable[[], Any]

__all__ = ["TaskHooks"]


class TaskHooks:
    """Calls functions within the hooks. Methods may be called from any thread."""

    def __init__(self) -> None:
        self.all: list[Hook] = []
        """In the order of their definition. The generator functions enclose tasks, and the others start a process."""
        self._lock, self._process = threading.Lock(), os.getpid()
        self._started: set[Hook] = set()

    def add(self, hook: Hook, *, encloses: bool) -> None:
        """Add a hook, or replace its earlier definition. Raises `TypeError` for a function of the wrong kind."""
        where = f"@app.{'around_task' if encloses else 'on_process_start'} {getattr(hook, '__name__', hook)}"
        if not inspect.isfunction(hook) or inspect.iscoroutinefunction(hook) or _encloses(hook) != encloses:
            kind = "a generator function with one `yield` and no @contextmanager" if encloses else "a plain function"
            raise TypeError(f"{where}: expected {kind}")
        try:
            inspect.signature(hook).bind()
        except TypeError as error:
            raise TypeError(f"{where}: a hook is called without arguments: {error}") from None
        for index, old in enumerate(self.all):
            if old is hook or is_redefinition(old, hook) or _is_loaded_again(old, hook):
                self.all[index] = hook
                return
        self.all.append(hook)

    def arrange(self, names: Sequence[str]) -> set[str]:
        """Sort the hooks like those of another process, which has `names`. Return the names that are missing here."""
        self.all.sort(key=lambda hook: names.index(hook.__qualname__) if hook.__qualname__ in names else len(names))
        return {*names} - {hook.__qualname__ for hook in self.all}

    def due(self) -> list[Hook]:
        """Return the start hooks that have yet to run in this process."""
        if self._process != os.getpid():
            self._lock, self._process, self._started = threading.Lock(), os.getpid(), set()
        return [hook for hook in self.all if hook not in self._started and not _encloses(hook)]

    def start(self) -> None:
        """Run the start hooks that are due. One that fails is tried again for the next task."""
        if self.due():
            with self._lock:
                for hook in self.due():
                    with _blaming(hook, []):
                        hook()
                    self._started.add(hook)

    def call(self, function: Callable[..., Any], *args: object) -> Any:  # noqa: ANN401  # what the function returns
        """Call a plain function within the plain hooks. They see its exception, but cannot suppress it."""
        if not self.all:
            return function(*args)
        self.start()
        raised: list[BaseException] = []
        with ExitStack() as stack:
            for hook in filter(inspect.isgeneratorfunction, self.all):
                stack.enter_context(_entered(hook, raised))
            with _noting(raised):
                return function(*args)
        raise raised[-1]

    async def call_async(self, function: Callable[..., Any], *args: object) -> Any:  # noqa: ANN401  # as above
        """Like `call` for a coroutine function, within all hooks. The caller runs `start`, which may block."""
        raised: list[BaseException] = []
        async with AsyncExitStack() as stack:
            for hook in filter(_encloses, self.all):
                if inspect.isgeneratorfunction(hook):
                    stack.enter_context(_entered(hook, raised))
                else:
                    await stack.enter_async_context(_entered_async(hook, raised))
            with _noting(raised):
                return await function(*args)
        raise raised[-1]


def _encloses(hook: Hook) -> bool:
    return inspect.isgeneratorfunction(hook) or inspect.isasyncgenfunction(hook)


def _is_loaded_again(old: Hook, new: Hook) -> bool:
    """Return whether these are one definition in a script that Python has also imported as a module."""
    old, new = inspect.unwrap(old), inspect.unwrap(new)
    is_one_in_script = (old.__module__ == "__main__") != (new.__module__ == "__main__")
    return is_one_in_script and bool(old.__code__ == new.__code__)


@contextmanager
def _entered(hook: Hook, raised: list[BaseException]) -> Iterator[None]:
    with _blaming(hook, raised), contextmanager(hook)():
        yield


@asynccontextmanager
async def _entered_async(hook: Hook, raised: list[BaseException]) -> AsyncIterator[None]:
    with _blaming(hook, raised):
        async with asynccontextmanager(hook)():
            yield


@contextmanager
def _noting(raised: list[BaseException]) -> Iterator[None]:
    try:
        yield
    except BaseException as error:  # noqa: BLE001  # raised again
        raised.append(as_exception(error) if isinstance(error, StopIteration) else error)
        raise raised[-1]  # noqa: B904  # it is the error, or has it as its cause


@contextmanager
def _blaming(hook: Hook, raised: list[BaseException]) -> Iterator[None]:
    """Name `hook` in an error of its own, which is one that was not `raised` further in."""
    with _noting(raised):
        try:
            yield
        except Exception as error:
            if error in raised or isinstance(error, GiveUp | Retry):
                raise
            kind = "around_task" if _encloses(hook) else "on_process_start"
            raise RuntimeError(f"the {kind} hook {hook.__name__} failed: {describe(error)}") from error
