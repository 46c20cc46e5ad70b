"""Letting the branches of a body go on one at a time: in the order of the recorded facts, and then in that of time."""

from __future__ import annotations

import asyncio
import heapq
import time
from typing import TYPE_CHECKING

from converge._features.durable.facts import MADE, SEEN
from converge._features.durable.held import Held, Turn, finish
from converge.app._replaying import outside_replay

if TYPE_CHECKING:
    from collections.abc import Callable

    from converge._features.durable.body import Body
    from converge._features.durable.branches import Branch
    from converge._features.durable.facts import Fact, Facts
    from converge._features.durable.held import Fresh
    from converge._features.durable.identity import Call
    from converge._features.durable.timers import Timer
    from converge.coordination._journal import Entry

CANCEL = "#cancel"
"""The mark for the place at which a cleanup has cancelled the body."""

_TICKS, _TICKS_PER_LEVEL = 4, 3  # of the event loop, in which a result passes through gather, wait or a queue
_POLL_SEC = 0.005
_MAX_POLL_SEC = 0.5
_PATIENCE_SEC, _SAME_CODE_PATIENCE_SEC = 10.0, 60.0  # with a busy body, beyond the time that a fact once took
_LOOK_SEC = 5.0  # for reading whether other waits have ended earlier
REFUSAL_SEC = 3.0
"""How long to wait for a body that looks idle: a thread may be about to wake it."""


class Order:
    """Holds back results, timeouts and effects until the facts before them have recurred.

    `fire` records and fires a timeout, `fail` ends the attempt, and `misfit` returns the error for a recorded call that
    the body does not make.
    """

    def __init__(
        self,
        facts: Facts,
        body: Body,
        held: Held,
        fire: Callable[[Timer], None],
        fail: Callable[[Exception], object],
        misfit: Callable[[Fact], Exception],
    ) -> None:
        self._facts = facts
        self._body = body
        self._held = held
        self._fire = fire
        self._fail = fail
        self._misfit: Callable[[Fact], Exception] | None = misfit
        self.is_dry = False
        """Whether this replay only finds out if the code fits: no call takes effect, and no sleep takes time."""
        self._retried: set[str] = set()  # the failed calls that run again before the recorded facts have ended
        self._loop = asyncio.get_running_loop()
        self._began_at = self._loop.time()
        self._opened_at = time.time()
        self._read_at: dict[str, float] = {}  # by kind: each wait that had ended by then has been read since
        self._late: list[Timer] = []  # timeouts that became due while the replay held the body back
        self._woken: dict[Branch, Fact] = {}  # the head for which a sleep was last ended
        self._overdue = 0.0
        self._is_resting = self._is_closed = False
        self._cancel: Callable[[], bool] | None = None
        self._wake = asyncio.Event()
        self._job: asyncio.Task[None] | None = None

    @property
    def is_busy(self) -> bool:
        """Whether a branch is about to go on."""
        return self._job is not None and not self._is_resting

    @property
    def age(self) -> int:
        """The seconds since this attempt began, with those that its timers have skipped."""
        return int(self._loop.time() - self._began_at)

    def try_turn(self, slot: str) -> bool:
        """For a body without other branches: take the turn of a result if nothing comes before it."""
        head = self._facts.head
        if self._job is not None or (head is not None and (head.slot, head.what) != (slot, SEEN)):
            return False
        self._facts.recur(slot, SEEN)
        return True

    def turn(self, slot: str, entry: Entry) -> Turn:
        """Return a future that is done when the body may see the outcome in `entry`."""
        turn = self._loop.create_future()
        if self._facts.is_ahead(slot, SEEN):
            self._held.turns.setdefault(slot, []).append(turn)
            self._facts.ask(slot, SEEN)
        else:
            due = -1.0 if entry.get(SEEN) else entry.get("due") or entry["ended_at"]
            self._held.add_fresh(due, slot, entry["kind"], turn)
        return self._started(turn)

    def turn_to_end(self, slot: str, branch: Branch, mark: Entry) -> Turn:
        """Return a future that is done when `branch` may end."""
        turn = self._loop.create_future()
        head = self._facts.head
        if self._facts.is_ahead(slot, SEEN):
            self._held.turns.setdefault(slot, []).append(turn)
            self._facts.ask(slot, SEEN, branch.name)
        elif head is None or head.age is None or mark.get(SEEN) or self._is_closed:
            turn.set_result(None)
            return turn
        else:
            self._held.ends[turn] = branch
        return self._started(turn)

    def gate(self, call: Call) -> Turn:
        """Return a future that is done when `call` may take effect."""
        self._held.gate[turn := self._loop.create_future()] = call
        return self._started(turn)

    def time_out(self, timer: Timer) -> None:
        """Fire a timeout that is due when its turn has come, unless the replay is what has made the body late."""
        assert timer.timeout is not None  # other timers fire by themselves
        if (head := self._facts.head) is None:
            turn = self._loop.create_future()
            turn.add_done_callback(lambda _: self._fire(timer), context=outside_replay())
            self._held.add_fresh(time.time(), timer.timeout.slot, "step" if timer.timeout.is_sleep else "timeout", turn)
        elif head.age is None:
            self._fire(timer)
        else:
            self._late.append(timer)
        self.wake()

    def cancel_at_end(self, cancel: Callable[[], bool]) -> None:
        """Call `cancel` where the recorded facts end, until it returns True."""
        self._cancel = cancel
        self.wake()

    def wake(self) -> None:
        """Look again at once."""
        if self._job is None and self._has_work() and not self._is_closed:
            self._job = asyncio.create_task(self._hand_out(), context=outside_replay())
        self._is_resting = False
        self._wake.set()

    def close(self) -> None:
        """Hand out nothing more, and let go of the replay."""
        self._is_closed = True
        self._cancel = None
        if self._job is not None:
            self._job.cancel()
        self._fire = self._fail = _ignore
        self._misfit = None

    def _started(self, turn: Turn) -> Turn:
        self.wake()
        return turn

    def _has_work(self) -> bool:
        return bool(self._held or self._late or self._cancel)

    async def _hand_out(self) -> None:
        pause = _POLL_SEC
        waited = 0.0
        head = self._facts.head
        has_moved = self._cancel is not None
        try:
            while True:
                for _ in range(_TICKS + _TICKS_PER_LEVEL * self._body.depth if has_moved else 0):
                    await asyncio.sleep(0)
                if not self._has_work():
                    return
                if has_moved or head is not self._facts.head:
                    pause = _POLL_SEC
                    waited = 0.0
                    head = self._facts.head
                self._is_resting = False
                if has_moved := self._move_on(waited) if head is None else self._replay(head, waited):
                    continue
                self._wake.clear()
                since, timer = self._loop.time(), self._loop.call_later(pause, self._wake.set)
                await self._wake.wait()
                timer.cancel()
                passed = self._loop.time() - since
                pause, waited = min(1.5 * pause, _MAX_POLL_SEC), 0.0 if self._is_resting else waited + passed
                if head is not None and self.age >= (head.age or 0) and not self._body.is_working:
                    self._overdue += passed
        except Exception as error:  # noqa: BLE001  # or the body would wait for ever
            self._fail(error)
        finally:
            self._job = None

    # -- after the recorded facts

    def _move_on(self, waited: float) -> bool:
        """Let something go on, and return whether there was anything."""
        held = self._held
        late = self._late
        self._late = []
        for timer in late:
            if timer.timeout is not None and timer.timeout.is_sleep:
                self.time_out(timer)
            elif timer in self._body.timers.pending:
                timer.start()
        if held.open(bool) or held.end(bool) or (held.turns and finish(held.turns.popitem()[1])):
            return True
        if held.fresh:
            is_next = waited >= _LOOK_SEC or held.fresh[0].turn.done() or self._is_earliest(held.fresh[0])
            return is_next and finish([heapq.heappop(held.fresh).turn])
        if self._cancel is None:
            return True
        if not self._body.waits_or_sleeps() and (self._body.is_working or waited < _PATIENCE_SEC):
            return False
        return self._try_cancel()

    def _is_earliest(self, fresh: Fresh) -> bool:
        """Return whether no other wait can have ended before this one. If that is not known, have them read again."""
        if fresh.kind == "step" or fresh.due < 0:
            return True
        for kind, readers in self._body.readers.items():
            # Subtasks are noticed in the order of their ends.
            if fresh.due > self._read_at.get(kind, self._opened_at) and not kind == fresh.kind == "task":
                self._read_at[kind] = max(time.time(), fresh.due)
                for reader in readers.values():
                    reader.cancel()
        return not self._body.may_have_ended_before(fresh.due)

    def _try_cancel(self) -> bool:
        if self._cancel is not None and self._cancel():
            self._cancel = None
            return True
        self._is_resting = True
        return False

    # -- while there are recorded facts

    def _replay(self, head: Fact, waited: float) -> bool:
        """Bring about the next fact, or find a way round it. Return whether anything has gone on."""
        held = self._held
        facts = self._facts
        body = self._body
        if held.fresh and (held.fresh[0].due < 0 or held.fresh[0].turn.done()):  # seen before, or not wanted
            return finish([heapq.heappop(held.fresh).turn])
        if head.what == SEEN and head.slot in held.turns:
            tied = facts.tied()
            if all(each.slot in held.turns for each in tied) or self._is_stuck():
                return self._give([each.slot for each in tied if each.slot in held.turns])
        elif head.slot == CANCEL and self._cancel is not None:
            return self._try_cancel()
        elif (timer := self._timer_for(head)) is not None:
            assert timer.timeout is not None  # it is found by that
            if timer.is_due or (timer.timeout.can_fire_early and body.waits_or_sleeps()):
                self._fire(timer)
                return True
            return self._skip_sleep(head)
        elif self._skip_overtaken(head):
            return True
        if self._skip_sleep(head):
            return True
        is_same = self._is_same_code(head)
        is_late = self.age >= (head.age or 0) and not body.is_working
        is_late &= waited > _SAME_CODE_PATIENCE_SEC if is_same else self._overdue > _PATIENCE_SEC
        if not (is_stuck := self._is_stuck()) and not is_late:
            return False
        if not is_stuck and self._fire_late():  # it may be the limit of a request that hangs
            return True
        return self._go_round(head, waited, is_same)

    def _give(self, slots: list[str]) -> bool:
        for slot in slots:
            if not all(turn.done() for turn in self._held.turns[slot]):
                self._facts.recur(slot, SEEN)
            finish(self._held.turns.pop(slot))
        return True

    def _is_stuck(self) -> bool:
        """Return whether the body gets no further by itself. Its timeouts are left to the order of facts."""
        head = self._facts.head
        timers = self._body.timers
        is_ordered = head is not None and head.age is not None
        are_held = (each.timeout and (each.is_due or not each.timeout.is_sleep) for each in timers.pending)
        return all(is_ordered and each for each in are_held) and self._body.waits_or_sleeps()

    def _skip_sleep(self, head: Fact) -> bool:
        """Move the timers of the body, or its replay would take as long as the task has."""
        may_skip = self.is_dry or self.age >= _PATIENCE_SEC
        if head.age is None or not may_skip or not self._body.waits_or_sleeps():
            return False
        skipped = self._body.timers.skip(head.age + 1 - self._loop.time() + self._began_at)
        self._began_at -= skipped
        return skipped > _POLL_SEC

    def _timer_for(self, head: Fact) -> Timer | None:
        timeouts = self._body.timers.timeouts() if head.entry.get("kind") in ("timeout", "pause") else {}
        return next((timer for timer, timeout in timeouts.items() if timeout.slot == head.slot), None)

    def _is_same_code(self, head: Fact) -> bool:
        """Return whether the code that runs has made the next recorded call before, so that it deserves patience."""
        return not self.is_dry

    def _skip_overtaken(self, head: Fact) -> bool:
        """Go past a head that need not recur, if the body has shown that it will not."""
        if head.what == SEEN:
            return head.slot in self._facts.passed and self._skip()
        return not head.binds and self._facts.is_overtaken() and self._skip()

    def _skip(self) -> bool:
        self._facts.skip()
        return True

    def _go_round(self, head: Fact, waited: float, is_same: bool) -> bool:
        """Help a body that gets no further, without any new effect. If it does not make a recorded call, stop it."""
        if self._end_sleep(head, is_in_the_way=True):
            return True
        if head.entry.get("kind") == "timeout" and self._rename_timeout(head):
            return True
        if head.what == MADE and self._end_sleep(head, is_in_the_way=False):
            return True
        if not head.binds:
            return self._skip()
        if self._held.end(bool, 1):  # a deploy may have moved calls into another branch
            return True
        if head.entry.get("after_failure") and (has_moved := self._retry_failed(head)) is not None:
            return has_moved
        if waited > REFUSAL_SEC or not self._body.may_be_woken(head.entry.get("branch", "")):
            assert self._misfit is not None  # it is not closed
            self._fail(self._misfit(head))
            self._is_resting = True
        return False

    def _retry_failed(self, head: Fact) -> bool | None:
        """Let failed calls run again before the head, which may need a lock that their failure had freed.

        Returns whether anything has gone on, or None if no failed call is in the way.
        """
        held = self._held
        facts = self._facts
        failed = {call.slot for call in held.calls() if facts.is_reopened(call.slot)}
        new_in = {call.branch.name for call in held.calls() if not facts.is_recorded(call.slot, MADE)}
        if head.entry.get("branch") in new_in:
            return None
        if self.is_dry:
            return self._skip() if failed else None
        self._retried |= failed
        if held.open(lambda call: call.slot in failed) or held.give(lambda fresh: fresh.slot in self._retried):
            return True
        self._is_resting = any(call.slot in self._retried for call in self._body.awaiting.values())
        return False if self._is_resting else None

    def _rename_timeout(self, head: Fact) -> bool:
        """Take the innermost timeout of its branch for the recorded one, whose statement a deploy may have edited."""
        for timer, timeout in reversed(self._body.timers.timeouts().items()):
            is_other = timeout.statement in head.entry["others"] or self._facts.is_ahead(timeout.slot, SEEN)
            if timeout.branch.name == head.entry["branch"] and not is_other and not timeout.is_sleep:
                timer.timeout = timeout._replace(slot=head.slot)
                return True
        return False

    def _end_sleep(self, head: Fact, *, is_in_the_way: bool) -> bool:
        """End an unrecorded `asyncio.sleep`: one that the branch of the head is in or comes from, or any, once each."""
        name, running = head.entry.get("branch", ""), {each.name for each in self._body.branches.values()}
        for timer, (slot, branch, _, is_sleep, _, is_new) in self._body.timers.timeouts().items():
            if is_sleep and timer.is_due and not self._facts.is_ahead(slot, SEEN):
                is_own = branch.name == name or (name not in running and name.startswith(f"{branch.name}/"))
                may_help = is_new or not self._facts.is_overtaken(by_any_branch=True)
                if is_own if is_in_the_way else may_help and self._woken.get(branch) is not head:
                    self._woken[branch] = head
                    self._fire(timer)
                    return True
        return False

    def _fire_late(self) -> bool:
        """Fire the first timeout that is due, and has no place among the facts to come."""
        self._late = [each for each in self._late if each in self._body.timers.pending]
        for timer in self._late:
            if timer.timeout is not None and not self._facts.is_ahead(timer.timeout.slot, SEEN):
                self._fire(timer)
                return True
        return False


def _ignore(_: object) -> None:
    """Do nothing."""
