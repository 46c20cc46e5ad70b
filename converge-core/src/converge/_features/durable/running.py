"""One attempt at a durable body, from opening its journal to its end: a result, an error, parking or a restart."""

from __future__ import annotations

import asyncio
import logging
import time
from collections import Counter
from contextlib import nullcontext, suppress
from contextvars import copy_context
from typing import TYPE_CHECKING, Literal

from attrs import evolve

from converge._features.durable.body import Wait, this_task
from converge._features.durable.facts import MADE, SEEN
from converge._features.durable.identity import Call, divergence
from converge._features.durable.idleness import branches_of
from converge._features.durable.loop_events import follow_branches
from converge._features.durable.order import CANCEL
from converge._features.durable.reach import added_obstacles, missed_blocks, missed_place, unreached_effects
from converge._features.durable.recording import Recording
from converge._features.durable.source import project_of
from converge._features.durable.timers import follow_timers
from converge._features.durable.undos import is_done
from converge._features.durable.writer import JournalWriter
from converge.app._endings import GiveUp, Parked, Restart, Retry, reason_of, types_of, with_types
from converge.app._handle import StepFailed
from converge.app._replaying import current_replay
from converge.coordination._journal import MARK, WARNING
from converge.core._digits import DIGITS
from converge.core._user_code import call_user_code
from converge.core.errors import CallFailed
from converge.core.task import TaskState
from converge.core.tools import calling, current_call
from converge.runtime._work.origins import origin_of, with_origin

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping

    from converge._features.durable.cleanup import Cleanup
    from converge._features.durable.source import Project
    from converge.coordination._journal import Entry
    from converge.core.task import Task
    from converge.runtime._work.job import Attempt

_CHECK_SEC, _MAX_CHECK_SEC = 0.02, 1.0  # between looks at a body that waits
_SHORT_SLEEP_SEC = 1.0
_SUBTASK_LINGER_SEC = 2.0
_LINGER_PER_CALL_SEC = 0.001  # about ten times what replaying it costs
_IDLE_DIVERGED_SEC, _BUSY_DIVERGED_SEC = 3.0, 60.0
_DRAIN_SEC = 30.0  # for the steps that still run when the body has ended
_CLEANUP_SEC = 5.0
_UNDONE = MARK + "undone"  # an attempt has undone its calls; `is_latest` until the next one begins
_NOT_RUN = "so no later `finally` or `except` has run"
_log = logging.getLogger("converge.app._durable.running")


class Runner:
    """Runs the attempts of one durable worker. It reads the project of `code` now: a deploy may replace the files."""

    def __init__(self, code: Callable[..., object]) -> None:
        self._project = project_of(code)

    def start(self, attempt: Attempt, work: Callable[[Task], object], kind: str | None) -> Awaitable[object]:
        """Return the result of `work` in `attempt`; see `Run`."""
        context = attempt.context
        run = Run(attempt, self._project, lambda: context.is_draining, kind)
        attempt.slot.only_waits = run.only_waits
        return call_user_code(run.run, work)


class Run:
    """Runs a body against the journal of `attempt`. Use it once, on the event loop of the worker.

    Once its worker `is_draining`, it begins no more calls. Before it records one, it keeps the task for `kind`.
    """

    _replay: Recording

    def __init__(self, attempt: Attempt, project: Project, is_draining: Callable[[], bool], kind: str | None) -> None:
        self._attempt, self._project, self._is_draining = attempt, project, is_draining
        self._writer = JournalWriter(attempt, kind)
        self._loop = asyncio.get_running_loop()
        self._has_begun = False

    async def run(self, work: Callable[[Task], object]) -> object:
        """Return the result of `work`. Raises `Parked` if it has to wait, and `GiveUp` if it cannot be replayed."""
        writer = self._writer
        await writer.open()
        if (undone := writer.log.marks.get(_UNDONE)) is not None and undone["is_latest"]:
            if "cleans_up" not in self._attempt.task.constraints:
                await self._begin_after(undone)
            elif undone["is_complete"]:  # a cleanup would undo it all again, under new keys
                return None
        replay = self._replay = Recording(self._attempt, writer, self._project, self._is_draining)
        writer.on_error, self._has_begun = replay.fail, True
        if replay.cleanup is not None and (done := writer.log.marks.get(replay.cleanup.done_mark)) is not None:
            return done.get("gap")
        self._start(work)
        try:
            await self._watch()
            if replay.cleanup is not None:
                self._end_cleanup(replay.cleanup)
                return replay.cleanup.gap
            if (restart := _restart_in(replay.main.exception())) is None:
                return await self._end()
            self._warn_of_early_end("restarted")
        finally:
            await self._close()
        await writer.restart(restart.inputs)
        raise Parked(0.0, "its restart")

    def only_waits(self) -> bool:
        """Return whether all branches of the body wait for the journal."""
        if not self._has_begun or (replay := self._replay).is_closing or not replay.body.suspended:
            return False
        return not replay.main.done() and not replay.order.is_busy and replay.body.is_idle()

    def _start(self, work: Callable[[Task], object]) -> None:
        replay, task, log = self._replay, self._attempt.task, self._writer.log
        if (warning := log.marks.get(WARNING, {}).get("text")) and replay.cleanup is None:
            _log.warning("task %s: %s", task.id, warning)
            self._writer.note(WARNING, {"text": None})
        if log.restarted:
            rules = {name: value for name, value in task.constraints.items() if name != DIGITS}
            task = evolve(task, inputs=log.restarted["inputs"], constraints=rules)
        follow_branches(self._loop)
        follow_timers(self._loop)
        with calling(evolve(current_call(), once_key=replay.once_key())) if log.restarted else nullcontext():
            context = copy_context()
        context.run(current_replay.set, replay)
        body = call_user_code(work, task) if replay.cleanup is None else self._clean_up(work, task)
        replay.main = main = asyncio.Task(body, context=context)
        replay.body.branches[main] = replay.body.root
        self._attempt.body = main
        main.add_done_callback(lambda _, changed=replay.body.changed: changed.set())  # type: ignore[misc]  # its type is unknown
        if replay.cleanup is not None:
            replay.order.cancel_at_end(replay.loop_events.cancel_body)

    async def _clean_up(self, work: Callable[[Task], object], task: Task) -> None:
        """Run the body, and then cancel the branches that it has left, as they may have their own cleanup."""
        replay = self._replay
        assert replay.cleanup is not None  # it is a cleanup
        try:
            with suppress(asyncio.CancelledError):
                await call_user_code(work, task)
        finally:
            if not replay.is_ending and (left := replay.body.branches.keys() - {this_task()}):
                replay.cleanup.has_cancelled.set()
                await asyncio.sleep(0)  # those that are shielded go on
                for each in left - replay.body.awaiting.keys():
                    if not each.cancelling():
                        each.cancel()
                await asyncio.wait(left)

    # -- while the body runs

    async def _watch(self) -> None:
        """Return when the body has ended. Raises what ends the attempt before."""
        replay, body = self._replay, self._replay.body
        while replay.error is None:
            quiet_sec = self._loop.time() - replay.active_at
            if replay.put_back is not None and (not body.is_working or quiet_sec > _DRAIN_SEC):
                raise replay.put_back
            if replay.main.done() and (not body.working or (quiet_sec > _DRAIN_SEC and not _has_result(replay.main))):
                return
            body.changed.clear()
            if not body.suspended and not replay.main.done():
                await body.changed.wait()
                continue
            pause = min(max(quiet_sec / 4, _CHECK_SEC), _MAX_CHECK_SEC)
            timer = self._loop.call_later(pause, body.changed.set)  # asyncio.timeout would look like a stop
            await body.changed.wait()
            timer.cancel()
            quiet_sec = self._loop.time() - replay.active_at
            is_settled = not replay.order.is_busy and not body.is_working and replay.put_back is None
            if not replay.is_closing and is_settled and quiet_sec >= _CHECK_SEC:
                await self._look(quiet_sec)
        raise replay.error

    async def _look(self, quiet_sec: float) -> None:
        """Decide about a body in which no step runs."""
        replay, body = self._replay, self._replay.body
        if self._is_draining():  # a call that was held back must not be parked with the waits beside it
            return
        if replay.cleanup is not None and replay.give_up_added_waits(time.time() + _SHORT_SLEEP_SEC):
            return
        blocked = [each for each in body.suspended.values() if isinstance(each, Call)]
        waits = [each for each in body.suspended.values() if isinstance(each, Wait)]
        if replay.abandoned:
            if body.is_idle() or replay.main.done():
                while replay.abandoned:
                    replay.abandoned.pop().set()
        elif blocked:
            may_get_further = waits and replay.new_calls and not replay.main.done()  # a deploy may have added a wait
            if not may_get_further and quiet_sec > (_IDLE_DIVERGED_SEC if body.is_idle() else _BUSY_DIVERGED_SEC):
                raise divergence(blocked[0].name)
        elif waits and not replay.main.done():
            await self._park(waits, quiet_sec)

    async def _park(self, waits: list[Wait], quiet_sec: float) -> None:
        """Raise `Parked`, unless the body is busy or may go on so soon that a replay would cost more."""
        replay, writer = self._replay, self._writer
        subtasks = [(each.subtask, self._attempt.task.id) for each in waits if each.subtask is not None]
        linger = _LINGER_PER_CALL_SEC * len(replay.entries) + (_SUBTASK_LINGER_SEC if subtasks else 0.0)
        left = min(each.until for each in waits) - time.time()
        if quiet_sec < linger or left < _SHORT_SLEEP_SEC + linger or not replay.body.is_idle():
            return
        replay.is_closing = True
        if subtasks:
            await writer.on_store(writer.tasks._dependents.add, "wake", subtasks)
        more = f" and {len(waits) - 1} more" if len(waits) > 1 else ""
        raise Parked(left, waits[0].text + more)

    # -- when it has ended

    async def _end(self) -> object:
        """Return the result of the body, or prepare the journal for a retry, and raise its error."""
        replay, failures = self._replay, self._replay.failures
        if not isinstance(error := replay.main.exception(), Exception):
            return replay.main.result()
        if not isinstance(error, Retry):  # first, since an undo frees a retry from the calls that follow it
            self._warn_of_early_end("failed")
        escaped = [replay.entries[slot] for slot in failures.escaped(error)]
        is_final = any(each.get("final") for each in escaped)
        was_hidden = bool(escaped) and all(each.get("hidden") for each in escaped)
        try:
            changes = failures.after_retry(error) if isinstance(error, Retry) else failures.after_error(error)
        except GiveUp as doubt:
            raise _give_up(f"{reason_of(error)}; {doubt}", error) from None
        if not isinstance(error, Retry) and failures.is_inherited(error, self._attempt.task.id):
            error = Retry()  # the error is from before this retry, which has not tried the work yet
        elif is_final and not isinstance(error, GiveUp | Retry):
            error = _give_up(reason_of(error), error)
        elif was_hidden and not isinstance(error, GiveUp | Retry):  # this retry has only finished its handler
            error = Retry()
        if any(each.get("undone") for each in changes.values()):
            has_failed_handler = any(each.get("undoes") or each.get("hidden") for each in (*escaped, *changes.values()))
            changes[_UNDONE] = {
                "is_latest": True,
                "is_complete": was_hidden or not has_failed_handler,
                "try": None if isinstance(error, Retry) else await self._try(),
                "reason": str(error) if isinstance(error, GiveUp) else reason_of(error),
                "types": types_of(error),
                "final": isinstance(error, GiveUp),
            }
        self._record(changes)
        raise error

    async def _begin_after(self, undone: Entry) -> None:
        """Follow an attempt that undid its calls. If it died before the store had its failure, raise that again.

        Its journal is ready for a retry, which nobody has granted then: the body would make those calls again.
        """
        if undone["try"] == await self._try():
            reason = undone["reason"]
            error = GiveUp(reason) if undone["final"] else StepFailed(self._attempt.task.id, TaskState.FAILED, reason)
            raise with_types(error, undone["types"])
        self._writer.note(_UNDONE, {"is_latest": False})

    async def _try(self) -> list[object]:
        """Return the id of the task and the number of its failures so far."""
        record, _ = await self._writer.on_store(self._writer.tasks._tasks.read_existing, self._attempt.task.id)
        return [record.id, record.failures]

    def _end_cleanup(self, cleanup: Cleanup) -> None:
        replay, failures = self._replay, self._replay.failures
        error = None if replay.main.cancelled() else replay.main.exception()
        failed = [] if error is None else [slot for slot in replay.failures.escaped(error) if cleanup.is_owed(slot)]
        is_cut_short = replay.facts.next_call() is not None  # the replay has failed before the place of the cancel
        was_cancelled = self._writer.log.marks.get(CANCEL, {}).get(SEEN)  # an earlier cleanup leaves the mark empty
        if error is not None and _restart_in(error) is None and (failed or is_cut_short or was_cancelled):
            added = [slot for slot in replay.failures.escaped(error) if replay.entries[slot].get("added")]
            undone = [slot for slot in added if replay.has_failed(slot) and replay.failures.was_undone(slot)]
            if failed or was_cancelled or not undone:
                self._record({slot: {"again": True} for slot in (*failed, *added) if replay.has_failed(slot)})
                raise error
            name = replay.entries[undone[0]]["name"]  # a retry would call it again, but not the undo that followed it
            self._report_gap(cleanup, f"cannot get past {name}, which a deploy has added and which has failed")
        self._check_reach(cleanup, has_raised=error is not None)
        if error is None and not was_cancelled and not cleanup.has_cancelled.is_set():
            self._cancel_at_last_result()
        if cleanup.gap is None and (names := missed_blocks(replay, cleanup)):
            block = f"a `try` or `async with` in which the task was at {' and '.join(map(repr, names))}"
            self._report_gap(cleanup, f"does not pass through {block}", "so no handler of that block has run")
        changes: dict[str, Entry] = {}
        with suppress(GiveUp):  # a retry is refused when it leaves out the undo
            if error is not None and any(map(failures.was_undone, failures.escaped(error))):
                changes = failures.after_error(error)  # a retry in other code may not meet that failure again
            else:
                changes = failures.after_cleanup(cleanup.reactions)
        self._record(changes | {CANCEL: {"seen": None}, cleanup.done_mark: {"gap": cleanup.gap} if cleanup.gap else {}})

    def _report_gap(self, cleanup: Cleanup, obstacle: str, effect: str = _NOT_RUN) -> None:
        cleanup.gap = f"{obstacle}, {effect}; if there is one, do its work by hand"
        calls = (each for slot, each in self._replay.entries.items() if cleanup.is_owed(slot) and is_done(each))
        if ran := Counter(each["name"] for each in calls if each["kind"] in ("step", "task")):
            names = (name if count == 1 else f"{name} ({count} calls)" for name, count in ran.items())
            cleanup.gap += f". It has run {' and '.join(names)}"
        _log.warning("task %s: its cleanup %s", self._attempt.task.id, cleanup.gap)

    def _check_reach(self, cleanup: Cleanup, *, has_raised: bool) -> None:
        """Report a cleanup that has not come to a `try` that the task was in.

        If it has run nothing, it fails, so that it can be retried. Otherwise a retry could undo a call twice.
        """
        retry = f"`converge retry {self._attempt.task.id}`; add `--changed` to skip those blocks instead"
        for slot, obstacle in added_obstacles(self._replay, cleanup):
            if not cleanup.reactions:
                self._record({slot: {"again": True}, CANCEL: {"seen": None}})
                raise GiveUp(f"its cleanup {obstacle}, {_NOT_RUN}. Put that call behind changed(…) and use {retry}")
            self._report_gap(cleanup, obstacle)
        if not has_raised and (name := missed_place(self._replay, cleanup)) is not None:
            self._record({CANCEL: {"seen": None}})
            raise GiveUp(
                f"its cleanup takes a path that does not come to {name!r}, where the task was, {_NOT_RUN}. "
                f"Restore that code, or put the new code behind changed(…), and use {retry}"
            )

    def _cancel_at_last_result(self) -> None:
        """Have a body that has returned replayed once more, with the cancel in the place of the last result it saw.

        The task was cancelled between that result and its own, so its `except CancelledError` is still to run.
        """
        log = self._writer.log
        last = max((each[SEEN] for each in log.calls.values() if each.get(SEEN) and "ended_at" in each), default=None)
        if last is not None:
            for slot, entry in [*log.calls.items(), *log.marks.items()]:
                if later := [what for what in (MADE, SEEN) if entry.get(what) and entry[what] >= last]:
                    self._writer.note(slot, dict.fromkeys(later))
            self._writer.add(CANCEL, {SEEN: last, "kind": "cancel", "branch": ""})
            raise Retry

    def _record(self, changes: Mapping[str, Entry]) -> None:
        for slot, fields in changes.items():
            self._writer.add(slot, fields)

    def _warn_of_omissions(self) -> None:
        replay = self._replay
        for _, slot, _, entry in replay.facts.left_out():
            is_effect = entry["kind"] in ("step", "task") and not entry.get("omitted")
            if is_effect and (entry.get("accepted") or replay.sites.is_of(self._project.version, entry)):
                self._writer.note(slot, {"omitted": True})
                why = (
                    "its effect stays" if entry.get("accepted") else "its code is the same; compute conditions in steps"
                )
                _log.warning("task %s has left out %s in a replay; %s", self._attempt.task.id, entry["name"], why)

    def _warn_of_early_end(self, how: Literal["returned", "failed", "restarted"]) -> None:
        if names := unreached_effects(self._replay, has_failed=how == "failed"):
            _log.warning(
                "task %s has %s in a replay before it came to %s, which it had called; that is not undone. "
                "Compute conditions in steps, and put new ones behind changed(…)",
                self._attempt.task.id,
                how,
                " and ".join(names),
            )

    def _warn_of_replacements(self) -> None:
        """Report the effects that a deploy has replaced by others, as it does when it renames a step."""
        replay = self._replay
        left_out = [
            each
            for each in replay.facts.left_out()
            if each.entry["kind"] in ("step", "task") and not each.entry.get("omitted")
            if "result" in each.entry or not (each.entry.get("loose") or "error" in each.entry)  # it has not failed
        ]
        if not left_out:
            return
        inserted = {(each.get("site"), each["name"]): each for each in replay.entries.values() if each.get("inserted")}
        replaced: dict[str, set[str]] = {}
        for _, slot, _, old in left_out:
            names = {new["name"] for new in inserted.values() if replay.sites.has_replaced(new, old)} - {old["name"]}
            if names:
                self._writer.note(slot, {"omitted": True})
                replaced.setdefault(old["name"], set()).update(names)
        for name, names in replaced.items():
            _log.warning(
                "task %s has left out %s, which it had called before a deploy, and has called %s in its place, so an "
                "effect may have happened twice. To spare other tasks, keep the old name, or call the new one under "
                "`if changed(…)` and the old one under `else`",
                self._attempt.task.id,
                name,
                " and ".join(sorted(names)),
            )

    async def _close(self) -> None:
        replay, body, main = self._replay, self._replay.body, self._replay.main
        replay.is_closing, is_over = True, main.done() and _has_result(main) and replay.error is None
        self._attempt.body = None  # it would form a cycle
        try:
            if is_over and replay.cleanup is None:
                self._warn_of_early_end("returned")
            self._warn_of_omissions()
            self._warn_of_replacements()
            replay.order.close()
            body.timers.close()
            if main.cancel():  # first, so that it winds up its own branches
                await asyncio.wait([main], timeout=_CLEANUP_SEC)
            if main.done():  # or asyncio reports its error as lost, and keeps a cancellation in a cycle
                with suppress(asyncio.CancelledError):
                    main.exception()
        finally:
            if left := [*body.suspended, *body.working]:
                for branch in (*left, *branches_of(replay)):
                    if not branch.cancelling():
                        branch.cancel()
            if not is_over:
                self._writer.push()
            await self._writer.close(_CLEANUP_SEC if this_task().cancelling() else None)
            replay.close()


def _give_up(reason: str, error: Exception) -> GiveUp:
    return with_origin(with_types(GiveUp(reason), types_of(error)), origin_of(error))


def _has_result(main: asyncio.Future[object]) -> bool:
    return not main.cancelled() and main.exception() is None


def _restart_in(error: BaseException | None) -> Restart | None:
    if isinstance(error, CallFailed):
        return _restart_in(error.__cause__)
    if isinstance(error, BaseExceptionGroup):
        found = [*map(_restart_in, error.exceptions)]
        return found[0] if all(found) else None
    return error if isinstance(error, Restart) else None
