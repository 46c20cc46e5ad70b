"""Submitting tasks and waiting for them, from an event loop and from code without one."""

from __future__ import annotations

import asyncio
import logging
import threading
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from converge.app._worker import awaiting, current_agent, current_task
from converge.coordination.errors import UnknownTask
from converge.core._budgets import inherit_budgets
from converge.core._task_text import current_user
from converge.core._user_code import FailureStreak, call_in_thread
from converge.core.errors import ConvergeError, StoreError
from converge.core.tools import current_call
from converge.runtime._main_guard import check_main_guard

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Collection, Coroutine
    from concurrent.futures import Future

    from converge.coordination.task_manager import TaskBatcher, TaskManager
    from converge.core.agent import Agent
    from converge.core.store import Store
    from converge.core.task import Task, TaskState
    from converge.runtime.node import Node

__all__ = ["Client", "NotOpen", "in_event_loop"]

_NOT_OPEN = "this app is not open here; write `async with app:` around this, or start it with `app.run(...)`"
_UNCLAIMED_SEC = 5.0  # how long a task waits before a caller is told that nobody can do it
_CLOSE_TIMEOUT_SEC = 5.0
_log = logging.getLogger(__name__)


class NotOpen(ConvergeError, RuntimeError):
    """The operation needs a running app, and there is none here. The message says how to start it."""


class Client:
    """Submits an app's tasks and waits for them.

    Inside an agent's job it uses the managers of that agent, else those of `agent`, which runs while the app is open.
    When there is neither, as in a plain script, it uses the store directly, and blocks.

    `open_store` is called when the store is first needed. Methods may be called from any thread.
    """

    def __init__(self, open_store: Callable[[], Store]) -> None:
        self.agent: Agent | None = None
        self.keeps_tasks = False
        """Whether the program was interrupted, so that what it waited for stays in the store."""
        self._open_store = open_store
        self._store: Store | None = None
        self._tasks: TaskManager | None = None
        self._opening = threading.Lock()
        self._writes: dict[str, Future[object]] = {}  # by task: what an event loop has not written yet
        self._results: _Results | None = None
        self._missing: set[str] = set()  # capabilities that nobody offered, so that each is logged once

    @property
    def store(self) -> Store:
        """The app's store, opened on first use."""
        with self._opening:
            if self._store is None:
                self._store = self._open_store()
            return self._store

    @property
    def tasks(self) -> TaskManager:
        """The tasks in that store."""
        from converge.coordination.task_manager import TaskManager  # the processes of functions import this module

        store = self.store
        with self._opening:
            if self._tasks is None:
                self._tasks = TaskManager(store)
            return self._tasks

    @property
    def is_shared(self) -> bool:
        """Whether other processes can use the store."""
        return bool(getattr(self.store, "shared", False))

    async def open(self) -> None:
        """Open the store in a thread, if it is not open yet."""
        if self._tasks is None:
            await call_in_thread("converge-open", lambda: self.tasks)

    def submit(self, task: Task) -> None:
        """Store `task`. In an event loop the write happens in the background, and `wait` awaits it."""
        check_main_guard()
        if _in_tool():
            inherit_budgets(task, current_call().budgets)
        elif (parent := current_task.get()) is not None:
            task.spend_from(parent)
        agent = self._agent_here()
        if agent is None:
            self._check_place()
            task.submitted_by = current_user()
            self.tasks.submit(task)
            return
        tasks, task.submitted_by = self._tasks_of(agent), agent.id
        if tasks.blocking and in_event_loop():
            node = agent.context.node
            self._write(task, node, _submit_with_retries(task, node.tasks(tasks).batcher))
        else:
            tasks.submit(task)

    async def wait(self, task: Task) -> Task:
        """Wait for the task to end, and return it."""
        if (write := self._writes.get(task.id)) is not None:
            await asyncio.shield(asyncio.wrap_future(write))  # finish the write, so the task can be cancelled
        agent = self.require_agent()
        tasks, node = self._tasks_of(agent), agent.context.node
        if asyncio.get_running_loop() is not node.loop:  # a plain `work` may run one of its own, in its thread
            return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(self.wait(task), node.loop))
        if self._results is None or self._results.served_by != (tasks, node):
            self._results = _Results(tasks, node)
        ended = self._results.ended(task.id)
        with awaiting(task):
            done, _ = await asyncio.wait({ended}, timeout=_UNCLAIMED_SEC)
            if not done:
                await agent.context.run(self._warn_if_unclaimable, agent, task)
            return await asyncio.shield(ended)

    def wait_blocking(self, task: Task, timeout: float | None) -> Task:
        """Block until the task ends, and return it. Raises `TimeoutError` after `timeout` seconds."""
        if in_event_loop():
            raise RuntimeError("result() would block the event loop; write `await handle` instead")
        agent = self._agent_here()
        tasks = self._tasks_of(agent)
        if agent is None and not self.is_shared:
            found = tasks.get_task(task.id)
            if found is not None and found.state.is_final:
                return found
            raise NotOpen(
                "nobody works on this task: the store of this app is in the memory of this process, where the app does "
                "not run. Start it with `app.run(...)`, or use a store that processes share, such as "
                "CONVERGE_STORE=sqlite:converge.db, and start workers with `converge run`"
            )
        if (write := self._writes.get(task.id)) is not None:
            write.result(timeout)
        first = _UNCLAIMED_SEC if timeout is None else min(timeout, _UNCLAIMED_SEC)
        try:
            return tasks.wait(task.id, first)
        except TimeoutError:
            self._warn_if_unclaimable(agent, task)
        try:
            return tasks.wait(task.id, None if timeout is None else timeout - first)
        except TimeoutError:
            raise TimeoutError(f"timed out after {timeout} s: task {task.id} has not ended") from None

    def state_of(self, task: Task) -> TaskState:
        """Return the state of a task submitted here. In an event loop, this is the last known state."""
        if not in_event_loop():
            found = self._tasks_of(self._agent_here()).get_task(task.id)
            return task.state if found is None else found.state
        return task.state

    def cancel(self, task: Task, reason: str | None = None) -> None:
        """Cancel a task. In an event loop the write happens in the background."""
        agent = self._agent_here()
        tasks = self._tasks_of(agent)
        cancel = partial(tasks.cancel_task, task.id, reason, agent_id=current_user() if agent is None else agent.id)
        if agent is not None and tasks.blocking and in_event_loop():
            self._write(task, agent.context.node, _after(self._writes.get(task.id), agent.context.run, cancel))
        else:
            cancel()

    def abandon(self, task: Task) -> None:
        """Cancel a task that is no longer awaited, unless the program was interrupted."""
        if not self.keeps_tasks or current_agent.get() is not None:  # work that is done again submits its tasks again
            self.cancel(task, "cancelled, as nobody waits for it any more")

    def check_can_await(self, call: str) -> None:
        """Raise `RuntimeError` inside a synchronous job, which would mistake the coroutine for the answer."""
        if not in_event_loop() and (current_agent.get() is not None or _in_tool()):
            raise RuntimeError(f"a plain function cannot wait for {call}(…); write `async def`, and `await {call}(…)`")

    def require_agent(self) -> Agent:
        """Return the agent that sends questions from this context. Raises `NotOpen` if there is none."""
        agent = self._agent_here()
        if agent is None:
            raise NotOpen(_NOT_OPEN)
        return agent

    async def close(self) -> None:
        """Wait until everything is written, and end the waits for results."""
        if self._writes:
            writes = [asyncio.wrap_future(write) for write in self._writes.values()]
            _, left = await asyncio.wait(writes, timeout=_CLOSE_TIMEOUT_SEC)
            for write in left:
                write.cancel()
            if left:
                _log.error("the app is closing, and %d of its tasks could not be written", len(left))
        if self._results is not None:
            self._results.close()

    def _agent_here(self) -> Agent | None:
        return current_agent.get() or self.agent

    def _tasks_of(self, agent: Agent | None) -> TaskManager:
        if agent is None:
            return self.tasks
        if agent.context.tasks is None:
            raise NotOpen(f"{agent.name} has no task manager to submit tasks with; give its runtime one")
        return agent.context.tasks

    def _check_place(self) -> None:
        """Raise `NotOpen` where a task would block the event loop, or never be done."""
        if in_event_loop():
            raise NotOpen(_NOT_OPEN)
        if _in_tool() and not self.is_shared:
            raise NotOpen(
                "this runs in a process of its own, which does not see the memory of the one where the app runs. Make "
                "the function a coroutine (async def), or use a store that processes share, such as "
                "CONVERGE_STORE=sqlite:converge.db"
            )

    def _write(self, task: Task, node: Node, work: Coroutine[Any, Any, object]) -> None:
        write = asyncio.run_coroutine_threadsafe(work, node.loop)
        self._writes[task.id] = write

        def written(write: Future[object]) -> None:
            if self._writes.get(task.id) is write:
                del self._writes[task.id]
            if not write.cancelled() and (error := write.exception()) is not None:
                _log.error("task %s of %s could not be written: %s", task.id, task.objective, error)

        write.add_done_callback(written)

    def _warn_if_unclaimable(self, agent: Agent | None, task: Task) -> None:
        """Log that `task` waits for a worker that nobody has started."""
        from converge.network.discovery import DiscoveryQuery, DiscoveryService  # as above

        needed, query = ", ".join(task.required_capabilities), DiscoveryQuery(capabilities=task.required_capabilities)
        if needed in self._missing:
            return
        if agent is None:
            found = DiscoveryService(self.store).query(query, refresh_from_store=True)
        else:
            found = agent.context.network.discover(query)
        if not found:
            self._missing.add(needed)
            _log.warning("nobody offers %r, so task %s waits; start workers for it: `converge run`", needed, task.id)


async def _submit_with_retries(task: Task, batcher: TaskBatcher) -> None:
    """Submit `task`, retrying while the store is full or unavailable."""
    streak = FailureStreak()
    while True:
        try:
            await batcher.submit(task)
        except (StoreError, OSError) as error:
            if isinstance(error, ValueError | LookupError):  # it would be the same next time
                raise
            if not streak.failures:
                _log.warning("task %s of %s waits for the store: %s", task.id, task.objective, error)
        else:
            return
        streak.failed()
        await asyncio.sleep(streak.pause)


class _Results:
    """Waits for many tasks, checking the open ones once per change. Use it on the event loop of `node`."""

    def __init__(self, tasks: TaskManager, node: Node) -> None:
        self.served_by = tasks, node
        self._tasks, self._on_store = tasks, node.caller(tasks)
        self._waiting: dict[str, asyncio.Future[Task]] = {}
        self._changed = asyncio.Event()
        self._job: asyncio.Task[None] | None = None  # while somebody waits

    def ended(self, task_id: str) -> asyncio.Future[Task]:
        """Return a future for the finished task, shared by all waiters."""
        loop = asyncio.get_running_loop()
        if self._job is None or self._job.done():
            self._waiting = {}
            self._job = loop.create_task(self._follow(), name="converge-results")
        self._changed.set()
        return self._waiting.setdefault(task_id, loop.create_future())

    def close(self) -> None:
        """Fail all remaining waiters with `NotOpen`."""
        if self._job is not None:
            self._job.cancel()
        while self._waiting:
            task_id, ended = self._waiting.popitem()
            ended.set_exception(NotOpen(f"this app was closed before task {task_id} has ended; the task stays"))
            ended.exception()  # perhaps nobody waits any more

    async def _follow(self) -> None:
        loop, streak = asyncio.get_running_loop(), FailureStreak()
        self._changed = changed = asyncio.Event()
        remove = self._tasks.add_listener(lambda: cast("None", loop.call_soon_threadsafe(changed.set)))
        try:
            while self._waiting:
                changed.clear()
                try:
                    found: dict[str, Task | None] = await self._on_store(self._ended_among, [*self._waiting])
                    streak.succeeded()
                except Exception as error:  # noqa: BLE001  # the store may be down; retry
                    streak.failed()
                    _log.warning("reading results failed (%d in a row): %s", streak.failures, error)
                    await asyncio.sleep(streak.pause)
                    continue
                for task_id, task in found.items():
                    ended = self._waiting.pop(task_id)
                    if task is None:
                        ended.set_exception(UnknownTask(task_id))
                    else:
                        ended.set_result(task)
                if self._waiting:
                    await changed.wait()
        finally:
            remove()

    def _ended_among(self, task_ids: Collection[str]) -> dict[str, Task | None]:
        still_open = self._tasks.open_among(task_ids)
        ended: dict[str, Task | None] = {task_id: None for task_id in task_ids if task_id not in still_open}
        return ended | {task.id: task for task in self._tasks.get_tasks(ended)}


async def _after(write: Future[object] | None, call: Callable[..., Awaitable[object]], *args: object) -> object:
    """Wait for `write`, then call `call` and return its result."""
    if write is not None:
        await asyncio.wrap_future(write)
    return await call(*args)


def in_event_loop() -> bool:
    """Return whether this thread runs an event loop now."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


def _in_tool() -> bool:
    try:
        current_call()
    except RuntimeError:
        return False
    return True
