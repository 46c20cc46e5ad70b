"""What each branch of a durable body is doing.

A branch is *working* while it runs the effect of a call, such as a step, and *suspended* while only the journal can
wake it. From this, `body_run` learns when to park the task, and `branch_scheduler` when a replay is stuck.
"""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

from converge._features.durable.concurrency.branches import Branch
from converge._features.durable.concurrency.idleness import is_idle

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from converge._features.durable.concurrency.timers import Timers
    from converge._features.durable.identity.call_identity import Call

_T = TypeVar("_T")


class BranchWait(NamedTuple):
    """Why a branch waits, in words, and until which Unix time. The end of `subtask` wakes it."""

    text: str
    until: float = math.inf
    subtask: str | None = None


class Body:
    """The asyncio tasks and the timers of one attempt. `owner` is the value of `current_replay` in them."""

    def __init__(self, owner: object, timers: Timers, is_own_file: Callable[[str], bool]) -> None:
        self.owner = owner
        self.timers = timers
        self._is_own_file = is_own_file
        self.root = Branch()
        self.branches: dict[asyncio.Task[Any], Branch] = {}
        self.depth = 0
        """How deeply branches have been nested."""
        self.suspended: dict[asyncio.Task[Any], BranchWait | None] = {}
        """The tasks that only the journal can wake, and why."""
        self.working: set[asyncio.Task[Any]] = set()
        self.awaiting: dict[asyncio.Task[Any], Call] = {}
        """The tasks that want the outcome of a call which is not stored yet."""
        self.looking: dict[Any, float] = {}
        """The tasks in a wait, with the earliest Unix time at which the wait may have ended."""
        self.readers: defaultdict[str, dict[asyncio.Task[Any], asyncio.Task[Any]]] = defaultdict(dict)
        """By kind of call and waiting task: the reader, a task that learns of the end of the wait with some delay.

        Cancelling a reader makes the waiting task read the store at once.
        """
        self.changed = asyncio.Event()
        self._starting: Branch | None = None

    def branch(self) -> Branch:
        """Return the branch of the running asyncio task, and register that task if it is unknown."""
        if (task := this_task()) not in self.branches:  # it starts eagerly, or without the task factory
            self.branches[task] = self._starting or Branch(self.root, "task")
            task.add_done_callback(lambda _: self.branches.pop(task, None))
        return self.branches[task]

    def start(self, branch: Branch, start: Callable[[], asyncio.Task[_T]]) -> asyncio.Task[_T]:
        """Return the task that `start` makes for a new branch."""
        outer = self._starting
        self._starting = branch  # an eager task asks for its branch before `start` returns
        self.depth = max(self.depth, len(branch.kind))
        try:
            task = start()
            self.branches[task] = branch
        finally:
            self._starting = outer
        return task

    def rename(self, branch: Branch, name: str) -> None:
        """Give `branch` the name of a sibling, whose calls it makes: they were started in another order.

        The two swap names. A name that is no sibling's changes nothing.
        """
        if not name or branch is self.root:
            return
        is_sibling = name.rpartition("/")[0] == branch.name.rpartition("/")[0]
        if is_sibling:
            for other in self.branches.values():
                if other.name == name:
                    other.name = branch.name
            branch.name = name

    async def suspend(self, until: Awaitable[_T], why: BranchWait | None = None) -> _T:
        """Await something that only the journal can bring about.

        With `why`, the `BodyRun` that watches the body is woken, and may park it.
        """
        task = this_task()
        self.suspended[task] = why
        if why is not None:
            self.changed.set()
        try:
            return await until
        finally:
            del self.suspended[task]

    @property
    def is_working(self) -> bool:
        """Whether the effect of a call is under way."""
        return not self.working <= self.suspended.keys()  # some working task is not suspended

    def may_have_ended_before(self, due: float) -> bool:
        """Return whether a branch is still reading the state of a wait that may have ended before the time `due`."""
        earlier = (task for task, earliest_end in self.looking.items() if earliest_end < due)
        return not all(self._is_resting(task) for task in earlier)

    def _is_resting(self, task: asyncio.Task[Any]) -> bool:
        """Return whether `task` is suspended, and no reader is about to wake it.

        A *reader* is an asyncio task that watches for the end of a wait. Cancelling it wakes `task` too.
        """
        if task not in self.suspended:
            return False
        readers = (by_task[task] for by_task in self.readers.values() if task in by_task)
        return not any(reader.done() or reader.cancelling() for reader in readers)

    def may_be_woken(self, name: str) -> bool:
        """Return whether the branch `name` runs, and awaits something other than the journal."""
        return any(branch.name == name and task not in self.suspended for task, branch in self.branches.items())

    def waits_or_sleeps(self) -> bool:
        """Return whether nothing but the journal and its timers can get the body further."""
        return not self.is_working and is_idle(self.owner, self.branches, self.suspended, self._is_own_file)

    def is_idle(self) -> bool:
        """Return whether nothing but the journal can get the body further."""
        return not self.timers.pending and self.waits_or_sleeps()


def this_task() -> asyncio.Task[Any]:
    """Return the running asyncio task."""
    task = asyncio.current_task()
    assert task is not None  # called from coroutines only
    return task
