"""What an app has open in this process: its runs and its store.

Each app run has an agent of the app's own, which sends what the program asks. An app run may have workers too.
"""

import threading
from contextvars import ContextVar
lazy import asyncio
lazy from collections.abc import Callable

from converge.app._store import UnchosenStore, reopener
from converge.app._stranded import NO_WORKERS, StrandedTasks
from converge.core._store.memory import MemoryStore
from converge.core._user_code import call_in_thread
from converge.core.errors import ConvergeError
lazy from converge.coordination.task_manager import TaskManager
lazy from converge.core.agent import Agent
lazy from converge.core.store import Store
lazy from converge.core.task import Task

block_agent: ContextVar[Agent | None] = ContextVar("converge_block_agent", default=None)
"""The agent of the enclosing `async with app:`. Waits that begin in the block end when it stops."""


class NotOpen(ConvergeError, RuntimeError):
    """The operation needs a running app, and there is none here. The message says how to start it."""

    __module__ = "converge.app._client"  # stored failures and pickles name the class by this path


class OpenRuns:
    """The open runs of an app. Several threads change them, so iterate over copies."""

    def __init__(self) -> None:
        self.with_workers: set[object] = set()
        self.agents: dict[Agent, asyncio.AbstractEventLoop] = {}  # the app's own agent in each run, with its loop

    def forget(self) -> None:
        """Drop all runs without stopping them: after a fork, they are the parent's."""
        self.with_workers = set()
        self.agents = {}


class AppStore:
    """Calls `open_store` when the store is first needed, and opens it again after `forget` or monkey-patching."""

    def __init__(self, open_store: Callable[[], Store], runs: OpenRuns) -> None:
        self._open_store = open_store
        self._runs = runs
        self._store: Store | None = None
        self.run_until_ended: Callable[[Task, float | None], None] | None = None
        """Set by the sandbox, which stands in for the workers of other processes. The number is a timeout."""
        self.check_chat_can_end: Callable[[], None] = lambda: None
        """Set by the sandbox, to raise `RuntimeError` where no worker would ever answer the message of a chat."""
        self.opening_may_block = True
        """Whether an event loop has to leave the opening of the store to a thread. The sandbox sets it to False."""
        self.forget()

    def forget(self) -> None:
        """Drop the connections and locks, as after a fork, so that the next use opens the store and its tasks anew."""
        # A memory store is not shared. It stays, because opening it again would lose its content.
        if self._store is not None and getattr(self._store, "shared", False):
            self._open_store = reopener(self._store) or self._open_store
            self._store = None
        self.tasks_if_open: TaskManager | None = None
        self.stranded: StrandedTasks | None = None  # only for a memory store, whose tasks end with the process
        self._opening = threading.Lock()
        self._make_lock = threading.Lock  # monkey-patching replaces it

    def _follow_patching(self) -> None:
        """Open the store anew if gevent has patched `threading` since, unless a run still uses the store."""
        # A greenlet that waits for a lock from before the patching blocks its thread, and so the holder of the lock.
        if self._make_lock is not threading.Lock and not self._runs.agents:
            self.forget()

    @property
    def store(self) -> Store:
        """The store, opened on first use."""
        self._follow_patching()
        with self._opening:
            if self._store is None:
                self._store = self._open_store()
            return self._store

    @property
    def tasks(self) -> TaskManager:
        """The tasks in that store."""
        self._follow_patching()
        if self.tasks_if_open is None:
            return self._open_tasks()
        return self.tasks_if_open

    def _open_tasks(self) -> TaskManager:
        """Create the task manager, unless another thread has just done so."""
        store = self.store
        with self._opening:
            if self.tasks_if_open is None:
                tasks = TaskManager(store)
                # Tasks in a memory store are lost unless this process runs them, so `StrandedTasks` logs those that
                # are left. In a test's sandbox (`run_until_ended`), no workers are needed.
                is_private = isinstance(store, MemoryStore) and not store.shared
                if is_private and self.run_until_ended is None:
                    self.stranded = StrandedTasks(
                        tasks,
                        has_workers=lambda: bool(self._runs.with_workers),
                        is_store_chosen=not isinstance(store, UnchosenStore),
                    )
                self.tasks_if_open = tasks
            return self.tasks_if_open

    @property
    def is_shared(self) -> bool:
        """Whether other processes can use the store."""
        return bool(getattr(self.store, "shared", False))

    @property
    def has_workers_elsewhere(self) -> bool:
        """Whether a task that is stored here can run although this process has no workers."""
        return self.is_shared or self.run_until_ended is not None

    async def open(self) -> None:
        """Open the store without blocking the event loop, if it is not open yet."""
        if self.tasks_if_open is not None:
            return
        if self.opening_may_block:
            await call_in_thread("converge-open", lambda: self.tasks)
        else:
            self._open_tasks()

    def require_ended(self, task: Task, timeout: float | None = None) -> Task:
        """Read a task from a memory store that has no workers. Raises `NotOpen` unless it has ended."""
        if self.run_until_ended is not None:  # a test's sandbox runs the task now, in place of a worker
            self.run_until_ended(task, timeout)
        found = self.tasks.get_task(task.id)
        if found is None or not found.state.is_final:
            raise NotOpen(f"nobody works on this task: {NO_WORKERS}")
        return found
