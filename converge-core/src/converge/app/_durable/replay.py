"""One attempt at a durable body: it replays and records the calls, and parks the task when all branches wait."""

from __future__ import annotations

import asyncio
import math
import sys
import time
from contextlib import contextmanager, suppress
from contextvars import copy_context
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar, cast

from converge.app._attempt import Attempt, current_replay, outside_replay
from converge.app._background import running_loop
from converge.app._durable.branches import branches_of, is_idle
from converge.app._durable.failures import Failures
from converge.app._durable.identity import Call, Calls, divergence
from converge.app._durable.order import ResultOrder
from converge.app._durable.writer import JournalWriter
from converge.app._endings import GiveUp, Parked, Retry, reason_of
from converge.core._lineage import digest, once_key_of
from converge.core._user_code import call_user_code
from converge.core.plain import Plain, copied

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine, Iterator

    from converge.coordination._journal import Entry

__all__ = ["Replay", "Wait"]

MAX_JOURNAL_BYTES = 256 * 2**20
_CHECK_SEC, _MAX_CHECK_SEC = 0.02, 1.0  # between looks at a body that waits
_SHORT_SLEEP_SEC = 1.0
_SUBTASK_LINGER_SEC = 2.0
_LINGER_PER_CALL_SEC = 0.001  # about ten times what replaying it costs
_IDLE_DIVERGED_SEC, _BUSY_DIVERGED_SEC = 3.0, 60.0
_DRAIN_SEC = 30.0  # for the steps that still run when the body has ended
_CLEANUP_SEC = 5.0
_T = TypeVar("_T")


class Wait(NamedTuple):
    """Why a branch waits, in words, and until which Unix time. The end of `subtask` wakes it."""

    text: str
    until: float = math.inf
    subtask: str | None = None


class Replay:
    """Runs a body against the journal of `attempt`. Use it once, on the event loop of the worker.

    Once its worker `is_draining`, it begins no more calls. Before it records one, it keeps the task for `kind`.
    """

    def __init__(self, attempt: Attempt, is_draining: Callable[[], bool] = bool, kind: str | None = None) -> None:
        self.attempt, self._is_draining = attempt, is_draining
        self.writer = JournalWriter(attempt, self.fail, kind)
        self.entries = self.writer.log.calls
        self.journal: object = None
        """The public face of this replay, once it is asked for."""
        self._failures = Failures()
        self._loop = asyncio.get_running_loop()
        self._owner = _branch()
        self._suspended: dict[asyncio.Task[Any], Wait | Call | None] = {}  # a Call is at its barrier
        self._abandoned: list[asyncio.Event] = []  # for calls that the body cancelled last time
        self._working: set[asyncio.Task[Any]] = set()
        self._new_calls: set[str] = set()  # begun in this attempt, and not ended
        self._changed = asyncio.Event()
        self._active_at = self._loop.time()
        self._error: Exception | None = None
        self._is_ending = False

    async def run(self, body: Callable[[], Awaitable[_T]]) -> _T:
        """Return the result of `body`. Raises `Parked` if it has to wait, and `GiveUp` if it cannot be replayed."""
        await self.writer.open()
        self._calls = Calls(self.entries)
        self._order = ResultOrder((each["order"] for each in self.entries.values() if "order" in each), self._is_idle)
        context = copy_context()
        context.run(current_replay.set, self)
        main = asyncio.Task(call_user_code(body), context=context)
        self._main: asyncio.Future[object] = main
        main.add_done_callback(lambda _: self._changed.set())
        try:
            await self._watch()
            if isinstance(error := main.exception(), Exception) and not isinstance(error, Retry):
                self._prepare_retry(error)
            return cast("_T", main.result())
        finally:
            await self._close()

    # -- calls

    @property
    def is_ending(self) -> bool:
        """Whether the attempt is being wound up, so that a cancellation is no decision of the body."""
        return self._is_ending or self._owner.cancelling() > 0

    def identify(self, kind: str, name: str, arguments: Plain, key: str | None = None) -> Call:
        """Return the call that the present branch makes."""
        self._check_caller()
        branch = asyncio.current_task()
        if self.writer.log.size > MAX_JOURNAL_BYTES:
            limit = f"the journal of a task can hold {MAX_JOURNAL_BYTES // 2**20} MiB"
            raise self.fail(GiveUp(f"{limit}; store large results elsewhere, and return their keys"))
        try:
            call = self._calls.identify(kind, name, arguments, key, branch)
        except GiveUp as error:
            raise self.fail(error) from None
        self._failures.note_call(call.slot, branch, sys.exception())
        self._active_at = self._loop.time()
        return call

    def effect_id(self, kind: str, value: Plain) -> str:
        """Return an id for an effect without a result, which its receiver applies once."""
        self._check_caller()
        return digest(self.writer.id, self._calls.next_slot(digest(kind, value)))

    def once_key(self, call: Call) -> str:
        """Return the key for paying once in `call`."""
        return digest(once_key_of(self.attempt.task.id, self.attempt.task.constraints), call.slot)

    async def admit(self, call: Call) -> None:
        """Wait until a call without an outcome may take effect."""
        if (place := self._order.after_replay) is not None:
            await self._turn(place)
        entry = self.entries.get(call.slot)
        if entry is None and (barrier := self._calls.barrier(call)) is not None:
            await self.suspend(barrier.wait(), call)
        elif entry is not None and entry.get("cancelled"):  # probably it will be again, as by a timeout
            self._abandoned.append(is_wanted := asyncio.Event())
            await self.suspend(is_wanted.wait())
            self.record(call, again=True)
        if self._is_draining():
            await self.suspend(self._loop.create_future())  # until the stop cancels it
        self._check_caller()

    def record(self, call: Call, **fields: Plain) -> None:
        """Add to the entry of `call`, in the background."""
        if call.slot not in self.entries:
            fields |= {"kind": call.kind, "name": call.name, "at": time.time(), "guarded": call.is_guarded}
            self._new_calls.add(call.slot)
        if "ended_at" in fields or "cancelled" in fields:
            self._new_calls.discard(call.slot)
        self.writer.add(call.slot, fields)

    def has_ended(self, call: Call) -> bool:
        """Return whether the outcome of `call` is recorded."""
        return "ended_at" in self.entries.get(call.slot, ())

    async def result(
        self, call: Call, perform: Callable[[], Awaitable[Entry]], error_of: Callable[[Entry], Exception]
    ) -> Plain:
        """Return the result of `call`, or raise its error. If neither is recorded, `perform` returns one of them."""
        self._check_caller()
        try:
            if not self.has_ended(call):
                outcome = await perform()
                if not self.has_ended(call):
                    self.record(call, ended_at=time.time(), **outcome)
            entry = {**self.entries[call.slot]}
            await self.writer.flush()
            await self._turn(entry["order"])
        except asyncio.CancelledError as cancelled:
            if not self.is_ending and call.slot in self.entries and not self.has_ended(call):
                self.record(call, cancelled=True)
                self._failures.note_error(call.slot, _branch(), cancelled)
            raise
        self._check_caller()
        self._active_at = self._loop.time()
        if "error" in entry:
            self._failures.note_error(call.slot, _branch(), error := error_of(entry))
            raise error
        return copied(entry.get("result"))

    async def wait(self, wait: Wait, until: Coroutine[Any, Any, _T]) -> _T:
        """Await `until`, and let the task be parked meanwhile."""
        self._active_at = self._loop.time()
        return await self.suspend(asyncio.create_task(until, context=outside_replay()), wait)

    async def suspend(self, until: Awaitable[_T], why: Wait | Call | None = None) -> _T:
        """Await something that only the journal can bring about."""
        self._suspended[branch := _branch()] = why
        if why is not None or self._abandoned:
            self._changed.set()
        try:
            return await until
        finally:
            del self._suspended[branch]

    @contextmanager
    def working(self) -> Iterator[None]:
        """Enclose the effect of a call. Calls made within it are not recorded."""
        self._working.add(branch := _branch())
        token = current_replay.set(None)
        try:
            yield
        finally:
            self._working.discard(branch)
            with suppress(ValueError):  # the event loop has ended
                current_replay.reset(token)

    def start(self, job: Coroutine[Any, Any, _T]) -> asyncio.Task[_T]:
        """Run the beginning of a call beside the body. The attempt does not end before it."""
        task = asyncio.Task(job, context=outside_replay())
        self._working.add(task)
        task.add_done_callback(self._job_ended)
        return task

    def fail(self, error: Exception) -> Exception:
        """End the attempt with `error`, even if the body catches it, and return it."""
        self._error, self._is_ending = self._error or error, True
        self._changed.set()
        return error

    def _job_ended(self, job: asyncio.Task[Any]) -> None:
        self._working.discard(job)
        if not job.cancelled() and isinstance(error := job.exception(), Exception):
            self.fail(error)
        if not self._working:
            self._changed.set()

    def _check_caller(self) -> None:
        if running_loop() is not self._loop:
            raise RuntimeError("a durable task makes its calls on its event loop; run this thread inside an @app.step")
        is_left_behind = self._main.done() and current_replay.get() is self
        if self.is_ending or is_left_behind:  # a `finally` that runs because of a deploy must start nothing
            raise asyncio.CancelledError

    async def _turn(self, place: float) -> None:
        if _branch() is self._main and self._order.try_turn(place):
            await asyncio.sleep(0)  # a long replay leaves room for other tasks
        else:
            await self.suspend(self._order.turn(place))

    # -- the attempt

    def only_waits(self) -> bool:
        """Return whether all branches of the body wait for the journal."""
        return bool(self._suspended) and not self._main.done() and not self._order.is_busy and self._is_idle()

    def _is_idle(self) -> bool:
        return self._working <= self._suspended.keys() and is_idle(self, self._suspended)

    async def _watch(self) -> None:
        """Return when the body has ended. Raises what ends the attempt before."""
        while self._error is None:
            if self._main.done() and (not self._working or self._is_drained()):
                return
            self._changed.clear()
            quiet_sec = self._loop.time() - self._active_at
            pause = min(max(quiet_sec / 4, _CHECK_SEC), _MAX_CHECK_SEC)
            if not self._suspended and not self._main.done():
                await self._changed.wait()
                continue
            timer = self._loop.call_later(pause, self._changed.set)  # asyncio.timeout would look like a stop
            await self._changed.wait()
            timer.cancel()
            quiet_sec = self._loop.time() - self._active_at
            is_settled = not self._order.is_busy and self._working <= self._suspended.keys()
            if not self._is_ending and is_settled and quiet_sec >= _CHECK_SEC:
                await self._look(quiet_sec)
        raise self._error

    def _is_drained(self) -> bool:
        is_late = self._loop.time() - self._active_at > _DRAIN_SEC
        return is_late and (self._main.cancelled() or self._main.exception() is not None)

    async def _look(self, quiet_sec: float) -> None:
        """Decide about a body in which no step runs."""
        if self._is_draining():  # a call that was held back must not be parked with the waits beside it
            return
        blocked = [each for each in self._suspended.values() if isinstance(each, Call)]
        waits = [each for each in self._suspended.values() if isinstance(each, Wait)]
        if self._abandoned:
            if self._is_idle() or self._main.done():
                while self._abandoned:
                    self._abandoned.pop().set()
        elif blocked:
            may_get_further = waits and self._new_calls and not self._main.done()  # changed code may have added a wait
            if not may_get_further and quiet_sec > (_IDLE_DIVERGED_SEC if self._is_idle() else _BUSY_DIVERGED_SEC):
                raise divergence(blocked[0].name)
        elif waits and not self._main.done():
            await self._park(waits, quiet_sec)

    async def _park(self, waits: list[Wait], quiet_sec: float) -> None:
        """Raise `Parked`, unless the body is busy or may go on so soon that a replay would cost more."""
        subtasks = [(each.subtask, self.attempt.task.id) for each in waits if each.subtask is not None]
        linger = _LINGER_PER_CALL_SEC * len(self.entries) + (_SUBTASK_LINGER_SEC if subtasks else 0.0)
        left = min(each.until for each in waits) - time.time()
        if quiet_sec < linger or left < _SHORT_SLEEP_SEC + linger or not self._is_idle():
            return
        self._is_ending = True
        if subtasks:
            await self.writer.on_store(self.writer.tasks._dependents.add, "wake", subtasks)
        more = f" and {len(waits) - 1} more" if len(waits) > 1 else ""
        raise Parked(left, waits[0].text + more)

    def _prepare_retry(self, error: Exception) -> None:
        is_final = any(self.entries[slot].get("final") for slot in self._failures.escaped(error))
        for slot, fields in self._failures.reopened(error, self.entries).items():
            self.writer.add(slot, fields)
        if is_final and not isinstance(error, GiveUp):
            raise GiveUp(reason_of(error))

    async def _close(self) -> None:
        self._is_ending = True
        try:
            if self._main.cancel():  # first, so that it winds up its own branches
                await asyncio.wait([self._main], timeout=_CLEANUP_SEC)
            if self._main.done():  # or asyncio reports its error as lost, and keeps a cancellation in a cycle
                with suppress(asyncio.CancelledError):
                    self._main.exception()
        finally:
            if left := [*self._suspended, *self._working]:
                for branch in (*left, *branches_of(self)):
                    if not branch.cancelling():
                        branch.cancel()
            await self.writer.close(_CLEANUP_SEC if self._owner.cancelling() else None)
            # Without these cycles a parked task is freed at once, instead of by the next full garbage collection.
            self._main, self._order, self.journal = self._loop.create_future(), ResultOrder((), bool), None
            self._calls, self._failures = Calls({}), Failures()


def _branch() -> asyncio.Task[Any]:
    task = asyncio.current_task()
    assert task is not None  # called from coroutines only
    return task
