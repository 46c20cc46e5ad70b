"""`App`: functions as tasks and as agents, on one store."""

from __future__ import annotations

import asyncio
import inspect
import os
import signal
import sys
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, Protocol, Self, TypeVar, cast, overload

from converge.app._agents import AgentFunction, AppAgent
from converge.app._client import Client, in_event_loop
from converge.app._functions import TaskFunction
from converge.app._schedule import Schedule
from converge.core._store.memory import MemoryStore
from converge.core.agent import Agent
from converge.core.identity import Identity
from converge.core.store import Store

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
    from datetime import timedelta
    from typing import Unpack

    from converge.app._functions import TaskOptions
    from converge.app._typed_function import AppFunction
    from converge.coordination.task_manager import TaskManager

__all__ = ["App"]

P = ParamSpec("P")
R = TypeVar("R")
_STOP_TIMEOUT_SEC = 20.0


class _TaskDecorator(Protocol):
    @overload
    def __call__(
        self, function: Callable[P, Coroutine[Any, Any, R]], /
    ) -> TaskFunction[P, Coroutine[Any, Any, R], R]: ...
    @overload
    def __call__(self, function: Callable[P, R], /) -> TaskFunction[P, R, R]: ...


class _AgentDecorator(Protocol):
    @overload
    def __call__(
        self, function: Callable[P, Coroutine[Any, Any, R]], /
    ) -> AgentFunction[P, Coroutine[Any, Any, R], R]: ...
    @overload
    def __call__(self, function: Callable[P, R], /) -> AgentFunction[P, R, R]: ...


class App:
    """A set of task functions and agents that share one store.

    `store` is a Store, or its name, such as `"sqlite:converge.db"`. By default it comes from the variable
    CONVERGE_STORE, then from the `converge.toml` beside the file that creates the app; otherwise it is in memory. It is
    opened when it is first needed.

    `async with app:` lets an event loop, such as that of a web application, submit tasks and ask agents. The workers
    started by `converge run` do the work. With an in-memory store, which no other process can see, workers run in this
    process. `async with app.workers():` always runs them here.
    """

    def __init__(self, store: Store | str | None = None) -> None:
        file = sys._getframe(1).f_globals.get("__file__")  # of the module that makes this app
        self._config = (Path(file).parent if file else Path()) / "converge.toml"
        self._client = Client(partial(_open_store, store, self._config))
        self.agents: dict[str, AppFunction[Any, Any] | AppAgent] = {}
        """The app's task functions and agents, by name."""
        self._opened, self._is_open = AsyncExitStack(), False

    @property
    def tasks(self) -> TaskManager:
        """The app's task manager. Its methods may block on the store, so async code should call them in a thread."""
        return self._client.tasks

    # -- functions

    @overload
    def task(self, function: Callable[P, Coroutine[Any, Any, R]], /) -> TaskFunction[P, Coroutine[Any, Any, R], R]: ...
    @overload
    def task(self, function: Callable[P, R], /) -> TaskFunction[P, R, R]: ...
    @overload
    def task(self, function: None = None, /, **options: Unpack[TaskOptions]) -> _TaskDecorator: ...

    def task(self, function: Callable[..., Any] | None = None, /, **options: Unpack[TaskOptions]) -> Any:
        """Decorate a function so that its calls can be submitted as tasks. Use it with or without options.

        Raises `TypeError` for a function with a type hint that cannot be stored.
        """
        made = partial(self._task_function, options, None)
        return made if function is None else made(function)

    def every(
        self, when: str | float | timedelta, *, timezone: str = "UTC", **options: Unpack[TaskOptions]
    ) -> _TaskDecorator:
        """Decorate a function to run on a schedule, once per period across all processes.

        `when` is a cron expression, such as `"*/5 * * * *"`, read in `timezone`; or an interval, in seconds or as a
        timedelta, counted from midnight UTC. Each call is a task, as with `task`. Periods missed while no worker ran
        result in a single catch-up call.

        Raises `ValueError` for an invalid schedule, and `TypeError` for a function that needs arguments.
        """
        return cast("_TaskDecorator", partial(self._task_function, options, Schedule(when, timezone)))

    def _task_function(
        self, options: TaskOptions, schedule: Schedule | None, function: Callable[..., Any]
    ) -> TaskFunction[Any, Any, Any]:
        made = TaskFunction[Any, Any, Any](self._client, function, schedule, **options)
        self._add(made)
        return made

    @overload
    def agent(
        self, function: Callable[P, Coroutine[Any, Any, R]], /
    ) -> AgentFunction[P, Coroutine[Any, Any, R], R]: ...
    @overload
    def agent(self, function: Callable[P, R], /) -> AgentFunction[P, R, R]: ...
    @overload
    def agent(self, function: None = None, /, *, timeout: float | None = 60.0) -> _AgentDecorator: ...

    def agent(self, function: Any = None, /, *, timeout: float | None = 60.0) -> Any:
        """Decorate a function to make it an agent that has its own identity and answers questions.

        `timeout` is how long callers wait for an answer, in seconds.
        """

        def decorate(function: Callable[..., Any]) -> AgentFunction[Any, Any, Any]:
            made = AgentFunction[Any, Any, Any](self._client, function, timeout=timeout)
            self._add(made)
            return made

        return decorate if function is None else decorate(function)

    def add(
        self, name: str, kind: Callable[Concatenate[Identity, P], Agent], /, *args: P.args, **kwargs: P.kwargs
    ) -> AppAgent:
        """Add an agent of class `kind`, such as a `Worker`. It is created with an identity and these arguments.

        The agent gets the capability `name`, which routes tasks to it.
        """
        made = AppAgent(self._client, name, lambda identity: kind(identity, *args, **kwargs))
        self._add(made)
        return made

    def _add(self, made: AppFunction[Any, Any] | AppAgent) -> None:
        if self.agents.setdefault(made.name, made) is not made:
            raise ValueError(f"this app already has {made.name!r}; choose another name")

    # -- running

    @overload
    def run(self) -> None: ...
    @overload
    def run(self, wanted: Awaitable[R]) -> R: ...

    def run(self, wanted: Awaitable[R] | None = None) -> R | None:
        """Run workers until `wanted`, such as `add.submit(1, 2)` or `main()`, completes, and return its result.

        Without `wanted`, run until Ctrl-C or SIGTERM (main thread only). Ctrl-C does not cancel tasks: those in a
        shared store are picked up by the next workers. Raises `RuntimeError` in an event loop.
        """
        if in_event_loop():
            if inspect.iscoroutine(wanted):
                wanted.close()
            raise RuntimeError("app.run() starts an event loop, and one runs here; write `async with app:`, and await")
        if wanted is not None:
            if not inspect.isawaitable(wanted):
                raise TypeError(f"app.run() takes an awaitable, such as main() or add.submit(1, 2), not {wanted!r:.80}")
            try:
                return asyncio.run(self._result_of(wanted))
            except KeyboardInterrupt as interrupt:
                progress = self.tasks.progress()
                if self._client.is_shared and (left := progress.pending + progress.claimed):
                    interrupt.add_note(f"tasks left in the store: {left}; the next workers do them (`converge tasks`)")
                raise
            finally:
                if inspect.iscoroutine(wanted):
                    wanted.close()  # it has not begun if the start failed
        from converge.application._signals import stop_signals  # only needed here

        with stop_signals(signal.SIGINT, signal.SIGTERM, timeout_sec=_STOP_TIMEOUT_SEC) as request:

            async def work() -> None:
                stop = asyncio.Event()
                request.set_on_stop(stop)
                async with self.workers():
                    await stop.wait()

            asyncio.run(work())
        return None

    async def _result_of(self, wanted: Awaitable[R]) -> R:
        async with self.workers():
            waiting = asyncio.create_task(_ended(wanted))
            try:
                await asyncio.wait({waiting})
            except asyncio.CancelledError:  # Ctrl-C
                self._client.keeps_tasks = True
                waiting.cancel()
                await asyncio.wait({waiting})
                raise
            ended = await waiting
            if isinstance(ended, BaseException):
                raise ended
            return ended[0]

    async def __aenter__(self) -> Self:
        await self._opened.enter_async_context(self._running(works=False))
        return self

    async def __aexit__(self, *_error: object) -> None:
        await self._opened.aclose()

    def workers(self) -> AbstractAsyncContextManager[Self]:
        """Open the app like `async with app:`, but always run workers in this process."""
        return self._running(works=True)

    @asynccontextmanager
    async def _running(self, *, works: bool) -> AsyncIterator[Self]:
        from converge.app._running import running  # what only submits tasks needs none of it

        client = self._client
        own = Agent(Identity.generate())
        own.name = "app"
        if self._is_open:
            raise RuntimeError("this app is already open")
        self._is_open, client.keeps_tasks = True, False
        try:
            await client.open()
            agents = [own]
            for name, made in self.agents.items() if works or not client.is_shared else ():
                agent = made.agent(Identity.generate())
                agent.name = name
                agents.append(agent)
            async with running(agents, client, self._config):
                client.agent = own
                try:
                    yield self
                finally:
                    try:
                        await client.close()
                    finally:
                        client.agent = None
        finally:
            self._is_open = False


async def _ended(wanted: Awaitable[R]) -> tuple[R] | SystemExit | KeyboardInterrupt:
    """Await `wanted`. Return an exit exception instead of raising it, which would stop the loop at once."""
    try:
        return (await wanted,)
    except (SystemExit, KeyboardInterrupt) as end:
        return end


def _open_store(store: Store | str | None, config: Path) -> Store:
    if isinstance(store, Store):
        return store
    name = os.environ.get("CONVERGE_STORE") if store is None else store
    if not name:
        if not config.exists():
            return MemoryStore()
        name = str(config)
    from converge.application._store_names import named_store  # not needed for a store in memory

    return named_store(name).open(create=True)
