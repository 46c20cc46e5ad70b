"""One attempt at a rerun: it reads its callee's history, chooses the keys of new calls, and finds possible repeats.

The history is an attachment, which all runs share through their `once_key`. The first rerun makes it, by searching the
tree of tasks. A run is added once it is *settled*: it has ended, its cleanup too, and no worker can still hold it.
Until then, a rerun reads that run's journal before each choice.

A compensated key is never used again, so a rerun first waits for the compensations of earlier runs. If an earlier run
has overlapped the rerun, and may still refund its payment, the rerun fails instead of completing. After a refund, a
retry of the caller pays anew. Thanks to the history, a rerun's cost does not grow with the number of reruns.

A callee that was submitted with a `key` has no reruns: other arguments are an error, and a failed task stays failed
until it is retried. `converge retry` of the caller causes none either: it keeps completed subtasks, and resumes failed
ones.
"""

import threading
import time
from typing import Final
lazy from collections.abc import Iterable

from converge.app._work.endings import GiveUp, Parked
from converge.app._workflows.reruns.history import History, KeyChooser
from converge.app._workflows.reruns.replies import EarlierReplies
from converge.app._workflows.reruns.run import KeyedCall, Run, keyed_call_of, names_of_wrapping_steps, read_run
from converge.app._workflows.reruns.search import RunSearch
from converge.app._workflows.undo.ended_tasks import read_with_cleanup
from converge.coordination._attachments import attachment_key, update_attachment
from converge.coordination._journal import JournalLog
from converge.coordination._payments.stored_calls import (
    StoredRun,
    payments_under,
    read_outside_calls,
    read_possible_repeat,
)
from converge.coordination._tasks.starts.taken_tasks import lease_end
from converge.core._calls.possible_repeats import PossibleRepeat
from converge.core._migrations.journal_rules import CALLS_OUTSIDE_STEPS, RUN_HISTORY
from converge.core._tasks.type_name import type_name
lazy from converge.app._workflows.reruns.history import Choice
lazy from converge.app._workflows.reruns.other_arguments import LeftOutRuns
lazy from converge.coordination._payments.unrepeated import EarlierCall
lazy from converge.coordination._tasks.record import TaskRecord
lazy from converge.core.plain import Plain
lazy from converge.runtime._work.job import Attempt

_HISTORY: Final = "earlier-runs"
_WAIT_FOR_CANCEL_SEC: Final = 5.0  # the end of a caller reaches its subtasks in a moment; a detached one runs on
_WAIT_FOR_CLEANUP_SEC: Final = 90.0  # a cleanup may first have to wait for the lease of a worker that has died


class RefundStopped(GiveUp):
    """Fails a cleanup before it takes back a payment on which an earlier run relies."""


class _EarlierRun:
    """The journal of another run, and how its task stands."""

    def __init__(self, attempt: Attempt, journal: str) -> None:
        assert attempt.tasks is not None  # it has given the task
        self._tasks = attempt.tasks
        self.journal = journal
        self.log = JournalLog(self._tasks.store, journal)
        self.task: TaskRecord | None = None
        """The task that has begun the journal, or its latest retry. None if that is deleted."""
        self.cleanup: TaskRecord | None = None
        self.may_still_act = False
        """Whether the task has ended while a worker held it, and that worker may not have noticed yet."""

    def read(self) -> None:
        """Read what is new. The task comes first, so that the journal of a settled task is whole."""
        self.task, self.cleanup = read_with_cleanup(self._tasks, self.journal)
        self.may_still_act = self.task is not None and time.time() < lease_end(self.task)
        self.log.read()

    @property
    def has_failed(self) -> bool:
        """Whether the run has failed for good or was cancelled. Only then can its retry have another journal."""
        task = self.task
        return task is not None and (task.has_failed or task.journal_id != self.journal)

    @property
    def owes_compensations(self) -> bool:
        """Whether its compensations have run, or are going to."""
        is_stopped = self.cleanup is not None and type_name(RefundStopped) in (self.cleanup.error_types or ())
        return self.has_failed and not is_stopped

    @property
    def is_open(self) -> bool:
        """Whether the run has not ended."""
        return self.task is not None and self.task.is_open and not self.has_failed

    @property
    def is_cleaning_up(self) -> bool:
        """Whether its cleanup has not ended."""
        return self.cleanup is not None and self.cleanup.is_open

    @property
    def is_settled(self) -> bool:
        """Whether its journal no longer changes."""
        return not (self.is_open or self.is_cleaning_up or self.may_still_act)


class Rerun:
    """The keys of `attempt`, whose journal `log` is open. Thread-safe. All methods block, and are safe to repeat."""

    def __init__(self, attempt: Attempt, log: JournalLog) -> None:
        assert attempt.tasks is not None  # it has given the task
        self._attempt = attempt
        self._tasks = attempt.tasks
        self._log = log
        self._task = attempt.task
        self._journal = self._task.journal_id
        self._has_checkpoints = attempt.agent.runs_own_tools
        self._lock = threading.Lock()
        self._stored = History()
        self._others: dict[str, _EarlierRun] = {}  # by journal id: those that are not in `_stored`
        self._chosen: dict[str, Choice] = {}  # by usual key
        self._searched_ids: set[str] = set()  # the earlier subtasks in which `_find_paid_subtask` has found nothing

    def open(self, left_out_runs: LeftOutRuns) -> bool:
        """Read the history and list this run in it. Return False if the callee has no other run after all.

        Raises `Parked` while it is not known yet whether an earlier run takes its calls back.
        """
        self._answers = self._attempt.payments.read_answers()
        has_other_runs = self._read_history()
        self._task_repeat = read_possible_repeat(self._tasks._tasks.store, self._task)
        # The whole callee is in doubt, so that its payments need a person's answer, if its caller has paid before
        # through a run with other arguments. That is decided only until a run with these arguments has made a call.
        has_begun = self._log.calls or (has_other_runs and self._history.calls)
        is_undecided = self._task_repeat is None and not has_begun
        if is_undecided and (first := self._tasks._tasks.read(self._journal)) is not None:
            self._task_repeat = left_out_runs.possible_repeat_of(self._tasks._tasks, first[0], self._answers)
        if self._task_repeat is not None:
            self._attempt.put_in_doubt(self._task_repeat)
        if has_other_runs:
            self._chooser = KeyChooser(self._history, self._journal, self._own_run(), self._answers, self._task_repeat)
        return has_other_runs

    def _read_history(self) -> bool:
        """Set `_history` and `replies`, and list this run in the stored history. Return False without other runs."""
        stored = self._tasks.store.get(attachment_key(self._task, _HISTORY))
        # An earlier attempt at this run may have listed it already.
        if stored is not None and self._journal in History.from_plain(stored).unsummed:
            self._stored = History.from_plain(stored)
        elif stored is None and self._log.calls and self._log.follows(RUN_HISTORY):
            return False  # an earlier attempt has searched in vain
        elif not self._begin(stored):
            return False

        self._others = {journal: self._other(journal) for journal in self._stored.unsummed if journal != self._journal}
        if not self._log.calls:  # later, the wait would change no key that matters
            self._wait_for_undos()
        self._sum_up()
        # The guide is the earlier run whose model replies this run gets again.
        guide = None
        if self._history.guide is not None:
            guide = JournalLog(self._tasks.store, self._history.guide)
            guide.read()
        self.replies = EarlierReplies(guide, self._log, self._is_lookup)
        return True

    def _begin(self, stored: Plain) -> bool:
        """Add this run to the stored history, and the earlier ones that are settled. Return False if there is none."""
        found = self._tasks._tasks.read(self._journal)
        if found is None:  # retention has deleted the task that this one is a retry of
            return False
        first, _version = found
        search = RunSearch(self._tasks._tasks, first)
        found_runs = search.other_runs() if stored is None else []
        if stored is None and not found_runs:
            return False

        def with_this_run(stored: Plain) -> Plain:
            history = History() if stored is None else History.from_plain(stored)
            for run in (*found_runs, first):
                if run.id not in history.unsummed:
                    is_after_retry = search.has_caller_raised_retry(history.latest_at, run.submitted_at)
                    history.begin_run(run.id, run.submitted_at, is_after_retry=is_after_retry)
            for journal in [*history.unsummed]:
                if journal != self._journal and (other := self._other(journal)).is_settled:
                    self._add(history, other)
                    del history.unsummed[journal]
            return history.to_plain()

        self._stored = History.from_plain(update_attachment(self._tasks.store, self._task, _HISTORY, with_this_run))
        return True

    def _other(self, journal: str) -> _EarlierRun:
        """Return another run, which is read only once."""
        if journal not in self._others:
            other = _EarlierRun(self._attempt, journal)
            other.read()
            self._others[journal] = other
        return self._others[journal]

    def _wait_for_undos(self) -> None:
        """Raise `Parked` for a short while if an earlier run may be about to take back a call that still stands."""
        for other in self._others.values():
            awaited = other.task if other.is_open else other.cleanup
            if awaited is None or not awaited.is_open or not self._run_of(other).undoable_keys:
                continue
            record, _version = self._tasks._tasks.read_existing(self._task.id)
            seconds = _WAIT_FOR_CANCEL_SEC if other.is_open else _WAIT_FOR_CLEANUP_SEC
            seconds_left = record.submitted_at + seconds - time.time()
            if seconds_left > 0:
                self._tasks._dependents.add("wake", [(awaited.id, self._task.id)])
                raise Parked(seconds_left, f"the end of task {awaited.id}, an earlier run of the same call")

    # -- keys

    def choose(self, call: KeyedCall, shown: str, *, has_compensation: bool = False) -> Choice:
        """Return `(once_key, possible_repeat)` for a call that is new to this run, and note that it is made.

        A call that repeats one of an earlier run gets the key of that call, so that the effect is not doubled;
        `KeyChooser.choose` has the rules. `possible_repeat` is plain data or None. If it is set, the call may be an
        earlier payment, so a person has to answer before the call may read its key. The caller stores both before the
        call begins.

        - `call.key` is the key that the call would have in a first run.
        - `shown` is the call with its arguments, as that person reads it.
        - A call that `has_compensation` avoids a key that an earlier run may still use and then take back.
        """
        with self._lock:
            # The choice is kept, since this method may be repeated after an error of the store.
            if call.key not in self._chosen:
                key, possible_repeat = self._chosen[call.key] = self._choice_for(
                    call, shown, has_compensation=has_compensation
                )
                self._chooser.note_call(call._replace(key=key), possible_repeat)
            return self._chosen[call.key]

    def is_in_doubt(self, call: KeyedCall) -> bool:
        """Return whether `call`, if it began now, would need a person's answer before it may read its `once_key`."""
        with self._lock:
            key, possible_repeat = self._choice_for(call, call.name, has_compensation=False)
        return self._answers.key_for(key, PossibleRepeat.from_plain(possible_repeat)) is None

    def _choice_for(self, call: KeyedCall, shown: str, *, has_compensation: bool) -> Choice:
        """Work out the `(once_key, possible_repeat)` that `choose` returns, without noting that the call is made."""
        # A read-only tool has no effect that could be doubled.
        if self._is_lookup(call.name):
            return call.key, None
        self._read_unsettled()
        # A worker that has not noticed a cancel yet may still make this call, which is then compensated.
        may_be_undone = has_compensation and any(other.may_still_act for other in self._others.values())
        key, possible_repeat = self._chooser.choose(call, shown, may_be_undone=may_be_undone)
        # A call that repeats no earlier one is also in doubt if an earlier subtask has paid. If the search finds such a
        # subtask, the choice has to be made again.
        if not self._chooser.is_repeat(call._replace(key=key)) and self._find_paid_subtask(call.round):
            return self._chooser.choose(call, shown, may_be_undone=may_be_undone)
        return key, possible_repeat

    def _find_paid_subtask(self, round_number: int) -> bool:
        """Look for a payment in the earlier subtasks that this run has not repeated. Return whether one is found.

        The journal of a run does not say whether its subtasks have paid, so this reads those tasks, and tells the
        chooser what it finds. It returns False at once if an unrepeated payment is known already.
        """
        unrepeated = self._chooser.unrepeated(round_number)
        for subtask in [] if unrepeated.has_payment else unrepeated.subtasks():
            if subtask.task_id in self._searched_ids:
                continue
            payments = payments_under(self._tasks._tasks, subtask.task_id, self._answers) or []
            if any(payment.is_certain for payment in payments):
                unrepeated.add(subtask._replace(has_paid=True))
                return True
            self._searched_ids.add(subtask.task_id)
        return False

    def has_run_tool_itself(self, name: str, identity: str) -> bool:
        """Return whether an earlier run has run the tool `name` without a subtask: in no step, or with `identity`."""
        with self._lock:
            self._read_unsettled()
            calls = [call for call in self._history.calls if call.name == name]
        return any(call.identity == identity or not call.is_step for call in calls)

    def end_round(self) -> None:
        """Before a restart drops the journal: store the keys that a later run could not find out."""
        own = self._own_run()
        own.calls = {call: made for call, made in own.calls.items() if call.key not in own.derived_keys}
        if not own.calls and not own.undone_keys:
            return

        def with_round(stored: Plain) -> Plain:
            history = self._stored.copy() if stored is None else History.from_plain(stored)
            history.add(own, is_binding=True)
            return history.to_plain()

        update_attachment(self._tasks.store, self._task, _HISTORY, with_round)

    def _read_unsettled(self) -> None:
        unsettled = [other for other in self._others.values() if not other.is_settled]
        for other in unsettled:
            other.read()
        if unsettled:
            self._sum_up()
            self._chooser.learn(self._history)

    def _sum_up(self) -> None:
        """Set `_history` to the stored one with all other runs, and `_unsafe_keys` to those that these may undo."""
        self._history = self._stored.copy()
        self._unsafe_keys: set[str] = set()
        for other in self._others.values():
            run = self._add(self._history, other)
            self._unsafe_keys |= run.undone_keys
            if not other.is_settled:
                self._unsafe_keys |= run.undoable_keys

    def _add(self, history: History, other: _EarlierRun) -> Run:
        """Add the calls of the `other` run to `history`, and return them."""
        run = self._run_of(other)
        history.add(run, is_binding=history.unsummed[other.journal])
        # A framework with checkpoints calls its tools outside of steps, and an old journal has no record of those.
        if self._has_checkpoints and not other.log.follows(CALLS_OUTSIDE_STEPS):
            history.lacks_tools = True
        # The latest run with the most calls becomes the guide, whose model replies are reused. The value in `unsummed`
        # is False if a caller has raised `Retry` since that run, which rules the run out.
        if history.unsummed[other.journal] and len(run.calls) >= history.guide_calls:
            history.guide, history.guide_calls = other.journal, len(run.calls)
        return run

    def _run_of(self, other: _EarlierRun) -> Run:
        run = self._read_run(other.log, other.journal, has_failed=other.owes_compensations)
        run.calls = {call: earlier for call, earlier in run.calls.items() if not self._was_refused(earlier)}
        return run

    def _own_run(self) -> Run:
        return self._read_run(self._log, self._journal, has_failed=False)

    def _read_run(self, log: JournalLog, journal: str, *, has_failed: bool) -> Run:
        """Return the calls of the run with this journal, including the tool calls that are no steps.

        Left out are read-only tools, and the steps that only enclose other calls and have not paid themselves.
        """
        stored = StoredRun(log, journal, self._task)
        run = read_run(stored, has_failed=has_failed)
        wrapping = names_of_wrapping_steps(log) if self._has_checkpoints else ()
        for call, earlier in [*run.calls.items()]:
            if self._is_lookup(call.name) or (call.name in wrapping and not earlier.has_paid):
                del run.calls[call]
        for outside_call in read_outside_calls(self._tasks._tasks.store, self._task, journal):
            if not outside_call.is_repeat:
                run.calls[keyed_call_of(outside_call)] = stored.call_outside(outside_call)
        return run

    def _was_refused(self, call: EarlierCall) -> bool:
        """Return whether an earlier call needed a person's answer for its `once_key` and has got none, so has not paid.

        The history leaves such a call out, and a later run judges an equal call anew. But a step or subtask with calls
        `within` it stays once anybody has answered "same": that answer may be for a payment within the call, and holds
        only under the same `PossibleRepeat`.
        """
        return call.as_payment(self._answers) is None and not (call.within and self._answers.same)

    def _is_lookup(self, name: str) -> bool:
        """Return whether the worker's own tool of this name is `read_only`. Other tools say so in their entries."""
        return getattr(self._attempt.context.tools.get(name), "read_only", False) is True

    # -- stops

    def require_standing_payments(self) -> None:
        """When the body has returned, raise `GiveUp` if a run that has overlapped this one may refund its payments."""
        with self._lock:
            self._read_unsettled()
        undone_keys = self._history.undone_keys | self._unsafe_keys
        if unsafe := [call for call in self._own_run().calls if call.key in undone_keys]:
            raise GiveUp(
                f"an earlier run of the same call has overlapped this one, and may take back {_names_of(unsafe)}; "
                "when that run has ended, check what stands, and use `converge retry --fresh` if it is needed again"
            )

    def require_own_payments(self) -> None:
        """In a cleanup, raise `RefundStopped` if it would take back a call that an earlier run has made too.

        Suppose that `checkout` has charged a card and completed, and that its rerun fails. Both have used one key, so
        the card was charged once, and a compensation would refund a valid order.
        """
        taken_back = self._read_run(self._log, self._journal, has_failed=True).undone_keys
        if shared := [call for call in self._history.calls if call.key in taken_back]:
            raise RefundStopped(
                f"it has stopped before it takes back {_names_of(shared)}, on which an earlier run of the same call "
                "relies; retry this cleanup to take that back, or leave it"
            )


def _names_of(calls: Iterable[KeyedCall]) -> str:
    return ", ".join(sorted({call.name for call in calls}))
